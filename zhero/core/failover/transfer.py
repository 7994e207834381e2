"""Handoff: a live primary (the source) moves its shard to another member (the successor).

A handoff happens when a node leaves, or when two nodes meet again after a network partition. The source freezes the
shard and sends it in chunks; a successor that already has a complete replica needs no chunks. The successor merges the
whole shard or nothing (see `reconcile.py`), and broadcasts where the shard has moved. The source keeps the shard and
its replicas until the successor confirms that the merge is replicated. So if either node dies, the other has all jobs.

If a large delayed shard goes to a node that has none, that node builds it separately, one chunk per loop iteration. It
starts serving the shard only when it is complete, and can discard it until then.

During a partition, two nodes can both import the shard of a third: a *duplicate import*. Each import is announced to
all members, including those that arrive later, so at least one of the two notices. The lower incarnation then hands off
its whole shard to the other and starts a new one. The merge compares job by job, so the origin of each job does not
need to be tracked.

A node has at most two outgoing handoffs, and remembers at most `DUPLICATES_MAX_COUNT` duplicate imports.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import field
from itertools import chain

from ..dispatch.loans import Assignments
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_plans
from ..lazy_dataclass import dataclass
from ..membership.roster import Roster
from ..replication.backup import Replicas
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.messages import HandoffAccepted, HandoffChunk, HandoffRefused, ShardMoved
from ..schema.records import Chunk, JobRecord
from ..schema.validation import is_valid_chunk, misbehavior_event
from ..schema.values import Incarnation, JobId, ShardId, earliest
from .doubts import end_doubts
from .reconcile import merge
from .returns import offer
from .takeover import Takeover

DOUBLES_MAX_COUNT = 1_000
ARRIVES_MS = 1_000
"""Time to wait for an unknown worker to become a member, if an incoming shard has jobs assigned to it."""
TOLD_MAX_COUNT = 100
"""Number of recent imports that are announced to a new member."""


@dataclass(slots=True)
class _Gift:
    """A shard that this node is handing off. `on_done` receives the successor's shard id, or None on failure."""

    log: ShardLog
    to: Incarnation
    ended: Callable[[ShardId | None, int], None]


@dataclass(slots=True)
class _Double:
    """A shard that was imported both into the local shard and into `other_shard`.

    Attributes:
        last_offered_to: The shard to which a handoff was already attempted, so that it is not attempted again.
    """

    into: ShardId
    tried: ShardId | None = None


@dataclass(slots=True)
class _Coming:
    """A shard that another primary is handing off to this node.

    Attributes:
        chunks: The chunks received so far.
        replica: A complete local replica that is used instead of chunks.
        clock_offset_ms: Local clock minus the source's clock.
        log: The new delayed shard, if it is being built gradually.
        remaining_chunks: The chunks that are not yet merged into `log`.
        next_at_ms: When to merge the next chunk into `log`.
    """

    pieces: list[Chunk] = field(default_factory=list[Chunk])
    copy: Shard | None = None
    behind_ms: int = 0
    log: ShardLog | None = None
    rest: Iterator[Chunk] = iter(())
    at_ms: int = 0

    def __iter__(self) -> Iterator[Chunk]:
        """Yield the shard as chunks, with timestamps on the local clock."""
        if self.copy is None:
            return iter(self.pieces)
        return (it.shifted(self.behind_ms) for it in chain(export_all(self.copy), (export_plans(self.copy),)))

    def __len__(self) -> int:
        """Return the number of unfinished jobs."""
        return sum(len(it.jobs) for it in self.pieces) if self.copy is None else len(self.copy)

    def records(self) -> Iterator[JobRecord]:
        """Yield the job records. Jobs that are still stored in packed form have none."""
        if self.copy is not None:
            return iter(self.copy.records.values())
        return (record for chunk in self.pieces for record in chunk.records)

    def knows(self, job: JobId) -> bool:
        """Return whether the shard has the job or a record that it finished."""
        if self.copy is not None:
            return job in self.copy or job in self.copy.memory
        return any(it.mentions(job) for it in self.pieces)


class Transfer:
    """Hands off local shards, and accepts the shards of other primaries.

    Args:
        choose_target: Returns the local shard into which an incoming shard is merged, or None to refuse it.
        prepare_shard: Creates a delayed shard with the given term, without making this node the owner.
        before_freeze: Called with each shard just before it is frozen for a handoff.
        on_handed_off: Called with each shard that a successor has accepted.
        on_failed: Called with each shard whose handoff failed and that this node serves again.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        loans: Assignments,
        replication: Replication,
        replicas: Replicas,
        takeover: Takeover,
        outbox: Outbox,
        target: Callable[[ShardId, ShardLog | None], ShardLog | None],
        prepare: Callable[[int], ShardLog],
        before_given: Callable[[ShardLog, int], None],
        on_given: Callable[[ShardLog, int], None],
        on_kept: Callable[[ShardLog, int], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._loans = loans
        self._replication = replication
        self._replicas = replicas
        self._takeover = takeover
        self._outbox = outbox
        self._target = target
        self._prepare = prepare
        self._before_given = before_given
        self._on_given = on_given
        self._on_kept = on_kept
        self._gifts: dict[ShardId, _Gift] = {}
        self._coming: dict[ShardId, _Coming] = {}
        self._whole: list[tuple[Incarnation, ShardId, int]] = []  # source, shard, and arrival time of the last chunk
        self._look_at_ms: int | None = None
        self._doubles: dict[ShardId, _Double] = {}
        self.closed = False  # this node is leaving and refuses handoffs

    @property
    def is_at_rest(self) -> bool:
        """Whether no handoff is in progress and no duplicate import is unresolved."""
        return not (self._gifts or self._coming or self._whole or self._doubles)

    @property
    def is_giving(self) -> bool:
        return bool(self._gifts)

    def gives(self, shard_id: ShardId) -> bool:
        """Return whether the local shard is being handed off."""
        return shard_id in self._gifts

    @property
    def receiving(self) -> Collection[ShardId]:
        """The ids of the shards that are being handed off to this node."""
        return self._coming.keys()

    def knows(self, job: JobId) -> bool:
        """Return whether the job is in a shard that is moving, so that a caller should ask about it again later."""
        coming = self._coming.values()
        frozen = (log.shard for log in self._shards if log.frozen)
        return any(job in it for it in frozen) or any(it.knows(job) for it in coming) or self._takeover.knows(job)

    # --- source -------------------------------------------------------------------------------------------------------

    def give(self, log: ShardLog, to: Incarnation, ended: Callable[[ShardId | None, int], None], now_ms: int) -> None:
        """Freeze a shard and send it to the successor. See `_OutgoingHandoff` for `on_done`."""
        self._takeover.finish(now_ms)
        self._before_given(log, now_ms)
        log.frozen = True
        self._gifts[log.id] = _Gift(log, to, ended)
        if to not in self._roster:  # a successor that is not a member would never reply
            self._fail(log.id, now_ms)
            return
        row = self._roster.get(to)
        if row is not None and row.protocol and self._replication.has_all(log, to):
            self._replication.flush(log, now_ms)
            self._outbox.send_reliable(to, HandoffChunk(log.id, Chunk(), True, now_ms, replica_index=log.last))
        else:
            offer(self._outbox, to, log.id, log.shard, now_ms)

    def on_taken(self, sender: Incarnation, message: HandoffAccepted, now_ms: int) -> None:
        gift = self._gifts.get(message.shard_id)
        if gift is None or gift.to != sender:
            return
        del self._gifts[message.shard_id]
        self._replication.retire(gift.log)
        self._loans.handle_shard_moved(ShardMoved(message.shard_id, message.into))
        self._on_given(gift.log, now_ms)
        gift.ended(message.into, now_ms)

    def on_refused(self, sender: Incarnation, message: HandoffRefused, now_ms: int) -> None:
        gift = self._gifts.get(message.shard_id)
        if gift is None or gift.to != sender:
            return
        if message.lacks_replica:
            offer(self._outbox, sender, message.shard_id, gift.log.shard, now_ms)
        else:
            self._fail(message.shard_id, now_ms)

    def _fail(self, shard_id: ShardId, now_ms: int) -> None:
        gift = self._gifts.pop(shard_id)
        gift.log.frozen = False
        into = self._loans.moves.resolve(shard_id)
        if into != shard_id and into.primary in self._roster and into.primary not in (gift.to, self._roster.mine.life):
            self.give(gift.log, into.primary, gift.ended, now_ms)  # the successor has passed its shard on
            return
        gift.ended(None, now_ms)
        if not gift.log.frozen:  # otherwise `on_done` has frozen it to verify it again
            self._loans.resume_shard(gift.log.id)
            self.rename(gift.log)
            self._on_kept(gift.log, now_ms)

    def rename(self, log: ShardLog) -> None:
        """Give a shard a new id if other members may believe that it was merged into a shard that is now gone."""
        before = log.id
        into = self._loans.moves.resolve(before)
        if into == before:
            return
        self._replication.renew(log)
        log.term = (max(log.term, into.term) if log.name == "delayed" else log.term) + 1
        took = ShardMoved(before, log.id)
        for row in self._roster.others:
            self._outbox.send_reliable(row.life, took)
        self._loans.handle_shard_moved(took)

    # --- successor ----------------------------------------------------------------------------------------------------

    def on_offer(self, sender: Incarnation, message: HandoffChunk, now_ms: int) -> None:
        if message.shard_id.primary.node != sender.node:
            return
        if not is_valid_chunk(message.chunk):
            raise ValueError("the handoff chunk is invalid")
        # Both estimates of the offset include transit time, so they are never too small, and no job runs early.
        behind_ms = now_ms - message.at_ms
        said_ms = self._roster.behind_ms(sender)
        if said_ms is not None:
            behind_ms = min(behind_ms, said_ms)
        if message.replica_index:
            replica = self._replicas.get(message.shard_id)
            if replica is None or replica.number != message.replica_index or not replica.is_complete:
                self._outbox.send_reliable(sender, HandoffRefused(message.shard_id, lacks_replica=True))
                return
            replica.is_still = True  # if the source keeps the shard after all, it sends a new snapshot
            self._coming[message.shard_id] = _Coming(copy=replica.shard, behind_ms=behind_ms)
        else:
            # One offset for all chunks keeps their timestamps in order.
            coming = self._coming.setdefault(message.shard_id, _Coming(behind_ms=behind_ms))
            coming.pieces.append(message.chunk.shifted(coming.behind_ms))
        if message.last:
            self._whole.append((sender, message.shard_id, now_ms))

    def settle(self, now_ms: int, *, waits: bool = True) -> None:
        """Accept or refuse the handoffs that have arrived completely, and resolve duplicate imports.

        A handoff waits while its target shard is frozen. A node that is leaving refuses all handoffs.

        Args:
            may_wait: Whether a handoff may also wait for unknown workers, or be built over several loop iterations.
        """
        whole, self._whole, self._look_at_ms = self._whole, [], None
        for sender, shard_id, since_ms in whole:
            into = self._shards.own if shard_id.name == "own" else self._shards.delayed
            if into is not None and into.frozen and not self.closed:
                if self._crosses(into, sender):
                    del self._coming[shard_id]
                    self._outbox.send_reliable(sender, HandoffRefused(shard_id))
                else:
                    self._whole.append((sender, shard_id, since_ms))
            elif waits and not self.closed and now_ms < since_ms + ARRIVES_MS and self._lacks_executor(shard_id):
                self._whole.append((sender, shard_id, since_ms))
                self._look_at_ms = earliest(self._look_at_ms, since_ms + ARRIVES_MS)
            elif waits and self._builds(sender, shard_id, now_ms):
                self._whole.append((sender, shard_id, since_ms))
            else:
                self._take(sender, shard_id, now_ms)
        self._settle_doubles(now_ms)

    def _lacks_executor(self, shard_id: ShardId) -> bool:
        """Return whether a job is assigned to a worker that is not a member yet, as happens just after a partition."""
        it = self._coming.get(shard_id)
        if it is None or it.log is not None:
            return False
        return any(one.worker is not None and self._roster.now(one.worker) is None for one in it.records())

    def _builds(self, sender: Incarnation, shard_id: ShardId, now_ms: int) -> bool:
        """Merge the next chunk of a large delayed shard. Return whether this gradual build is still in progress."""
        it = self._coming.get(shard_id)
        is_for_here = shard_id.name == "delayed" and self._shards.delayed is None and sender in self._roster
        if it is None or self.closed or not is_for_here:
            return False
        if it.log is None:
            if len(it) <= self._shards.own.shard.limits.at_once_count:
                return False
            it.log, it.rest = self._prepare(shard_id.term + 1), iter(it)
        if now_ms >= it.at_ms:
            chunk = next(it.rest, None)
            if chunk is None or not self._merge(it.log, [chunk], sender, shard_id, now_ms):
                return False
            it.at_ms = now_ms + 1
        self._look_at_ms = earliest(self._look_at_ms, it.at_ms)
        return True

    def deadline_ms(self) -> int | None:
        """Return the time at which a waiting handoff needs attention again, or None."""
        return self._look_at_ms

    def _crosses(self, log: ShardLog, sender: Incarnation) -> bool:
        """Return whether to refuse a handoff because the sources may be waiting for one another in a cycle.

        A cycle of two nodes is visible to both. In a longer cycle of leaving nodes, each sees only its two neighbours.
        But every cycle has a node that receives from a lower incarnation, and that node refuses.
        """
        gift = self._gifts.get(log.id)
        if gift is None or self._roster.mine.life <= sender:
            return False
        neighbours = self._roster.get(sender), self._roster.get(gift.to)
        return gift.to == sender or all(row is not None and row.leaves for row in neighbours)

    def _take(self, sender: Incarnation, shard_id: ShardId, now_ms: int) -> None:
        it = self._coming.pop(shard_id, None)
        if it is None or sender not in self._roster:
            return
        target = None if self.closed else self._target(shard_id, it.log)
        if target is None:
            self._outbox.send_reliable(sender, HandoffRefused(shard_id))
            return
        self._takeover.drop(shard_id, now_ms)
        self._takeover.finish(now_ms)
        if not self._merge(target, it.rest if target is it.log else it, sender, shard_id, now_ms):
            return
        end_doubts(target, sender.node, now_ms)
        into = target.id
        for row in self._roster.others:
            self._outbox.send_reliable(row.life, ShardMoved(shard_id, into))
        self._takeover.orphans(target, now_ms)
        self._loans.handle_shard_moved(ShardMoved(shard_id, into))
        staying = sum(not row.leaves for row in self._roster.peers)  # the source may be the only other member
        copies = min(target.shard.limits.backups, staying)
        target.when_committed(copies, lambda: self._confirm(sender, shard_id, into))

    def _merge(
        self, target: ShardLog, chunks: Iterable[Chunk], sender: Incarnation, shard_id: ShardId, now_ms: int
    ) -> bool:
        """Merge chunks into the target, and return whether that succeeded. If not, the source keeps its whole shard."""
        try:
            for chunk in chunks:
                merge(target, chunk, shard_id, now_ms)
        except Exception as error:
            self._coming.pop(shard_id, None)
            self._outbox.emit(misbehavior_event(sender, HandoffChunk(shard_id, Chunk(), True), error))
            self._outbox.send_reliable(sender, HandoffRefused(shard_id))
            return False
        return True

    def _confirm(self, sender: Incarnation, shard_id: ShardId, into: ShardId) -> None:
        if sender in self._roster:
            self._outbox.send_reliable(sender, HandoffAccepted(shard_id, into))

    # --- duplicate imports --------------------------------------------------------------------------------------------

    def tell_taken(self, to: Incarnation) -> None:
        """Announce to a new member which shards this node has imported, and where its own earlier shards went.

        The member may come from the other side of a partition or from a restart. It may also still follow an owner
        whose delayed shard was merged into this node's.
        """
        own, latest = self._shards.own, self._loans.moves.resolve
        known = [it for it in self._loans.moves.destinations if it.name == "own"]
        taken = [it for it in known if it.primary.node == own.home.node or (latest(it) == own.id and not own.frozen)]
        taken = [it for it in taken if it not in self._loans.moves.partial]
        mine = self._roster.mine.life
        queues = [
            it for it, into in self._loans.moves.destinations.items() if it.name == "delayed" and into.primary == mine
        ]
        queue = self._shards.delayed
        if queue is not None and queue.frozen:
            queues = []  # the shard's future id is not known yet
        for shard_id in (*taken[-TOLD_MAX_COUNT:], *queues[-TOLD_MAX_COUNT:]):
            self._outbox.send_reliable(to, ShardMoved(shard_id, latest(shard_id)))

    def is_double(self, sender: Incarnation, message: ShardMoved) -> bool:
        """Return whether a shard that moved elsewhere was also imported here, and if so start to resolve that.

        The caller must leave the assignments of such a shard unchanged for now.
        """
        shard_id, into, own = message.shard_id, message.into, self._shards.own.id
        latest = self._loans.moves.resolve(shard_id)
        comes = latest.name == "own" and latest != shard_id and self._takeover.is_to_take(latest)
        if shard_id in (own, into) or not (comes or latest == own) or self._loans.moves.resolve(into) == own:
            return False
        if not comes and self._roster.mine.life > into.primary:
            self._outbox.send_reliable(sender, ShardMoved(shard_id, own))  # the other node is lower, so it hands off
        elif shard_id not in self._doubles:
            self._doubles[shard_id] = _Double(into)
            if len(self._doubles) > DOUBLES_MAX_COUNT:
                del self._doubles[next(iter(self._doubles))]
        return True

    def _settle_doubles(self, now_ms: int) -> None:
        """Hand off the local shard to a higher incarnation that has imported one of the same shards."""
        for shard_id, double in list(self._doubles.items()):
            own, into, latest = (
                self._shards.own,
                self._loans.moves.resolve(double.into),
                self._loans.moves.resolve(shard_id),
            )
            if self._takeover.is_to_take(latest):
                continue  # it is part of a shard that this node is about to import
            if latest != own.id or into == own.id:
                del self._doubles[shard_id]
            elif into.primary in self._roster and self._roster.mine.life > into.primary:
                self._outbox.send_reliable(into.primary, ShardMoved(shard_id, own.id))
                del self._doubles[shard_id]
            elif into != double.tried and into.primary in self._roster and not own.frozen and not self.closed:
                double.tried = into
                self.give(own, into.primary, lambda into, at_ms: None, now_ms)

    # --- membership changes -------------------------------------------------------------------------------------------

    def on_gone(self, life: Incarnation, now_ms: int) -> None:
        """Fail or redirect the handoffs to a departed member, and drop the handoffs from it."""
        now = self._roster.now(life)
        for shard_id, gift in list(self._gifts.items()):
            if gift.to == life and now is not None:
                # the process has rejoined and may already have the shard, so send it there again
                del self._gifts[shard_id]
                self.give(gift.log, now, gift.ended, now_ms)
            elif gift.to == life:
                self._fail(shard_id, now_ms)
        self._whole = [it for it in self._whole if it[0] != life]
        for shard_id in [it for it in self._coming if it.primary == life]:
            del self._coming[shard_id]

    def be_reborn(self, now_ms: int) -> None:
        """Drop all handoffs and unfreeze their shards, because the links have restarted."""
        self._coming.clear()
        self._whole.clear()
        gifts, self._gifts = self._gifts, {}
        for gift in gifts.values():
            gift.log.frozen = False
