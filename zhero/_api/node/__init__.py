"""`Node`, the choice of its data directory, and its stand-in while it has no place in the cluster."""
