"""The replicated log of a shard, and the set of shards of which this node is the primary.

When the primary appends an entry, the log numbers it and applies it to the shard immediately. The entry is *committed*
once the requested number of backups (or all possible ones, in a small cluster) have acknowledged it, and the journal
has it if there is one. Until then, the jobs that it made ready are not dispatched, and replies to callers wait
(`ShardLog.when_committed`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import field

from ..jobs.copy_on_write import Snapshot
from ..jobs.queue import IsPaused
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..schema.entries import Entry, Put
from ..schema.messages import AppendEntries
from ..schema.records import Chunk
from ..schema.values import Incarnation, JobId, LimitSpec, RunReport, ShardId, ShardName, params_bytes

JOINED_MAX_COUNT = 1_000
"""Maximum number of jobs in an entry that is merged from several `Put` entries."""
JOINED_MAX_BYTES = 64 * 1024
"""Maximum size of the arguments in an entry that is merged from several `Put` entries."""


@dataclass(slots=True)
class Loading:
    """A snapshot that is being sent to a backup, one chunk per loop iteration.

    Attributes:
        at_ms: The earliest time at which to send the next chunk.
        entries: The messages with entries appended since the snapshot began, with their approximate sizes. They are
            sent after the last chunk.
    """

    snapshot: Snapshot
    pieces: Iterator[Chunk]
    at_ms: int
    entries: list[tuple[AppendEntries, int]] = field(default_factory=list[tuple[AppendEntries, int]])


@dataclass(slots=True)
class Follower:
    """The primary's view of one backup of a shard.

    Attributes:
        acked_index: The index of the last acknowledged entry, or -1 if the replica is not in sync yet.
        ack_due_since_ms: The time since which the primary has been waiting for an ack, or 0 if it is not waiting.
        is_spare: Whether the backup is leaving and has been notified that it need not wait for a replacement.
        result_chunks: The stored results that remain to be sent, or None.
        awaits_chunk_ack: Whether the last chunk of stored results is still unacknowledged.
        transfer: The snapshot that is being sent, or None once all live jobs have been sent.
    """

    receipt: int = -1
    waits_since_ms: int = 0
    is_spare: bool = False
    remembered: Iterator[Chunk] | None = None
    owes_piece: bool = False
    loading: Loading | None = None


class ShardLog:
    """A shard on its primary, together with the state of its replication.

    Attributes:
        is_frozen: Whether another node may be the primary now. A frozen shard gets no assignments or other decisions.
        buffered_reports: The worker and its report for each job reported while frozen. None means a returned job.
        is_strict: Whether a commit needs the ack of every in-sync backup. In majority mode, this ensures that one side
            of a network partition never starts a job that the other side does not know about.
        on_append: An observer of each new entry and its index. A `Put` can still grow until `seal` is called.
    """

    __slots__ = (
        *("_open", "_open_bytes", "copies_chosen", "followers", "frozen", "held_back", "id", "is_strict"),
        *("journal_is_late", "kept_entries", "name", "others_count", "pending", "shard", "snapshots", "tap", "waits"),
        "written",
    )

    def __init__(self, shard: Shard, term: int = 1) -> None:
        self.shard = shard
        self.name: ShardName = shard.name
        self.id = ShardId(self.name, shard.primary, term)
        self.followers: dict[Incarnation, Follower] = {}
        self.others_count = 0  # number of members that could be backups
        self.copies_chosen: set[int] = set()  # the replica counts requested when backups were last chosen
        self.frozen = False
        self.held_back: dict[JobId, tuple[Incarnation, RunReport | None]] = {}
        self.is_strict = shard.limits.majority
        self.pending: list[Entry] = []  # not yet sent to the backups
        self.snapshots: list[Snapshot] = []  # the snapshots that are being sent to backups
        self.tap: Callable[[int, Entry], None] | None = None
        self.written: int | None = None  # index of the last entry in the journal; None without a journal
        self.kept_entries: list[Entry] = []  # not yet passed to the journal
        self.journal_is_late = False  # if true, commits do not wait for the journal
        self._open: Put | None = None  # the last entry, if later `Put` entries may be merged into it
        self._open_bytes = 0  # size of its arguments; 0 until the first merge
        self.waits: dict[int, deque[tuple[int, Callable[[], None]]]] = {}  # replica count -> (index, callback)
        shard.waits_for_commit = True

    @property
    def home(self) -> Incarnation:
        """The primary's incarnation in the shard's id. After a rejoin, `shard.primary` changes before this does."""
        return self.id.primary

    @home.setter
    def home(self, home: Incarnation) -> None:
        self.id = self.id._replace(home=home)

    @property
    def term(self) -> int:
        """The term in the shard's id. It grows with each new owner, or each time a node hands off its own shard."""
        return self.id.term

    @term.setter
    def term(self, term: int) -> None:
        self.id = self.id._replace(term=term)

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.shard.last_index

    def append(self, entry: Entry) -> None:
        """Apply `entry` to the shard, and queue it for the backups and the journal."""
        for snapshot in self.snapshots:
            snapshot.preserve_before(entry)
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
            self.tap(self.shard.last_index, entry)

    def _join(self, last: Put, entry: Put) -> bool:
        """Merge `entry` into the last entry if both have the same header and timestamps, and return whether it fit.

        A hundred enqueue calls in one loop iteration thus produce a single entry.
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
        self.shard.extend_last_put(entry)
        last.jobs += entry.jobs
        return True

    def seal(self) -> None:
        """Prevent further merges into the last entry, because it is about to be sent or written."""
        self._open = None

    def keep(self) -> None:
        """Pass all later entries to the journal, and commit them only once the journal has them."""
        self.seal()
        self.written = self.shard.last_index
        self.shard.is_journaled = True

    def committed(self, copies: int) -> int:
        """Return the index of the last entry that the journal and `replica_count` backups have.

        If the cluster has fewer possible backups than `replica_count`, all of them are enough.
        """
        needed = copies if copies < self.others_count else self.others_count
        written = None if self.journal_is_late else self.written
        if needed <= 0:
            return self.shard.last_index if written is None else written
        if needed == len(self.followers) == 1:  # fast path: this runs for every caller
            (follower,) = self.followers.values()
            held = follower.receipt
        else:
            receipts = sorted((it.receipt for it in self.followers.values()), reverse=True)
            held = receipts[needed - 1] if len(receipts) >= needed else -1
            if self.is_strict:
                held = min([held, *(receipt for receipt in receipts if receipt >= 0)])
        return held if written is None or held < written else written

    def only_backup(self, copies: int) -> Incarnation | None:
        """Return the backup if a commit with `replica_count` replicas depends on exactly one, and None otherwise.

        Work that is sent to that backup need not wait for the commit, because the backup has the entries first.
        """
        if len(self.followers) != 1 or min(copies, self.others_count) != 1:
            return None
        ((life, follower),) = self.followers.items()
        is_complete = follower.receipt >= 0 and follower.remembered is None
        return life if is_complete and not self.is_strict else None

    def when_committed(self, copies: int, act: Callable[[], None]) -> None:
        """Call `callback` once all current entries are committed: immediately, or later from `release_committed`."""
        if self.is_committed(copies):
            act()
        else:
            self.wait(copies, act)

    def wait(self, copies: int, act: Callable[[], None]) -> None:
        """Register `callback` like `when_committed`, for a caller that knows that the log is not committed yet."""
        if copies not in self.waits:
            self.shard.requested_replica_counts.add(copies)
            self.waits[copies] = deque()
        self.waits[copies].append((self.shard.last_index, act))

    def is_committed(self, copies: int) -> bool:
        """Return whether all entries are committed with `replica_count` replicas, and no callback is waiting."""
        return not self.waits.get(copies) and self.committed(copies) >= self.shard.last_index

    def release(self) -> bool:
        """Release the jobs and run the callbacks whose entries are committed. Return whether there were any."""
        went_on = bool(self.shard.uncommitted.queues) and self.shard.release_committed(self.committed)
        for copies in list(self.waits) if self.waits else ():
            waits, number = self.waits[copies], self.committed(copies)
            while waits and waits[0][0] <= number:
                waits.popleft()[1]()
                went_on = True
            if not waits:
                del self.waits[copies]
        return went_on

    def let_go(self) -> None:
        """Run all waiting callbacks, because another primary now has the whole shard."""
        for waits in self.waits.values():
            while waits:
                waits.popleft()[1]()


class Shards:
    """The shards of which this node is the primary: its own shard and, while it is the owner, the delayed shard.

    Attributes:
        logs: The one or two logs, stored as a tuple because they are iterated many times per job.
    """

    __slots__ = ("_holds", "_journal_is_late", "_keeps", "_limits", "delayed", "logs", "on_new", "own")

    def __init__(self, own: ShardLog) -> None:
        self.own = own
        self.delayed: ShardLog | None = None
        self.logs: tuple[ShardLog, ...] = (own,)
        self.on_new: Callable[[ShardLog], None] | None = None
        self._keeps = self._journal_is_late = False
        self._holds: tuple[IsPaused | None, Collection[str]] = (None, ())
        self._limits: Mapping[str, LimitSpec] = {}

    def hold(self, holds: IsPaused | None, tasks: Collection[str]) -> None:
        """Set the rule that pauses individual jobs of `tasks`, for current and future shards."""
        before, self._holds = self._holds, (holds, tasks)
        for log in self:
            log.shard.set_paused(holds, {*before[1], *tasks})

    def follow_limits(self, limits: Mapping[str, LimitSpec]) -> None:
        """Set the current definitions of the limits, by name, for current and future shards."""
        self._limits = limits
        for log in self:
            log.shard.set_limits(limits)

    def keep_entries(self) -> None:
        """Start journaling the entries of current and future shards."""
        self._keeps = True
        for log in self:
            log.keep()

    def keep_no_more(self) -> None:
        """Stop journaling, and discard the entries that were not written yet."""
        self._keeps = False
        for log in self:
            log.written, log.kept_entries, log.shard.is_journaled = None, [], False

    def wait_for_journal(self, *, waits: bool) -> None:
        """Set whether commits wait for the journal, for current and future shards."""
        self._journal_is_late = not waits
        for log in self:
            log.journal_is_late = not waits

    def __iter__(self) -> Iterator[ShardLog]:
        return iter(self.logs)

    def prepare(self, log: ShardLog) -> None:
        """Enable journaling for a log that receives entries before it is activated."""
        if self._keeps:
            log.keep()

    def begin(self, log: ShardLog) -> ShardLog:
        """Make `log` one of this node's shards, replacing the shard with the same name, and return it."""
        if log.name == "own":
            self.own = log
        else:
            self.delayed = log
        self.logs = (self.own,) if self.delayed is None else (self.own, self.delayed)
        log.journal_is_late = self._journal_is_late
        if log.written is None:
            self.prepare(log)
        log.shard.set_paused(*self._holds)
        log.shard.set_limits(self._limits)
        if self.on_new is not None:
            self.on_new(log)
        return log

    def lose_delayed(self) -> None:
        """Remove the delayed shard, because another member is now the owner."""
        self.delayed, self.logs = None, (self.own,)

    def get(self, shard_id: ShardId) -> ShardLog | None:
        """Return the log of a shard if this node is its primary, even if the shard is frozen."""
        for mine in self.logs:
            if mine.id == shard_id:
                return mine
        return None

    def deciding(self, shard_id: ShardId) -> ShardLog | None:
        """Return the log of a shard if this node is its primary and the shard is not frozen."""
        for mine in self.logs:
            if mine.id == shard_id:
                return None if mine.frozen else mine
        return None

    def holding(self, job: JobId) -> ShardLog | None:
        """Return the log whose shard has `job` as a live job or a dead letter, or None."""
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
