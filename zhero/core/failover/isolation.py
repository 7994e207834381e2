"""Keeping a node that has continued without its peers from acting on old state when it meets them again.

A node that restarts, or wakes from a long stall, may find its peers gone. It must continue alone after `solo_after`,
although they may have newer state in their journals. When a member joins later, the shards that overlap with that
member's are merged (see `duplicates.py` and `owner.py`), but that takes a few round trips. Until then, this node
assigns no job, because the member may know that the job has finished or was cancelled.

A node waits in the same way when it resumes a shard that a live member has taken over (see `rejoin.py`).
"""

from __future__ import annotations

from ..schema.ids import NodeId
from ..schema.members import ShardId
from ..schema.timestamps import earliest
from .context import FailoverContext
from .recovery_query import RecoveryQueries, RecoveryQuery, barrier_id

MERGE_WAIT_MS = 10_000
"""How long a node waits at most for the merge with a new member's shards before it assigns jobs again."""
RETRY_MS = 100


class Isolation:
    """The component that decides whether this node must wait for newer state before it assigns jobs.

    Attributes:
        absent: The former peers without which this node has continued.
    """

    def __init__(self, context: FailoverContext, queries: RecoveryQueries) -> None:
        self._context = context
        self._members = context.members
        self._queries = queries
        self.absent: set[NodeId] = set()
        self._peers_at_stall: set[NodeId] = set()
        self._stall_ends_at_ms: int | None = None  # Until then, a node that finds itself alone waits for its peers.
        self._wait_ends_at_ms: int | None = None  # Set while a new member may have shards that overlap.
        self._ask_at_ms: int | None = None

    @property
    def must_wait(self) -> bool:
        """Whether this node must not assign jobs or start scheduled runs."""
        return self._wait_ends_at_ms is not None or (self._stall_ends_at_ms is not None and not self._members.peers)

    @property
    def is_idle(self) -> bool:
        return self._wait_ends_at_ms is None and self._stall_ends_at_ms is None

    def handle_stall(self, now_ms: int) -> None:
        """Record a stall that was long enough for the peers to have continued without this node."""
        self._peers_at_stall |= {member.incarnation.node for member in self._members.peers}
        self._stall_ends_at_ms = now_ms + self._context.limits.solo_after_ms

    def handle_member_removed(self, node: NodeId) -> None:
        if node in self._peers_at_stall:
            self.absent.add(node)

    def handle_member_added(self, now_ms: int) -> None:
        if self.absent:
            self.wait_for_merge(now_ms)

    def wait_for_merge(self, now_ms: int) -> None:
        """Assign no job until the members' shards that overlap with this node's are merged."""
        self._wait_ends_at_ms, self._ask_at_ms = now_ms + MERGE_WAIT_MS, now_ms

    def process_pending(self, now_ms: int) -> None:
        """Ask the members whether their shards overlap with this node's, until none does or the wait has ended."""
        if self._stall_ends_at_ms is not None and now_ms >= self._stall_ends_at_ms:
            self._stall_ends_at_ms, self._peers_at_stall = None, set()
        if self._wait_ends_at_ms is None:
            return
        query_id = barrier_id(ShardId("own", self._members.local.incarnation, 0), "isolation")
        logs = [log_id for log in self._context.shards for log_id in log.shard.lineage.known]
        if now_ms >= self._wait_ends_at_ms or not logs:
            self._queries.cancel(query_id)
            self._wait_ends_at_ms = self._ask_at_ms = None
        elif self._is_query_due(query_id, now_ms):
            self._ask_at_ms = None
            self._queries.start(query_id, self._handle_result, now_ms, logs=logs)

    def _is_query_due(self, query_id: ShardId, now_ms: int) -> bool:
        if self._ask_at_ms is None:
            return not self._queries.is_in_progress(query_id)  # A rejoin has cancelled the query.
        return now_ms >= self._ask_at_ms

    def _handle_result(self, query: RecoveryQuery, now_ms: int) -> None:
        if query.known_logs:
            self._ask_at_ms = now_ms + RETRY_MS
        elif self._ask_at_ms is None:  # Otherwise another member has joined since the query began.
            self._wait_ends_at_ms = None
            self.absent -= {member.node for member in query.assignments}

    def deadline_ms(self) -> int | None:
        return earliest(self._stall_ends_at_ms, self._wait_ends_at_ms, self._ask_at_ms)
