"""The questions that the runtime, the simulator and the tests may ask an engine. None of them changes it."""

from collections.abc import Collection

from zhero._model.rules.erasures import Erasures
from zhero._model.rules.releases import Feature
from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo, ShardId, ShardName
from zhero._model.schema.requests import Enqueue, MemberStatus
from zhero._model.schema.waits import Blocker

from ...dispatch.shard_moves import ShardMoves
from ...draining.reasons_to_stay import Stay
from ...membership.losses import LossList
from ...membership.member_list import definition_of
from ...membership.overrides import Overrides
from ...replication.backup import Replicas
from ...replication.log import LocalShards
from ..components import Components
from ..rounds import Rounds


class EngineStatus:
    """A read-only view of an engine.

    Attributes:
        limits: The limits with which the engine was created.
        pacing: Shows whether steady load has postponed work. `Engine.deadline_ms` includes that work.
        foresee_refusal: Returns the refusal that an enqueue call is certain to get, or None. Any thread may call it.
    """

    def __init__(self, parts: Components, rounds: Rounds) -> None:
        self._parts = parts
        self._rounds = rounds
        self.limits = parts.limits
        self.pacing = parts.effects.pacing
        self.foresee_refusal = parts.calls.foresee_refusal

    # --- the node and its cluster -------------------------------------------------------------------------------------

    @property
    def me(self) -> MemberInfo:
        """This node's identity. Its incarnation changes when the node rejoins."""
        return self._parts.members.local.info

    @property
    def has_joined(self) -> bool:
        """Whether the node has joined the cluster. Until then, enqueue calls wait."""
        return self._parts.membership.joining.is_member

    @property
    def is_stable(self) -> bool:
        """Whether this node is a member with a quorum, and no failover, handoff or shutdown is in progress on it."""
        return self.has_joined and self.has_quorum and self._rounds.has_stable_primaries()

    @property
    def has_quorum(self) -> bool:
        """Whether the node can reach a majority of the members, or needs none."""
        return self._parts.majority.has_lease

    @property
    def is_failover_pending(self) -> bool:
        """Whether a shard is between two primaries, or this node has yet to confirm that a shard was lost."""
        return not self._parts.placement.is_idle

    @property
    def owner(self) -> Incarnation | None:
        """The owner, or None while the owner is unknown."""
        return self._parts.ownership.owner

    def members(self, now_ms: int) -> list[MemberStatus]:
        """Return the status of all members, as this node sees them."""
        return self._parts.inspection.members(now_ms)

    @property
    def absent_peers(self) -> Collection[NodeId]:
        """The former peers without which this node has continued. Held jobs may wait for their answers."""
        return self._parts.placement.gate.absent

    def lacks(self, feature: Feature) -> bool:
        """Return whether a member runs a release without this feature. Any thread may call this."""
        return bool(self._parts.members.lacking(feature))

    def supports(self, feature: Feature) -> bool:
        """Return whether this node knows the members, and all of them have a feature."""
        return self.has_joined and not self.lacks(feature)

    def shares_directory_with(self, peer: Incarnation) -> bool:
        """Return whether a peer is a member with this node's directory id; see `DiskPort.set_directory_id`."""
        members = self._parts.members
        return (member := members.get(peer)) is not None and member.directory_id == members.local.directory_id != 0

    @property
    def needs_local_journals(self) -> bool:
        """Whether jobs or calls wait for the other journals on this host."""
        has_work = self._parts.shards.jobs_count > 0 or self._parts.calls.owes_answers
        return has_work and Blocker.HOST_JOURNALS in self._parts.readiness

    @property
    def reason_to_stay(self) -> Stay | None:
        """Why this node has not left the cluster yet, or None if it is not stopping."""
        return self._parts.draining.reason_to_stay

    # --- shards and jobs ----------------------------------------------------------------------------------------------

    @property
    def overrides(self) -> Overrides:
        """This node's table of overrides. Do not change it."""
        return self._parts.members.overrides

    @property
    def erasures(self) -> Erasures:
        """The erasures that this node knows. Any thread may read them."""
        return self._parts.members.overrides.erasures

    @property
    def losses(self) -> LossList:
        return self._parts.members.losses

    @property
    def shards(self) -> LocalShards:
        """The shards for which this node is the primary; exposed for the simulator and the tests."""
        return self._parts.shards

    @property
    def replicas(self) -> Replicas:
        """The replicas that this node keeps of other shards; exposed for the simulator and the tests."""
        return self._parts.replicas

    @property
    def moves(self) -> ShardMoves:
        """The moves of shards that this node knows about; exposed for the simulator and the tests."""
        return self._parts.moves

    def is_coordinated(self, task: str) -> bool:
        """Return whether all jobs of a task are stored in the delayed shard."""
        return task in self._parts.shards.own.shard.queue.coordinated_tasks

    def backups_of(self, name: ShardName) -> list[Incarnation] | None:
        """Return the backups of one of this node's shards, or None if another node is the primary."""
        log = self._parts.shards.of_kind(name)
        return None if log is None else [*log.backups]

    def shard_of_run(self, job: JobId) -> ShardId | None:
        """Return the shard that waits for the result of a job that runs on this node, or None."""
        return self._parts.worker.assignments.shard_of(job)

    def is_for_other_code(self, call: Enqueue) -> bool:
        """Return whether the enqueued arguments suit only another member's version of the task.

        This is the case if the task's signature on another member accepts the arguments, but the signature on this node
        does not.
        """
        job = parse_definition(call.definition).called_with(b"".join([params for _, params in call.jobs]))
        definitions = {
            member.incarnation: definition_of(member.specs[call.task])
            for member in self._parts.members
            if call.task in member.specs
        }
        candidates = [
            incarnation
            for incarnation, definition in definitions.items()
            if definition.has_signature and definition.accepts(job)
        ]
        return job.has_signature and bool(candidates) and self.me.incarnation not in candidates
