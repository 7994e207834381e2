"""The protocol logic of a node. This package is pure: it uses no clock, socket, thread or logger of its own.

Time and randomness are passed in.

Start with `engine/engine.py`, which describes the inputs and outputs. `shard/transitions.py` has the state table of a
job, and `replication/roles.py` that of a shard. Then follow one job through the packages:

    calls/        handles calls, checks limits and appends the job to a shard's log
    replication/  copies the entry to the backups, whose acks commit it
    dispatch/     assigns the job to a worker and records the result
    shard/        applies the entries to a shard
    draining/     stops the node gracefully
    journal/      stores the shard on disk for a restart
    failover/     finds a new primary when members die, leave or come back
    membership/   tracks which members are alive
    effects/      collects the output of a round
"""
