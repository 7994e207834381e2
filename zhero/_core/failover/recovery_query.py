"""The query that precedes a failover: ask each member which jobs of the shard it is working on.

After a member has replied, it ignores the shard's old primary, and keeps its assigned jobs for the new primary. The
member accepts the old primary again if the querying node abandons the takeover or dies.

The query waits for each member until the member replies, leaves, dies or times out. A reply that arrives after the
timeout is still applied. There is at most one query per shard.

Each reply also describes the copies that overlap with that of the sender. A *survey* is a query that asks only for
these, and changes no primary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import field, replace
from enum import Enum
from hashlib import blake2b

from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.messages import ActiveAssignment, ActiveAssignments, QueryAssignments
from zhero._model.schema.records import JobOrigin
from zhero._model.schema.timestamps import earliest
from zhero._system.lazy_dataclass import dataclass

from ..shard.lineage import log_id_of
from ..shard.shard import Shard
from .context import FailoverContext
from .copies import Copy, overlapping_copies
from .transferred import compare_transfers, unfinished_transfers

SLOW_MEMBER_TIMEOUT_MS = 1_000
"""How long a failover waits for a reply from a member that has a blocked event loop or is suspected to be dead."""
QUERY_TIMEOUT_MS = 10_000
"""How long a failover waits for a healthy member to report which jobs of the shard it is working on."""
RETRY_MS = 100
"""The pause before a survey is repeated, while the copies that it has found are being merged."""
ANNOUNCEMENT_REF = 0
"""The `ref` of a query that only describes a copy of the sender, and needs no reply."""


class Survey(Enum):
    """The purpose of a survey."""

    GATE = "gate"
    JOIN = "join"
    OFFER = "offer"
    LOSS = "loss"
    STALL = "stall"

    def key(self, shard_id: ShardId) -> ShardId:
        """Return the id under which a survey is sent. No shard has this id, so a member fences no primary."""
        node = NodeId(blake2b(self.value.encode() + shard_id.primary.node, digest_size=16).digest())
        return shard_id._replace(primary=shard_id.primary._replace(node=node))


@dataclass(slots=True)
class RecoveryQuery:
    """The state of one query that asks every member which jobs of a shard it is working on.

    Attributes:
        awaiting: The members that have not finished replying.
        assignments: For each member that has replied, the jobs of the shard that are assigned to that member.
        moved_into: The shard of a member that has already taken over the queried shard, or None.
        copy: This node's copy of the shard, if it has one.
        copies: The copies that overlap with `copy`, each with its node.
        answered: The nodes that have described all that they know. One that has handed newer state off has not.
        unaware: The nodes that remember neither the shard nor its primary.
        stalled: The members that have replied right after a long stall of their own.
        required: The members whose reply is needed however slow they are, each with the time when it was last slow.
        expected: For each worker, the jobs that the local copy shows as assigned to it.
        redirected: The workers that already report to another shard, so that their lists may be incomplete.
        logs: The queried logs.
        forgotten_logs: For each node whose record of logs is full, the queried logs that it may have forgotten.
        evicted_logs: For each such node, those of its `forgotten_logs` that it does not list as known either.
        is_known: Whether a member remembers the shard's log, or has seen its primary recently.
        known_logs: For each queried log, the highest index that another member includes.
        transferred: The transferred jobs that `copy` must not start.
    """

    shard_id: ShardId
    started_at_ms: int
    on_done: Callable[[RecoveryQuery, int], None]
    awaiting: dict[Incarnation, None]
    assignments: dict[Incarnation, list[ActiveAssignment]] = field(
        default_factory=dict[Incarnation, list[ActiveAssignment]]
    )
    moved_into: ShardId | None = None
    copy: Copy | None = None
    copies: list[tuple[Incarnation, CopyInfo]] = field(default_factory=list[tuple[Incarnation, CopyInfo]])
    answered: set[NodeId] = field(default_factory=set[NodeId])
    unaware: set[NodeId] = field(default_factory=set[NodeId])
    stalled: set[Incarnation] = field(default_factory=set[Incarnation])
    is_done: bool = False
    required: dict[Incarnation, int] = field(default_factory=dict[Incarnation, int])
    expected: dict[Incarnation, list[JobId]] = field(default_factory=dict[Incarnation, list[JobId]])
    redirected: set[Incarnation] = field(default_factory=set[Incarnation])
    logs: list[int] = field(default_factory=list[int])
    forgotten_logs: dict[NodeId, list[int]] = field(default_factory=dict[NodeId, list[int]])
    evicted_logs: dict[NodeId, set[int]] = field(default_factory=dict[NodeId, set[int]])
    is_known: bool = False
    known_logs: dict[int, int] = field(default_factory=dict[int, int])
    transferred: list[JobOrigin] = field(default_factory=list[JobOrigin])

    def is_forgotten(self, shard: Shard) -> bool:
        """Return whether the cluster may have taken a shard over so long ago that no merge could recognize its jobs."""
        # A member can remember a primary, and the move of its shard, for longer than the successor remembers its log.
        successor = (self.moved_into or self.shard_id).primary
        has_moved = successor.node != self.shard_id.primary.node and successor in self.assignments
        if has_moved and log_id_of(self.shard_id) not in self.known_logs:
            return bool(self.forgotten_logs)
        if not self.is_known and self.forgetful_among(self.forgotten_logs, shard):
            return True
        # A successor that still remembers the shard's log may have evicted an earlier log, or the intake, in which a
        # job has its origin. A merge would take that job for a new one.
        own_id = self.shard_id if self.copy is None else self.copy.info.shard_id
        successors = [member for member, it in self.copies if it.shard_id != own_id and it.included_index is not None]
        evicted = {log_id for member in successors for log_id in self.evicted_logs.get(member.node, ())}
        return bool(evicted) and not evicted.isdisjoint(shard.lineage.logs_in_use())

    def record_forgotten(self, node: NodeId, forgotten: list[int], known: Iterable[int]) -> None:
        """Record which of the queried logs a node with a full record may have forgotten, and which it knows."""
        self.forgotten_logs[node] = forgotten
        self.evicted_logs[node] = set(forgotten).difference(known)

    def forgetful_among(self, nodes: Iterable[NodeId], shard: Shard) -> set[NodeId]:
        """Return the nodes that may have forgotten a log by which a merge would recognize a job of `shard`."""
        if not (full := self.forgotten_logs.keys() & nodes):
            return set()
        needed = shard.lineage.logs_in_use()
        if len(shard.lineage.origins) < len(shard) + len(shard.dead):  # A job without an origin may be from any log.
            needed.update(self.logs)
        if not needed.issubset(self.logs):  # An interrupted merge has not listed its logs, so no node was asked.
            return full
        return {node for node in full if not needed.isdisjoint(self.forgotten_logs[node])}

    def expect_assignments_of(self, shard: Shard) -> None:
        """Record which jobs `shard` shows as assigned. A job that its worker does not report never reached it."""
        for record in shard.jobs.records.values():
            if record.worker is not None:
                self.expected.setdefault(record.worker, []).append(record.job)


OnDone = Callable[[RecoveryQuery, int], None]


class RecoveryQueries:
    """The component that sends the recovery queries and surveys of this node, and collects the replies."""

    def __init__(self, context: FailoverContext) -> None:
        self._context = context
        self._member_list = context.members
        self._assignments = context.assignments
        self._moves = context.moves
        self._effects = context.effects
        self._last_ref = 0
        self._queries: dict[int, RecoveryQuery] = {}
        self._check_at_ms: int | None = None

    def start(self, copy: Copy, on_done: OnDone, now_ms: int, *, required: Iterable[Incarnation] = ()) -> None:
        """Ask every member which jobs of a shard it is working on. This replaces any earlier query for the shard.

        Args:
            copy: The copy from which this node wants to continue the shard.
            on_done: Called once, when every member has replied, departed or timed out.
            required: The members to wait for even while they are slow.
        """
        shard_id = copy.info.shard_id
        query = self._send(shard_id, copy, list(copy.position), on_done, now_ms, required)
        query.is_known = shard_id.primary in self._member_list or shard_id.primary in self._member_list.departed
        local = self._member_list.local.incarnation
        query.assignments[local] = self._assignments.list_for_shard(shard_id)
        self._record_move(query, local, self._moves.successor_of(shard_id))

    def survey(
        self,
        purpose: Survey,
        subject: Copy | ShardId,
        on_done: OnDone,
        now_ms: int,
        *,
        required: Iterable[Incarnation] = (),
        without: Incarnation | None = None,
        marks: Sequence[int] = (),
    ) -> RecoveryQuery:
        """Ask every member except `without` what it has of a shard, and which of `marks`. See also `start`."""
        if isinstance(subject, Copy):
            key, copy, logs = purpose.key(subject.info.shard_id), subject, list(subject.position)
        else:
            key, copy, logs = purpose.key(subject), None, [log_id_of(subject)]
        return self._send(key, copy, logs, on_done, now_ms, required, without, marks)

    def announce(self, member: Incarnation, copy: Copy) -> None:
        """Describe a local copy to a member."""
        key, logs = Survey.JOIN.key(copy.info.shard_id), list(copy.position)
        message = QueryAssignments(ANNOUNCEMENT_REF, key, logs=logs, copy=copy.info)
        self._effects.send_reliable(member, message, 200 + 10 * len(logs))

    def _send(
        self,
        key: ShardId,
        copy: Copy | None,
        logs: list[int],
        on_done: OnDone,
        now_ms: int,
        required: Iterable[Incarnation],
        without: Incarnation | None = None,
        marks: Sequence[int] = (),
    ) -> RecoveryQuery:
        self.cancel(key)
        self._last_ref += 1
        others = {member.incarnation: None for member in self._member_list.others if member.incarnation != without}
        query = RecoveryQuery(key, now_ms, on_done, others, copy=copy, logs=logs)
        query.required = dict.fromkeys(required, now_ms)
        self._queries[self._last_ref] = query
        self._check_at_ms = now_ms  # With no other members, the query is complete at once.
        message = QueryAssignments(self._last_ref, key, logs=logs, marks=[*marks], at_ms=now_ms)
        query.known_logs.update(self._context.known_to(replace(message, logs=[])))
        if copy is not None:
            message.next_index, message.copy = copy.info.last_index + 1, copy.info
            message.transferred = unfinished_transfers(self._context.shards.get(copy.info.shard_id))
            query.transferred = compare_transfers(self._context, message)
        for incarnation in others:
            self._effects.send_reliable(
                incarnation, message, 200 + 10 * len([*logs, *marks]) + 35 * len(message.transferred)
            )
        return query

    def _record_move(self, query: RecoveryQuery, member: Incarnation, into: ShardId | None) -> None:
        if into is not None:
            query.redirected.add(member)
            current = self._moves.resolve(into)
            if current != query.shard_id and current.primary in self._member_list:
                query.moved_into = current

    def cancel(self, shard_id: ShardId) -> None:
        """Drop the query for a shard, and ignore further replies."""
        self._queries = {ref: query for ref, query in self._queries.items() if query.shard_id != shard_id}

    @property
    def is_idle(self) -> bool:
        """Whether no query is waiting for replies."""
        return not self._queries

    def is_in_progress(self, shard_id: ShardId) -> bool:
        return any(query.shard_id == shard_id and not query.is_done for query in self._queries.values())

    def unanswered(self, shard_id: ShardId) -> set[Incarnation]:
        return {member for query in self._queries.values() if query.shard_id == shard_id for member in query.awaiting}

    def handle_reply(self, sender: Incarnation, message: ActiveAssignments) -> RecoveryQuery | None:
        """Record a reply. If it completes a member's answer to a query that has timed out, return that query."""
        query = self._queries.get(message.ref)
        if query is None or sender not in query.awaiting:
            return None
        if message.has_forgotten:
            forgotten = query.logs if message.forgotten_logs is None else message.forgotten_logs
            query.record_forgotten(sender.node, forgotten, dict(message.known_logs))
        query.is_known |= message.knows_primary
        query.known_logs.update((log, max(index, query.known_logs.get(log, 0))) for log, index in message.known_logs)
        query.assignments.setdefault(sender, []).extend(message.assignments)
        self._record_move(query, sender, message.into)
        if message.more:
            return None
        query.copies += [(sender, copy) for copy in message.copies or ()]
        query.transferred += message.transferred
        if not message.has_handed_off:
            query.answered.add(sender.node)
        if not (message.knows_primary or message.known_logs or message.has_handed_off):
            query.unaware.add(sender.node)
        if message.was_stalled:
            query.stalled.add(sender)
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
            waited_for = [member for member in query.awaiting if self._should_wait_for(query, member, now_ms)]
            if not query.is_done and not waited_for:
                query.is_done = True
                for incarnation in query.awaiting:
                    query.assignments.pop(incarnation, None)
                self._complete_copies(query)
                query.on_done(query, now_ms)
            if query.is_done and not query.awaiting:
                self._queries.pop(ref, None)

    def _complete_copies(self, query: RecoveryQuery) -> None:
        """Add this node's own answer, and leave out the replicas whose primary has answered for itself."""
        if query.copy is not None:
            local = overlapping_copies(self._context, query.copy.info, query.copy.position)
            query.copies += [(self._member_list.local.incarnation, copy) for copy in local]
            if not self._context.shards.handed_off.has_newer_than(query.copy.position):
                query.answered.add(self._member_list.local.incarnation.node)
        answered = self._member_list.members.keys() - query.awaiting.keys()
        query.copies = [
            (member, copy)
            for member, copy in query.copies
            if copy.state is not CopyState.FOLLOWING or copy.shard_id.primary not in answered
        ]

    def _should_wait_for(self, query: RecoveryQuery, incarnation: Incarnation, now_ms: int) -> bool:
        member = self._member_list.get(incarnation)
        if member is None:
            return False
        is_slow = member.is_lagging or member.state is not MemberState.ALIVE
        if is_slow and incarnation in query.required:
            query.required[incarnation] = now_ms
            return True
        since_ms = max(query.started_at_ms, query.required.get(incarnation, 0))
        if incarnation not in query.required:
            # A member answers in order, so the queries of one failover share one time limit.
            since_ms = min(other.started_at_ms for other in self._queries.values() if incarnation in other.awaiting)
        until_ms = since_ms + (SLOW_MEMBER_TIMEOUT_MS if is_slow else QUERY_TIMEOUT_MS)
        if now_ms >= until_ms:
            return False
        self._check_at_ms = earliest(self._check_at_ms, until_ms)
        return True

    def extend_after_pause(self, paused_ms: int, now_ms: int) -> None:
        """Extend the timeouts by a stall of this process. After a long stall, they start again."""
        for query in self._queries.values():
            query.started_at_ms = now_ms if paused_ms >= SLOW_MEMBER_TIMEOUT_MS else query.started_at_ms + paused_ms

    def cancel_all(self) -> None:
        """Drop all queries, and ignore further replies."""
        self._queries.clear()

    def deadline_ms(self) -> int | None:
        """Return the next time at which a query stops waiting for a member's reply, or None."""
        return self._check_at_ms
