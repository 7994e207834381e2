"""Known failures that several scenarios share."""

from ..findings import Known

REPLY_S = 1.0
"""A job that was accepted just before a fault can be recorded this much later."""
OUTAGE_S = 20.0
"""The time from the start of an outage until a new delayed queue has started its cron schedules."""


def before_the_loss(finding, history):
    """Return whether a finding is about a job accepted before the fault, or by a process that was later stopped."""
    is_before_a_fault = any(finding.at < fault.at + REPLY_S for fault in history["fault"])
    return is_before_a_fault or history.was_stopped(finding.process)


def during_the_outage(finding, history):
    return -REPLY_S < finding.at - history.time_of("act") < OUTAGE_S


def state_is_lost(cause):
    """Return the consequences of losing every replica of the delayed queue and of the nodes' own jobs."""
    return (
        Known("lost", cause, when=before_the_loss),
        Known("missed", cause, r"^planned stopped running"),
        Known("missed", cause, r"^minutely did not run", during_the_outage),
        Known("error", cause, r"^(read_result|cancel|approve_return): (JobNotFound|JobOutOfReach)"),
        Known("repeated", cause, r"^(unique|identified) .* was done"),
    )
