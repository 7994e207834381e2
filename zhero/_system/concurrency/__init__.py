"""Threads, background tasks and the program's exit, independent of nodes and jobs."""
