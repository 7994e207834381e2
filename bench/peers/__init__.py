"""Compare zhero with other Python task queues (its peers) on the same machine, in the same run.

Every system runs the same no-op job with the same arguments, enqueued by one process and run by another. Each peer has
its own virtual environment and its own Redis server without persistence. The systems run one after another, in a
different order in each round. The report lists the guarantees of each system, because they affect its cost.

Each job writes a record (a mark) to a file, so the counts do not depend on what a queue reports about itself. The
adapter of a system, `adapters/*_peer.py`, holds its tasks, its settings and its documented bulk enqueue call.

    python -m bench.peers [--quick] [--json] [--repeats n] [--seconds s] [--jobs n] [--only name]... [--kill-limit s]
"""
