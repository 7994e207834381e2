"""Which home each shard has, and what changes that: who owns the delayed queue, who takes over, gives, or comes back.

Each way has its protocol, and they build on one another. One question to all finds out what is held of a shard
(`census.py`). After a death the shard is taken over from a copy (`takeover.py`). A home that lives gives it away
(`transfer.py`): as it leaves, as another has a better claim, or as that one took over while this node was away. Whoever
was given up, or may have been superseded, asks first what is still its own (`rejoin.py`). And one of the members owns
the delayed queue (`owner.py`).

What they have in common stands here: the order in which they act, and what becomes of shards, copies and loans when a
life is over, when this node goes on under its next one, and when others say that a shard has another home.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from ..dispatch.dispatcher import Dispatcher
from ..dispatch.loans import Loans
from ..dispatch.verdicts import Verdicts
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.roster import Gone, Roster, Row
from ..replication.backup import Replicas
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.messages import AskLoans, LoansHeld, Offer, OfferRefused, OfferTaken, Owns, ReplicaReach, ShardMoved
from ..schema.values import Life, NodeId, ShardId, earliest
from .census import Censuses
from .doubts import Doubts
from .owner import DOUBTS_MS, Ownership
from .phases import Phase
from .reconcile import follow, orphan
from .rejoin import Rejoin
from .takeover import Takeover
from .transfer import Transfer


class Placement:
    """Sees to it that each shard has one home.

    Args:
        on_owner_changed: called when another member, or this one, is known to own the delayed queue.
        on_given: told of each shard of this node that has another home now.
        on_resumed: told of each shard with which this node goes on after all.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        replicas: Replicas,
        loans: Loans,
        replication: Replication,
        dispatcher: Dispatcher,
        verdicts: Verdicts,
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
        self.ownership = Ownership(roster, shards, majority, limits, outbox, loans.moved, on_owner_changed)
        self._censuses = Censuses(roster, loans, outbox)
        self.takeover = Takeover(
            *(roster, shards, majority, replicas, loans, self._censuses, outbox),
            self.ownership.begin,
            verdicts.on_reports,
        )
        self.transfer = Transfer(
            *(roster, shards, loans, replication, replicas, self.takeover, outbox),
            self._target_of,
            self.ownership.prepare,
            dispatcher.take_back,
            on_given,
            self._on_kept,
        )
        self.rejoin = Rejoin(
            *(roster, shards, loans, self._censuses, replication, self.takeover, self.transfer, majority, limits),
            outbox,
            dispatcher.take_back,
            on_resumed,
        )
        self._doubts = Doubts(roster, shards)
        self.hear: dict[type[Any], Callable[[Life, Any, int], None]] = {
            ReplicaReach: self.takeover.on_replica_reach,
            AskLoans: self._on_ask_loans,
            LoansHeld: self._censuses.on_held,
            ShardMoved: self._on_shard_moved,
            Owns: self.ownership.on_owns,
            Offer: self._on_offer,
            OfferTaken: self.transfer.on_taken,
            OfferRefused: self.transfer.on_refused,
        }

    # --- lives ----------------------------------------------------------------------------------------------------

    def on_joined(self, now_ms: int) -> None:
        """This node has become a member: it may be the one to own the delayed queue."""
        self.ownership.settle(self.takeover, self.transfer, self._replicas, now_ms)

    def on_arrived(self, row: Row) -> None:
        """A member that may not know who is home of what."""
        self.ownership.on_arrived(row)
        self.transfer.tell_taken(row.life)

    def on_gone(self, gone: Gone, now_ms: int) -> None:
        """That life is over: what it ran runs again, if it does not go on under its next; its shards get new homes."""
        life = gone.member.life
        self.ownership.on_gone(life, now_ms)
        self.transfer.on_gone(life, now_ms)
        now = self._roster.now(life)
        self._loans.forget_home(life, now)
        self._dispatcher.forget(life)
        for log in self._shards:
            if log.frozen:
                continue
            if now is None:
                orphan(log, life, now_ms, ended=self._roster.how_ended(life))
            else:
                follow(log, life, now)
        self.takeover.on_gone(gone, now_ms)

    def be_reborn(self, before: Life, now_ms: int) -> None:
        """This node goes on under its next life; `rejoin` is to find out what is still its own."""
        self.takeover.finish(now_ms)
        self._loans.be_reborn(before)
        self._dispatcher.be_reborn(before)
        self.transfer.be_reborn(now_ms)
        self._censuses.be_reborn()
        self.takeover.be_reborn()

    def on_slept(self, late_ms: int, now_ms: int) -> bool:
        """This node has slept for so long.

        Returns:
            Whether it owned the delayed queue, and another may by now.
        """
        self._censuses.on_slept(late_ms, now_ms)
        if late_ms < DOUBTS_MS or not self.ownership.is_mine:
            return False
        self.rejoin.doubt(now_ms)
        return True

    # --- shards --------------------------------------------------------------------------------------------------

    def _on_shard_moved(self, sender: Life, message: ShardMoved, now_ms: int) -> None:
        if message.into == message.shard_id:
            self._loans.go_on(message.shard_id, sender)
            return
        if message.shard_id.home.node != self._roster.mine.life.node and not message.more:
            self.takeover.drop(message.shard_id, now_ms)  # else this node asks already whose it is, and all will tell
        if self.transfer.is_double(sender, message):
            return
        mine = self._shards.get(message.shard_id)
        self._loans.on_shard_moved(message)
        if not message.more:
            self.ownership.on_shard_moved(message.shard_id, self._loans.latest(message.shard_id), now_ms)
        if mine is not None and not mine.frozen:
            # This node's loop did not turn, and a backup went on; or one came back, did not meet this node, and took
            # its own copy for the last one. It gets what it may not know of.
            self.transfer.give(mine, message.into.home, lambda into, at_ms: None, now_ms)

    def _on_kept(self, log: ShardLog, now_ms: int) -> None:
        """Nobody has taken it. Its executors never knew that it was frozen, so they say nothing again."""
        self._verdicts.hear_held_back(log, now_ms)
        self.takeover.orphans(log, now_ms)
        self._on_resumed(log, now_ms)

    def _on_ask_loans(self, sender: Life, message: AskLoans, now_ms: int) -> None:
        if self.rejoin.claim(sender, message):
            self._loans.answer_loans(sender, message.ref, message.shard_id, message.shard_id, kept=True)
        else:
            self.takeover.on_ask_loans(sender, message, now_ms)

    def _on_offer(self, sender: Life, message: Offer, now_ms: int) -> None:
        if message.number:
            self.rejoin.returns.on_offer(sender, message)
        else:
            self.transfer.on_offer(sender, message, now_ms)

    def _target_of(self, shard_id: ShardId, prepared: ShardLog | None) -> ShardLog | None:
        """What takes in the shard that another hands over; None: nothing here can. `prepared`: it, if there is none."""
        if shard_id.name == "own":
            return self._shards.own
        if self._shards.delayed is None and self.ownership.known not in (None, shard_id):
            return None
        return self.ownership.begin(shard_id.term + 1, prepared)

    def phases(self, *, recovers: bool) -> Iterator[tuple[ShardId, Phase]]:
        """What each shard is to this node by now. `recovers`: what its journal had still waits for others."""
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
            if shard_id not in self._replicas:  # else the replica is kept until all of it has come
                yield shard_id, Phase.RECEIVING

    # --- time -----------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> None:
        """After any change; `ownership.open` is to follow."""
        self.ownership.settle(self.takeover, self.transfer, self._replicas, now_ms)
        self.takeover.settle(now_ms)
        self.rejoin.settle(now_ms)
        self._censuses.settle(now_ms)
        self.transfer.settle(now_ms)
        self._doubts.settle(now_ms)

    def held_up(self) -> list[tuple[NodeId, NodeId]]:
        """Who waits for whom before it can go on with a shard of its own, as this node sees it. Never in a circle."""
        mine = self._roster.mine.life.node
        ahead = [(mine, other) for other in self.rejoin.waits_for()]
        return ahead + [(other, mine) for other in self.takeover.holds_up()]

    @property
    def is_at_rest(self) -> bool:
        """Whether each shard has its home, so that `settle` has nothing to do before somebody says more."""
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
