"""Task definitions, job handles, and the code that turns an enqueue call into a request to the cluster."""
