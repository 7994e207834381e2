"""The journal protocol: what the engine writes to disk so that a restart can restore its shards.

The journal acts as an additional backup of each shard. `writer.py` sends the log entries to the journal, and
`compaction.py` periodically replaces the entries with the state of the jobs that they changed. This logic is in the
core and not in the runtime, so that the simulator tests it too.
"""
