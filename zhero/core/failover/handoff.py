"""Handoff: a live primary (the source) moves its shard to another member (the successor).

A handoff happens when a node leaves, or when a network partition heals. It has four steps:

1. The source stops changing the shard (it *freezes* the shard).
2. The source sends the shard in chunks, unless the successor already has a complete replica.
3. The successor merges either the whole shard or nothing into its own shard (see `reconcile.py`). It then announces the
   move to all members.
4. The successor confirms that the merged jobs are replicated. Only then does the source drop the shard and its
   replicas. If either node dies before that, the other node still has all jobs.

A large delayed queue can move to a node that is not the elected leader yet. That node builds a new shard for the queue,
one chunk per loop iteration. The node serves the new shard only when it is complete, and can discard it until then.

During a partition, two nodes can each merge a third node's shard into their own. The code calls this a *duplicate
import*. Each merge is announced to all members, including members that join later, so at least one of the two nodes
notices the duplicate. The node with the lower incarnation then hands off its whole shard to the other node and starts
an empty shard. That handoff compares the shards job by job, which removes the duplicate jobs.

A node has at most two outgoing handoffs, and remembers at most `DUPLICATES_MAX_COUNT` duplicate imports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import field
from itertools import chain

from ..dispatch.assignments import Assignments
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_schedules
from ..lazy_dataclass import dataclass
from ..membership.lifecycle import Stage
from ..membership.member_list import MemberList
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.roles import Role
from ..schema.effects import Outbox
from ..schema.ids import JobId
from ..schema.members import Incarnation, ShardId, ShardName
from ..schema.messages import HandoffAccepted, HandoffChunk, HandoffRefused, ShardMoved
from ..schema.records import Chunk, JobRecord
from ..schema.timestamps import earliest
from ..schema.validation import is_valid_chunk, misbehavior_event
from .in_doubt import finish_in_doubt_as_lost
from .returns import send_shard
from .shard_merge import ShardMerge
from .takeover import Takeover

DUPLICATES_MAX_COUNT = 1_000
WORKER_WAIT_MS = 1_000
"""How long a node delays accepting a shard whose jobs are assigned to workers that are not in its member list.

The delay gives these workers time to join.
"""
ANNOUNCED_MAX_COUNT = 100
"""The maximum number of recent shard moves (takeovers and handoffs) that this node announces to a new member.

The limit applies separately to local queues and to the delayed queue.
"""


@dataclass(slots=True)
class _DuplicateImport:
    """A record that this node and another node have both taken over the same shard during a network partition.

    This node merged the jobs into its own shard, and the other node merged them into `other_shard`. To remove the
    duplicates, this node hands its own shard off to the other node.

    Attributes:
        last_offered_to: The destination shard of the last attempted handoff. This node does not try the same
            destination twice.
    """

    other_shard: ShardId
    last_offered_to: ShardId | None = None


@dataclass(slots=True)
class _IncomingHandoff:
    """A shard that another primary is handing off to this node.

    Attributes:
        sender: The node that is handing off the shard, under its current incarnation.
        chunks: The chunks received so far.
        replica: A complete local replica that is used instead of chunks.
        clock_offset_ms: Local clock minus the sender's clock.
        log: If the incoming shard is a large delayed queue, the new local shard that is being built from it.
        merge: The merge into `log`.
        remaining_chunks: The chunks that are not yet merged into `log`.
        next_at_ms: When to merge the next chunk into `log`.
    """

    sender: Incarnation
    chunks: list[Chunk] = field(default_factory=list[Chunk])
    replica: Shard | None = None
    clock_offset_ms: int = 0
    log: ShardLog | None = None
    merge: ShardMerge | None = None
    remaining_chunks: Iterator[Chunk] = iter(())
    next_at_ms: int = 0

    def __iter__(self) -> Iterator[Chunk]:
        """Yield the contents of the incoming shard as chunks, with timestamps converted to the local clock."""
        if self.replica is None:
            return iter(self.chunks)
        return (
            chunk.shifted(self.clock_offset_ms)
            for chunk in chain(export_all(self.replica), (export_schedules(self.replica),))
        )

    def __len__(self) -> int:
        """Return the number of unfinished jobs in the incoming shard."""
        return sum(len(chunk.jobs) for chunk in self.chunks) if self.replica is None else len(self.replica)

    def records(self) -> Iterator[JobRecord]:
        """Yield the `JobRecord` objects of the incoming shard. Not every queued job has a `JobRecord`."""
        if self.replica is not None:
            return iter(self.replica.records.values())
        return (record for chunk in self.chunks for record in chunk.records)

    def start_merge(self, target: ShardLog, shard_id: ShardId) -> ShardMerge:
        """Return a `ShardMerge` that merges this incoming shard into the local shard `target`."""
        known = self.chunks[-1].known_logs if self.replica is None else self.replica.lineage.known.items()
        return ShardMerge(target, shard_id, known)

    def contains_job(self, job: JobId) -> bool:
        """Return whether the incoming shard contains the job, or the job's result."""
        if self.replica is not None:
            return job in self.replica or job in self.replica.results
        return any(chunk.mentions(job) for chunk in self.chunks)


class Handoffs:
    """Hands off this node's shards to other members, and accepts the shards that other primaries hand off.

    Args:
        choose_target: Returns the local shard into which an incoming shard is merged, or None to refuse it.
        prepare_shard: Creates an empty shard for the delayed queue with the given term. This does not make this node
            the elected leader.
        before_freeze: Called with a shard just before this node stops changing the shard in order to hand it off.
        on_handed_off: Called with each shard that a successor has accepted.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        assignments: Assignments,
        replication: Replicator,
        replicas: Replicas,
        takeover: Takeover,
        outbox: Outbox,
        choose_target: Callable[[ShardId, ShardLog | None], ShardLog | None],
        prepare_shard: Callable[[int], ShardLog],
        before_freeze: Callable[[ShardLog, int], None],
        on_handed_off: Callable[[ShardLog, int], None],
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._assignments = assignments
        self._replication = replication
        self._replicas = replicas
        self._takeover = takeover
        self._outbox = outbox
        self._choose_target = choose_target
        self._prepare_shard = prepare_shard
        self._before_freeze = before_freeze
        self._on_handed_off = on_handed_off
        self._successors: dict[ShardName, Incarnation] = {}  # valid while the role is HANDING_OFF
        self.refused_by: set[Incarnation] = set()  # the members that have refused a shard of this node
        self._incoming: dict[ShardId, _IncomingHandoff] = {}
        self._complete: list[tuple[Incarnation, ShardId, int]] = []  # source, shard, and arrival time of the last chunk
        self._check_at_ms: int | None = None
        self._duplicates: dict[ShardId, _DuplicateImport] = {}

    @property
    def is_idle(self) -> bool:
        """Whether no shard handoff is in progress, and none is needed to remove duplicate jobs after a partition."""
        return not (self._shards.has_role(Role.HANDING_OFF) or self._incoming or self._complete or self._duplicates)

    @property
    def _has_left(self) -> bool:
        return self._member_list.lifecycle.stage is Stage.LEFT

    def contains_job(self, job: JobId) -> bool:
        """Return whether the job is in a shard that is moving between nodes.

        If so, a request for the job must be retried.
        """
        incoming = self._incoming.values()
        frozen = (log.shard for log in self._shards if log.role is not Role.SERVING)
        return (
            any(job in source for source in frozen)
            or any(source.contains_job(job) for source in incoming)
            or self._takeover.contains_job(job)
        )

    # --- source -------------------------------------------------------------------------------------------------------

    def hand_off(self, log: ShardLog, successor: Incarnation, now_ms: int) -> None:
        """Stop serving a local shard, and send the shard to `successor`.

        If the handoff fails, the role becomes VERIFYING, and `rejoin.py` decides what happens next.
        """
        self._takeover.finish_imports(now_ms)
        self._before_freeze(log, now_ms)
        log.become(Role.HANDING_OFF)
        self._offer(log, successor, now_ms)

    def _offer(self, log: ShardLog, successor: Incarnation | None, now_ms: int) -> None:
        if successor is None or successor not in self._member_list:  # Only a member would reply.
            log.become(Role.VERIFYING)
            return
        self._successors[log.name] = successor
        if self._replication.has_full_replica(log, successor):
            self._replication.flush(log, now_ms)
            self._outbox.send_reliable(
                successor, HandoffChunk(log.id, Chunk(), True, now_ms, replica_index=log.last_index)
            )
        else:
            send_shard(self._outbox, successor, log.id, log.shard, now_ms)

    def _successor_of(self, log: ShardLog) -> Incarnation | None:
        """Return the member to which a local shard is being handed off, or None."""
        return self._successors[log.name] if log.role is Role.HANDING_OFF else None

    def handle_accepted(self, sender: Incarnation, message: HandoffAccepted, now_ms: int) -> None:
        log = self._shards.get(message.shard_id)
        if log is not None and self._successor_of(log) == sender:
            log.become(Role.RETIRED)
            self._replication.retire(log)
            self._assignments.handle_shard_moved(ShardMoved(message.shard_id, message.into))
            self._on_handed_off(log, now_ms)

    def handle_refused(self, sender: Incarnation, message: HandoffRefused, now_ms: int) -> None:
        log = self._shards.get(message.shard_id)
        if log is None or self._successor_of(log) != sender:
            return
        if message.lacks_replica:
            send_shard(self._outbox, sender, log.id, log.shard, now_ms)
        else:
            self.refused_by.add(sender)
            log.become(Role.VERIFYING)

    # --- successor ----------------------------------------------------------------------------------------------------

    def handle_chunk(self, sender: Incarnation, message: HandoffChunk, now_ms: int) -> None:
        if message.shard_id.primary.node != sender.node:
            return
        if not is_valid_chunk(message.chunk):
            raise ValueError("the peer handed off a shard chunk with invalid contents")
        # Both estimates of the offset include transit time, so they are never too small, and no job runs early.
        clock_offset_ms = now_ms - message.at_ms
        heartbeat_offset_ms = self._member_list.clock_offset_ms(sender)
        if heartbeat_offset_ms is not None:
            clock_offset_ms = min(clock_offset_ms, heartbeat_offset_ms)
        if message.replica_index:
            replica = self._replicas.get(message.shard_id)
            if replica is None or replica.last_index != message.replica_index or not replica.has_all_results:
                self._outbox.send_reliable(sender, HandoffRefused(message.shard_id, lacks_replica=True))
                return
            replica.is_frozen = True  # if the source keeps the shard after all, it sends a new snapshot
            self._incoming[message.shard_id] = _IncomingHandoff(
                sender, replica=replica.shard, clock_offset_ms=clock_offset_ms
            )
        else:
            # One offset for all chunks keeps their timestamps in order.
            incoming = self._incoming.setdefault(
                message.shard_id, _IncomingHandoff(sender, clock_offset_ms=clock_offset_ms)
            )
            incoming.chunks.append(message.chunk.shifted(incoming.clock_offset_ms))
        if message.last:
            self._complete.append((sender, message.shard_id, now_ms))

    def process_pending(self, now_ms: int, *, may_wait: bool = True) -> None:
        """Accept or refuse each incoming shard handoff whose chunks have all arrived.

        A handoff is postponed while the local destination shard is read-only. A node that is leaving refuses all
        handoffs.

        If this node and another node have both taken over the same shard, this method also starts the handoff that
        removes the duplicate jobs.

        Args:
            may_wait: Whether a handoff may be completed in a later call. If true, a large shard is merged in several
                steps, and this node waits for the workers of the shard's jobs to join.
        """
        complete, self._complete, self._check_at_ms = self._complete, [], None
        for sender, shard_id, since_ms in complete:
            target = self._shards.own if shard_id.name == "own" else self._shards.delayed
            if target is not None and target.role is not Role.SERVING and not self._has_left:
                if self._must_break_cycle(target, sender):
                    del self._incoming[shard_id]
                    self._outbox.send_reliable(sender, HandoffRefused(shard_id))
                else:
                    self._complete.append((sender, shard_id, since_ms))
            elif (
                may_wait
                and not self._has_left
                and now_ms < since_ms + WORKER_WAIT_MS
                and self._has_unknown_worker(shard_id)
            ):
                self._complete.append((sender, shard_id, since_ms))
                self._check_at_ms = earliest(self._check_at_ms, since_ms + WORKER_WAIT_MS)
            elif may_wait and self._build_next_chunk(sender, shard_id, now_ms):
                self._complete.append((sender, shard_id, since_ms))
            else:
                self._accept(sender, shard_id, now_ms)
        self._resolve_duplicates(now_ms)

    def _has_unknown_worker(self, shard_id: ShardId) -> bool:
        """Return whether a job in the incoming shard is assigned to a worker that is not in this node's member list.

        This can happen just after a network partition has ended.
        """
        incoming = self._incoming.get(shard_id)
        if incoming is None or incoming.log is not None:
            return False
        return any(
            record.worker is not None and self._member_list.current_incarnation(record.worker) is None
            for record in incoming.records()
        )

    def _build_next_chunk(self, sender: Incarnation, shard_id: ShardId, now_ms: int) -> bool:
        """Merge the next chunk of a large delayed queue that is being handed off to this node.

        Return True if the merge continues in a later loop iteration. Return False if the caller should now accept or
        refuse the handoff.
        """
        incoming = self._incoming.get(shard_id)
        becomes_owner = shard_id.name == "delayed" and self._shards.delayed is None and sender in self._member_list
        if incoming is None or self._has_left or not becomes_owner:
            return False
        if incoming.merge is None:
            if len(incoming) <= self._shards.own.shard.limits.at_once_count:
                return False
            incoming.log, incoming.remaining_chunks = self._prepare_shard(shard_id.term + 1), iter(incoming)
            incoming.merge = incoming.start_merge(incoming.log, shard_id)
        if now_ms >= incoming.next_at_ms:
            chunk = next(incoming.remaining_chunks, None)
            if chunk is None or not self._merge(incoming.merge, [chunk], sender, shard_id, now_ms):
                return False
            incoming.next_at_ms = now_ms + 1
        self._check_at_ms = earliest(self._check_at_ms, incoming.next_at_ms)
        return True

    def deadline_ms(self) -> int | None:
        """Return the time at which `process_pending` must run again for an incoming handoff, or None."""
        return self._check_at_ms

    def _must_break_cycle(self, log: ShardLog, sender: Incarnation) -> bool:
        """Return whether to refuse a shard from `sender` in order to prevent a deadlock.

        A node does not accept a shard while it is handing off its own. Nodes that hand off their shards to each other
        in a cycle would therefore wait for ever, unless one of them refuses.
        """
        successor = self._successor_of(log)
        # A node refuses only if its incarnation is higher than the sender's. Every cycle contains such a node, so every
        # cycle is broken.
        if successor is None or self._member_list.local.incarnation <= sender:
            return False
        # Both nodes of a two-node cycle can detect the cycle. In a longer cycle, each node sees only its two
        # neighbours, so it assumes a cycle if both neighbours are leaving.
        neighbours = self._member_list.get(sender), self._member_list.get(successor)
        return successor == sender or all(member is not None and member.is_leaving for member in neighbours)

    def _accept(self, sender: Incarnation, shard_id: ShardId, now_ms: int) -> None:
        incoming = self._incoming.pop(shard_id, None)
        if incoming is None or sender not in self._member_list:
            return
        target = None if self._has_left else self._choose_target(shard_id, incoming.log)
        if target is None:
            self._outbox.send_reliable(sender, HandoffRefused(shard_id))
            return
        self._takeover.drop(shard_id, now_ms)
        self._takeover.finish_imports(now_ms)
        merge, chunks = incoming.merge, incoming.remaining_chunks
        if merge is None or target is not incoming.log:
            merge, chunks = incoming.start_merge(target, shard_id), iter(incoming)
        if not self._merge(merge, chunks, sender, shard_id, now_ms):
            return
        merge.finish()
        finish_in_doubt_as_lost(target, sender.node, now_ms)
        into = target.id
        for member in self._member_list.others:
            self._outbox.send_reliable(member.incarnation, ShardMoved(shard_id, into))
        self._takeover.requeue_orphans(target, now_ms)
        self._assignments.handle_shard_moved(ShardMoved(shard_id, into))
        # The source may be the only other member.
        staying_count = sum(not member.is_leaving for member in self._member_list.peers)
        replica_count = min(target.shard.limits.backups, staying_count)
        target.when_committed(replica_count, lambda: self._confirm(sender, shard_id, into))

    def _merge(
        self, merge: ShardMerge, chunks: Iterable[Chunk], sender: Incarnation, shard_id: ShardId, now_ms: int
    ) -> bool:
        """Merge the chunks of an incoming shard into a local shard, and return whether that succeeded.

        If the merge fails, the handoff is refused, and the sender keeps its whole shard.
        """
        try:
            for chunk in chunks:
                merge.add(chunk, now_ms)
        except Exception as error:
            self._incoming.pop(shard_id, None)
            self._outbox.emit(misbehavior_event(sender, HandoffChunk(shard_id, Chunk(), True), error))
            self._outbox.send_reliable(sender, HandoffRefused(shard_id))
            return False
        return True

    def _confirm(self, sender: Incarnation, shard_id: ShardId, into: ShardId) -> None:
        if sender in self._member_list:
            self._outbox.send_reliable(sender, HandoffAccepted(shard_id, into))

    # --- duplicate imports --------------------------------------------------------------------------------------------

    def announce_imports(self, to: Incarnation) -> None:
        """Notify the new member `to` of recent shard moves to and from this node."""
        # The member can lack this information after a restart or a network partition. For example, the member might
        # still regard a former leader as the primary of the delayed queue, although that leader's shard was merged into
        # this node's shard.
        own, latest = self._shards.own, self._assignments.moves.resolve
        moved_shards = [moved_id for moved_id in self._assignments.moves.destinations if moved_id.name == "own"]
        imported = [
            moved_id
            for moved_id in moved_shards
            if moved_id.primary.node == own.primary.node or (latest(moved_id) == own.id and own.role is Role.SERVING)
        ]
        imported = [moved_id for moved_id in imported if moved_id not in self._assignments.moves.partial]
        local = self._member_list.local.incarnation
        delayed_ids = [
            moved_id
            for moved_id in self._assignments.moves.destinations
            if moved_id.name == "delayed" and latest(moved_id).primary == local
        ]
        delayed_log = self._shards.delayed
        if delayed_log is not None and delayed_log.role is not Role.SERVING:
            delayed_ids = []  # the shard's future id is not known yet
        for shard_id in (*imported[-ANNOUNCED_MAX_COUNT:], *delayed_ids[-ANNOUNCED_MAX_COUNT:]):
            self._outbox.send_reliable(to, ShardMoved(shard_id, latest(shard_id)))

    def detect_duplicate(self, sender: Incarnation, message: ShardMoved) -> bool:
        """Return whether `message` shows that this node and another node have both taken over the same shard.

        If so, this method arranges a handoff between the two nodes, which removes the duplicate jobs. The caller must
        then not record the shard move that `message` announces.
        """
        shard_id, into, own = message.shard_id, message.into, self._shards.own.id
        latest = self._assignments.moves.resolve(shard_id)
        is_pending = latest.name == "own" and latest != shard_id and self._will_be_local(latest)
        if shard_id in (own, into) or not (is_pending or latest == own) or self._assignments.moves.resolve(into) == own:
            return False
        if not is_pending and self._member_list.local.incarnation > into.primary:
            # the other node has the lower incarnation, so it must hand off
            self._outbox.send_reliable(sender, ShardMoved(shard_id, own))
        elif shard_id not in self._duplicates:
            self._duplicates[shard_id] = _DuplicateImport(into)
            if len(self._duplicates) > DUPLICATES_MAX_COUNT:
                del self._duplicates[next(iter(self._duplicates))]
        return True

    def _will_be_local(self, shard_id: ShardId) -> bool:
        """Return whether this node is about to take over the shard, or to resume its recovered shard under that id."""
        local = self._member_list.local.incarnation
        is_recovering = self._shards.own.primary.boot != local.boot
        return (is_recovering and shard_id.primary == local) or self._takeover.awaits_takeover(shard_id)

    def _resolve_duplicates(self, now_ms: int) -> None:
        """Remove the duplicate jobs that exist because this node and another node have both taken over the same shard.

        The node with the lower incarnation hands off its whole shard to the other node, which merges the two shards.
        """
        for shard_id, duplicate in list(self._duplicates.items()):
            own, into, latest = (
                self._shards.own,
                self._assignments.moves.resolve(duplicate.other_shard),
                self._assignments.moves.resolve(shard_id),
            )
            if self._will_be_local(latest):
                continue
            if latest != own.id or into == own.id:
                del self._duplicates[shard_id]
            elif into.primary in self._member_list and self._member_list.local.incarnation > into.primary:
                self._outbox.send_reliable(into.primary, ShardMoved(shard_id, own.id))
                del self._duplicates[shard_id]
            elif (
                into != duplicate.last_offered_to
                and into.primary in self._member_list
                and own.role is Role.SERVING
                and not self._has_left
            ):
                duplicate.last_offered_to = into
                self.hand_off(own, into.primary, now_ms)

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Update the handoffs after a member has died or left.

        Each handoff to that member fails or is redirected to another member. Each handoff from that member is
        discarded.
        """
        self.refused_by.discard(incarnation)
        for log in self._shards:
            if self._successor_of(log) == incarnation:
                # If the process has rejoined, it may already have the shard, so send the shard there again.
                self._offer(log, self._member_list.current_incarnation(incarnation), now_ms)
        self._complete = [entry for entry in self._complete if entry[0] != incarnation]
        self._incoming = {shard_id: item for shard_id, item in self._incoming.items() if item.sender != incarnation}

    def reset_after_rejoin(self) -> None:
        """Discard the incoming handoffs after this node has rejoined, because its connections were reset."""
        self._incoming.clear()
        self._complete.clear()
