"""The query that precedes a failover: ask each member which jobs of the shard it is working on.

After a member has replied, it ignores the shard's old primary, and keeps its assigned jobs for the new primary. The
member accepts the old primary again if the querying node abandons the takeover or dies.

The query waits for each member until the member replies, leaves, dies or times out. A reply that arrives after the
timeout is still applied. There is at most one query per shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import field
from hashlib import blake2b

from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..schema.ids import JobId, NodeId
from ..schema.members import Incarnation, MemberState, ShardId
from ..schema.messages import ActiveAssignment, ActiveAssignments, QueryAssignments
from .context import FailoverContext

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
        required: The members whose reply is needed however slow they are, each with the time when it was last slow.
        expected: For each worker, the jobs that the local copy of the shard shows as assigned to it.
        has_forgotten: Whether a member has forgotten some of the logs that were merged into its shards.
        is_known: Whether a member remembers the shard's log, or has seen its primary recently.
        known_logs: For each queried log, the highest index that another member includes.
        known_jobs: The queried jobs that another member has, or has finished recently.
    """

    shard_id: ShardId
    started_at_ms: int
    on_done: Callable[[RecoveryQuery, int], None]
    awaiting: dict[Incarnation, None]
    assignments: dict[Incarnation, list[ActiveAssignment]] = field(
        default_factory=dict[Incarnation, list[ActiveAssignment]]
    )
    moved_into: ShardId | None = None
    is_successor_rejoining: bool = False
    is_done: bool = False
    required: dict[Incarnation, int] = field(default_factory=dict[Incarnation, int])
    expected: dict[Incarnation, list[JobId]] = field(default_factory=dict[Incarnation, list[JobId]])
    has_forgotten: bool = False
    is_known: bool = False
    known_logs: dict[int, int] = field(default_factory=dict[int, int])
    known_jobs: set[JobId] = field(default_factory=set[JobId])

    def add_known(self, logs: Iterable[tuple[int, int]], jobs: Iterable[JobId]) -> None:
        self.known_logs.update((log_id, max(index, self.known_logs.get(log_id, 0))) for log_id, index in logs)
        self.known_jobs.update(jobs)

    @property
    def is_forgotten(self) -> bool:
        """Whether the cluster may have taken the shard over so long ago that no merge could recognize its jobs."""
        return self.has_forgotten and not self.is_known

    def expect_assignments_of(self, shard: Shard) -> None:
        """Record which jobs `shard` shows as assigned. A job that its worker does not report never reached it."""
        for record in shard.jobs.records.values():
            if record.worker is not None:
                self.expected.setdefault(record.worker, []).append(record.job)


def barrier_id(shard_id: ShardId, purpose: str) -> ShardId:
    """Return the id of a shard that does not exist. A member answers a query about it, and changes nothing."""
    node = NodeId(blake2b(purpose.encode() + shard_id.primary.node, digest_size=16).digest())
    return shard_id._replace(primary=shard_id.primary._replace(node=node))


class RecoveryQueries:
    """The component that asks every member which jobs of a shard it is working on, and collects the replies.

    A node sends such a query before it becomes the primary of the shard.
    """

    def __init__(self, context: FailoverContext) -> None:
        self._member_list = context.members
        self._assignments = context.assignments
        self._outbox = context.outbox
        self._last_ref = 0
        self._queries: dict[int, RecoveryQuery] = {}
        self._check_at_ms: int | None = None

    def start(
        self,
        shard_id: ShardId,
        on_done: Callable[[RecoveryQuery, int], None],
        now_ms: int,
        next_index: int = 0,
        *,
        required: Iterable[Incarnation] = (),
        without: Incarnation | None = None,
        logs: Sequence[int] = (),
        jobs: Sequence[JobId] = (),
    ) -> None:
        """Ask every member which jobs of a shard it is working on. This replaces any earlier query for the shard.

        Args:
            on_done: Called once, when every member has replied, departed or timed out.
            next_index: The index of the first log entry of the shard that this node does not have. See
                `QueryAssignments`.
            required: The members to wait for even while they are slow.
            without: A member that is not asked.
            logs: The logs for which the members must report how many entries they include.
            jobs: The jobs for which the members must report whether they have them.
        """
        self.cancel(shard_id)
        self._last_ref += 1
        others = {member.incarnation: None for member in self._member_list.others if member.incarnation != without}
        query = RecoveryQuery(shard_id, now_ms, on_done, others, required=dict.fromkeys(required, now_ms))
        query.is_known = shard_id.primary in self._member_list or shard_id.primary in self._member_list.departed
        query.assignments[self._member_list.local.incarnation] = self._assignments.list_for_shard(shard_id)
        query.moved_into = self._known_destination(shard_id)
        self._queries[self._last_ref] = query
        self._check_at_ms = now_ms  # With no other members, the query is complete at once.
        message = QueryAssignments(self._last_ref, shard_id, next_index, list(logs), list(jobs))
        for incarnation in others:
            self._outbox.send_reliable(incarnation, message, 100 + 10 * len(logs) + 20 * len(jobs))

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

    def handle_reply(self, sender: Incarnation, message: ActiveAssignments) -> RecoveryQuery | None:
        """Record a reply. If it completes a member's answer to a query that has timed out, return that query."""
        query = self._queries.get(message.ref)
        if query is None or sender not in query.awaiting:
            return None
        query.has_forgotten |= message.has_forgotten
        query.is_known |= message.knows_primary
        query.add_known(message.known_logs, message.known_jobs)
        query.assignments.setdefault(sender, []).extend(message.assignments)
        moved_into = message.into and self._assignments.moves.resolve(message.into)
        if moved_into is not None and moved_into.primary in self._member_list:
            query.moved_into = moved_into
        elif message.has_replica and query.moved_into is None:
            query.moved_into = message.into  # a node with a replica of that shard will take it over
        elif moved_into is not None and moved_into.primary.node != query.shard_id.primary.node:
            query.is_successor_rejoining = self._member_list.get_by_node(moved_into.primary.node) is not None
        if message.more:
            return None
        del query.awaiting[sender]
        return query if query.is_done else None

    def process_pending(self, now_ms: int) -> None:
        """Complete each query that is no longer waiting, because all members have replied, departed or timed out."""
        self._check_at_ms = None
        for ref, query in list(self._queries.items()):
            if ref not in self._queries:
                continue  # The result of another query has cancelled this one.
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
        if is_slow and incarnation in query.required:
            query.required[incarnation] = now_ms
            return True
        since_ms = max(query.started_at_ms, query.required.get(incarnation, 0))
        until_ms = since_ms + (SLOW_MEMBER_TIMEOUT_MS if is_slow else QUERY_TIMEOUT_MS)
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

    def cancel_all(self) -> None:
        """Drop all queries, and ignore further replies."""
        self._queries.clear()

    def deadline_ms(self) -> int | None:
        """Return the next time at which a query stops waiting for a member's reply, or None."""
        return self._check_at_ms
