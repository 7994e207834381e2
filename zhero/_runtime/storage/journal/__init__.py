"""The on-disk journal, from which a node recovers its jobs after a restart.

`docs/production/storage.md` has the rules for durability, full disks, recovery and held jobs.
`journal.py` writes the journal, and `tables.py` defines its tables.
"""
