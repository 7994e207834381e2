"""Failover: how a shard gets a new primary when members die, leave or return.

`docs/internals/failover.md` explains the four rules, and `replication/roles.py` has the table of roles.

    placement.py       coordinates the protocols
    owner.py           elects the owner
    takeover.py        a backup replaces a dead primary, after a query (`recovery_query.py`, `query_replies.py`)
    handoff.py         a live primary moves its shard to a successor (`offers.py`)
    rejoin.py          a node that returns asks whether it is still the primary
    reconcile.py       merges one shard into another; `job_merge.py` decides between two copies of one job
    workers.py         requeues or adopts the jobs of workers that have died, left or rejoined
    gate.py, hold.py   keep a job from starting while another copy may be newer
    join.py            merges or drops a frozen replica
    loss_detection.py  reports a shard of which no copy remains
"""
