"""Concurrency limits, rate limits and ordering hold across the whole cluster."""

from collections import defaultdict
from math import inf

from ..findings import Finding

START_DELAY_S = 2.0
"""On a busy machine a run can start this long after its permit was granted, which moves starts closer together."""


def concurrency(history, expectations):
    """A run records its start after it gets a permit and its end before it returns it, so no slack is needed."""
    active = defaultdict(list)
    for run in history.runs:
        if "limit" in run.rules and run.end != inf and not history.hit_by_fault(run):
            name, limit = run.rules["limit"]
            active[name] = [other for other in active[name] if other.end > run.start] + [run]
            if len(active[name]) > limit:
                where = ", ".join(f"{active_run.key} on {active_run.process}" for active_run in active[name])
                text = f"{name}: {len(active[name])} runs at once, limit {limit}: {where}"
                yield Finding("limit", text, run.start, active[name][0].process)


def rates(history, expectations):
    earlier = defaultdict(list)
    for run in history.runs:
        if "rate" in run.rules and not history.hit_by_fault(run):
            for count, start in enumerate(reversed(earlier[run.task]), 2):
                if count > 1 + run.rules["rate"] * (run.start - start + START_DELAY_S):
                    text = f"{run.task}: {count} starts in {run.start - start:.1f} s, limit {run.rules['rate']}/s"
                    yield Finding("rate", text, run.start, run.process)
                    break
            earlier[run.task].append(run.start)


def order(history, expectations):
    """A job must start before every job that was sent after it had been accepted."""
    newest = {}
    for run in history.runs:
        event = history.accepted.get(run.job)
        if not getattr(event, "in_order", False) or history.hit_by_fault(run):
            continue
        ahead = newest.setdefault(run.task, event)
        if event.at < ahead.sent:
            yield Finding("order", f"{run.task} {run.key} started after {ahead.key}", run.start, run.process)
        elif event.sent > ahead.sent:
            newest[run.task] = event
