"""Detection of lost shards: the primary has died, and no member takes the shard over.

Each heartbeat has the number of jobs in the sender's shards. When a member dies, every node watches its shards until
they have a new primary. A shard without one is lost if all of these conditions hold:

1. All members have the same member list, so all of them know about the death.
2. No member has a replica that is waiting for a takeover.
3. A final query finds no member whose shards include the lost shard's log. Such a member may have taken the shard over,
   while the announcement never reached this node.

A shard that was empty at the last heartbeat is reported too, because its primary may have accepted jobs since then.

The oldest member checks first and sends its report to all members, so that only one node logs the loss. Each younger
member waits longer, in case the older ones have died or never knew the shard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from zhero._model.schema.events import ShardLost
from zhero._model.schema.health import ShardLoss
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, MemberState, ShardId, ShardSummary
from zhero._model.schema.messages import QueryAssignments
from zhero._system.lazy_dataclass import dataclass

from ..membership.member_list import DepartedMember, Member
from ..membership.shutdown import Stage
from ..shard.lineage import log_id_of
from .context import FailoverContext
from .recovery_query import RecoveryQueries, RecoveryQuery, Survey
from .takeover import Takeover

POLL_MS = 500
SETTLE_MS = 2_000
"""How long the cluster must be calm before the oldest member reports a loss."""
TURN_MS = 5_000
"""How much longer each member waits than the next older one."""
CALM_WAIT_MAX_MS = 60_000
"""How long after a death this node waits for the cluster to become calm, before it decides anyway."""


@dataclass(slots=True)
class _Watch:
    """A shard of a dead member that has no new primary yet.

    Attributes:
        jobs: The number of jobs in the shard, or None if it is unknown.
        calm_since_ms: The last time at which another member might still have taken the shard over.
    """

    departed: DepartedMember
    jobs: int | None
    backups: tuple[NodeId, ...]
    calm_since_ms: int
    is_given_up: bool = False


class LossDetection:
    """The component that reports the shards that have died with their primaries, and notices when they return.

    Args:
        send_losses: Sends the list of recent losses to a member.
    """

    def __init__(
        self,
        context: FailoverContext,
        queries: RecoveryQueries,
        takeover: Takeover,
        send_losses: Callable[[Incarnation], None],
    ) -> None:
        self._context = context
        self._members = context.members
        self._losses = context.members.losses
        self._queries = queries
        self._takeover = takeover
        self._send_losses = send_losses
        self._watches: dict[ShardId, _Watch] = {}
        self._poll_at_ms = 0

    @property
    def is_idle(self) -> bool:
        return not self._watches

    def awaits_delayed_shard(self, now_ms: int) -> bool:
        """Return whether a delayed shard that no member has may still return from the journal of a dead node."""
        return bool(self._awaited_losses(now_ms)) or any(
            shard_id.name == "delayed" and not (watch.is_given_up or self._is_resolved(shard_id, watch))
            for shard_id, watch in self._watches.items()
        )

    def _awaited_losses(self, now_ms: int) -> list[ShardLoss]:
        losses = self._losses.current(self._members.time.wall_ms(now_ms))
        delayed = [loss for loss in losses if loss.shard_id.name == "delayed"]
        return [loss for loss in delayed if loss.awaits_journal and not loss.is_given_up]

    def give_up_delayed_shard(self, now_ms: int) -> None:
        """Record on all members that the missing delayed shards are no longer expected."""
        for watch in self._watches.values():
            watch.is_given_up = True
        if losses := [replace(loss, is_given_up=True) for loss in self._awaited_losses(now_ms)]:
            self._publish(losses, self._members.time.wall_ms(now_ms))

    def _publish(self, losses: list[ShardLoss], wall_ms: int) -> None:
        self._losses.merge(losses, wall_ms)
        for member in self._members.others:
            self._send_losses(member.incarnation)

    def deadline_ms(self) -> int | None:
        """Return when `process_pending` must run again, or None."""
        return self._poll_at_ms if self._watches else None

    def handle_member_removed(self, departed: DepartedMember, delayed: ShardId | None, now_ms: int) -> None:
        """Start to watch the shards of a dead member. `delayed` is the id that the delayed shard had until now."""
        if departed.state is not MemberState.DEAD:
            return  # A node that stops gracefully reports itself what it leaves behind.
        needs_backup = self._context.shards.own.shard.limits.backups > 0
        for summary in departed.shards:
            # A shard that is still waiting for its first backup accepts no jobs.
            if summary.jobs or summary.backups or not needs_backup:
                self._watches[summary.shard_id] = _Watch(departed, summary.jobs, summary.backups, now_ms)
        if not departed.shards and self._is_only_witness(departed):
            incarnation = departed.info.incarnation
            self._watches[ShardId("own", incarnation, 1)] = _Watch(departed, None, (), now_ms)
            if delayed is not None and delayed.primary == incarnation:
                self._watches[delayed] = _Watch(departed, None, (), now_ms)

    def _is_only_witness(self, departed: DepartedMember) -> bool:
        """Return whether a member was in the cluster before this node, and no remaining member has known it longer."""
        own_number = self._members.local.join_number
        return 0 < departed.join_number < own_number and not any(
            0 < member.join_number < own_number and member.state is MemberState.ALIVE and member.heartbeat_count
            for member in self._members.peers
        )

    def process_pending(self, now_ms: int) -> None:
        """Check the watched shards, and mark the lost shards that have returned."""
        wall_ms = self._members.time.wall_ms(now_ms)
        if recovered := [loss for loss in self._losses.current(wall_ms) if self._is_recovered(loss)]:
            self._losses.merge([replace(loss, is_recovered=True) for loss in recovered], wall_ms)
        # A journal can bring a record back after all nodes that saw the shard return are gone. Only its new primary
        # then knows better.
        if merged := [loss for loss in self._losses.current(wall_ms) if self._has_merged(loss.shard_id)]:
            self._publish([replace(loss, is_recovered=True) for loss in merged], wall_ms)
        if not self._watches:
            return
        self._poll_at_ms = now_ms + POLL_MS
        for shard_id, watch in list(self._watches.items()):
            survey = Survey.LOSS.key(shard_id)
            if self._is_resolved(shard_id, watch):
                del self._watches[shard_id]
                self._queries.cancel(survey)
            elif not self._may_decide(watch, now_ms):
                watch.calm_since_ms = now_ms
                self._queries.cancel(survey)
            elif now_ms >= watch.calm_since_ms + self._wait_ms() and not self._queries.is_in_progress(survey):
                # A member whose event loop is blocked may have the replica, so its reply is needed too.
                required = [member.incarnation for member in self._members.peers]
                decide = partial(self._decide, shard_id)
                self._queries.survey(Survey.LOSS, shard_id, decide, now_ms, required=required)

    def _is_recovered(self, loss: ShardLoss) -> bool:
        # A node keeps its id only if it keeps its memory or its journal.
        member = self._members.get_by_node(loss.member.node)
        if (member is not None and member.incarnation > loss.member) or self._members.is_superseded(loss.member):
            return True
        successor = self._context.moves.resolve(loss.shard_id).primary
        return successor != loss.member and successor in self._members

    def _has_merged(self, shard_id: ShardId) -> bool:
        return any(log.shard.lineage.known.get(log_id_of(shard_id)) for log in self._context.shards)

    def _is_resolved(self, shard_id: ShardId, watch: _Watch) -> bool:
        """Return whether a shard has a primary again, or another member has reported its loss."""
        if shard_id in self._losses or self._members.get_by_node(watch.departed.info.incarnation.node) is not None:
            return True
        moves = self._context.moves
        if watch.jobs is None:  # No heartbeat has shown the term of the shard.
            shard_id = max([shard_id, *[source for source in moves.destinations if source[:2] == shard_id[:2]]])
        current = moves.resolve(shard_id)
        successor = self._members.get_by_node(current.primary.node)
        if successor is not None:
            self._credit(successor, current, watch.jobs or 0)
        return successor is not None or self._members.final_state(current.primary) is MemberState.LEFT

    def _credit(self, successor: Member, shard_id: ShardId, jobs: int) -> None:
        """Count jobs for the shard that has taken them over, in case its primary dies before its next heartbeat."""
        known = next((summary for summary in successor.shards if summary.shard_id == shard_id), None)
        if jobs and (known is None or known.jobs < jobs):
            others = [summary for summary in successor.shards if summary.shard_id.name != shard_id.name]
            successor.shards = (*others, ShardSummary(shard_id, jobs, ()))

    def _may_decide(self, watch: _Watch, now_ms: int) -> bool:
        members = self._members
        if members.shutdown.stage is not Stage.RUNNING or self._context.readiness.why_not_start:
            return False
        is_calm = self._takeover.is_idle and all(map(self._is_calm, members.peers))
        return is_calm or now_ms >= watch.departed.since_ms + CALM_WAIT_MAX_MS

    def _is_calm(self, member: Member) -> bool:
        if member.loop_lag_ms >= SETTLE_MS:
            return False  # It would delay the queries of several turns, which would then all end at once.
        is_in_agreement = member.state is MemberState.ALIVE and member.view_hash == self._members.view_hash
        return is_in_agreement and not member.is_taking_over

    def _wait_ms(self) -> int:
        older = sum(peer.is_older_than(self._members.local) for peer in self._members.peers)
        return SETTLE_MS + older * TURN_MS

    def _decide(self, shard_id: ShardId, query: RecoveryQuery, now_ms: int) -> None:
        watch, members = self._watches.pop(shard_id), self._members
        local_logs = self._context.known_to(QueryAssignments(0, shard_id, 0, [log_id_of(shard_id)]))
        if query.known_logs or local_logs or self._is_resolved(shard_id, watch):
            return
        if not watch.jobs and any(map(members.get_by_node, watch.backups)):
            return  # A primary releases the backups of an empty shard when it stops, and its leave message can be lost.
        info, wall_ms = watch.departed.info, members.time.wall_ms(now_ms)
        awaits_journal = info.durable_disk or self._has_absent_durable_backup(watch)
        loss = ShardLoss(shard_id, info.incarnation, info.name, watch.jobs, wall_ms, awaits_journal)
        self._publish([replace(loss, is_given_up=watch.is_given_up)], wall_ms)
        self._losses.reported_count += not awaits_journal
        self._context.effects.emit(ShardLost(loss))

    def _has_absent_durable_backup(self, watch: _Watch) -> bool:
        """Return whether a backup of the shard is gone too, and has its replica on a durable disk."""
        absent = [node for node in watch.backups if self._members.get_by_node(node) is None]
        return any(item.node in absent and other.info.durable_disk for item, other in self._members.departed.items())
