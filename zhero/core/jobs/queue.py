"""Which job is next: a store whose jobs stand in line for what they wait for.

A delayed job waits for its time (`DueQueue`), a ready one for somebody to claim it (`ReadyLines`). At the home it comes
into that line only when there are copies of the entry that made it ready (`Uncommitted`), as nothing starts before. Who
takes a job out of its line says so at once by an entry, or it would be lost to all others. What comes in pieces from
another shard (`take_in`) stands in line as what was put here does.

Jobs that are paused by their params stand beside the lines until that is over: others of their task go on. So do those
for which a limit has no place (`limited.py`).

Lines hold ids and nothing else: whether a job still waits as it did then only the store knows. Where it does not its
place is stale, and suffered until there are too many of them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sized
from dataclasses import replace
from itertools import groupby

from ..limits import Limits
from ..schema.records import HEAD, Chunk, Parts, Record
from ..schema.values import PLANS, Header, JobId, Life, Limit, Pace, ShardName, State, Work
from .due import DueQueue
from .limited import Limited, ReadParam
from .ready import ReadyLines
from .store import Store
from .uncommitted import Group, Uncommitted

STALE_MAX = 1000
"""Stale places suffered in the lines of ready and of delayed jobs, however few are live; else as many as these."""


Holds = Callable[[str, bytes], bool]
"""Task and params of a job -> whether it is paused, where others of its task may not be."""


class Queue(Store):
    """The jobs of one home, and the order in which they are taken."""

    def __init__(self, name: ShardName, home: Life, epoch: int, limits: Limits, *, is_claimed: bool = True) -> None:
        """`is_claimed`: False: it is a copy for as long as it is, and needs no lines to claim jobs from."""
        super().__init__(name, home, epoch, limits)
        self.last: int = 0  # number of the last entry
        self.copies_asked: set[int] = set()  # by jobs that ever were here
        self.withheld = Uncommitted()
        self.has_line = False  # jobs may stand in line, or wait for a limit: there is something to do for who lends
        self.withholds = False  # at the home: what an entry makes ready waits until copies of it exist
        self.is_journaled = False  # the same for jobs that ask for no copies: the journal is one
        self._checked: tuple[int, ...] = ()  # how all stood when `check` last looked
        self._lines = ReadyLines(self._is_ready)
        self._holds: Holds | None = None
        self._held: dict[JobId, None] = {}  # ready, and paused; maybe stale
        self._paces_max = STALE_MAX  # with more of them it is looked which are over
        self._limits: Mapping[str, Limit] = {}  # by name, as tasks have them now
        self._is_claimed = is_claimed
        self._imported_at = -1  # number of the last entry that brought jobs from another shard
        self._due = DueQueue(self._waits)

    # --- taking -------------------------------------------------------------------------------------------------------

    def take(self, count: int, member: Life, runnable: Container[Work]) -> list[JobId]:
        """Up to `count` ready jobs of the tasks in `runnable` for `member`, in the order of their claims.

        They have left the line: lend them at once.
        """
        if count <= 0 or not self.has_ready:
            return []  # asking for none takes no turn
        jobs = self._lines.take(count, member, runnable)
        return jobs if self._limited is None else self._take_limited(jobs, count, member, runnable)

    def _take_limited(self, jobs: list[JobId], count: int, member: Life, runnable: Container[Work]) -> list[JobId]:
        """The same where some may have to wait for a place after all: others are claimed instead."""
        assert self._limited is not None
        taken: list[JobId] = []
        while jobs:
            taken += [job for job in jobs if self._limited.claim(job)]
            jobs = self._lines.take(count - len(taken), member, runnable)
        return taken

    def follow_limits(self, limits: Mapping[str, Limit]) -> None:
        """That is what they allow from now on, by name, whatever jobs were enqueued with."""
        self._limits = limits
        if self._limited is not None:
            self._limited.follow(limits)

    def let_in(self, read: ReadParam, now_ms: int) -> bool:
        """Put those in line that a limit has places for by now. Returns: whether there are any.

        Args:
            read: reads a param.
        """
        limited = self._limited
        if limited is None or limited.is_settled(now_ms):
            return False
        if len(self.paces) > self._paces_max:
            for key in [key for key, until_ms in self.paces.items() if until_ms <= now_ms]:
                del self.paces[key]
            self._paces_max = STALE_MAX + 2 * len(self.paces)
        before = len(self._lines)
        limited.settle(read, self.claimed_jobs, self._tried, inherits=self.epoch > 1)
        came = len(self._lines) > before
        self._tidy()
        return came

    def paces_of(self, jobs: Iterable[JobId]) -> list[Pace]:
        """Those of the limits of jobs that were taken just now, as far as their next start is far away."""
        return [] if self._limited is None else self._limited.paces_of(jobs)

    def rest(self, job: JobId, until_ms: int) -> list[Pace]:
        """No job that has the limits of this one, which is lent, begins before that. Returns: what to tell copies."""
        return [] if self._limited is None else self._limited.rest(job, until_ms)

    def _tried(self) -> list[JobId]:
        """Those that wait for their next try, or for a slot for it."""
        waits, records = (State.DELAYED, State.READY), self._records.items()
        return [job for job, it in records if it.attempt and it.state in waits and not it.is_kept]

    @property
    def has_all(self) -> bool:
        """Whether "all" jobs, or parts of them, may be ready."""
        return self._lines.has_all

    def to_spread(self) -> set[Work]:
        """What ready "all" jobs want."""
        return self._lines.to_spread()

    def take_to_spread(self, runnable: Container[Work]) -> list[JobId]:
        """All ready "all" jobs of the tasks in `runnable`. They have left the line: spread them at once."""
        return self._lines.take_to_spread(runnable)

    @property
    def pinned(self) -> list[Life]:
        """Members that may have parts of "all" jobs ready."""
        return self._lines.pinned

    def pinned_tasks(self, member: Life) -> dict[Work, int]:
        """Task -> those of that member: at least one, and at most so many."""
        return self._lines.pinned_tasks(member)

    def pinned_to(self, member: Life) -> list[Record]:
        """Those of that member."""
        records = [self._records.get(job) for job in self._lines.pinned_to(member)]
        return [record for record in records if record is not None and record.target == member]

    def waiting_tasks(self) -> dict[Work, int]:
        """Task -> ready jobs that nobody has claimed: at least one, and at most so many."""
        waiting = self._lines.waiting()
        self.has_line = bool(waiting) or self._limited is not None
        return waiting

    def limited_tasks(self) -> dict[Work, int]:
        """The same of those for which a limit has no place."""
        return {} if self._limited is None else self._limited.waiting()

    def backlog(self, paused_tasks: Container[str], now_ms: int) -> Iterator[tuple[str, tuple[int, int, int, int]]]:
        """Yield partial rows of `MemberStats.backlog`. Counts may include cancelled jobs that are not pruned yet."""
        for (task, _), count in self._lines.waiting().items():
            yield task, (0, count, 0, 0) if task in paused_tasks else (count, 0, 0, 0)
        for (task, _), count in self.limited_tasks().items():
            yield task, (0, count, 0, 0) if task in paused_tasks else (0, 0, count, 0)
        for job in filter(self._is_ready, self._held):
            yield self.header_of(job).task, (0, 1, 0, 0)
        for (task, _), job in self._lines.heads():
            if task in paused_tasks:
                continue
            if job in self.ready:
                _, enqueued_at_ms, due_at_ms = self._read_head(self.ready[job])
            else:
                enqueued_at_ms, due_at_ms = self._records[job].enqueued_at_ms, self._records[job].due_at_ms
            yield task, (0, 0, 0, max(0, now_ms - max(enqueued_at_ms, due_at_ms)))

    def waiting_for(self) -> dict[str, int]:
        """Name of a limit -> jobs that wait for it, at most."""
        return {} if self._limited is None else self._limited.waiting_for()

    def opens_at_ms(self) -> int | None:
        """When a limit lets the next job begin, as far as that is a question of time."""
        return None if self._limited is None else self._limited.opens_at_ms()

    def next_due_ms(self) -> int | None:
        """When the first delayed job is due."""
        return self._due.first_ms()

    def due(self, now_ms: int, most: int = 1 << 62) -> list[JobId]:
        """The delayed jobs whose time has come, the one due first first, but `most`: append `Due` with them at once."""
        return self._due.take(now_ms, most)

    def take_delayed(self) -> Iterator[JobId]:
        """All delayed jobs, the one due first first; they leave the line as they are asked for."""
        return self._due.take_all()

    def _is_ready(self, job: JobId) -> bool:
        if job in self.ready:
            return True
        record = self._records.get(job)
        return record is not None and record.state is State.READY and not self.unique.is_held(record)

    def _ready_at_ms(self, job: JobId) -> int:
        """When a ready job became ready."""
        held = self.ready.get(job)
        if held is not None:
            _, enqueued_at_ms, due_at_ms = self._read_head(held)
            return due_at_ms or enqueued_at_ms
        record = self._records[job]
        return record.due_at_ms or record.enqueued_at_ms

    def _waits(self, due_at_ms: int, job: JobId) -> bool:
        held = self.delayed.get(job)
        if held is not None:
            return int.from_bytes(held[10:HEAD]) == due_at_ms
        record = self._records.get(job)
        return record is not None and record.state is State.DELAYED and record.due_at_ms == due_at_ms

    # --- lining up ----------------------------------------------------------------------------------------------------

    def copies_of(self, header: Header) -> int:
        """How many copies have to exist before such a job starts."""
        return self.limits.backups if header.backups is None else header.backups

    def _line_up(self, header: Header, jobs: list[JobId], target: Life | None = None, *, front: bool = False) -> None:
        """They are ready: behind the others, or before them; at the home once there are copies of that."""
        copies = self.copies_of(header)
        self.copies_asked.add(copies)
        if not self._is_claimed:
            return
        if self.withholds and (copies or self.is_journaled):
            self.withheld.add(copies, Group(self.last, header, jobs, target, front))
        else:
            self._push(header, jobs, target, front, imported=self.last == self._imported_at)

    def hold(self, holds: Holds | None, tasks: Container[str]) -> None:
        """From now on these jobs are paused, and no others. `tasks`: those of which some were, or are now."""
        self._holds = holds
        held, self._held = self._held, {}
        waiting = self._lines.take_tasks(tasks)
        if self._limited is not None:
            waiting = list(dict.fromkeys([*waiting, *self._limited.take_tasks(tasks)]))
        for job in [*held, *waiting]:
            if self._is_ready(job):
                record = self._records.get(job)
                self._push(self.header_of(job), [job], None if record is None else record.target, front=False)

    def _hold(self, header: Header, jobs: list[JobId], holds: Holds) -> list[JobId]:
        """Put those aside that are paused. Returns: the others."""
        free: list[JobId] = []
        for job in jobs:
            found = self._look(job)
            if holds(header.task, b"" if found is None else found[1]):
                self._held[job] = None
            else:
                free.append(job)
        return free

    def _push(
        self, header: Header, jobs: list[JobId], target: Life | None, front: bool, *, imported: bool = False
    ) -> None:
        self.has_line = True
        if self._holds is not None:
            jobs = self._hold(header, jobs, self._holds)
        if header.limits and header.scope == "any":
            if self._limited is None:
                self._limited = Limited(
                    self._look,
                    self._is_ready,
                    self._is_lent,
                    lambda header, job: self._lines.push(header, [job], None),
                    self.paces,
                    self._ready_at_ms,
                )
                self._limited.follow(self._limits)
            self._limited.arrive(header, jobs, front=front)
            if imported and header.is_own:  # a chunk lists such jobs after all others, whenever they were enqueued
                self._limited.restore_order()
            self._tidy()
            return
        if front:
            for job in jobs:
                self._lines.push_front(header, job, target)
        else:
            self._lines.push(header, jobs, target)
        self._tidy()

    def release(self, held: Callable[[int], int]) -> bool:
        """What became ready by entries that have their copies by now may be claimed.

        Args:
            held: copies -> number of the last entry that has so many.

        Returns:
            Whether anything has.
        """
        groups, ready = self.withheld.let_go(held), self.ready
        for it in groups:
            jobs = [job for job in it.jobs if job in ready or self._is_ready(job)]
            self._push(it.header, jobs, it.target, it.front, imported=it.number <= self._imported_at)
        return bool(groups)

    def lone(self) -> tuple[int, Group] | None:
        """If one job alone is ready, not in line yet, and nothing about it is special: its copies and its group."""
        if self.has_line or self._holds is not None:
            return None
        match [*self.withheld.lines.items()]:
            case [(copies, [group])] if len(group.jobs) == 1:
                header, job = group.header, group.jobs[0]
                is_special = header.scope == "all" or header.once or header.limits or job in self.rounds
                return (copies, group) if job in self.ready and not is_special else None
            case _:
                return None

    def take_withheld(self, count: int, copies: int, runnable: Collection[Work]) -> list[JobId]:
        """Up to `count` of those that wait for so many copies, and were never claimed, in order: lend them at once.

        Only where nothing that `runnable` names is in line before them, and none of another priority waits with them.
        Jobs that run at most once, rounds, "all" jobs and what is one member's go on waiting.
        """
        if (
            count <= 0
            or self._holds is not None
            or (self._lines and not self._lines.waiting().keys().isdisjoint(runnable))
        ):
            return []
        if not self.withheld.are_alike():
            return []

        def is_shared(group: Group) -> bool:
            header = group.header
            runs = group.target is None and header.scope == "any" and not header.once and header.work in runnable
            return runs and not header.limits and self.rounds.keys().isdisjoint(group.jobs)

        def was_claimed(group: Group) -> bool:
            return group.front or not self._records.keys().isdisjoint(group.jobs)

        jobs = self.withheld.take(count, copies, was_claimed, is_shared)
        return [job for job in jobs if job in self.ready]

    def _tidy(self) -> None:
        """Take out what is stale, where it is more than what is live. Called where something is added.

        A claim takes its job out of the line; where it is only heard of that it was lent, all becomes stale.
        """
        in_line, due = len(self._lines), len(self._due)
        limited = 0 if self._limited is None else self._limited.size
        if in_line <= STALE_MAX and due <= STALE_MAX and limited <= STALE_MAX:
            return
        most = STALE_MAX + 2 * len(self)
        if in_line > most:
            self._lines.prune()
        if due > most:
            self._due.prune()
        if limited > most and self._limited is not None:
            self._limited.prune()
        if len(self._held) > most:
            self._held = {job: None for job in self._held if self._is_ready(job)}

    # --- from elsewhere -----------------------------------------------------------------------------------------------

    def take_in(self, chunk: Chunk) -> None:
        """What a piece of another shard holds is held here too.

        Raises:
            Bug: one of its jobs is here already.
        """
        if not self._has_none(chunk.jobs):
            raise self._bug("a job that comes from another shard is here already")
        self._imported_at = self.last
        numbers = [self.headers.number(header).to_bytes(4) for header in chunk.headers]
        ready, delayed = chunk.ready, chunk.delayed
        if any(int.from_bytes(number) != place for place, number in enumerate(numbers)):
            ready, delayed = (
                [(job, numbers[int.from_bytes(held[:4])] + held[4:]) for job, held in queue]
                for queue in (ready, delayed)
            )
        for queue, taken in ((self.ready, ready), (self.delayed, delayed)):
            queue.update(taken)
            self.bytes += sum([len(held) for _, held in taken]) - HEAD * len(taken)
        for number, alike in groupby(ready, lambda it: it[1][:4]):
            self._line_up(self.headers.of(number), [job for job, _ in alike])
        self._due.push_all((int.from_bytes(held[10:HEAD]), job) for job, held in delayed)
        for it in chunk.parts:
            self.parts[it.job] = Parts(dict(it.open), dict(it.ended))
        for told in chunk.records:
            self._take_in_record(replace(told))
        for dead in chunk.dead:
            self.dead[dead.job] = replace(dead)
            self.steps.note(dead)
            if len(self.dead) > self.limits.dead_max_count:
                self.steps.forget(self.dead.pop(next(iter(self.dead))))
        self._schedules.take_in(chunk.plans, chunk.rounds)
        self.keep_paces(chunk.paces)
        self.keyed.update(chunk.keyed)
        self.memory.take_in(chunk.ended, chunk.ids, chunk.tombs)
        self._tidy()

    def _take_in_record(self, record: Record) -> None:
        self.records[record.job] = record
        self._tally[record.state] += 1
        self.bytes += record.size
        if record.header.task == PLANS:
            self._name(record)
        self.unique.add(record)
        self.steps.note(record)
        if record.executor is not None:
            self._lend_to(record, record.executor)
            if self._limited is not None and record.header.limits:
                self._limited.adopt(record.job)
        if record.state is State.READY:
            # A job with a shared header has a record only if it was assigned before, so it was first in its lane.
            was_first = bool(record.header.limits) and not record.header.is_own
            self._line_up(record.header, [record.job], record.target, front=was_first)
        elif record.state is State.DELAYED:
            self._due.push(record.due_at_ms, record.job)

    def _let_next_go(self, record: Record) -> None:
        following = self.unique.remove(record)
        if following is not None:
            ready = self.records[following]
            self._line_up(ready.header, [following], ready.target)

    # --- upkeep -------------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Look at every job, unless nothing has happened to any since the last time."""
        places: tuple[Sized, ...] = (
            self.ready,
            self.delayed,
            self.claims,
            self._records,
            self.dead,
            self._lines,
            self._due,
            self.withheld,
        )
        stands = (self.last, self.bytes, self._tally[State.RUNNING], *map(len, places))
        if stands != self._checked:
            super().check()
            self._check_lines()
            self._checked = stands

    def _check_lines(self) -> None:
        """Whatever waits stands where it will be found."""
        records = self._records.values()  # the others are lent
        waits = {(int.from_bytes(held[10:HEAD]), job) for job, held in self.delayed.items()}
        if self._tally[State.DELAYED]:
            waits |= {(record.due_at_ms, record.job) for record in records if record.state is State.DELAYED}
        if waits and not waits.issubset(self._due):
            raise self._bug(f"delayed jobs would never become due: {sorted(waits.difference(self._due))}")
        ready = set(self.ready)
        if self._tally[State.READY]:
            ready |= {it.job for it in records if it.state is State.READY and not self.unique.is_held(it)}
        if self._limited is not None:
            self._limited.check(self._is_lent)
            ready.difference_update(self._limited)
        if ready:
            ready.difference_update(self._lines if self.has_line else (), self._held)
            ready.difference_update(*[group.jobs for group in self.withheld])
        if ready and self._is_claimed:
            raise self._bug(f"ready jobs would never be claimed: {sorted(ready)}")
