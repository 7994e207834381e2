"""A job as its home keeps it from its first claim to its end, and a piece of a shard as it goes to another member.

A `Chunk` is what a copy begins with, what a taker-over brings into its own shard, and what moves when a home leaves or
yields. Queued jobs stay what they are, bytes: the number of a header (here in the chunk's own list), two instants and
the params. Instants are ms on the clock of the home that it comes from; `shifted` turns them into another's.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from ..limits import NUMBER_MAX
from .values import BY_CALENDAR_MS, NO_JOB, NOTHING, SOMEDAY_MS, Header, JobId, Life, Outcome, Pace, State, Status

HEAD = 16
"""Bytes before the params of a queued job: header number (4), enqueued at (6), due at (6; 0: was never delayed)."""


@dataclass(slots=True)
class Record:
    """A job that has been claimed at least once: its mutable state at the home.

    `attempt` counts starts (a fencing token grows with it), `tries` the ended ones that count against `retries`.
    `target`: the one member that may run it, for a part of an "all" job; of a doubtful job the home that fell silent.
    `keyed`: of a dead letter, whether its id was the caller's own. `kills`: members that died while they ran it.
    `ended_at_ms`: of a dead letter. `saved`: by its runs, for the next one.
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
        """Whether it is a step of a flow that has succeeded: it sleeps, and has its result for the others."""
        return (
            self.header.step is not None
            and self.state is State.DELAYED
            and self.outcome is not None
            and self.outcome.status is Status.SUCCEEDED
        )

    @property
    def waits(self) -> bool:
        """Whether it is a step of a flow that waits for others."""
        is_someday = self.state is State.DELAYED and self.due_at_ms >= SOMEDAY_MS // 2  # clocks differ
        return is_someday and self.header.step is not None and not self.is_kept

    @property
    def size(self) -> int:
        """Bytes of all that its caller gave it, that it has saved, and of a result that it keeps for others."""
        result = 0 if self.outcome is None else len(self.outcome.result)
        return len(self.params) + self.header.carried_bytes + len(self.saved) + result


@dataclass(slots=True)
class Claim:
    """Jobs that were enqueued alike and lent together for the first time: all that their records would have in common.

    Nothing else has happened to them, and nobody knows whether they have begun.
    """

    header: Header
    enqueued_at_ms: int
    due_at_ms: int
    to: Life


@dataclass(slots=True)
class Parts:
    """An "all" job on its way: part -> member still to end, and how the others did."""

    open: dict[JobId, Life]
    ended: dict[Life, Outcome]


@dataclass(slots=True)
class Plan:
    """The schedule of a periodic task. `due_at_ms`: of the next round, unless `running` or `stopped`.

    `number`: of the last round made; it only grows. By the calendar it is the instant up to which all is done, and
    falls where a clock turns out to have been far ahead. `cron`: as the task had it; empty: none, or it is not known.
    `is_new`: the same for one that has had no round yet: then it only says since when there is one.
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
        """Whether its rounds stand for times of day."""
        return self.frequency_ms == BY_CALENDAR_MS

    @property
    def waits(self) -> bool:
        return not self.stopped and self.running == NO_JOB


@dataclass(slots=True)
class Ending:
    """What a shard tells its engine about a job that has just ended.

    `record`: as it was; `parts`: of an "all" job; `number`: the round that it, or the job it is a part of, was, else 0;
    `displaced`: the dead letter that made room for this one.
    """

    record: Record
    outcome: Outcome
    at_ms: int
    parts: dict[Life, Outcome] | None
    number: int
    displaced: Record | None = None


@dataclass(slots=True)
class EndedAlike:
    """The same about jobs with one header, executor and status, one after another: no parts, and no rounds.

    The most frequent end is so no object a job.

    Attributes:
        outcomes: of each; what they have returned may differ.
        records: of all of them; empty: they were lent once, and ended before anybody heard that they had begun.
        header: None: of no jobs at all.
    """

    jobs: list[JobId]
    header: Header | None
    executor: Life | None
    outcomes: list[Outcome]
    at_ms: int
    records: list[Record] = field(default_factory=list[Record])


@dataclass(frozen=True, slots=True)
class UniqueSpan:
    """A job that has ended counts until then where another one would be the same. `key`: see `UniqueKey`."""

    key: bytes
    until_ms: int


@dataclass(slots=True)
class Remembered:
    """The outcome of a job that has ended. `parts`: of an "all" job; `span`: None: others are not compared with it."""

    job: JobId
    outcome: Outcome
    at_ms: int
    ttl_ms: int
    parts: list[tuple[Life, Outcome]] | None = None
    span: UniqueSpan | None = None

    def shifted(self, span_ms: int) -> Remembered:
        """The same with its instants that much later."""
        span = None if self.span is None else UniqueSpan(self.span.key, self.span.until_ms + span_ms)
        return replace(self, at_ms=self.at_ms + span_ms, span=span)


@dataclass(slots=True)
class SpreadOut:
    """The parts of an "all" job on its way."""

    job: JobId
    open: list[tuple[JobId, Life]]
    ended: list[tuple[Life, Outcome]]


@dataclass(slots=True)
class Chunk:
    """A piece of a shard. `tombs`: ids of jobs that have ended, and when to forget that; `epoch`: of the shard.

    `paces`: of limits whose next start is far away.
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
        """The live ones."""
        return [job for job, _ in (*self.ready, *self.delayed)] + [record.job for record in self.records]

    def take_plans(self, of: Chunk) -> None:
        """Have what that one says of the shard as a whole: schedules, their rounds, and when limits let jobs begin."""
        self.plans, self.rounds, self.paces = of.plans, of.rounds, of.paces

    def ids_of_all(self) -> list[JobId]:
        """Of each job of which it says anything but that it has ended some time ago; some maybe twice."""
        others = [*[it.job for it in self.dead], *[it.job for it in self.ended]]
        return [*self.jobs, *others, *[job for job, *_ in self.rounds], *[job for job, _ in self.ids]]

    def knows(self, job: JobId) -> bool:
        """Whether it says anything of that job."""
        others = [*[it.job for it in self.dead], *[it.job for it in self.parts], *[it.job for it in self.ended]]
        return job in self.jobs or job in others or any(it == job for it, *_ in self.rounds)

    def shifted(self, span_ms: int) -> Chunk:
        """The same with all instants that much later."""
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
        """The same where that home fell silent: nobody knows whether it has begun what may run at most once.

        Rounds of periodic tasks are not held back: each side of a split makes its own.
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
        """What is about jobs that `takes`, and the plans of tasks that are in `plans`."""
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
    """Queued jobs. Those that were enqueued together have the same head."""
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
    """The outcome of an "all" job: good if every member that ran it did well."""
    ran = [part for part in parts if part.status is not Status.SKIPPED]
    if not ran:
        return Outcome(Status.SKIPPED)
    if all(part.status is Status.CANCELLED for part in ran):
        return Outcome(Status.CANCELLED)
    bad = next((part for part in ran if part.status is not Status.SUCCEEDED), None)
    return Outcome(Status.SUCCEEDED, NOTHING) if bad is None else Outcome(Status.FAILED, b"", bad.failure)
