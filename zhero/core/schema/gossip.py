"""What members tell one another about members: who is here, who may not be, and what each can do.

All but the task tables is repeated or outdated anyway: it may get lost, and costs nothing then.
"""

from __future__ import annotations

from dataclasses import field

from ..lazy_dataclass import dataclass
from .values import Life, Member, Pause, Rumour, TaskSpec

PROTOCOL = 2
"""What this version understands that an earlier one does not.

1: `Offer.copy`, `Enqueue.only`, `Enqueue.steps`, `Replaced`, `Saved`.
2: `Grant.after`.
"""
WAITS_FOR_JOURNAL = 2
"""From this `PROTOCOL` on a member can be lent a job of which its journal has no copy yet."""


@dataclass(slots=True)
class Heartbeat:
    """What a member publishes twice a second, also while its loop is blocked.

    Attributes:
        number: from 1, one more each time.
        joined: its join number; 0: not yet.
        view: hash of whom it believes to be here.
        tasks: hash of its task table.
        slots, held: jobs it wants to hold, and does.
        age_ms: how long ago its loop last turned.
        paused: its listener takes no connections at the moment, so a refused connect shows nothing.
        at_ms: its clock when this was made, or a little earlier; 0: not said.
        full: how much of what it may hold it does, jobs of its own and copies of others', in percent.
        protocol: see `PROTOCOL`.
    """

    number: int
    joined: int
    view: int
    tasks: int
    slots: int
    held: int
    age_ms: int
    paused: bool = False
    at_ms: int = 0
    full: int = 0
    protocol: int = 0


@dataclass(slots=True)
class Ping:
    """Are you there, and do you know me? Answered by a `Pong` if so."""

    ref: int


@dataclass(slots=True)
class Pong:
    ref: int


@dataclass(slots=True)
class PingFor:
    """Is that one there? Asked of another member by one that does not hear it."""

    ref: int
    target: Life


@dataclass(slots=True)
class PongFor:
    """`heard`: it was heard just now; False: not by me either."""

    ref: int
    target: Life
    heard: bool


@dataclass(slots=True)
class ProbeFor:
    """Does the host of that one refuse connections to it? Asked by a member that was refused."""

    ref: int
    target: Life


@dataclass(slots=True)
class ProbedFor:
    """`refused`: the connect was refused, and nothing was heard of it since the question."""

    ref: int
    target: Life
    refused: bool


@dataclass(slots=True)
class Rumours:
    """News of members."""

    told: list[Rumour]


@dataclass(slots=True)
class Sync:
    """All that the sender believes of members, itself first. `wanted`: the same is wanted back."""

    told: list[Rumour]
    wanted: bool


@dataclass(slots=True)
class IdentityInUse:
    """The process that wants to join has the identity of one that is alive: this one."""

    member: Member


@dataclass(slots=True)
class AskTasks:
    """Send me your task table."""


@dataclass(slots=True)
class Tasks:
    """The task table of the sender. `slots`: how many jobs it wants to hold, for those that hear no beat of it yet.

    `hash`: of the table, as its beats say it; 0: an earlier version does not say it here. Whoever hears the table can't
    always work it out, as options that its own version does not know are missing there.
    `pauses`: all that the sender knows of.
    """

    specs: list[TaskSpec]
    slots: int = 0
    hash: int = 0
    pauses: list[Pause] = field(default_factory=list[Pause])


Gossip = (
    Heartbeat
    | Ping
    | Pong
    | PingFor
    | PongFor
    | ProbeFor
    | ProbedFor
    | Rumours
    | Sync
    | IdentityInUse
    | AskTasks
    | Tasks
)
