"""What members say to one another about jobs, and the frame in which all travels that is said between processes.

There are two ways to say something. What is repeated or outdated anyway (`gossip.py`), and what is said to clients,
stands in `Frame.messages` and may get lost. What has to arrive, once and in order, stands in `Frame.numbered`
(`link.py`): all about jobs, and what members ask one another for callers (`requests.py`).

Dispatch is by type. Messages are never mutated once built.
"""

from __future__ import annotations

from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from .entries import Entry
from .gossip import Gossip
from .records import Chunk
from .requests import Exchange
from .values import Finished, Header, JobId, Life, Progress, Run, ShardId

# --- copies -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Follow:
    """Keep a copy of this shard: `Copied` pieces follow, then its entries from `number + 1` on.

    `at_ms`: the clock of its home.
    """

    shard_id: ShardId
    number: int
    at_ms: int = 0


@dataclass(slots=True)
class Copied:
    """A piece of the shard; `last`: it is whole now.

    `more`: but for some of what is remembered of jobs that have ended; it follows between the entries.
    """

    shard_id: ShardId
    chunk: Chunk
    last: bool
    more: bool = False


@dataclass(slots=True)
class Entries:
    """The next entries of a shard that is followed; `first`: number of the first one."""

    shard_id: ShardId
    first: int
    entries: list[Entry]


NO_COPY = -1
"""What is received where no copy is kept any more."""


@dataclass(slots=True)
class Received:
    """All entries up to `number` are in the copy; -1: there is none any more. `leaves`: its keeper soon is gone."""

    shard_id: ShardId
    number: int
    leaves: bool = False


@dataclass(slots=True)
class Followers:
    """Who has a whole copy of the shard: with whom to agree when its home dies.

    Attributes:
        is_spare: there are copies enough without the one of whoever hears this, or nobody else could keep one: if it
            leaves it need not wait.
    """

    shard_id: ShardId
    followers: list[Life]
    is_spare: bool = False


@dataclass(slots=True)
class Unfollow:
    """The copy is needed no more."""

    shard_id: ShardId


@dataclass(slots=True)
class ReplicaReach:
    """The home of that shard is dead, and the sender's copy reaches up to before `number`; 0: there is none.

    `complete`: with all that was remembered of jobs that have ended.
    """

    shard_id: ShardId
    number: int
    complete: bool = True


# --- loans --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class GrantedLot:
    """Runs that are alike: all that a `Run` says, but each job and its params, holds for them all."""

    jobs: list[tuple[JobId, bytes]]
    header: Header
    attempt: int
    tries: int
    epoch: int
    enqueued_at_ms: int
    number: int = 0
    saved: bytes = b""

    def runs(self) -> list[Run]:
        """Each by itself."""
        if self.saved:
            return [replace(run, saved=self.saved) for run in replace(self, saved=b"").runs()]
        header, attempt, tries, epoch = self.header, self.attempt, self.tries, self.epoch
        at_ms, number = self.enqueued_at_ms, self.number
        return [Run(job, header, params, attempt, tries, epoch, at_ms, number) for job, params in self.jobs]


@dataclass(slots=True)
class Grant:
    """Run these; `more`: there is more where they come from.

    `after`: they begin when the receipt of whoever is told so reaches this entry of the shard; 0: at once.
    """

    shard_id: ShardId
    lots: list[GrantedLot]
    more: bool
    after: int = 0

    @property
    def runs(self) -> list[Run]:
        """What is to be run, in this order."""
        runs: list[Run] = []
        for lot in self.lots:
            runs += lot.runs()
        return runs


@dataclass(slots=True)
class Began:
    """These have been started, or are further: for people. `progress`: of each of them; empty: they say nothing."""

    shard_id: ShardId
    jobs: list[JobId]
    progress: list[Progress] = field(default_factory=list[Progress])


@dataclass(slots=True)
class Reported:
    """How runs ended, kept until they are `Settled`; `window`: the sender may be lent so many at once by this home.

    `GiveBack` says the same of the window. None: as many as it has slots.
    """

    shard_id: ShardId
    reports: list[Finished]
    window: int | None


@dataclass(slots=True)
class GiveBack:
    """These were not started: there is no slot for them, or the task is gone."""

    shard_id: ShardId
    jobs: list[JobId]
    window: int | None


@dataclass(slots=True)
class Settled:
    """The home and its backups know how these ended."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class Recall:
    """Stop these, or do not begin them: they are cancelled, or somebody else's."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class NotYours:
    """These runs matter to nobody: their jobs are lent to others by now, or are over."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class CannotStop:
    """That one runs on."""

    shard_id: ShardId
    job: JobId


@dataclass(slots=True)
class WindowUpdate:
    """The sender has room: this home may lend it `window` jobs at once, of either shard. None: as many as slots."""

    window: int | None


@dataclass(slots=True)
class NoWork:
    """There is nothing to lend to the receiver now: its room is somebody else's."""


@dataclass(slots=True)
class WorkAvailable:
    """There are ready jobs here that nobody has room for."""


@dataclass(slots=True)
class CheckLoans:
    """Are these still held? Asked where nothing was heard of them for long."""

    shard_id: ShardId
    jobs: list[JobId]


@dataclass(slots=True)
class NotHeld:
    """These are not."""

    shard_id: ShardId
    jobs: list[JobId]


# --- changing homes -----------------------------------------------------------------------------------------------


@dataclass(slots=True)
class AskLoans:
    """What is held of that shard, and has it another home? Its old home is dead, has come back, or does not turn.

    `number`: what the sender has of it reaches up to before that: the old home, or who is to take over from its copy.
    0: an earlier version does not say so of a copy.
    """

    ref: int
    shard_id: ShardId
    number: int = 0


@dataclass(slots=True)
class LoanHeld:
    """A job held for another home; `report`: how its run has ended."""

    run: Run
    started: bool
    report: Finished | None = None


@dataclass(slots=True)
class LoansHeld:
    """The answer to `AskLoans`; `into`: the shard that took it over; `more`: another part of the answer follows.

    `kept`: the home of `into` is gone too, and the sender has a copy of that; or it is the sender, has come back, and
    does not know yet whether it goes on with it. If it is the shard that was asked about, and its old home asks, that
    has lost the end, and gets it from this copy; if another asks, it is the home that answers, and has as much.
    """

    ref: int
    loans: list[LoanHeld]
    into: ShardId | None
    more: bool
    kept: bool = False


@dataclass(slots=True)
class ShardMoved:
    """What was in one shard is in the other now, and so are its loans. `more`: the loans are, not all of the rest.

    In itself: whoever asked what is held of it does not take it over, its home goes on.
    """

    shard_id: ShardId
    into: ShardId
    more: bool = False


@dataclass(slots=True)
class Offer:
    """A piece of a shard that is to have another home; with the `last` one it is whole. `at_ms`: the sender's clock.

    `number`: it goes back to its own home, which has lost the end: up to which entry this copy reaches.
    `copy`: the receiver has a copy, and with this entry it is all of it: there is no piece. 0: there are pieces.
    """

    shard_id: ShardId
    chunk: Chunk
    last: bool
    at_ms: int = 0
    number: int = 0
    copy: int = 0


@dataclass(slots=True)
class OfferTaken:
    """Copies of all that was offered exist under its new home."""

    shard_id: ShardId
    into: ShardId


@dataclass(slots=True)
class OfferRefused:
    """The receiver can't take it: it has left, or does not own the delayed queue.

    `lacks`: it could, but does not have the copy that was meant.
    """

    shard_id: ShardId
    lacks: bool = False


@dataclass(slots=True)
class Owns:
    """The delayed queue is that shard now."""

    shard_id: ShardId


# --- frames -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Rejected:
    """A frame that this node can't talk to: of another cluster or version. The only answer to it."""

    why: str


Message = (
    Exchange
    | Gossip
    | Rejected
    | Follow
    | Copied
    | Entries
    | Received
    | Followers
    | Unfollow
    | ReplicaReach
    | Grant
    | Began
    | Reported
    | GiveBack
    | Settled
    | Recall
    | NotYours
    | CannotStop
    | WindowUpdate
    | NoWork
    | WorkAvailable
    | CheckLoans
    | NotHeld
    | AskLoans
    | LoansHeld
    | ShardMoved
    | Offer
    | OfferTaken
    | OfferRefused
    | Owns
)


@dataclass(slots=True)
class Frame:
    """What one process says to another in one turn.

    Attributes:
        to: None where the sender does not know it yet, or speaks to all.
        messages: may get lost.
        numbered: arrive once and in order, over this frame or a later one; only between members.
        first: number of the first of `numbered`; 0: there is none.
        ack: all numbered messages up to this one, the other way, have arrived; 0: none has.
    """

    sender: Life
    to: Life | None
    messages: list[Message]
    numbered: list[Message] = field(default_factory=list["Message"])
    first: int = 0
    ack: int = 0
