"""The releases of zhero with which this release can share a cluster: those that have protocol version 3."""

from __future__ import annotations

from collections.abc import Iterable

from ..limits import PRIORITY_MAX
from .members import MemberInfo
from .payloads import NO_PARAMS
from .requests import Call, CancelJob, ChangeSchedule, Enqueue, Refusal, Refused, SaveCheckpoint, WakeJob
from .schedules import SCHEDULE_TASK

# With its subject, the text must fit into the 200 characters that zhero 0.2.0 shows of a rejection.
UNSUPPORTED_RELEASE = (
    "zhero 0.2.0 or earlier, which this release does not support: upgrade every node and client to 0.3.0 first, "
    "or stop all nodes and start them with this release"
)
"""The end of each message about a refused process, after words such as "the node runs"."""


def is_supported(member: MemberInfo) -> bool:
    """Return whether a node runs zhero 0.3.0 or later."""
    # Only heartbeats state the protocol version, and only members exchange them. zhero 0.2.0 reports itself as "0.1.0".
    return not member.version.startswith(("0.1.", "0.2."))


def is_previous_release(member: MemberInfo) -> bool:
    """Return whether a node runs zhero 0.3.0, which drops every frame that has a newer type of message."""
    return member.version.startswith("0.3.")


def refusal_by_release(nodes: Iterable[MemberInfo], call: Call) -> Refused | None:
    """Return the refusal of a call that one of the nodes would drop or misread, or None."""
    if type(call) is WakeJob:  # As a backup, such a node would also keep the due time of the job.
        action = "run a delayed job now"
    elif type(call) is CancelJob and call.if_waiting:  # Such a node would stop a job that has just started.
        action = "cancel jobs by filter"
    elif type(call) is SaveCheckpoint and call.offset is not None:  # Such a node would replace the checkpoint.
        action = "save durable steps"
    else:
        return None
    names = ", ".join(sorted(node.name for node in nodes if is_previous_release(node)))
    problem = f"cannot {action} while a node runs zhero 0.3.0: upgrade or stop {names}"
    return Refused(Refusal.PARAMS_INVALID, problem) if names else None


# zhero 0.3.0 has no `ChangeSchedule`, and uses a marked `Enqueue` in its place. The functions below translate at the
# edges, so that all other code sees only the new call. Delete them when 0.3.0 is no longer supported.


def call_for(receiver: MemberInfo, call: Call) -> Call:
    """Return a call in the form that its receiver understands."""
    if type(call) is not ChangeSchedule or not is_previous_release(receiver):
        return call
    jobs = [(call.row, call.request)]
    return Enqueue(SCHEDULE_TASK, jobs, key=call.name, replaces=True, follows=call.follows or call.row)


def received_call(call: Call) -> Call:
    """Return a call from a member or a client in the form of this release."""
    if type(call) is not Enqueue or not call.replaces or call.task != SCHEDULE_TASK or len(call.jobs) != 1:
        return call
    ((row, request),) = call.jobs
    return ChangeSchedule(call.key, request, row, call.follows)


def task_probe(receiver: MemberInfo, call: Call) -> Enqueue | None:
    """Return a call that checks `required_task` on a node that would ignore it, or None if no such call is needed."""
    if type(call) is not ChangeSchedule or not call.required_task or call_for(receiver, call) is call:
        return None
    # The node refuses the invalid priority, unless it has refused the task first.
    return Enqueue(call.required_task, [(call.row, NO_PARAMS)], PRIORITY_MAX + 1)
