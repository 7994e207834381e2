"""Replication as seen by a primary: choosing backups, and sending snapshots and log entries to the backups.

A new backup first receives a snapshot of the shard in chunks, and then receives every new log entry. Its replica is *in
sync* once the last chunk has arrived. An acknowledgement of an entry also covers all earlier entries. Entries and
acknowledgements are sent in batches, once per loop iteration.

A slow backup never reduces the number of replicas that a commit needs. Instead, the primary replaces a backup whenever
`ranking.py` prefers another member. The primary first adds the new backup, and removes the old backup when the new
backup has caught up. If a full backup cannot be replaced, the primary accepts no new jobs.

`backup.py` implements the backup's side.
"""

from collections.abc import Callable

from zhero._model.schema.entries import (
    Assigned,
    CheckpointSaved,
    Delivered,
    Done,
    Entry,
    Imported,
    MarkedFailed,
    Moved,
    Put,
    Replaced,
    RetryAt,
    Revived,
    StepCompleted,
)
from zhero._model.schema.events import Degraded
from zhero._model.schema.gossip import MemberUpdates
from zhero._model.schema.limits import FAILED_DISK_PERCENT, FULL_PERCENT, LINK_FRAME_BYTES, Limits
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.messages import (
    NO_REPLICA,
    AppendEntries,
    BackupList,
    DropReplica,
    ReplicaAck,
    SnapshotChunk,
    StartReplica,
)
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import Chunk
from zhero._model.schema.timestamps import earliest
from zhero._system.errors import Bug

from ..effects.buffer import EffectBuffer
from ..membership.majority import Majority
from ..membership.member_list import Member, MemberList
from ..membership.shutdown import Stage
from ..shard.copy_on_write import Snapshot
from ..shard.snapshot import export_results
from .log import BackupState, LocalShards, ShardLog, SnapshotTransfer
from .ranking import SILENT_MS, STALLED_MS, BackupChoice, BackupRanking, Closeness, closeness, has_other_host

DEGRADED_REPORT_MS = 30_000
"""How long jobs must have too few replicas before the node reports the problem.

The delay avoids a warning during a rolling deploy, when a node can briefly be the only member.
"""
SILENT_EXTRA_MAX_COUNT = 2
"""How many silent backups a shard may have beyond the required number before the primary stops adding backups.

If that many members seem silent, the cause is probably this node or its network.
"""
LOAD_TIMEOUT_MS = 30_000
"""How long a healthy member may take to store a snapshot while other backups commit the shard's entries."""
# Large chunks make the snapshot finish quickly. This matters because new jobs wait until it has finished.
SNAPSHOT_CHUNK_FACTOR = 4
"""The size of a snapshot chunk, as a multiple of `Limits.chunk_bytes`."""
LINK_POLL_MS = 5
"""How often the primary checks whether the connection to a backup has room for the next snapshot chunk."""


class Replicator:
    """The component that keeps each of this node's shards replicated on enough backups.

    Args:
        link_has_capacity: Returns whether the connection to a member has room for more messages.
        orphaned_count: Returns the number of jobs in this node's replicas whose primary is gone.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        majority: Majority,
        limits: Limits,
        effects: EffectBuffer,
        link_has_capacity: Callable[[Incarnation], bool],
        orphaned_count: Callable[[], int] = lambda: 0,
    ) -> None:
        self._member_list = member_list
        self._majority = majority
        self._shards = shards
        self._limits = limits
        self._effects = effects
        self._link_has_capacity = link_has_capacity
        self._orphaned_count = orphaned_count
        self._ranking = BackupRanking(member_list, limits, link_has_capacity)
        self._reported_degraded = 0
        self._degraded_since_ms: int | None = None
        self._chosen_at_ms = 0
        self._shutdown = member_list.shutdown

    def handle_ack(self, sender: Incarnation, message: ReplicaAck, now_ms: int) -> None:
        """Record how far a backup has replicated a shard, or that it has dropped its replica."""
        if message.is_leaving and (member := self._member_list.get(sender)) is not None:
            if not member.is_leaving:
                self._member_list.clear_matches()
            member.is_leaving = self._effects.pending_work.cluster = True
        log = self._shards.get(message.shard_id)
        backup = None if log is None else log.backups.get(sender)
        if log is not None and backup is not None and message.last_index == NO_REPLICA:
            # the backup has dropped its replica, for example while it considered this node dead
            del log.backups[sender]
            self._effects.pending_work.cluster = True
            self._send_backup_list(log)
            return
        if backup is not None:
            backup.awaits_chunk_ack = False
        if log is None or backup is None or not backup.acked_index < message.last_index <= log.shard.last_index:
            return
        was_in_sync = backup.acked_index >= 0
        if backup.ack_due_since_ms and 2 * (now_ms - backup.ack_due_since_ms) > SILENT_MS:
            self._ranking.record_slow_ack(sender, now_ms - backup.ack_due_since_ms, now_ms)
        backup.acked_index = message.last_index
        self._effects.pacing.record_ack(now_ms)
        backup.ack_due_since_ms = 0 if message.last_index == log.shard.last_index else now_ms
        if not was_in_sync:
            self._send_backup_list(log)

    def _send_backup_list(self, log: ShardLog) -> None:
        in_sync = [incarnation for incarnation, state in log.backups.items() if state.acked_index >= 0]
        for incarnation in in_sync:
            self._effects.send_reliable(incarnation, BackupList(log.id, in_sync, log.backups[incarnation].is_spare))

    # --- choosing backups ---------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> bool:
        """Do the pending replication work of all local shards.

        This chooses backups, sends them snapshots and log entries, and releases the jobs and replies whose log entries
        are now committed.

        Returns:
            Whether any job or reply was released, or a member that was silent can be given jobs again.
        """
        has_progressed = False
        self._chosen_at_ms = now_ms
        if self._shutdown.stage is Stage.LEFT:
            return False
        self._ranking.expire(now_ms)
        was_silent = [member for member in self._member_list.others if member.is_silent]
        for member in was_silent:
            member.is_silent = False
        for log in list(self._shards):
            if log.primary != self._member_list.local.incarnation:
                continue  # after a restart or a rejoin, this node may no longer be the primary
            self._choose_backups(log, now_ms)
            self.flush(log, now_ms)
            self._send_snapshots(log, now_ms)
            self._send_results(log)
            has_progressed = log.release_committed() or has_progressed
        return has_progressed or not all(member.is_silent for member in was_silent)

    def _choose_backups(self, log: ShardLog, now_ms: int) -> None:
        """Add the backups that the ranking has chosen, and remove the others as soon as that is safe."""
        log.chosen_replica_counts = set(log.shard.queue.requested_replica_counts)
        backups = log.backups
        gone = [incarnation for incarnation in backups if incarnation not in self._member_list]
        for incarnation in gone:
            del backups[incarnation]
        if gone:
            self._send_backup_list(log)
        peers = [member for member in self._member_list.peers if not self._is_local_recovery_node(member)]
        log.peer_count = len(peers)
        wanted = min(self._wanted_count(log), log.peer_count)
        choice = self._ranking.choose(log, peers, wanted, now_ms)
        for member in (*choice.silent, *choice.stalled):
            member.is_silent = True
        for member in choice.members if log.may_be_replicated else ():
            if member.incarnation not in backups and len(choice.silent) < wanted + SILENT_EXTRA_MAX_COUNT:
                self._add_backup(log, member.incarnation, now_ms)
        self._set_commit_rules(log, choice)
        self._remove_surplus(log, choice, now_ms)
        for incarnation in self._backups_where(log, _is_leaving):
            self._release_leaving(log, incarnation, choice)
        is_chosen = backups.keys() == {member.incarnation for member in choice.members}
        log.has_chosen_backups = is_chosen and not (choice.silent or choice.stalled)

    def _is_local_recovery_node(self, member: Member) -> bool:
        """Return whether a member runs in this process. New jobs would wait for a replica that protects nothing."""
        info, local = member.info, self._member_list.local.info
        return info.is_recovery_node and info.pid == local.pid and info.host == local.host

    def _wanted_count(self, log: ShardLog) -> int:
        return max([self._limits.backups, *log.shard.queue.requested_replica_counts])

    def _set_commit_rules(self, log: ShardLog, choice: BackupChoice) -> None:
        """Decide whose acknowledgements count, so that an additional backup cannot commit in place of a better one."""
        local, members = self._member_list.local, self._member_list.members
        stalled = [member.incarnation for member in choice.stalled]
        working = [key for key, backup in log.backups.items() if backup.acked_index >= 0 and key not in stalled]
        required = [member.incarnation for member in choice.required]
        is_complete = all(incarnation in working for incarnation in required)
        # While a replacement is loading, the backup that it replaces still sets the distance, even if it is silent.
        counted = required if is_complete else working
        furthest = min([closeness(local, members[incarnation]) for incarnation in counted], default=max(Closeness))
        for incarnation, backup in log.backups.items():
            backup.silence_ms = self._ranking.silence_ms(log, incarnation)
            backup.is_near = closeness(local, members[incarnation]) > furthest
            backup.is_remote = has_other_host(local, members[incarnation]) and not members[incarnation].is_leaving
            if incarnation in required or not is_complete:
                backup.standby_since_index = None
            elif backup.standby_since_index is None:
                backup.standby_since_index = log.last_index
        log.has_remote_backup = any(log.backups[it].is_remote for it in working if it in required)

    def _backups_where(self, log: ShardLog, predicate: Callable[[Member], bool]) -> list[Incarnation]:
        """Return those backups of a shard for which `predicate(member)` is true."""
        found: list[Incarnation] = []
        for incarnation in log.backups:  # a plain loop, because this runs for every enqueue
            member = self._member_list.get(incarnation)
            if member is not None and predicate(member):
                found.append(incarnation)
        return found

    def full_backup_name(self, log: ShardLog) -> str:
        """Return the name of a backup that has no space for more jobs and cannot be replaced by another member.

        Return an empty string if there is no such backup.
        """
        full = self._backups_where(log, _has_no_room)
        if not full or len(log.backups) - len(full) >= min(self._wanted_count(log), log.peer_count):
            return ""  # a replacement has already been added
        can_replace = any(
            member.incarnation not in log.backups and self._ranking.has_room(log, member) and not member.is_leaving
            for member in self._member_list.peers
        )
        return "" if can_replace else self._member_list.name_of(full[0])

    def _remove_surplus(self, log: ShardLog, choice: BackupChoice, now_ms: int) -> None:
        """Remove each backup that was not chosen, once the chosen backups have everything that it has committed."""
        # A silent backup stays until it replies or stalls. If it was only busy, it then needs no new snapshot.
        kept = [member.incarnation for member in (*choice.members, *choice.silent)]
        stalled = [member.incarnation for member in choice.stalled]
        for incarnation, backup in list(log.backups.items()):
            if incarnation in kept or backup.standby_since_index is None:
                continue
            holder, is_stalled = self._member_list.members[incarnation], incarnation in stalled
            if is_stalled and _may_be_loading(holder, backup, now_ms):
                continue  # A new snapshot would take just as long, so the replica would never become complete.
            # Do not give up a durable copy before the next durable copy is complete.
            is_replaced = all(
                self.has_full_replica(log, member.incarnation)
                and log.backups[member.incarnation].acked_index >= backup.standby_since_index
                for member in (choice.members if holder.info.durable_disk else choice.required)
            )
            if is_replaced and self._is_reachable(incarnation, backup, now_ms):
                del log.backups[incarnation]
                self._effects.send_reliable(incarnation, DropReplica(log.id))
                self._send_backup_list(log)
                if is_stalled:
                    self._ranking.avoid(incarnation, now_ms)

    def _is_spare(self, log: ShardLog, leaving_member: Incarnation) -> bool:
        """Return whether the backup `leaving_member` is no longer needed.

        A backup is no longer needed once enough other backups have stored all of its data.
        """
        acked_index = max(0, log.backups[leaving_member].acked_index)
        staying = [member.incarnation for member in self._member_list.peers if not member.is_leaving]
        staying_backups = [state for incarnation in staying if (state := log.backups.get(incarnation)) is not None]
        caught_up = sum(
            1
            for state in staying_backups
            if state.acked_index >= acked_index and state.result_chunks is None and not state.awaits_chunk_ack
        )
        return caught_up >= min(self._wanted_count(log), len(staying))

    def _release_leaving(self, log: ShardLog, leaving_member: Incarnation, choice: BackupChoice) -> None:
        """If a backup that is shutting down is no longer needed, notify that backup that it can leave.

        The backup keeps receiving log entries until it has left.
        """
        backup, member = log.backups[leaving_member], self._member_list.members[leaving_member]
        if member.info.durable_disk and not self._member_list.local.info.durable_disk:
            # The member's journal may become the last copy, unless another durable backup has a complete replica.
            durable = [other.incarnation for other in choice.members if other.info.durable_disk]
            if not all(self.has_full_replica(log, incarnation) for incarnation in durable):
                return
        if not backup.is_spare and self._is_spare(log, leaving_member):
            backup.is_spare = True
            self._send_backup_list(log)

    def _is_reachable(self, incarnation: Incarnation, backup: BackupState, now_ms: int) -> bool:
        """Return whether a backup is known to be reachable, even if it is slow.

        The primary may remove a backup only if it is reachable. Without `partition="majority"`, the result is always
        True.
        """
        # An unreachable backup would not receive `DropReplica`, and could use its outdated replica to take the shard
        # over.
        member = self._member_list.get(incarnation)
        has_heartbeat = member is not None and member.is_lagging and now_ms - member.last_seen_at_ms < STALLED_MS
        return has_heartbeat or self._majority.has_replied_since(incarnation, backup.ack_due_since_ms)

    def introduce_workers(self, log: ShardLog, to: Incarnation) -> None:
        """Describe the live and the dead workers of a shard to a member that may continue the shard.

        It would otherwise repeat the jobs of a live worker that it does not know, and not count the death of another.
        """
        members, assigned = self._member_list, log.shard.jobs.assigned_counts.keys() - {to}
        gone = [departed for worker, departed in members.departed.items() if worker in assigned]
        updates = [departed.as_update for departed in gone if departed.state is MemberState.DEAD]
        # Two nodes that join through different members at once learn of each other only when the lists are compared.
        if (receiver := members.get(to)) is not None and receiver.view_hash != members.view_hash:
            updates += [member.as_update for member in members.others if member.incarnation in assigned]
        if updates and receiver is not None:
            self._effects.send_reliable(to, MemberUpdates(updates), 300 * len(updates))

    def _add_backup(self, log: ShardLog, to: Incarnation, now_ms: int) -> None:
        if log.before_adding_backup is not None:
            log.before_adding_backup()
        self.flush(log, now_ms)
        backup = log.backups[to] = BackupState(ack_due_since_ms=now_ms)
        self.introduce_workers(log, to)
        self._effects.send_reliable(to, StartReplica(log.id, log.last_index, now_ms))
        shard, chunk_bytes = log.shard, self._limits.chunk_bytes
        finished_jobs = shard.results.jobs()
        # New jobs wait until the snapshot is complete. If there are many stored results, leave them out of it and send
        # them later, between entries.
        if len(finished_jobs) > self._limits.at_once_count:
            backup.result_chunks, backup.awaits_chunk_ack = export_results(shard, finished_jobs, chunk_bytes), True
            finished_jobs = []
        snapshot = Snapshot(shard, SNAPSHOT_CHUNK_FACTOR * chunk_bytes, finished_jobs)
        backup.transfer = SnapshotTransfer(snapshot, snapshot.chunks(), now_ms)
        log.snapshots.append(snapshot)

    def _send_snapshots(self, log: ShardLog, now_ms: int) -> None:
        """Send the next snapshot chunk to each backup that is receiving a snapshot.

        If the shard is small, send all chunks at once.
        """
        for incarnation, backup in list(log.backups.items()):
            state = backup.transfer
            if state is not None and state.snapshot.is_invalid:
                self._add_backup(log, incarnation, now_ms)
                state = log.backups[incarnation].transfer
            if state is not None and now_ms >= state.at_ms:
                self._send_snapshot_chunks(log, incarnation, log.backups[incarnation], state, now_ms)
        log.snapshots = [state.transfer.snapshot for state in log.backups.values() if state.transfer is not None]

    def _send_snapshot_chunks(
        self, log: ShardLog, incarnation: Incarnation, backup: BackupState, transfer: SnapshotTransfer, now_ms: int
    ) -> None:
        post, chunk_bytes = self._effects.send_reliable, SNAPSHOT_CHUNK_FACTOR * self._limits.chunk_bytes
        if not self._link_has_capacity(incarnation):
            transfer.at_ms = now_ms + LINK_POLL_MS
            return
        for chunk in transfer.chunks:
            post(incarnation, SnapshotChunk(log.id, chunk, False), chunk_bytes + chunk.checkpoint_bytes)
            if log.shard.kept_count > self._limits.at_once_count:
                transfer.at_ms, backup.ack_due_since_ms = now_ms + 1, now_ms
                return
        post(
            incarnation,
            SnapshotChunk(log.id, transfer.snapshot.schedules_chunk, True, backup.result_chunks is not None),
        )
        for message, size in transfer.entries:
            post(incarnation, message, size)
        backup.transfer = None

    def _send_results(self, log: ShardLog) -> None:
        """Send the next chunk of job results to each new backup that has acknowledged the previous chunk."""
        for incarnation, backup in log.backups.items():
            if backup.result_chunks is not None and not backup.awaits_chunk_ack:
                chunk = next(backup.result_chunks, None)
                if chunk is None:
                    backup.result_chunks, chunk = None, Chunk()
                backup.awaits_chunk_ack = backup.result_chunks is not None
                self._effects.send_reliable(
                    incarnation, SnapshotChunk(log.id, chunk, False, backup.awaits_chunk_ack), self._limits.chunk_bytes
                )

    # --- sending entries ----------------------------------------------------------------------------------------------

    def flush(self, log: ShardLog, now_ms: int) -> None:
        """Send the unsent entries of a shard to its backups."""
        if not log.unsent_entries:
            return
        entries, log.unsent_entries = log.unsent_entries, []
        if not log.backups:
            return
        first_index = log.shard.last_index - len(entries) + 1
        part: list[Entry] = []
        size = 0
        for entry in entries:  # split the entries into messages that fit into a frame
            entry_size = _estimate_bytes(entry)
            if part and size + entry_size > LINK_FRAME_BYTES:
                self._send_entries(log, AppendEntries(log.id, first_index, part, now_ms), size, now_ms)
                first_index, part, size = first_index + len(part), [], 0
            part.append(entry)
            size += entry_size
        self._send_entries(log, AppendEntries(log.id, first_index, part, now_ms), size, now_ms)

    def _send_entries(self, log: ShardLog, message: AppendEntries, size: int, now_ms: int) -> None:
        workers = log.shard.jobs.assigned_counts
        for incarnation, backup in log.backups.items():
            if not backup.introduced.issuperset(workers):
                backup.introduced = {*workers, *filter(self._member_list.__contains__, backup.introduced)}
                self.introduce_workers(log, incarnation)
            if backup.transfer is None:
                self._effects.send_reliable(incarnation, message, size)
            else:
                backup.transfer.entries.append((message, size))
            backup.ack_due_since_ms = backup.ack_due_since_ms or now_ms

    def has_full_replica(self, log: ShardLog, incarnation: Incarnation) -> bool:
        """Return whether a member is an in-sync backup of the shard and has all its stored results."""
        state = log.backups.get(incarnation)
        return (
            state is not None and state.acked_index >= 0 and state.result_chunks is None and not state.awaits_chunk_ack
        )

    def retire(self, log: ShardLog) -> None:
        """Stop replicating a shard that has moved to another primary, and ask its backups to drop their replicas."""
        for incarnation in log.backups:
            self._effects.send_reliable(incarnation, DropReplica(log.id))
        log.backups.clear()
        log.snapshots.clear()
        log.unsent_entries.clear()

    def restart(self, log: ShardLog) -> None:
        """Clear the list of a shard's backups, so that replication starts again with new snapshots.

        Call this after this node has rejoined the cluster.
        """
        log.backups.clear()
        log.snapshots.clear()
        log.unsent_entries.clear()

    # --- status -------------------------------------------------------------------------------------------------------

    def degraded_count(self) -> int:
        """Count the jobs that have fewer replicas than configured, or whose copies needlessly share a host or a zone.

        Return 0 if this node has never had a peer.
        """
        if not self._member_list.others and not self._member_list.departed:
            return 0
        return sum(self._under_replicated_count(log) for log in self._shards) + self._orphaned_count()

    def _under_replicated_count(self, log: ShardLog) -> int:
        missing = self._limits.backups
        for backup in log.backups.values():
            missing -= backup.acked_index >= 0
        return len(log.shard) if missing > 0 or self._ranking.is_misplaced(log) else 0

    def report_degraded(self, now_ms: int) -> None:
        """Emit a `Degraded` event if jobs have had too few replicas for some time.

        Emit another `Degraded` event when the jobs have enough replicas again.
        """
        degraded = self.degraded_count()
        if bool(degraded) is bool(self._reported_degraded):
            self._degraded_since_ms = None
        elif not degraded or (
            self._degraded_since_ms is not None and now_ms - self._degraded_since_ms >= DEGRADED_REPORT_MS
        ):
            self._effects.emit(Degraded(degraded))
            self._reported_degraded, self._degraded_since_ms = degraded, None
        elif self._degraded_since_ms is None:
            self._degraded_since_ms = now_ms

    @property
    def is_steady(self) -> bool:
        """Whether replication is healthy: all backups are in sync, and no job is known to have too few replicas."""
        is_reported = not self._reported_degraded and self._degraded_since_ms is None
        return is_reported and self._shutdown.stage is not Stage.LEFT and all(map(self._is_steady, self._shards))

    def _is_steady(self, log: ShardLog) -> bool:
        """Return whether a shard's replication is healthy.

        The shard must have the chosen backups, each with a complete replica. No backup may be full or leaving.
        """
        backups = log.backups
        if (
            not log.has_chosen_backups
            or len(backups) < min(self._wanted_count(log), log.peer_count)
            or log.primary != self._member_list.local.incarnation
        ):
            return False
        if any(
            state.acked_index < 0 or state.result_chunks is not None or state.awaits_chunk_ack
            for state in backups.values()
        ):
            return False
        is_under_replicated = bool(self._member_list.others) and len(backups) < self._limits.backups
        if is_under_replicated or self._ranking.is_misplaced(log):
            return False
        return not (self._backups_where(log, _is_leaving) or self._backups_where(log, _is_full))

    def deadline_ms(self) -> int | None:
        """Return the next time at which the replicator has work, or None.

        The work is to send a snapshot chunk, to choose the backups again, or to emit a `Degraded` event.
        """
        at_ms = None if self._degraded_since_ms is None else self._degraded_since_ms + DEGRADED_REPORT_MS
        if self._shutdown.stage is Stage.LEFT:
            return at_ms
        if self._ranking.review_at_ms is not None:
            at_ms = earliest(at_ms, self._ranking.review_at_ms)
        for log in self._shards.logs:
            if log.primary != self._member_list.local.incarnation:
                continue
            for backup in log.backups.values():
                # `silence_ms` may have decreased since the backups were chosen, so also wake up after `SILENT_MS`.
                for wait_ms in (SILENT_MS, backup.silence_ms, STALLED_MS) if backup.ack_due_since_ms else ():
                    if backup.ack_due_since_ms + wait_ms > self._chosen_at_ms:
                        at_ms = earliest(at_ms, backup.ack_due_since_ms + wait_ms)
                        break
                if backup.transfer is not None:
                    at_ms = earliest(at_ms, backup.transfer.at_ms)
        return at_ms

    def check(self) -> None:
        """Check the state of the backups.

        Raises:
            Bug: A backup is not a member, or has acknowledged an entry that does not exist.
        """
        for log in self._shards:
            for incarnation, backup in log.backups.items():
                if incarnation not in self._member_list or backup.acked_index > log.last_index:
                    raise Bug(
                        f"backup {incarnation} of shard {log.id} is not a member or is ahead of the log: "
                        f"acked={backup.acked_index} last_index={log.last_index}"
                    )


def _may_be_loading(member: Member, backup: BackupState, now_ms: int) -> bool:
    """Return whether a new backup that has acknowledged nothing yet may still be storing its snapshot."""
    is_healthy = member.state is MemberState.ALIVE and not member.is_lagging
    return backup.acked_index < 0 and is_healthy and now_ms - backup.ack_due_since_ms < LOAD_TIMEOUT_MS


def _is_full(member: Member) -> bool:
    """Return whether a member's job storage is almost full."""
    return member.full_percent > FULL_PERCENT


def _has_no_room(member: Member) -> bool:
    return _is_full(member) and member.full_percent != FAILED_DISK_PERCENT


def _is_leaving(member: Member) -> bool:
    return member.is_leaving


def _estimate_bytes(entry: Entry) -> int:
    if type(entry) is Put:
        state = entry.header.carried_bytes + entry.mailbox.size + len(entry.checkpoint)
        state += 0 if entry.columns is None else entry.columns.max_bytes()
        return 150 + state + 25 * len(entry.jobs) + params_bytes(entry.jobs)
    if type(entry) is Delivered:
        return 100 + sum([letter.size for letter in entry.letters]) + 20 * len(entry.removed)
    if type(entry) is Assigned:
        return 100 + 20 * len(entry.jobs)
    if type(entry) is Done:
        outcomes = entry.outcomes
        if len(set(map(id, outcomes))) == 1:  # the common case: one shared outcome, which is encoded once
            return 50 + 20 * len(outcomes) + len(outcomes[0].result)
        return 50 + sum([len(outcome.result) + 40 for outcome in outcomes])
    if isinstance(entry, StepCompleted | RetryAt | MarkedFailed):
        return 100 + entry.outcome.size
    if isinstance(entry, Replaced):
        return 100 + len(entry.params) + 20 * (len(entry.spent) + len(entry.removed))
    if isinstance(entry, Moved):
        return 100 + 20 * (len(entry.jobs) + len(entry.evicted_results))
    if isinstance(entry, Imported):
        return LINK_FRAME_BYTES // 2 + entry.chunk.checkpoint_bytes
    if isinstance(entry, CheckpointSaved):
        return 100 + len(entry.state)
    if isinstance(entry, Revived):
        return 100 + len(entry.checkpoint or b"")
    jobs = getattr(entry, "jobs", ())
    return 100 + 20 * len(jobs)
