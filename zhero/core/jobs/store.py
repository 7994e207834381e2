"""Storage for the jobs of a shard.

A live job is stored in exactly one of three forms, the cheapest that is sufficient:

- *Packed*: a job that was never assigned is one `bytes` value, which the garbage collector does not track. It consists
  of a prefix (header number, enqueue time, due time) and the arguments.
- *In an in-flight batch*: most jobs are assigned once and then finish. They stay packed, and the jobs that were
  assigned together share one `InFlightBatch`.
- *As a record*: every other job has a mutable `JobRecord`. Reading `JobStore.records` converts all in-flight batches to
  records.

A finished job leaves only a dead letter or data in the `ResultStore`. The store also counts jobs by state and by
worker, and their total size. `Limits` bounds each container, and `JobStore.check` lists the invariants.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from ...errors import Bug
from ..limits import Limits
from ..schema.records import (
    PREFIX_BYTES,
    BroadcastState,
    FinishedBatch,
    FinishedJob,
    InFlightBatch,
    JobRecord,
    UniqueWindow,
)
from ..schema.values import (
    Header,
    Incarnation,
    JobId,
    JobInfo,
    JobState,
    Outcome,
    Progress,
    RateLimiterState,
    ShardName,
    SortKey,
    Status,
)
from .headers import Headers
from .history import TOMB_MS, History
from .limited import Limited
from .places import PlaceKey
from .schedules import Schedules
from .steps import Steps
from .unique import UniqueJobs

PACES_MAX_COUNT = 10_000
NAMED_MAX = 1000
"""Number of stale keys that the index of runtime schedules may hold, in addition to one for each job record."""
INSTANT_MASK = (1 << 48) - 1
"""Mask for one six-byte timestamp in the prefix of a packed job."""
_AT_ONCE, _LATEST = bytes(6), b"\xff" * 6
"""The smallest and the largest timestamp, as encoded in the prefix of a packed job."""
_RAN = frozenset(Status) - {Status.CANCELLED, Status.LOST}


def has_text(info: JobInfo, text: str) -> bool:
    """Return whether `text` occurs in the arguments of a job or in the error of its last run.

    The arguments of a task with sensitive arguments are not searched, because repeated searches could reveal them.
    """
    failure = None if info.outcome is None else info.outcome.failure
    in_error = failure is not None and text in f"{failure.kind}: {failure.message}"
    return in_error or (not info.sensitive and text.encode(errors="replace") in info.params)


def _both(one: Collection[JobId], other: Collection[JobId]) -> list[JobId]:
    fewer, more = (one, other) if len(one) < len(other) else (other, one)
    return [job for job in fewer if job in more]


class Store:
    """The current jobs, dead letters, schedules and results of one shard."""

    def __init__(self, name: ShardName, home: Incarnation, epoch: int, limits: Limits) -> None:
        self.name: ShardName = name
        self.home = home
        self.epoch = epoch
        self.limits = limits
        self.ready: dict[JobId, bytes] = {}
        self.delayed: dict[JobId, bytes] = {}
        self._records: dict[JobId, JobRecord] = {}  # live jobs that have a record
        self.claims: dict[JobId, InFlightBatch] = {}  # jobs on their first assignment that have no record yet
        self.claimed: dict[JobId, bytes] = {}  # the packed form of the jobs in `in_flight_batches`
        self.dead: dict[JobId, JobRecord] = {}  # oldest first; at most `dead_max_count`
        self.parts: dict[JobId, BroadcastState] = {}  # for each record in state BROADCAST
        self._schedules = Schedules()
        self.plans = self._schedules.plans
        self.rounds = self._schedules.rounds
        self.headers = Headers()  # for the packed jobs
        self.memory = History(limits)
        self.keyed: set[JobId] = set()  # live jobs with caller-chosen ids
        self.unique = UniqueJobs(self._records)
        self._progress: dict[JobId, Progress] = {}  # of running jobs; for display only, not replicated
        self.steps = Steps()
        self._named: dict[str, JobId] = {}  # key -> its latest `SCHEDULE_TASK` job, which may have finished
        self.endings: list[FinishedJob | FinishedBatch] = []  # since the engine last read this list
        self.bytes: int = 0  # total payload size of all live jobs
        self.lent: dict[Incarnation, int] = {}  # worker -> number of assigned jobs; zero counts are omitted
        self._tally = dict.fromkeys(JobState, 0)  # number of records in each state
        self._limited: Limited | None = None  # created when the first job with limits becomes ready
        self.paces: dict[PlaceKey, int] = {}  # pool -> time until which it is used up; least recently set first

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def records(self) -> dict[JobId, JobRecord]:
        """The records of all live jobs that are not packed. Reading this converts in-flight batches to records."""
        if self.claims:
            self._records.update(self._made_of_claims())
            self.claims.clear()
            self.claimed.clear()
        return self._records

    def named(self, key: str) -> JobId | None:
        """Return the newest job of the runtime schedule with this key, or None if that job is not live."""
        job = self._named.get(key)
        return job if job is not None and job in self._records else None

    def _name(self, record: JobRecord) -> None:
        self._named[record.header.key] = record.job
        if len(self._named) > NAMED_MAX + 2 * len(self._records):
            self._named = {key: job for key, job in self._named.items() if job in self._records}

    def peek(self) -> dict[JobId, JobRecord]:
        """Return a copy of `records` without converting the in-flight batches."""
        return self._records | self._made_of_claims()

    def record(self, job: JobId) -> JobRecord | None:
        """Return the record of `job`, or None. In-flight batches are converted only if the job is in one."""
        return (self.records if job in self.claims else self._records).get(job)

    def record_of(self, job: JobId) -> JobRecord:
        """Return the record of a job that is known to have a record or to be in an in-flight batch."""
        return (self.records if job in self.claims else self._records)[job]

    def look_at(self, job: JobId) -> JobRecord | None:
        """Return the record of `job` for reading only, or None. No in-flight batch is converted."""
        return self._made_of_claim(job, self.claims[job]) if job in self.claims else self._records.get(job)

    def claimed_jobs(self) -> list[JobId]:
        """Return all jobs that have a record or are in an in-flight batch."""
        return [*self._records, *self.claims]

    def _made_of_claims(self) -> dict[JobId, JobRecord]:
        return {job: self._made_of_claim(job, its) for job, its in self.claims.items()}

    def _made_of_claim(self, job: JobId, its: InFlightBatch) -> JobRecord:
        return JobRecord(
            job,
            its.header,
            self.claimed[job][PREFIX_BYTES:],
            its.enqueued_at_ms,
            JobState.ASSIGNED,
            1,
            0,
            its.worker,
            its.due_at_ms,
        )

    def __contains__(self, job: JobId) -> bool:
        return (
            job in self.ready or job in self.claims or job in self.delayed or job in self._records or job in self.dead
        )

    def is_live(self, job: JobId) -> bool:
        """Return whether `job` is in this shard and has not finished."""
        return job in self.ready or job in self.claims or job in self.delayed or job in self._records

    def known(self, jobs: Collection[JobId]) -> list[JobId]:
        """Return those of `jobs` that are live, are dead letters, or are known to have finished."""
        if len(jobs) > 1 and self._has_none(jobs) and self.memory.has_none(jobs):
            return []
        return [job for job in jobs if job in self or job in self.memory]

    def here(self, jobs: Mapping[JobId, object]) -> set[JobId]:
        """Return the keys of `jobs` that are live or dead letters. This makes no Python call per job."""
        places = (self.ready, self.delayed, self.claims, self._records, self.dead)
        return set[JobId]().union(*[kept.keys() & jobs.keys() for kept in places if kept])

    def never_had(self, jobs: Collection[JobId]) -> bool:
        """Return whether this shard has no trace of any of `jobs`. This is a fast test for the common case."""
        return self._has_none(jobs) and self.memory.has_none(jobs) and self.memory.took_none(jobs)

    def _has_none(self, jobs: Collection[JobId]) -> bool:
        places = (self.ready, self.delayed, self.claims, self._records, self.dead)
        return not any(kept and not kept.keys().isdisjoint(jobs) for kept in places)

    def __len__(self) -> int:
        """Return the number of live jobs, which excludes dead letters."""
        return len(self.ready) + len(self.delayed) + len(self.claims) + len(self._records)

    def live(self) -> Iterator[JobId]:
        """Iterate over all live jobs in no particular order."""
        yield from self.ready
        yield from self.delayed
        yield from self._records
        yield from self.claims

    def every(self, *, dead: bool) -> list[JobId]:
        """Return a new list of all dead letters if `dead` is true, and of all live jobs otherwise."""
        return [*self.dead] if dead else [*self.ready, *self.delayed, *self._records, *self.claims]

    def in_states(self, states: Collection[JobState]) -> list[JobId]:
        """Return the live jobs that are in one of `states`. The cost is linear in the result plus all records."""
        places = ((JobState.READY, self.ready), (JobState.DELAYED, self.delayed), (JobState.ASSIGNED, self.claims))
        unclaimed = [job for state, jobs in places if state in states for job in jobs]
        return [*unclaimed, *[job for job, record in self._records.items() if record.state in states]]

    def having(self, jobs: Sequence[JobId], text: str) -> list[JobId]:
        """Return those of `jobs` whose arguments or last error contain `text`, as `has_text` defines it."""
        data, found = text.encode(errors="replace"), list[JobId]()
        for job in jobs:
            held = self.ready.get(job) or self.delayed.get(job)
            if held is not None:
                if held.find(data, PREFIX_BYTES) >= 0 and not self.headers.of(held).sensitive:
                    found.append(job)
            elif (info := self.info(job)) is not None and has_text(info, text):
                found.append(job)
        return found

    def waits_ms(self, now_ms: int) -> int:
        """Return how long the oldest packed ready job has been ready, or 0 if there is none."""
        held = next(iter(self.ready.values()), None)
        if held is None:
            return 0
        _, enqueued_at_ms, due_at_ms = self._read_head(held)
        return max(1, now_ms - max(enqueued_at_ms, due_at_ms))

    def common(self, other: Store) -> set[JobId]:
        """Return the jobs that are live in both stores. The cost is linear in the size of the smaller store."""
        places = [[it for it in (one.ready, one.delayed, one.claims, one._records) if it] for one in (self, other)]
        return {job for mine in places[0] for its in places[1] for job in _both(mine, its)}

    def places(self, jobs: Sequence[JobId], task: str | None, last: SortKey | None = None) -> tuple[int, list[SortKey]]:
        """Count the given jobs for a listing, and return the count and their sort keys (`JobInfo.sort_key`).

        Broadcast jobs are skipped, because their child jobs are listed. A packed job that sorts after `last` costs
        about 0.2 microseconds, so a million jobs can be scanned.

        Args:
            task: The only task to include, or None for all tasks.
            last: The last sort key that the caller needs. Jobs after it are counted, but their keys may be omitted.
        """
        ready, delayed = self.ready, self.delayed
        numbers = None if task is None else self.headers.numbers_of(task)
        until = _LATEST if last is None or last[0] < 0 else last[0].to_bytes(6)
        places: list[SortKey] = []
        count = 0
        for job in jobs:
            held = ready.get(job) or delayed.get(job)
            if held is not None:
                if numbers is None or held[:4] in numbers:
                    count += 1
                    at = held[10:PREFIX_BYTES]
                    if at == _AT_ONCE:
                        at = held[4:10]
                    if at <= until:  # big-endian bytes of equal length compare like their numbers
                        places.append((int.from_bytes(at), job))
                continue
            info = self.info(job)
            if info is not None and info.state is not JobState.BROADCAST and task in (None, info.task):
                count += 1
                places.append(info.sort_key)
        return count, places

    def state(self, job: JobId) -> JobState:
        if job in self.ready:
            return JobState.READY
        if job in self.delayed:
            return JobState.DELAYED
        if job in self.claims:
            return JobState.ASSIGNED
        record = self._records.get(job)
        if record is not None:
            return record.state
        return JobState.DEAD if job in self.dead else JobState.ABSENT

    def count(self, state: JobState) -> int:
        """Return the number of jobs in `state`."""
        if state is JobState.READY:
            return len(self.ready) + self._tally[state]
        if state is JobState.DELAYED:
            return len(self.delayed) + self._tally[state]
        return len(self.dead) if state is JobState.DEAD else self._tally[state]

    @property
    def has_ready(self) -> bool:
        """Whether any job is ready, even if it is not in a ready queue yet."""
        return bool(self.ready or self._tally[JobState.READY])

    def is_over(self, job: JobId) -> bool:
        """Return whether `job` is known to have been in this shard, but is no longer live or a dead letter."""
        return job not in self and (job in self.memory or self.memory.was_taken(job))

    def round_of(self, record: JobRecord) -> int:
        """Return the occurrence number of a live job or of its parent, or 0 if it is not a scheduled run."""
        return self.rounds.get(record.parent or record.job, ("", 0))[1]

    def header_of(self, job: JobId) -> Header:
        """Return the header of a live job."""
        held = self.ready.get(job) or self.delayed.get(job)
        return self.record_of(job).header if held is None else self.headers.of(held)

    def info(self, job: JobId) -> JobInfo | None:
        """Return a description of a live job or a dead letter, or None if the shard does not have `job`."""
        record = self.record(job) or self.dead.get(job)
        if record is None:
            held, state = self.ready.get(job), JobState.READY
            if held is None:
                held, state = self.delayed.get(job), JobState.DELAYED
            if held is None:
                return None
            record = self._unpack(job, held, state)
        header, outcome = record.header, record.outcome
        waits_for: tuple[str, ...] = ()
        parent, progress = record.parent, self._progress.get(job)
        if header.step is not None:
            outcome = self.step_outcome(job) or outcome
            if outcome is not None and outcome.result:
                outcome = replace(outcome, result=b"")
            waits_for = self.steps.awaited(record, self._records)
            if header.step.number:
                parent = header.step.flow
            else:
                progress = self.steps.progress(job)
        return JobInfo(
            job=job,
            task=header.task,
            scope=header.scope,
            state=record.state,
            priority=header.priority,
            params=record.params,
            attempt=record.attempt,
            tries=record.tries,
            enqueued_at_ms=record.enqueued_at_ms,
            run_at_ms=record.due_at_ms,
            started_at_ms=record.started_at_ms,
            primary=self.home,
            node=record.worker or record.target,
            parent=parent,
            number=self.round_of(record),
            outcome=outcome,
            sensitive=header.sensitive,
            key=header.key,
            ended_at_ms=record.ended_at_ms,
            progress=progress,
            waits_for=waits_for,
            carried=header.carried,
        )

    def step_outcome(self, job: JobId) -> Outcome | None:
        """Return the outcome of a workflow step that is still live but counts as finished, or None.

        Such a step has either succeeded, or is cancelled because its workflow has failed.
        """
        record = self._records.get(job)
        if record is None or record.header.step is None:
            return None
        if record.is_completed_step:
            return record.outcome
        failed = self.dead.get(record.header.step.flow) if record.is_waiting_step else None
        if failed is None:
            return None
        return Outcome(Status.CANCELLED, failure=None if failed.outcome is None else failed.outcome.failure)

    def over_count(self) -> int:
        """Count the live workflow steps that users see as finished: they succeeded, or their workflow has ended."""
        steps, live = self.steps, self._records
        over = {job for flow, jobs in steps.jobs.items() if flow not in live for job in jobs if job in live}
        return len(over.union(steps.kept))

    def _look(self, job: JobId) -> tuple[Header, bytes] | None:
        """Return the header and arguments of a job that is ready, is assigned or has a record, or else None."""
        held = self.ready.get(job) or self.claimed.get(job)
        if held is not None:
            return self.headers.of(held), held[PREFIX_BYTES:]
        record = self._records.get(job)
        return None if record is None else (record.header, record.params)

    def _is_lent(self, job: JobId) -> bool:
        record = self._records.get(job)
        return job in self.claims if record is None else record.worker is not None

    # --- changing -----------------------------------------------------------------------------------------------------

    def note_started(self, job: JobId, now_ms: int) -> JobRecord | None:
        """Mark an assigned job as running, and return its record, or None if the job is in another state.

        The RUNNING state is for display only, so this change has no log entry.
        """
        record = self.record(job)
        if record is None or record.state is not JobState.ASSIGNED:
            return None
        self._move(record, JobState.RUNNING)
        record.started_at_ms = now_ms
        return record

    def note_progress(self, job: JobId, executor: Incarnation, progress: Progress) -> None:
        """Store the progress that `worker` reports for a job assigned to it. Progress is not replicated."""
        record = self.record(job)
        if record is not None and record.worker == executor:
            self._progress[job] = progress

    def _record(self, job: JobId) -> JobRecord:
        """Return the record of a live job, and create it if the job is packed."""
        record = self.records.get(job)
        if record is None:
            held, state = self.ready.pop(job, None), JobState.READY
            if held is None:
                held, state = self.delayed.pop(job), JobState.DELAYED
            record = self.records[job] = self._unpack(job, held, state)
            self._tally[state] += 1
        return record

    def _unpack(self, job: JobId, held: bytes, state: JobState) -> JobRecord:
        header, enqueued_at_ms, due_at_ms = self._read_head(held)
        return JobRecord(job, header, held[PREFIX_BYTES:], enqueued_at_ms, state, due_at_ms=due_at_ms)

    def _read_head(self, held: bytes) -> tuple[Header, int, int]:
        """Return the header, the enqueue time and the due time of a packed job."""
        head = int.from_bytes(held[:PREFIX_BYTES])
        return self.headers.by_number[head >> 96], head >> 48 & INSTANT_MASK, head & INSTANT_MASK

    def _move(self, record: JobRecord, to: JobState) -> None:
        self._tally[record.state] -= 1
        self._tally[to] += 1
        record.state = to

    def _lend_to(self, record: JobRecord, to: Incarnation) -> None:
        record.worker = to
        self.lent[to] = self.lent.get(to, 0) + 1

    def _take_back(self, record: JobRecord) -> Incarnation | None:
        """End the assignment of a job, and return the worker that had it, if any."""
        executor, record.worker = record.worker, None
        if self._progress:
            self._progress.pop(record.job, None)
        self._give_back(executor, 1)
        return executor

    def keep_paces(self, paces: Iterable[RateLimiterState]) -> None:
        """Store rate limiter states so that the next primary keeps the same rate."""
        for name, value, until_ms in paces:
            self.paces[name, value] = max(until_ms, self.paces.pop((name, value), 0))
            if len(self.paces) > PACES_MAX_COUNT:
                del self.paces[next(iter(self.paces))]
            if self._limited is not None:
                self._limited.hear_pace((name, value), until_ms)

    def _come_back(self, record: JobRecord, *, has_begun: bool = True) -> None:
        """End the assignment of a job that will run again, and update its permits."""
        if self._limited is not None and record.header.limits:
            self._limited.leave(record.job, comes_back=True, has_begun=has_begun)
        self._take_back(record)

    def _give_back(self, executor: Incarnation | None, count: int) -> None:
        """Subtract `count` from the number of jobs that are assigned to `worker`."""
        if executor is not None:
            left = self.lent[executor] - count
            if left:
                self.lent[executor] = left
            else:
                del self.lent[executor]

    def _close_alike(self, ended: FinishedBatch, size: int) -> None:
        """Finish a batch of assigned jobs that the caller has already removed from their containers.

        This is the bulk form of `_finish`. The batch must not contain child jobs or scheduled runs. `size` is the total
        payload size of its jobs.
        """
        jobs, header, at_ms = ended.jobs, ended.header, ended.at_ms
        if header is None:
            return
        if self._limited is not None and header.limits:
            for job in jobs:
                self._limited.leave(job)
        count = len(jobs)
        for record in ended.records:
            if record.state is JobState.RUNNING:
                self._tally[JobState.RUNNING] -= 1
                self._tally[JobState.ASSIGNED] += 1
        self._tally[JobState.ASSIGNED] -= count
        self.bytes -= size
        self._give_back(ended.worker, count)
        if self._progress:
            for job in jobs:
                self._progress.pop(job, None)
        if self.keyed:
            for job in jobs:
                if job in self.keyed:
                    self.keyed.remove(job)
                    self.memory.keep_id(job, at_ms)
        if header.result_ttl_ms < TOMB_MS:
            for job in jobs:
                self.memory.entomb(job, at_ms)
        if header.result_ttl_ms > 0:
            self.memory.keep_all(jobs, ended.outcomes, at_ms, header.result_ttl_ms)
        if header.unique is not None:
            for record, outcome in zip(ended.records, ended.outcomes, strict=False):
                self._leave_unique(record, outcome, at_ms)
        self.endings.append(ended)

    def _close(self, record: JobRecord, outcome: Outcome, at_ms: int) -> FinishedJob:
        """Remove a finished job, store its outcome, advance its schedule, and report it to the engine."""
        job = record.job
        number, is_kept = self.round_of(record), record.is_completed_step
        if is_kept and record.outcome is not None:
            outcome = record.outcome  # a completed step keeps its own outcome when its workflow ends
        if record.parent:
            self._part_ended(record, outcome)
        if self._limited is not None:
            self._limited.leave(job)
        executor = self._take_back(record)
        record.worker = executor  # keep the worker for display
        del self.records[job]
        self._tally[record.state] -= 1
        self.bytes -= record.size
        parts: dict[Incarnation, Outcome] | None = None
        if record.state is JobState.BROADCAST:
            parts = self.parts.pop(job).finished
        elif record.header.scope == "all" and not record.parent and not record.target and outcome.status in _RAN:
            parts = {}  # the child jobs ran under another primary; their outcomes may arrive with its stored results
        if record.header.result_ttl_ms > 0:
            self.memory.keep(job, outcome, parts, at_ms, record.header.result_ttl_ms)
        if job in self.keyed:
            self.keyed.remove(job)
            self.memory.keep_id(job, at_ms)
        if record.header.result_ttl_ms < TOMB_MS:
            self.memory.entomb(job, at_ms)
        if record.header.unique is not None:
            self._leave_unique(record, outcome, at_ms)
        if record.header.step is not None:
            self.steps.forget(record)
        self._schedules.ended(job, at_ms)
        ending = FinishedJob(record, outcome, at_ms, parts, number)
        if not is_kept:  # a completed step was already reported when it succeeded
            self.endings.append(ending)
        return ending

    def _leave_unique(self, record: JobRecord, outcome: Outcome, at_ms: int) -> None:
        """Release the key of a finished unique job. A successful job may block duplicates until its window ends."""
        unique = record.header.unique
        if unique is not None and outcome.status is Status.SUCCEEDED:
            until_ms = record.enqueued_at_ms + unique.per_ms
            if until_ms > at_ms:
                self.memory.keep_span(record.job, UniqueWindow(unique.key, until_ms))
        self._let_next_go(record)

    def _let_next_go(self, record: JobRecord) -> None:
        """Remove a job from the unique index. `JobQueue` extends this to queue the next job with the same key."""
        self.unique.remove(record)

    def _part_ended(self, part: JobRecord, outcome: Outcome) -> None:
        parts = self.parts.get(part.parent)
        if parts is not None and part.job in parts.pending:
            parts.finished[parts.pending.pop(part.job)] = outcome

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants of the store by examining every job.

        Raises:
            Bug: An invariant does not hold.
        """
        self._schedules.check()
        records = self.peek()
        self._check_places(records)
        self._check_records(records)
        for parent, parts in self.parts.items():
            if any(part not in records or records[part].parent != parent for part in parts.pending):
                raise self._bug(f"a child job of broadcast {parent:032x} is missing")
        if len(self.dead) > self.limits.dead_max_count or len(self.memory) > self.limits.results_max_count:
            raise self._bug("there are more dead letters or results than the limits allow")

    def _check_places(self, claimed: dict[JobId, JobRecord]) -> None:
        ready, delayed, records, dead = self.ready.keys(), self.delayed.keys(), claimed.keys(), self.dead.keys()
        if len(records) != len(self._records) + len(self.claims) or not self.claims.keys().isdisjoint(self.rounds):
            raise self._bug("a job in an in-flight batch also has a record or is a scheduled run")
        apart = ready.isdisjoint(delayed) and ready.isdisjoint(records) and delayed.isdisjoint(records)
        if not apart or not all(dead.isdisjoint(live) for live in (ready, delayed, records)):
            raise self._bug("a job is in two containers")
        for jobs, what in ((self.rounds, "an occurrence"), (self.keyed, "a keyed id")):
            if any(job not in ready and job not in delayed and job not in records for job in jobs):
                raise self._bug(f"{what} refers to a job that is not live")

    def _check_records(self, records: dict[JobId, JobRecord]) -> None:
        tally = dict.fromkeys(self._tally, 0)
        lent: dict[Incarnation, int] = {}
        size = sum(len(held) - PREFIX_BYTES for queue in (self.ready, self.delayed) for held in queue.values())
        for record in records.values():
            state, executor = record.state, record.worker
            tally[state] += 1
            size += record.size
            if (state is JobState.ASSIGNED or state is JobState.RUNNING) != (executor is not None):
                raise self._bug(f"worker and state disagree in {record}")
            if (state is JobState.BROADCAST) != (record.job in self.parts):
                raise self._bug(f"child jobs and state disagree in {record}")
            if record.parent and (
                record.parent not in self.parts or record.job not in self.parts[record.parent].pending
            ):
                raise self._bug(f"{record} is not a pending child job of its parent")
            if executor is not None:
                lent[executor] = lent.get(executor, 0) + 1
        if sum(record.header.unique is not None for record in records.values()) != len(self.unique):
            raise self._bug("unique jobs are miscounted")
        if tally != self._tally:
            raise self._bug(f"state counts are {self._tally}, expected {tally}")
        if lent != self.lent:
            raise self._bug(f"assignment counts are {self.lent}, expected {lent}")
        if size != self.bytes:
            raise self._bug("bytes are miscounted")

    def _bug(self, what: str) -> Bug:
        return Bug(f"shard {self.name}: {what}")
