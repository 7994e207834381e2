"""The way of an assignment from its log entry to the worker.

A job can start when the log entry that enqueued it is committed. The following jobs also wait until the log entry that
assigns them to a worker is committed:

- retries;
- at-most-once jobs;
- jobs whose rate limit allows about one job per second or fewer;
- all jobs, if `partition="majority"` is set.

A late commit releases many such jobs at once, so their rate limits are checked again when they are sent.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from zhero._model.rules.releases import Feature, lacking
from zhero._model.schema.entries import Assigned, Done, Unassigned
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import LARGE_BYTES
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import AssignJobs, AssignmentBatch, NoWork, WorkAvailable
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import PREFIX_BYTES, InFlightBatch
from zhero._model.schema.values import Outcome, Run, Status, WorkKey
from zhero._system.errors import Bug

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList, SlotPool, WorkerKey
from ...replication.log import ShardLog
from ...replication.readiness import Readiness
from ...replication.roles import Role
from ...shard.permits import PermitPool
from ..final_entries import append_final
from ..worker.local_worker import LocalWorker
from .balancing import RESPONSIVE_MS, STRIDE
from .run_batches import batch_runs, join_batches, split_into_messages, without_params_above
from .wait_times import WaitTimes
from .workers import Workers


@dataclass(eq=False, repr=False)
class AssignmentSender:
    """Appends the assignments that the dispatcher has decided, and sends them when their jobs may start.

    Args:
        flush_entries: Sends a shard's pending log entries to the backups at once, ahead of later messages.

    Attributes:
        unsent: For each assigned job whose worker is not notified yet, the index of the entry.
        after_indexes: `AssignJobs.after_index` for the assignments that are sent together with their jobs' entries.
    """

    _member_list: MemberList
    _readiness: Readiness
    _worker: LocalWorker
    _workers: Workers
    _effects: EffectBuffer
    _flush_entries: Callable[[ShardLog, int], None]

    def __post_init__(self) -> None:
        self._time, self._pending_work = self._member_list.time, self._effects.pending_work
        self.wait_times = WaitTimes()
        self.unsent: dict[JobId, int] = {}
        self.after_indexes: dict[tuple[WorkerKey, str], int] = {}
        self._outgoing: dict[tuple[WorkerKey, str], tuple[ShardLog, list[AssignmentBatch]]] = {}
        # Starts that wait until this node may assign jobs again.
        self._postponed: list[tuple[ShardLog, JobId, WorkerKey, int]] = []

    # --- assigning ----------------------------------------------------------------------------------------------------

    def assign_single(self, log: ShardLog, pool: SlotPool, job: JobId, now_ms: int, after_index: int) -> None:
        """Assign and send one new job, on the fast path of `Dispatcher.dispatch_single`."""
        shard, worker, worker_state = log.shard, pool.incarnation, self._workers.states[pool.key]
        log.append(Assigned([job], worker))
        if self._member_list.members[worker].has_several_pools:
            self._workers.pool_usage.add(pool, [job])
        self.wait_times.observe(shard, (job,), now_ms)
        in_flight, params = shard.jobs.in_flight_batches[job], shard.jobs.in_flight_jobs[job][PREFIX_BYTES:]
        worker_state.virtual_time += STRIDE // (pool.slots or 1)
        worker_state.responsive_until_ms = now_ms + RESPONSIVE_MS
        if worker == self._member_list.local.incarnation:
            run = Run(job, in_flight.header, params, 1, 1, shard.epoch, in_flight.enqueued_at_ms, pool=pool.name)
            self._worker.acceptance.accept_local(log.id, [run])
            return
        self._flush_entries(log, now_ms)
        batch = AssignmentBatch([(job, params)], in_flight.header, 1, 1, shard.epoch, in_flight.enqueued_at_ms)
        message = AssignJobs(log.id, [batch], False, after_index, pool.name, offered_total=worker_state.offered_total)
        self._send(log, worker, message, 325 + len(params))
        worker_state.has_offered = False

    def assign(self, log: ShardLog, pool: SlotPool, jobs: list[JobId], now_ms: int) -> None:
        """Assign jobs to a pool. A remote worker gets them with the next `send_pending`, or after a commit."""
        shard, key = log.shard, pool.key
        has_slow_rate = append_assigned(log, jobs, pool.incarnation, now_ms)
        if self._member_list.members[pool.incarnation].has_several_pools:
            self._workers.pool_usage.add(pool, jobs)
        self.wait_times.observe(shard, jobs, now_ms)
        in_flight_batches = shard.jobs.in_flight_batches
        immediate: list[JobId] = []
        previous: InFlightBatch | None = None
        for job in jobs:
            in_flight = in_flight_batches.get(job)
            if in_flight is None:
                record = shard.jobs.record_of(job)
                header, attempt, params = record.header, record.attempt, record.params
            elif in_flight is previous:
                immediate.append(job)
                continue
            else:
                header, attempt, params = in_flight.header, 1, b""
            needs_preload = params and len(params) > LARGE_BYTES and key[0] != self._member_list.local.incarnation
            if attempt > 1 or header.once or needs_preload or has_slow_rate or log.is_strict:
                replica_count = shard.queue.replica_count_of(header)
                if replica_count or shard.queue.is_journaled or needs_preload:
                    self._start(log, key, immediate)
                    immediate = []
                    self._workers.uncommitted_counts[key] = self._workers.uncommitted_counts.get(key, 0) + 1
                    self.unsent[job] = log.last_index
                    start = partial(self._start_after_commit, log, job, key, log.last_index)
                    if needs_preload:
                        start = partial(self._effects.after_preload, key[0], params, start)
                    # A power failure must not undo the only start of a job, or one that a slow rate has counted.
                    (log.when_durable if header.once or has_slow_rate else log.when_committed)(replica_count, start)
                    continue
            previous = in_flight
            immediate.append(job)
        self._start(log, key, immediate)
        self._workers.states[key].responsive_until_ms = now_ms + RESPONSIVE_MS

    def _start_after_commit(self, log: ShardLog, job: JobId, worker: WorkerKey, index: int) -> None:
        self._pending_work.dispatch = True
        remaining = self._workers.uncommitted_counts.pop(worker) - 1
        if remaining:
            self._workers.uncommitted_counts[worker] = remaining
        self._start_if_assigned(log, job, worker, index)

    def start_postponed(self) -> None:
        """Start the jobs whose assignments were committed while this node was not allowed to assign jobs."""
        postponed, self._postponed = self._postponed, []
        for log, job, worker, index in postponed:
            self._start_if_assigned(log, job, worker, index)

    def _start_if_assigned(self, log: ShardLog, job: JobId, key: WorkerKey, index: int) -> None:
        if self.unsent.get(job) != index:
            return  # the job was returned, and may have been assigned again
        if self._readiness.why_not_assign:
            self._postponed.append((log, job, key, index))
            return
        del self.unsent[job]
        record = log.shard.jobs.records.get(job)
        if record is None or record.worker is None or record.worker[:2] != key[0][:2]:
            return
        worker = record.worker  # the worker may have rejoined with a new incarnation
        if log.role is not Role.SERVING:
            return  # the next primary will check this assignment
        if record.cancel_requested:
            append_final(log, Done([job], [Outcome(Status.CANCELLED)], self._time.now_ms))
        elif worker == self._member_list.local.incarnation and not self._worker.capacity.accepts_jobs:
            log.append(Unassigned([job]))
        else:
            self._start_within_rates(log, (worker, key[1]), job)

    def _start_within_rates(self, log: ShardLog, key: WorkerKey, job: JobId) -> None:
        """Start a job whose assignment has waited, or take it back if a rate limit does not allow a start now."""
        rates = _rates_of(log, [job])
        exceeded = {rate for rate in rates if not rate.may_send(self._time.now_ms)}
        if not exceeded:
            for rate in rates:
                rate.record_send(self._time.now_ms, job)
            self._start(log, key, [job])
            return
        # The later jobs of these limits go back too, or they would overtake this one.
        later = [other for other in self.unsent if not exceeded.isdisjoint(_rates_of(log, [other]))]
        self._take_back(log, [job, *later], self._time.now_ms)
        for rate in exceeded:
            rate.follow_sends()

    def return_unsent(self, log: ShardLog, now_ms: int, worker: Incarnation | None = None) -> None:
        """Take back the job assignments that were not sent to their workers yet. They do not count as attempts.

        Call this before a shard handoff, and when a worker has departed. Otherwise the shard would have an assigned job
        that no worker has, and the job would be treated as if it might have started.

        Args:
            worker: If given, take back only the assignments to this worker.
        """
        records = [record for job in self.unsent if (record := log.shard.jobs.records.get(job))]
        self._take_back(log, [item.job for item in records if item.worker and worker in (None, item.worker)], now_ms)
        if worker is None:
            self.unsent = {job: index for job, index in self.unsent.items() if job not in log.shard}

    def _take_back(self, log: ShardLog, jobs: list[JobId], now_ms: int) -> None:
        for job in reversed(jobs):  # in reverse, because each job goes to the front of the queue
            self.unsent.pop(job, None)
            record = log.shard.jobs.records.get(job)
            if record is None or record.worker is None:
                continue
            if record.cancel_requested:
                append_final(log, Done([job], [Outcome(Status.CANCELLED)], now_ms))
            else:
                log.append(Unassigned([job]))

    def _start(self, log: ShardLog, key: WorkerKey, jobs: list[JobId]) -> None:
        if not jobs:
            return
        member = self._member_list.get(key[0])
        batches = batch_runs(log.shard, jobs, {} if member is None else member.specs, self._time.now_ms)
        if key[0] == self._member_list.local.incarnation:
            self._worker.acceptance.accept_local(log.id, [run for batch in batches for run in batch.runs(key[1])])
        else:
            self._outgoing.setdefault((key, log.name), (log, []))[1].extend(batches)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _send(self, log: ShardLog, worker: Incarnation, message: AssignJobs, size: int) -> None:
        """Send an assignment, without the large arguments that the worker has as a backup of the shard."""
        threshold = log.shard.limits.repeated_params_bytes
        if size > threshold and self._has_replica(log, worker):
            self._flush_entries(log, self._time.now_ms)  # The replica must be up to date when the assignment arrives.
            batches = without_params_above(message.batches, threshold)
            size -= sum([params_bytes(batch.jobs) for batch in message.batches])
            size += sum([params_bytes(batch.jobs) for batch in batches])
            message.batches, message.omits_params = batches, True
        self._effects.send_reliable(worker, message, size)

    def _has_replica(self, log: ShardLog, worker: Incarnation) -> bool:
        backup = log.backups.get(worker)
        return backup is not None and backup.acked_index >= 0 and worker in self._member_list

    def send_pending(self, waiting: set[WorkKey]) -> None:
        """Send the assignments, answer the workers' offers, and notify the workers that could run `waiting`."""
        if not (self._outgoing or self._member_list.others):
            return
        outgoing, self._outgoing = self._outgoing, {}
        served = {key for key, _ in outgoing}
        # The own shard goes first, or a job with a custom id could reach the worker before the earlier plain jobs.
        for (key, _), (log, batches) in sorted(outgoing.items(), key=_is_delayed) if outgoing else ():
            member = self._member_list.get(key[0])
            has_more = (
                bool(waiting) and member is not None and self._workers.can_run_any(member.pool_for(key[1]), waiting)
            )
            after_index = self.after_indexes.pop((key, log.name), 0)
            offered_total = self._workers.states[key].offered_total if key in self._workers.states else 0
            reads_columns = len(batches) > 1 and member is not None and not lacking(Feature.COLUMNS, [member.info])
            for part, size in split_into_messages(batches):
                sent = join_batches(part) if reads_columns else part
                message = AssignJobs(log.id, sent, has_more, after_index, key[1], offered_total=offered_total)
                self._send(log, key[0], message, size)
        for member in self._member_list.others:
            for pool in member.pool_list:
                worker_state = self._workers.states.get(pool.key)
                if worker_state is None:
                    continue
                if worker_state.has_offered:
                    if pool.key in self._workers.uncommitted_counts and pool.key not in served:
                        continue  # keep the offered slot: the assignment that is being committed will use it
                    worker_state.has_offered = False
                    if pool.key not in served:
                        self._effects.send_reliable(member.incarnation, NoWork(pool.name))
                elif (
                    waiting
                    and member.slots
                    and not worker_state.is_notified
                    and worker_state.window is not None
                    and worker_state.window < pool.slots
                    and pool.key not in served
                    and self._workers.can_run_any(pool, waiting)
                ):
                    worker_state.is_notified = True
                    self._effects.send_reliable(member.incarnation, WorkAvailable(pool.name))

    def decline_offers(self) -> None:
        """Return the offered slots while this node may not assign jobs. A worker keeps them free until the reply."""
        for (worker, pool), worker_state in self._workers.states.items():
            if worker_state.has_offered:
                worker_state.has_offered = False
                self._effects.send_reliable(worker, NoWork(pool))

    def check(self) -> None:
        """Check that all assignments have been sent.

        Raises:
            Bug: An assignment is still waiting to be sent.
        """
        if self._outgoing or self.after_indexes:
            raise Bug("jobs were assigned to workers but were not sent to them")


def _is_delayed(item: tuple[tuple[WorkerKey, str], object]) -> bool:
    return item[0][1] == "delayed"


def _rates_of(log: ShardLog, jobs: list[JobId]) -> list[PermitPool]:
    limiter = log.shard.queue.limiter
    return [] if limiter is None else limiter.rates_of(jobs)


def append_assigned(log: ShardLog, jobs: list[JobId], worker: Incarnation, now_ms: int) -> bool:
    """Append the assignment of `jobs` with the new states of their rate limits. Return whether any rate is slow."""
    rates = _rates_of(log, jobs)
    if not rates:
        log.append(Assigned(jobs, worker))
        return False
    starts = [rate.last_start for rate in rates if rate.is_slow]
    log.append(Assigned(jobs, worker, [rate.limiter_state for rate in rates], now_ms, starts))
    return bool(starts)
