"""The journal protocol: what the engine writes to disk so that a restart can restore its shards.

The journal acts as an additional backup of each shard. `writer.py` sends it the log entries, and `compaction.py`
periodically replaces the entries with the state of the jobs that they changed. The core decides what is stored, so the
simulator tests that too.
"""
