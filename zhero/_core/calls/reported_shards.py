"""The copies of shards whose jobs this node reports when it answers a query."""

from dataclasses import dataclass

from zhero._model.schema.ids import JobId

from ..dispatch.shard_moves import ShardMoves
from ..failover.owner import Ownership
from ..failover.placement import Placement
from ..failover.replica_import import ReplicaImports
from ..failover.takeover import Takeover
from ..membership.member_list import MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards
from ..replication.roles import BackupRole, Role
from ..shard.shard import Shard


@dataclass(eq=False, repr=False)
class ReportedShards:
    """Sorts this node's shards and replicas by whether it, or another member, answers for their jobs."""

    _member_list: MemberList
    _shards: LocalShards
    _replicas: Replicas
    _moves: ShardMoves
    _ownership: Ownership
    _placement: Placement
    _imports: ReplicaImports
    _takeover: Takeover

    def for_queries(self) -> list[Shard]:
        """Return the shards whose jobs this node reports in queries.

        These are the node's own shards, and the shards of dead primaries that this node will take over.
        """
        # Orphaned shards come first, so a job that is imported during a listing is listed twice and not missed.
        shards, unreported = [*self.orphaned(), *[log.shard for log in self._shards]], self.unreported()
        return [shard for shard in shards if shard not in unreported]

    def orphaned(self) -> list[Shard]:
        """Return the shards of dead primaries, and what remains to be merged of a handoff.

        They get the task policies, so that they redact the same arguments.
        """
        shards = list(dict.fromkeys([*self._takeover.shards_without_primary(), *self._imports.shards()]))
        for shard in shards:
            shard.queue.policies = self._shards.own.shard.queue.policies
        return shards

    def unconfirmed(self) -> list[Shard]:
        """Return the shards from before a restart or a rejoin, whose jobs another member may have taken over."""
        local = self._member_list.local
        if not self._member_list.others:
            return []
        shards = [
            log.shard for log in self._shards if log.role is not Role.SERVING and log.primary != local.incarnation
        ]
        if local.info.is_recovery_node:
            restored = [replica.shard for _, replica in self._replicas if replica.role is BackupRole.RECOVERED]
            shards += [shard for shard in self.orphaned() if shard in restored]
        return shards

    def unreported(self) -> list[Shard]:
        """Return the unconfirmed shards, and those that a successor has accepted and now reports."""
        moved = self._moves.destinations
        accepted = [log.shard for log in self._shards if log.role is Role.HANDING_OFF and log.id in moved]
        # After a restart of all nodes, no other node reports the unconfirmed shards until an owner is elected.
        is_restarting = self._ownership.owner is None and not self._member_list.local.info.is_recovery_node
        return accepted if is_restarting else [*self.unconfirmed(), *accepted]

    def name_if_incomplete(self) -> list[str]:
        """Return the `unreachable` field of this node's own answer."""
        is_incomplete = any(len(shard) or shard.dead for shard in self.unconfirmed())
        return [self._member_list.local.info.name] if is_incomplete else []

    def unserved(self) -> list[Shard]:
        """Return this node's copies of shards for which no primary may be answering."""
        return [log.shard for log in self._shards.logs if log.role is not Role.SERVING] + [
            replica.shard
            for shard_id, replica in self._replicas
            if replica.role not in (BackupRole.FOLLOWING, BackupRole.LOADING)
            or shard_id.primary not in self._member_list
        ]

    def is_unserved(self, job: JobId) -> bool:
        """Return whether this node has a job or its result in a copy that it does not serve."""
        return self._placement.is_moving(job) or any(
            job in shard or shard.results.outcome(job) is not None or shard.resolve(job) != job
            for shard in self.unserved()
        )
