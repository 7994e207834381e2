"""Recovery from the journal after a restart.

The node rebuilds each shard and each replica from the journal. Jobs that the old process was running count as
interrupted.

Another member might have taken over the node's shards while the node was down. The node therefore does not
serve or change the restored shards yet. Recovery continues in three steps:

1. The node waits for its former peers, for at most `solo_after`. The wait ends early if a member is about to take over
   one of the shards. A node with `join` that is still alone waits at least as long as it would wait for silent seeds,
   because a DNS answer may not list the peers yet.
2. The node asks the members whether they have taken over its shards (see `failover/rejoin.py`).
3. If a shard has a new primary, the node sends its restored state to that primary. Otherwise the node serves the shard
   again.

A node that had no peers serves its shards immediately.

A restored replica is frozen if another node continues its shard (see `failover/join.py`). If the primary
does not come back, the shard's backups start a normal failover.

If the journal is damaged, the node starts with a new node id. It treats all restored data as replicas with log index 0.
A failover prefers the replica with the highest index, so an undamaged replica on another member wins. The jobs that
only the damaged journal has are held (see `failover/hold_rules.py`).
"""

from dataclasses import dataclass, replace

from zhero._model.rules.codec import IdReader
from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    Done,
    Due,
    Entry,
    HoldEnded,
    Imported,
    Moved,
    Orphaned,
    Put,
    Revived,
    ScheduleAdvanced,
    TransferStarted,
    Unassigned,
    VersionedEntry,
)
from zhero._model.schema.events import Recovered
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import JournalContents, StoredSegment
from zhero._model.schema.limits import NUMBER_MAX, Limits
from zhero._model.schema.members import NO_TERM, ShardId
from zhero._model.schema.timestamps import GENERATION
from zhero._model.schema.values import JobState
from zhero._system.errors import Bug

from ..calls.absence import Absence
from ..calls.intake import Intake
from ..effects.buffer import EffectBuffer
from ..failover.awaited_journals import AwaitedJournals
from ..failover.gate import Gate
from ..failover.owner import Ownership
from ..failover.query_replies import QueryResponder
from ..failover.rejoin import Rejoin
from ..failover.takeover import Takeover
from ..journal.intake import unread_records
from ..journal.writer import JournalWriter
from ..membership.departures import Departures
from ..membership.founding import Founding
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..replication.backup import Replica, Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import BackupRole, Role
from ..shard.apply.moves import import_chunk
from ..shard.lineage import INDEX_BITS, INDEX_MASK, UNCLAIMED, log_id_of
from ..shard.shard import Shard
from ..shard.snapshot import export_all
from ..shard.transitions import TRANSITIONS

_BATCH_ENTRIES = (Adopted, Assigned, Done, HoldEnded, Due, Moved, Orphaned, TransferStarted, Unassigned)


@dataclass(eq=False, repr=False)
class Recovery:
    """Restores this node's shards and replicas from its journal after a restart.

    The memory use of this component is proportional to the number of shards in the journal.
    """

    _member_list: MemberList
    _founding: Founding
    _departures: Departures
    _majority: Majority
    _shards: LocalShards
    _replicas: Replicas
    _ownership: Ownership
    _gate: Gate
    _rejoin: Rejoin
    _responder: QueryResponder
    _takeover: Takeover
    _awaited_journals: AwaitedJournals
    _journal: JournalWriter
    _limits: Limits
    _effects: EffectBuffer
    _absence: Absence
    _intake: Intake
    _id_reader: IdReader | None

    def __post_init__(self) -> None:
        self._former_peers: dict[NodeId, int] = {}  # The other members when this node stopped, and their boot times.
        self._was_final = False
        self._joined_at_ms: int | None = None
        self._met_member_at_ms: int | None = None
        self._waiting_replicas: list[ShardId] = []

    def restore(self, contents: JournalContents, shards: list[Shard] | None = None) -> None:
        """Rebuild all shards and replicas from the journal.

        No job is assigned until the node has checked that no other member has taken the shards over.

        Args:
            shards: The result of `rebuild_shards`, if the caller has already computed it.
        """
        unread: list[Put] = []
        shards = shards or rebuild_shards(contents, self._limits, self._id_reader)
        for segment, shard in zip(contents.segments, shards, strict=True):
            if segment.is_replica:
                replica = Replica(shard, shard.last_index, segment.behind_ms, BackupRole.RECOVERED)
                replica.is_outdated = segment.shard_id in contents.metadata.outdated
                replica.journaled_index = shard.last_index
                self._replicas.restore(segment.shard_id, replica)
                if segment.is_damaged:
                    # The replica is not stored in any segment yet.
                    replica.unjournaled_chunks = list(export_all(shard))
                else:
                    self._journal.attach(replica, segment)
                    replica.absorb(unread_records(contents, segment))
                self._waiting_replicas.append(segment.shard_id)
                continue
            shard.epoch += contents.undone_restarts * GENERATION  # Their fencing tokens must not occur again.
            log = ShardLog(shard, segment.shard_id.term, Role.RECOVERED)
            log.primary = segment.shard_id.primary
            log.is_outdated = segment.shard_id in contents.metadata.outdated
            self._shards.activate(log)
            self._journal.attach(log, segment)
            unread += unread_records(contents, segment)
        self._intake.restore(self._shards.own, unread)
        self._former_peers = self._responder.former_peers = contents.metadata.peers
        self._was_final = contents.metadata.is_final and not contents.undone_restarts
        self._shards.handed_off.restore(contents.metadata.handed_off, contents.metadata.forgotten_handoffs)
        self._journal.previous_metadata = contents.metadata
        self._journal.final_reports = contents.metadata.final_reports
        self._departures.restored = contents.metadata.final_reports
        # A recovery node joins a cluster that has its quorum, and the members in its journal may be long gone.
        if not self._member_list.local.info.is_recovery_node:
            self._majority.voters.restore(contents.metadata.voters)
        delayed = contents.metadata.delayed
        owned_here = any(item.shard_id.name == "delayed" and not item.is_replica for item in contents.segments)
        if delayed is not None and not owned_here and self._former_peers:
            self._ownership.awaits_previous_owner = True
        if contents.segments:
            self._effects.emit(Recovered(sum([len(log.shard) for log in self._shards]), len(self._waiting_replicas)))

    @property
    def is_idle(self) -> bool:
        """Whether recovery is complete: no recovered shard or replica waits for another member."""
        return not self._is_waiting

    def process_pending(self, now_ms: int) -> None:
        """Continue recovery once all former peers are back, or the wait for them has timed out."""
        if not self._is_waiting:
            self._journal.previous_metadata = None
            return
        if not self._member_list.local.join_number:
            return
        self._absence.expect_former_peers(now_ms)
        if self._joined_at_ms is None:
            self._joined_at_ms = now_ms
        nodes = {member.incarnation.node for member in self._member_list.others}
        if nodes and self._met_member_at_ms is None:
            self._met_member_at_ms = now_ms
        has_timed_out = now_ms >= self._wait_end_ms(self._joined_at_ms)
        # The gate asks only members, but a node that is about to join may have newer state too.
        have_joined = nodes.issuperset([*self._former_peers, *self._founding.starting_nodes.values()])
        if has_timed_out or have_joined or self._responder.is_awaited:
            self._gate.absent.update(node for node in self._former_peers if node not in nodes)
            # In a minority, wait: the majority may have taken the shards over.
            if self._shards.has_role(Role.RECOVERED) and self._majority.has_lease:
                endpoints = {member.info.endpoint for member in self._member_list.others}
                # Where the journals are shared, every peer that could return has done so during the wait.
                may_return = not self._awaited_journals.are_shared
                may_return = may_return or self._founding.may_have_hidden_peer(endpoints)
                peers = self._former_peers if may_return else {}
                self._rejoin.start_after_restart(peers, now_ms, was_final=self._was_final)
            if has_timed_out or not self._former_peers:
                self._ownership.awaits_previous_owner = False
        for shard_id in list(self._waiting_replicas):
            if self._resolve_replica(shard_id, has_timed_out=has_timed_out, now_ms=now_ms):
                self._waiting_replicas.remove(shard_id)
        if self._ownership.owner is not None:
            self._ownership.awaits_previous_owner = False

    def _wait_end_ms(self, joined_at_ms: int) -> int:
        """Return when the wait for the former peers ends."""
        wait_ms = self._limits.solo_after_ms
        search_end_ms = self._founding.timeout_at_ms
        if self._met_member_at_ms is not None:
            search_end_ms = min(search_end_ms, self._met_member_at_ms + wait_ms)
        return max(joined_at_ms + wait_ms, search_end_ms)

    def _resolve_replica(self, shard_id: ShardId, *, has_timed_out: bool, now_ms: int) -> bool:
        """Decide what to do with a replica that was restored from the journal.

        If the replica's primary is alive, freeze the replica. Otherwise, if `has_timed_out` is true, start a failover
        of the shard.

        Returns:
            False if the node must keep waiting for the primary to come back, and True otherwise.
        """
        replica = self._replicas.get(shard_id)
        if replica is None or replica.role is not BackupRole.RECOVERED:
            return True
        if shard_id.primary in self._member_list:
            self._takeover.freeze(shard_id, now_ms)
            return True
        if has_timed_out:
            self._takeover.start(shard_id, now_ms)
        return has_timed_out

    @property
    def _is_waiting(self) -> bool:
        return (
            self._shards.has_role(Role.RECOVERED)
            or bool(self._waiting_replicas)
            or self._ownership.awaits_previous_owner
        )

    def deadline_ms(self) -> int | None:
        """Return when the wait for the former peers ends, or None if the node is not waiting."""
        if self._joined_at_ms is None or not (self._is_waiting and self._majority.has_lease):
            return None
        return self._wait_end_ms(self._joined_at_ms)


def imported_sources(segment: StoredSegment) -> list[ShardId]:
    """Return the ids of all shards that were merged into the stored shard `segment`."""
    return [*segment.imported, *[entry.source for entry in segment.entries if isinstance(entry, Imported)]]


def rebuild_shards(contents: JournalContents, limits: Limits, id_reader: IdReader | None) -> list[Shard]:
    """Rebuild the shard of each segment. This takes long for a large journal, and any thread may do it."""
    return [rebuild_shard(segment, limits, id_reader) for segment in contents.segments]


def rebuild_shard(segment: StoredSegment, limits: Limits, id_reader: IdReader | None = None) -> Shard:
    """Rebuild a shard from its stored form in the journal. If the journal is damaged, skip invalid log entries."""
    shard = Shard(segment.shard_id.name, segment.primary, segment.epoch, limits, id_reader)
    import_chunk(shard, segment.contents)
    shard.epoch = segment.epoch
    shard.last_index = max(0, segment.last_index)
    shard.queue.requested_replica_counts.update(segment.backup_counts)
    for entry in segment.entries:
        if segment.is_damaged:
            _skip_to(shard, entry)
        if shard.dead:
            _repeat_evictions(shard, entry)
        try:
            shard.apply(_applicable_part(entry, shard) if segment.is_damaged else entry)
        except Bug, LookupError:
            if not segment.is_damaged:
                raise
    merged = [log_id_of(source) for source in imported_sources(segment) if source.term != NO_TERM]
    if not shard.lineage.is_full and not shard.is_blank:
        # Earlier releases list some of the merged shards only in the segment.
        unlisted = {key: UNCLAIMED for key in merged if key not in shard.lineage.known}
        shard.lineage.known = {**unlisted, **shard.lineage.known}
    if segment.is_damaged:
        shard.last_index = 0
        # A job may be missing because of the damage, and not because it has finished. So the shard claims no entry.
        # The marks of single jobs are already unclaimed, and are dropped here.
        logs = [log_id for log_id, index in shard.lineage.known.items() if index != UNCLAIMED]
        origins = [origin >> INDEX_BITS for origin in shard.lineage.origins.values()]
        shard.lineage.known = dict.fromkeys([*merged, *logs, *origins], UNCLAIMED)
        if shard.name == "delayed":  # The owner refuses to receive a recorded job again.
            transferred = shard.lineage.transferred
            transferred.origins = {job: origin for job, origin in transferred.origins.items() if job in shard}
    shard.endings.finished.clear()
    shard.moved_jobs.clear()
    return shard


def _repeat_evictions(shard: Shard, entry: Entry) -> None:
    """Remove the failed jobs whose ids an entry gives to new jobs.

    Up to 0.5.0, a shard evicted failed jobs without a log entry. A replay keeps them, unless their ids were used again.
    """
    if isinstance(entry, Put):
        jobs = [job for job, _ in entry.jobs]
    elif isinstance(entry, Imported):
        jobs = entry.chunk.jobs
    else:
        jobs = [entry.job] if isinstance(entry, ScheduleAdvanced) else []
    for job in filter(shard.dead.__contains__, jobs):
        shard.endings.remove_failed_job(job)


def _skip_to(shard: Shard, entry: Entry) -> None:
    """Give an entry of a damaged journal the position that it had, although earlier entries may be missing."""
    if isinstance(entry, Put | Revived | ScheduleAdvanced) and 0 < entry.index <= INDEX_MASK:
        # With too low an index, a copy that never had the job would claim it.
        shard.last_index = entry.index - 1
    elif isinstance(entry, VersionedEntry):
        epoch, index = entry.position
        if 0 < index <= INDEX_MASK and epoch <= NUMBER_MAX:
            # With too low a version, an older copy would undo the change.
            shard.epoch, shard.last_index = max(shard.epoch, epoch), index - 1


def _applicable_part(entry: Entry, shard: Shard) -> Entry:
    """Return the entry without the jobs for whose state in `shard` it is not valid.

    One entry can change many jobs. If damage to the journal has removed one of them, the entry must still apply to the
    others. Otherwise, a job that has finished or has moved to another shard would run again.
    """
    # A custom id may be in use again after the entry that finished its earlier job was lost.
    if isinstance(entry, Put) and entry.columns is not None:
        return entry.select([row for row, (job, _) in enumerate(entry.jobs) if job not in shard])
    if not isinstance(entry, _BATCH_ENTRIES):
        return entry
    kept = [index for index, job in enumerate(entry.jobs) if _is_valid(entry, shard.jobs.state(job))]
    jobs = [entry.jobs[index] for index in kept]
    if isinstance(entry, Done):
        return replace(entry, jobs=jobs, outcomes=[entry.outcomes[index] for index in kept])
    if isinstance(entry, Adopted):
        return replace(entry, jobs=jobs, attempts=[entry.attempts[index] for index in kept])
    return replace(entry, jobs=jobs)


def _is_valid(entry: Entry, state: JobState) -> bool:
    return TRANSITIONS.get((state, type(entry))) is not None
