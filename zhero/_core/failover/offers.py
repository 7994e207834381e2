"""The successor's side of a handoff (see `handoff.py`): receiving an offered shard, and accepting or refusing it.

The successor accepts either the whole shard or nothing. It merges a large shard one chunk per loop iteration:

- It merges a node's own shard into a shard that it is serving, as in a takeover (see `replica_import.py`). The source
  and its backups keep their copies until the last chunk is replicated.
- If it is not the owner yet and receives the delayed shard, it first *prepares* a new shard, which it does not serve.
  From a replica, it copies only the results and the linked jobs (see `import_order.py`). It then serves the shard, and
  merges the other jobs like those of an own shard.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Iterable, Iterator, Set
from dataclasses import field, replace
from functools import partial
from itertools import chain

from zhero._model.rules.validation import is_valid_chunk, misbehavior_event
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.messages import HandoffAccepted, HandoffChunk, HandoffRefused, ShardMoved
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import JobState
from zhero._system.lazy_dataclass import dataclass

from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from ..replication.backup import Replica
from ..replication.log import ShardLog
from ..replication.roles import BackupRole, Role
from ..shard.apply.moves import import_chunk
from ..shard.shard import Shard
from ..shard.snapshot import export_all, export_jobs, export_lineage, export_results, export_schedules
from .context import FailoverContext
from .handoff import Handoffs
from .hold import held_records
from .import_order import first_jobs, linked_jobs
from .owner import Ownership
from .recovery_query import SLOW_MEMBER_TIMEOUT_MS, RecoveryQueries, RecoveryQuery, Survey
from .replica_import import JOB_CHUNK_FACTOR, Import, ReplicaImports
from .shard_merge import ShardMerge
from .takeover import Takeover
from .workers import requeue_orphans

WORKER_WAIT_MS = 1_000
"""How long a node delays accepting a shard whose jobs are assigned to workers that have not joined it yet."""
FRESH_MS = SLOW_MEMBER_TIMEOUT_MS // 2
"""The age up to which an offer cannot be outdated. A takeover waits longer than this for the reply of this node."""


@dataclass(slots=True)
class _Offer:
    """A shard that another primary is handing off to this node.

    Attributes:
        clock_offset_ms: Local clock minus the sender's clock.
        ids: The remembered ids in `chunks`.
        replica: A complete local replica that is used instead of `chunks`.
        arrived_at_ms: When the last chunk arrived, or None if it has not.
        fresh_until_ms: After this time, this node must ask the members whether one has taken the shard over.
        has_passed_gate: Whether the sender knew of no newer state of the shard.
        is_checked: Whether this node has asked the members.
        merge: For a large delayed shard, the merge into the new local shard.
        linked: The jobs that `merge` receives before the shard is served, or None for all jobs.
        common: The jobs in `chunks` that the local shard of the same kind includes, if there is such a shard.
        copy: For a large own shard without a replica, the shard that is being assembled from `chunks`.
        remaining_chunks: The chunks that `merge` or `copy` has not received yet.
        next_at_ms: When to merge the next of those chunks.
    """

    sender: Incarnation
    clock_offset_ms: int
    members: MemberList
    chunks: list[Chunk] = field(default_factory=list[Chunk])
    ids: set[JobId] = field(default_factory=set[JobId])
    replica: Replica | None = None
    arrived_at_ms: int | None = None
    fresh_until_ms: int = 0
    has_passed_gate: bool = False
    is_checked: bool = False
    merge: ShardMerge | None = None
    linked: set[JobId] | None = None
    common: CommonJobs | None = None
    copy: Shard | None = None
    remaining_chunks: Iterator[Chunk] = iter(())
    next_at_ms: int = 0

    @property
    def is_building(self) -> bool:
        return self.merge is not None or self.copy is not None

    def job_count(self) -> int:
        if self.replica is not None:
            return self.replica.shard.kept_count
        return sum(len(chunk.jobs) + len(chunk.dead) for chunk in self.chunks)

    def records(self) -> Iterable[JobRecord]:
        if self.replica is not None:
            return self.replica.shard.jobs.records.values()
        return (record for chunk in self.chunks for record in chunk.records)

    def contains_job(self, job: JobId) -> bool:
        if self.replica is not None:
            return job in self.replica.shard or job in self.replica.shard.results
        return any(chunk.mentions(job) for chunk in self.chunks)

    def start_merge(self, target: ShardLog, shard_id: ShardId, linked: set[JobId] | None = None) -> None:
        """Begin a merge into `target`, and set `remaining_chunks` to the whole shard, or to its `linked` part."""
        common = self.common_with(target)
        self.merge, self.linked = (
            self.new_merge(target, shard_id, frozenset() if common is None else common.jobs),
            linked,
        )
        if self.replica is None:
            self.remaining_chunks = iter(self.chunks if common is None else common.other_chunks)
            return
        shard = self.replica.shard
        chunk_bytes = JOB_CHUNK_FACTOR * shard.limits.chunk_bytes
        if linked is None:
            chunks = chain(export_all(shard, chunk_bytes), (export_schedules(shard),))
        else:
            # A job that arrived after its result would count as gone.
            finished = (job for job in shard.results.jobs() if job in linked or job not in shard)
            jobs = filter(linked.__contains__, chain(shard.live(), shard.dead)) if linked else iter(())
            chunks = chain(export_jobs(shard, jobs), export_results(shard, finished, chunk_bytes))
        self.remaining_chunks = self._on_local_clock(chunks)

    def _on_local_clock(self, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
        return (chunk.shifted(self.clock_offset_ms) for chunk in chunks)

    def common_with(self, target: ShardLog) -> CommonJobs | None:
        """Return the jobs that a merge into `target` can skip, or None if there are few."""
        common = self.common
        is_large = common is not None and len(common.jobs) > target.shard.limits.at_once_count
        return common if common is not None and is_large and common.applies_to(target) else None

    def unlinked_chunks(self) -> Iterator[Chunk]:
        """Yield what `remaining_chunks` has left out, on the local clock."""
        if self.replica is not None and self.linked is not None:
            shard = self.replica.shard
            jobs = [job for job in (*shard.live(), *shard.dead) if job not in self.linked]
            chunks = chain(export_jobs(shard, jobs), export_results(shard, jobs), (export_schedules(shard),))
            yield from self._on_local_clock(chunks)

    def new_merge(self, target: ShardLog, shard_id: ShardId, common: Set[JobId] = frozenset()) -> ShardMerge:
        replica = self.replica
        included = self.chunks[-1] if replica is None else export_lineage(replica.shard, shard_id, replica.last_index)
        ids = self.ids if replica is None else replica.shard.results
        return ShardMerge(target, shard_id, included, self.members.has_process, common, ids)


@dataclasses.dataclass(eq=False, repr=False)
class Offers:
    """The component that accepts or refuses the shards that other primaries hand off to this node."""

    _context: FailoverContext
    _queries: RecoveryQueries
    _takeover: Takeover
    _imports: ReplicaImports
    _handoffs: Handoffs
    _ownership: Ownership

    def __post_init__(self) -> None:
        self._members = self._context.members
        self.pending: dict[ShardId, _Offer] = {}
        self._unconfirmed: dict[ShardId, Incarnation] = {}  # The accepted shards whose senders do not know that yet.
        self.check_at_ms: int | None = None

    def handle_chunk(self, sender: Incarnation, message: HandoffChunk, now_ms: int) -> None:
        shard_id = message.shard_id
        if shard_id.primary.node != sender.node:
            raise ValueError("the peer handed off the shard of another node")
        if not is_valid_chunk(message.chunk):
            raise ValueError("the peer handed off a shard chunk with invalid contents")
        # Both estimates of the offset include transit time, so they are never too small, and no job runs early.
        offset_ms, heartbeat_offset_ms = now_ms - message.at_ms, self._members.clock_offset_ms(sender)
        offset_ms = offset_ms if heartbeat_offset_ms is None else min(offset_ms, heartbeat_offset_ms)
        offer = self.pending.get(shard_id)
        if offer is None or offer.arrived_at_ms is not None or offer.sender != sender:
            self._discard(shard_id)
            offer = _Offer(sender, offset_ms, self._members)  # One offset keeps the chunks' timestamps in order.
            if not message.replica_index and (target := self._context.shards.of_kind(shard_id.name)) is not None:
                offer.common = CommonJobs(target)
        if message.replica_index:
            if sender == shard_id.primary:
                self._takeover.cancel(shard_id)
            replica = offer.replica = self._context.replicas.get(shard_id)
            is_usable = replica is not None and replica.role is BackupRole.FOLLOWING and replica.has_all_results
            if replica is None or not is_usable or replica.last_index != message.replica_index:
                self._context.effects.send_reliable(sender, HandoffRefused(shard_id, lacks_replica=True))
                return
            replica.become(BackupRole.OFFERED)
        else:
            offer.chunks.append(message.chunk.shifted(offer.clock_offset_ms))
            offer.ids.update([job for job, _ in message.chunk.keyed_ids])
            if offer.common is not None:
                offer.common.add(offer.chunks[-1])
        self.pending[shard_id] = offer
        if message.last:
            offer.has_passed_gate = message.has_passed_gate
            offer.arrived_at_ms, offer.fresh_until_ms = now_ms, message.at_ms + offset_ms + FRESH_MS

    def handle_pause(self) -> None:
        """Treat all offers as possibly outdated, because this process was stalled."""
        for shard_id, offer in self.pending.items():
            offer.fresh_until_ms = 0
            self._queries.cancel(Survey.OFFER.key(shard_id))

    def handle_member_removed(self, incarnation: Incarnation) -> None:
        """Discard the offers of a member that has died or left, unless an offer may be the only copy of its shard."""
        self._unconfirmed = {key: sender for key, sender in self._unconfirmed.items() if sender != incarnation}
        has_left = self._members.final_state(incarnation) is MemberState.LEFT
        for shard_id, offer in list(self.pending.items()):
            if offer.sender == incarnation and not (has_left and offer.chunks and offer.arrived_at_ms is not None):
                self._discard(shard_id)

    def _discard(self, shard_id: ShardId) -> None:
        offer = self.pending.pop(shard_id, None)
        self._queries.cancel(Survey.OFFER.key(shard_id))
        if offer is not None and offer.replica is not None and offer.replica.role is BackupRole.OFFERED:
            offer.replica.become(BackupRole.FOLLOWING)

    def _refuse(self, shard_id: ShardId, *, is_outdated: bool = False) -> None:
        sender = self.pending[shard_id].sender
        self._discard(shard_id)
        if sender in self._members:
            self._context.effects.send_reliable(sender, HandoffRefused(shard_id, is_outdated=is_outdated))

    def process_pending(self, now_ms: int, *, leavers: Container[Incarnation] = ()) -> None:
        """Accept or refuse each complete offer, if that is possible now.

        Args:
            leavers: The members that are about to be removed. Their offers cannot be merged in several steps, and
                cannot wait for the workers of their jobs to join.
        """
        self.check_at_ms = None
        for shard_id, offer in list(self.pending.items()):
            if offer.arrived_at_ms is None:
                continue
            target, may_wait = self._context.shards.of_kind(shard_id.name), offer.sender not in leavers
            is_for_other_owner = target is None and self._ownership.delayed_shard_id not in (None, shard_id)
            if self._members.shutdown.stage is Stage.LEFT or is_for_other_owner:
                self._refuse(shard_id)
            elif target is not None and target.role is not Role.SERVING:
                if self._must_break_cycle(target, offer.sender) or self._is_handed_back(target, shard_id):
                    self._refuse(shard_id)
            elif may_wait and now_ms < offer.arrived_at_ms + WORKER_WAIT_MS and self._has_unknown_worker(offer):
                self.check_at_ms = earliest(self.check_at_ms, offer.arrived_at_ms + WORKER_WAIT_MS)
            elif may_wait and self._imports.is_merging_into(target):
                continue  # Accepting this offer would complete the other merge in one step.
            elif may_wait and self._build_next_chunk(shard_id, offer, target, now_ms):
                self.check_at_ms = earliest(self.check_at_ms, offer.next_at_ms)
            elif now_ms >= offer.fresh_until_ms:
                self._check_with_members(shard_id, offer, now_ms)
            elif self._is_outdated(shard_id, offer):
                self._refuse(shard_id, is_outdated=True)
            else:
                self._accept(shard_id, offer, now_ms, may_split=may_wait)

    def _check_with_members(self, shard_id: ShardId, offer: _Offer, now_ms: int) -> None:
        """Wait for a reply from every member, and so for all messages that the members have sent before."""

        def on_done(query: RecoveryQuery, at_ms: int) -> None:
            offer.fresh_until_ms, offer.is_checked = at_ms + FRESH_MS, True

        if not self._queries.is_in_progress(Survey.OFFER.key(shard_id)):
            self._queries.survey(Survey.OFFER, shard_id, on_done, now_ms, without=offer.sender)

    def _is_outdated(self, shard_id: ShardId, offer: _Offer) -> bool:
        """Return whether another member has taken over the offered shard, or is about to, since the offer was sent."""
        into = self._context.moves.resolve(shard_id)
        if into != shard_id and into.primary.node == self._members.local.incarnation.node:
            return False
        fenced_by = self._context.fences.requester_of(shard_id)
        is_claimed = fenced_by is not None and fenced_by.node != offer.sender.node and fenced_by in self._members
        return is_claimed or (offer.is_checked and into != shard_id and into.primary in self._members)

    def _has_unknown_worker(self, offer: _Offer) -> bool:
        return not offer.is_building and any(
            record.worker is not None and self._members.current_incarnation(record.worker) is None
            for record in offer.records()
        )

    def _must_break_cycle(self, log: ShardLog, sender: Incarnation) -> bool:
        """Return whether to refuse a shard, because nodes that hand off in a cycle would wait for ever."""
        successor = self._handoffs.successor_of(log)
        # Every cycle contains a node whose incarnation is higher than its sender's, so every cycle is broken.
        if successor is None or self._members.local.incarnation <= sender:
            return False
        # A node sees only its neighbours, so it must assume a cycle. Only a leaving sender may wait for a successor
        # that stays: that is common in a deploy, and the sender's deadline ends the wait.
        source, target = self._members.get(sender), self._members.get(successor)
        is_deploy = source is None or (source.is_leaving and target is not None and not target.is_leaving)
        return not is_deploy

    def _is_handed_back(self, log: ShardLog, offered: ShardId) -> bool:
        """Return whether the successor of the delayed shard offers it back before it has confirmed the handoff."""
        # The successor has already merged the shard, so it has no offer to refuse. With a full disk it never confirms.
        is_handing_off = log.name == "delayed" and self._handoffs.successor_of(log) == offered.primary
        return is_handing_off and self._context.moves.resolve(log.id) == offered

    def _build_next_chunk(self, shard_id: ShardId, offer: _Offer, target: ShardLog | None, now_ms: int) -> bool:
        """Prepare the next chunk of a large shard. Return False if the offer is ready for the decision."""
        if not offer.is_building:
            if offer.job_count() <= self._context.limits.at_once_count:
                return False
            if target is None:
                log = self._ownership.prepare_shard(shard_id.term + 1)
                # Otherwise all jobs would be compared with the policies in the step that activates the shard.
                log.shard.queue.set_policies(self._context.shards.policies)
                offer.start_merge(log, shard_id, self._linked_jobs(offer, log))
            elif shard_id.name == "own" and offer.replica is None and offer.common_with(target) is None:
                offer.copy = Shard(
                    "own", shard_id.primary, 0, self._context.limits, self._context.id_reader, can_dispatch=False
                )
                offer.remaining_chunks = iter(offer.chunks)
            else:
                return False
        if now_ms >= offer.next_at_ms:
            chunk = next(offer.remaining_chunks, None)
            if chunk is None:
                return False
            self._merge(shard_id, offer, [chunk], now_ms)
            offer.next_at_ms = now_ms + 1
        return True

    def _linked_jobs(self, offer: _Offer, target: ShardLog) -> set[JobId] | None:
        """Return the jobs that a new delayed shard needs before it is served, or None if it needs all."""
        if offer.replica is None:
            return None
        shard = offer.replica.shard
        jobs = first_jobs(shard, target.shard) | linked_jobs(shard, target.shard.queue.policies)
        return jobs if self._imports.can_split(shard, jobs) else None

    def _merge(self, shard_id: ShardId, offer: _Offer, chunks: Iterable[Chunk], now_ms: int) -> bool:
        """Merge chunks and return whether that succeeded. If not, refuse the offer, and the sender keeps its shard."""
        merge = offer.merge
        try:
            for chunk in chunks:
                if merge is not None:
                    merge.add(chunk, now_ms)
                elif offer.copy is not None:
                    import_chunk(offer.copy, chunk)
        except Exception as error:
            message = HandoffChunk(shard_id, Chunk(), True)
            self._context.effects.emit(misbehavior_event(offer.sender, message, error))
            self._refuse(shard_id)
            return False
        return True

    def _accept(self, shard_id: ShardId, offer: _Offer, now_ms: int, *, may_split: bool) -> None:
        context, prepared = self._context, None if offer.merge is None else offer.merge.target
        is_own = shard_id.name == "own"
        target = context.shards.own if is_own else self._ownership.become_owner(shard_id, prepared)
        self._imports.finish(now_ms, into=target)
        can_split = is_own or (target is prepared and offer.linked is not None)
        is_split = can_split and may_split and self._start_import(shard_id, offer, target, now_ms)
        if not is_split:
            self._takeover.freeze(shard_id, now_ms)
            if target is not prepared:
                offer.start_merge(target, shard_id)
            assert offer.merge is not None
            if not self._merge(shard_id, offer, chain(offer.remaining_chunks, offer.unlinked_chunks()), now_ms):
                return
            offer.merge.finish(now_ms)
        self._discard(shard_id)
        if offer.sender in self._members:
            self._unconfirmed[shard_id] = offer.sender
        moved = ShardMoved(shard_id, target.id, is_split)
        context.broadcast(moved)
        if not offer.has_passed_gate:
            target.close_gate()
        requeue_orphans(context, target, now_ms)
        context.primary_changes.handle_shard_moved(moved)
        if not is_split:
            target.when_durable(self._replica_count, partial(self._confirm, offer.sender, shard_id, target.id))

    @property
    def _replica_count(self) -> int:
        """The number of backups that must have the merged jobs. The source may be the only other member."""
        return min(self._context.limits.backups, sum(not member.is_leaving for member in self._members.peers))

    def _start_import(self, shard_id: ShardId, offer: _Offer, target: ShardLog, now_ms: int) -> bool:
        """Start to merge a shard in parts. Return False, and do nothing, if the shard cannot be split."""
        context, replica = self._context, offer.replica
        shard = offer.copy if replica is None else replica.shard
        if shard is None or offer.sender != shard_id.primary or offer.sender not in self._members:
            return False
        if shard_id in context.moves.destinations:
            return False
        merge = offer.merge or offer.new_merge(target, shard_id)
        offset_ms = 0 if replica is None else offer.clock_offset_ms
        if replica is None:
            self._takeover.freeze(shard_id, now_ms)
        item = Import(shard_id, shard, merge, offset_ms, now_ms, self._replica_count, self._handle_imported)
        if offer.linked is not None:
            self._imports.continue_handoff(item, offer.linked, now_ms)
        elif not self._imports.start_handoff(item, now_ms):
            return False
        if replica is not None:
            replica.become(BackupRole.IMPORTING)
        return True

    def _handle_imported(self, item: Import) -> None:
        """Reply to the source after the last part of its shard has been merged."""
        shard_id, target = item.shard_id, item.merge.target
        if not item.has_failed:
            target.when_durable(self._replica_count, partial(self._confirm, shard_id.primary, shard_id, target.id))
        elif shard_id.primary in self._members:
            self._context.effects.send_reliable(shard_id.primary, HandoffRefused(shard_id))

    def owes_confirmation(self, log: ShardLog) -> bool:
        """Return whether a member still keeps a shard that was merged into `log`, and would serve it again."""
        return any(shard_id.name == log.name for shard_id in self._unconfirmed)

    def _confirm(self, sender: Incarnation, shard_id: ShardId, into: ShardId) -> None:
        self._unconfirmed.pop(shard_id, None)
        if sender in self._members:
            self._context.effects.send_reliable(sender, HandoffAccepted(shard_id, into))


# --- common jobs ------------------------------------------------------------------------------------------------------
# The jobs of an offered shard that a merge need not examine, because they can change nothing in the local shard.
#
# An overlapping shard is merged in one step. Most often, it is the journal of a dead primary whose backup has taken
# over, so that the local shard already includes nearly all its jobs. The successor sorts those out as the chunks
# arrive.
#
# A job is *common* if the local shard includes its origin, and the source has not changed it since. The merge then only
# needs to know that the source has not finished it.


class CommonJobs:
    """The common jobs of one offer and the local shard `target`.

    Attributes:
        other_chunks: The chunks of the offer without `jobs`.
    """

    def __init__(self, target: ShardLog) -> None:
        self._target = target
        self.jobs: set[JobId] = set()
        self.other_chunks: list[Chunk] = []

    def add(self, chunk: Chunk) -> None:
        """Sort the jobs of the offer's next chunk."""
        known = self._target.shard.lineage.known
        common = {job for job, log_id, index in chunk.origins if 0 < index <= known.get(log_id, 0)}
        if common:
            changed = [record.job for record in chunk.records if not _is_unchanged(record)]
            common.difference_update(changed, [it.job for it in chunk.dead], [it.job for it in chunk.results])
            self.jobs |= common
            chunk = replace(
                chunk,
                ready=[item for item in chunk.ready if item[0] not in common],
                delayed=[item for item in chunk.delayed if item[0] not in common],
                records=[item for item in chunk.records if item.job not in common],
                keyed=[job for job in chunk.keyed if job not in common],
                origins=[item for item in chunk.origins if item[0] not in common],
            )
        # The first chunk is kept for its epoch.
        if not self.other_chunks or chunk != Chunk(chunk.headers, epoch=self.other_chunks[0].epoch):
            self.other_chunks.append(chunk)

    def applies_to(self, target: ShardLog) -> bool:
        """Return whether a merge into `target` may skip the common jobs now. It may have to end the hold of one."""
        return target is self._target and self.jobs.isdisjoint([record.job for record in held_records(target.shard)])


def _is_unchanged(record: JobRecord) -> bool:
    """Return whether a waiting job is still as it was enqueued, like a packed job."""
    job, header, state = record.job, record.header, record.state
    if state not in (JobState.READY, JobState.DELAYED) or header.step is not None:
        return False
    return record == JobRecord(job, header, record.params, record.enqueued_at_ms, state, due_at_ms=record.due_at_ms)
