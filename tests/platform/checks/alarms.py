"""The logs warn only about things that really happened."""

import re

from ..findings import Finding
from .losses import REPORTS

ALWAYS_TRUE = (
    # The application causes these on purpose.
    r"PlannedFailure",
    r"^! job failed task=(render|runFlow|\(workflow\)) .*ResultUnusable",
    r"^! job ended with unread messages id=cart-",
    r"^! job failed task=zhero\.message .* error=MessageUnread: job cart-",
    r"^! task paused task=paused ",
    r"^! task definitions differ task=(tightened|loosened)\b",
    # A busy machine causes these.
    r"^event loop (blocked|resumed) ",
    r"^! node stalled duration=",
    r"^! journal writes are delayed",
    r"^! scheduled run skipped .* the previous job .*has not finished",
    # The first and the last node have no backup, and the name of a service has no address before its first pod.
    r"^! jobs under-replicated jobs=",
    r"^! seed \S+ does not resolve",
)


def false_alarms(history, expectations):
    for event in history["log"]:
        if not _is_true(event, history, expectations):
            lines = event.message.splitlines()
            text = lines[0] if len(lines) == 1 else f"{lines[0]} ... {lines[-1]}"
            yield Finding("alarm", text, event.at, event.process)


def _is_true(event, history, expectations):
    if died := re.match(r"! member declared dead node=(\S+)", event.message):
        return history.was_faulted(died[1])
    if re.match(r"! job (lost|failed) task=broadcast ", event.message):
        return event.at > history.time_of("fault")  # one of its targets was declared dead
    if event.message.startswith(REPORTS):
        return expectations.loss
    if event.message.startswith("! rejoining cluster"):
        return history.was_faulted(event.process)
    return any(re.search(pattern, event.message) for pattern in ALWAYS_TRUE + expectations.warnings)


def tracebacks(history, expectations):
    """Find exceptions that bypassed `logging`, such as those in threads and exit handlers."""
    logged = {event.message.splitlines()[-1].strip() for event in history["log"]}
    for instance, output in history.output.items():
        for error in re.findall(r"(?m)^Traceback \(most recent call last\):\n(?:[ \t].*\n)+(.*)", output):
            if error.strip() not in logged and "PlannedFailure" not in error:
                yield Finding("alarm", f"traceback in the output of {instance}: {error}", history.time_of("begin", 0))
