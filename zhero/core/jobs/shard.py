"""The shard: a set of jobs that changes only by applying log entries in order.

A job changes only in `Shard.apply`, and only by a transition that `transitions.py` lists. Every node that applies the
same entries therefore has the same shard. Before the primary appends an entry that a race may have made obsolete, it
asks `Shard.allows`. Applying an entry without a valid transition raises `Bug`.

This module defines the effect of each entry. `store.py` stores the jobs, and `queue.py` orders them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from ..limits import Limits
from ..schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    DeadLettered,
    DeadLetterRemoved,
    Done,
    DoubtCleared,
    Due,
    Entry,
    Imported,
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
    Unassigned,
    WorkerRejoined,
)
from ..schema.records import PREFIX_BYTES, BroadcastState, FinishedBatch, FinishedJob, InFlightBatch, JobRecord
from ..schema.values import (
    FAR_FUTURE_MS,
    NO_JOB,
    NO_PARAMS,
    SUCCEEDED,
    Incarnation,
    JobId,
    JobState,
    Outcome,
    ShardName,
    Status,
    child_job_id,
)
from .queue import Queue
from .transitions import STEPS


class Shard(Queue):
    """The jobs and schedules of one primary, built by applying the entries of its log."""

    def __init__(
        self, name: ShardName, home: Incarnation, epoch: int, limits: Limits, *, is_claimed: bool = True
    ) -> None:
        """Create an empty shard. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        super().__init__(name, home, epoch, limits, is_claimed=is_claimed)
        self.given: list[JobId] = []  # jobs moved to other primaries since the engine last read this list
        self._batch: list[Put] = []  # the entries of a batch whose last entry has not arrived yet
        self._apply: dict[type[Entry], Callable[..., None]] = {
            Put: self._put,
            Due: self._become_due,
            Assigned: self._lend,
            Unassigned: self._return,
            DoubtCleared: self._clear,
            Orphaned: self._orphan,
            Adopted: self._adopt,
            Done: self._end,
            RetryAt: self._wait,
            DeadLettered: self._die,
            CancelRequested: self._ask_cancel,
            Replaced: self._replace,
            CheckpointSaved: self._save,
            Revived: self._revive,
            DeadLetterRemoved: self._drop,
            BroadcastStarted: self._spread,
            ScheduleSet: self._schedules.plan,
            ScheduleStopped: self._schedules.stop,
            ScheduleAdvanced: self._advance,
            Imported: self._import,
            Moved: self._give_away,
            PrimaryRejoined: self._rehome,
            WorkerRejoined: self._rejoin,
        }

    def allows(self, job: JobId, entry: type[Entry]) -> bool:
        """Return whether an entry of this type may be applied to `job`. False means that a race made it obsolete.

        Raises:
            Bug: `TRANSITIONS` has no row for the state of the job and this entry type.
        """
        return self._next(job, entry) is not None

    def _next(self, job: JobId, entry: type[Entry]) -> JobState | None:
        state = self.state(job)
        try:
            return STEPS[state, entry]
        except KeyError:
            raise self._bug(f"no transition for {entry.__name__} on job {job:032x} in state {state.value}") from None

    def apply(self, entry: Entry) -> None:
        """Apply the next entry of the log.

        Raises:
            Bug: `TRANSITIONS` does not list the transition, or marks it as ignored.
        """
        self.last += 1
        self._apply[type(entry)](entry)

    def join(self, entry: Put) -> None:
        """Add the jobs of `entry` as part of the last entry, a `Put` with the same header and timestamps."""
        self._put_now(entry)

    @property
    def batch(self) -> list[Put]:
        """The entries of an incomplete batch at the end of the log. Their jobs are not in the shard yet."""
        return list(self._batch)

    def _must(self, job: JobId, entry: Entry) -> JobState:
        to = self._next(job, type(entry))
        if to is None:
            raise self._bug(f"{entry} for job {job:032x} should have been ignored")
        return to

    # --- job life cycle -----------------------------------------------------------------------------------------------

    def _put(self, entry: Put) -> None:
        if entry.more:
            self._batch.append(entry)
            return
        if self._batch:
            batch, self._batch = self._batch, []
            for part in batch:
                self._put_now(part)
        self._put_now(entry)

    def _put_now(self, entry: Put) -> None:
        header, due_at_ms = entry.header, entry.due_at_ms
        if header.is_unshared:
            self._put_records(entry)
            return
        head = self.headers.number(header).to_bytes(4) + entry.at_ms.to_bytes(6) + due_at_ms.to_bytes(6)
        queue = self.delayed if due_at_ms else self.ready
        if len(entry.jobs) == 1:  # fast path: a third of the cost of the general case
            ((job, params),) = entry.jobs
            if job in self:
                self._must(job, entry)
            queue[job] = head + params
            self.bytes += len(params)
            jobs = [job]
        else:
            new = dict(entry.jobs)
            if len(new) < len(entry.jobs):
                raise self._bug(f"a job id appears twice in {entry}")
            if not self._has_none(new):
                for job in new:
                    self._must(job, entry)
            for job, params in new.items():
                queue[job] = head + params
            self.bytes += sum(map(len, new.values()))
            jobs = list(new)
        if entry.keyed:
            self.keyed.update(jobs)
        if due_at_ms:
            for job in jobs:
                self._due.push(due_at_ms, job)
            self._tidy()
        else:
            self._line_up(header, jobs)

    def _put_records(self, entry: Put) -> None:
        """Insert jobs with an unshared header as records. As packed jobs, they would grow the header table for ever."""
        due_at_ms = entry.due_at_ms
        state = JobState.DELAYED if due_at_ms else JobState.READY
        for job, params in entry.jobs:
            if job in self:
                self._must(job, entry)
            self._take_in_record(JobRecord(job, entry.header, params, entry.at_ms, state, due_at_ms=due_at_ms))
            if entry.keyed:
                self.keyed.add(job)
        self._tidy()

    def _become_due(self, entry: Due) -> None:
        mark, alike = b"", list[JobId]()  # consecutive jobs with the same header are queued together
        for job in entry.jobs:
            held = self.delayed.pop(job, None)
            if held is not None and held[:4] == mark:
                alike.append(job)
                self.ready[job] = held
                continue
            if alike:
                self._line_up(self.headers.of(mark), alike)
                mark, alike = b"", []
            if held is not None:
                mark, alike = held[:4], [job]
                self.ready[job] = held
                continue
            self._must(job, entry)
            record = self.records[job]
            self._move(record, JobState.READY)
            self._line_up(record.header, [job], record.target)
        if alike:
            self._line_up(self.headers.of(mark), alike)

    def _lend(self, entry: Assigned) -> None:
        if entry.limiter_states:
            self.keep_paces(entry.limiter_states)
        ready, rounds, to = self.ready, self.rounds, entry.worker
        claims, claimed = self.claims, self.claimed
        head, claim = b"", None  # jobs that were enqueued together have the same prefix
        fresh = 0
        try:
            for job in entry.jobs:
                held = ready.pop(job, None)
                if held is None or job in rounds:
                    self._lend_record(job, held, entry)
                    continue
                if claim is None or held[:PREFIX_BYTES] != head:
                    head = held[:PREFIX_BYTES]
                    claim = InFlightBatch(*self._read_head(head), to)
                claims[job] = claim
                claimed[job] = held
                fresh += 1
        finally:  # replay of a damaged journal skips an invalid entry, so count the jobs that were already assigned
            if fresh:
                self._tally[JobState.ASSIGNED] += fresh
                self.lent[to] = self.lent.get(to, 0) + fresh

    def _lend_record(self, job: JobId, held: bytes | None, entry: Assigned) -> None:
        """Assign a job that needs a record. `packed` is its packed form, or None if it already has a record."""
        if held is None:
            self._must(job, entry)
            record = self.record_of(job)
        else:
            record = self.records[job] = self._unpack(job, held, JobState.READY)
            self._tally[JobState.READY] += 1
        record.attempt += 1
        self._lend_to(record, entry.worker)
        self._move(record, JobState.ASSIGNED)

    def _return(self, entry: Unassigned) -> None:
        for job in entry.jobs:
            self._must(job, entry)
            record = self.record_of(job)
            record.attempt -= 1
            self._come_back(record, has_begun=False)
            # an at-most-once job from an unreachable primary
            if record.target is not None and record.header.scope == "any":
                self._move(record, JobState.DOUBTFUL)
                continue
            self._move(record, JobState.READY)
            self._line_up(record.header, [job], record.target, front=True)

    def _clear(self, entry: DoubtCleared) -> None:
        for job in entry.jobs:
            self._must(job, entry)
            record = self.records[job]
            record.target = None
            if record.due_at_ms:
                self._move(record, JobState.DELAYED)
                self._due.push(record.due_at_ms, job)
                self.steps.note(record)
            else:
                self._move(record, JobState.READY)
                self._line_up(record.header, [job], None)

    def _end(self, entry: Done) -> None:
        match entry.jobs, entry.outcomes:
            case [job], [outcome] if job in self.claims:  # fast path: a third of the cost of the general case
                claim, size = self.claims.pop(job), len(self.claimed.pop(job)) - PREFIX_BYTES
                self._close_alike(FinishedBatch([job], claim.header, claim.worker, [outcome], entry.at_ms), size)
            case _:
                self._end_many(entry)

    def _end_many(self, entry: Done) -> None:
        claims, claimed, rounds, at_ms = self.claims, self.claimed, self.rounds, entry.at_ms
        alike, status = FinishedBatch([], None, None, [], at_ms), SUCCEEDED.status
        claim: InFlightBatch | None = None  # shared by the jobs in `group`; None if they have records
        size = 0
        for job, outcome in zip(entry.jobs, entry.outcomes, strict=True):
            its = claims.pop(job, None)
            if its is not None:
                if (
                    claim is None
                    or outcome.status is not status
                    or (its is not claim and (its.header is not claim.header or its.worker != claim.worker))
                ):
                    self._close_alike(alike, size)
                    claim, size, status = its, 0, outcome.status
                    alike = FinishedBatch([], its.header, its.worker, [], at_ms)
                alike.jobs.append(job)
                alike.outcomes.append(outcome)
                size += len(claimed.pop(job)) - PREFIX_BYTES
                continue
            record = self._records.get(job)
            if (
                record is None
                or record.worker is None
                or record.parent
                or job in rounds
                or record.header.step is not None
            ):
                self._close_alike(alike, size)
                claim, size, alike = None, 0, FinishedBatch([], None, None, [], at_ms)
                self._must(job, entry)
                self._close(self._record(job), outcome, at_ms)
                continue
            if (
                claim is not None
                or outcome.status is not status
                or record.header is not alike.header
                or record.worker != alike.worker
            ):
                self._close_alike(alike, size)
                claim, size, status = None, 0, outcome.status
                alike = FinishedBatch([], record.header, record.worker, [], at_ms)
            del self._records[job]
            alike.jobs.append(job)
            alike.outcomes.append(outcome)
            alike.records.append(record)
            size += record.size
        self._close_alike(alike, size)

    def _wait(self, entry: RetryAt) -> None:
        job = entry.job
        self._must(job, entry)
        record = self.records[job]
        self.keep_paces(entry.limiter_states)
        self._move(record, JobState.DELAYED)
        self.bytes -= record.size
        record.tries += entry.uses_retry
        started_at_ms, record.started_at_ms = record.started_at_ms, 0
        record.due_at_ms = entry.due_at_ms
        record.outcome = entry.outcome
        self.bytes += record.size
        if record.is_completed_step:
            self._keep(record, entry, started_at_ms)
        else:
            self._come_back(record)
        self._due.push(entry.due_at_ms, job)
        self._tidy()

    def _keep(self, record: JobRecord, entry: RetryAt, started_at_ms: int) -> None:
        """Report a successful workflow step as finished. It stays in the shard to keep its result for later steps."""
        if self._limited is not None:
            self._limited.leave(record.job)
        executor = self._take_back(record)
        self.steps.note(record)
        told = JobRecord(record.job, record.header, b"", record.enqueued_at_ms, JobState.RUNNING, record.attempt)
        told.worker, told.started_at_ms = executor, started_at_ms
        self.endings.append(FinishedJob(told, entry.outcome, entry.due_at_ms - FAR_FUTURE_MS, None, 0))

    def _die(self, entry: DeadLettered) -> None:
        job = entry.job
        self._must(job, entry)
        record = self.records[job]
        record.tries += 1
        keyed = job in self.keyed
        ending = self._close(record, entry.outcome, entry.at_ms)
        self.dead[job] = replace(
            record, state=JobState.DEAD, outcome=entry.outcome, keyed=keyed, ended_at_ms=entry.at_ms
        )
        self.steps.note(self.dead[job])
        if len(self.dead) > self.limits.dead_max_count:
            ending.evicted = self.dead.pop(next(iter(self.dead)))
            self.steps.forget(ending.evicted)

    def _ask_cancel(self, entry: CancelRequested) -> None:
        self._must(entry.job, entry)
        self.records[entry.job].cancel_requested = True

    def _save(self, entry: CheckpointSaved) -> None:
        self._must(entry.job, entry)
        record = self.record_of(entry.job)
        self.bytes += len(entry.state) - len(record.checkpoint)
        record.checkpoint = entry.state
        record.crash_count = 0  # a job that makes progress between crashes is not poisoned

    def _replace(self, entry: Replaced) -> None:
        job, due_at_ms = entry.job, entry.due_at_ms
        self._must(job, entry)
        record = self._record(job)
        if self._limited is not None:
            self._limited.withdraw(job)
        self.bytes += len(entry.params) - len(record.params) - len(record.checkpoint)
        record.params, record.due_at_ms, record.checkpoint = entry.params, due_at_ms, b""
        self._move(record, JobState.DELAYED if due_at_ms else JobState.READY)
        if due_at_ms:
            self._due.push(due_at_ms, job)
            self._tidy()
        else:
            self._line_up(record.header, [job], record.target)

    def _revive(self, entry: Revived) -> None:
        job = entry.job
        self._must(job, entry)
        record = self.dead.pop(job)
        record.state = JobState.READY
        record.tries = 0
        record.worker = None
        if entry.target is not None:
            record.target = entry.target
        record.started_at_ms = 0
        record.due_at_ms = record.ended_at_ms = 0
        record.parent = NO_JOB
        record.cancel_requested = False
        self.records[job] = record
        self.unique.add(record)
        self.steps.note(record)
        self._tally[JobState.READY] += 1
        self.bytes += record.size
        self.memory.revive(job)
        if record.keyed:
            self.keyed.add(job)  # remember the keyed id again when the job finishes for the second time
        self._line_up(record.header, [job], record.target)

    def _drop(self, entry: DeadLetterRemoved) -> None:
        self._must(entry.job, entry)
        self.steps.forget(self.dead.pop(entry.job))

    def _advance(self, entry: ScheduleAdvanced) -> None:
        self._must(entry.job, entry)
        self._schedules.advance(entry)
        self._put_now(Put(entry.header, [(entry.job, NO_PARAMS)], entry.at_ms))

    def _spread(self, entry: BroadcastStarted) -> None:
        self._must(entry.job, entry)
        record = self._record(entry.job)
        self._move(record, JobState.BROADCAST)
        skipped = Outcome(Status.SKIPPED)
        parts = self.parts[entry.job] = BroadcastState({}, dict.fromkeys(entry.skipped, skipped))
        header = record.header
        if header.key or header.unique is not None:
            header = replace(header, key="", unique=None)  # the key and the unique key belong to the parent only
        for member in entry.members:
            job = child_job_id(entry.job, member.node)
            part = JobRecord(job, header, record.params, record.enqueued_at_ms, JobState.READY)
            part.parent, part.target = entry.job, member
            self.dead.pop(job, None)  # a dead letter of an earlier broadcast with the same keyed id
            self.records[job] = part
            self._tally[JobState.READY] += 1
            self.bytes += part.size
            parts.pending[job] = member
            self._line_up(part.header, [job], member)

    # --- membership changes and moves between shards ------------------------------------------------------------------

    def _adopt(self, entry: Adopted) -> None:
        for job, attempt in zip(entry.jobs, entry.attempts, strict=True):
            self._must(job, entry)
            record = self._record(job)
            record.attempt = max(record.attempt, attempt)
            record.tries = min(record.tries, record.attempt - 1)  # an attempt that two workers ran counts once
            if record.state is JobState.DOUBTFUL:
                record.target = None  # the worker is known now, so the job is no longer in doubt
            self._lend_to(record, entry.worker)
            if self._limited is not None and record.header.limits:
                self._limited.adopt(job)
            self._move(record, JobState.ASSIGNED)
            self.steps.note(record)

    def _orphan(self, entry: Orphaned) -> None:
        killed = set(entry.killed)
        for job in entry.jobs:
            self._must(job, entry)
            record = self.records[job]
            record.crash_count += job in killed
            record.started_at_ms = 0
            self._come_back(record)
            self._move(record, JobState.READY)
            self._line_up(record.header, [job], record.target, front=True)

    def _rehome(self, entry: PrimaryRejoined) -> None:
        before, self.home = self.home, entry.primary
        if entry.restarted:
            self._restart(before)
        else:
            self._rename(before, self.home)

    def _rejoin(self, entry: WorkerRejoined) -> None:
        self._rename(entry.old, entry.new)

    def _rename(self, before: Incarnation, now: Incarnation) -> None:
        """Move the assignments and pinned jobs of a member from its old incarnation to its new one."""
        if before in self.lent:
            self.lent[now] = self.lent.pop(before) + self.lent.get(now, 0)
        for record in (*self.records.values(), *self.dead.values()):
            if record.worker == before:
                record.worker = now
            if record.target == before:
                record.target = now
        for parts in self.parts.values():
            parts.pending.update({job: now for job, member in parts.pending.items() if member == before})
        self._lines.rename(before, now)
        self.withheld.rename(before, now)

    def _restart(self, before: Incarnation) -> None:
        """Start a new epoch, and pin the unassigned child jobs of the primary's old process to its new process."""
        self.epoch += 1
        for record in (*self.records.values(), *self.dead.values()):
            if record.target == before and record.worker is None:
                record.target = self.home
                parts = self.parts.get(record.parent)
                if parts is not None and record.job in parts.pending:
                    parts.pending[record.job] = self.home
        self._lines.rename(before, self.home)
        self.withheld.rename(before, self.home)

    def _import(self, entry: Imported) -> None:
        chunk = entry.chunk
        self.epoch = max(self.epoch, entry.source.term, chunk.epoch + 1)
        self.take_in(chunk)
        keyed = {*chunk.keyed, *[job for job, _ in chunk.keyed_ids]}
        ended = [*[it.job for it in chunk.results], *[job for job, _ in chunk.tombstones]]
        taken = [job for job in (*chunk.jobs, *ended) if job not in keyed]
        if taken:
            self.memory.keep_taken(taken)

    def _give_away(self, entry: Moved) -> None:
        if self._is_claimed:
            self.given += entry.jobs
        for job in entry.jobs:
            self._must(job, entry)
        self.leave_out(entry.jobs)

    def leave_out(self, jobs: Iterable[JobId]) -> None:
        """Remove jobs that now belong to another primary.

        Call this without a log entry only on a replica that is being taken over and will then be dropped.
        """
        for job in jobs:
            if job in self.dead:
                self.steps.forget(self.dead.pop(job))
                continue
            if self._limited is not None:
                self._limited.leave(job)
            held = self.ready.pop(job, None) or self.delayed.pop(job, None)
            if held is not None:
                self.bytes -= len(held) - PREFIX_BYTES
            else:
                record = self.records.pop(job)
                self._take_back(record)
                self._tally[record.state] -= 1
                self.bytes -= record.size
                self.parts.pop(job, None)
                self._let_next_go(record)
                self.steps.forget(record)
            self._schedules.give_away(job)
            self.keyed.discard(job)
