"""The state transitions of a job.

`TRANSITIONS` maps a state and an entry type to the next state. Some combinations occur only in a race, for example when
a worker's result arrives late or a worker returns a job that was cancelled. These combinations map to None, and the
entry is ignored. A missing combination is a `Bug`.

```
         Put            Due            Assigned            (started)
  absent ----> DELAYED -----> READY <------------> ASSIGNED -------> RUNNING
           \\_________________/  ^   \\  Unassigned    |                 |
                 Put            |    \\               +--- Done -------+--> absent (outcome kept for result_ttl)
                                |     v              +--- RetryAt ----+--> DELAYED (waiting for a retry)
                                |  BROADCAST         +- MarkedFailed -+--> DEAD --- FailedJobRemoved --> absent
                                +-------------------------- Revived ---------'
```

`BroadcastStarted` moves a job from READY to BROADCAST. `Replaced` moves a waiting job between READY and DELAYED.

The jobs of a workflow have two more states:

```
         Put            Replaced                              StepCompleted              Done
  absent ----> WAITING ----------> READY --> ... --> RUNNING ---------------> COMPLETED ------> absent
```
"""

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
    FailedJobRemoved,
    HoldEnded,
    MarkedFailed,
    Moved,
    Orphaned,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    StepCompleted,
    TransferStarted,
    Unassigned,
)
from zhero._model.schema.values import JobState

S = JobState
TRANSITIONS: dict[tuple[JobState, type[Entry]], JobState | None] = {
    # (current state, entry type): next state, or None if the entry is ignored
    (S.ABSENT, Put): S.READY,  # or DELAYED if the entry has a due time, or WAITING if that is `NEVER_MS`
    (S.ABSENT, ScheduleAdvanced): S.READY,
    (S.DELAYED, Due): S.READY,
    (S.READY, Assigned): S.ASSIGNED,
    (S.READY, BroadcastStarted): S.BROADCAST,
    (S.ASSIGNED, Unassigned): S.READY,  # or HELD, if the primary that assigned it became unreachable
    (S.ASSIGNED, Orphaned): S.READY,
    (S.RUNNING, Orphaned): S.READY,
    (S.READY, Adopted): S.ASSIGNED,  # a recovery query found a worker that has the job
    (S.DELAYED, Adopted): S.ASSIGNED,
    (S.ASSIGNED, Done): S.ABSENT,
    (S.RUNNING, Done): S.ABSENT,
    (S.BROADCAST, Done): S.ABSENT,
    (S.ASSIGNED, RetryAt): S.DELAYED,
    (S.RUNNING, RetryAt): S.DELAYED,
    (S.ASSIGNED, MarkedFailed): S.DEAD,
    (S.RUNNING, MarkedFailed): S.DEAD,
    (S.ASSIGNED, CancelRequested): S.ASSIGNED,
    (S.RUNNING, CancelRequested): S.RUNNING,
    (S.BROADCAST, CancelRequested): S.BROADCAST,
    (S.ASSIGNED, CheckpointSaved): S.ASSIGNED,
    (S.RUNNING, CheckpointSaved): S.RUNNING,
    (S.DELAYED, Done): S.ABSENT,  # cancelled before it started
    (S.READY, Done): S.ABSENT,  # cancelled before it started
    (S.DELAYED, Replaced): S.DELAYED,  # or READY, if the entry has no due time
    (S.READY, Replaced): S.DELAYED,  # or READY, if the entry has no due time
    (S.READY, TransferStarted): S.READY,
    (S.DELAYED, TransferStarted): S.DELAYED,
    (S.DEAD, Revived): S.READY,
    (S.DEAD, FailedJobRemoved): S.ABSENT,
    # DELAYED becomes READY if the job is suspended until one of the letters arrives.
    **{(state, Delivered): state for state in S if state is not S.ABSENT},
    **{(state, Moved): S.ABSENT for state in S if state is not S.ABSENT},
    # Workflows. A `Replaced` entry with the due time `NEVER_MS` leads from READY or DELAYED back to WAITING.
    (S.WAITING, Replaced): S.DELAYED,  # or READY, if the entry has no due time
    (S.WAITING, Adopted): S.ASSIGNED,
    (S.WAITING, Done): S.ABSENT,
    (S.ASSIGNED, StepCompleted): S.COMPLETED,
    (S.RUNNING, StepCompleted): S.COMPLETED,
    (S.COMPLETED, Adopted): S.ASSIGNED,  # the primary is about to fail the step, because its result is unusable
    (S.COMPLETED, Done): S.ABSENT,
    # At-most-once jobs whose primary became unreachable
    (S.HELD, HoldEnded): S.READY,  # or DELAYED or WAITING, depending on its due time
    (S.HELD, Adopted): S.ASSIGNED,
    (S.HELD, Done): S.ABSENT,
    # Combinations that a race can cause
    **{(state, HoldEnded): None for state in S if state is not S.HELD},
    **{
        (state, entry): None
        for state in (S.WAITING, S.COMPLETED)
        for entry in (Orphaned, RetryAt, MarkedFailed, Unassigned, Revived, FailedJobRemoved)
    },
    (S.HELD, Orphaned): None,
    (S.HELD, RetryAt): None,
    (S.HELD, MarkedFailed): None,
    (S.HELD, Unassigned): None,
    (S.HELD, Revived): None,
    (S.HELD, FailedJobRemoved): None,
    (S.ABSENT, Moved): None,
    (S.ABSENT, Adopted): None,
    (S.ASSIGNED, Adopted): None,
    (S.RUNNING, Adopted): None,
    (S.DEAD, Adopted): None,
    (S.BROADCAST, Adopted): None,
    (S.ABSENT, Orphaned): None,
    (S.READY, Orphaned): None,
    (S.DELAYED, Orphaned): None,
    (S.DEAD, Orphaned): None,
    (S.ABSENT, Done): None,
    (S.ABSENT, RetryAt): None,
    (S.ABSENT, MarkedFailed): None,
    (S.ABSENT, Unassigned): None,
    (S.ABSENT, CancelRequested): None,
    (S.ABSENT, Revived): None,
    (S.ABSENT, FailedJobRemoved): None,
    (S.DEAD, Done): None,
    (S.DEAD, RetryAt): None,
    (S.DEAD, MarkedFailed): None,
    (S.DEAD, Unassigned): None,
    (S.DEAD, CancelRequested): None,
    (S.READY, RetryAt): None,
    (S.READY, MarkedFailed): None,
    (S.READY, Unassigned): None,
    (S.DELAYED, RetryAt): None,
    (S.DELAYED, MarkedFailed): None,
    (S.DELAYED, Unassigned): None,
    (S.RUNNING, Unassigned): None,
    (S.DELAYED, Revived): None,
    (S.READY, Revived): None,
    (S.ASSIGNED, Revived): None,
    (S.RUNNING, Revived): None,
    (S.BROADCAST, Revived): None,
    (S.DELAYED, FailedJobRemoved): None,
    (S.READY, FailedJobRemoved): None,
    (S.ASSIGNED, FailedJobRemoved): None,
    (S.RUNNING, FailedJobRemoved): None,
    (S.BROADCAST, FailedJobRemoved): None,
}
