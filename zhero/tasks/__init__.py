"""Task definitions, job handles, and the code that turns an enqueue into a request to the cluster."""
