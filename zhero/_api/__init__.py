"""What an application calls: tasks, jobs, steps, streams and queries, and the nodes and clients that serve them.

Start with `tasks/enqueue.py`, through which every job is enqueued, and `hub.py`, which nodes and clients share.
"""
