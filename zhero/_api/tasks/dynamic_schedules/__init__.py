"""The parts of dynamic schedules that run outside the core. `core/dynamic_schedules/` stores the schedules.

`plan.py` is the public API, `plan.py` sends its requests to the owner, and `trigger.py` enqueues the job of a run.
"""
