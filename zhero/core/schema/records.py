"""The state that a primary keeps for its jobs and schedules, and the chunks in which it transfers that state.

A `Chunk` is a part of a shard. Snapshots for new backups, takeovers and handoffs all use chunks. Queued jobs stay in
their packed form in a chunk: a prefix (see `PREFIX_BYTES`) followed by the arguments. The header number in the prefix
is an index into the chunk's own list of headers.

Timestamps are in ms on the clock of the primary that made the chunk. `Chunk.shifted` converts them to another clock.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from ..limits import NUMBER_MAX
from .values import BY_CALENDAR_MS, NO_JOB, NOTHING, SOMEDAY_MS, Header, JobId, Life, Outcome, Pace, State, Status

HEAD = 16
"""The size of a packed job's prefix: header number (4 bytes), enqueue time (6), due time (6; 0 if never delayed)."""


@dataclass(slots=True)
class Record:
    """The mutable state that the primary keeps for a job once it has been assigned.

    Attributes:
        attempt: The number of starts. It is part of the fencing token.
        tries: The number of finished runs that count against `retries`.
        target: For a child job, the only member that may run it. For a doubtful job, the unreachable primary.
        keyed: For a dead letter, whether it had a custom id.
        crash_count: The number of members that died while they ran this job.
        ended_at_ms: For a dead letter, when its last run finished.
        checkpoint: The state that a run has saved for the next run.
    """

    job: JobId
    header: Header
    params: bytes
    enqueued_at_ms: int
    state: State
    attempt: int = 0
    tries: int = 0
    executor: Life | None = None
    due_at_ms: int = 0
    started_at_ms: int = 0
    cancel_asked: bool = False
    parent: JobId = NO_JOB
    target: Life | None = None
    outcome: Outcome | None = None
    keyed: bool = False
    kills: int = 0
    ended_at_ms: int = 0
    saved: bytes = b""

    @property
    def is_kept(self) -> bool:
        """Whether the job is a workflow step that has succeeded, and is parked to hold its result for later steps."""
        return (
            self.header.step is not None
            and self.state is State.DELAYED
            and self.outcome is not None
            and self.outcome.status is Status.SUCCEEDED
        )

    @property
    def waits(self) -> bool:
        """Whether the job is a workflow step that waits for other steps."""
        # Half of the delay leaves a margin for clock differences between primaries.
        is_someday = self.state is State.DELAYED and self.due_at_ms >= SOMEDAY_MS // 2
        return is_someday and self.header.step is not None and not self.is_kept

    @property
    def size(self) -> int:
        """The total size of the arguments, carried headers, checkpoint and stored result, in bytes."""
        result = 0 if self.outcome is None else len(self.outcome.result)
        return len(self.params) + self.header.carried_bytes + len(self.saved) + result


@dataclass(slots=True)
class Claim:
    """The shared state of jobs that have one header and were assigned together for the first time.

    It saves one `JobRecord` per job for as long as nothing else happens to them. The primary does not know whether they
    have started.
    """

    header: Header
    enqueued_at_ms: int
    due_at_ms: int
    to: Life


@dataclass(slots=True)
class Parts:
    """The progress of a broadcast job.

    Attributes:
        pending: The member that runs each unfinished child job.
        finished: The outcome on each member whose child job has finished.
    """

    open: dict[JobId, Life]
    ended: dict[Life, Outcome]


@dataclass(slots=True)
class Plan:
    """The schedule of a periodic task.

    Attributes:
        number: The number of the last occurrence. For an interval schedule it only increases. For a cron schedule it is
            the time up to which all occurrences are handled, and it decreases if a clock was far ahead.
        due_at_ms: When the next occurrence is due. Meaningless while `running` or `stopped` is set.
        cron: The task's cron expression; empty if it has none, or if the expression is unknown.
        is_new: The cron schedule has had no occurrence yet, so `number` is only the time at which it was created.
    """

    task: str
    frequency_ms: int
    fixed_rate: bool
    number: int
    due_at_ms: int
    running: JobId = NO_JOB
    stopped: bool = False
    cron: str = ""
    is_new: bool = False

    @property
    def by_calendar(self) -> bool:
        """Whether this is a cron schedule, whose occurrence numbers are timestamps."""
        return self.frequency_ms == BY_CALENDAR_MS

    @property
    def waits(self) -> bool:
        return not self.stopped and self.running == NO_JOB


@dataclass(slots=True)
class Ending:
    """A shard's notification to the engine that a job has just finished.

    Attributes:
        record: The last state of the job.
        child_outcomes: For a broadcast job, the outcome on each member.
        number: The occurrence number of the job, or of its parent; 0 if it is not periodic.
        evicted: The dead letter that was dropped to make space for this one.
    """

    record: Record
    outcome: Outcome
    at_ms: int
    parts: dict[Life, Outcome] | None
    number: int
    displaced: Record | None = None


@dataclass(slots=True)
class EndedAlike:
    """A shard's notification that consecutive jobs with the same header, worker and status have finished.

    This is the common case, and it needs no object per job. Child jobs and occurrences use `FinishedJob`.

    Attributes:
        header: The shared header; None if the batch is empty.
        outcomes: The outcome of each job. The results may differ.
        records: The record of each job; empty if the jobs were assigned once and finished before the primary learned
            that they had started.
    """

    jobs: list[JobId]
    header: Header | None
    executor: Life | None
    outcomes: list[Outcome]
    at_ms: int
    records: list[Record] = field(default_factory=list[Record])


@dataclass(frozen=True, slots=True)
class UniqueSpan:
    """The time until which a finished job still blocks duplicates with this `key` (see `UniqueKey`)."""

    key: bytes
    until_ms: int


@dataclass(slots=True)
class Remembered:
    """The stored outcome of a finished job.

    Attributes:
        child_outcomes: For a broadcast job, the outcome on each member.
        unique_window: How long the job blocks duplicates, or None if it does not.
    """

    job: JobId
    outcome: Outcome
    at_ms: int
    ttl_ms: int
    parts: list[tuple[Life, Outcome]] | None = None
    span: UniqueSpan | None = None

    def shifted(self, span_ms: int) -> Remembered:
        """Return a copy with `offset_ms` added to all timestamps."""
        span = None if self.span is None else UniqueSpan(self.span.key, self.span.until_ms + span_ms)
        return replace(self, at_ms=self.at_ms + span_ms, span=span)


@dataclass(slots=True)
class SpreadOut:
    """The `BroadcastState` of one broadcast job, in the form that is sent and stored."""

    job: JobId
    open: list[tuple[JobId, Life]]
    ended: list[tuple[Life, Outcome]]


@dataclass(slots=True)
class Chunk:
    """A part of a shard's state, in the form that is sent and stored.

    Attributes:
        headers: The headers that the packed jobs refer to.
        ready: Packed jobs that are ready.
        delayed: Packed jobs that are due later.
        records: Live jobs that have a record.
        dead: Dead letters.
        broadcasts: The progress of each broadcast job.
        schedules: The schedules of periodic tasks.
        occurrences: The job id, task name and number of each live occurrence.
        keyed: The live jobs whose ids must be remembered after they finish.
        results: The stored outcomes of finished jobs.
        keyed_ids: The ids of finished keyed jobs, each with its expiry time.
        tombstones: The ids of recently finished jobs, each with its expiry time.
        epoch: The epoch of the shard.
        limiter_states: The state of rate limits whose next start is far in the future.
    """

    headers: list[Header] = field(default_factory=list[Header])
    ready: list[tuple[JobId, bytes]] = field(default_factory=list[tuple[JobId, bytes]])
    delayed: list[tuple[JobId, bytes]] = field(default_factory=list[tuple[JobId, bytes]])
    records: list[Record] = field(default_factory=list[Record])
    dead: list[Record] = field(default_factory=list[Record])
    parts: list[SpreadOut] = field(default_factory=list[SpreadOut])
    plans: list[Plan] = field(default_factory=list[Plan])
    rounds: list[tuple[JobId, str, int]] = field(default_factory=list[tuple[JobId, str, int]])
    keyed: list[JobId] = field(default_factory=list[JobId])
    ended: list[Remembered] = field(default_factory=list[Remembered])
    ids: list[tuple[JobId, int]] = field(default_factory=list[tuple[JobId, int]])
    tombs: list[tuple[JobId, int]] = field(default_factory=list[tuple[JobId, int]])
    epoch: int = 0
    paces: list[Pace] = field(default_factory=list[Pace])

    @property
    def jobs(self) -> list[JobId]:
        """The ids of the live jobs."""
        return [job for job, _ in (*self.ready, *self.delayed)] + [record.job for record in self.records]

    def take_plans(self, of: Chunk) -> None:
        """Copy the shard-wide state from `other`: schedules, occurrences and rate limiter states."""
        self.plans, self.rounds, self.paces = of.plans, of.rounds, of.paces

    def ids_of_all(self) -> list[JobId]:
        """Return the id of every job in the chunk, except tombstones. The list may contain duplicates."""
        others = [*[it.job for it in self.dead], *[it.job for it in self.ended]]
        return [*self.jobs, *others, *[job for job, *_ in self.rounds], *[job for job, _ in self.ids]]

    def knows(self, job: JobId) -> bool:
        """Return whether the chunk has the job as a live job, dead letter, broadcast, result or occurrence."""
        others = [*[it.job for it in self.dead], *[it.job for it in self.parts], *[it.job for it in self.ended]]
        return job in self.jobs or job in others or any(it == job for it, *_ in self.rounds)

    def shifted(self, span_ms: int) -> Chunk:
        """Return a copy with `offset_ms` added to all timestamps."""
        return replace(
            self,
            ready=_shift_all(self.ready, span_ms),
            delayed=_shift_all(self.delayed, span_ms),
            records=[_shift_record(record, span_ms) for record in self.records],
            dead=[_shift_record(record, span_ms) for record in self.dead],
            plans=[replace(plan, due_at_ms=max(1, plan.due_at_ms + span_ms)) for plan in self.plans],
            ended=[it.shifted(span_ms) for it in self.ended],
            ids=[(job, at_ms + span_ms) for job, at_ms in self.ids],
            tombs=[(job, at_ms + span_ms) for job, at_ms in self.tombs],
            paces=[it._replace(until_ms=it.until_ms + span_ms) for it in self.paces],
        )

    def doubting(self, home: Life) -> Chunk:
        """Return the chunk with its at-most-once jobs marked as doubtful, because `primary` may have started them.

        Use this when the primary became unreachable and may still be running. Occurrences of periodic tasks are not
        marked: each side of a network partition creates its own.
        """
        rounds = {job for job, _, _ in self.rounds}
        doubted: list[Record] = []

        def is_doubtful(job: JobId, header: Header) -> bool:
            return header.once and header.scope == "any" and job not in rounds

        def keep(queue: list[tuple[JobId, bytes]]) -> list[tuple[JobId, bytes]]:
            kept: list[tuple[JobId, bytes]] = []
            for job, held in queue:
                header = self.headers[int.from_bytes(held[:4])]
                if is_doubtful(job, header):
                    enqueued, due = int.from_bytes(held[4:10]), int.from_bytes(held[10:HEAD])
                    doubted.append(
                        Record(job, header, held[HEAD:], enqueued, State.DOUBTFUL, due_at_ms=due, target=home)
                    )
                else:
                    kept.append((job, held))
            return kept

        if not any(header.once for header in (*self.headers, *[it.header for it in self.records])):
            return self
        ready, delayed = keep(self.ready), keep(self.delayed)
        records = [
            replace(it, target=home, state=it.state if it.executor is not None else State.DOUBTFUL)
            if is_doubtful(it.job, it.header) and it.state is not State.DOUBTFUL and not it.is_kept
            else it
            for it in self.records
        ]
        return replace(self, ready=ready, delayed=delayed, records=records + doubted)

    def only(self, takes: Callable[[JobId], bool], plans: Container[str]) -> Chunk:
        """Return a copy with only the jobs for which `includes` is true, and only the schedules of `tasks`."""
        return replace(
            self,
            ready=[it for it in self.ready if takes(it[0])],
            delayed=[it for it in self.delayed if takes(it[0])],
            records=[it for it in self.records if takes(it.job)],
            dead=[it for it in self.dead if takes(it.job)],
            parts=[it for it in self.parts if takes(it.job)],
            plans=[it for it in self.plans if it.task in plans],
            rounds=[it for it in self.rounds if takes(it[0])],
            keyed=[job for job in self.keyed if takes(job)],
            ended=[it for it in self.ended if takes(it.job)],
            ids=[it for it in self.ids if takes(it[0])],
        )


def _shift_all(queue: list[tuple[JobId, bytes]], span_ms: int) -> list[tuple[JobId, bytes]]:
    """Add `offset_ms` to the timestamps of packed jobs. Jobs that were enqueued together reuse one shifted prefix."""
    shifted: list[tuple[JobId, bytes]] = []
    before = after = b""
    for job, held in queue:
        if held[:HEAD] != before:
            before = held[:HEAD]
            after = _shift(before, span_ms)
        shifted.append((job, after + held[HEAD:]))
    return shifted


def _shift(head: bytes, span_ms: int) -> bytes:
    enqueued, due = int.from_bytes(head[4:10]), int.from_bytes(head[10:HEAD])
    due = min(max(1, due + span_ms), NUMBER_MAX) if due else 0
    return head[:4] + min(max(0, enqueued + span_ms), NUMBER_MAX).to_bytes(6) + due.to_bytes(6)


def _shift_record(record: Record, span_ms: int) -> Record:
    due = record.due_at_ms
    return replace(
        record,
        enqueued_at_ms=max(0, record.enqueued_at_ms + span_ms),
        due_at_ms=max(1, due + span_ms) if due else 0,
        started_at_ms=0,
        ended_at_ms=max(1, record.ended_at_ms + span_ms) if record.ended_at_ms else 0,
        state=State.LENT if record.state is State.RUNNING else record.state,
    )


def whole_of(parts: list[Outcome]) -> Outcome:
    """Combine the outcomes of a broadcast's child jobs. The broadcast succeeds if every child that ran succeeded."""
    ran = [part for part in parts if part.status is not Status.SKIPPED]
    if not ran:
        return Outcome(Status.SKIPPED)
    if all(part.status is Status.CANCELLED for part in ran):
        return Outcome(Status.CANCELLED)
    bad = next((part for part in ran if part.status is not Status.SUCCEEDED), None)
    return Outcome(Status.SUCCEEDED, NOTHING) if bad is None else Outcome(Status.FAILED, b"", bad.failure)
