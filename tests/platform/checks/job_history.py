"""The job history lists each successful run at most once, and graceful deploys lose none of them."""

from collections import Counter

from ..findings import Finding
from ..history import REPORT_S

TASK = "step"
"""The task whose history the application records at the end."""


def job_history(history, expectations):
    for event in history["job_history"]:
        listed = Counter(event.keys)
        runs = [run for run in history.runs if run.task == TASK]
        for key in listed - Counter(run.key for run in runs if run.outcome in ("done", "unfinished")):
            yield Finding("history", f"the history lists {TASK} {key} more often than it has succeeded", event.at)
        for run in runs:
            is_due = expectations.keeps_history and run.outcome == "done" and run.end < event.asked_at - REPORT_S
            if is_due and run.key not in listed:
                yield Finding("history", f"the history lacks {TASK} {run.key}", run.end, run.process)
