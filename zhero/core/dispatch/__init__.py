"""Dispatch: deciding when each job runs, and on which worker.

On the primary, `scheduler.py` makes due jobs ready, `fanout.py` creates the child jobs of broadcasts, `flows.py`
advances workflows, and `dispatcher.py` assigns ready jobs to workers with free capacity. `results.py` and
`dispositions.py` turn the reports of workers into log entries, and `waiters.py` sends results to callers.

On a worker, `assignments.py` tracks the assigned jobs, and `flow_control.py` shares the slots between primaries.
"""
