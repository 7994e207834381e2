"""The log of a shard: its entries in order, who has copies of them, and the shards that a node is home of.

The home appends. The log numbers the entry and applies it to the shard at once; what others may see of it waits until
it is *committed*: so many followers have said that they have all entries up to it, or as many as there are. Until then
jobs that it made ready stay out of the line (`Shard.release`), and callers who are to be told wait (`when_committed`).

State: per log, its followers and what waits for them. Invariant: numbers grow by one, applied in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import field

from ..jobs.copy_on_write import Snapshot
from ..jobs.queue import Holds
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..schema.entries import Entry, Put
from ..schema.messages import Entries
from ..schema.records import Chunk
from ..schema.values import Finished, JobId, Life, Limit, ShardId, ShardName, params_bytes

JOINED_MAX_COUNT = 1_000
"""Jobs that one entry may have where several puts have become one."""
JOINED_MAX_BYTES = 64 * 1024
"""The same for their params."""


@dataclass(slots=True)
class Loading:
    """A snapshot on its way to a follower, a piece in each turn. `at_ms`: when the next one may be told.

    `entries`: what was decided since it began, with about how many bytes that is; it is told after the last piece.
    """

    snapshot: Snapshot
    pieces: Iterator[Chunk]
    at_ms: int
    entries: list[tuple[Entries, int]] = field(default_factory=list[tuple[Entries, int]])


@dataclass(slots=True)
class Follower:
    """A member that keeps a copy. `receipt`: it has all up to there; -1: its copy is not whole yet.

    `waits_since_ms`: since when it owes the next receipt; 0: it owes none.
    `remembered`: what is still to be told of jobs that have ended; `owes_piece`: it has not said yet that it has all so
    far. `is_spare`: it leaves, and has been told that it need not wait to be replaced. `loading`: None: all
    live jobs have been said.
    """

    receipt: int = -1
    waits_since_ms: int = 0
    is_spare: bool = False
    remembered: Iterator[Chunk] | None = None
    owes_piece: bool = False
    loading: Loading | None = None


class ShardLog:
    """A shard, the numbers of its entries and the copies of it.

    `tap`: hears of each entry; a put may still grow until the end of the turn (`_join`). `term`: of the delayed shard,
    one more with each owner; of a member's own, one more with each that it has given away in one life. `frozen`: its
    home may be another one by now: nothing of it is lent, and nothing decided. `held_back`: what members said of
    their loans meanwhile, an end or None: given back. `is_strict`: whoever could take it over has to have an entry
    before it is held: so no side of a split begins what the other does not know of.
    """

    __slots__ = (
        *("_open", "_open_bytes", "copies_chosen", "followers", "frozen", "held_back", "id", "is_strict"),
        *("journal_is_late", "kept_entries", "name", "others_count", "pending", "shard", "snapshots", "tap", "waits"),
        "written",
    )

    def __init__(self, shard: Shard, term: int = 1) -> None:
        self.shard = shard
        self.name: ShardName = shard.name
        self.id = ShardId(self.name, shard.home, term)
        self.followers: dict[Life, Follower] = {}
        self.others_count = 0  # members that could keep a copy
        self.copies_chosen: set[int] = set()  # what somebody had asked for when followers were last chosen
        self.frozen = False
        self.held_back: dict[JobId, tuple[Life, Finished | None]] = {}  # of jobs that are lent to these members
        self.is_strict = shard.limits.majority
        self.pending: list[Entry] = []  # not yet sent to the followers
        self.snapshots: list[Snapshot] = []  # those that followers are being told
        self.tap: Callable[[int, Entry], None] | None = None
        self.written: int | None = None  # number of the last entry that the journal has; None: there is none
        self.kept_entries: list[Entry] = []  # not yet given to it
        self.journal_is_late = False  # so nothing waits for it
        self._open: Put | None = None  # the last entry, if other puts may join it
        self._open_bytes = 0  # its params, counted when the first one joins; 0: not yet
        self.waits: dict[int, deque[tuple[int, Callable[[], None]]]] = {}  # copies -> what waits for them
        shard.withholds = True

    @property
    def home(self) -> Life:
        """The life under which it is known; the shard knows of the next one first."""
        return self.id.home

    @home.setter
    def home(self, home: Life) -> None:
        self.id = self.id._replace(home=home)

    @property
    def term(self) -> int:
        return self.id.term

    @term.setter
    def term(self, term: int) -> None:
        self.id = self.id._replace(term=term)

    @property
    def last(self) -> int:
        """Number of the last entry."""
        return self.shard.last

    def append(self, entry: Entry) -> None:
        """Decide it: from here on it has happened."""
        for snapshot in self.snapshots:
            snapshot.before(entry)
        if self._open is not None and type(entry) is Put and self._join(self._open, entry):
            return
        self.shard.apply(entry)
        is_followed = bool(self.others_count or self.followers)
        if is_followed:
            self.pending.append(entry)
        if self.written is not None:
            self.kept_entries.append(entry)
        self._open = None
        if type(entry) is Put and not entry.more and (is_followed or self.written is not None):
            self._open, self._open_bytes = entry, 0
        if self.tap is not None:
            self.tap(self.shard.last, entry)

    def _join(self, last: Put, entry: Put) -> bool:
        """Make it a part of the last entry, if that is a put of jobs alike which nobody else has seen yet.

        So a hundred callers that enqueue in one turn make one entry.
        """
        if (
            last.header is not entry.header
            or last.at_ms != entry.at_ms
            or last.due_at_ms != entry.due_at_ms
            or last.keyed is not entry.keyed
            or entry.more
            or len(last.jobs) + len(entry.jobs) > JOINED_MAX_COUNT
        ):
            return False
        if not self._open_bytes:
            self._open_bytes = params_bytes(last.jobs)
        self._open_bytes += params_bytes(entry.jobs)
        if self._open_bytes > JOINED_MAX_BYTES:
            return False
        self.shard.join(entry)
        last.jobs += entry.jobs
        return True

    def seal(self) -> None:
        """Others see what has been appended: it stays as it is."""
        self._open = None

    def keep(self) -> None:
        """There is a journal: it gets all that is appended from now on, and nothing is held that it has not."""
        self.seal()
        self.written = self.shard.last
        self.shard.is_journaled = True

    def committed(self, copies: int) -> int:
        """All entries up to this one have so many copies, or as many as can be; the journal's is one more."""
        needed = copies if copies < self.others_count else self.others_count
        written = None if self.journal_is_late else self.written
        if needed <= 0:
            return self.shard.last if written is None else written
        if needed == len(self.followers) == 1:  # asked by every caller
            (follower,) = self.followers.values()
            held = follower.receipt
        else:
            receipts = sorted((it.receipt for it in self.followers.values()), reverse=True)
            held = receipts[needed - 1] if len(receipts) >= needed else -1
            if self.is_strict:
                held = min([held, *(receipt for receipt in receipts if receipt >= 0)])
        return held if written is None or held < written else written

    def only_backup(self, copies: int) -> Life | None:
        """The one member whose copy an entry waits for, for so many; None: it waits for several, or for none.

        What that member does of its own it need not be waited for: it is as far as that itself.
        """
        if len(self.followers) != 1 or min(copies, self.others_count) != 1:
            return None
        ((life, follower),) = self.followers.items()
        is_complete = follower.receipt >= 0 and follower.remembered is None
        return life if is_complete and not self.is_strict else None

    def when_committed(self, copies: int, act: Callable[[], None]) -> None:
        """Do it once all that has been decided so far has so many copies: now, or in `release`."""
        if self.is_committed(copies):
            act()
        else:
            self.wait(copies, act)

    def wait(self, copies: int, act: Callable[[], None]) -> None:
        """The same for who has just seen that it has not."""
        if copies not in self.waits:
            self.shard.copies_asked.add(copies)
            self.waits[copies] = deque()
        self.waits[copies].append((self.shard.last, act))

    def is_committed(self, copies: int) -> bool:
        """Whether all that has been decided so far has so many copies, and nobody waits for as many."""
        return not self.waits.get(copies) and self.committed(copies) >= self.shard.last

    def release(self) -> bool:
        """Let go on what has its copies by now. Returns: whether anything did."""
        went_on = bool(self.shard.withheld.lines) and self.shard.release(self.committed)
        for copies in list(self.waits) if self.waits else ():
            waits, number = self.waits[copies], self.committed(copies)
            while waits and waits[0][0] <= number:
                waits.popleft()[1]()
                went_on = True
            if not waits:
                del self.waits[copies]
        return went_on

    def let_go(self) -> None:
        """Another home holds all of it: nothing waits any more."""
        for waits in self.waits.values():
            while waits:
                waits.popleft()[1]()


class Shards:
    """What this node is home of: its own shard and, as long as it is the owner, the delayed one.

    `logs`: these one or two, for what is asked many times with each job.
    """

    __slots__ = ("_holds", "_journal_is_late", "_keeps", "_limits", "delayed", "logs", "on_new", "own")

    def __init__(self, own: ShardLog) -> None:
        self.own = own
        self.delayed: ShardLog | None = None
        self.logs: tuple[ShardLog, ...] = (own,)
        self.on_new: Callable[[ShardLog], None] | None = None
        self._keeps = self._journal_is_late = False
        self._holds: tuple[Holds | None, Collection[str]] = (None, ())
        self._limits: Mapping[str, Limit] = {}

    def hold(self, holds: Holds | None, tasks: Collection[str]) -> None:
        """Some jobs of these tasks are paused, here and in shards to come."""
        before, self._holds = self._holds, (holds, tasks)
        for log in self:
            log.shard.hold(holds, {*before[1], *tasks})

    def follow_limits(self, limits: Mapping[str, Limit]) -> None:
        """That is what they allow from now on, by name, here and in shards to come."""
        self._limits = limits
        for log in self:
            log.shard.follow_limits(limits)

    def keep_entries(self) -> None:
        """There is a journal, for these and all to come."""
        self._keeps = True
        for log in self:
            log.keep()

    def keep_no_more(self) -> None:
        """There is none any more."""
        self._keeps = False
        for log in self:
            log.written, log.kept_entries, log.shard.is_journaled = None, [], False

    def wait_for_journal(self, *, waits: bool) -> None:
        """Whether what is decided counts only once the journal has it; for these and all to come."""
        self._journal_is_late = not waits
        for log in self:
            log.journal_is_late = not waits

    def __iter__(self) -> Iterator[ShardLog]:
        return iter(self.logs)

    def prepare(self, log: ShardLog) -> None:
        """It may become one of this node's, and takes entries already."""
        if self._keeps:
            log.keep()

    def begin(self, log: ShardLog) -> ShardLog:
        """It is one of this node's from now on, in the place of the one of that name."""
        if log.name == "own":
            self.own = log
        else:
            self.delayed = log
        self.logs = (self.own,) if self.delayed is None else (self.own, self.delayed)
        log.journal_is_late = self._journal_is_late
        if log.written is None:
            self.prepare(log)
        log.shard.hold(*self._holds)
        log.shard.follow_limits(self._limits)
        if self.on_new is not None:
            self.on_new(log)
        return log

    def lose_delayed(self) -> None:
        """Another member is the owner."""
        self.delayed, self.logs = None, (self.own,)

    def get(self, shard_id: ShardId) -> ShardLog | None:
        """That shard, if this node is its home."""
        for mine in self.logs:
            if mine.id == shard_id:
                return mine
        return None

    def deciding(self, shard_id: ShardId) -> ShardLog | None:
        """That shard, if this node is its home and decides about it now."""
        for mine in self.logs:
            if mine.id == shard_id:
                return None if mine.frozen else mine
        return None

    def holding(self, job: JobId) -> ShardLog | None:
        """The shard whose shard has that job, live or as a dead letter."""
        for log in self.logs:
            if job in log.shard:
                return log
        return None

    @property
    def jobs_count(self) -> int:
        return len(self.own.shard) + (0 if self.delayed is None else len(self.delayed.shard))

    @property
    def jobs_bytes(self) -> int:
        return self.own.shard.bytes + (0 if self.delayed is None else self.delayed.shard.bytes)
