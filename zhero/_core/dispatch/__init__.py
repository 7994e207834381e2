"""Dispatch: deciding when each job runs, and on which worker.

    primary/    assigns the ready jobs of this node's shards to workers, and records their results
    worker/     accepts or refuses the jobs that a primary assigns to this node, and reports their results
    schedules/  makes delayed jobs ready when they are due, and creates the runs of periodic tasks
    workflows/  starts the steps of workflows, and passes results between them

The modules beside these packages serve several of them: `final_entries.py` ends jobs, `waiters.py` sends results to
callers, `occurrences.py` removes obsolete scheduled runs, and `shard_moves.py` records where shards have moved.
"""
