"""Verifying that a node is still the primary of its shards after it rejoins, restarts or was paused.

The node freezes each shard and sends a recovery query (see `recovery_query.py`). The result decides what follows:

- No other member has taken the shard over. The node resumes it under its current incarnation.
- Another member has taken it over. The node hands its copy off to that member (see `handoff.py`). If two nodes have
  taken over each other's shards, the one with the lower node id hands off.
- A backup has more entries than the node's journal. The backup sends its replica back (see `returns.py`), and the node
  restores the shard from it and queries again.

A restarted primary answers queries about its own shards, and does not wait for the shards of other nodes.

An owner whose event loop was blocked verifies the delayed shard in the same way, although it was never declared dead.
If no backup has superseded it, the shard keeps its id and its replicas.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from ..dispatch.loans import Assignments
from ..jobs.shard import Shard
from ..limits import Limits
from ..membership.majority import Majority
from ..membership.roster import Roster
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.entries import Imported, PrimaryRejoined
from ..schema.messages import QueryAssignments, ShardMoved
from ..schema.records import Chunk
from ..schema.values import Incarnation, JobId, NodeId, ShardId
from .census import Census, Censuses
from .returns import Returned, Returns
from .takeover import Takeover
from .transfer import Transfer

ASK_AGAIN_MS = 250
TELLS_AFTER_MS = 5_000
"""Time to wait for a successor that has also restarted, before reminding all members that it took the shard over."""


class Rejoin:
    """Verifies this node's shards, and then resumes them or hands them off.

    Args:
        before_freeze: Called with each shard of the running process just before it is frozen for verification.
        on_resumed: Called with each shard that this node serves again, under its new id.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        loans: Assignments,
        censuses: Censuses,
        replication: Replication,
        takeover: Takeover,
        transfer: Transfer,
        majority: Majority,
        limits: Limits,
        outbox: Outbox,
        before_asked: Callable[[ShardLog, int], None],
        on_resumed: Callable[[ShardLog, int], None],
    ) -> None:
        self._roster = roster
        self._majority = majority
        self._shards = shards
        self._loans = loans
        self._censuses = censuses
        self._replication = replication
        self._takeover = takeover
        self._transfer = transfer
        self._outbox = outbox
        self._before_asked = before_asked
        self._on_resumed = on_resumed
        self._asked: dict[ShardId, ShardLog] = {}  # frozen shards, by their old id
        self._again_ms: dict[ShardId, int] = {}  # when to repeat a query whose result was not final
        self._heirs: dict[ShardId, tuple[ShardId, int]] = {}  # shard -> its successor, and when the wait for it began
        self.reaches: dict[ShardId, int] = {}  # index of each shard's last entry before it was frozen
        self._unwritten: dict[ShardId, int] = {}  # a restored shard is durable once the journal has this entry
        self.returns = Returns(roster, limits)
        self.is_wanted = False  # another node is trying to take over a shard from the journal

    def asks(self, shard_id: ShardId) -> bool:
        """Return whether the shard is frozen until its primary is known."""
        return shard_id in self._asked

    def begin(self, now_ms: int) -> None:
        """Freeze and verify all local shards after this node has rejoined as a new incarnation."""
        self._begin(now_ms, restarted=False)

    def recover(self, now_ms: int) -> None:
        """Freeze and verify the shards loaded from the journal. The runs of the previous process have ended with it."""
        self._begin(now_ms, restarted=True)

    def _begin(self, now_ms: int, *, restarted: bool) -> None:
        self.returns.clear()
        for log in self._shards:
            if restarted and log.home == self._roster.mine.life:
                continue  # created by this process, so there is nothing to verify
            self.reaches.setdefault(log.id, log.last)
            if not restarted:
                self._before_asked(log, now_ms)
            log.append(PrimaryRejoined(self._roster.mine.life, restarted))
            self._replication.renew(log)
            self._ask(log, now_ms)

    def doubt(self, now_ms: int) -> None:
        """Freeze and verify the delayed shard, after a pause long enough for a backup to have superseded this node."""
        log = self._shards.delayed
        if log is not None:
            self.reaches[log.id] = log.last
            self._before_asked(log, now_ms)
            self._ask(log, now_ms)

    def _ask(self, log: ShardLog, now_ms: int) -> None:
        log.frozen = True
        self._asked[log.id] = log
        self.settle(now_ms)

    def settle(self, now_ms: int) -> None:
        """Start the recovery queries that are due. In majority mode they wait for the quorum lease."""
        if not self._asked:
            self.returns.clear()
        if self._majority.holds:
            for shard_id in self._asked:
                if not self._censuses.is_open(shard_id) and now_ms >= self._again_ms.get(shard_id, 0):
                    self._again_ms.pop(shard_id, None)
                    number = self._reach(shard_id) + 1
                    self._censuses.begin(shard_id, self._decide, self._takeover.hear_late, now_ms, number)

    def close(self) -> None:
        """Stop verifying because this node has left. The shards stay frozen, and their backups take them over."""
        self._asked.clear()
        self._again_ms.clear()
        self.returns.clear()

    @property
    def is_open(self) -> bool:
        return bool(self._asked)

    def _decide(self, census: Census, now_ms: int) -> None:
        if self._majority.is_on and (census.is_between or not self._majority.is_enough(census.loans)):
            return  # the result is not conclusive, so the query is repeated
        log = self._asked.get(census.shard_id)
        if log is None:
            return
        into = self._loans.moves.resolve(
            census.into or census.shard_id
        )  # the shard may have moved again since the reply
        heir = self._returned(census.into)
        if self._has_less(census, into) or (heir is not None and self._waits_for(heir, into)):
            returned = self.returns.take(census.into)
            if returned is not None and census.into is not None:
                self._restore(log, census.into, returned, now_ms)
                return
            self._again_ms[census.shard_id] = now_ms + ASK_AGAIN_MS
            if heir is not None:
                _, since_ms = self._heirs.get(census.shard_id, (heir, now_ms))
                self._heirs[census.shard_id] = heir, since_ms
                if now_ms - since_ms >= TELLS_AFTER_MS:
                    # The successor's journal may have lost the record of the takeover, and other members know the shard
                    # only by its later id.
                    self._takeover.tell_all(ShardMoved(census.shard_id, heir))
            return
        del self._asked[census.shard_id]
        self._heirs.pop(census.shard_id, None)
        mine = self._roster.mine.life
        is_restarted = log.home.boot != mine.boot
        is_anothers = into != census.shard_id and into.primary in self._roster and into.primary != mine
        if is_anothers and (is_restarted or log.home == mine or not self._is_mutual(into.primary)):
            if is_restarted:
                # Requeue the runs of the old process now. Otherwise the successor would count its crash a second time.
                self._takeover.orphans(log, now_ms, of=mine.node)
            self._transfer.give(log, into.primary, partial(self._given, log), now_ms)
            return
        self._resume(log, census, now_ms)
        if heir is not None:  # import at once, because the replica is newer than the resumed shard
            self._takeover.take_in(heir, now_ms)

    def _reach(self, shard_id: ShardId) -> int:
        """Return the last index of a local shard that other nodes may rely on, or 0 if there is none.

        A restored shard reports 0 until the journal has all of it, so that the backups keep their replicas.
        """
        written = self._asked[shard_id].written if shard_id in self._asked else None
        is_written = written is None or written >= self._unwritten.get(shard_id, 0)
        return self.reaches[shard_id] if is_written else 0

    def claim(self, sender: Incarnation, message: QueryAssignments) -> bool:
        """Return whether this node claims the queried shard as its own, which stops the sender's takeover.

        The node claims a shard from before its restart if it has every entry that the sender has. It does so even while
        it waits for former members, because the sender does not wait for them. Otherwise the sender could take over
        from a shorter replica (seed 7100012).
        """
        mine, shard_id = self._roster.mine.life, self._loans.moves.resolve(message.shard_id)
        if shard_id not in self.reaches or shard_id.primary.boot == mine.boot or sender.node == mine.node:
            return False
        has_all = shard_id != message.shard_id or 0 < message.next_index <= self._reach(shard_id) + 1
        self.is_wanted = self.is_wanted or (has_all and self._majority.holds)
        return has_all and self._majority.holds

    def _restore(self, before: ShardLog, name: ShardId, returned: Returned, now_ms: int) -> None:
        """Replace a shard with a longer replica that a backup has returned, and verify it again."""
        self._forget(before.id)
        del self._asked[before.id]
        self._heirs.pop(before.id, None)
        log = ShardLog(Shard(name.name, name.primary, before.shard.epoch, before.shard.limits), name.term)
        log.held_back = before.held_back
        self._shards.begin(log)
        # The journal records which shards were imported into a shard, and a shard cannot be its own source.
        source = before.id if before.id != name else ShardId(name.name, name.primary, 0)
        for chunk in returned.chunks:
            log.append(Imported(source, chunk))
        to_be, now_to_be = self.name_to_be(before.id), self.name_to_be(name)
        for part in self._loans.moves.sources_of(to_be):
            log.append(Imported(part, Chunk()))  # record the earlier imports in the journal
        log.append(PrimaryRejoined(self._roster.mine.life, restarted=True))
        if name != before.id:
            self._loans.handle_shard_moved(ShardMoved(before.id, name))
        if to_be != now_to_be:
            self._loans.handle_shard_moved(ShardMoved(to_be, now_to_be))
        before.let_go()
        self.reaches[name], self._unwritten[name] = returned.number, log.last
        self._again_ms[name] = now_ms + ASK_AGAIN_MS
        self._ask(log, now_ms)

    def name_to_be(self, shard_id: ShardId) -> ShardId:
        """Return the id that a shard of an earlier incarnation will have when this node resumes it."""
        return ShardId(shard_id.name, self._roster.mine.life, shard_id.term + (shard_id.name == "delayed"))

    def _forget(self, shard_id: ShardId) -> None:
        """Drop the indexes of a shard whose verification has finished."""
        self._unwritten.pop(shard_id, None)
        del self.reaches[shard_id]

    def _has_less(self, census: Census, into: ShardId) -> bool:
        """Return whether another node has a longer replica of the shard, or a replica of a later incarnation of it."""
        is_later = into.primary.node == census.shard_id.primary.node and into.primary not in self._roster
        return into == census.into and (into == census.shard_id or is_later)

    def waits_for(self) -> list[NodeId]:
        """Return the restarted nodes that took over a local shard and must resume before this node can continue."""
        return [heir.primary.node for shard_id, (heir, _) in self._heirs.items() if shard_id in self._asked]

    def _returned(self, heir: ShardId | None) -> ShardId | None:
        """Return the successor shard if its primary has also returned and not yet verified it, otherwise None."""
        if heir is None or heir.primary in self._roster or self._roster.of_node(heir.primary.node) is None:
            return None
        return heir

    def _waits_for(self, heir: ShardId, into: ShardId) -> bool:
        """Return whether to wait until the successor's primary has resumed its shard or handed it off.

        This node must not wait if the other node is waiting for it. That happens in two cases: a better replica of the
        successor is about to be taken over here (members of the first release rely on that), or both took over each
        other's shard and this node has the higher id.
        """
        mine = self._roster.mine.life.node
        is_mutual = into.primary.node == mine
        return not (self._takeover.knows_all(heir) or (is_mutual and mine > heir.primary.node))

    def _is_mutual(self, other: Incarnation) -> bool:
        """Return whether this node also took over a shard of the other node, and has the higher node id."""
        mine = self._roster.mine.life
        moved = self._loans.moves.destinations.items()
        took = any(before.primary.node == other.node and into.primary.node == mine.node for before, into in moved)
        return took and mine.node > other.node

    def _resume(self, log: ShardLog, census: Census, now_ms: int) -> None:
        """Serve a shard again after the query has shown that no other node took it over."""
        lent: dict[Incarnation, list[JobId]] = {}
        for record in log.shard.records.values():
            if record.worker is not None and record.worker != log.shard.home:
                lent.setdefault(record.worker, []).append(record.job)
        self._forget(log.id)
        log.frozen = False
        if log.home != self._roster.mine.life:
            log.home = self._roster.mine.life
            log.term += log.name == "delayed"
        # never declared dead: keep the id and the replicas, unless a node that is now gone had superseded this one
        else:
            self._transfer.rename(log)
        self._takeover.take_loans(log, census, lent, now_ms)
        self._on_resumed(log, now_ms)

    def _given(self, log: ShardLog, into: ShardId | None, now_ms: int) -> None:
        if into is None:  # the successor has departed or passed the shard on, so query again
            self._ask(log, now_ms)
        else:
            self._forget(log.id)

    def deadline_ms(self) -> int | None:
        """Return the time at which the next query is repeated, or None."""
        return min(self._again_ms.values(), default=None) if self._majority.holds else None
