"""Every accepted job runs once, not early, and not at all if it was cancelled or paused or has expired."""

from ..findings import Finding

CLOCK_SLACK_S = 0.25
"""Due times travel between nodes as durations, rounded to milliseconds."""
DEADLINE_SLACK_S = 4.0
"""A deadline travels as a duration too, so it moves by the time that an overloaded worker takes to read it."""
DETECTION_S = 20.0
"""For this long after a fault, a primary may still assign jobs to the failed worker."""


def outstanding(history):
    """Yield job and `accepted` event for each job that must run and has not finished."""
    withdrawn = {(event.task, event.key) for event in history["cancelling"]}
    for job, event in history.accepted.items():
        if event.expect == "run" and job not in withdrawn and not history.is_done(job):
            yield job, event
        elif event.expect == "everywhere":
            for target in event.targets:
                part = (event.task, f"{event.key}@{target}")
                if not (history.is_done(part) or history.was_stopped(target) or history.was_faulted(target)):
                    yield part, event


def lost_jobs(history, expectations):
    state = history["state"][-1] if history["state"] else None
    dead = {(task, key) for task, key, _ in state.dead} if state else set()
    for job, event in outstanding(history):
        if job not in dead:
            yield Finding("lost", f"{job[0]} {job[1]} was accepted and never finished", event.at, event.process)
    if state:
        held = {"stored": {tuple(job) for job in state.stored}, "dead": dead}
        for job, event in history.accepted.items():
            if event.expect in held and job not in held[event.expect]:
                yield Finding("lost", f"{job[0]} {job[1]} is no longer in the cluster", event.at, event.process)


def repeated_jobs(history, expectations):
    scheduled = {event.task for event in history["schedule"] + history["cron"]}
    for (task, key), runs in history.runs_of.items():
        counted = [run for run in runs if not history.may_repeat(run) and "handles" not in run.rules]
        for run in counted[1:]:
            first = counted[0]
            text = f"{task} {key} ran again on {run.process}; its run on {first.process} was {first.outcome}"
            yield Finding("doubled" if task in scheduled else "repeated", text, run.start, first.process)


def dead_letters(history, expectations):
    may_fail = {(event.task, event.key) for event in history["may_fail"]}
    for state in history["state"][-1:]:
        for task, key, error in state.dead:
            if (task, key) not in may_fail:
                runs = history.runs_of.get((task, key))
                at, process = (runs[-1].start, runs[-1].process) if runs else (state.at, "")
                yield Finding("dead-letter", f"{task} {key}: {error}", at, process)


def forbidden_runs(history, expectations):
    cancelled = {(event.task, event.key): event.at for event in history["cancelled"]}
    paused = {event.task: event.at for event in history["paused"]}
    for run in history.runs:
        event = history.accepted.get(run.job)
        name = f"{run.task} {run.key}"
        if event and run.start < event.due - CLOCK_SLACK_S:
            yield Finding("early", f"{name} started {event.due - run.start:.1f} s early", run.start, run.process)
        # A job that was cancelled after its due time may have been on its way to a worker already.
        if event and cancelled.get(run.job, event.due) < event.due:
            yield Finding("revived", f"{name} ran although it was cancelled", run.start, run.process)
        if run.start > paused.get(run.task, run.start):
            yield Finding("revived", f"{name} ran although its task is paused", run.start, run.process)


def late_runs(history, expectations):
    """A job with `expires` must not start for the first time after its deadline."""
    for job, runs in history.runs_of.items():
        event, run = history.accepted.get(job), runs[0]
        if not hasattr(event, "expires_s"):
            continue
        late_s = run.start - event.at - event.expires_s
        # A job no longer expires if its worker has died, because the job may have started there.
        is_exempt = any(
            fault.at < run.start and event.sent < fault.at + fault.duration_s + DETECTION_S
            for fault in history["fault"]
        )
        if late_s > DEADLINE_SLACK_S and not is_exempt:
            yield Finding(
                "late", f"{run.task} {run.key} started {late_s:.1f} s after its deadline", run.start, run.process
            )


def needless_handlers(history, expectations):
    """A failure handler runs at most once for each failed run. A fault can make a job fail on two nodes."""
    for (task, key), runs in history.runs_of.items():
        counted = [run for run in runs if "handles" in run.rules and not history.may_repeat(run)]
        if counted:
            handled = history.runs_of.get((counted[0].rules["handles"], key), ())
            failures = sum(run.outcome in ("planned", "failed") for run in handled)
            for run in counted[failures:]:
                text = f"{task} {key} ran {len(counted)} times for {failures} failures"
                yield Finding("handler", text, run.start, run.process)


def lost_checkpoints(history, expectations):
    for run in history.runs:
        if "resumed_from" in run.rules:
            # A frozen process may record a save after the job has restarted elsewhere, so only earlier ones count.
            saved = [
                event.checkpoint
                for event in history["saved"]
                if (event.task, event.key) == run.job and event.at < run.start
            ]
            if saved and run.rules["resumed_from"] < saved[-1]:
                text = f"{run.task} {run.key} resumed from {run.rules['resumed_from']} after it had saved {saved[-1]}"
                yield Finding("checkpoint", text, run.start, run.process)
