"""Requests get no errors, and servers start and stop when they are asked to."""

from ..findings import Finding


def errors(history, expectations):
    for event in history["error"]:
        # A request that was frozen together with its process may find that its time limit has passed.
        frozen = any(
            event.process in fault.processes and fault.at < event.at < fault.at + fault.duration_s + 5
            for fault in history["fault"]
        )
        if not frozen:
            yield Finding("error", f"{event.request}: {event.error}", event.at, event.process)
    for event in history["aborted"]:
        yield Finding("aborted", event.reason, event.at)
    for event in history["overdue"]:
        yield Finding("overdue", f"{event.instance} did not exit within its grace period", event.at)
