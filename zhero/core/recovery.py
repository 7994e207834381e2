"""Recovery from the journal after a restart.

The node rebuilds each shard from its last compaction and the entries after it. The runs of the old process are lost.

Shards for which the node was the primary start frozen, because another member may have taken them over. The node waits
until its former peers are back, `solo_after` has passed, or a member is about to take a shard over. It then asks who
has its shards (`failover/rejoin.py`). It resumes a shard that no member has, and otherwise hands its state to the new
primary. A node that was alone resumes immediately.

A recovered replica is dropped if its primary is alive or comes back, because that primary creates a new replica.
Otherwise the backups take over from their replicas, as after any death.

A damaged journal yields only out-of-sync replicas (last index 0) under a new node id, so that any replica on another
member is preferred.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..errors import Bug
from .api.routing import Routing
from .dispatch.loans import Loans
from .failover.owner import Ownership
from .failover.rejoin import Rejoin
from .failover.takeover import Takeover
from .jobs.shard import Shard
from .jobs.snapshot import export_all
from .journal.writer import JournalWriter
from .limits import Limits
from .membership.majority import Majority
from .membership.roster import Roster
from .replication.backup import Replica, Replicas
from .replication.log import ShardLog, Shards
from .schema.effects import Outbox
from .schema.entries import Imported, PrimaryRejoined
from .schema.facts import Recovered
from .schema.journal import JournalContents, StoredSegment
from .schema.values import NodeId, ShardId


class Recovery:
    """The restoration of shards and replicas from a journal. Its state is bounded by the number of segments."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        replicas: Replicas,
        loans: Loans,
        takeover: Takeover,
        ownership: Ownership,
        rejoin: Rejoin,
        journal: JournalWriter,
        routing: Routing,
        limits: Limits,
        outbox: Outbox,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._majority = majority
        self._replicas = replicas
        self._loans = loans
        self._takeover = takeover
        self._ownership = ownership
        self._rejoin = rejoin
        self._journal = journal
        self._routing = routing
        self._limits = limits
        self._outbox = outbox
        self._waited_for: Sequence[NodeId] = ()  # The other members when this node stopped.
        self._until_ms: int | None = None  # The end of the wait for them; None until this node has joined.
        self._homes_wait = False
        self._copies_wait: list[ShardId] = []

    def take(self, found: JournalContents) -> None:
        """Rebuild all shards and replicas from the journal. The shards stay frozen, so no job is assigned yet."""
        count = 0
        for shelf in found.segments:
            shard = rebuilt(shelf, self._limits)
            if shelf.is_replica:
                replica = Replica(shard, shard.last, shelf.behind_ms, True, written=shard.last)
                self._replicas.put(shelf.shard_id, replica)
                if shelf.is_damaged:
                    replica.pieces = list(export_all(shard))  # The replica is not stored in any segment yet.
                    for source in _parts_of(shelf):
                        # Seed 900411: without this record, the source was taken over again and a job had two primaries.
                        # Mark the move as partial, because data may be lost here and other replicas are still needed.
                        self._loans.moves.moved[source], self._loans.moves.moving[source] = shelf.shard_id, None
                else:
                    self._journal.place(replica, shelf)
                self._copies_wait.append(shelf.shard_id)
                self._takeover.expected[shelf.shard_id] = None
                continue
            log = ShardLog(shard, shelf.shard_id.term)
            log.home, log.frozen = shelf.shard_id.primary, True
            self._shards.begin(log)
            self._journal.place(log, shelf)
            self._rejoin.reaches[log.id] = shard.last - _frozen_count(shelf)
            self._homes_wait = True
            count += len(shard)
        self._waited_for = found.metadata.nodes
        self._journal.before = found.metadata
        self._majority.remember(found.metadata.nodes)
        delayed = found.metadata.delayed
        owned_here = any(it.shard_id.name == "delayed" and not it.is_replica for it in found.segments)
        if delayed is not None and not owned_here and self._waited_for:
            self._ownership.waits_for_owner = True
        for source, into in self._journal.taken():
            is_own = into not in self._replicas
            self._loans.moves.moved[source] = self._rejoin.name_to_be(into) if is_own else into
            if self._replicas.get(source) is not None:
                self._loans.moves.moving[source] = None  # The node stopped before the import was complete.
        if found.segments:
            self._outbox.emit(Recovered(count, len(self._copies_wait)))

    @property
    def homes_wait(self) -> bool:
        """Whether this node has recovered shards and has not yet asked if another member took them over."""
        return self._homes_wait

    @property
    def is_at_rest(self) -> bool:
        """Whether recovery is complete: no recovered shard or replica waits for another member."""
        return not self._is_open

    def settle(self, now_ms: int) -> None:
        """Continue recovery once all former peers are back, or the wait for them has timed out."""
        if not self._is_open:
            self._journal.before = None
            return
        if not self._roster.mine.joined:
            return
        self._routing.doubt(now_ms)
        if self._until_ms is None:
            self._until_ms = now_ms + self._limits.solo_after_ms
        nodes = {row.life.node for row in self._roster.others}
        over = now_ms >= self._until_ms
        if over or self._rejoin.is_wanted or all(node in nodes for node in self._waited_for):
            # In a minority, wait: the majority may have taken the shards over.
            if self._homes_wait and self._majority.holds:
                self._homes_wait = False
                self._rejoin.recover(now_ms)
            if over or not self._waited_for:
                self._ownership.waits_for_owner = False
        for shard_id in list(self._copies_wait):
            if self._is_settled(shard_id, over=over, now_ms=now_ms):
                self._copies_wait.remove(shard_id)
                self._takeover.expected.pop(shard_id, None)
        if self._ownership.owner is not None:
            self._ownership.waits_for_owner = False

    def _is_settled(self, shard_id: ShardId, *, over: bool, now_ms: int) -> bool:
        """Drop a recovered replica if its primary is alive, or start a takeover if the wait has timed out.

        Returns:
            Whether the replica no longer has to wait.
        """
        replica = self._replicas.get(shard_id)
        if replica is None:
            return True
        if shard_id.primary in self._roster:
            self._replicas.drop(shard_id)
            return True
        if over:
            replica.followers = [row.life for row in self._roster.others]
            self._takeover.begin(shard_id, now_ms)
        return over

    @property
    def _is_open(self) -> bool:
        return self._homes_wait or bool(self._copies_wait) or self._ownership.waits_for_owner

    def on_given(self, log: ShardLog) -> None:
        """Record that the shards that were merged into a recovered shard have moved with it to its new primary."""
        into = self._loans.moves.moved.get(log.id)
        if into is not None and log.home != self._roster.mine.life:
            name = self._rejoin.name_to_be(log.id)
            for source in [source for source, it in self._loans.moves.moved.items() if it == name]:
                self._loans.moves.moved[source] = into

    def deadline_ms(self) -> int | None:
        """Return when the wait for the former peers ends, or None if the node is not waiting."""
        return self._until_ms if self._is_open and self._majority.holds else None


def _parts_of(shelf: StoredSegment) -> list[ShardId]:
    """Return the ids of the shards that were merged into the segment's shard."""
    return [*shelf.imported, *[entry.source for entry in shelf.entries if isinstance(entry, Imported)]]


def _frozen_count(shelf: StoredSegment) -> int:
    """Count the entries of earlier restarts that ended while the shard was still frozen. No replica has them."""
    return sum(isinstance(entry, PrimaryRejoined) and entry.primary > shelf.shard_id.primary for entry in shelf.entries)


def rebuilt(shelf: StoredSegment, limits: Limits) -> Shard:
    """Rebuild the shard that a segment stores. For a damaged segment, skip the entries that cannot be applied."""
    shard = Shard(shelf.shard_id.name, shelf.primary, shelf.epoch, limits)
    shard.take_in(shelf.contents)
    shard.epoch = shelf.epoch
    shard.last = max(0, shelf.last_index)
    shard.copies_asked.update(shelf.backup_counts)
    for entry in shelf.entries:
        try:
            shard.apply(entry)
        except (Bug, LookupError):
            if not shelf.is_damaged:
                raise
    if shelf.is_damaged:
        shard.last = 0
    shard.endings.clear()
    shard.given.clear()
    return shard
