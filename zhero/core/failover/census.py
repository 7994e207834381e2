"""The recovery query: before a shard gets a new primary, ask every member which of its jobs the member holds.

A member that has replied ignores the old primary from then on. It keeps its assignments for the new primary, until the
querying node abandons the takeover or dies.

The query waits for each member until it replies, departs or times out. A reply that arrives after the timeout is
handled separately. There is at most one query per shard.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field

from ..dispatch.loans import Assignments
from ..lazy_dataclass import dataclass
from ..membership.roster import Roster
from ..schema.effects import Outbox
from ..schema.messages import ActiveAssignment, ActiveAssignments, QueryAssignments
from ..schema.values import Incarnation, MemberState, ShardId

LATE_MS = 1_000
"""Time to wait for the reply of a member that is lagging or suspect."""
GIVE_UP_MS = 10_000
"""Time to wait for the reply of a healthy member."""


@dataclass(slots=True)
class Census:
    """A recovery query for one shard, and the replies so far.

    Attributes:
        awaiting: The members that have not finished replying.
        assignments: The jobs of the shard that each member holds.
        moved_into: The shard into which this one has already been merged, or None. It equals `shard_id` if another node
            has a copy that takes precedence.
        is_successor_rejoining: Whether the shard was merged into one whose primary has rejoined, and has not verified
            its shards yet.
    """

    shard_id: ShardId
    since_ms: int
    done: Callable[[Census, int], None]
    late: Callable[[Census, Incarnation, int], None]
    open: dict[Incarnation, None]
    loans: dict[Incarnation, list[ActiveAssignment]] = field(default_factory=dict[Incarnation, list[ActiveAssignment]])
    into: ShardId | None = None
    is_between: bool = False
    is_done: bool = False


class Censuses:
    """Sends recovery queries and collects the replies."""

    def __init__(self, roster: Roster, loans: Assignments, outbox: Outbox) -> None:
        self._roster = roster
        self._loans = loans
        self._outbox = outbox
        self._ref = 0
        self._censuses: dict[int, Census] = {}
        self._look_at_ms: int | None = None

    def begin(
        self,
        shard_id: ShardId,
        done: Callable[[Census, int], None],
        late: Callable[[Census, Incarnation, int], None],
        now_ms: int,
        number: int = 0,
    ) -> None:
        """Query all members about a shard, replacing any earlier query for it.

        Args:
            on_done: Called once, when every member has replied, departed or timed out.
            on_late_reply: Called for each member that replies after `on_done`.
            next_index: The index after the last entry that this node has of the shard. See `QueryAssignments`.
        """
        self.cancel(shard_id)
        self._ref += 1
        others = {row.life: None for row in self._roster.others}
        census = Census(shard_id, now_ms, done, late, others)
        census.loans[self._roster.mine.life] = self._loans.list_for_shard(shard_id)
        census.into = self._moved(shard_id)
        self._censuses[self._ref] = census
        for life in others:
            self._outbox.send_reliable(life, QueryAssignments(self._ref, shard_id, number))

    def _moved(self, shard_id: ShardId) -> ShardId | None:
        into = self._loans.moves.resolve(shard_id)
        return None if into == shard_id or shard_id in self._loans.moves.partial else into

    def cancel(self, shard_id: ShardId) -> None:
        """Drop the query for a shard, and ignore further replies."""
        self._censuses = {ref: it for ref, it in self._censuses.items() if it.shard_id != shard_id}

    @property
    def is_at_rest(self) -> bool:
        """Whether no query is waiting for replies."""
        return not self._censuses

    def is_open(self, shard_id: ShardId) -> bool:
        return any(it.shard_id == shard_id and not it.is_done for it in self._censuses.values())

    def on_held(self, sender: Incarnation, message: ActiveAssignments, now_ms: int) -> None:
        census = self._censuses.get(message.ref)
        if census is None or sender not in census.open:
            return
        census.loans.setdefault(sender, []).extend(message.assignments)
        into = message.into and self._loans.moves.resolve(message.into)
        if into is not None and into.primary in self._roster:
            census.into = into
        elif message.has_replica and census.into is None:
            census.into = message.into  # a node with a replica of that shard will take it over
        elif into is not None and into.primary.node != census.shard_id.primary.node:
            census.is_between = self._roster.of_node(into.primary.node) is not None
        if message.more:
            return
        del census.open[sender]
        if census.is_done:
            census.late(census, sender, now_ms)

    def settle(self, now_ms: int) -> None:
        """Complete the queries for which every member has replied, departed or timed out."""
        self._look_at_ms = None
        for ref, census in list(self._censuses.items()):
            for life in [life for life in census.open if life not in self._roster]:
                del census.open[life]
                census.loans.pop(life, None)  # the reply may be incomplete
            waited_for = [life for life in census.open if self._is_waited_for(census, life, now_ms)]
            if not census.is_done and not waited_for:
                census.is_done = True
                for life in census.open:
                    census.loans.pop(life, None)
                census.done(census, now_ms)
            if census.is_done and not census.open:
                self._censuses.pop(ref, None)

    def _is_waited_for(self, census: Census, life: Incarnation, now_ms: int) -> bool:
        row = self._roster.get(life)
        if row is None:
            return False
        doubtful = row.lagging or row.standing is not MemberState.ALIVE
        until_ms = census.since_ms + (LATE_MS if doubtful else GIVE_UP_MS)
        if now_ms >= until_ms:
            return False
        self._look_at_ms = until_ms if self._look_at_ms is None else min(self._look_at_ms, until_ms)
        return True

    def on_slept(self, span_ms: int, now_ms: int) -> None:
        """Extend the timeouts by the length of a local pause, or restart them after a long pause."""
        for census in self._censuses.values():
            census.since_ms = now_ms if span_ms >= LATE_MS else census.since_ms + span_ms

    def be_reborn(self) -> None:
        """Drop all queries: the links have restarted, so no replies will arrive."""
        self._censuses.clear()

    def deadline_ms(self) -> int | None:
        """Return the time at which the next member times out, or None."""
        return self._look_at_ms
