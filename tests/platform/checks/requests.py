"""Requests get no errors, and servers start and stop when they are asked to."""

import re

from ..findings import Finding

HELD_UP_S = 4.0
"""Far more than an enqueue needs to turn to another backup, and less than failure detection takes (6.5 s)."""


def awaited_suspect_job(history, error):
    """Return whether a request has timed out waiting for a job that was postponed because two nodes died with it."""
    awaited = re.match(r"TimeoutError\('<Job (\w+) ", error.error)
    return awaited is not None and any(
        event.at < error.at and re.search(rf"^! job will retry .* id={awaited[1]} .* error=NodeDied", event.message)
        for event in history["log"]
    )


def errors(history, expectations):
    for event in history["error"]:
        # A request that was frozen together with its process may find that its time limit has passed.
        frozen = any(
            event.process in fault.processes and fault.at < event.at < fault.at + fault.duration_s + 5
            for fault in history["fault"]
        )
        if not (frozen or awaited_suspect_job(history, event)):
            yield Finding("error", f"{event.request}: {event.error}", event.at, event.process)
    for event in history["aborted"]:
        yield Finding("aborted", event.reason, event.at)
    for event in history["overdue"]:
        yield Finding("overdue", f"{event.instance} did not exit within its grace period", event.at)


def held_up_enqueues(history, expectations):
    """An enqueue on a healthy node does not wait until a silent backup has been declared dead."""
    for event in history["accepted"]:
        waited_s = event.at - event.sent
        is_exempt = not re.fullmatch(expectations.prompt, event.task) or history.was_faulted(event.process)
        if waited_s > HELD_UP_S and not is_exempt:
            text = f"{event.task} {event.key} was accepted after {waited_s:.1f} s"
            yield Finding("held-up", text, event.sent, event.process)
