"""What the core reports upward, past tense. Nothing depends on whether anybody listens.

A fact becomes a log line and an event for `node.events()`; the engine builds those of jobs that go well only while
`Engine.listening` is set, so they cost nothing when nobody does. What goes wrong is always told. `key` of a job is the
id that its caller gave it, if any.
"""

from __future__ import annotations

from enum import Enum

from ..lazy_dataclass import dataclass
from .values import Failure, JobId, Life, Member, Status


@dataclass(slots=True)
class JobQueued:
    """Accepted. `run_in_ms`: 0 if it is ready at once."""

    job: JobId
    task: str
    announce: bool
    run_in_ms: int
    key: str = ""


@dataclass(slots=True)
class JobMerged:
    """Another one was enqueued that counts as the same. `replaced`: this one has its params now."""

    job: JobId
    task: str
    announce: bool
    replaced: bool
    key: str = ""


@dataclass(slots=True)
class JobStarted:
    job: JobId
    task: str
    announce: bool
    attempt: int
    key: str = ""


@dataclass(slots=True)
class JobRetried:
    """A run ended without success and the job waits for its next one."""

    job: JobId
    task: str
    announce: bool
    attempt: int
    run_in_ms: int
    snoozed: bool
    failure: Failure | None
    key: str = ""


@dataclass(slots=True)
class JobEnded:
    job: JobId
    task: str
    announce: bool
    attempt: int
    status: Status
    ran_ms: int
    failure: Failure | None
    key: str = ""


@dataclass(slots=True)
class TaskScheduled:
    """A periodic task has its schedule; the first or next round is due in `run_in_ms`.

    `cron`: by the calendar, as the task has it; then `instant` is what that round stands for, in ms since the epoch.
    """

    task: str
    run_in_ms: int
    cron: str = ""
    instant: int = 0


@dataclass(slots=True)
class TaskPaused:
    """Jobs of a task are not started, by what somebody has said `since_ms` ago; `ends_in_ms`: 0: until it is lifted.

    `where`: only those with these params, encoded; `lifted`: they are started again.
    """

    task: str
    where: bytes
    since_ms: int
    ends_in_ms: int
    lifted: bool = False


@dataclass(slots=True)
class RoundLeftOut:
    """A task that runs by the calendar has no round for that instant, in ms since the epoch."""

    task: str
    instant: int
    why: str


@dataclass(slots=True)
class TaskUnscheduled:
    """A periodic task is stopped: by a person, by an error that it does not survive, or its definition is gone."""

    task: str
    why: str


@dataclass(slots=True)
class TaskMissing:
    """Jobs wait for a task that no member has."""

    task: str
    waiting: int


@dataclass(slots=True)
class FunctionMissing:
    """Jobs wait for a function that no member has any more; they run what their task is now, which is `instead`."""

    task: str
    function: str
    instead: str


@dataclass(slots=True)
class TaskMixed:
    """Members have different definitions of a task: so many another one than that which counts here.

    `functions`: what it runs, where that is not the same for all.
    """

    task: str
    others: int
    functions: tuple[str, ...] = ()


@dataclass(slots=True)
class DeadLetterDropped:
    """The store of dead letters is full: the oldest one made room."""

    job: JobId
    task: str


@dataclass(slots=True)
class VerdictIgnored:
    """An executor reported a run that the home does not wait for: of an older attempt, or ended meanwhile."""

    job: JobId
    attempt: int


@dataclass(slots=True)
class PeerMisbehaved:
    """Somebody said what makes no sense; it was dropped."""

    peer: Life
    what: str


@dataclass(slots=True)
class PeerJoined:
    """A member that was not here before."""

    member: Member
    joined: int


@dataclass(slots=True)
class PeerSuspected:
    """Nothing is heard of it; unless that changes it is dead in `dead_in_ms`."""

    member: Member
    dead_in_ms: int


@dataclass(slots=True)
class PeerRefuted:
    """It was suspected, and it is well."""

    member: Member


class Death(Enum):
    """How a death was found out: nobody listens there any more, silence, others said so, another listens there."""

    REFUSED = "refused"
    SILENT = "silent"
    TOLD = "told"
    REPLACED = "replaced"


@dataclass(slots=True)
class PeerDied:
    """A member is given up."""

    member: Member
    how: Death


@dataclass(slots=True)
class PeerLeft:
    """A member has said farewell."""

    member: Member


@dataclass(slots=True)
class PeerUnresponsive:
    """A member sends heartbeats but has acknowledged no message for `waited_ms`. `is_over`: it responds again."""

    member: Member
    waited_ms: int
    is_over: bool


@dataclass(slots=True)
class PeerLagging:
    """Its loop has not turned for `age_ms`; not `lagging`: it does again."""

    member: Member
    age_ms: int
    lagging: bool


@dataclass(slots=True)
class Joined:
    """This node is a member now, with that join number; `others`: how many it knows."""

    joined: int
    others: int


@dataclass(slots=True)
class Paused:
    """This node did not run for `span_ms`: it asks its peers before it starts anything."""

    span_ms: int


@dataclass(slots=True)
class Confirmed:
    """The pause is over: a peer still counts this node, or nobody else is left."""


@dataclass(slots=True)
class Reborn:
    """This node had been given up by others: it goes on under a new life."""

    life: Life


@dataclass(slots=True)
class IdentityTaken:
    """Another process lives under this node's id: this one has to stop."""

    other: Member


@dataclass(slots=True)
class OwnerChanged:
    """The delayed queue has another owner; `mine`: it is this node."""

    owner: Member
    epoch: int
    mine: bool


@dataclass(slots=True)
class TookOver:
    """This node is the home of what that member was home of: `jobs` that had not ended."""

    name: str
    jobs: int


@dataclass(slots=True)
class Doubted:
    """Taken over from that member, which fell silent: `jobs` that may run at most once, and may have begun there."""

    name: str
    jobs: int


@dataclass(slots=True)
class Recovered:
    """The journal had so many jobs that this node was home of, and copies of so many shards of others."""

    jobs: int
    copies: int


@dataclass(slots=True)
class MajorityLost:
    """Too few members are seen, and the cluster is to work in the larger side of a split only: nothing starts here."""

    why: str


@dataclass(slots=True)
class MajorityFound:
    """Enough members are seen again: this node works on."""


@dataclass(slots=True)
class DiskFull:
    """The journal can't write: nothing new is taken, what runs goes on. `is_over`: it can again."""

    is_over: bool


@dataclass(slots=True)
class DiskFailed:
    """A write or sync of the journal has failed, so nobody knows what is on the disk: this node has to stop."""

    why: str


@dataclass(slots=True)
class JournalLate:
    """Its disk is full or slow, and nothing waits for it: copies alone count. `is_over`: it has all again."""

    is_over: bool


@dataclass(slots=True)
class JournalLost:
    """A write or sync of it has failed, and this node works on without one."""

    why: str


@dataclass(slots=True)
class Degraded:
    """Jobs of this node have fewer copies than was asked for; 0: all have them again."""

    jobs: int


Fact = (
    PeerJoined
    | PeerSuspected
    | PeerRefuted
    | PeerDied
    | PeerLeft
    | PeerLagging
    | PeerUnresponsive
    | Joined
    | Paused
    | Confirmed
    | Reborn
    | IdentityTaken
    | OwnerChanged
    | TookOver
    | Doubted
    | Degraded
    | MajorityLost
    | MajorityFound
    | Recovered
    | DiskFull
    | DiskFailed
    | JournalLate
    | JournalLost
    | JobQueued
    | JobMerged
    | JobStarted
    | JobRetried
    | JobEnded
    | TaskScheduled
    | RoundLeftOut
    | TaskPaused
    | TaskUnscheduled
    | TaskMissing
    | TaskMixed
    | FunctionMissing
    | DeadLetterDropped
    | VerdictIgnored
    | PeerMisbehaved
)
