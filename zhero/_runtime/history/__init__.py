"""The job history: finished jobs, their attempts, and counts over time.

The worker records each attempt, and the success of a job. The job's primary records every other ending, because it has
the final say on failures and cancellations, and because some jobs finish without a worker.

    recorder.py -> buffer.py -> rows.py -> store.py      from the event loop to SQLite; `archive.py` runs these steps
    queries.py -> the engine -> service.py -> store.py   from a node or a client to every member

The history has no replicas. All nodes in one data directory share one file, and a stopping node hands over what no
other member can read (`handover.py`). `tag_index.py` finds rows by their tags, and `erasure_table.py` those of
erased jobs.
"""
