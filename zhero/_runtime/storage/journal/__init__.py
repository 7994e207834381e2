"""The on-disk journal, from which a node recovers its jobs after a restart.

`docs/reference/journal.md` has the rules for durability, full disks, recovery and held jobs, and
`docs/reference/data-directory.md` lists the files. `journal.py` writes the journal, and `tables.py` defines its tables.
"""
