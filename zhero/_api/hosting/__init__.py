"""The ways in which a process hosts a node: as its main program, in a WSGI worker, or in a test."""
