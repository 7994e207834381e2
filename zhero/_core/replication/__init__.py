"""Replication: a primary sends the numbered log entries of its shards to its backups.

`log.py` numbers the entries and tracks which are committed. `primary.py` chooses the backups and sends them the
entries. `backup.py` stores the replicas that this node keeps for other primaries.
"""
