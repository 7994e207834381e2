"""Replication as seen by a backup: this node stores replicas of the shards of other primaries.

A primary first sends a snapshot of its shard in chunks, and then sends every new log entry. A replica is *in sync* once
the last snapshot chunk has arrived. The backup sends at most one acknowledgement per shard in each loop iteration. An
acknowledgement also covers all earlier entries.

If a shard has many stored job results, the primary sends them after the snapshot. A failover prefers a replica that has
received all results, if the replicas are otherwise equally up to date.

If the backup cannot apply a message from the primary, the replica has *diverged*. The backup then drops the replica,
and the primary sends a new snapshot.

`primary.py` implements the primary's side.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import field

from zhero._model.rules.codec import IdReader
from zhero._model.rules.validation import are_valid_numbers, is_valid_chunk, is_valid_entry, misbehavior_event
from zhero._model.schema.entries import Entry, Put
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import (
    NO_REPLICA,
    AppendEntries,
    BackupList,
    ReplicaAck,
    ReplicaPosition,
    SnapshotChunk,
    StartReplica,
)
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import Header
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..shard.apply.moves import import_chunk
from ..shard.intake_records import absorb_records
from ..shard.lineage import intake_log_id
from ..shard.shard import Shard
from .log import LocalShards
from .roles import BackupRole, checked_transition
from .unreplicated import WitnessedRecords

# A primary has at most two shards. Any further replicas belong to older versions of those two shards.
REPLICAS_MAX_COUNT = 8
"""Maximum number of replicas that a node keeps for one primary. The oldest is dropped first."""
# Without this delay, a primary would send snapshots continuously to a backup that cannot apply them.
RESYNC_DELAY_MS = 250
RESYNC_DELAY_MAX_MS = 60_000
"""The maximum delay before a backup requests a new snapshot to replace an inconsistent replica.

The delay starts at `RESYNC_DELAY_MS`, and doubles each time that the replica becomes inconsistent again.
"""
_READ_ONLY_ROLES = (BackupRole.IMPORTING, BackupRole.OFFERED)
"""The roles in which a replica is being read into a local shard, and must not change."""


@dataclass(slots=True)
class Replica:
    """This node's copy of another primary's shard.

    Attributes:
        last_index: The index of the last entry that was applied.
        clock_offset_ms: This node's clock minus the primary's, plus the latency of the first message.
        role: What this node does with the replica. Change it only with `become`.
        has_all_results: Whether all stored results have arrived as well.
        has_missed_entries: Whether entries have arrived while the replica was read-only.
        is_spare: Whether the primary no longer needs this replica.
        may_be_outdated: Whether the primary may have continued without this backup, which was down or declared dead.
        is_outdated: Whether this node stopped gracefully while another node continued or kept the shard.
        backups: The members that have an in-sync replica of the shard.
        better_backup: A member that has described a better replica of the shard, and therefore reports its jobs.
        journaled_index: The index of the last entry in this node's journal, or -1.
        unjournaled_chunks: The chunks that have not been passed to the journal yet.
        unjournaled_entries: The entries that have not been passed to the journal yet.
        witnessed: The records that this node has stored as the shard's witness, and that the replica lacks.
        has_absorbed: Whether the replica has the jobs of such records, so that no further entry may be applied.
    """

    shard: Shard
    last_index: int
    clock_offset_ms: int
    role: BackupRole = BackupRole.LOADING
    has_all_results: bool = True
    is_spare: bool = False
    may_be_outdated: bool = False
    is_outdated: bool = False
    backups: list[Incarnation] = field(default_factory=list[Incarnation])
    better_backup: Incarnation | None = None
    has_missed_entries: bool = False
    journaled_index: int = -1
    unjournaled_chunks: list[Chunk] = field(default_factory=list[Chunk])
    unjournaled_entries: list[Entry] = field(default_factory=list[Entry])
    witnessed: WitnessedRecords = field(default_factory=WitnessedRecords)
    has_absorbed: bool = False

    def become(self, role: BackupRole) -> None:
        """Change this node's role for the replica. Raise `Bug` if the change is not legal."""
        self.role = checked_transition(self.role, role, (self.shard.name, self.shard.primary))
        if self.witnessed and self.role in (BackupRole.ELECTING, BackupRole.FROZEN):  # The entries may never arrive.
            records, self.witnessed = self.witnessed.records, WitnessedRecords()
            self.absorb(records)

    def absorb(self, records: list[Put]) -> None:
        """Add the jobs of witnessed records to a replica that no longer follows its primary."""
        if puts := absorb_records(self.shard, records):
            self.has_absorbed = True
            # After a chunk, the journal stores the state of the changed jobs. Stored entries would take log indexes.
            self.unjournaled_chunks.append(Chunk())
            self.unjournaled_entries += puts

    def intake_position(self, shard_id: ShardId) -> int:
        """Return the position up to which the replica includes the intake of its shard, which has this id."""
        return self.shard.lineage.known.get(intake_log_id(shard_id), 0)

    @property
    def is_read_only(self) -> bool:
        """Whether the messages of the primary must not change the replica."""
        return self.role in _READ_ONLY_ROLES or self.has_absorbed

    @property
    def is_in_sync(self) -> bool:
        """Whether all chunks of the snapshot have arrived."""
        return self.role is not BackupRole.LOADING

    @property
    def is_orphaned(self) -> bool:
        """Whether the primary is gone or blocked, so that a takeover is expected or in progress."""
        return self.role not in (BackupRole.LOADING, BackupRole.FOLLOWING, BackupRole.OFFERED, BackupRole.FROZEN)

    @property
    def is_complete(self) -> bool:
        """Whether the replica has all its jobs: its snapshot has arrived, and no merge has taken jobs out of it."""
        return self.role not in (BackupRole.LOADING, BackupRole.IMPORTING)

    @property
    def is_damaged(self) -> bool:
        """Whether the replica comes from a damaged journal, so that it has contents but can claim no log entry."""
        return not (self.last_index or self.shard.is_blank)


@dataclass(slots=True)
class _Divergence:
    """The retry state of a replica that was dropped because a message from its primary could not be applied.

    Attributes:
        count: How many times the replica has diverged.
        notify_at_ms: When to notify the primary, or None if it has been notified.
        awaits_resync: Whether the primary has not started a new snapshot yet.
    """

    count: int = 0
    notify_at_ms: int | None = None
    awaits_resync: bool = True


class Replicas:
    """The replicas that this node stores as a backup of other primaries."""

    def __init__(
        self, shards: LocalShards, limits: Limits, effects: EffectBuffer, id_reader: IdReader | None = None
    ) -> None:
        self._shards = shards
        self._id_reader = id_reader
        self._limits = limits
        self._effects = effects
        self._pending_work = effects.pending_work
        self._replicas: dict[ShardId, Replica] = {}
        self._pending_acks: dict[ShardId, None] = {}  # the shards whose primary must get an ack
        self._divergences: dict[ShardId, _Divergence] = {}
        self.has_journal = False  # if true, an ack covers only entries that are in the journal
        self._has_disk_fault = False
        self._is_leaving = False
        self._valid_header: Header | None = None  # the last validated header, which the next `Put` probably shares

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._replicas

    def __iter__(self) -> Iterator[tuple[ShardId, Replica]]:
        return iter(self._replicas.items())

    def get(self, shard_id: ShardId) -> Replica | None:
        """Return the replica of a shard if it is in sync, and None otherwise."""
        replica = self._replicas.get(shard_id)
        return replica if replica is not None and replica.is_in_sync else None

    def leave(self) -> None:
        """Notify each primary for which this node is a backup that this node is about to leave the cluster."""
        self._is_leaving = True
        self._schedule_all_acks()

    def _schedule_ack(self, shard_id: ShardId) -> None:
        """Record that the primary of a shard must get an acknowledgement. `process_pending` sends it."""
        self._pending_acks[shard_id] = None
        self._pending_work.acks = True

    def _schedule_all_acks(self) -> None:
        for shard_id, replica in self._replicas.items():
            if replica.is_in_sync:
                self._schedule_ack(shard_id)

    def are_needed(self, member_list: MemberList) -> bool:
        """Return whether any primary in the cluster still needs a replica that this node stores."""
        return any(
            not replica.is_spare and shard_id.primary in member_list for shard_id, replica in self._replicas.items()
        )

    @property
    def has_disk_fault(self) -> bool:
        """Whether the journal takes no new jobs, because its disk is full or has failed."""
        return self._has_disk_fault

    @has_disk_fault.setter
    def has_disk_fault(self, has_fault: bool) -> None:
        self._has_disk_fault = has_fault
        self._schedule_all_acks()

    @property
    def _acks_from_memory(self) -> bool:
        """Whether this node acknowledges log entries that are only in memory.

        This is the case without a journal, and also during a disk fault, so that the disk cannot block other nodes.
        """
        return self._has_disk_fault or not self.has_journal

    def full_percent(self) -> int:
        """Return how full this node's job storage is, in percent, counting both its own shards and its replicas.

        During a disk fault, return 100.
        """
        return 100 if self._has_disk_fault else self.memory_percent()

    def memory_percent(self) -> int:
        """Return `full_percent` without regard to the disk."""
        shards = self._stored_shards()
        return self._percent(sum(shard.kept_count for shard in shards), sum(shard.kept_bytes for shard in shards))

    def failed_percent(self) -> int:
        """Return how much of this node's job storage the failed jobs of its shards and replicas use, in percent."""
        shards = self._stored_shards()
        return self._percent(sum(len(it.dead) for it in shards), sum(it.endings.dead_bytes for it in shards))

    def _stored_shards(self) -> list[Shard]:
        # Do not count the jobs twice that are moving to a local shard, or to the replica of their next primary.
        moving = (*_READ_ONLY_ROLES, BackupRole.FROZEN)
        replicas = (replica.shard for replica in self._replicas.values() if replica.role not in moving)
        return [*(log.shard for log in self._shards), *replicas]

    def _percent(self, count: int, size_bytes: int) -> int:
        return max(100 * count // self._limits.jobs_max, 100 * size_bytes // self._limits.jobs_max_bytes)

    def _get_mutable(self, shard_id: ShardId) -> Replica | None:
        replica = self._replicas.get(shard_id)
        return None if replica is None or replica.is_read_only else replica

    def shards_of(self, primary: Incarnation) -> list[ShardId]:
        """Return the shards of `primary` for which this node has a replica."""
        return [shard_id for shard_id in self._replicas if shard_id.primary == primary]

    def frozen(self) -> list[tuple[ShardId, Replica]]:
        return [item for item in self._replicas.items() if item[1].role is BackupRole.FROZEN]

    def freeze(self, shard_id: ShardId) -> None:
        """Leave a replica to the drop rule (see `failover/join.py`). An incomplete snapshot is of no use."""
        if (replica := self.get(shard_id)) is None:
            self.drop(shard_id)
        else:
            replica.become(BackupRole.FROZEN)

    def drop(self, shard_id: ShardId) -> None:
        """Delete the replica of a shard. Only its live primary and the drop rule can know that this is safe."""
        self._replicas.pop(shard_id, None)
        self._pending_acks.pop(shard_id, None)

    def handle_start_replica(self, sender: Incarnation, message: StartReplica, now_ms: int) -> None:
        shard_id = message.shard_id
        if not are_valid_numbers(message.last_index, message.at_ms, shard_id.term):
            raise ValueError("the primary started a replica with an out-of-range log index, timestamp or term")
        others = [other for other in self.shards_of(sender) if other != shard_id]
        if len(others) >= REPLICAS_MAX_COUNT:
            self.drop(others[0])
        if shard_id in self._divergences:
            self._divergences[shard_id].awaits_resync = False
        self._pending_acks.pop(shard_id, None)  # a pending ack would report that there is no replica
        shard = Shard(shard_id.name, sender, 0, self._limits, self._id_reader, can_dispatch=False)
        self._replicas[shard_id] = Replica(shard, message.last_index, now_ms - message.at_ms)

    def handle_snapshot_chunk(self, sender: Incarnation, message: SnapshotChunk, now_ms: int) -> None:
        replica = self._get_mutable(message.shard_id)
        if replica is None:
            return
        try:
            self._apply_chunk(replica, message)
        except Exception as error:  # no message from a primary may crash this node
            self._drop_diverged(sender, message, error, now_ms)

    def _drop_diverged(
        self, sender: Incarnation, message: SnapshotChunk | AppendEntries, error: Exception, now_ms: int
    ) -> None:
        self.drop(message.shard_id)
        self._pending_work.cluster = True
        self._effects.emit(misbehavior_event(sender, message, error))
        divergence = self._divergences.setdefault(message.shard_id, _Divergence())
        divergence.notify_at_ms = now_ms + min(RESYNC_DELAY_MAX_MS, RESYNC_DELAY_MS << min(divergence.count, 20))
        divergence.count, divergence.awaits_resync = divergence.count + 1, True

    def _apply_chunk(self, replica: Replica, message: SnapshotChunk) -> None:
        if not is_valid_chunk(message.chunk):
            raise ValueError("the primary sent an invalid snapshot chunk")
        if replica.is_in_sync:
            replica.shard.results.merge(message.chunk)
        else:
            import_chunk(replica.shard, message.chunk)
            if message.last:
                replica.become(BackupRole.FOLLOWING)
                replica.shard.last_index = replica.last_index
        replica.has_all_results = not message.more
        if self.has_journal:
            replica.unjournaled_chunks.append(message.chunk)
        if replica.is_in_sync and not self.has_journal:
            self._schedule_ack(message.shard_id)

    def handle_append_entries(self, sender: Incarnation, message: AppendEntries, now_ms: int) -> None:
        replica = self._get_mutable(message.shard_id)
        if replica is None and message.shard_id in self._replicas:
            self._replicas[message.shard_id].has_missed_entries = True
        if replica is None and (
            (divergence := self._divergences.get(message.shard_id)) is None or not divergence.awaits_resync
        ):
            # Report the missing replica, or the primary would wait for acks for ever.
            self._schedule_ack(message.shard_id)
        if replica is None or replica.role is BackupRole.LOADING:
            return
        try:
            self._apply_entries(replica, message)
        except Exception as error:  # no message from a primary may crash this node
            self._drop_diverged(sender, message, error, now_ms)

    def _apply_entries(self, replica: Replica, message: AppendEntries) -> None:
        if message.first_index != replica.last_index + 1:
            raise ValueError(
                f"the primary sent log entries from index {message.first_index}, "
                f"but the replica ends at index {replica.last_index}"
            )
        for entry in message.entries:
            is_validated = type(entry) is Put and entry.header is self._valid_header and entry.columns is None
            if not (is_validated or is_valid_entry(entry)):
                raise ValueError(f"invalid {type(entry).__name__} entry")
            if type(entry) is Put:
                self._valid_header = entry.header
            replica.shard.apply(entry)
        replica.shard.endings.finished.clear()
        self._pending_work.cluster |= replica.shard.has_erased
        replica.last_index += len(message.entries)
        if replica.witnessed:
            replica.witnessed.discard_up_to(replica.intake_position(message.shard_id))
        if self.has_journal:
            replica.unjournaled_entries += message.entries
            self._pending_work.journal = True
        if self._acks_from_memory:
            self._schedule_ack(message.shard_id)

    def restore(self, shard_id: ShardId, replica: Replica) -> None:
        """Add a replica that was recovered from the journal."""
        self._replicas[shard_id] = replica

    def handle_journaled(self, replica: Replica, index: int) -> None:
        """Record that the journal has stored `replica` up to log entry `index`, and schedule an ack to the primary."""
        replica.journaled_index = index
        for shard_id, candidate in self._replicas.items():
            if candidate is replica:
                self._schedule_ack(shard_id)
                if index == replica.last_index:
                    witnessed = replica.witnessed
                    witnessed.stored_position = max(witnessed.stored_position, replica.intake_position(shard_id))

    def is_acked(self, shard_id: ShardId, index: int) -> bool:
        """Return whether this backup may acknowledge log entry `index` of a shard.

        The result is False only while the backup is waiting for its journal to store the entry.
        """
        replica = self._replicas.get(shard_id)
        if replica is None or not replica.is_in_sync or replica.role in _READ_ONLY_ROLES or self._acks_from_memory:
            # There is nothing to wait for, for example because the replica was dropped.
            return True
        return replica.journaled_index >= min(index, replica.last_index)

    def handle_backup_list(self, sender: Incarnation, message: BackupList) -> None:
        replica = self._replicas.get(message.shard_id)
        if replica is not None:
            replica.backups, replica.is_spare = message.backups, message.is_spare

    def process_pending(self) -> None:
        """Send the pending acknowledgements of log entries to the primaries."""
        for shard_id in self._pending_acks:
            # A read-only replica still counts. Otherwise a primary that hands its shard off would send it all again.
            replica = self._replicas.get(shard_id)
            if replica is None or (replica.has_missed_entries and replica.is_read_only):
                last_index = NO_REPLICA
            elif self._acks_from_memory:
                last_index = replica.last_index
            elif replica.journaled_index >= 0:
                last_index = replica.journaled_index
            else:
                continue
            self._effects.send_reliable(shard_id.primary, ReplicaAck(shard_id, last_index, self._is_leaving))
        self._pending_acks = {}
        self._pending_work.acks = False

    def check(self) -> None:
        """Check that the engine's `acks` flag is set if an acknowledgement is waiting to be sent.

        Raises:
            Bug: An ack is pending but would never be sent.
        """
        if self._pending_acks and not self._pending_work.acks:
            raise Bug("acknowledgements are waiting to be sent, but `pending_work.acks` is not set")

    def expire(self, member_list: MemberList, now_ms: int) -> None:
        """Do the periodic maintenance of this node's replicas.

        This removes the expired job results from each replica. It also requests new snapshots for replicas that were
        dropped as inconsistent, once their retry delay has passed.
        """
        for shard_id, divergence in list(self._divergences.items()):
            if shard_id.primary not in member_list:
                del self._divergences[shard_id]
            elif divergence.notify_at_ms is not None and now_ms >= divergence.notify_at_ms:
                divergence.notify_at_ms = None
                self._effects.send_reliable(shard_id.primary, ReplicaAck(shard_id, NO_REPLICA, self._is_leaving))
        for shard_id, replica in self._replicas.items():
            if replica.role in _READ_ONLY_ROLES:
                continue
            # Results expire according to the clock of the replica's primary.
            clock_offset_ms = member_list.clock_offset_ms(shard_id.primary)
            replica.shard.results.expire(
                now_ms - (replica.clock_offset_ms if clock_offset_ms is None else clock_offset_ms)
            )

    def position_of(self, shard_id: ShardId) -> ReplicaPosition:
        """Return a message with the log position of this node's replica of a shard.

        The backups compare these messages to choose the shard's next primary.
        """
        replica = self.get(shard_id)
        return (
            ReplicaPosition(shard_id, 0)
            if replica is None
            else ReplicaPosition(shard_id, replica.last_index + 1, replica.has_all_results)
        )
