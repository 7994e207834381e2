"""The transfer of waiting jobs from a node's own shard to the delayed shard.

A job without limits waits on the node that accepted it. When a deploy gives its task a limit or a deduplication rule,
only the owner can decide when the job may start, so the job is *misplaced*. So is a job that is suspected of killing
its workers (`shard/crashes.py`). The primary (the source) moves the misplaced jobs, one batch at a time:

1. The source appends `TransferStarted`. From then on, no primary of this shard starts or cancels these jobs, because
   the owner may already have them.
2. When that entry is committed, the source sends `TransferJobs`. It repeats the message until an owner replies.
3. The owner imports the jobs that it has never had. When they are committed, it replies with `JobsTransferred`.
4. The source appends `Moved`.

If the source dies or leaves, the next primary of its shard continues with step 2. `shard/transferred.py` explains how
both shards recognize the jobs afterwards.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from zhero._model.rules.policies import limits_of
from zhero._model.rules.validation import is_valid_chunk
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import Imported, Moved, TransferStarted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import JobsTransferred, TransferJobs
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import ClusterStatus, JobCounts
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import QUEUE_BY_STATE, JobState
from zhero._system.lazy_dataclass import dataclass

from ..dispatch.waiters import Waiters
from ..effects.buffer import EffectBuffer
from ..failover.awaited_journals import AwaitedJournals
from ..failover.hold_rules import hold_unconfirmed_transfers
from ..failover.owner import Ownership
from ..failover.placement import Placement
from ..failover.transferred import letter_receipts, merge_transferred
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of

BATCH_COUNT = 200
"""The maximum number of jobs in one transfer. The owner accepts a batch even if it is full."""
BATCH_BYTES = 128 * 1024
"""The approximate size at which a batch is complete. A batch has at most `BATCH_COUNT` jobs."""
RESEND_MS = 1_000
RECENT_MS = 2_000
"""How long the source reports a transferred job as moving, and how long the owner keeps the source's clock offset."""
_WAITING = (JobState.READY, JobState.DELAYED)


@dataclass(slots=True)
class _Batch:
    """The jobs that this node is transferring.

    Attributes:
        is_ordered: Whether some of the jobs must run in strict FIFO order.
        send_at_ms: When to send the jobs next, or None until their `TransferStarted` entry is committed.
    """

    log: ShardLog
    jobs: list[JobId]
    is_ordered: bool
    send_at_ms: int | None = None
    is_sent: bool = False


@dataclasses.dataclass(eq=False, repr=False)
class Transfers:
    """Sends this node's misplaced jobs to the owner, and imports the jobs of other nodes if this node is the owner.

    Args:
        reroute: Redirects a caller that waits for a job to the job's new primary.
    """

    _member_list: MemberList
    _shards: LocalShards
    _waiters: Waiters
    _ownership: Ownership
    _placement: Placement
    _awaited_journals: AwaitedJournals
    _effects: EffectBuffer
    _reroute: Callable[[Caller, JobId, bool, int], None]

    def __post_init__(self) -> None:
        self._batch: _Batch | None = None
        self._recent: deque[tuple[int, set[JobId]]] = deque()  # the jobs that have left, each batch with its expiry
        self._offsets: dict[Incarnation, tuple[int, int]] = {}  # source -> (expiry, clock offset of its last batch)
        self._unconfirmed: dict[Incarnation, list[JobId]] = {}  # source -> imported jobs that await their commit
        self._now_ms = 0

    def has_just_moved(self, job: JobId) -> bool:
        """Return whether `job` has just left this node. A request may have reached the owner before the job did."""
        return any(job in jobs for _, jobs in self._recent)

    def deadline_ms(self) -> int | None:
        """Return the time at which `process_pending` must run again, or None."""
        send_at_ms = None if self._batch is None else self._batch.send_at_ms
        return earliest(send_at_ms, self._recent[0][0]) if self._recent else send_at_ms

    def subtract_duplicates(self, counts: JobCounts | ClusterStatus) -> None:
        """Remove the jobs that the other side of a transfer will count too from this node's answer to its own query."""
        # The query follows `TransferJobs` to the owner, and precedes `JobsTransferred` to the source.
        batch, delayed, members = self._batch, self._shards.delayed, self._member_list
        moving = [(batch.log.shard, job) for job in batch.jobs] if batch is not None and batch.is_sent else []
        for source, jobs in self._unconfirmed.items():
            if delayed is not None and source in members and source != members.local.incarnation:
                moving += [(delayed.shard, job) for job in jobs]
        for shard, job in moving:
            if (state := shard.jobs.state(job)) in _WAITING:
                counts.queues[QUEUE_BY_STATE[state].value] -= 1
            if state is JobState.READY and isinstance(counts, JobCounts):
                name = shard.queue.queue_of(job) or DEFAULT_QUEUE
                counts.named_queues[name] = max(0, counts.named_queues.get(name, 0) - 1)

    # --- source -------------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> bool:
        """Start or continue the transfer of misplaced jobs. Return whether log entries may have been appended."""
        self._now_ms, log = now_ms, self._shards.own
        while self._recent and self._recent[0][0] <= now_ms:
            self._recent.popleft()
        is_possible = log.role is Role.SERVING
        if self._batch is not None and not (is_possible and self._batch.log is log):
            self._batch = None
        last_index, batch = log.last_index, self._batch
        if batch is None and is_possible:
            batch = self._start_batch(log, now_ms)
        is_due = batch is not None and batch.send_at_ms is not None and batch.send_at_ms <= now_ms
        if batch is not None and is_due:
            self._send(batch, now_ms)
        if (delayed := self._shards.delayed) is not None:
            delayed.shard.queue.expects_older_jobs = self._may_get_older_jobs(delayed)
        return is_due or log.last_index != last_index

    def _may_get_older_jobs(self, delayed: ShardLog) -> bool:
        """Return whether jobs with `in_order` limits may still reach the delayed shard, ahead of those that it has."""
        is_sending = self._batch is not None and self._batch.is_ordered
        return is_sending or self._awaited_journals.is_waiting or self._placement.imports.is_taking_over_into(delayed)

    @property
    def _is_cluster_stopping(self) -> bool:
        """Whether all members are leaving, and this node keeps its shards in its journal."""
        peers = self._member_list.peers
        return self._placement.skips_graceful_leavers and all(member.is_leaving for member in peers)

    def hold_unconfirmed(self, peers: tuple[NodeId, ...]) -> None:
        """Hold the jobs that this node leaves in its journal, although one of these peers may have received them."""
        log = self._shards.own
        if peers and log.role is Role.SERVING and self._is_cluster_stopping:
            hold_unconfirmed_transfers(log, peers)

    def _start_batch(self, log: ShardLog, send_at_ms: int) -> _Batch | None:
        shard = log.shard
        jobs = shard.queue.misplaced_jobs(BATCH_COUNT, BATCH_BYTES)
        if not jobs:
            return None
        if unmarked := [job for job in jobs if not shard.jobs.is_transferring(job)]:
            log.append(TransferStarted(unmarked))
        is_ordered = any(
            limit.in_order for job in jobs for limit in limits_of(shard.jobs.header_of(job), shard.queue.policies)
        )
        batch = self._batch = _Batch(log, jobs, is_ordered)
        log.when_durable(shard.limits.backups, partial(self._allow_sending, batch, send_at_ms))
        return batch

    def _allow_sending(self, batch: _Batch, send_at_ms: int) -> None:
        batch.send_at_ms = send_at_ms

    def _send(self, batch: _Batch, now_ms: int) -> None:
        shard, owner, local = batch.log.shard, self._ownership.owner, self._member_list.local.incarnation
        batch.send_at_ms, batch.is_sent = now_ms + RESEND_MS, owner is not None
        records = [replace(shard.jobs.records[job]) for job in batch.jobs if shard.jobs.is_transferring(job)]
        chunk = Chunk(records=records, epoch=shard.epoch, origins=shard.lineage.export([item.job for item in records]))
        if not records:  # a merge has finished the jobs
            self._batch = self._start_batch(batch.log, now_ms + 1)
        elif self._ownership.is_local:
            self._import(local, chunk, now_ms)
        elif owner is not None and owner != local and owner in self._member_list:
            size = sum([300 + record.size for record in records])
            self._effects.send_reliable(owner, TransferJobs(chunk, now_ms), size)

    def handle_transferred(self, sender: Incarnation, message: JobsTransferred, now_ms: int) -> None:
        """Remove the jobs that the owner has stored, and start the next batch."""
        log, batch = self._shards.own, self._batch
        moved = [job for job in dict.fromkeys(message.jobs) if log.shard.jobs.is_transferring(job)]
        if log.role is not Role.SERVING or not moved:
            return
        waiters = self._waiters.take_waiters_of(moved)
        log.append(Moved(moved))
        self._recent.append((now_ms + RECENT_MS, set(moved)))
        for caller, job, cancel in waiters:
            self._reroute(caller, job, cancel, now_ms)
        if batch is not None and not any(map(log.shard.jobs.is_transferring, batch.jobs)):
            # The application gets the event loop between two batches.
            self._batch = self._start_batch(log, now_ms + 1)
        self._effects.pending_work.cluster = True

    # --- owner --------------------------------------------------------------------------------------------------------

    def handle_jobs(self, sender: Incarnation, message: TransferJobs, now_ms: int) -> None:
        """Import a member's misplaced jobs. If this node is not the owner, the member sends them again later."""
        chunk = Chunk(records=message.chunk.records, epoch=message.chunk.epoch, origins=message.chunk.origins)
        if not is_valid_chunk(chunk) or any(item.state not in _WAITING or item.target for item in chunk.records):
            raise ValueError("the peer transferred jobs that are invalid or are not waiting")
        if not self._ownership.is_local:
            return
        self._offsets = {source: item for source, item in self._offsets.items() if item[0] > now_ms}
        # The offset includes the transit time, so no retry is early. A smaller offset than that of the previous batch
        # could change the order of the jobs.
        offset_ms = now_ms - message.at_ms
        if sender in self._offsets:
            offset_ms = max(offset_ms, self._offsets[sender][1])
        self._offsets[sender] = now_ms + RECENT_MS, offset_ms
        self._import(sender, chunk.shifted(offset_ms), now_ms)

    def _import(self, source: Incarnation, chunk: Chunk, now_ms: int) -> None:
        log, jobs = self._shards.delayed, chunk.jobs
        assert log is not None
        received = log.shard.lineage.transferred.origins
        known = {*log.shard.known_jobs(jobs), *[item[0] for item in chunk.origins if received.get(item[0]) == item[1:]]}
        # Another copy of the delayed shard may have the jobs: one that has yet to be merged, or one in the journal of
        # an earlier owner. A second import would give them a second origin.
        if (log.is_gated or self._is_cluster_stopping) and not known.issuperset(jobs):
            return  # The source sends the jobs again, unless a merge shows meanwhile that they have finished.
        if records := [replace(item, is_transferring=False) for item in chunk.records if item.job not in known]:
            # The jobs count as enqueued by this entry. Their ids are remembered like custom ids, so that a repeated
            # transfer is recognized long after they have finished.
            new, origin = [record.job for record in records], (log_id_of(log.id), log.last_index + 1)
            origins = [(job, *origin) for job in new]
            imported = Chunk(records=records, keyed=new, epoch=chunk.epoch, origins=origins, known_logs=[origin])
            imported.transferred = [item for item in chunk.origins if item[0] not in known]
            imported.keyed_ids = letter_receipts(log.shard, records, now_ms)
            log.append(Imported(log.id, imported))
        # Another copy of the source's shard may have transferred a job first.
        merge_transferred(log, [item for item in chunk.records if item.job in known], chunk.epoch, now_ms)
        self._unconfirmed[source] = jobs
        log.when_durable(log.shard.limits.backups, partial(self._confirm, source, jobs))

    def _confirm(self, source: Incarnation, jobs: list[JobId]) -> None:
        self._unconfirmed.pop(source, None)
        if source == self._member_list.local.incarnation:
            self.handle_transferred(source, JobsTransferred(jobs), self._now_ms)
        elif source in self._member_list:
            self._effects.send_reliable(source, JobsTransferred(jobs), 60 + 20 * len(jobs))
