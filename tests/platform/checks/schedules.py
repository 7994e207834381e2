"""Schedules neither stop nor run twice. `delivery.repeated_jobs` finds a second run of the same occurrence."""

from itertools import pairwise

from ..findings import Finding

REMOVAL_S = 5.0
"""A run that was enqueued just before its schedule was removed may still start for this long."""


def stalled(history):
    """Return the schedules that have not run since the load ended."""
    removed = {event.task for event in history["unscheduled"]}
    alive = {run.task for run in history.runs if run.start > history.time_of("load_ended")}
    return [event.task for event in history["schedule"] if event.task not in removed | alive]


def periodic_runs(history, expectations):
    removed = {event.task: event.at for event in history["unscheduled"]}
    stopped = stalled(history)
    for schedule in history["schedule"]:
        task = schedule.task
        runs = [run for run in history.runs if run.task == task and run.start > schedule.at]
        starts = [schedule.at, *(run.start for run in runs)]
        if task in stopped:
            yield Finding("missed", f"{task} stopped running", starts[-1])
        for before, after in pairwise(starts):
            if after - before > expectations.gap_s and after < removed.get(task, after + 1):
                yield Finding("missed", f"{task} did not run for {after - before:.0f} s", before)
        for before, after in pairwise(runs):
            too_soon = schedule.pause_s and after.start - before.start < schedule.pause_s / 2
            if too_soon and before.key != after.key and not (history.may_repeat(before) or history.may_repeat(after)):
                text = f"{task} ran twice within {after.start - before.start:.2f} s"
                yield Finding("doubled", text, after.start, after.process)
        for run in runs:
            if run.start > removed.get(task, run.start) + REMOVAL_S:
                yield Finding("revived", f"{task} ran although its schedule was removed", run.start, run.process)


def missing_occurrences(history):
    """Yield task, timestamp and monotonic time of each cron occurrence under load that has not run."""
    for cron in history["cron"]:
        first = int(cron.wall // cron.period_s + 1) * cron.period_s
        last = cron.wall + history.time_of("load_ended", cron.at) - cron.at
        for timestamp in range(first, int(last), cron.period_s):
            if not history.is_done((cron.task, str(timestamp))):
                yield cron.task, timestamp, cron.at + timestamp - cron.wall


def cron_runs(history, expectations):
    for task, timestamp, at in missing_occurrences(history):
        yield Finding("missed", f"{task} did not run for the time {timestamp}", at)
