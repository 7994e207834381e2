"""The effect of each log entry on a shard. `Shard.apply` calls the function that `HANDLERS` names for an entry.

The class of each entry, in `_model/schema/entries.py`, states what the entry means. `store.py` describes the *packed*
form in which most waiting jobs are stored.

No function reads a clock or the member list, so the same entries produce the same shard on every node.
"""

from collections.abc import Callable

from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Delivered,
    Done,
    Due,
    Entry,
    Erased,
    FailedJobRemoved,
    HoldEnded,
    Imported,
    MarkedFailed,
    Moved,
    Orphaned,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    StepCompleted,
    TransferStarted,
    Unassigned,
    WorkerRejoined,
)

from . import inserts, mail, members, moves, runs, waiting

HANDLERS: dict[type[Entry], Callable[..., None]] = {
    Put: inserts.apply_put,
    BroadcastStarted: inserts.apply_broadcast,
    ScheduleSet: inserts.apply_schedule_set,
    ScheduleStopped: inserts.apply_schedule_stopped,
    ScheduleAdvanced: inserts.apply_schedule_advanced,
    Due: waiting.apply_due,
    HoldEnded: waiting.apply_hold_ended,
    Replaced: waiting.apply_replaced,
    Revived: waiting.apply_revived,
    FailedJobRemoved: waiting.apply_failed_job_removed,
    Erased: waiting.apply_erased,
    Assigned: runs.apply_assigned,
    Unassigned: runs.apply_unassigned,
    Orphaned: runs.apply_orphaned,
    Adopted: runs.apply_adopted,
    Done: runs.apply_done,
    RetryAt: runs.apply_retry,
    StepCompleted: runs.apply_step_completed,
    MarkedFailed: runs.apply_marked_failed,
    CancelRequested: runs.apply_cancel_requested,
    CheckpointSaved: runs.apply_checkpoint,
    Delivered: mail.apply_delivered,
    PrimaryRejoined: members.apply_primary_rejoined,
    WorkerRejoined: members.apply_worker_rejoined,
    Imported: moves.apply_imported,
    Moved: moves.apply_moved,
    TransferStarted: moves.apply_transfer_started,
}
