"""The query that precedes a failover: ask each member which jobs of the shard it is working on.

After a member has replied, it ignores the shard's old primary, and keeps its assigned jobs for the new primary. The
member accepts the old primary again if the querying node abandons the takeover or dies.

The query waits for each member until the member replies, leaves, dies or times out. A reply that arrives after the
timeout is passed to a separate callback. There is at most one query per shard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field

from ..dispatch.assignments import Assignments
from ..lazy_dataclass import dataclass
from ..membership.member_list import MemberList
from ..schema.effects import Outbox
from ..schema.members import Incarnation, MemberState, ShardId
from ..schema.messages import ActiveAssignment, ActiveAssignments, QueryAssignments

SLOW_MEMBER_TIMEOUT_MS = 1_000
"""How long a failover waits for a reply from a member that has a blocked event loop or is suspected to be dead."""
QUERY_TIMEOUT_MS = 10_000
"""How long a failover waits for a healthy member to report which jobs of the shard it is working on."""


@dataclass(slots=True)
class RecoveryQuery:
    """The state of one query that asks every member which jobs of a shard it is working on.

    Attributes:
        awaiting: The members that have not finished replying.
        assignments: For each member that has replied, the jobs of the shard that are assigned to that member.
        moved_into: The shard that has already taken over the queried shard, or None. The value equals `shard_id` if
            another node has a copy of the shard that takes precedence.
        is_successor_rejoining: Whether the primary of `moved_into` has just rejoined, and is still checking whether it
            keeps that shard.
    """

    shard_id: ShardId
    started_at_ms: int
    on_done: Callable[[RecoveryQuery, int], None]
    on_late_reply: Callable[[RecoveryQuery, Incarnation, int], None]
    awaiting: dict[Incarnation, None]
    assignments: dict[Incarnation, list[ActiveAssignment]] = field(
        default_factory=dict[Incarnation, list[ActiveAssignment]]
    )
    moved_into: ShardId | None = None
    is_successor_rejoining: bool = False
    is_done: bool = False


class RecoveryQueries:
    """The component that asks every member which jobs of a shard it is working on, and collects the replies.

    A node sends such a query before it becomes the primary of the shard.
    """

    def __init__(self, member_list: MemberList, assignments: Assignments, outbox: Outbox) -> None:
        self._member_list = member_list
        self._assignments = assignments
        self._outbox = outbox
        self._last_ref = 0
        self._queries: dict[int, RecoveryQuery] = {}
        self._check_at_ms: int | None = None

    def start(
        self,
        shard_id: ShardId,
        on_done: Callable[[RecoveryQuery, int], None],
        on_late_reply: Callable[[RecoveryQuery, Incarnation, int], None],
        now_ms: int,
        next_index: int = 0,
    ) -> None:
        """Ask every member which jobs of a shard it is working on. This replaces any earlier query for the shard.

        Args:
            on_done: Called once, when every member has replied, departed or timed out.
            on_late_reply: Called for each member that replies after `on_done`.
            next_index: The index of the first log entry of the shard that this node does not have. See
                `QueryAssignments`.
        """
        self.cancel(shard_id)
        self._last_ref += 1
        others = {member.incarnation: None for member in self._member_list.others}
        query = RecoveryQuery(shard_id, now_ms, on_done, on_late_reply, others)
        query.assignments[self._member_list.local.incarnation] = self._assignments.list_for_shard(shard_id)
        query.moved_into = self._known_destination(shard_id)
        self._queries[self._last_ref] = query
        for incarnation in others:
            self._outbox.send_reliable(incarnation, QueryAssignments(self._last_ref, shard_id, next_index))

    def _known_destination(self, shard_id: ShardId) -> ShardId | None:
        moved_into = self._assignments.moves.resolve(shard_id)
        return None if moved_into == shard_id or shard_id in self._assignments.moves.partial else moved_into

    def cancel(self, shard_id: ShardId) -> None:
        """Drop the query for a shard, and ignore further replies."""
        self._queries = {ref: query for ref, query in self._queries.items() if query.shard_id != shard_id}

    @property
    def is_idle(self) -> bool:
        """Whether no query is waiting for replies."""
        return not self._queries

    def is_in_progress(self, shard_id: ShardId) -> bool:
        return any(query.shard_id == shard_id and not query.is_done for query in self._queries.values())

    def handle_reply(self, sender: Incarnation, message: ActiveAssignments, now_ms: int) -> None:
        query = self._queries.get(message.ref)
        if query is None or sender not in query.awaiting:
            return
        query.assignments.setdefault(sender, []).extend(message.assignments)
        moved_into = message.into and self._assignments.moves.resolve(message.into)
        if moved_into is not None and moved_into.primary in self._member_list:
            query.moved_into = moved_into
        elif message.has_replica and query.moved_into is None:
            query.moved_into = message.into  # a node with a replica of that shard will take it over
        elif moved_into is not None and moved_into.primary.node != query.shard_id.primary.node:
            query.is_successor_rejoining = self._member_list.get_by_node(moved_into.primary.node) is not None
        if message.more:
            return
        del query.awaiting[sender]
        if query.is_done:
            query.on_late_reply(query, sender, now_ms)

    def process_pending(self, now_ms: int) -> None:
        """Complete each query that is no longer waiting, because all members have replied, departed or timed out."""
        self._check_at_ms = None
        for ref, query in list(self._queries.items()):
            for incarnation in [incarnation for incarnation in query.awaiting if incarnation not in self._member_list]:
                del query.awaiting[incarnation]
                query.assignments.pop(incarnation, None)  # the reply may be incomplete
            waited_for = [
                incarnation for incarnation in query.awaiting if self._should_wait_for(query, incarnation, now_ms)
            ]
            if not query.is_done and not waited_for:
                query.is_done = True
                for incarnation in query.awaiting:
                    query.assignments.pop(incarnation, None)
                query.on_done(query, now_ms)
            if query.is_done and not query.awaiting:
                self._queries.pop(ref, None)

    def _should_wait_for(self, query: RecoveryQuery, incarnation: Incarnation, now_ms: int) -> bool:
        member = self._member_list.get(incarnation)
        if member is None:
            return False
        is_slow = member.is_lagging or member.state is not MemberState.ALIVE
        until_ms = query.started_at_ms + (SLOW_MEMBER_TIMEOUT_MS if is_slow else QUERY_TIMEOUT_MS)
        if now_ms >= until_ms:
            return False
        self._check_at_ms = until_ms if self._check_at_ms is None else min(self._check_at_ms, until_ms)
        return True

    def extend_after_pause(self, paused_ms: int, now_ms: int) -> None:
        """Extend the timeouts of the running queries after this process was stalled for `paused_ms`.

        If the stall lasted at least `SLOW_MEMBER_TIMEOUT_MS`, each query gets its full timeout again.
        """
        for query in self._queries.values():
            query.started_at_ms = now_ms if paused_ms >= SLOW_MEMBER_TIMEOUT_MS else query.started_at_ms + paused_ms

    def reset_after_rejoin(self) -> None:
        """Drop all queries after this node has rejoined. Its connections were reset, so no replies will arrive."""
        self._queries.clear()

    def deadline_ms(self) -> int | None:
        """Return the next time at which a query stops waiting for a member's reply, or None."""
        return self._check_at_ms
