"""The primary's side of dispatch: assigning jobs to workers, and recording what the workers report.

`dispatcher.py` assigns ready jobs to workers with free capacity, and `fanout.py` creates the child jobs of broadcasts.
`results.py` receives the reports of workers, and `dispositions.py` turns them into log entries.
"""
