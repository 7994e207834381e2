"""Failover: how a shard gets a new primary when members die, leave or return.

`docs/internals/failover.md` explains the four rules, and `replication/roles.py` has the table of roles.
`placement.py` coordinates the protocols, each of which has its own module.
"""
