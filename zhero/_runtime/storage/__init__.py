"""The files in the data directory: the journals of the nodes, and the inbox of other processes."""
