"""Replay the log entries of a damaged journal, in which earlier entries may be missing.

One entry can change many jobs. If the damage has removed one of them, the entry must still apply to the others.
Otherwise, a job that has finished or has moved to another shard would run again.
"""

from __future__ import annotations

from dataclasses import replace

from ..jobs.shard import Shard
from ..jobs.transitions import TRANSITIONS
from ..schema.entries import (
    Adopted,
    Assigned,
    Done,
    DoubtCleared,
    Due,
    Entry,
    Moved,
    Orphaned,
    TransferStarted,
    Unassigned,
)
from ..schema.values import JobState

_BATCH_ENTRIES = (Adopted, Assigned, Done, DoubtCleared, Due, Moved, Orphaned, TransferStarted, Unassigned)


def applicable_part(entry: Entry, shard: Shard) -> Entry:
    """Return the entry without the jobs for whose state in `shard` it is not valid."""
    if not isinstance(entry, _BATCH_ENTRIES):
        return entry
    kept = [index for index, job in enumerate(entry.jobs) if _is_valid(entry, shard.jobs.state(job))]
    jobs = [entry.jobs[index] for index in kept]
    if isinstance(entry, Done):
        return replace(entry, jobs=jobs, outcomes=[entry.outcomes[index] for index in kept])
    if isinstance(entry, Adopted):
        return replace(entry, jobs=jobs, attempts=[entry.attempts[index] for index in kept])
    return replace(entry, jobs=jobs)


def _is_valid(entry: Entry, state: JobState) -> bool:
    return TRANSITIONS.get((state, type(entry))) is not None
