"""Known failures that several scenarios share. Delete each one when its cause has been fixed."""

from ..findings import Known

MERGE_S = 3
"""The first pods are ready, and the load begins, up to this long before their clusters have merged."""


def before_the_first_merge(finding, history):
    return finding.at < history.time_of("begin", 0.0) + MERGE_S


ON_PODS = tuple(
    Known(
        kind,
        "the first pods each start a cluster of their own until the service name resolves",
        when=before_the_first_merge,
    )
    for kind in ("doubled", "limit")
)
"""Known failures that apply to every run on pods."""


def before_the_loss(finding, history):
    """Return whether a finding is about a job accepted before the fault, or by a process that was later stopped."""
    return finding.at < history.time_of("fault", 0.0) or history.was_stopped(finding.process)


def state_is_lost(cause, tasks=r"\w+", when=before_the_loss):
    """Return the consequences of losing every replica of the delayed queue, and of the jobs of `tasks`."""
    return (
        Known("lost", cause, rf"^({tasks}) ", when),
        Known("missed", cause, r"^planned stopped running"),
        Known("error", cause, r"^(read_result|cancel): JobNotFound"),
        Known("repeated", cause, r"^(unique|identified) .* was done"),
    )


def work_is_duplicated(cause):
    """Return the consequences of several clusters that work from copies of the same state after a fault."""

    def after_the_fault(finding, history):
        return finding.at > history.time_of("fault")

    return tuple(Known(kind, cause, when=after_the_fault) for kind in ("repeated", "doubled", "limit", "rate", "order"))


def queue_is_split(cause):
    """Return the consequences of a second, empty delayed queue that starts while the first one is unreachable."""

    def after_the_fault(finding, history):
        return finding.at > history.time_of("fault")

    return (
        *[Known(kind, cause, when=after_the_fault) for kind in ("doubled", "limit", "rate", "order")],
        Known("repeated", cause, r"^(unique|identified) .* was done", after_the_fault),
        Known("error", cause, r"^(read_result|cancel): JobNotFound", after_the_fault),
        # Without a backup to take over, the next owner starts three seconds later, which can exceed accept_timeout.
        *[
            Known(kind, cause, r"NotAccepted.*the owner of the delayed queue")
            for kind in ("error", "dead-letter", "alarm")
        ],
    )
