"""The gate rule: a shard starts no job while a member that answers may have newer state of it.

The gate of a shard closes when the shard is founded, resumed or merged, and when this node learns of a conflicting
copy. It opens after one *clean round*: a query in which no member, this node included, has such a copy. The conflicting
copies disappear because they are merged (see `join.py`, `duplicates.py` and `owner.py`).
"""

from __future__ import annotations

from dataclasses import field
from functools import partial

from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.timestamps import earliest
from zhero._system.lazy_dataclass import dataclass

from ..replication.log import ShardLog
from ..replication.roles import Role
from .context import FailoverContext
from .copies import Copy, local_copies
from .duplicates import Duplicates
from .hold import held_records
from .hold_rules import awaited_answers, awaited_nodes, lacks_answer, record_answers, record_overflow, release_answered
from .recovery_query import RETRY_MS, RecoveryQueries, RecoveryQuery, Survey
from .transferred import give_up_transfers, unfinished_transfers
from .workers import requeue_orphans


@dataclass(slots=True)
class _Round:
    """The current or next query about a gated shard.

    Attributes:
        due_at_ms: When to send the query, or None if it has been sent.
        required: The members that have had a conflicting copy, or may have one. They get unlimited time to reply.
        is_stale: Whether a copy may have appeared or moved since the query was sent.
    """

    due_at_ms: int | None
    merged_index: int
    required: list[Incarnation] = field(default_factory=list[Incarnation])
    is_stale: bool = False


def conflicts(shard: Copy, other: CopyInfo) -> bool:
    """Return whether an overlapping copy has state that `shard` lacks, or can get such state at any time."""
    return other.shard_id != shard.info.shard_id and (other.is_served or not shard.includes(other))


class Gate:
    """The component that decides whether this node may start the jobs of its shards.

    Attributes:
        absent: The former peers without which this node has continued. Any new member may bring their state.
    """

    def __init__(self, context: FailoverContext, queries: RecoveryQueries, duplicates: Duplicates) -> None:
        self._context = context
        self._members = context.members
        self._queries = queries
        self._duplicates = duplicates
        self._rounds: dict[ShardLog, _Round] = {}
        self.absent: set[NodeId] = set()
        self._returned: set[NodeId] = set()  # the restarted members whose answers the current rounds must record

    def _gated_logs(self) -> list[ShardLog]:
        return [log for log in self._context.shards.logs if log.is_gated and log.role is Role.SERVING]

    @property
    def is_undecided(self) -> bool:
        """Whether a gate is closed, and no round has found a reason for that yet."""
        return any(log not in self._rounds or not self._rounds[log].required for log in self._gated_logs())

    @property
    def is_idle(self) -> bool:
        return not self._gated_logs()

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, log: ShardLog, required: list[Incarnation], now_ms: int) -> None:
        """Close the gate of a resumed shard until a round is clean, and the members `required` have replied to it."""
        log.close_gate()
        self._rounds[log] = _Round(now_ms, log.merged_index, required)

    def handle_copy(self, other: CopyInfo, logs: list[int]) -> None:
        """Close the gate of each shard that conflicts with a member's copy, or whose held jobs need its answer."""
        for log in self._context.shards:
            has_returned = other.state is CopyState.UNSERVED and lacks_answer(log.shard, other.shard_id.primary)
            if has_returned:
                self._returned.add(other.shard_id.primary.node)
            if has_returned or ((copy := Copy.of_shard(log)).overlaps(other, logs) and conflicts(copy, other)):
                log.is_gated = True
                self.handle_change()

    def handle_change(self) -> None:
        """Record that the current rounds may miss a copy, because a shard has moved or the members have changed."""
        for current in self._rounds.values():
            current.is_stale = True
        if (log := self._context.shards.delayed) is not None and unfinished_transfers(log):
            log.is_gated = True

    def handle_member_added(self, member: Incarnation) -> None:
        """Describe to a new member the copies that are not served. An ordinary join therefore closes no gate."""
        self.handle_change()
        for log in self._context.shards:
            log.is_gated |= bool(self.absent) or member.node in awaited_nodes(log.shard)
        for copy in local_copies(self._context):
            has_primary = copy.info.is_served or copy.info.state is CopyState.FOLLOWING
            if (copy.info.last_index or copy.info.is_damaged) and not has_primary:
                self._queries.announce(member, copy)

    # --- opening ------------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> None:
        """Start a round for each gated shard that needs one."""
        self._rounds = {log: self._rounds.get(log) or _Round(now_ms, log.merged_index) for log in self._gated_logs()}
        for log, current in list(self._rounds.items()):
            is_due = current.due_at_ms is not None and now_ms >= current.due_at_ms
            if log.name == "own" and not (len(log.shard) or log.shard.dead or log.arriving or log.unanswered_logs):
                self._open(log, now_ms)  # No other copy can know more about jobs that are yet to be enqueued.
            elif is_due or current.merged_index != log.merged_index:
                # Held jobs wait for the answers of these members, and nothing would ask again once the gate is open.
                awaited = filter(None, map(self._members.get_by_node, sorted(awaited_nodes(log.shard))))
                required = [*dict.fromkeys([*current.required, *[member.incarnation for member in awaited]])]
                started = self._rounds[log] = _Round(None, log.merged_index, required)
                on_done = partial(self._handle_result, log, started)
                self._queries.survey(
                    Survey.GATE,
                    Copy.of_shard(log),
                    on_done,
                    now_ms,
                    required=required,
                    marks=awaited_answers(log.shard),
                )

    def _handle_result(self, log: ShardLog, current: _Round, query: RecoveryQuery, now_ms: int) -> None:
        if self._rounds.get(log) is not current:
            return
        copy = Copy.of_shard(log)
        found = [(member, other) for member, other in query.copies if conflicts(copy, other)]
        unanswered = [member for member in current.required if member in query.awaiting]
        current.required = [*dict.fromkeys([*dict(found), *unanswered])]
        if current.required:
            current.due_at_ms = now_ms + RETRY_MS
            for member, other in found:
                if other.is_served and log.name == "own":
                    self._duplicates.resolve(member, now_ms)
        elif current.is_stale or current.merged_index != log.merged_index or log.role is not Role.SERVING:
            current.due_at_ms = now_ms
        else:
            self.absent -= query.answered
            # Only held jobs need these answers, and the comparison reads the origin of every job.
            forgetful = query.forgetful_among(query.unaware if held_records(log.shard) else (), log.shard)
            release_answered(log, query.answered, forgetful, query.known_logs)
            reliable = query.answered - forgetful
            record_answers(log, [peer for peer in self._members.members if peer.node in reliable], self._returned)
            self._open(log, now_ms)
            give_up_transfers(log, query.transferred)

    def _open(self, log: ShardLog, now_ms: int) -> None:
        del self._rounds[log]
        log.is_gated = False
        record_overflow(log)
        if not self._rounds:
            self._returned.clear()
        requeue_orphans(self._context, log, now_ms)

    def restart_rounds(self) -> None:
        """Forget the rounds, because a rejoin has cancelled their queries."""
        self._rounds.clear()

    def deadline_ms(self) -> int | None:
        due_times = [self._rounds[log].due_at_ms if log in self._rounds else 0 for log in self._gated_logs()]
        return earliest(*due_times)
