"""Compare zhero with other Python task queues (its peers) on the same machine, in the same run. It needs Linux.

Every system runs the same jobs, with one producer process and one worker. zhero has its default settings. Each peer has
its own virtual environment and its own Redis server. The systems run one after another, in a different order in each
round, and ratios are computed within a round. The report lists the guarantees of each system, which affect its cost.

Each job writes a record (a mark) to a file, and the run fails if a job is lost or runs twice. The adapter of a system,
`adapters/*_peer.py`, holds its tasks, its settings and its documented bulk enqueue call.

Without options, every workload that has a goal runs against the peers that are fastest in it. The busy workloads
(`busy.py`) take long, and run only when they are selected.
"""
