"""Values that the protocol speaks of: ids, lives, headers, outcomes. All immutable.

A job is named by a 128-bit integer. Whoever enqueues makes it: 64 random bits drawn once per process and a counter
(reference: 0.14 us against 1.7 us for a uuid4, and ids of one process grow). Ids that several nodes must make alike
are hashes: the round of a periodic task (`round_id`), an id of the caller's own (`keyed_id`), the part of a job of
scope "all" for one member (`part_id`).

What jobs enqueued alike have in common is one shared `Header`, so that a queued job is its params and 16 bytes more.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from hashlib import blake2b
from operator import itemgetter
from typing import Literal, NamedTuple, NewType, cast

from ..lazy_dataclass import dataclass
from .definitions import parse_definition

JobId = NewType("JobId", int)
"""128 bits."""
NodeId = NewType("NodeId", bytes)
"""16 random bytes."""

Scope = Literal["any", "all"]
ShardName = Literal["own", "delayed"]
"""The codec takes no other: what members say of shards is remembered for long."""

Carried = tuple[tuple[str, str], ...]
"""What travels with a job beside its params: name and value of each header."""

Work = tuple[str, str]
"""Name of a task, and the definition that its jobs were enqueued for (`definitions.py`); "": any definition."""

NO_JOB = JobId(0)
NOTHING = b"\xc0"
"""None, encoded."""
NO_PARAMS = b"\x80"
"""No params, encoded."""


class Life(NamedTuple):
    """One life of one process: what a peer is always called by.

    node: whose; boot: which start of it (ms since the epoch, grows); life: its return after having been given up.
    """

    node: NodeId
    boot: int
    life: int


@dataclass(frozen=True, slots=True)
class Member:
    """A process that takes part, as the others see it.

    Attributes:
        endpoint: of its inbox, where others dial it.
        beats: endpoint of what it publishes; empty for one that nobody can join.
        advertised: the endpoints were given by a person (a proxy, a container's host), so a connect that is refused
            there shows nothing.
        key: names the secret with which it listens, of several that its cluster may have; empty: none.
    """

    life: Life
    name: str
    endpoint: str
    pid: int
    version: str
    beats: str = ""
    advertised: bool = False
    key: str = ""


class Standing(Enum):
    """What is believed of a member. DEAD and LEFT are final for a life."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class Listener(Enum):
    """What a plain connect has shown of whoever listens at a member's address.

    Attributes:
        UNKNOWN: nothing: it was taken, or nothing came back in time.
        REFUSED: nobody listens there, or a firewall that refuses stands before it.
        GONE: nobody listens there: the address is of this very host, which knows it.
    """

    UNKNOWN = "unknown"
    REFUSED = "refused"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class Rumour:
    """What one member says of another, or of itself.

    Attributes:
        count: how often the member has refuted; only it may raise this, and it cancels nothing but a suspicion.
        joined: its join number, from 1; 0: it has not joined yet. The lowest is the oldest.
        sure: of one that is dead: its process ended while it was still heard, so it has done nothing unseen.
    """

    member: Member
    standing: Standing
    count: int
    joined: int
    sure: bool = False


class ShardId(NamedTuple):
    """One shard of entries under one home: what is fenced as a whole.

    name: "own", the shard of that member, or "delayed", the one that is elected; epoch: of the delayed shard, higher
    with each owner; of a member's own, one more with each that it has given away in one life.
    """

    name: ShardName
    home: Life
    term: int


class IdSource:
    """Makes job ids: a random origin in the upper 64 bits, a counter below.

    Cost: one addition an id.
    """

    __slots__ = ("_next",)

    def __init__(self, origin: int) -> None:
        self._next = (origin & 0xFFFF_FFFF_FFFF_FFFF) << 64 | 1

    def take(self) -> JobId:
        return self.take_many(1)[0]

    def take_many(self, count: int) -> list[JobId]:
        """So many of them."""
        first = self._next
        self._next += count
        return cast("list[JobId]", list(range(first, first + count)))


Place = tuple[int, JobId]
"""Where a job stands in lists, see `JobInfo.place`."""


def job_text(job: JobId) -> str:
    """The id as people see it: 32 hexadecimal digits."""
    return f"{job:032x}"


def job_from_text(text: str) -> JobId | None:
    """The id behind `job_text`, or None if the text is none."""
    if len(text) != 32 or any(c not in "0123456789abcdef" for c in text):
        return None
    return JobId(int(text, 16))


def _digest(kind: bytes, *parts: bytes) -> JobId:
    hashed = blake2b(kind, digest_size=16)
    for part in parts:
        hashed.update(len(part).to_bytes(4))
        hashed.update(part)
    return JobId(int.from_bytes(hashed.digest()))


def round_id(task: str, number: int) -> JobId:
    """The job of round `number` of a periodic task: the same on every node that makes it."""
    return _digest(b"round", task.encode(), number.to_bytes(8))


PLANS = "runPlan"
"""The task whose jobs are the schedules that were made at runtime: one live job for each, which has its name as `key`.

It runs at each of its times, and puts the next one in its place.
"""

INSTANTS_FROM = 1 << 40
"""Numbers of rounds from here on are instants, in ms since the epoch; those of periods stay far below."""
BY_CALENDAR_MS = 1
"""The `frequency_ms` of a schedule that follows the calendar.

No period is so short. Members that know nothing of calendars keep such a schedule, and let it sleep.
"""


def planned_at_ms(number: int) -> int:
    """The time of day that the round with this number stands for, in ms since the epoch; 0: it counts periods."""
    return number if number >= INSTANTS_FROM else 0


def shown_id(job: JobId, key: str) -> str:
    """The id by which people know a job: the one that its caller gave it, else its 32 digits."""
    return key or job_text(job)


def keyed_id(task: str, key: str) -> JobId:
    """The job a caller names itself (`options(id=...)`), one name space per task."""
    return _digest(b"keyed", task.encode(), key.encode())


def part_id(parent: JobId, node: NodeId) -> JobId:
    """The part of an "all" job that one member runs."""
    return _digest(b"part", parent.to_bytes(16), node)


FLOWS = "runFlow"
"""The task whose jobs are the flows: each is a delayed job that ends when nothing of its flow can run any more."""

SOMEDAY_MS = 1 << 47
"""Until then steps of a flow wait that have to wait for others, and those that have succeeded keep their results."""


def step_id(flow: JobId, number: int, element: int = -1) -> JobId:
    """The job of a step of a flow; where it runs once for each element of a list, of that element."""
    return _digest(b"step", flow.to_bytes(16), number.to_bytes(4), (element + 1).to_bytes(4))


def after(now_ms: int, span_ms: int) -> int:
    """The instant that is surely `span_ms` after this one: a clock is read rounded down, so it takes one ms more."""
    return now_ms + span_ms + 1


def earliest(*instants: int | None) -> int | None:
    """The first of these instants; None stands for one that will not come."""
    least: int | None = None
    for at_ms in instants:
        if at_ms is not None and (least is None or at_ms < least):
            least = at_ms
    return least


def span_until(now_ms: int, at_ms: int) -> int:
    """How far away an instant made by `after` is: the span, without the ms that was added."""
    return max(0, at_ms - now_ms - 1)


_PARAMS = itemgetter(1)


def params_bytes(jobs: Iterable[tuple[JobId, bytes]]) -> int:
    """Bytes of the params of all these."""
    return sum(map(len, map(_PARAMS, jobs)))


def size_of(carried: Carried) -> int:
    """Bytes of all names and values."""
    return sum([len(text.encode(errors="replace")) for header in carried for text in header])


@dataclass(frozen=True, slots=True)
class Limit:
    """What all jobs together may do that have a limit of this name, in the whole cluster.

    Attributes:
        name: a task's own has brackets in it, so it is never that of one which tasks share.
        running: so many run at once; 0: any number.
        by: name of a param: each of its values has a limit of its own; empty: there is one for all.
        default: the encoded value of that param where a job has none.
        in_order: one after the other: whoever waits for its next try keeps its place.
        starts: so many begin in a span of `per_ms`; 0: any number.
        burst: so many of them may begin together.
    """

    name: str
    running: int = 0
    by: str = ""
    default: bytes = b""
    in_order: bool = False
    starts: int = 0
    per_ms: int = 0
    burst: int = 1


Then = Literal["keep", "replace", "again", "raise"]
"""What becomes of a job where there is one already that counts as the same."""


@dataclass(frozen=True, slots=True)
class UniqueRule:
    """Which jobs of a task count as one.

    Attributes:
        by: names of the params that are compared; empty: all.
        then: "keep": the first one is meant; "replace": if it waits, it gets the params of the new one; "again": the
            same, and if it runs one more follows it; "raise": the new one is refused.
        per_ms: so long after its enqueueing the first one counts, also when it has succeeded; 0: until it has ended.
        max_wait_ms: so long after its enqueueing the first one runs, however often it is replaced; 0: no matter.
        defaults: encoded, of the compared params that a call may leave out.
    """

    by: tuple[str, ...] = ()
    then: Then = "keep"
    per_ms: int = 0
    max_wait_ms: int = 0
    defaults: bytes = NO_PARAMS


@dataclass(frozen=True, slots=True)
class UniqueKey:
    """By what a job counts as the same as others.

    Attributes:
        key: hash of its task and of the params that are compared.
        per_ms: as that of the rule.
        in_turn: it does not begin before the one that was enqueued before it has ended.
    """

    key: bytes
    per_ms: int = 0
    in_turn: bool = False


class Pace(NamedTuple):
    """Up to when the starts that a limit allows have been given away, or its jobs rest.

    name, value: of the limit, and of the param by which it counts; until_ms: an instant on the home's clock.
    """

    name: str
    value: bytes
    until_ms: int


@dataclass(frozen=True, slots=True)
class Given:
    """A param of a step that is the result of another step; `is_list`: a list of the results of these."""

    name: str
    steps: tuple[int, ...]
    is_list: bool = False


@dataclass(frozen=True, slots=True)
class Step:
    """What a job is in its flow.

    Attributes:
        flow: the job that stands for all of it: that is step 0, and what it is `given` is the result of the flow.
        number: its place; it needs only steps before it.
        needs: the steps that have to end before it begins.
        given: which of its params are results of these.
        each: name of the param that gets one element of a result: it runs once for each; empty: it runs once.
        element: it is the run for one of these.
        always: it runs also if what it needs has failed; what it would be given of that is None.
        retries: in place of what its task says; None: as that says.
        delay_ms: so long after it could begin it does.
    """

    flow: JobId
    number: int
    needs: tuple[int, ...] = ()
    given: tuple[Given, ...] = ()
    each: str = ""
    element: bool = False
    always: bool = False
    retries: int | None = None
    delay_ms: int = 0


@dataclass(frozen=True, slots=True)
class Header:
    """What jobs enqueued alike have in common.

    Attributes:
        task: name of the definition.
        scope: "any": one member runs it; "all": each does.
        priority: -100..100; higher is claimed first.
        announce: whether start and end are logged; errors always are.
        result_ttl_ms: how long the outcome can be asked for after the end.
        backups: copies that have to exist before it is accepted; None: as many as the node has by default.
        once: at most once: a run that may have begun is never begun again.
        sensitive: names of params whose values people are not shown.
        key: the id that its caller gave the job; such a job shares its header with no other. Empty: none, or it is
            longer than `KEY_MAX_LENGTH`.
        function: what it was enqueued for, of several of that name; empty: any.
        carried: what travels with the job, such as a trace. It differs from call to call, so such jobs share their
            header only with those of the same call.
        limits: what it has to wait for besides a free slot, where its home is the owner of the delayed queue.
        unique: None: it counts as no other; else it shares its header with no other, as with `key`.
        step: None: it is in no flow; else it shares its header with no other, or with the other elements of its step.
        definition: the code that enqueued it, as `Definition.text`; empty if zhero 0.2.0 or earlier stored the job.
    """

    task: str
    scope: Scope = "any"
    priority: int = 0
    announce: bool = True
    result_ttl_ms: int = 60_000
    backups: int | None = None
    once: bool = False
    sensitive: tuple[str, ...] = ()
    key: str = ""
    function: str = ""
    carried: Carried = ()
    limits: tuple[Limit, ...] = ()
    unique: UniqueKey | None = None
    step: Step | None = None
    definition: str = ""

    @property
    def is_own(self) -> bool:
        """Whether it is that of one call alone."""
        return bool(self.key or self.carried or self.unique or self.step)

    @property
    def carried_bytes(self) -> int:
        """What each job of it takes beside its params."""
        return size_of(self.carried) if self.carried else 0

    @property
    def work(self) -> Work:
        """What it wants to have run."""
        return self.task, self.definition or self.function


@dataclass(frozen=True, slots=True)
class TaskSpec:
    """What members tell one another about a task. Spans in ms.

    Attributes:
        frequency_ms: 0: never by itself; else the period.
        fixed_rate: periods count from due to due, not from end to due.
        run_on_start: the first round is due at once, not after one period.
        reenqueue_on_error: a periodic task goes on after a round that failed.
        sensitive: names of params whose values people are not shown.
        version: of definitions that differ the one with the highest counts.
        function: module and name of what is run; empty: not told. Two programs may have a task of one name.
        cron: when it runs by the calendar, and in which zone, as `0 9 * * mon-fri Europe/Berlin`; empty: it does not.
            Only the function that an engine is given as `calendar` reads that.
        jitter_ms: by so much at most each such round is late, by a hash.
        max_late_ms: a round that is later is left out; 0: none is.
        limits: how many of its jobs may run at once.
        unique: which of its jobs count as one; None: none do.
        definition: its code and parameters, as `Definition.text`; empty on members of zhero 0.2.0 or earlier.
    """

    name: str
    scope: Scope = "any"
    frequency_ms: int = 0
    fixed_rate: bool = False
    run_on_start: bool = False
    announce: bool = True
    priority: int = 0
    result_ttl_ms: int = 60_000
    reenqueue_on_error: bool = True
    backups: int | None = None
    once: bool = False
    sensitive: tuple[str, ...] = ()
    version: int = 0
    function: str = ""
    cron: str = ""
    jitter_ms: int = 0
    max_late_ms: int = 0
    limits: tuple[Limit, ...] = ()
    unique: UniqueRule | None = None
    definition: str = ""

    @property
    def is_periodic(self) -> bool:
        """Whether it runs by itself, again and again."""
        return self.frequency_ms > 0 or self.cron != ""

    def header(self) -> Header:
        """What its jobs have in common, where nobody says otherwise of them."""
        # A scheduled run has no arguments, so every version of the program can run it.
        program = parse_definition(self.definition)._replace(version=0, has_signature=False)
        return Header(
            self.name,
            self.scope,
            self.priority,
            self.announce,
            self.result_ttl_ms,
            self.backups,
            self.once,
            self.sensitive,
            function=self.function,
            limits=self.limits,
            definition=program.text if self.definition else "",
        )


class Status(Enum):
    """How a run, or a whole job, ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed_out"
    CRASHED = "crashed"
    DISCARDED = "discarded"
    CANCELLED = "cancelled"
    LOST = "lost"
    SKIPPED = "skipped"


@dataclass(frozen=True, slots=True)
class Failure:
    """An exception as text: the only form in which it leaves its process."""

    kind: str
    message: str
    traceback: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a run ended. `result` is encoded (present only if it succeeded)."""

    status: Status
    result: bytes = b""
    failure: Failure | None = None


@dataclass(frozen=True, slots=True)
class Pause:
    """Jobs of a task that are accepted and not started. Instants are times of day, in ms since the epoch.

    Attributes:
        where: some encoded params: only jobs that have these; `NO_PARAMS`: all.
        at_ms: when somebody said so: of two words about the same jobs the later one counts.
        until_ms: when it ends by itself; 0: never.
        lifted: it is over.
    """

    task: str
    where: bytes = NO_PARAMS
    at_ms: int = 0
    until_ms: int = 0
    lifted: bool = False


SUCCEEDED = Outcome(Status.SUCCEEDED, NOTHING)
"""The outcome of every run that returns nothing: shared, so that it costs no object."""


class Verdict(Enum):
    """What the executor says is to become of a job; a home needs no definition to act on it."""

    DONE = "done"
    RETRY = "retry"
    SNOOZE = "snooze"
    DEAD = "dead"
    CANCELLED = "cancelled"


@dataclass(slots=True)
class Run:
    """One start of a job, as an executor receives it.

    Attributes:
        attempt: number of this start, from 1; grows with each, so (epoch, attempt) is a fencing token.
        tries: how many starts count against `retries`, this one included.
        number: the round, for a periodic task; else 0.
        saved: what it, or an earlier one, has saved last, encoded; empty: nothing.
    """

    job: JobId
    header: Header
    params: bytes
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    number: int = 0
    saved: bytes = b""


@dataclass(slots=True)
class Finished:
    """What an executor reports of a run. `delay_ms`: the wait of a RETRY or SNOOZE.

    `rests`: of a SNOOZE, whether all jobs that have its limits wait for so long.
    """

    job: JobId
    attempt: int
    verdict: Verdict
    outcome: Outcome
    delay_ms: int = 0
    rests: bool = False


def interrupted(run: Run, *, has_started: bool) -> Finished:
    """Return the report of a run that was cut short because its node is stopping.

    The job is requeued without using a retry. An at-most-once job that has started cannot run again, and is lost.
    """
    if has_started and run.header.once:
        return Finished(run.job, run.attempt, Verdict.CANCELLED, Outcome(Status.LOST))
    return Finished(run.job, run.attempt, Verdict.SNOOZE, Outcome(Status.CANCELLED))


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a run is, as it says itself.

    Attributes:
        done: so much of it.
        total: of so much; 0: it does not know.
        text: what it is at.
    """

    done: int
    total: int = 0
    text: str = ""


class State(Enum):
    """Where a job is in its life; the steps between them are the table of `transitions.py`.

    DOUBTFUL: it may run at most once, and its home fell silent before anybody could know whether it has begun it.
    """

    DELAYED = "delayed"
    READY = "ready"
    LENT = "lent"
    RUNNING = "running"
    SPREAD = "spread"
    DEAD = "dead"
    ABSENT = "absent"
    DOUBTFUL = "doubtful"

    __hash__ = object.__hash__  # a member is one object; Enum's own is no C function, and felt with every job


class Queue(Enum):
    """The queues as people see them."""

    GLOBAL = "global"
    LOCAL = "local"
    DELAYED = "delayed"
    PROCESSING = "processing"


QUEUE_OF: dict[State, Queue] = {
    State.READY: Queue.GLOBAL,
    State.LENT: Queue.LOCAL,
    State.DELAYED: Queue.DELAYED,
    State.DOUBTFUL: Queue.DELAYED,
    State.RUNNING: Queue.PROCESSING,
}


@dataclass(frozen=True, slots=True)
class JobInfo:
    """A job as it is at one moment, for people. Instants in ms on the home's clock; 0: not yet.

    Attributes:
        node: the member that runs it, or is to run it.
        parent: for a part of an "all" job, that job; for a step of a flow, that; else 0.
        number: for a periodic task, the round; else 0.
        outcome: of the last run that ended: the failure a retry waits for, or that of a dead letter.
        sensitive: names of params whose values are not to be shown.
        key: the id that its caller gave it; empty: none.
        ended_at_ms: of a dead letter, when its last run ended.
        progress: of the run that goes on; None: it has said nothing.
        waits_for: of a step of a flow that waits for others, names of their tasks; of a flow what goes on in it.
        carried: the headers that it was enqueued with.
    """

    job: JobId
    task: str
    scope: Scope
    state: State
    priority: int
    params: bytes
    attempt: int
    tries: int
    enqueued_at_ms: int
    run_at_ms: int
    started_at_ms: int
    home: Life
    node: Life | None
    parent: JobId
    number: int
    outcome: Outcome | None
    sensitive: tuple[str, ...] = ()
    key: str = ""
    ended_at_ms: int = 0
    progress: Progress | None = None
    waits_for: tuple[str, ...] = ()
    carried: Carried = ()

    @property
    def place(self) -> Place:
        """Where it stands in lists: what is due next first; of dead letters the newest."""
        if self.state is State.DEAD:
            return -self.ended_at_ms, self.job
        return self.run_at_ms or self.enqueued_at_ms, self.job
