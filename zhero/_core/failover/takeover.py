"""Takeover: when a primary dies or leaves, the backup with the best replica becomes responsible for its jobs.

1. The backups compare their replicas. The longest replica wins, and then the lowest incarnation.
2. The winner asks all members which of the jobs they hold (see `recovery_query.py`). Those jobs are not started again.
3. The winner merges the replica into its own shard (see `replica_import.py`).

Each replica stores the step that it has reached as its `BackupRole`. If another node continues the shard, the replica
is frozen (see `join.py`). The election only saves work: two winners stop at the gate and merge their shards.

With `partition="majority"`, an isolated primary may keep working until its quorum lease expires. A majority of the
members must then reply to the query, and the merge waits until that lease has expired.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import field

from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import QueryAssignments, ReplicaPosition, ShardMoved
from zhero._model.schema.timestamps import earliest
from zhero._system.lazy_dataclass import dataclass

from ..replication.backup import Replica
from ..replication.roles import BackupRole, Role
from ..shard.shard import Shard
from .context import FailoverContext
from .copies import Copy
from .recovery_query import QUERY_TIMEOUT_MS, RecoveryQueries, RecoveryQuery
from .replica_import import ReplicaImports

ELECTION_TIMEOUT_MS = 500
"""How long a backup waits for the other backups to report how many log entries their replicas have."""
REELECTION_MS = 2_500
"""How long the backups wait for the elected backup to take a shard over before they repeat the election."""
_NO_REPLICA = (0, False)


@dataclass(slots=True)
class _Attempt:
    """The data of one takeover by this node.

    Attributes:
        since_ms: When the replica got its current role.
        is_superseding: Whether the primary is alive but its event loop is blocked.
        positions: For each backup, the next log index of its replica, and whether the replica has all job results.
        awaited: The winner of the election (DEFERRING).
        query: The finished recovery query (WAITING).
    """

    replica: Replica
    since_ms: int
    is_superseding: bool
    positions: dict[Incarnation, tuple[int, bool]] = field(default_factory=dict[Incarnation, tuple[int, bool]])
    awaited: Incarnation | None = None
    query: RecoveryQuery | None = None

    def become(self, role: BackupRole, now_ms: int) -> None:
        self.replica.become(role)
        self.since_ms = now_ms


class Takeover:
    """The component that decides which backup takes over a shard, and when."""

    def __init__(self, context: FailoverContext, queries: RecoveryQueries, imports: ReplicaImports) -> None:
        self._context = context
        self._members = context.members
        self._majority = context.majority
        self._replicas = context.replicas
        self._moves = context.moves
        self._queries = queries
        self._imports = imports
        self._attempts: dict[ShardId, _Attempt] = {}
        self._lease_wait_ms = self._majority.takeover_delay_ms
        self._reelection_ms = REELECTION_MS + (QUERY_TIMEOUT_MS + self._lease_wait_ms if self._lease_wait_ms else 0)

    # --- replicas without a primary -----------------------------------------------------------------------------------

    def _orphans(self) -> dict[ShardId, Replica]:
        return {shard_id: replica for shard_id, replica in self._replicas if replica.is_orphaned}

    @property
    def is_busy(self) -> bool:
        """Whether this node is taking over a shard. If so, this node might have the only copy of that shard."""
        return bool(self._attempts) or not self._imports.is_idle

    @property
    def is_idle(self) -> bool:
        """Whether no takeover is in progress or expected."""
        return not (self.is_busy or self._orphans())

    def contains_job(self, job: JobId) -> bool:
        """Return whether `job` is in a local replica that has lost its primary."""
        return any(job in replica.shard for _, replica in (*self._orphans().items(), *self._replicas.frozen()))

    def is_pending(self, name: str) -> bool:
        """Return whether a replica of the given kind ("own" or "delayed") has lost its primary."""
        return any(shard_id.name == name for shard_id in self._orphans())

    def shards_without_primary(self) -> Iterator[Shard]:
        """Yield the replicas without a primary that this node includes in job listings. Only one backup yields each."""
        for shard_id, replica in self._orphans().items():
            if shard_id.primary not in self._members and self._is_reporter_for(shard_id, replica):
                yield replica.shard

    def _is_reporter_for(self, shard_id: ShardId, replica: Replica) -> bool:
        if replica.role is BackupRole.IMPORTING:
            return True  # The jobs that are already merged have been removed from the replica.
        if replica.role is BackupRole.RECOVERED and self._members.get_by_node(shard_id.primary.node) is not None:
            return False  # A returned primary reports its shard.
        importer = self._importer_of(shard_id)
        if importer is not None and importer in self._members:
            return False
        # Without a current list of the backups, leave the jobs only to a member that is known to have them.
        if replica.role is BackupRole.RECOVERED or replica.may_be_outdated:
            return replica.better_backup is None or replica.better_backup not in self._members
        positions, local = self._attempts[shard_id].positions, self._members.local.incarnation
        return all(local < other or positions.get(other) == _NO_REPLICA for other in self._other_backups(replica))

    def handle_copy(self, sender: Incarnation, copy: CopyInfo) -> None:
        """Record that a member has described a replica with which it would win the election against this node."""
        replica, local = self._replicas.get(copy.shard_id), self._members.local.incarnation
        if replica is None or copy.state is not CopyState.ORPHANED:
            return
        if (copy.last_index, local) > (replica.last_index, sender):
            replica.better_backup = sender

    def _importer_of(self, shard_id: ShardId) -> Incarnation | None:
        """Return the member that has begun to merge the shard and has not finished, or None."""
        return self._moves.resolve(shard_id).primary if shard_id in self._moves.partial else None

    def _other_backups(self, replica: Replica) -> list[Incarnation]:
        local = self._members.local.incarnation
        return [backup for backup in replica.backups if backup != local and backup in self._members]

    # --- starting and cancelling --------------------------------------------------------------------------------------

    def start(self, shard_id: ShardId, now_ms: int) -> None:
        """Start the election for a shard whose primary is gone or blocked."""
        replica = self._replicas.get(shard_id)
        if replica is None:
            self._replicas.freeze(shard_id)
        elif replica.role in (BackupRole.FOLLOWING, BackupRole.RECOVERED, BackupRole.FROZEN):
            if replica.role is not BackupRole.FOLLOWING:  # The journal does not list the other backups.
                replica.backups = [member.incarnation for member in self._members.others]
                replica.may_be_outdated = True
            if replica.role is BackupRole.FROZEN:  # No better backup has continued the shard.
                replica.better_backup = None
            replica.become(BackupRole.ELECTING)
            self._attempts[shard_id] = _Attempt(replica, now_ms, shard_id.primary in self._members)
            for backup in self._other_backups(replica):
                self._context.effects.send_reliable(backup, self._replicas.position_of(shard_id))

    def cancel(self, shard_id: ShardId) -> None:
        """Cancel the takeover of a shard whose primary is alive and responsive."""
        primary = self._members.get(shard_id.primary)
        if primary is not None:
            primary.loop_lag_ms = 0  # Its next heartbeat will confirm this.
        attempt = self._attempts.pop(shard_id, None)
        if attempt is None:
            return
        self._queries.cancel(shard_id)
        if primary is not None:  # The members that have answered the query reject the primary's jobs until now.
            self._context.broadcast(ShardMoved(shard_id, shard_id))
        if attempt.is_superseding:
            attempt.replica.become(BackupRole.FOLLOWING)
        elif self._replicas.get(shard_id) is attempt.replica:
            attempt.replica.become(BackupRole.FROZEN)

    def freeze(self, shard_id: ShardId, now_ms: int) -> None:
        """Stop following a shard or taking it over, because another node seems to continue it."""
        self._imports.finish(now_ms, shard_id)
        attempt = self._attempts.pop(shard_id, None)
        if attempt is not None and attempt.replica.role in (BackupRole.QUERYING, BackupRole.WAITING):
            self._queries.cancel(shard_id)
            self._context.broadcast(ShardMoved(shard_id, shard_id))  # The members no longer wait for this node.
        self._replicas.freeze(shard_id)

    def handle_shard_moved(self, shard_id: ShardId, into: ShardId, now_ms: int) -> None:
        """Freeze the replica of a shard that has a new primary, unless its former primary is still responsible."""
        replica, primary = self._replicas.get(shard_id), self._members.get(shard_id.primary)
        # The replica may be the only copy outside a zone, because the successor has not replicated the shard yet. It
        # may also be newer than the replica that was taken over. Its primary drops it when that is safe.
        if replica is None or replica.role is not BackupRole.FOLLOWING or primary is None or primary.is_lagging:
            self.freeze(shard_id, now_ms)
        elif into.primary == shard_id.primary:  # It continues under a new term, and has forgotten its earlier backups.
            replica.become(BackupRole.FROZEN)

    def restart_all(self, now_ms: int) -> None:
        """Repeat all elections, and freeze the replicas of live primaries, because this node's links were reset."""
        for attempt in self._attempts.values():
            attempt.become(BackupRole.ELECTING, now_ms)
            attempt.replica.may_be_outdated = True
        for shard_id in [shard_id for shard_id, _ in self._replicas if shard_id.primary in self._members]:
            self.freeze(shard_id, now_ms)

    # --- steps --------------------------------------------------------------------------------------------------------

    def handle_replica_position(self, sender: Incarnation, message: ReplicaPosition, now_ms: int) -> None:
        attempt = self._attempts.get(message.shard_id)
        if attempt is not None:
            attempt.positions[sender] = message.next_index, message.complete
        elif message.next_index:  # Otherwise the message is itself the reply of a node without a replica.
            self._context.effects.send_reliable(sender, self._replicas.position_of(message.shard_id))

    def contest(self, rival: Incarnation, query: QueryAssignments, now_ms: int) -> bool:
        """Compare replicas with a backup that wants to take a shard over, and yield if its replica is better.

        A backup can win its election without knowing all other backups, if the primary died before it announced them.

        Returns:
            Whether `rival` must wait, because this node has the better replica and is also trying to take over.
        """
        shard_id, local = query.shard_id, self._members.local.incarnation
        attempt = self._attempts.get(shard_id)
        if attempt is None or not query.next_index or not self._majority.has_lease:
            return False
        role, next_index = attempt.replica.role, attempt.replica.last_index + 1
        if next_index > query.next_index or (next_index == query.next_index and local < rival):
            return role in (BackupRole.ELECTING, BackupRole.QUERYING)
        if role is BackupRole.QUERYING:
            self._queries.cancel(shard_id)
            attempt.become(BackupRole.DEFERRING, now_ms)
            attempt.awaited = rival
        return False

    def process_pending(self, now_ms: int) -> None:
        """Advance each takeover as far as possible."""
        for shard_id, attempt in list(self._attempts.items()):
            if self._replicas.get(shard_id) is not attempt.replica:  # The primary has dropped or replaced the replica.
                self.cancel(shard_id)
            elif self._majority.has_lease and attempt.replica.role is not BackupRole.QUERYING:
                self._advance(shard_id, attempt, now_ms)

    def _advance(self, shard_id: ShardId, attempt: _Attempt, now_ms: int) -> None:
        replica, due_at_ms = attempt.replica, self._due_at_ms(shard_id, attempt)
        is_due = due_at_ms is not None and now_ms >= due_at_ms
        if replica.role is BackupRole.DEFERRING and (is_due or attempt.awaited not in self._members.members):
            attempt.positions = {key: value for key, value in attempt.positions.items() if key != attempt.awaited}
            attempt.become(BackupRole.ELECTING, now_ms)
            is_due = False
        primary = self._members.get(shard_id.primary)
        successor = self._moves.successor_of(shard_id)
        was_asked = attempt.is_superseding and replica.role is BackupRole.WAITING  # If so, the primary steps down.
        if primary is not None and not primary.is_lagging and not was_asked:
            self.cancel(shard_id)
        elif successor is not None and successor.primary in self._members:
            self.freeze(shard_id, now_ms)
        elif replica.role is BackupRole.WAITING and is_due:
            self._start_import(shard_id, now_ms)
        elif replica.role is BackupRole.ELECTING and (
            is_due or attempt.positions.keys() >= {*self._other_backups(replica)}
        ):
            self._elect(shard_id, attempt, now_ms)

    def _elect(self, shard_id: ShardId, attempt: _Attempt, now_ms: int) -> None:
        local, replica = self._members.local.incarnation, attempt.replica
        attempt.positions[local] = replica.last_index + 1, replica.has_all_results
        positions = {backup: position for backup, position in attempt.positions.items() if backup in self._members}
        furthest = max(positions.values())
        winner = attempt.awaited = min(backup for backup, position in positions.items() if position == furthest)
        if winner == local:
            attempt.become(BackupRole.QUERYING, now_ms)
            self._queries.start(Copy.of_replica(shard_id, replica), self._handle_result, now_ms)
        else:
            attempt.become(BackupRole.DEFERRING, now_ms)

    def _handle_result(self, query: RecoveryQuery, now_ms: int) -> None:
        """Continue a takeover after all members have answered its recovery query."""
        shard_id = query.shard_id
        attempt = self._attempts[shard_id]
        if query.moved_into is not None:
            self.freeze(shard_id, now_ms)
            # The move may never have been announced. A shard of this node that was merged into this one must follow it.
            self._context.primary_changes.handle_shard_moved(ShardMoved(shard_id, query.moved_into))
        elif not attempt.is_superseding and _has_better_copy(attempt.replica, query):
            self.freeze(shard_id, now_ms)
        elif not self._majority.is_quorum(query.assignments):
            attempt.positions.clear()
            attempt.become(BackupRole.ELECTING, now_ms)
        else:
            attempt.become(BackupRole.WAITING, now_ms)
            attempt.query = query
            if not (self._lease_wait_ms or self._must_wait(shard_id)):
                self._start_import(shard_id, now_ms)

    def _must_wait(self, shard_id: ShardId) -> bool:
        """Return whether the replica must not be merged into a local shard now."""
        if self._majority.is_enabled and self._members.current_incarnation(shard_id.primary) is not None:
            return True  # The primary has rejoined and will verify the shard. A new process might not.
        # A shard that is not served may be about to move, and jobs imported into it now would be lost.
        target = self._context.shards.of_kind(shard_id.name)
        return target is not None and target.role is not Role.SERVING

    def _start_import(self, shard_id: ShardId, now_ms: int) -> None:
        """Start to merge a replica whose role is WAITING."""
        attempt = self._attempts.pop(shard_id)
        assert attempt.query is not None
        self._imports.start(attempt.replica, attempt.query, now_ms)

    def _due_at_ms(self, shard_id: ShardId, attempt: _Attempt) -> int | None:
        """Return when the current step of a takeover ends at the latest, or None if it has no time limit."""
        match attempt.replica.role:
            case BackupRole.ELECTING:
                return attempt.since_ms + ELECTION_TIMEOUT_MS
            case BackupRole.DEFERRING if self._importer_of(shard_id) != attempt.awaited:
                return attempt.since_ms + self._reelection_ms
            case BackupRole.WAITING if not self._must_wait(shard_id):
                return attempt.since_ms + self._lease_wait_ms
            case _:
                return None

    def deadline_ms(self) -> int | None:
        """Return the next time at which a takeover has a timeout, or None."""
        if not self._majority.has_lease:
            return None
        return earliest(*[self._due_at_ms(shard_id, attempt) for shard_id, attempt in self._attempts.items()])


def _has_better_copy(replica: Replica, query: RecoveryQuery) -> bool:
    """Return whether the returned primary, or a copy of a later shard, has everything that is in the replica."""
    local = Copy.of_replica(query.shard_id, replica).info
    return any(
        copy.includes(local) and (copy.state is CopyState.UNSERVED or copy.shard_id != query.shard_id)
        for _, copy in query.copies
        if copy.state is not CopyState.FROZEN
    )
