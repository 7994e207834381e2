"""Functions that judge the data of `schema/`. They keep no state of a node, and several layers apply them.

They decide whether a peer's message is valid, which members can run a job, which policy a job follows, which jobs a
listing selects, which enqueue calls can be merged, and which releases can share a cluster.
"""
