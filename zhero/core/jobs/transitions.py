"""The state transitions of a job.

`TRANSITIONS` maps a state and an entry type to the next state. A combination that a race can cause, such as a late
report or a job that is returned after it was cancelled, maps to None and is ignored. A missing combination is a `Bug`.

```
         Put            Due            Assigned            (started)
  absent ----> DELAYED -----> READY <------------> ASSIGNED -------> RUNNING
           \\_________________/  ^   \\  Unassigned    |                 |
                 Put            |    \\               +--- Done -------+--> absent (outcome kept for result_ttl)
                                |     v              +--- RetryAt ----+--> DELAYED (waiting for a retry)
                                |  BROADCAST         +- DeadLettered -+--> DEAD --- DeadLetterRemoved --> absent
                                +-------------------------- Revived ---------'
```

`BroadcastStarted` moves a job from READY to BROADCAST. `Replaced` moves a waiting job between READY and DELAYED.
"""

from __future__ import annotations

from ..schema.entries import (
    Adopted,
    Advanced,
    CancelAsked,
    Cleared,
    DeadLettered,
    Done,
    Due,
    Entry,
    Lent,
    LetterDropped,
    Moved,
    Orphaned,
    Put,
    Replaced,
    RetryAt,
    Returned,
    Revived,
    Saved,
    Spread,
)
from ..schema.values import State

S = State
STEPS: dict[tuple[State, type[Entry]], State | None] = {
    # (current state, entry type): next state, or None if the entry is ignored
    (S.ABSENT, Put): S.READY,  # or DELAYED, if the entry has a due time
    (S.ABSENT, Advanced): S.READY,
    (S.DELAYED, Due): S.READY,
    (S.READY, Lent): S.LENT,
    (S.READY, Spread): S.SPREAD,
    (S.LENT, Returned): S.READY,  # or DOUBTFUL, if the primary that assigned it became unreachable
    (S.LENT, Orphaned): S.READY,
    (S.RUNNING, Orphaned): S.READY,
    (S.READY, Adopted): S.LENT,  # a recovery query found a worker that has the job
    (S.DELAYED, Adopted): S.LENT,
    (S.LENT, Done): S.ABSENT,
    (S.RUNNING, Done): S.ABSENT,
    (S.SPREAD, Done): S.ABSENT,
    (S.LENT, RetryAt): S.DELAYED,
    (S.RUNNING, RetryAt): S.DELAYED,
    (S.LENT, DeadLettered): S.DEAD,
    (S.RUNNING, DeadLettered): S.DEAD,
    (S.LENT, CancelAsked): S.LENT,
    (S.RUNNING, CancelAsked): S.RUNNING,
    (S.SPREAD, CancelAsked): S.SPREAD,
    (S.LENT, Saved): S.LENT,
    (S.RUNNING, Saved): S.RUNNING,
    (S.DELAYED, Done): S.ABSENT,  # cancelled before it started
    (S.READY, Done): S.ABSENT,  # cancelled before it started
    (S.DELAYED, Replaced): S.DELAYED,  # or READY, if the entry has no due time
    (S.READY, Replaced): S.DELAYED,  # or READY, if the entry has no due time
    (S.DEAD, Revived): S.READY,
    (S.DEAD, LetterDropped): S.ABSENT,
    **{(state, Moved): S.ABSENT for state in S if state is not S.ABSENT},
    # At-most-once jobs whose primary became unreachable
    (S.DOUBTFUL, Cleared): S.READY,  # or DELAYED, if it has a due time
    (S.DOUBTFUL, Adopted): S.LENT,
    (S.DOUBTFUL, Done): S.ABSENT,
    # Combinations that a race can cause
    **{(state, Cleared): None for state in S if state is not S.DOUBTFUL},
    (S.DOUBTFUL, Orphaned): None,
    (S.DOUBTFUL, RetryAt): None,
    (S.DOUBTFUL, DeadLettered): None,
    (S.DOUBTFUL, Returned): None,
    (S.DOUBTFUL, Revived): None,
    (S.DOUBTFUL, LetterDropped): None,
    (S.ABSENT, Moved): None,
    (S.ABSENT, Adopted): None,
    (S.LENT, Adopted): None,
    (S.RUNNING, Adopted): None,
    (S.DEAD, Adopted): None,
    (S.SPREAD, Adopted): None,
    (S.ABSENT, Orphaned): None,
    (S.READY, Orphaned): None,
    (S.DELAYED, Orphaned): None,
    (S.DEAD, Orphaned): None,
    (S.ABSENT, Done): None,
    (S.ABSENT, RetryAt): None,
    (S.ABSENT, DeadLettered): None,
    (S.ABSENT, Returned): None,
    (S.ABSENT, CancelAsked): None,
    (S.ABSENT, Revived): None,
    (S.ABSENT, LetterDropped): None,
    (S.DEAD, Done): None,
    (S.DEAD, RetryAt): None,
    (S.DEAD, DeadLettered): None,
    (S.DEAD, Returned): None,
    (S.DEAD, CancelAsked): None,
    (S.READY, RetryAt): None,
    (S.READY, DeadLettered): None,
    (S.READY, Returned): None,
    (S.DELAYED, RetryAt): None,
    (S.DELAYED, DeadLettered): None,
    (S.DELAYED, Returned): None,
    (S.RUNNING, Returned): None,
    (S.DELAYED, Revived): None,
    (S.READY, Revived): None,
    (S.LENT, Revived): None,
    (S.RUNNING, Revived): None,
    (S.SPREAD, Revived): None,
    (S.DELAYED, LetterDropped): None,
    (S.READY, LetterDropped): None,
    (S.LENT, LetterDropped): None,
    (S.RUNNING, LetterDropped): None,
    (S.SPREAD, LetterDropped): None,
}
