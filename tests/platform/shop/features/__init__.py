"""One module for each group of features, with its tasks and the requests that use them. All are loaded."""
