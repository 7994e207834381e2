"""The primary's side of dispatch: assigning jobs to workers, and recording what the workers report.

`dispatcher.py` takes the ready jobs, `workers.py` chooses their workers, `assignments.py` sends them, and
`assignment_checks.py` finds those that were lost. `fanout.py` creates the child jobs of broadcasts.
`results.py` receives the reports of workers, and `dispositions.py` turns them into log entries.
"""
