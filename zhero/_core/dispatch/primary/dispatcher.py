"""The dispatcher, which assigns the ready jobs of this node's shards to workers.

The primary of a shard chooses the worker for each job without asking other nodes. The workers take turns
(`balancing.py`). A worker is passed over if it does not accept the task, has no free capacity, or has a blocked event
loop.

Each remote worker reports its *window*: the number of jobs that it accepts from this primary at once
(`flow_control.py`). The worker's free capacity is its window minus the jobs that are assigned to it. A job stays on its
primary until a worker has free capacity, so workers never need to take jobs from each other.

Jobs that run in child processes go to the workers that already have a fork server, while these have free slots.

The jobs of a batch task are assigned in groups that share a slot (`batch_items.py`).

Each slot pool of a member (`_model/schema/queues.py`) counts as a separate worker, with its own window.

A job can start when the log entry that enqueued it is committed. The following jobs also wait until the log entry that
assigns them to a worker is committed:

- retries;
- at-most-once jobs;
- jobs whose rate limit allows about one job per second or fewer;
- all jobs, if `partition="majority"` is set.

A late commit releases many such jobs at once, so their rate limits are checked again when they are sent.

Two shortcuts reduce latency:

- If the chosen worker is the job's only backup, the primary sends the log entry and the assignment together. This saves
  a round trip (`start_gate.py`).
- If only one job is ready, that job bypasses the ready queues (`Dispatcher.dispatch_single`).
"""

from collections.abc import Callable, Iterator
from functools import partial

from zhero._model.rules.codec import ReadParam
from zhero._model.rules.policies import work_of
from zhero._model.rules.releases import Feature, lacking
from zhero._model.schema.entries import Assigned, Done, Unassigned
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import LARGE_BYTES, TASKS_MAX_COUNT
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AssignJobs, AssignmentBatch, JobsRejected, NoWork, WindowUpdate, WorkAvailable
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.records import PREFIX_BYTES, InFlightBatch, JobRecord
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import SUCCEEDED, Outcome, Run, Status, WorkKey
from zhero._system.errors import Bug

from ...effects.buffer import EffectBuffer
from ...membership.member_list import Member, MemberList, SlotPool, WorkerKey
from ...membership.shutdown import SERVING_STAGES
from ...replication.log import LocalShards, ShardLog
from ...replication.readiness import Readiness
from ...replication.roles import Role
from ...shard.limiter import Limiter
from ...shard.permits import PermitPool
from ..failure_handlers import append_final
from ..shard_moves import ShardMoves
from ..worker.local_worker import LocalWorker
from .assignment_checks import AssignmentChecks
from .balancing import RESPONSIVE_MS, STRIDE, PoolUsage, WorkerStates, needs_fork_server
from .batch_items import BatchItems
from .host_limits import HostLimits
from .reruns import Reruns
from .run_batches import batch_runs, join_batches, split_into_messages, without_params_above
from .wait_times import WaitTimes

BATCH_DIVISOR = 32
"""The divisor that determines how many jobs a worker gets at a time when several workers have free capacity.

The number of jobs is the worker's free capacity divided by this constant, but at least one.
"""
ASSIGN_MAX_COUNT = 1_000
"""The maximum number of jobs in one assignment message. The rest go in another message."""
CHECK_MS = 5_000
"""How often a primary checks for lost assignments, by asking its workers whether they still have their jobs."""
CHECK_DRAINING_MS = 250
"""Interval at which a primary checks for lost assignments during a graceful shutdown.

The interval is short because the shutdown waits until every assigned job is accounted for.
"""


class Dispatcher:
    """Assigns ready jobs to workers, and tracks each worker's capacity and its share of the jobs.

    Args:
        flush_entries: Sends a shard's pending log entries to the backups at once, ahead of later messages.
        read_param: Reads one argument of a job. This is needed for limits that apply separately to each value of an
            argument, such as a limit per customer.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        readiness: Readiness,
        worker: LocalWorker,
        moves: ShardMoves,
        effects: EffectBuffer,
        flush_entries: Callable[[ShardLog, int], None],
        read_param: ReadParam,
    ) -> None:
        self._flush_entries = flush_entries
        self._read_param = read_param
        self._member_list = member_list
        self._readiness = readiness
        self._shards = shards
        self._worker = worker
        self._effects = effects
        self._pending_work = effects.pending_work
        self._workers = WorkerStates(member_list.local.incarnation.node)
        self.wait_times = WaitTimes()
        self.checks = AssignmentChecks(effects)
        self.host_limits = HostLimits(member_list, shards)
        self._pool_usage = PoolUsage(shards)
        self.reruns = Reruns(member_list, shards, moves, effects.pending_work, self._free_pool)
        self._batch_items = BatchItems(member_list, shards, self._free_pool)
        self._has_redirected = False  # if so, some jobs did not go to the worker for which they were taken
        self._outgoing: dict[tuple[WorkerKey, str], tuple[ShardLog, list[AssignmentBatch]]] = {}
        # `AssignJobs.after_index` for assignments sent with their entries
        self._after_indexes: dict[tuple[WorkerKey, str], int] = {}
        self._fairness_wait_until_ms: int | None = None
        self._shutdown = member_list.shutdown
        # Starts that wait until this node may assign jobs again.
        self._postponed: list[tuple[ShardLog, JobId, WorkerKey, int]] = []
        self._unsent: dict[JobId, int] = {}  # assigned job whose worker is not notified yet -> index of the entry
        # Worker -> assignments that wait to be committed; no zero counts.
        self._uncommitted_counts: dict[WorkerKey, int] = {}
        self._time = member_list.time
        self._check_at_ms = 0
        self._check_ms = CHECK_MS
        # the attempt of each job that was assigned at the last check
        self._checked: dict[tuple[ShardId, JobId], int] = {}

    # --- updates about workers ----------------------------------------------------------------------------------------

    def handle_window_update(self, sender: Incarnation, message: WindowUpdate) -> None:
        self._pending_work.dispatch = True
        if message.full_tasks is not None:
            full_tasks = dict(message.full_tasks[:TASKS_MAX_COUNT])
            self._member_list.set_full_tasks(self._member_list.members[sender], full_tasks)
            return
        worker_state = self._workers[self._key_of(sender, message.pool)]
        worker_state.window, worker_state.is_notified = message.window, False
        worker_state.has_offered = message.window is not None
        worker_state.offered_total = message.offered_total or worker_state.offered_total

    def update_window(self, sender: Incarnation, pool: str, window: int | None, now_ms: int) -> None:
        """Record how many jobs a worker accepts from this primary at once.

        Workers send this number with their results.
        """
        worker_state = self._workers[self._key_of(sender, pool) if pool else (sender, pool)]
        # A window is an absolute number, so a repeated update does no harm.
        worker_state.window = window
        worker_state.responsive_until_ms = now_ms + RESPONSIVE_MS

    def _key_of(self, sender: Incarnation, pool: str) -> WorkerKey:
        """Return the key of the pool that a worker has named. An unknown name does not add a worker."""
        return self._member_list.members[sender].pool_for(pool).key

    def handle_pool_full(self, sender: Incarnation, pool: str) -> None:
        """Assign no further jobs to a pool that has returned jobs, until the worker sends a new window."""
        # After a deploy has changed a task's queue, the worker may count a job in another pool than this node does.
        member = self._member_list.members[sender]
        worker_state = self._workers[self._key_of(sender, pool)]
        if member.has_several_pools and worker_state.window is not None:
            worker_state.window = min(worker_state.window, self._assigned_count(member, member.pool_for(pool).name))

    def forget_member(self, incarnation: Incarnation) -> None:
        """Drop the state of a worker that is no longer a member."""
        for key in [key for key in self._workers if key[0] == incarnation]:
            del self._workers[key]
        self._pool_usage.forget_member(incarnation)

    # --- assigning ----------------------------------------------------------------------------------------------------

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
        pool = self._next_worker(work, now_ms) if is_committed or backup is not None else None
        if pool is None or not (is_committed or pool.incarnation == backup):
            return self._fairness_wait_until_ms is None
        del log.shard.queue.uncommitted.queues[replica_count]
        self._assign_single(log, pool, group.jobs[0], now_ms, 0 if is_committed else group.index)
        return True

    def _next_worker(self, work: WorkKey, now_ms: int) -> SlotPool | None:
        """Return the worker that is next in turn for a job, or None if no worker can take the job now."""
        if not self._member_list.others:
            local = self._member_list.local
            for pool in local.pool_list:
                if work in pool.eligible_work and self._free_capacity(local, pool) > 0:
                    return pool
            return None
        capacities = self._free_capacities({work})
        if not capacities:
            return None
        key = self._choose_worker(capacities, {work})
        return None if self._must_wait(key, capacities, now_ms) else self._member_list.members[key[0]].pools[key[1]]

    def _choose_worker(self, capacities: dict[WorkerKey, int], wanted: set[WorkKey]) -> WorkerKey:
        """Return the worker that is next in turn, unless that would start a fork server needlessly."""
        key, members = self._workers.next_worker(capacities), self._member_list.members
        if len(capacities) == 1 or not needs_fork_server(members[key[0]], key[1], wanted):
            return key
        free = [other for other in capacities if other[1] == key[1] and self._starts_at_once(members[other[0]], key[1])]
        if warm := [other for other in free if not members[other[0]].is_cold]:
            return self._workers.next_worker(warm)
        # Its next heartbeat corrects this. Preferring one fixed member would stall the jobs if that member is broken.
        members[key[0]].is_cold = False
        return key

    def _starts_at_once(self, member: Member, name: str) -> bool:
        """Return whether a pool seems to have a free slot, and not only room for prefetched jobs."""
        pool = member.pools[name]
        if member is self._member_list.local:
            return not member.is_slow and self._free_capacity(member, pool) > pool.capacity - pool.slots
        return not member.is_slow and self._assigned_count(member, name) < pool.slots

    def _assign_single(self, log: ShardLog, pool: SlotPool, job: JobId, now_ms: int, after_index: int) -> None:
        shard, worker, worker_state = log.shard, pool.incarnation, self._workers[pool.key]
        log.append(Assigned([job], worker))
        if self._member_list.members[worker].has_several_pools:
            self._pool_usage.add(pool, [job])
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

    def process_pending(self, now_ms: int) -> None:
        """Assign as many ready jobs as the workers have capacity for, and send these jobs to the workers."""
        self._fairness_wait_until_ms = None
        if self._postponed:
            postponed, self._postponed = self._postponed, []
            for log, job, worker, index in postponed:
                self._start_if_assigned(log, job, worker, index)
        if self.reruns.poll_at_ms is not None:
            self.reruns.release_parked(now_ms)
        self._admit_limited(now_ms)
        waiting = self._waiting_work()
        if waiting and self._shutdown.stage in SERVING_STAGES:
            self._assign_ready(waiting, now_ms)
            self._grant_permits(now_ms)
            while self._admit_limited(now_ms):  # jobs that failed to get a permit went back, so others may be admitted
                self._assign_ready(self._waiting_work(), now_ms)
                self._grant_permits(now_ms)
            waiting = self._waiting_work()
        if self._member_list.others or self._outgoing:
            if self._shutdown.stage in SERVING_STAGES:
                self._assign_to_backups(now_ms)
            self._send_assignments(waiting)
        self._pending_work.dispatch = self._fairness_wait_until_ms is not None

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
                    limiter.review_reservations(self._has_worker, now_ms)
                if shard.queue.has_queued:
                    has_admitted |= shard.queue.admit_limited(self._read_param, now_ms)
        return has_admitted

    def _has_worker(self, work: WorkKey) -> bool:
        self._member_list.match_workers({work})
        workers = [member for member in self._member_list if work in member.eligible_work and member.has_workers]
        return not all(member.is_full_for(work) for member in workers)

    def _grant_permits(self, now_ms: int) -> None:
        """Finish the permit requests (`Limit.take`) that their limits allow now, without sending them to a worker."""
        log = self._shards.delayed
        if log is None or log.role is not Role.SERVING or not log.shard.queue.has_queued:
            return
        if (limiter := log.shard.queue.limiter) is not None and (jobs := log.shard.queue.take_granted()):
            rates = limiter.record_grants(jobs)
            _append_assigned(log, jobs, self._member_list.local.incarnation, now_ms)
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
        return self._shutdown.stage in SERVING_STAGES and self._can_run_any(pool, self._waiting_work())

    def _can_run_any(self, pool: SlotPool, waiting: set[WorkKey]) -> bool:
        runnable = self.host_limits.runnable_work(pool)
        if self._member_list.batch_tasks:
            runnable = self._batch_items.without_full(pool, runnable)
        return not waiting.isdisjoint(runnable)

    def _free_capacity(self, member: Member, pool: SlotPool) -> int:
        if member is self._member_list.local:
            return self._worker.capacity.local_capacity(pool) - (
                self._uncommitted_counts.get(pool.key, 0) if self._uncommitted_counts else 0
            )
        if member.is_lagging or member.is_silent or not member.slots:
            return 0
        worker_state = self._workers.get(pool.key)
        window = None if worker_state is None else worker_state.window
        return (pool.slots if window is None else window) - self._assigned_count(member, pool.name)

    def _free_pool(self, member: Member, work: WorkKey) -> SlotPool | None:
        """Return a pool of `member` that can start a job of this kind now, or None."""
        pools = [pool for pool in member.pool_list if self._can_run_any(pool, {work})]
        return next((pool for pool in pools if self._free_capacity(member, pool) > 0), None)

    def _assigned_count(self, member: Member, pool: str) -> int:
        """Return the number of slots of a pool for which this node's assigned jobs count."""
        count, incarnation = 0, member.incarnation
        for log in self._shards.logs:
            if incarnation in log.shard.jobs.assigned_counts:
                count += log.shard.jobs.assigned_counts[incarnation]
        jobs = self._pool_usage.jobs_in(member, pool) if count and member.has_several_pools else None
        if jobs is not None:
            count = len(jobs)
        return (
            count - self._batch_items.shared_count(member, jobs) if count and self._member_list.batch_tasks else count
        )

    def _assign_ready(self, waiting: set[WorkKey], now_ms: int) -> None:
        logs = [log for log in self._shards.logs if log.role is Role.SERVING]
        members, capacities = self._member_list.members, self._free_capacities(waiting)
        is_ordered = bool(capacities and self._work_in_both_shards())
        while capacities:
            key = self._choose_worker(capacities, waiting)
            if self._must_wait(key, capacities, now_ms):
                del capacities[key]
                continue
            pool = members[key[0]].pools[key[1]]
            count = self._assign_from_shards(logs, pool, self._batch_size(key, capacities), now_ms, is_ordered)
            if not count:
                del capacities[key]
                continue
            self._charge(pool, count, capacities)
            if self._has_redirected:
                self._has_redirected, capacities = False, self._free_capacities(waiting)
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
        members, capacities = self._member_list.members, self._free_capacities(wanted)
        has_assigned = False
        while (
            capacities
            and (key := self._choose_worker(capacities, wanted))[0] == backup
            and not self._must_wait(key, capacities, now_ms)
        ):
            pool, count = members[backup].pools[key[1]], self._batch_size(key, capacities)
            runnable = pool.eligible_work & wanted if batch_tasks or ordered else pool.eligible_work
            jobs = log.shard.queue.take_uncommitted(count, replica_count, runnable)
            if not jobs:
                break
            has_assigned = True
            self._after_indexes[key, log.name] = log.last_index
            self._assign_jobs(log, pool, jobs, now_ms)
            self._charge(pool, len(jobs), capacities)
            if len(jobs) < count:
                break  # no more jobs are available
        return has_assigned

    def _free_capacities(self, wanted: set[WorkKey]) -> dict[WorkerKey, int]:
        """Return how many more jobs each worker can accept.

        Only workers that have free capacity and can run at least one kind of job in `wanted` are included.
        """
        capacities: dict[WorkerKey, int] = {}
        for member in self._member_list.members.values():
            for pool in member.pool_list:
                if not wanted.isdisjoint(pool.eligible_work) and (capacity := self._free_capacity(member, pool)) > 0:
                    capacities[pool.key] = capacity
                    self._workers[pool.key].is_slow = member.is_slow
        self._workers.limit_lag()
        return capacities

    def _batch_size(self, key: WorkerKey, capacities: dict[WorkerKey, int]) -> int:
        """Return how many jobs to assign to a worker in one turn."""
        # Only a worker that prefetches, or has many slots, has enough capacity to get more than one job per turn.
        return min(
            capacities[key], ASSIGN_MAX_COUNT if len(capacities) == 1 else max(1, capacities[key] // BATCH_DIVISOR)
        )

    def _charge(self, pool: SlotPool, count: int, capacities: dict[WorkerKey, int]) -> None:
        """Record that `count` jobs were assigned to `pool`.

        This increases the worker's load for load balancing, and reduces its free capacity in `capacities`.
        """
        self._workers[pool.key].virtual_time += count * STRIDE // max(1, pool.slots)
        capacities[pool.key] -= count
        if capacities[pool.key] <= 0:
            del capacities[pool.key]

    def _must_wait(self, key: WorkerKey, capacities: dict[WorkerKey, int], now_ms: int) -> bool:
        """Return whether to delay new jobs for this worker, because another worker has received far fewer jobs.

        The other worker is busy now but will probably be free soon. The delay lets it get its fair share.
        """
        must_wait = False
        for other in self._workers.lagging_workers(key, capacities, now_ms):
            member = self._member_list.get(other[0])
            if (
                member is not None
                and not (member.is_lagging or member.is_slow)
                and self._assigned_count(member, other[1])
            ):
                must_wait = True
                self._fairness_wait_until_ms = earliest(
                    self._fairness_wait_until_ms, self._workers[other].responsive_until_ms
                )
        return must_wait

    def _assign_from_shards(
        self, logs: list[ShardLog], pool: SlotPool, count: int, now_ms: int, is_ordered: bool
    ) -> int:
        """Assign up to `count` jobs from the shards in `logs` to `pool`, and return how many were assigned.

        With `is_ordered`, the oldest job of a task goes first, whichever shard has it.
        """
        # the order is kept per worker, or each worker could always get the same shard
        worker_state = self._workers[pool.key]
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
            runnable = self.host_limits.runnable_work(pool)
            if blocked := (limited & pool.eligible_work) - runnable:
                self.host_limits.pass_over(shard.queue, pool.incarnation, blocked)
            if not limited.isdisjoint(runnable):
                count = min(count, 1)  # Each job can use up a limit.
        if batch_tasks := self._member_list.batch_tasks:
            runnable = self._batch_items.without_full(pool, runnable)
        jobs = shard.queue.take(count, pool.incarnation, runnable, pool.name)
        if not jobs:
            return 0
        has_items = bool(batch_tasks) and any(shard.jobs.header_of(job).task in batch_tasks for job in jobs)
        self._has_redirected |= has_items
        for worker, placed in self._batch_items.place(shard, pool, jobs) if has_items else [(pool, jobs)]:
            if crashed := shard.jobs.crashed_among(placed):
                self._assign_with_reruns(log, worker, placed, crashed, now_ms)
            else:
                self._assign_jobs(log, worker, placed, now_ms)
        return len(jobs)

    def _assign_with_reruns(
        self, log: ShardLog, pool: SlotPool, jobs: list[JobId], crashed: list[JobRecord], now_ms: int
    ) -> None:
        """Assign `jobs` to `pool`, except that `Reruns` decides about each job that has outlived a worker."""
        self._has_redirected = True
        records = {record.job: record for record in crashed}
        for job in jobs:
            worker = self.reruns.place(log.shard, records[job], pool, now_ms) if job in records else pool
            if worker is not None:
                self._assign_jobs(log, worker, [job], now_ms)

    def _assign_jobs(self, log: ShardLog, pool: SlotPool, jobs: list[JobId], now_ms: int) -> None:
        shard, key = log.shard, pool.key
        has_slow_rate = _append_assigned(log, jobs, pool.incarnation, now_ms)
        if self._member_list.members[pool.incarnation].has_several_pools:
            self._pool_usage.add(pool, jobs)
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
                    self._uncommitted_counts[key] = self._uncommitted_counts.get(key, 0) + 1
                    self._unsent[job] = log.last_index
                    start = partial(self._start_after_commit, log, job, key, log.last_index)
                    if needs_preload:
                        start = partial(self._effects.after_preload, key[0], params, start)
                    # A power failure must not undo the only start of a job, or one that a slow rate has counted.
                    (log.when_durable if header.once or has_slow_rate else log.when_committed)(replica_count, start)
                    continue
            previous = in_flight
            immediate.append(job)
        self._start(log, key, immediate)
        self._workers[key].responsive_until_ms = now_ms + RESPONSIVE_MS

    def _start_after_commit(self, log: ShardLog, job: JobId, worker: WorkerKey, index: int) -> None:
        self._pending_work.dispatch = True
        remaining = self._uncommitted_counts.pop(worker) - 1
        if remaining:
            self._uncommitted_counts[worker] = remaining
        self._start_if_assigned(log, job, worker, index)

    def _start_if_assigned(self, log: ShardLog, job: JobId, key: WorkerKey, index: int) -> None:
        if self._unsent.get(job) != index:
            return  # the job was returned, and may have been assigned again
        if self._readiness.why_not_assign:
            self._postponed.append((log, job, key, index))
            return
        del self._unsent[job]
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
        later = [other for other in self._unsent if not exceeded.isdisjoint(_rates_of(log, [other]))]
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
        records = [record for job in self._unsent if (record := log.shard.jobs.records.get(job))]
        self._take_back(log, [item.job for item in records if item.worker and worker in (None, item.worker)], now_ms)
        if worker is None:
            self._unsent = {job: index for job, index in self._unsent.items() if job not in log.shard}

    def _take_back(self, log: ShardLog, jobs: list[JobId], now_ms: int) -> None:
        for job in reversed(jobs):  # in reverse, because each job goes to the front of the queue
            self._unsent.pop(job, None)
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

    def _send_assignments(self, waiting: set[WorkKey]) -> None:
        outgoing, self._outgoing = self._outgoing, {}
        served = {key for key, _ in outgoing}
        # The own shard goes first, or a job with a custom id could reach the worker before the earlier plain jobs.
        for (key, _), (log, batches) in sorted(outgoing.items(), key=_is_delayed) if outgoing else ():
            member = self._member_list.get(key[0])
            has_more = bool(waiting) and member is not None and self._can_run_any(member.pool_for(key[1]), waiting)
            after_index = self._after_indexes.pop((key, log.name), 0)
            offered_total = self._workers[key].offered_total if key in self._workers else 0
            reads_columns = len(batches) > 1 and member is not None and not lacking(Feature.COLUMNS, [member.info])
            for part, size in split_into_messages(batches):
                sent = join_batches(part) if reads_columns else part
                message = AssignJobs(log.id, sent, has_more, after_index, key[1], offered_total=offered_total)
                self._send(log, key[0], message, size)
        for member in self._member_list.others:
            for pool in member.pool_list:
                worker_state = self._workers.get(pool.key)
                if worker_state is None:
                    continue
                if worker_state.has_offered:
                    if pool.key in self._uncommitted_counts and pool.key not in served:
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
                    and self._can_run_any(pool, waiting)
                ):
                    worker_state.is_notified = True
                    self._effects.send_reliable(member.incarnation, WorkAvailable(pool.name))

    def decline_offers(self) -> None:
        """Return the offered slots while this node may not assign jobs. A worker keeps them free until the reply."""
        for (worker, pool), worker_state in self._workers.items():
            if worker_state.has_offered:
                worker_state.has_offered = False
                self._effects.send_reliable(worker, NoWork(pool))

    # --- lost assignments ---------------------------------------------------------------------------------------------

    def check_often(self, now_ms: int) -> None:
        """Check more frequently that workers still have their assigned jobs, because this node is shutting down."""
        self._check_ms = CHECK_DRAINING_MS
        self._check_at_ms = min(self._check_at_ms, now_ms + CHECK_DRAINING_MS)

    def tick(self, now_ms: int) -> list[tuple[ShardLog, list[JobId]]]:
        """Check for lost assignments: ask each worker whether it has the jobs that are recorded as assigned to it.

        An assignment is lost if a former primary logged it, but died before sending the job to the worker.

        Returns:
            For each shard, the lost jobs whose worker is this node. Other workers reply later with a message.
        """
        if now_ms < self._check_at_ms:
            return []
        self._check_at_ms = now_ms + self._check_ms
        previous, self._checked = self._checked, {}
        lost: list[tuple[ShardLog, list[JobId]]] = []
        for log in self._shards.logs:
            if log.role is not Role.SERVING or not log.shard.jobs.assigned_counts:
                continue
            overdue: dict[Incarnation, list[JobId]] = {}
            for record in log.shard.jobs.records.values():
                # Links are ordered, so a worker that lacks a job never received it. Skip unsent assignments: they would
                # look lost too, but could still be sent afterwards.
                if record.worker is not None and record.job not in self._unsent:
                    self._checked[log.id, record.job] = record.attempt
                    if previous.get((log.id, record.job)) == record.attempt:
                        overdue.setdefault(record.worker, []).append(record.job)
            for incarnation, jobs in overdue.items():
                if incarnation == self._member_list.local.incarnation:
                    lost.append((log, [job for job in jobs if not self._worker.assignments.holds(job, log.id)]))
                elif incarnation in self._member_list:
                    for first in range(0, len(jobs), ASSIGN_MAX_COUNT):
                        self.checks.ask(log, incarnation, jobs[first : first + ASSIGN_MAX_COUNT])
        self.checks.keep_only(self._checked)
        return lost

    def handle_jobs_rejected(self, sender: Incarnation, message: JobsRejected, now_ms: int) -> None:
        """Check at once those of the listed jobs that are recorded as assigned to the sender."""
        log = self._shards.get_active(message.shard_id)
        if log is None:
            return
        records = [log.shard.jobs.record(job) for job in message.jobs if job not in self._unsent]
        if jobs := [record.job for record in records if record is not None and record.worker == sender]:
            self.checks.ask(log, sender, jobs)

    def take_rejected(self) -> Iterator[tuple[ShardLog, list[JobId]]]:
        """Yield the jobs that this node has refused to run, but that its shards still list as assigned to it.

        The jobs are grouped by shard.
        """
        if not self._has_missing_assignments:
            return
        # This node, as a worker, had sent these jobs back to their former primary without starting them. The former
        # primary handed its shard to this node before that message arrived.
        local = self._member_list.local.incarnation
        for log in self._shards.logs:
            assigned = [record.job for record in log.shard.jobs.records.values() if record.worker == local]
            lost = [
                job for job in assigned if job not in self._unsent and not self._worker.assignments.holds(job, log.id)
            ]
            rejected = [] if log.role is not Role.SERVING else self._worker.rejected.among(lost)
            if rejected:
                yield log, rejected

    def deadline_ms(self) -> int | None:
        """Return the next time at which the dispatcher has work, or None.

        The work is to stop waiting for a busy worker, to start a rate-limited or parked job, or to check for lost
        assignments.
        """
        may_assign = self._readiness.why_not_assign is None
        wake_at_ms = self._fairness_wait_until_ms if may_assign else None
        if self._shutdown.stage in SERVING_STAGES and may_assign:
            opens = [log.shard.queue.opens_at_ms() for log in self._shards if log.role is Role.SERVING]
            wake_at_ms = earliest(wake_at_ms, self.reruns.poll_at_ms, *opens)
        if self._member_list.others or self._has_missing_assignments:
            for log in self._shards.logs:
                if log.shard.jobs.assigned_counts and log.role is Role.SERVING:
                    return earliest(wake_at_ms, self._check_at_ms)
        return wake_at_ms

    @property
    def _has_missing_assignments(self) -> bool:
        """Whether this node's shards list more jobs as assigned to this node than the local executor has."""
        # This happens if this node refused jobs for lack of capacity, and their primary handed the shard to this node
        # before it received the refusal.
        local = self._member_list.local.incarnation
        return (
            sum([log.shard.jobs.assigned_counts.get(local, 0) for log in self._shards])
            > self._worker.assignments.in_flight_count
        )

    def check(self) -> None:
        """Check that all assignments have been sent.

        Raises:
            Bug: An assignment is still waiting to be sent.
        """
        if self._outgoing or self._after_indexes:
            raise Bug("jobs were assigned to workers but were not sent to them")


def _is_delayed(item: tuple[tuple[WorkerKey, str], object]) -> bool:
    return item[0][1] == "delayed"


def _rates_of(log: ShardLog, jobs: list[JobId]) -> list[PermitPool]:
    limiter = log.shard.queue.limiter
    return [] if limiter is None else limiter.rates_of(jobs)


def _append_assigned(log: ShardLog, jobs: list[JobId], worker: Incarnation, now_ms: int) -> bool:
    """Append the assignment of `jobs` with the new states of their rate limits. Return whether any rate is slow."""
    rates = _rates_of(log, jobs)
    if not rates:
        log.append(Assigned(jobs, worker))
        return False
    starts = [rate.last_start for rate in rates if rate.is_slow]
    log.append(Assigned(jobs, worker, [rate.limiter_state for rate in rates], now_ms, starts))
    return bool(starts)
