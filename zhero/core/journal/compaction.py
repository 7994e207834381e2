"""What a fold writes: the state of all jobs that have changed since the last one, in portions.

The journal keeps the portions of a shard in their order, and of a job the latest one that names it counts. So nothing
there is ever looked for or changed: a job that has moved on is named again, one that is not there any more as gone. And
the great mass of a backlog, jobs to which nothing has happened since they were put, is written by thousands at a time.

In time much of what the portions say is out of date. When that is more than what is live, all that is live is written
once more, a share with each fold; then those from before are dropped. The share is measured by what has happened since
the last fold, so no fold takes long, and the journal has at most some three times what is live. Those that were put
last are written first: most of the others end before it is their turn. A process that ends meanwhile loses nothing but
that work.

State: what was touched since the last fold; what is still to be written once more. Bound: the live jobs of the shard,
and what `JournalWriter` lets come together.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import filterfalse
from typing import assert_type

from ..jobs.shard import Shard
from ..schema.entries import (
    Adopted,
    Advanced,
    CancelAsked,
    Cleared,
    DeadLettered,
    Done,
    Due,
    Entry,
    Imported,
    Lent,
    LetterDropped,
    Moved,
    Orphaned,
    Planned,
    PlanStopped,
    Put,
    Rehomed,
    Rejoined,
    Replaced,
    RetryAt,
    Returned,
    Revived,
    Saved,
    Spread,
)
from ..schema.journal import Portion
from ..schema.records import HEAD, Chunk, Record, SpreadOut
from ..schema.values import JobId, State, params_bytes, part_id

PORTION_BYTES = 1024 * 1024
"""About the size of a portion."""
SLACK_BYTES = 8 * 1024 * 1024
"""So much that is out of date is suffered however little is live."""
AGAIN_FACTOR = 2
"""What is written once more with a fold, next to all else that it writes, and to the entries since the last one."""
STEP_COUNT = 100
"""Queued jobs that are looked up at once, and stand in one portion however large they are."""
QUEUED_BYTES = HEAD + 20
"""About what a queued job takes besides its params."""
RECORD_BYTES = 500
"""The same for one that has been claimed, or is a dead letter; with a traceback it is more."""


_OF_SEVERAL = (Lent, Due, Returned, Cleared, Orphaned, Adopted, Moved)


class Compaction:
    """What is to be written of one shard at its next fold.

    Args:
        number: of the next portion.
        size: about how many bytes those before it have.

    Attributes:
        bytes: about how many the entries since the last fold have.
        needed: number of the first portion that is still needed.
    """

    def __init__(self, number: int = 1, size: int = 0) -> None:
        self.number = number
        self.needed = 0
        self.bytes = 0
        self._size = size
        self._ready: list[JobId] = []  # put since the last fold, and not touched before that
        self._delayed: list[JobId] = []
        self._changed: dict[JobId, None] = {}  # all others that were touched, and of those what was touched again
        self._again: list[JobId] = []  # still to be written once more, the last one first
        self._since = 0  # the first portion since that began; 0: it has not
        self._size_before = 0  # of those before it

    @property
    def count(self) -> int:
        """About how many jobs were touched."""
        return max(len(self._ready) + len(self._delayed), len(self._changed))

    # --- touching -------------------------------------------------------------------------------------------------

    def touch(self, entry: Entry, shard: Shard) -> None:
        """Note which jobs an entry is about, and about how large it is."""
        changed = self._changed
        self.bytes += 100
        if isinstance(entry, Put):
            self._put([job for job, _ in entry.jobs], is_delayed=entry.due_at_ms > 0)
            self.bytes += 25 * len(entry.jobs) + params_bytes(entry.jobs)
        elif isinstance(entry, _OF_SEVERAL):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 20 * len(entry.jobs)
        elif isinstance(entry, Done):
            changed.update(dict.fromkeys(entry.jobs))
            self.bytes += 40 * len(entry.jobs) + sum([len(outcome.result) for outcome in entry.outcomes])
        elif isinstance(entry, Advanced):
            self._put([entry.job], is_delayed=False)
        elif isinstance(entry, Spread):
            changed[entry.job] = None
            changed.update(dict.fromkeys([part_id(entry.job, member.node) for member in entry.members]))
        elif isinstance(entry, RetryAt | DeadLettered | CancelAsked | Revived | LetterDropped | Replaced | Saved):
            changed[entry.job] = None
            self.bytes += 400
            if isinstance(entry, Replaced | Saved):
                self.bytes += len(entry.params if isinstance(entry, Replaced) else entry.state)
        elif isinstance(entry, Imported):
            self._change_all(entry.chunk)
            changed.update(dict.fromkeys([job for job, _ in (*entry.chunk.ready, *entry.chunk.delayed)]))
        elif isinstance(entry, Rehomed | Rejoined):
            changed.update(dict.fromkeys([*shard.records, *shard.dead]))
        else:
            assert_type(entry, Planned | PlanStopped)  # about no job; checkers find a new kind of entry here

    def touch_piece(self, piece: Chunk) -> None:
        """The same for a piece of a snapshot."""
        self._change_all(piece)
        self._put([job for job, _ in piece.ready], is_delayed=False)
        self._put([job for job, _ in piece.delayed], is_delayed=True)

    def _put(self, jobs: list[JobId], *, is_delayed: bool) -> None:
        """No portion names them, but those that have been here before under the same id."""
        if self._changed and not self._changed.keys().isdisjoint(jobs):
            jobs = [job for job in jobs if job not in self._changed]
        (self._delayed if is_delayed else self._ready).extend(jobs)

    def _change_all(self, chunk: Chunk) -> None:
        """All but what is queued."""
        for record in (*chunk.records, *chunk.dead):
            self._changed[record.job] = None
            self.bytes += 200 + record.size
        for ended in chunk.ended:
            self._changed[ended.job] = None
            self.bytes += 80 + len(ended.outcome.result)
        self._changed.update(dict.fromkeys([job for job, _ in (*chunk.ids, *chunk.tombs)]))
        self.bytes += sum([25 + len(held) for _, held in (*chunk.ready, *chunk.delayed)])

    def forget_gone(self, shard: Shard) -> None:
        """Leave out jobs that came and went since the last fold, where that is long ago: no portion names them."""
        came = {*self._ready, *self._delayed}
        gone = {job for job in came if job not in shard and job not in shard.memory}
        self._ready = [job for job in self._ready if job not in gone]
        self._delayed = [job for job in self._delayed if job not in gone]
        for job in gone:
            self._changed.pop(job, None)
        self.bytes = RECORD_BYTES * self.count

    # --- folding --------------------------------------------------------------------------------------------------

    def fold(self, shard: Shard) -> tuple[list[Portion], Chunk]:
        """Begin anew.

        Returns:
            The next portions; and how jobs have ended since the last fold.
        """
        changed, ended = self._changed, Chunk()
        pages = _Pages(shard)
        for queue, jobs in ((shard.ready, self._ready), (shard.delayed, self._delayed)):
            still = [*filterfalse(changed.__contains__, jobs)] if changed else jobs
            for first in range(0, len(still), STEP_COUNT):
                elsewhere = pages.add_queued(queue, still[first : first + STEP_COUNT])
                changed.update(dict.fromkeys(elsewhere))
        if changed:
            here = shard.here(changed)
            for job in filter(here.__contains__, changed) if here else ():
                pages.add(job)
            gone = [*filterfalse(here.union(self._ready, self._delayed).__contains__, changed)]
            for first in range(0, len(gone), STEP_COUNT):
                pages.add_gone(gone[first : first + STEP_COUNT])
            shard.memory.tell_all(changed, ended)
        for job in shard.parts:
            pages.add_spread(job)
        self._write_again(shard, pages)
        self._ready, self._delayed, self._changed, self.bytes = [], [], {}, 0
        self._size += pages.size
        self.number += len(pages.portions)
        if not len(shard) and not shard.dead:  # so none of them is needed
            self._again, self._since, self._size, self.needed = [], 0, 0, self.number
            return [], ended
        if self._since and not self._again:
            self.needed, self._since = self._since, 0
            self._size -= self._size_before
        return pages.portions, ended

    def _write_again(self, shard: Shard, pages: _Pages) -> None:
        """If it is time for that, a share of all that is live."""
        queued = len(shard.ready) + len(shard.delayed)
        live = shard.bytes + QUEUED_BYTES * queued + RECORD_BYTES * (len(shard) - queued + len(shard.dead))
        if not self._since and self._size > 2 * live + SLACK_BYTES:
            self._again = [*shard.dead, *shard.live()]
            self._since, self._size_before = self.number, self._size
        if self._again:
            pages.turn()  # it may name what this fold has named
            most = pages.size + AGAIN_FACTOR * max(pages.size, self.bytes)
            while self._again and pages.size <= most:
                some = self._again[-STEP_COUNT:]
                del self._again[-STEP_COUNT:]
                for job in pages.add_queued(shard.delayed, pages.add_queued(shard.ready, some)):
                    pages.add(job)


class _Pages:
    """Portions that are being filled. `size`: about how many bytes all of them have."""

    def __init__(self, shard: Shard) -> None:
        self.portions: list[Portion] = []
        self.size = 0
        self._shard = shard
        self._until = 0
        self._chunk = Chunk()
        self._gone: list[JobId] = []

    def turn(self) -> None:
        """The next one begins."""
        portion = Portion(Chunk(), [])
        self.portions.append(portion)
        self._chunk, self._gone = portion.chunk, portion.gone
        self._until = self.size + PORTION_BYTES

    def _grow(self, size: int) -> None:
        if self.size >= self._until:
            self.turn()
        self.size += size

    def add_queued(self, queue: dict[JobId, bytes], jobs: list[JobId]) -> list[JobId]:
        """Those of these that are in that queue. Returns: the others."""
        found = [(job, held) for job, held in zip(jobs, map(queue.get, jobs), strict=True) if held is not None]
        if found:
            self._grow(sum([len(held) for _, held in found]) + 20 * len(found))
            (self._chunk.ready if queue is self._shard.ready else self._chunk.delayed).extend(found)
            if keyed := self._shard.keyed:
                self._chunk.keyed += [job for job, _ in found if job in keyed]
        return [] if len(found) == len(jobs) else [job for job in jobs if job not in queue]

    def add(self, job: JobId) -> None:
        """The state of a job, if it is there; an "all" job on its way comes by itself."""
        shard = self._shard
        held, is_ready = shard.ready.get(job), True
        if held is None:
            held, is_ready = shard.delayed.get(job), False
        if held is not None:
            self._grow(len(held) + 20)
            (self._chunk.ready if is_ready else self._chunk.delayed).append((job, held))
        elif (record := shard.look_at(job)) is not None:
            if record.parent or record.state is State.SPREAD:
                return
            self._grow(RECORD_BYTES + record.size)
            self._chunk.records.append(record if job in shard.claims else _still(record))  # that of a claim is new
        elif (dead := shard.dead.get(job)) is not None:
            self._grow(RECORD_BYTES + dead.size)
            self._chunk.dead.append(replace(dead))
            return
        else:
            return
        if job in shard.keyed:
            self._chunk.keyed.append(job)

    def add_spread(self, job: JobId) -> None:
        """An "all" job on its way, with all its open parts: in one portion, as none of it has a meaning by itself."""
        shard, parts = self._shard, self._shard.parts[job]
        records = [_still(shard.records[one]) for one in (job, *parts.open)]
        self._grow(sum([RECORD_BYTES + record.size for record in records]))
        self._chunk.records += records
        self._chunk.parts.append(SpreadOut(job, list(parts.open.items()), list(parts.ended.items())))
        if job in shard.keyed:
            self._chunk.keyed.append(job)

    def add_gone(self, jobs: list[JobId]) -> None:
        """They are not there any more."""
        self._grow(17 * len(jobs))
        self._gone += jobs


def _still(record: Record) -> Record:
    """As it is now; that it has begun is no entry, and not kept."""
    if record.state is State.RUNNING:
        return replace(record, state=State.LENT, started_at_ms=0)
    return replace(record)
