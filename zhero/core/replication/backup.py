"""The backup's side of replication: the replicas that this node stores for other primaries.

A primary sends a snapshot in chunks and then every entry, in order, over a reliable link. A replica is *in sync* once
the last chunk has arrived. The backup sends at most one ack per shard and loop iteration, which covers all earlier
entries. If the shard has many stored results, they arrive later, between the entries. When two replicas have the same
last index, the one with all results is preferred for a takeover.

A replica to which a message cannot be applied has *diverged*. It is dropped, and the primary sends a new snapshot.

`primary.py` implements the other side.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import field

from ...errors import Bug
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.roster import MemberList
from ..schema.effects import Outbox
from ..schema.entries import Entry, Put
from ..schema.messages import (
    NO_REPLICA,
    AppendEntries,
    BackupList,
    DropReplica,
    ReplicaAck,
    ReplicaPosition,
    SnapshotChunk,
    StartReplica,
)
from ..schema.records import Chunk
from ..schema.validation import are_valid_numbers, is_valid_chunk, is_valid_entry, misbehavior_event
from ..schema.values import Header, Incarnation, ShardId
from .log import Shards

COPIES_MAX_COUNT = 8
"""Maximum number of replicas for one primary: its two current shards, and earlier terms of them."""
MISFIT_MS = 250
MISFIT_MAX_MS = 60_000
"""Initial and maximum delay before a primary is notified that its replica has diverged.

The delay doubles each time. Otherwise two incompatible nodes would do nothing but exchange snapshots.
"""


@dataclass(slots=True)
class Replica:
    """This node's copy of another primary's shard.

    Attributes:
        last_index: The index of the last entry that was applied.
        clock_offset_ms: This node's clock minus the primary's, plus the latency of the first message.
        is_in_sync: Whether all chunks of the snapshot have arrived.
        has_all_results: Whether all stored results have arrived as well.
        is_frozen: Whether the replica is being taken over, so that it accepts no more changes.
        is_spare: Whether the primary no longer needs this replica.
        backups: The members that have an in-sync replica of the shard.
        journaled_index: The index of the last entry in this node's journal, or -1.
        unjournaled_chunks: The chunks that have not been passed to the journal yet.
        unjournaled_entries: The entries that have not been passed to the journal yet.
    """

    shard: Shard
    number: int
    behind_ms: int
    is_whole: bool = False
    is_complete: bool = True
    is_still: bool = False
    is_spare: bool = False
    followers: list[Incarnation] = field(default_factory=list[Incarnation])
    written: int = -1
    pieces: list[Chunk] = field(default_factory=list[Chunk])
    kept_entries: list[Entry] = field(default_factory=list[Entry])


@dataclass(slots=True)
class _Misfit:
    """The retry state of a replica that was dropped because a message from its primary could not be applied.

    Attributes:
        count: How many times the replica has diverged.
        notify_at_ms: When to notify the primary, or None if it has been notified.
        awaits_resync: Whether the primary has not started a new snapshot yet.
    """

    times: int = 0
    tell_at_ms: int | None = None
    is_open: bool = True


class Replicas:
    """The replicas that this node stores as a backup of other primaries."""

    def __init__(self, shards: Shards, limits: Limits, outbox: Outbox) -> None:
        self._shards = shards
        self._limits = limits
        self._outbox = outbox
        self._agenda = outbox.pending_work
        self._copies: dict[ShardId, Replica] = {}
        self._owed: dict[ShardId, None] = {}  # the shards whose primary must get an ack
        self._misfits: dict[ShardId, _Misfit] = {}
        self.keeps_entries = False  # if true, an ack covers only entries that are in the journal
        self._disk_is_full = self._journal_is_late = False
        self._leaves = False
        self._valid_header: Header | None = None  # the last validated header, which the next `Put` probably shares

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._copies

    def __iter__(self) -> Iterator[tuple[ShardId, Replica]]:
        return iter(self._copies.items())

    def get(self, shard_id: ShardId) -> Replica | None:
        """Return the replica of a shard if it is in sync, and None otherwise."""
        replica = self._copies.get(shard_id)
        return replica if replica is not None and replica.is_whole else None

    def leave(self) -> None:
        """Notify the primaries of all replicas that this node is about to leave."""
        self._leaves = True
        self._owe_all()

    def _owe(self, shard_id: ShardId) -> None:
        """Mark a shard as needing an ack, which `process_pending` will send."""
        self._owed[shard_id] = None
        self._agenda.acks = True

    def _owe_all(self) -> None:
        for shard_id, replica in self._copies.items():
            if replica.is_whole:
                self._owe(shard_id)

    def are_needed(self, roster: MemberList) -> bool:
        """Return whether a primary that is still a member depends on a replica on this node."""
        return any(not replica.is_spare and shard_id.primary in roster for shard_id, replica in self._copies.items())

    @property
    def disk_is_full(self) -> bool:
        """Whether the journal cannot be written because the disk is full."""
        return self._disk_is_full

    @disk_is_full.setter
    def disk_is_full(self, is_full: bool) -> None:
        self._disk_is_full = is_full
        self._owe_all()

    @property
    def journal_is_late(self) -> bool:
        """Whether the journal has fallen so far behind that acks no longer wait for it."""
        return self._journal_is_late

    @journal_is_late.setter
    def journal_is_late(self, is_late: bool) -> None:
        self._journal_is_late = is_late
        self._owe_all()

    def keep_no_more(self) -> None:
        """Stop journaling the replicas, and discard the data that was not written yet."""
        self.keeps_entries = False
        for replica in self._copies.values():
            replica.pieces, replica.kept_entries = [], []
        self.journal_is_late = False

    @property
    def _says_memory(self) -> bool:
        """Whether acks cover entries that are only in memory, so that this node's disk cannot block other nodes."""
        return self._disk_is_full or self._journal_is_late or not self.keeps_entries

    def full(self) -> int:
        """Return the percentage of this node's job limits that its shards and replicas use. A full disk is 100."""
        if self._disk_is_full:
            return 100
        # The jobs of a frozen replica are being imported into a local shard, so do not count them twice.
        copies = (replica.shard for replica in self._copies.values() if not replica.is_still)
        kept = [*(log.shard for log in self._shards), *copies]
        jobs, size = sum(map(len, kept)), sum(it.bytes for it in kept)
        return max(100 * jobs // self._limits.jobs_max, 100 * size // self._limits.jobs_max_bytes)

    def _changing(self, shard_id: ShardId) -> Replica | None:
        replica = self._copies.get(shard_id)
        return None if replica is None or replica.is_still else replica

    def of(self, home: Incarnation) -> list[ShardId]:
        """Return the shards of `primary` for which this node has a replica."""
        return [shard_id for shard_id in self._copies if shard_id.primary == home]

    def drop(self, shard_id: ShardId) -> None:
        """Delete the replica of a shard, if there is one."""
        self._copies.pop(shard_id, None)
        self._owed.pop(shard_id, None)

    def on_follow(self, sender: Incarnation, message: StartReplica, now_ms: int) -> None:
        shard_id = message.shard_id
        if shard_id.primary != sender:
            return
        if not are_valid_numbers(message.last_index, message.at_ms, shard_id.term):
            raise ValueError("invalid index, timestamp or term for a replica")
        others = [it for it in self.of(sender) if it != shard_id]
        if len(others) >= COPIES_MAX_COUNT:
            self.drop(others[0])
        if shard_id in self._misfits:
            self._misfits[shard_id].is_open = False
        self._owed.pop(shard_id, None)  # a pending ack would report that there is no replica
        shard = Shard(shard_id.name, sender, 0, self._limits, can_dispatch=False)
        self._copies[shard_id] = Replica(shard, message.last_index, now_ms - message.at_ms)

    def on_copied(self, sender: Incarnation, message: SnapshotChunk, now_ms: int) -> None:
        replica = self._changing(message.shard_id)
        if replica is None or message.shard_id.primary != sender:
            return
        try:
            self._take_in(replica, message)
        except Exception as error:  # no message from a primary may crash this node
            self._drop_misfit(sender, message, error, now_ms)

    def _drop_misfit(
        self, sender: Incarnation, message: SnapshotChunk | AppendEntries, error: Exception, now_ms: int
    ) -> None:
        self.drop(message.shard_id)
        self._agenda.cluster = True
        self._outbox.emit(misbehavior_event(sender, message, error))
        misfit = self._misfits.setdefault(message.shard_id, _Misfit())
        misfit.tell_at_ms = now_ms + min(MISFIT_MAX_MS, MISFIT_MS << min(misfit.times, 20))
        misfit.times, misfit.is_open = misfit.times + 1, True

    def _take_in(self, replica: Replica, message: SnapshotChunk) -> None:
        if not is_valid_chunk(message.chunk):
            raise ValueError("invalid snapshot chunk")
        if replica.is_whole:
            replica.shard.results.merge(message.chunk.results, message.chunk.keyed_ids, message.chunk.tombstones)
        else:
            replica.shard.epoch = max(replica.shard.epoch, message.chunk.epoch)
            replica.shard.import_chunk(message.chunk)
            if message.last:
                replica.is_whole = True
                replica.shard.last_index = replica.number
        replica.is_complete = not message.more
        if self.keeps_entries:
            replica.pieces.append(message.chunk)
        if replica.is_whole and (self._journal_is_late or not self.keeps_entries):
            self._owe(message.shard_id)

    def on_entries(self, sender: Incarnation, message: AppendEntries, now_ms: int) -> None:
        if message.shard_id.primary != sender:
            return
        replica = self._changing(message.shard_id)
        if replica is None and ((misfit := self._misfits.get(message.shard_id)) is None or not misfit.is_open):
            self._owe(message.shard_id)  # report the missing replica, or the primary would wait for acks for ever
        if replica is None or not replica.is_whole:
            return
        try:
            self._apply(replica, message)
        except Exception as error:  # no message from a primary may crash this node
            self._drop_misfit(sender, message, error, now_ms)

    def _apply(self, replica: Replica, message: AppendEntries) -> None:
        if message.first_index != replica.number + 1:
            raise ValueError(f"entries start at index {message.first_index}, but the last index is {replica.number}")
        for entry in message.entries:
            is_seen = type(entry) is Put and entry.header is self._valid_header
            if not (is_seen or is_valid_entry(entry)):
                raise ValueError(f"invalid {type(entry).__name__} entry")
            if type(entry) is Put:
                self._valid_header = entry.header
            replica.shard.apply(entry)
        replica.shard.finished.clear()
        replica.number += len(message.entries)
        if self.keeps_entries:
            replica.kept_entries += message.entries
            self._agenda.journal = True
        if self._says_memory:
            self._owe(message.shard_id)

    def put(self, shard_id: ShardId, replica: Replica) -> None:
        """Add a replica that was recovered from the journal."""
        self._copies[shard_id] = replica

    def on_written(self, replica: Replica, number: int) -> None:
        """Record that the journal has `replica` up to entry `index`, and schedule an ack."""
        replica.written = number
        for shard_id, kept in self._copies.items():
            if kept is replica:
                self._owe(shard_id)
                break

    def receipt_reaches(self, shard_id: ShardId, number: int) -> bool:
        """Return whether this node's ack for a shard covers entry `index`, which has already arrived.

        Also return True if no such ack will ever be sent, for example because the replica was dropped.
        """
        replica = self._changing(shard_id) if self.keeps_entries else None
        if replica is None or not replica.is_whole or self._says_memory:
            return True
        return replica.written >= min(number, replica.number)

    def on_followers(self, sender: Incarnation, message: BackupList) -> None:
        replica = self._copies.get(message.shard_id)
        if replica is not None and message.shard_id.primary == sender:
            replica.followers, replica.is_spare = message.backups, message.is_spare

    def on_unfollow(self, sender: Incarnation, message: DropReplica) -> None:
        if message.shard_id.primary == sender:
            self.drop(message.shard_id)

    def settle(self) -> None:
        """Send the pending acks."""
        for shard_id in self._owed:
            replica = self._changing(shard_id)
            if replica is None:
                number = NO_REPLICA
            elif self._says_memory:
                number = replica.number
            elif replica.written >= 0:
                number = replica.written
            else:
                continue
            self._outbox.send_reliable(shard_id.primary, ReplicaAck(shard_id, number, self._leaves))
        self._owed = {}
        self._agenda.acks = False

    def check(self) -> None:
        """Check that pending acks are flagged as pending work.

        Raises:
            Bug: An ack is pending but would never be sent.
        """
        if self._owed and not self._agenda.acks:
            raise Bug("acks are pending but not flagged as pending work")

    def forget(self, roster: MemberList, now_ms: int) -> None:
        """Expire the stored results of each replica by its primary's clock, and report diverged replicas."""
        for shard_id, misfit in list(self._misfits.items()):
            if shard_id.primary not in roster:
                del self._misfits[shard_id]
            elif misfit.tell_at_ms is not None and now_ms >= misfit.tell_at_ms:
                misfit.tell_at_ms = None
                self._outbox.send_reliable(shard_id.primary, ReplicaAck(shard_id, NO_REPLICA, self._leaves))
        for shard_id, replica in self._copies.items():
            if replica.is_still:
                continue
            behind_ms = roster.clock_offset_ms(shard_id.primary)
            replica.shard.results.expire(now_ms - (replica.behind_ms if behind_ms is None else behind_ms))

    def reach(self, shard_id: ShardId) -> ReplicaPosition:
        """Return how far this node's replica of a shard reaches, as the message used to choose a new primary."""
        replica = self.get(shard_id)
        return (
            ReplicaPosition(shard_id, 0)
            if replica is None
            else ReplicaPosition(shard_id, replica.number + 1, replica.is_complete)
        )
