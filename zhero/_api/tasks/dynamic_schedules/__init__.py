"""The parts of dynamic schedules that run outside the core. `_core/shard/schedule_rows.py` stores them.

`plan.py` is the public API, `plan.py` sends its requests to the owner, and `trigger.py` enqueues the job of a run.
"""
