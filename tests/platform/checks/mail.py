"""Every accepted message is received once or reported, every parent finishes, and no child is cancelled."""

from collections import defaultdict

from ..findings import Finding
from ..history import REPORT_S

UNREAD_TASK = "zhero.message"


def unreceived(history):
    """Return the `sent` events of the messages that no job has received."""
    received = {event.message for event in history["received"]}
    return [event for event in history["sent"] if event.message not in received]


def _reported(history):
    return {key for state in history["state"][-1:] for task, key, _ in state.dead if task == UNREAD_TASK}


def lost_messages(history, expectations):
    reported = _reported(history)
    for event in unreceived(history):
        if event.message not in reported:
            text = f"message {event.message} was accepted, and neither received nor reported"
            yield Finding("lost", text, event.at, event.process)


def repeated_messages(history, expectations):
    """A step that runs again records its message again, but with the same job and position as `receiver`."""
    reported, receipts = _reported(history), defaultdict(dict)
    for event in history["received"]:
        if not _was_frozen(history, event):
            receipts[event.message].setdefault(event.receiver, event)
    for message, (first, *others) in [(message, events.values()) for message, events in receipts.items()]:
        for event in others:
            text = f"message {message} was received by {first.receiver} and by {event.receiver}"
            yield Finding("repeated", text, event.at, event.process)
        if message in reported:
            yield Finding(
                "repeated", f"message {message} was received, and reported as unread", first.at, first.process
            )


def _was_frozen(history, event):
    """Return whether the process may have run a copy of the job that the cluster has since discarded."""
    return any(
        event.process in fault.processes and fault.duration_s and 0 < event.at - fault.at < fault.duration_s + REPORT_S
        for fault in history["fault"]
    )


def stuck_parents(history, expectations):
    for state in history["state"][-1:]:
        for job, reason in getattr(state, "parents", ()):
            yield Finding("stuck", f"parent {job} has not finished: {reason}", state.at)


def cancelled_children(history, expectations):
    """Only a parent that still waits for its child records this, and the application cancels no child."""
    for event in history["child_cancelled"]:
        text = f"child {event.task} {event.key} was cancelled while its parent waited for it"
        yield Finding("cancelled", text, event.at, event.process)
