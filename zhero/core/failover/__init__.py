"""Failover: how a shard gets a new primary when members die, leave or return.

Read `phases.py` first: it lists the phases of a shard and the transitions between them. `placement.py` coordinates the
protocols, each of which has its own module. `reconcile.py` has the rules for merging two shards that contain the same
job.
"""
