"""Coordination of the failover protocols, which together give each shard exactly one primary.

- `recovery_query.py` asks all members which jobs of a shard they hold.
- `takeover.py` takes over the shard of a dead primary from a replica.
- `handoff.py` moves a shard from a live primary to a successor.
- `rejoin.py` checks whether a node that was away is still the primary of its shards.
- `owner.py` elects the owner, which is the primary of the delayed shard.

This module sets the order in which the protocols run. It also handles the events that concern several of them: a member
departs, this node rejoins, or a shard moves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from ..dispatch.dispatcher import Dispatcher
from ..dispatch.loans import Assignments
from ..dispatch.verdicts import Dispositions
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.roster import Gone, Roster, Row
from ..replication.backup import Replicas
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.messages import (
    ActiveAssignments,
    HandoffAccepted,
    HandoffChunk,
    HandoffRefused,
    OwnerAnnouncement,
    QueryAssignments,
    ReplicaPosition,
    ShardMoved,
)
from ..schema.values import Incarnation, NodeId, ShardId, earliest
from .census import Censuses
from .doubts import Doubts
from .owner import DOUBTS_MS, Ownership
from .phases import Phase
from .reconcile import follow, orphan
from .rejoin import Rejoin
from .takeover import Takeover
from .transfer import Transfer


class Placement:
    """Runs the failover protocols of one node.

    Args:
        on_owner_changed: Called when this node or another member has become the owner.
        on_handed_off: Called with each local shard that a successor has accepted.
        on_resumed: Called with each frozen local shard that this node serves again.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        replicas: Replicas,
        loans: Assignments,
        replication: Replication,
        dispatcher: Dispatcher,
        verdicts: Dispositions,
        limits: Limits,
        outbox: Outbox,
        on_owner_changed: Callable[[int], None],
        on_given: Callable[[ShardLog, int], None],
        on_resumed: Callable[[ShardLog, int], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._replicas = replicas
        self._loans = loans
        self._dispatcher = dispatcher
        self._verdicts = verdicts
        self._on_resumed = on_resumed
        self.ownership = Ownership(roster, shards, majority, limits, outbox, loans.moves.destinations, on_owner_changed)
        self._censuses = Censuses(roster, loans, outbox)
        self.takeover = Takeover(
            *(roster, shards, majority, replicas, loans, self._censuses, outbox),
            self.ownership.begin,
            verdicts.handle_reports,
        )
        self.transfer = Transfer(
            *(roster, shards, loans, replication, replicas, self.takeover, outbox),
            self._target_of,
            self.ownership.prepare,
            dispatcher.return_unsent,
            on_given,
            self._on_kept,
        )
        self.rejoin = Rejoin(
            *(roster, shards, loans, self._censuses, replication, self.takeover, self.transfer, majority, limits),
            outbox,
            dispatcher.return_unsent,
            on_resumed,
        )
        self._doubts = Doubts(roster, shards)
        self.hear: dict[type[Any], Callable[[Incarnation, Any, int], None]] = {
            ReplicaPosition: self.takeover.on_replica_reach,
            QueryAssignments: self._on_ask_loans,
            ActiveAssignments: self._censuses.on_held,
            ShardMoved: self._on_shard_moved,
            OwnerAnnouncement: self.ownership.on_owns,
            HandoffChunk: self._on_offer,
            HandoffAccepted: self.transfer.on_taken,
            HandoffRefused: self.transfer.on_refused,
        }

    # --- membership changes -------------------------------------------------------------------------------------------

    def on_joined(self, now_ms: int) -> None:
        """Run the owner election after this node has become a member."""
        self.ownership.settle(self.takeover, self.transfer, self._replicas, now_ms)

    def on_arrived(self, row: Row) -> None:
        """Send a new member what it may have missed about the owner and about moved shards."""
        self.ownership.on_arrived(row)
        self.transfer.tell_taken(row.life)

    def on_gone(self, gone: Gone, now_ms: int) -> None:
        """Handle the end of a member's incarnation.

        Its jobs are requeued, unless the same process has already rejoined and still runs them. Takeovers of its shards
        start.
        """
        life = gone.member.incarnation
        self.ownership.on_gone(life, now_ms)
        self.transfer.on_gone(life, now_ms)
        now = self._roster.now(life)
        self._loans.forget_primary(life, now)
        self._dispatcher.forget_member(life)
        for log in self._shards:
            if log.frozen:
                continue
            if now is None:
                orphan(log, life, now_ms, ended=self._roster.how_ended(life))
            else:
                follow(log, life, now)
        self.takeover.on_gone(gone, now_ms)

    def be_reborn(self, before: Incarnation, now_ms: int) -> None:
        """Reset the protocols for this node's new incarnation. The caller must then start `rejoin`."""
        self.takeover.finish(now_ms)
        self._loans.reset_after_rejoin(before)
        self._dispatcher.reset_after_rejoin(before)
        self.transfer.be_reborn(now_ms)
        self._censuses.be_reborn()
        self.takeover.be_reborn()

    def on_slept(self, late_ms: int, now_ms: int) -> bool:
        """Handle a pause of the local process.

        Returns:
            Whether this node was the owner and now has to verify that it was not superseded.
        """
        self._censuses.on_slept(late_ms, now_ms)
        if late_ms < DOUBTS_MS or not self.ownership.is_mine:
            return False
        self.rejoin.doubt(now_ms)
        return True

    # --- shards -------------------------------------------------------------------------------------------------------

    def _on_shard_moved(self, sender: Incarnation, message: ShardMoved, now_ms: int) -> None:
        if message.into == message.shard_id:
            self._loans.unfence(message.shard_id, sender)
            return
        # Keep replicas of this node's own earlier shards: it is already verifying them, and the query decides.
        if message.shard_id.primary.node != self._roster.mine.life.node and not message.more:
            self.takeover.drop(message.shard_id, now_ms)  # else this node asks already whose it is, and all will tell
        if self.transfer.is_double(sender, message):
            return
        mine = self._shards.get(message.shard_id)
        self._loans.handle_shard_moved(message)
        if not message.more:
            self.ownership.on_shard_moved(message.shard_id, self._loans.moves.resolve(message.shard_id), now_ms)
        if mine is not None and not mine.frozen:
            # Another node has taken over a shard that this node still serves. Either this node's event loop was
            # blocked, or the other node restarted and did not find this one. Hand off the local state, which may be
            # newer.
            self.transfer.give(mine, message.into.primary, lambda into, at_ms: None, now_ms)

    def _on_kept(self, log: ShardLog, now_ms: int) -> None:
        """Resume a shard whose handoff failed."""
        # The workers never knew that the shard was frozen, so they do not repeat their reports.
        self._verdicts.apply_buffered_reports(log, now_ms)
        self.takeover.orphans(log, now_ms)
        self._on_resumed(log, now_ms)

    def _on_ask_loans(self, sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
        if self.rejoin.claim(sender, message):
            self._loans.answer_recovery_query(sender, message.ref, message.shard_id, message.shard_id, has_replica=True)
        else:
            self.takeover.on_ask_loans(sender, message, now_ms)

    def _on_offer(self, sender: Incarnation, message: HandoffChunk, now_ms: int) -> None:
        if message.last_index:
            self.rejoin.returns.on_offer(sender, message)
        else:
            self.transfer.on_offer(sender, message, now_ms)

    def _target_of(self, shard_id: ShardId, prepared: ShardLog | None) -> ShardLog | None:
        """Return the local shard into which a handoff is merged, or None if this node cannot accept it.

        Args:
            prepared: A partly built delayed shard, used if this node is not the owner yet.
        """
        if shard_id.name == "own":
            return self._shards.own
        if self._shards.delayed is None and self.ownership.known not in (None, shard_id):
            return None
        return self.ownership.begin(shard_id.term + 1, prepared)

    def phases(self, *, recovers: bool) -> Iterator[tuple[ShardId, Phase]]:
        """Yield each shard that this node knows, with its phase.

        Args:
            is_recovering: Whether the shards from the journal are still waiting for former members.
        """
        for log in self._shards:
            if not log.frozen:
                yield log.id, Phase.SERVING
            elif self.transfer.gives(log.id):
                yield log.id, Phase.GIVING
            elif self.rejoin.asks(log.id):
                yield log.id, Phase.VERIFYING
            else:
                is_from_journal = recovers and log.home.boot != self._roster.mine.life.boot
                yield log.id, Phase.RECOVERED if is_from_journal else Phase.RETIRED
        for shard_id, replica in self._replicas:
            following = Phase.FOLLOWING if replica.is_whole else Phase.LOADING
            yield shard_id, self.takeover.phase(shard_id) or following
        for shard_id in self.transfer.receiving:
            if shard_id not in self._replicas:  # otherwise it was reported above as a replica
                yield shard_id, Phase.RECEIVING

    # --- time -----------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> None:
        """Advance all protocols after a change. The caller must then call `Ownership.announce_if_new`."""
        self.ownership.settle(self.takeover, self.transfer, self._replicas, now_ms)
        self.takeover.settle(now_ms)
        self.rejoin.settle(now_ms)
        self._censuses.settle(now_ms)
        self.transfer.settle(now_ms)
        self._doubts.settle(now_ms)

    def held_up(self) -> list[tuple[NodeId, NodeId]]:
        """Return pairs (waiting node, awaited node) for shards that cannot resume yet. They must not form a cycle."""
        mine = self._roster.mine.life.node
        ahead = [(mine, other) for other in self.rejoin.waits_for()]
        return ahead + [(other, mine) for other in self.takeover.holds_up()]

    @property
    def is_at_rest(self) -> bool:
        """Whether every shard has its primary, so that `process_pending` has nothing to do."""
        return (
            self.ownership.is_at_rest
            and self.takeover.is_at_rest
            and self.transfer.is_at_rest
            and self._censuses.is_at_rest
            and self._doubts.is_at_rest
            and not self.rejoin.is_open
        )

    def deadline_ms(self) -> int | None:
        return earliest(
            self._censuses.deadline_ms(),
            self.takeover.deadline_ms(),
            self.ownership.deadline_ms(),
            self.transfer.deadline_ms(),
            self.rejoin.deadline_ms(),
            self._doubts.deadline_ms(),
        )
