"""The records that are stored as jobs of built-in tasks, although they run no code of the application.

Stored like this, a record is replicated, journaled, handed off and merged like any job. The task names are stored
data, and must not change.
"""

from typing import NamedTuple

WORKFLOW_TASK = "runFlow"
SCHEDULE_TASK = "runPlan"
MESSAGE_TASK = "zhero.message"
RESTORE_TASK = "zhero restore"
TAKE_TASK_PREFIX = "take "
"""The prefix of the task names of permit requests. The limit's name follows it, as in "take stripe"."""


class RecordKind(NamedTuple):
    """One kind of record, and how its jobs differ from those of the application. Each default is that of a job.

    Attributes:
        label: What a listing shows in place of the task name, or "" to show the name.
        is_listed: Whether a listing by stage or by queue includes the job, although it does not name the task.
        has_history: Whether the history records the job.
        is_exported: Whether an export includes the job while it is unfinished.
        can_kill: Whether the death of its worker counts against the job.
        has_cluster_limit: Whether the setting `max_running` applies to the task.
    """

    label: str = ""
    is_listed: bool = True
    has_history: bool = True
    is_exported: bool = True
    can_kill: bool = True
    has_cluster_limit: bool = True


RECORD_KINDS: dict[str, RecordKind] = {
    # A whole workflow, which finishes when none of its steps can run any more (`dispatch/workflows/`). Under a limit,
    # it would keep the permit that its steps need.
    WORKFLOW_TASK: RecordKind("(workflow)", is_listed=False, can_kill=False, has_cluster_limit=False),
    # The record of a dynamic schedule, or the trigger that enqueues the job of one run (`schedule_records.py`).
    SCHEDULE_TASK: RecordKind(
        "(schedule)", is_listed=False, has_history=False, can_kill=False, has_cluster_limit=False
    ),
    # A parcel (`parcels.py`). As a failed job, it keeps a message that was not read.
    MESSAGE_TASK: RecordKind(is_listed=False, has_history=False, can_kill=False),
    # One part of an export that is being imported (`shard/restores.py`). It is never due, and the shard hides it.
    RESTORE_TASK: RecordKind(has_history=False, is_exported=False),
    # A *permit request* of `Limit.take`, which the primary finishes without a worker as soon as the limit allows. It
    # belongs to a waiting caller, which another cluster does not have.
    TAKE_TASK_PREFIX: RecordKind(is_listed=False, has_history=False, is_exported=False, has_cluster_limit=False),
}
"""The kinds of records, by task name."""
ORDINARY_JOB = RecordKind()


def kind_of(task: str) -> RecordKind:
    """Return the kind of record that the jobs of a task store, or `ORDINARY_JOB`."""
    return RECORD_KINDS.get(TAKE_TASK_PREFIX if task.startswith(TAKE_TASK_PREFIX) else task, ORDINARY_JOB)


def stores_records(task: str) -> bool:
    """Return whether the jobs of a task are records."""
    return kind_of(task) is not ORDINARY_JOB


def is_bookkeeping(task: str) -> bool:
    """Return whether the jobs of a task are records that listings leave out unless they name the task."""
    return not kind_of(task).is_listed
