"""The dispatcher, which decides which of the ready jobs of this node's shards start next.

It asks `workers.py` which worker is next in turn, and passes each decision to `assignments.py`. The jobs of a batch
task are assigned in groups that share a slot (`batch_items.py`).

Two shortcuts reduce latency:

- If the chosen worker is the job's only backup, the primary sends the log entry and the assignment together. This saves
  a round trip (`start_gate.py`).
- If only one job is ready, that job bypasses the ready queues (`Dispatcher.dispatch_single`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from zhero._model.rules.codec import ReadParam
from zhero._model.rules.policies import work_of
from zhero._model.schema.entries import Done
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import JobRecord
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import SUCCEEDED, WorkKey

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList, SlotPool
from ...membership.shutdown import SERVING_STAGES
from ...replication.log import LocalShards, ShardLog
from ...replication.readiness import Readiness
from ...replication.roles import Role
from ...shard.limiter import Limiter
from ...shard.permits import PermitPool
from ..final_entries import append_final
from .assignments import AssignmentSender, append_assigned
from .reruns import Reruns
from .workers import Workers


@dataclass(eq=False, repr=False)
class Dispatcher:
    """Takes ready jobs from the shards, as far as their limits and the workers' capacity allow.

    Args:
        flush_entries: Sends a shard's pending log entries to the backups at once, ahead of later messages.
        read_param: Reads one argument of a job. This is needed for limits that apply separately to each value of an
            argument, such as a limit per customer.
    """

    _member_list: MemberList
    _shards: LocalShards
    _readiness: Readiness
    _workers: Workers
    _sender: AssignmentSender
    _reruns: Reruns
    _effects: EffectBuffer
    _flush_entries: Callable[[ShardLog, int], None]
    _read_param: ReadParam

    def __post_init__(self) -> None:
        self._time = self._member_list.time
        self._shutdown = self._member_list.shutdown
        self._pending_work = self._effects.pending_work
        self._has_redirected = False  # if so, some jobs did not go to the worker for which they were taken

    def dispatch_single(self, now_ms: int) -> bool:
        """Assign a job through a fast path if it is the only ready job.

        Call this only while the cluster is not changing.

        The job goes to the same worker that `process_pending` would choose.

        Returns:
            Whether the normal dispatch can be skipped: either the job was assigned, or it cannot be assigned yet.
        """
        member_list, log, delayed = self._member_list, self._shards.own, self._shards.delayed
        single = log.shard.queue.single_ready_job()
        if single is None or (delayed is not None and delayed.shard.jobs.has_ready):
            return False
        replica_count, group = single
        work = work_of(group.header, log.shard.queue.policies)
        if work not in member_list.matched_work or work[0] in member_list.batch_tasks:
            return False
        is_committed = log.commit_index(replica_count) >= group.index
        backup = None if is_committed or not log.backups else log.only_backup(replica_count)
        pool = self._workers.next_worker(work, now_ms) if is_committed or backup is not None else None
        if pool is None or not (is_committed or pool.incarnation == backup):
            return self._workers.fairness_wait_until_ms is None
        del log.shard.queue.uncommitted.queues[replica_count]
        self._sender.assign_single(log, pool, group.jobs[0], now_ms, 0 if is_committed else group.index)
        return True

    def process_pending(self, now_ms: int) -> None:
        """Assign as many ready jobs as the workers have capacity for, and send these jobs to the workers."""
        self._workers.fairness_wait_until_ms = None
        self._sender.start_postponed()
        if self._reruns.poll_at_ms is not None:
            self._reruns.release_parked(now_ms)
        self._admit_limited(now_ms)
        waiting = self._waiting_work()
        if waiting and self._shutdown.stage in SERVING_STAGES:
            self._assign_ready(waiting, now_ms)
            self._grant_permits(now_ms)
            while self._admit_limited(now_ms):  # jobs that failed to get a permit went back, so others may be admitted
                self._assign_ready(self._waiting_work(), now_ms)
                self._grant_permits(now_ms)
            waiting = self._waiting_work()
        if self._member_list.others and self._shutdown.stage in SERVING_STAGES:
            self._assign_to_backups(now_ms)
        self._sender.send_pending(waiting)
        self._pending_work.dispatch = self._workers.fairness_wait_until_ms is not None

    def _admit_limited(self, now_ms: int) -> bool:
        """Move jobs to the ready queues if their concurrency limits and rate limits now allow them to start.

        Return whether any job was moved.
        """
        has_admitted = False
        for log in self._shards.logs:
            if log.role is Role.SERVING:
                shard = log.shard
                shard.queue.served_since_ms = shard.queue.served_since_ms or now_ms
                if (limiter := shard.queue.limiter) is not None and limiter.reservations.by_job:
                    limiter.review_reservations(self._workers.has_worker, now_ms)
                if shard.queue.has_queued:
                    has_admitted |= shard.queue.admit_limited(self._read_param, now_ms)
        return has_admitted

    def _grant_permits(self, now_ms: int) -> None:
        """Finish the permit requests (`Limit.take`) that their limits allow now, without sending them to a worker."""
        log = self._shards.delayed
        if log is None or log.role is not Role.SERVING or not log.shard.queue.has_queued:
            return
        if (limiter := log.shard.queue.limiter) is not None and (jobs := log.shard.queue.take_granted()):
            rates = limiter.record_grants(jobs)
            append_assigned(log, jobs, self._member_list.local.incarnation, now_ms)
            append_final(log, Done(jobs, [SUCCEEDED] * len(jobs), now_ms))
            if rates:
                log.when_durable(log.shard.limits.backups, partial(self._confirm_grants, limiter, rates))

    def _confirm_grants(self, limiter: Limiter, rates: list[PermitPool]) -> None:
        limiter.confirm_grants(rates, self._time.now_ms)
        self._pending_work.dispatch = True

    def _waiting_work(self) -> set[WorkKey]:
        """Return the kinds of ready jobs that are waiting for a worker."""
        waiting: set[WorkKey] = set()
        for log in self._shards.logs:
            if log.shard.queue.has_queued and log.role is Role.SERVING:
                waiting.update(log.shard.queue.waiting_work())
        if waiting:
            self._member_list.match_workers(waiting)
        return waiting

    def has_local_work(self, pool: SlotPool) -> bool:
        """Return whether this node's shards have ready jobs that can run in `pool`, which is one of its own pools."""
        return self._shutdown.stage in SERVING_STAGES and self._workers.can_run_any(pool, self._waiting_work())

    def _assign_ready(self, waiting: set[WorkKey], now_ms: int) -> None:
        logs = [log for log in self._shards.logs if log.role is Role.SERVING]
        members, capacities = self._member_list.members, self._workers.free_capacities(waiting)
        is_ordered = bool(capacities and self._work_in_both_shards())
        while capacities:
            key = self._workers.choose(capacities, waiting)
            if self._workers.must_wait(key, capacities, now_ms):
                del capacities[key]
                continue
            pool = members[key[0]].pools[key[1]]
            count = self._assign_from_shards(logs, pool, self._workers.batch_size(key, capacities), now_ms, is_ordered)
            if not count:
                del capacities[key]
                continue
            self._workers.charge(pool, count, capacities)
            if self._has_redirected:
                self._has_redirected, capacities = False, self._workers.free_capacities(waiting)
            if not any(log.shard.jobs.has_ready for log in logs):
                break

    def _work_in_both_shards(self) -> set[WorkKey]:
        """Return the kinds of jobs that wait in both shards, such as plain jobs and jobs with custom ids."""
        own, delayed = self._shards.own, self._shards.delayed
        if delayed is None or not (delayed.shard.jobs.has_ready and own.shard.jobs.has_ready):
            return set()
        if delayed.role is not Role.SERVING or own.role is not Role.SERVING:
            return set()
        return {work for _, work in own.shard.queue.ready_since().keys() & delayed.shard.queue.ready_since()}

    def _assign_to_backups(self, now_ms: int) -> None:
        """Assign new jobs to the shard's backup without waiting for the backup to acknowledge their log entries.

        This saves a round trip. It is done only if the jobs need a single backup, and load balancing has chosen that
        backup as the next worker.
        """
        # The assignment follows the log entry on the same ordered connection, so the backup stores each job before
        # running it.
        for log in self._shards.logs:
            for replica_count in log.shard.queue.uncommitted.replica_counts() if log.role is Role.SERVING else ():
                backup = log.only_backup(replica_count)
                if backup is not None and self._assign_to_backup(log, replica_count, backup, now_ms):
                    self._flush_entries(log, now_ms)

    def _assign_to_backup(self, log: ShardLog, replica_count: int, backup: Incarnation, now_ms: int) -> bool:
        wanted = log.shard.queue.uncommitted.work(replica_count, log.shard.queue.policies)
        self._member_list.match_workers(wanted)
        if batch_tasks := self._member_list.batch_tasks:  # Their jobs wait for the commit, and then go together.
            wanted = {work for work in wanted if work[0] not in batch_tasks}
        wanted -= (ordered := self._work_in_both_shards())
        members, capacities = self._member_list.members, self._workers.free_capacities(wanted)
        has_assigned = False
        while (
            capacities
            and (key := self._workers.choose(capacities, wanted))[0] == backup
            and not self._workers.must_wait(key, capacities, now_ms)
        ):
            pool, count = members[backup].pools[key[1]], self._workers.batch_size(key, capacities)
            runnable = pool.eligible_work & wanted if batch_tasks or ordered else pool.eligible_work
            jobs = log.shard.queue.take_uncommitted(count, replica_count, runnable)
            if not jobs:
                break
            has_assigned = True
            self._sender.after_indexes[key, log.name] = log.last_index
            self._sender.assign(log, pool, jobs, now_ms)
            self._workers.charge(pool, len(jobs), capacities)
            if len(jobs) < count:
                break  # no more jobs are available
        return has_assigned

    def _assign_from_shards(
        self, logs: list[ShardLog], pool: SlotPool, count: int, now_ms: int, is_ordered: bool
    ) -> int:
        """Assign up to `count` jobs from the shards in `logs` to `pool`, and return how many were assigned.

        With `is_ordered`, the oldest job of a task goes first, whichever shard has it.
        """
        # the order is kept per worker, or each worker could always get the same shard
        worker_state = self._workers.states[pool.key]
        if worker_state.reverses_shards:
            logs = logs[::-1]
        assigned_count = 0
        # The own shard and the delayed shard take turns, so a job that has just become due does not wait behind a
        # large backlog of other tasks.
        for position, log in enumerate(logs):
            still_to_serve = len(logs) - position
            share = -(-(count - assigned_count) // still_to_serve)
            if is_ordered:
                log.shard.queue.let_pass(logs[position - 1].shard.queue)
            assigned_count += self._assign_from_shard(log, pool, share, now_ms)
            if is_ordered:
                log.shard.queue.let_pass(None)
        worker_state.reverses_shards ^= assigned_count > 0 and len(logs) > 1
        return assigned_count

    def _assign_from_shard(self, log: ShardLog, pool: SlotPool, count: int, now_ms: int) -> int:
        shard, host_limits, runnable = log.shard, log.shard.queue.host_limits, pool.eligible_work
        if host_limits and (limited := {work for work in shard.queue.waiting_work() if work[0] in host_limits}):
            runnable = self._workers.host_limits.runnable_work(pool)
            if blocked := (limited & pool.eligible_work) - runnable:
                self._workers.host_limits.pass_over(shard.queue, pool.incarnation, blocked)
            if not limited.isdisjoint(runnable):
                count = min(count, 1)  # Each job can use up a limit.
        if batch_tasks := self._member_list.batch_tasks:
            runnable = self._workers.batch_items.without_full(pool, runnable)
        jobs = shard.queue.take(count, pool.incarnation, runnable, pool.name)
        if not jobs:
            return 0
        has_items = bool(batch_tasks) and any(shard.jobs.header_of(job).task in batch_tasks for job in jobs)
        self._has_redirected |= has_items
        for worker, placed in self._workers.batch_items.place(shard, pool, jobs) if has_items else [(pool, jobs)]:
            if crashed := shard.jobs.crashed_among(placed):
                self._assign_with_reruns(log, worker, placed, crashed, now_ms)
            else:
                self._sender.assign(log, worker, placed, now_ms)
        return len(jobs)

    def _assign_with_reruns(
        self, log: ShardLog, pool: SlotPool, jobs: list[JobId], crashed: list[JobRecord], now_ms: int
    ) -> None:
        """Assign `jobs` to `pool`, except that `Reruns` decides about each job that has outlived a worker."""
        self._has_redirected = True
        records = {record.job: record for record in crashed}
        for job in jobs:
            worker = self._reruns.place(log.shard, records[job], pool, now_ms) if job in records else pool
            if worker is not None:
                self._sender.assign(log, worker, [job], now_ms)

    def deadline_ms(self) -> int | None:
        """Return when to stop waiting for a busy worker, or to start a rate-limited or parked job."""
        if self._readiness.why_not_assign:
            return None
        if self._shutdown.stage not in SERVING_STAGES:
            return self._workers.fairness_wait_until_ms
        opens = [log.shard.queue.opens_at_ms() for log in self._shards if log.role is Role.SERVING]
        return earliest(self._workers.fairness_wait_until_ms, self._reruns.poll_at_ms, *opens)
