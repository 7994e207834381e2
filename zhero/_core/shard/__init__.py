"""The state machine of a shard. The primary, the backups and the replay of a journal all use this same code.

`transitions.py` lists the state changes of a job, and `apply/` applies each kind of log entry. `shard.py` builds a
shard from its parts: `store.py` stores the jobs, `queue.py` orders them, `endings.py` finishes them, and `schedules.py`
tracks periodic tasks. Applying an entry never reads the clock or the member list, so the same entries produce the same
shard on every node.
"""
