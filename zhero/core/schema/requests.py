"""What callers ask of a node, and what they are answered.

A *call* asks for something; an *answer* is what comes back. Calls of the own process reach `Engine.call` as they
are; those of a client, which is no member, travel in a `Request` and are answered by `Response`s; those that one member
passes on to another in an `Ask`, answered by `Answered`. A long list is answered in several parts, all but the last
marked `more`.
"""

from __future__ import annotations

from dataclasses import field
from enum import Enum

from ..lazy_dataclass import dataclass
from .values import NO_JOB, NO_PARAMS, Carried, JobId, JobInfo, Member, Outcome, Pause, Standing, Step, UniqueRule

# --- calls --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class NewStep:
    """A job of a flow. `params`: encoded, those that are results of others apart; the rest: as in `Enqueue`."""

    task: str
    params: bytes
    step: Step
    priority: int | None = None
    announce: bool | None = None
    function: str = ""
    definition: str = ""


@dataclass(slots=True)
class Enqueue:
    """Take these jobs of one task: all of them, or none.

    Attributes:
        jobs: id and encoded params of each.
        priority, announce: None: as the definition says.
        delay_ms: span from now; 0: as soon as possible.
        keyed: the ids are the callers' own, remembered after their end: the same id twice is one job.
        key: the id of the one job, as its caller gave it.
        function: what the caller means by `task`, where several functions have that name; empty: any.
        typed: name -> text of params that were typed in a shell; who takes them in reads them as its task says.
            If it is not None, the other params came from JSON, and their strings are read by the annotations too.
        only: of `PLANS`: the one job with this `key` from now on; what had it is cancelled.
        follows: the same, but only as long as that job, which asks, is the one with this `key`.
        carried: what travels with each of them.
        unique: which other jobs count as the same as these; None: as the definition says.
        steps: of `FLOWS`: the steps of the one job, which is a flow.
        gives: number of the step whose result is that of the flow; 0: the last one.
        definition: the caller's version of the task, as `Definition.text`; empty: the caller knows only its name.
    """

    task: str
    jobs: list[tuple[JobId, bytes]]
    priority: int | None = None
    announce: bool | None = None
    delay_ms: int = 0
    keyed: bool = False
    key: str = ""
    function: str = ""
    typed: dict[str, str] | None = None
    only: bool = False
    follows: JobId = NO_JOB
    carried: Carried = ()
    unique: UniqueRule | None = None
    steps: list[NewStep] = field(default_factory=list[NewStep])
    gives: int = 0
    definition: str = ""


@dataclass(slots=True)
class Cancel:
    """Do not run it (any more). Answer: `Did(True)` if it will not run; False if it has ended, or runs on."""

    job: JobId


@dataclass(slots=True)
class Retry:
    """Run a dead letter again, with its tries counted from new."""

    job: JobId


@dataclass(slots=True)
class Discard:
    """Forget a dead letter."""

    job: JobId


@dataclass(slots=True)
class AwaitResult:
    """Answered by `Ended` when the job has ended."""

    job: JobId


@dataclass(slots=True)
class Save:
    """Keep this for the next run of that job; whoever runs it asks. Answer: `Did(False)`: that run counts no more."""

    job: JobId
    state: bytes


@dataclass(slots=True)
class StopTask:
    """Stop the schedule of a periodic task, also while it runs."""

    task: str


@dataclass(slots=True)
class StartTask:
    """Start the schedule of a periodic task again: the next round is due one period from now."""

    task: str


@dataclass(slots=True)
class PauseJobs:
    """Start no jobs of that task, or do so again (`lifted`), in the whole cluster.

    `where`: only those with these params, encoded; `for_ms`: 0: until it is lifted; `typed`: as in `Enqueue`.
    """

    task: str
    where: bytes = NO_PARAMS
    for_ms: int = 0
    lifted: bool = False
    typed: dict[str, str] | None = None


@dataclass(slots=True)
class ListJobs:
    """The live jobs, or the dead letters; `task`: only of that one.

    `limit`: 0 for all, in no order; else the first so many by `JobInfo.place`, of those that come `after` that place.
    `queue`: only those in that one; empty: in any. `text`: only those that have it in their params, as far as these are
    no secret, or in the error of their last run.
    """

    task: str | None = None
    dead: bool = False
    limit: int = 0
    after: tuple[int, JobId] | None = None
    queue: str = ""
    text: str = ""


@dataclass(slots=True)
class FindJob:
    """One job, also if it is a dead letter.

    `key`: an id that a caller gave; then those jobs that have it, of whatever tasks, also if all that is known of them
    is that they have ended (`State.ABSENT`). `stack`: also where its code is now, if it runs.
    """

    job: JobId
    key: str = ""
    stack: bool = False


@dataclass(slots=True)
class CountJobs:
    """How many jobs are in each queue."""


@dataclass(slots=True)
class AskStats:
    """What has been done since the start.

    `each`: by each member, too; `task`: only with that one, and by the minute; empty: all together by the minute.
    """

    each: bool = False
    task: str | None = None


@dataclass(slots=True)
class AskStatus:
    """Who is here, who owns the delayed queue, how much is to do."""


@dataclass(slots=True)
class Leave:
    """Take nothing new, do what is ready, and answer `Left`: at the latest in `within_ms`."""

    within_ms: int


Call = (
    Enqueue
    | Cancel
    | Retry
    | Discard
    | AwaitResult
    | Save
    | StopTask
    | StartTask
    | PauseJobs
    | ListJobs
    | FindJob
    | CountJobs
    | AskStats
    | AskStatus
    | Leave
)

# --- answers ------------------------------------------------------------------------------------------------------


class Refusal(Enum):
    """Why a call was refused; `zhero.tasks.job.error_of` says which error each becomes."""

    UNKNOWN_TASK = "unknown_task"
    UNKNOWN_JOB = "unknown_job"
    ALREADY_QUEUED = "already_queued"
    QUEUE_FULL = "queue_full"
    TOO_LARGE = "too_large"
    PARAMS_INVALID = "params_invalid"
    NOT_PERIODIC = "not_periodic"
    LEAVING = "leaving"
    DISK_FULL = "disk_full"
    NOT_HOME = "not_home"
    """Between members: somebody else answers that, or will in a moment."""
    NOT_ACCEPTED = "not_accepted"
    """The copies that were promised do not exist yet, but still may: the job is held, and may run."""
    NO_MAJORITY = "no_majority"


@dataclass(slots=True)
class Refused:
    why: Refusal
    detail: str


@dataclass(slots=True)
class Accepted:
    """The jobs are held as promised.

    `existed`: the one job was there before: its id is the caller's own, or another one counts as the same. Then, and
    of a periodic task, a job has another id than was asked for.
    """

    jobs: list[JobId]
    existed: bool = False


@dataclass(slots=True)
class Did:
    """`silent`: members that did not answer, by name: they may not know of it yet."""

    done: bool
    silent: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class PartEnded:
    """What became of an "all" job at one member."""

    member: Member
    outcome: Outcome


@dataclass(slots=True)
class Ended:
    """How a job ended; of an "all" job, at each member (`parts` is None for scope "any")."""

    job: JobId
    outcome: Outcome
    parts: list[PartEnded] | None = None


@dataclass(slots=True)
class Listed:
    """Jobs; `total` counts also those that a limit left out; `silent`: members that did not answer, by name.

    `stack`: of the one job that was asked for, if it runs, where its code is, as a traceback.
    """

    jobs: list[JobInfo]
    total: int
    silent: list[str] = field(default_factory=list[str])
    stack: str = ""


@dataclass(slots=True)
class Counted:
    """Queue name -> jobs in it. `silent`: members that did not answer, by name."""

    queues: dict[str, int]
    silent: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class MemberStats:
    """What one member has done since its start.

    `tasks`: as in `Stats`; `spans`: task -> how long its runs took there, see `SPANS_MS`.
    """

    member: Member
    tasks: dict[str, dict[str, int]]
    spans: dict[str, list[int]]
    backlog: dict[str, list[int]] | None = None  # task -> ready, paused, limited, oldest ready in ms; None: unknown
    waits: dict[str, list[int]] | None = None  # like `spans`: from due to assigned
    loop_lag_ms: int | None = None


SPANS_MS = (5, 25, 100, 500, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 1_800_000)
"""`MemberStats.spans` are the sum of all in ms, then how many took up to each of these, then how many took longer."""


@dataclass(slots=True)
class Stats:
    """Counters since the start of the node: `totals` name -> count; `tasks` task -> name -> count.

    Names: enqueued, started, succeeded, retried, dead, cancelled. `silent`: members that did not answer, by name.
    `dropped`: why -> how often somebody was turned away, or a frame dropped. `members`: if that was asked for.
    `minutes`: the same; how many have succeeded in this minute, and failed, then in the one before, and so on.
    """

    totals: dict[str, int]
    tasks: dict[str, dict[str, int]]
    silent: list[str] = field(default_factory=list[str])
    dropped: dict[str, int] = field(default_factory=dict[str, int])
    members: list[MemberStats] = field(default_factory=list[MemberStats])
    minutes: list[int] = field(default_factory=list[int])


@dataclass(slots=True)
class PlanInfo:
    """The schedule of one periodic task.

    `due_in_ms`: None while a round runs, when it is stopped, or while no member has the task. `cron`: by the calendar,
    as the task has it; `instant`: what its next round stands for, in ms since the epoch; 0: there is none.
    """

    task: str
    frequency_ms: int
    number: int
    due_in_ms: int | None
    stopped: bool
    cron: str = ""
    instant: int = 0


@dataclass(slots=True)
class MemberStatus:
    """One member. `slots`: jobs it runs at once; `busy`: how many it holds now; `joined`: its join number.

    `silent_ms`: how long ago it was last heard; `lagging`: alive, but its loop is late; `mine`: of the speaker itself;
    `degraded`: jobs it is home of that have fewer copies than was asked for; `fenced`: it sees no majority, and starts
    nothing.
    """

    member: Member
    owner: bool
    slots: int
    busy: int
    tasks: list[str]
    standing: Standing = Standing.ALIVE
    joined: int = 1
    lagging: bool = False
    silent_ms: int = 0
    mine: bool = False
    degraded: int = 0
    fenced: bool = False


@dataclass(slots=True)
class ClusterStatus:
    """The cluster at one moment. `missing`: tasks that wait and that no member has; `silent`: who did not answer.

    `mixed`: tasks of which members have different definitions; `pauses`: what is not started; `waits_ms`: how long the
    job that has waited longest could have run already; 0: none waits; `limited`: name of a limit -> jobs that wait for
    it, at most.
    """

    members: list[MemberStatus]
    queues: dict[str, int]
    dead: int
    plans: list[PlanInfo]
    missing: list[str]
    uptime_ms: int
    silent: list[str] = field(default_factory=list[str])
    mixed: list[str] = field(default_factory=list[str])
    pauses: list[Pause] = field(default_factory=list[Pause])
    waits_ms: int = 0
    limited: dict[str, int] = field(default_factory=dict[str, int])


@dataclass(slots=True)
class Left:
    """The node has nothing to do any more, or its time is up. `lost`: accepted jobs that will not run."""

    lost: int


Answer = Refused | Accepted | Did | Ended | Listed | Counted | Stats | ClusterStatus | Left

# --- how they travel ----------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Request:
    """A client's call; `ref` comes back in the response."""

    ref: int
    call: Call


TO_ALL = 0
"""A `ref` that no client gives."""


@dataclass(slots=True)
class Response:
    """The answer to `ref`; `more`: another part of it follows. `TO_ALL`: to nothing, the node says that it leaves."""

    ref: int
    answer: Answer
    more: bool = False


@dataclass(slots=True)
class GiveUp:
    """Whoever asked does not wait for the answer to `ref` any more. What was asked for goes on."""

    ref: int


@dataclass(slots=True)
class Hello:
    """The first thing a client says: who are you?"""


@dataclass(slots=True)
class Welcome:
    """The answer to `Hello`.

    `payload_max_bytes`: the largest params that this cluster takes; `now_ms`: the clock of the node; 0: it says nothing
    of it.
    """

    member: Member
    payload_max_bytes: int
    now_ms: int = 0


@dataclass(slots=True)
class Ask:
    """A call that is put to another member, or to all; `ref` comes back in each `Answered`."""

    ref: int
    call: Call


@dataclass(slots=True)
class Answered:
    """What this member says to `ref`; `more`: another part of it follows."""

    ref: int
    answer: Answer
    more: bool = False


Exchange = Request | Response | GiveUp | Hello | Welcome | Ask | Answered


def about_bytes(answer: Answer) -> int:
    """About how many bytes it takes on the wire."""
    if isinstance(answer, Listed):
        return sum(map(about_bytes_of, answer.jobs)) + len(answer.stack) + 64
    if isinstance(answer, Stats):
        return 100 * len(answer.tasks) + 200 + sum(250 * len(it.tasks) + 200 for it in answer.members)
    if isinstance(answer, Ended):
        return len(answer.outcome.result) + 500
    return 1_000


def about_bytes_of(info: JobInfo) -> int:
    """About how many bytes it takes on the wire."""
    failure = info.outcome.failure if info.outcome is not None else None
    told = 0 if failure is None else len(failure.message) + len(failure.traceback)
    return len(info.params) + told + 512
