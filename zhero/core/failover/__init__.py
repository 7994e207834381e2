"""Failover: how a shard gets a new primary when members die, leave or return.

`docs/internals/architecture.md` explains the protocols, and `replication/roles.py` has their state table.
`placement.py` coordinates the protocols, each of which has its own module.
"""
