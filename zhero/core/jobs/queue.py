"""The order in which the jobs of a shard are dispatched.

`JobQueue` extends `JobStore` with the queues in which jobs wait:

- Delayed jobs wait for their due time in a `DueQueue`.
- On the primary, jobs that have just become ready wait in `UncommittedJobs` until their log entry is committed.
- Jobs with limits wait for permits in the `Limiter`.
- Jobs that are paused by their arguments are set aside, so that other jobs of their task can run.
- All other ready jobs wait for a worker in `ReadyQueues`.

A caller that takes a job from a queue must immediately append a log entry for it, or the job is never dispatched. The
queues hold only ids. An id whose job has changed state is *stale*, and is pruned when there are too many.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sized
from dataclasses import replace
from itertools import groupby

from ..limits import Limits
from ..schema.records import PREFIX_BYTES, BroadcastState, Chunk, JobRecord
from ..schema.values import (
    SCHEDULE_TASK,
    Header,
    Incarnation,
    JobId,
    JobState,
    LimitSpec,
    RateLimiterState,
    ShardName,
    WorkKey,
)
from .due import DueQueue
from .limited import Limited, ReadParam
from .ready import ReadyLines
from .store import Store
from .uncommitted import Group, Uncommitted

STALE_MAX = 1000
"""Number of stale ids that a queue may hold, in addition to one for each live job."""


Holds = Callable[[str, bytes], bool]
"""A function that returns whether a job is paused, given its task name and encoded arguments."""


class Queue(Store):
    """The jobs of one shard, together with the queues that order them for dispatch."""

    def __init__(
        self, name: ShardName, home: Incarnation, epoch: int, limits: Limits, *, is_claimed: bool = True
    ) -> None:
        """Create an empty queue. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        super().__init__(name, home, epoch, limits)
        self.last: int = 0  # index of the last applied entry
        self.copies_asked: set[int] = set()  # every replica count that a job here has asked for
        self.withheld = Uncommitted()
        self.has_line = False  # whether the ready queues or the limiter may have jobs for the dispatcher
        self.withholds = False  # on the primary: ready jobs wait until their entry is committed
        self.is_journaled = False  # if so, jobs that ask for no replicas still wait for the journal
        self._checked: tuple[int, ...] = ()  # summary of the state at the last `check`
        self._lines = ReadyLines(self._is_ready)
        self._holds: Holds | None = None
        self._held: dict[JobId, None] = {}  # ready jobs that are paused; may include stale ids
        self._paces_max = STALE_MAX  # above this count, expired limiter states are removed
        self._limits: Mapping[str, LimitSpec] = {}  # by name, from the current task definitions
        self._is_claimed = is_claimed
        self._imported_at = -1  # index of the last entry that imported jobs from another shard
        self._due = DueQueue(self._waits)

    # --- taking jobs --------------------------------------------------------------------------------------------------

    def take(self, count: int, member: Incarnation, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return up to `count` ready jobs that `member` can run, in dispatch order.

        `runnable` contains the work keys that the member accepts. The caller must assign the jobs immediately.
        """
        if count <= 0 or not self.has_ready:
            return []  # do not advance the round-robin position
        jobs = self._lines.take(count, member, runnable)
        return jobs if self._limited is None else self._take_limited(jobs, count, member, runnable)

    def _take_limited(
        self, jobs: list[JobId], count: int, member: Incarnation, runnable: Container[WorkKey]
    ) -> list[JobId]:
        """Return those of `jobs` that acquire their permits, and take more jobs to replace the others."""
        assert self._limited is not None
        taken: list[JobId] = []
        while jobs:
            taken += [job for job in jobs if self._limited.claim(job)]
            jobs = self._lines.take(count - len(taken), member, runnable)
        return taken

    def follow_limits(self, limits: Mapping[str, LimitSpec]) -> None:
        """Set the current definitions of the limits, by name. They override the values that jobs were enqueued with."""
        self._limits = limits
        if self._limited is not None:
            self._limited.follow(limits)

    def let_in(self, read: ReadParam, now_ms: int) -> bool:
        """Move the jobs that have permits available to the ready queues, and return whether there were any.

        `read_param` reads the argument by which a limit is partitioned.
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

    def paces_of(self, jobs: Iterable[JobId]) -> list[RateLimiterState]:
        """Return the states of the slow rate limits of `jobs`, which have just been taken."""
        return [] if self._limited is None else self._limited.paces_of(jobs)

    def rest(self, job: JobId, until_ms: int) -> list[RateLimiterState]:
        """Block the limits of an assigned job until `until_ms`, and return the limiter states to replicate."""
        return [] if self._limited is None else self._limited.rest(job, until_ms)

    def _tried(self) -> list[JobId]:
        """Return the jobs that have run before and are now delayed or ready for another attempt."""
        waits, records = (JobState.DELAYED, JobState.READY), self._records.items()
        return [job for job, it in records if it.attempt and it.state in waits and not it.is_completed_step]

    @property
    def has_all(self) -> bool:
        """Whether the ready queues may contain broadcast jobs or their child jobs."""
        return self._lines.has_all

    def to_spread(self) -> set[WorkKey]:
        """Return the work keys of the ready broadcast jobs."""
        return self._lines.to_spread()

    def take_to_spread(self, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return the ready broadcast jobs whose work key is in `runnable`.

        The caller must create their child jobs immediately.
        """
        return self._lines.take_to_spread(runnable)

    @property
    def pinned(self) -> list[Incarnation]:
        """The members that may have ready child jobs of a broadcast."""
        return self._lines.pinned

    def pinned_tasks(self, member: Incarnation) -> dict[WorkKey, int]:
        """Count the ready jobs that only `member` may run, by work key. Counts may include stale ids."""
        return self._lines.pinned_tasks(member)

    def pinned_to(self, member: Incarnation) -> list[JobRecord]:
        """Return the records of the ready jobs that only `member` may run."""
        records = [self._records.get(job) for job in self._lines.pinned_to(member)]
        return [record for record in records if record is not None and record.target == member]

    def waiting_tasks(self) -> dict[WorkKey, int]:
        """Count the jobs in the ready queues by work key, and update `has_queued`. Counts may include stale ids."""
        waiting = self._lines.waiting()
        self.has_line = bool(waiting) or self._limited is not None
        return waiting

    def limited_tasks(self) -> dict[WorkKey, int]:
        """Count, by work key, the ready jobs that a limit blocks."""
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
        """Count the blocked jobs by the name of the limit that blocks them. Counts may include stale ids."""
        return {} if self._limited is None else self._limited.waiting_for()

    def opens_at_ms(self) -> int | None:
        """Return when a rate limit next allows a waiting job to start, or None if no job waits for one."""
        return None if self._limited is None else self._limited.opens_at_ms()

    def next_due_ms(self) -> int | None:
        """Return the earliest due time, or None if no job is delayed."""
        return self._due.first_ms()

    def due(self, now_ms: int, most: int = 1 << 62) -> list[JobId]:
        """Remove and return up to `max_count` due jobs, earliest first. The caller must append `Due` immediately."""
        return self._due.take(now_ms, most)

    def take_delayed(self) -> Iterator[JobId]:
        """Yield all delayed jobs, earliest first, and remove each from the due queue as it is yielded."""
        return self._due.take_all()

    def _is_ready(self, job: JobId) -> bool:
        if job in self.ready:
            return True
        record = self._records.get(job)
        return record is not None and record.state is JobState.READY and not self.unique.is_held(record)

    def _ready_at_ms(self, job: JobId) -> int:
        """Return the time at which a ready job became ready."""
        held = self.ready.get(job)
        if held is not None:
            _, enqueued_at_ms, due_at_ms = self._read_head(held)
            return due_at_ms or enqueued_at_ms
        record = self._records[job]
        return record.due_at_ms or record.enqueued_at_ms

    def _waits(self, due_at_ms: int, job: JobId) -> bool:
        held = self.delayed.get(job)
        if held is not None:
            return int.from_bytes(held[10:PREFIX_BYTES]) == due_at_ms
        record = self._records.get(job)
        return record is not None and record.state is JobState.DELAYED and record.due_at_ms == due_at_ms

    # --- queueing ready jobs ------------------------------------------------------------------------------------------

    def copies_of(self, header: Header) -> int:
        """Return how many backups must have a job with this header before it may start."""
        return self.limits.backups if header.backups is None else header.backups

    def _line_up(
        self, header: Header, jobs: list[JobId], target: Incarnation | None = None, *, front: bool = False
    ) -> None:
        """Queue jobs that have become ready. On the primary, they first wait until their entry is committed."""
        copies = self.copies_of(header)
        self.copies_asked.add(copies)
        if not self._is_claimed:
            return
        if self.withholds and (copies or self.is_journaled):
            self.withheld.add(copies, Group(self.last, header, jobs, target, front))
        else:
            self._push(header, jobs, target, front, imported=self.last == self._imported_at)

    def hold(self, holds: Holds | None, tasks: Container[str]) -> None:
        """Replace the rule that pauses individual jobs, and apply it to the jobs that are already queued.

        `tasks` must contain every task that the old rule or the new rule affects.
        """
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
        """Set aside those of `jobs` that are paused, and return the others."""
        free: list[JobId] = []
        for job in jobs:
            found = self._look(job)
            if holds(header.task, b"" if found is None else found[1]):
                self._held[job] = None
            else:
                free.append(job)
        return free

    def _push(
        self, header: Header, jobs: list[JobId], target: Incarnation | None, front: bool, *, imported: bool = False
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
            if imported and header.is_unshared:  # a chunk lists these jobs last, regardless of enqueue order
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
        """Queue the jobs whose entries are now committed, and return whether there were any.

        Args:
            commit_index: Returns the index of the last entry that the given number of backups have.
        """
        groups, ready = self.withheld.let_go(held), self.ready
        for it in groups:
            jobs = [job for job in it.jobs if job in ready or self._is_ready(job)]
            self._push(it.header, jobs, it.target, it.front, imported=it.number <= self._imported_at)
        return bool(groups)

    def lone(self) -> tuple[int, Group] | None:
        """Return the replica count and the group of the only ready job, if it qualifies for the fast path.

        The job must be uncommitted and ordinary: not a broadcast, an at-most-once job, a job with limits or a scheduled
        run. In every other case, return None.
        """
        if self.has_line or self._holds is not None:
            return None
        match [*self.withheld.lines.items()]:
            case [(copies, [group])] if len(group.jobs) == 1:
                header, job = group.header, group.jobs[0]
                is_special = header.scope == "all" or header.once or header.limits or job in self.rounds
                return (copies, group) if job in self.ready and not is_special else None
            case _:
                return None

    def take_withheld(self, count: int, copies: int, runnable: Collection[WorkKey]) -> list[JobId]:
        """Remove and return up to `count` uncommitted jobs that wait for `replica_count` replicas, in order.

        The caller must assign the jobs immediately. Only ordinary jobs that were never assigned are taken. At-most-once
        jobs, scheduled runs, broadcasts, jobs with limits and jobs for a specific member keep waiting.
        """
        # Uncommitted jobs must not overtake runnable jobs that are already queued, or jobs of a higher priority.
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
            runs = group.target is None and header.scope == "any" and not header.once and header.work_key in runnable
            return runs and not header.limits and self.rounds.keys().isdisjoint(group.jobs)

        def was_claimed(group: Group) -> bool:
            return group.front or not self._records.keys().isdisjoint(group.jobs)

        jobs = self.withheld.take(count, copies, was_claimed, is_shared)
        return [job for job in jobs if job in self.ready]

    def _tidy(self) -> None:
        """Prune each queue that has too many stale ids. Call this after adding to a queue.

        Taking a job removes its id from the queue. Replaying an `Assigned` entry does not, so it leaves a stale id.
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

    # --- importing ----------------------------------------------------------------------------------------------------

    def take_in(self, chunk: Chunk) -> None:
        """Add the contents of a chunk of another shard to this shard, and queue its jobs.

        Raises:
            Bug: A job in the chunk is already in this shard.
        """
        if not self._has_none(chunk.jobs):
            raise self._bug("an imported job is already in this shard")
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
            self.bytes += sum([len(held) for _, held in taken]) - PREFIX_BYTES * len(taken)
        for number, alike in groupby(ready, lambda it: it[1][:4]):
            self._line_up(self.headers.of(number), [job for job, _ in alike])
        self._due.push_all((int.from_bytes(held[10:PREFIX_BYTES]), job) for job, held in delayed)
        for it in chunk.broadcasts:
            self.parts[it.job] = BroadcastState(dict(it.pending), dict(it.finished))
        for told in chunk.records:
            self._take_in_record(replace(told))
        for dead in chunk.dead:
            self.dead[dead.job] = replace(dead)
            self.steps.note(dead)
            if len(self.dead) > self.limits.dead_max_count:
                self.steps.forget(self.dead.pop(next(iter(self.dead))))
        self._schedules.take_in(chunk.schedules, chunk.occurrences)
        self.keep_paces(chunk.limiter_states)
        self.keyed.update(chunk.keyed)
        self.memory.take_in(chunk.results, chunk.keyed_ids, chunk.tombstones)
        self._tidy()

    def _take_in_record(self, record: JobRecord) -> None:
        self.records[record.job] = record
        self._tally[record.state] += 1
        self.bytes += record.size
        if record.header.task == SCHEDULE_TASK:
            self._name(record)
        self.unique.add(record)
        self.steps.note(record)
        if record.worker is not None:
            self._lend_to(record, record.worker)
            if self._limited is not None and record.header.limits:
                self._limited.adopt(record.job)
        if record.state is JobState.READY:
            # A job with a shared header has a record only if it was assigned before, so it was first in its lane.
            was_first = bool(record.header.limits) and not record.header.is_unshared
            self._line_up(record.header, [record.job], record.target, front=was_first)
        elif record.state is JobState.DELAYED:
            self._due.push(record.due_at_ms, record.job)

    def _let_next_go(self, record: JobRecord) -> None:
        following = self.unique.remove(record)
        if following is not None:
            ready = self.records[following]
            self._line_up(ready.header, [following], ready.target)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants of the store and the queues, unless nothing has changed since the last check."""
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
        stands = (self.last, self.bytes, self._tally[JobState.RUNNING], *map(len, places))
        if stands != self._checked:
            super().check()
            self._check_lines()
            self._checked = stands

    def _check_lines(self) -> None:
        """Check that every delayed or ready job is in a queue from which it will be taken."""
        records = self._records.values()  # jobs in in-flight batches are assigned, so they wait in no queue
        waits = {(int.from_bytes(held[10:PREFIX_BYTES]), job) for job, held in self.delayed.items()}
        if self._tally[JobState.DELAYED]:
            waits |= {(record.due_at_ms, record.job) for record in records if record.state is JobState.DELAYED}
        if waits and not waits.issubset(self._due):
            raise self._bug(f"delayed jobs would never become due: {sorted(waits.difference(self._due))}")
        ready = set(self.ready)
        if self._tally[JobState.READY]:
            ready |= {it.job for it in records if it.state is JobState.READY and not self.unique.is_held(it)}
        if self._limited is not None:
            self._limited.check(self._is_lent)
            ready.difference_update(self._limited)
        if ready:
            ready.difference_update(self._lines if self.has_line else (), self._held)
            ready.difference_update(*[group.jobs for group in self.withheld])
        if ready and self._is_claimed:
            raise self._bug(f"ready jobs would never be dispatched: {sorted(ready)}")
