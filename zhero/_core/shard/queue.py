"""The order in which the jobs of a shard are dispatched.

`JobQueue` has the queues in which the jobs of a `JobStore` wait:

- Delayed jobs wait for their due time in a `DueQueue`.
- On the primary, jobs that have just become ready wait in `UncommittedJobs` until their log entry is committed.
- Jobs with limits wait for permits in the `Limiter`.
- Jobs that match the filter of a pause rule are set aside in `PausedJobs`, so that other jobs of their task can run.
- Jobs whose worker has died are *parked* while it is not safe to start them (`dispatch/primary/reruns.py`).
- Jobs that another node has forwarded wait *in line* behind its earlier jobs (`calls/call_order.py`).
- Jobs that need the owner, but are in a node's own shard, are *misplaced* and wait for their transfer.
- All other ready jobs wait for a worker in `ReadyQueues`.

The priority, queue and limits of a job come from the current policy of its task. When a deploy changes that policy, the
ready jobs of the task are queued again. This needs no log entry, because the queues are not replicated.

A caller that takes a job from a queue must immediately append a log entry for it, or the job is never dispatched. The
queues hold only ids. An id whose job has changed state is *stale*, and is removed when the queue has too many stale
ids.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from itertools import groupby
from typing import Protocol

from zhero._model.rules.codec import ReadParam
from zhero._model.rules.overrides import KeyOverrides
from zhero._model.rules.policies import Policies, TaskPolicy, limits_of, priority_of, work_of
from zhero._model.schema.constraints import LimitSpec, UniqueKey
from zhero._model.schema.ids import JobId, NodeId, is_child_key, is_derived
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardName
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.records import PREFIX_BYTES, JobRecord
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.values import Header, JobState, WorkKey

from .crashes import is_suspect
from .due import DueQueue
from .fifo import Age
from .limiter import Arrival, Limiter
from .lineage import INDEX_MASK, Lineage
from .paused import IsPaused, PausedJobs
from .permits import LimiterStates
from .ready import FifoKey, ReadyQueues
from .schedules import ScheduleTable
from .steps import StepIndex
from .store import JobStore
from .uncommitted import UncommittedGroup, UncommittedJobs
from .unique import UniqueJobs

STALE_MAX_COUNT = 1000
"""The number of outdated job ids that a queue tolerates.

The outdated ids are removed when the queue is longer than this number plus twice the number of unfinished jobs.
"""

EXACT_BACKLOG_MAX_COUNT = 10_000
"""The longest queue from which all outdated ids are removed before its jobs are counted for the backlog.

A longer queue is cleaned only if a tenth of its ids are outdated, because the cleaning blocks the event loop.
"""


def _queues(policy: TaskPolicy) -> object:
    """Return the parts of a policy that determine in which queue a job waits."""
    limits = [
        (limit.name, limit.by and (limit.by, limit.default, policy.shape), limit.in_order) for limit in policy.limits
    ]
    return policy.priority, policy.queue, limits, policy.needs_owner


class QueuedShard(Protocol):
    """The members of a `Shard` that its queue reads."""

    name: ShardName
    primary: Incarnation
    epoch: int
    limits: Limits
    last_index: int
    jobs: JobStore
    unique: UniqueJobs
    steps: StepIndex
    lineage: Lineage
    schedule_table: ScheduleTable


class JobQueue:
    """The queues that order the jobs of one shard for dispatch."""

    def __init__(self, shard: QueuedShard, *, can_dispatch: bool) -> None:
        self._shard = shard
        self._jobs = shard.jobs
        self._records = shard.jobs.stored_records
        self._occurrences = shard.schedule_table.occurrences
        self.policies: Policies = {}  # set only on the primary
        self.key_overrides: KeyOverrides = {}  # set only on the primary
        self.limiter: Limiter | None = None  # created when the first job with limits becomes ready
        self.limiter_states = LimiterStates()
        self.requested_replica_counts: set[int] = set()  # every replica count that a job here has asked for
        self.uncommitted = UncommittedJobs()
        self.has_queued = False  # whether the ready queues or the limiter may have jobs for the dispatcher
        self.waits_for_commit = False  # on the primary: ready jobs wait until their entry is committed
        self.is_journaled = False  # if so, jobs that ask for no replicas still wait for the journal
        self.ready_queues = ReadyQueues(self.is_ready)
        self.paused = PausedJobs(shard.jobs, self)
        self.parked: OrderedDict[JobId, None] = OrderedDict()  # may include stale ids
        self.in_line: dict[JobId, Incarnation] = {}  # with the node that has earlier jobs; a job may not exist yet
        self._set_aside: dict[JobId, bool] = {}  # the jobs of `in_line` that would otherwise be in the ready queues
        self.stray_runs: dict[tuple[JobId, NodeId], JobRecord] = {}  # see `dispatch/primary/assignment_checks.py`
        self.coordinated_tasks: set[str] = set()  # the tasks whose policy needs the owner
        self.misplaced: OrderedDict[JobId, None] = OrderedDict()  # oldest first; may include stale ids
        self._keeps_jobs = shard.name == "delayed"  # whether the jobs of `coordinated_tasks` are dispatched here
        self.expects_older_jobs = False  # whether jobs that must run in FIFO order are on their way to this shard
        self.first_epoch = 1  # with a higher epoch, the shard continues the work of an earlier primary
        self.served_since_ms = 0  # when this node first dispatched from the shard
        self._granted: list[JobId] = []  # permit requests that have acquired their permits
        self.can_dispatch = can_dispatch
        self.last_import_index = -1  # index of the last entry that imported jobs from another shard
        self._first_admission_index = -1  # index of the last entry when the limiter first ran on this primary
        self.due = DueQueue(self._is_delayed_until)
        self.deadlines = DueQueue(self._expires_at)  # the ready jobs that expire, by deadline
        self.has_deadlines = False  # whether any job was ever added to `deadlines`
        self.host_limits: dict[str, list[LimitSpec]] = {}  # the limits per host or node of each task that has any

    # --- taking jobs --------------------------------------------------------------------------------------------------

    def take(self, count: int, member: Incarnation, runnable: Container[WorkKey], pool: str = ANY_QUEUE) -> list[JobId]:
        """Remove and return up to `count` ready jobs that `member` can run, in dispatch order.

        `runnable` contains the tasks, with their definitions, that the member can run in the slot pool named `pool`.
        The caller must assign the jobs immediately.
        """
        if count <= 0 or not self._jobs.has_ready:
            return []  # do not advance the round-robin position
        take = self._take_unpaused if self.paused.is_reviewing else self.ready_queues.take
        jobs = take(count, member, runnable, pool)
        return jobs if self.limiter is None else self._take_limited(jobs, count, member, runnable, pool)

    def _take_unpaused(self, count: int, member: Incarnation, runnable: Container[WorkKey], pool: str) -> list[JobId]:
        """Call `ReadyQueues.take` during a review, when the ready queues can have paused jobs."""
        jobs, paused_count = self.paused.take_unpaused(
            count, lambda rest_count, unheld: self.ready_queues.take(rest_count, member, unheld, pool), runnable
        )
        self.ready_queues.uncount(paused_count, pool)
        return jobs

    def take_broadcasts(self, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return all broadcast jobs that are not paused, and whose task and definition are in `runnable`."""
        jobs = self.ready_queues.take_broadcasts(self.paused.without_held(runnable))
        return self.paused.without_paused(jobs) if self.paused.is_reviewing else jobs

    def take_more(self, count: int, member: Incarnation, work: WorkKey, pool: str, taken: list[JobId]) -> list[JobId]:
        """Like `take`, for jobs of one kind that share their slots with the jobs in `taken`, and so use no turn."""
        jobs = self.take(count, member, (work,), pool)
        self.ready_queues.uncount(len(jobs), pool)
        known = set(taken)  # An id can be queued twice.
        return [job for job in jobs if job not in known]

    def _take_limited(
        self, jobs: list[JobId], count: int, member: Incarnation, runnable: Container[WorkKey], pool: str
    ) -> list[JobId]:
        """Return up to `count` jobs that their concurrency and rate limits allow to start.

        The jobs in `jobs` are tried first. If a limit blocks a job, another job from the ready queues is tried instead.
        """
        assert self.limiter is not None
        taken: dict[JobId, None] = {}  # A job without limits can be queued twice, for example after a replay.
        refused: list[JobId] = []
        take = self._take_unpaused if self.paused.is_reviewing else self.ready_queues.take
        while jobs:
            refused_count = len(refused)
            for job in jobs:
                if not self.limiter.try_acquire(job):
                    refused.append(job)
                elif self._jobs.header_of(job).task.startswith(TAKE_TASK_PREFIX):
                    self._granted.append(job)
                else:
                    taken[job] = None
            # If refused jobs counted, they could always use up the turn of the lower priorities.
            self.ready_queues.uncount(len(refused) - refused_count, pool)
            jobs = take(count - len(taken), member, runnable, pool)
        if refused:
            self.limiter.take_back(refused)
        return list(taken)

    def ready_since(self) -> dict[FifoKey, int]:
        """Return when the first job of each FIFO became ready, including the jobs that wait for their commit."""
        firsts = self.ready_queues.firsts()
        for group in self.uncommitted:
            key = priority_of(group.header, self.policies), work_of(group.header, self.policies)
            if key not in firsts and group.header.scope == "any" and group.jobs and self.is_ready(group.jobs[0]):
                firsts[key] = group.jobs[0]
        return {key: self._ready_at_ms(job) for key, job in firsts.items()}

    def let_pass(self, other: JobQueue | None) -> None:
        """Make `take` leave each job that is newer than a job of its task and priority in `other`. None ends that."""
        if other is None:
            self.ready_queues.set_must_wait(None)
            return
        # In a tie the own shard goes first: a plain call can return within the millisecond in which the next begins.
        since_ms, tie_ms = other.ready_since(), int(self._keeps_jobs)
        self.ready_queues.set_must_wait(
            lambda key, job: key in since_ms and since_ms[key] < self._ready_at_ms(job) + tie_ms and self._follows(job)
        )

    def _follows(self, job: JobId) -> bool:
        """Return whether a job waits for the earlier jobs of its task in other shards."""
        # A child's parent has had its turn and is waiting, and a backlog must not hold up a schedule.
        header = self._jobs.header_of(job)
        return not (is_child_key(header.key) or job in self._occurrences or scheduled_run_of(header.carried))

    def release_in_line(self, jobs: list[JobId]) -> None:
        """Stop keeping these jobs of `in_line` behind the jobs of another node."""
        for job in reversed(jobs):  # Each job goes to the front of its queue.
            self.in_line.pop(job, None)
            if self._set_aside.pop(job, False) and self.is_ready(job):
                header, target = self._header_and_target(job)
                self._push(header, [job], target, Arrival.RETURNED)

    def add_stray_runs(self, records: Iterable[JobRecord]) -> None:
        """Keep the permits of these assigned jobs, although the shard no longer has their assignments."""
        for record in records:
            if record.worker is not None and limits_of(record.header, self.policies):
                self.stray_runs[record.job, record.worker.node] = record
                self.limiter, self.has_queued = self.limiter or Limiter(self._jobs, self), True

    def park(self, job: JobId) -> None:
        """Set aside a job that was just taken, instead of assigning it. It returns its permits but keeps its turn."""
        if self.limiter is not None:
            self.limiter.release(job, will_retry=True, has_started=False)
        self.parked[job] = None

    def release_parked(self, job: JobId) -> None:
        """Return a parked job to the front of its queue, unless the job is no longer ready."""
        del self.parked[job]
        if self.is_ready(job):
            self._push(self._records[job].header, [job], None, Arrival.RETURNED)

    def take_granted(self) -> list[JobId]:
        """Remove and return the permit requests (`Limit.take`) that their limits allow now. They need no worker.

        Call this after the workers have taken their jobs. The caller must assign and finish the requests immediately.
        """
        if self.limiter is None:
            return []
        requests = {work for work in self.ready_queues.waiting() if work[0].startswith(TAKE_TASK_PREFIX)}
        others = self.take(len(self.ready_queues), self._shard.primary, requests) if requests else []
        assert not others
        granted, self._granted = self._granted, []
        return granted

    def set_policies(self, policies: Policies) -> None:
        """Replace the task policies, and apply them to the jobs that are already queued or assigned."""
        outdated = self._outdated_tasks(policies)
        self.policies, self._shard.unique.is_dirty = policies, True
        self.coordinated_tasks = {task for task, policy in policies.items() if policy.needs_owner}
        host_limits = {task: [limit for limit in policy.limits if limit.per] for task, policy in policies.items()}
        self.host_limits = {task: limits for task, limits in host_limits.items() if limits}
        if outdated:
            self._requeue(outdated)
            self._find_misplaced_delayed()
        if self.limiter is not None:
            self.limiter.update_limits()
            for job in self._jobs.recorded_jobs() if outdated else ():
                is_outdated = self._jobs.header_of(job).task in outdated
                if is_outdated and (self._jobs.is_assigned(job) or self._jobs.is_retrying(job)):
                    self.limiter.adopt(job)

    def _outdated_tasks(self, policies: Policies) -> set[str]:
        """Return the tasks whose ready jobs belong in other queues under `policies`."""
        known = self.policies
        outdated = {task for task in known.keys() & policies.keys() if _queues(known[task]) != _queues(policies[task])}
        # Without a policy, the jobs of a task were queued according to their headers.
        if new := policies.keys() - known.keys():
            headers = [*self._jobs.headers.by_number, *[record.header for record in self._records.values()]]
            for header in {id(header): header for header in headers if header.task in new}.values():
                current = policies[header.task]._replace(priority=priority_of(header, policies))
                stored = TaskPolicy(header.priority, header.limits, None if header.unique is None else current.unique)
                stored = stored._replace(queue=current.queue if header.has_own_queue else header.queue, shape=None)
                if _queues(stored) != _queues(current):
                    outdated.add(header.task)
        return outdated

    def admit_limited(self, read_param: ReadParam, now_ms: int) -> bool:
        """Move the jobs that their limits now allow to start to the ready queues. Return whether any job was moved.

        `read_param` reads the value of a limit's `by` argument from a job's encoded arguments.
        """
        limiter = self.limiter
        if limiter is None or limiter.is_idle(now_ms):
            return False
        if self._first_admission_index < 0:
            self._first_admission_index = self._shard.last_index
        self.limiter_states.prune(now_ms)
        size_before = len(self.ready_queues)
        limiter.process_pending(
            read_param,
            self._jobs.recorded_jobs,
            taken_over_at_ms=(self.served_since_ms or now_ms) if self._shard.epoch > self.first_epoch else 0,
            expects_older_jobs=self.expects_older_jobs
            or bool(self.paused.held_work)
            or self._has_uncommitted_older_jobs(),
        )
        has_admitted = len(self.ready_queues) > size_before
        self.prune_if_needed()
        return has_admitted

    def _has_uncommitted_older_jobs(self) -> bool:
        """Return whether jobs with `in_order` limits wait for a commit, although later jobs may be in the limiter.

        This applies to imported jobs, and to jobs that returned from a worker before the limiter had counted them.
        """
        groups = self.uncommitted.groups_up_to(max(self.last_import_index, self._first_admission_index))
        return any(limit.in_order for group in groups for limit in limits_of(group.header, self.policies))

    def permit_holders(self, tasks: Container[str]) -> list[tuple[str, Incarnation]]:
        """Return the task and the worker of each assigned job of `tasks` that has limits."""
        holders = [] if self.limiter is None else self.limiter.holders(tasks)
        states = [(task, self._jobs.in_flight_batches.get(job) or self._records.get(job)) for task, job in holders]
        states += [(record.header.task, record) for record in self.stray_runs.values() if record.header.task in tasks]
        return [(task, state.worker) for task, state in states if state is not None and state.worker is not None]

    def pinned_to(self, member: Incarnation) -> list[JobRecord]:
        """Return the records of the ready jobs that are reserved for `member`, as in a broadcast."""
        records = [self._records.get(job) for job in self.ready_queues.pinned_to(member)]
        return [record for record in records if record is not None and record.target == member]

    def waiting_work(self) -> dict[WorkKey, int]:
        """Count the jobs in the ready queues for each task and code version, and update `has_queued`.

        The counts can include cancelled jobs.
        """
        waiting = self.ready_queues.waiting()
        self.has_queued = bool(waiting or self.parked) or self.limiter is not None
        return waiting

    def blocked_work(self) -> dict[WorkKey, int]:
        """Count the ready jobs that a concurrency or rate limit blocks, for each task and code version."""
        counts: Counter[WorkKey] = Counter()
        for (work, _), count in self._blocked_counts().items():
            counts[work] += count
        return dict(counts)

    def work_that_may_start(self, before_ms: int) -> set[WorkKey]:
        """Return the work keys of the ready jobs, except those that a rate or pause blocks until `before_ms`."""
        work = {work for work, count in self.waiting_work().items() if count} | self.paused.held_work
        return work if self.limiter is None else work | self.limiter.work_that_may_start(before_ms)

    def _blocked_counts(self) -> dict[tuple[WorkKey, str], int]:
        return {} if self.limiter is None else self.limiter.blocked_counts()

    def backlog(
        self, is_paused: Callable[[WorkKey], bool], now_ms: int
    ) -> Iterator[tuple[WorkKey, tuple[int, int, int, int]]]:
        """Yield statistics about the waiting jobs, as `(work key, values)` pairs.

        `values` has four items: the number of ready jobs, the number of paused jobs, the number of jobs that a limit
        blocks, and the age of the oldest ready job in milliseconds. Above `EXACT_BACKLOG_MAX_COUNT`, the numbers can
        include some cancelled jobs.

        A key can appear several times. The caller combines the values by task or by queue.
        """
        self._prune_for_counting()
        for work, count in self.ready_queues.waiting().items():
            yield work, (0, count, 0, 0) if is_paused(work) else (count, 0, 0, 0)
        for work, count in self.blocked_work().items():
            yield work, (0, count, 0, 0) if is_paused(work) else (0, 0, count, 0)
        for group in self.uncommitted:
            work, count = work_of(group.header, self.policies), len(group.jobs)
            yield work, (0, count, 0, 0) if is_paused(work) else (count, 0, 0, 0)
        moving = [job for job in self.misplaced if self._jobs.state(job) is JobState.READY]
        for job in (*filter(self.is_ready, self.parked), *moving):
            yield work_of(self._jobs.header_of(job), self.policies), (0, 0, 1, 0)
        for job in filter(self.is_ready, self._set_aside):
            work = work_of(self._jobs.header_of(job), self.policies)
            yield work, (0, 1, 0, 0) if is_paused(work) else (1, 0, 0, 0)
        for job in filter(self.is_ready, self.paused):
            yield work_of(self._jobs.header_of(job), self.policies), (0, 1, 0, 0)
        for work, job in self.ready_queues.longest_waiting():
            if is_paused(work):
                continue
            if job in self._jobs.ready:
                _, enqueued_at_ms, due_at_ms = self._jobs.read_prefix(self._jobs.ready[job])
            else:
                enqueued_at_ms, due_at_ms = self._records[job].enqueued_at_ms, self._records[job].due_at_ms
            yield work, (0, 0, 0, max(0, now_ms - max(enqueued_at_ms, due_at_ms)))

    def _prune_for_counting(self) -> None:
        queued_count = len(self.ready_queues) + (0 if self.limiter is None else self.limiter.size)
        stale_count = queued_count + len(self.paused) - self._jobs.count(JobState.READY)
        if queued_count <= EXACT_BACKLOG_MAX_COUNT or 10 * stale_count >= queued_count:
            self.ready_queues.prune()
            if self.limiter is not None:
                self.limiter.prune()

    def waiting_by_limit(self) -> dict[str, int]:
        """Count the blocked jobs for each limit name. The counts can include cancelled jobs."""
        counts: Counter[str] = Counter()
        for (_, name), count in self._blocked_counts().items():
            counts[name] += count
        return dict(counts)

    def opens_at_ms(self) -> int | None:
        """Return the next time at which a rate limit allows a waiting job to start, or None if no job is waiting."""
        return None if self.limiter is None else self.limiter.opens_at_ms()

    def take_due(self, now_ms: int, max_count: int = 1 << 62) -> list[JobId]:
        """Remove and return up to `max_count` jobs that are due, earliest first.

        The caller must immediately append a `Due` entry for these jobs to the log.
        """
        return self.due.take(now_ms, max_count)

    def queue_of(self, job: JobId) -> str:
        return work_of(self._jobs.header_of(job), self.policies)[2]

    def is_ready(self, job: JobId) -> bool:
        """Return whether `job` may be dispatched, apart from its limits."""
        if job in self._jobs.ready:
            return True
        record = self._records.get(job)
        if record is None or record.state is not JobState.READY or record.is_transferring:
            return False
        return not self._shard.unique.is_blocked(record)

    def age_of(self, job: JobId) -> Age:
        """Return a key that sorts ready jobs from oldest to newest.

        The key consists of the time when the job became ready, its log index, and its position in its call.
        """
        # The generated ids of one call increase. Custom ids and those of workflows are hashes, without a useful order.
        record, order = self._records.get(job), int(job)
        if is_derived(job):
            order = 0 if record is None else record.row or self._shard.steps.order_of(record)
        return self._ready_at_ms(job), self._shard.lineage.origins.get(job, 0) & INDEX_MASK, order

    def _age_if_ready(self, job: JobId) -> Age | None:
        return self.age_of(job) if self.is_ready(job) else None

    def _ready_at_ms(self, job: JobId) -> int:
        packed = self._jobs.ready.get(job)
        if packed is not None:
            _, enqueued_at_ms, due_at_ms = self._jobs.read_prefix(packed)
            return due_at_ms or enqueued_at_ms
        record = self._records[job]
        return record.due_at_ms or record.enqueued_at_ms

    def _is_delayed_until(self, due_at_ms: int, job: JobId) -> bool:
        packed = self._jobs.delayed.get(job)
        if packed is not None:
            return int.from_bytes(packed[10:PREFIX_BYTES]) == due_at_ms
        record = self._records.get(job)
        return record is not None and record.state is JobState.DELAYED and record.due_at_ms == due_at_ms

    def _expires_at(self, at_ms: int, job: JobId) -> bool:
        record = self._records.get(job)
        if record is None or record.state is not JobState.READY or record.is_transferring:
            return False
        return record.expires_at_ms == at_ms

    # --- queueing ready jobs ------------------------------------------------------------------------------------------

    def replica_count_of(self, header: Header) -> int:
        """Return the number of backups that must store a job with this header before the job may start."""
        return self._shard.limits.backups if header.backups is None else header.backups

    def enqueue_ready(
        self,
        header: Header,
        jobs: list[JobId],
        target: Incarnation | None = None,
        *,
        front: bool = False,
        own_headers: Mapping[JobId, Header] | None = None,
    ) -> None:
        """Queue jobs that have become ready. On the primary, the jobs first wait until their log entry is committed.

        Args:
            own_headers: The header of each job, if it can differ from `header` in the values of `Columns`.
        """
        replica_count = self.replica_count_of(header)
        self.requested_replica_counts.add(replica_count)
        if not self.can_dispatch:
            return
        if header.expires_ms:
            self._add_deadlines(jobs)
        if self.waits_for_commit and (replica_count or self.is_journaled):
            group = UncommittedGroup(self._shard.last_index, header, jobs, target, front, own_headers)
            self.uncommitted.add(replica_count, group)
        else:
            is_old = self._shard.last_index == self.last_import_index
            self._push(header, jobs, target, Arrival.RETURNED if front else Arrival.OLD if is_old else Arrival.NEW)

    def enqueue_delayed(self, due_at_ms: int, jobs: list[JobId]) -> None:
        for job in jobs:
            self.due.push(due_at_ms, job)
        if self.coordinated_tasks and not self._keeps_jobs:
            self.misplaced.update({job: None for job in jobs if self._is_misplaced(self._jobs.header_of(job))})
        self.prune_if_needed()

    def rename_member(self, old: Incarnation, new: Incarnation) -> None:
        self.ready_queues.rename_member(old, new)
        self.uncommitted.rename_member(old, new)

    def _add_deadlines(self, jobs: list[JobId]) -> None:
        self.has_deadlines = True
        for job in jobs:
            if expires_at_ms := self._records[job].expires_at_ms:
                self.deadlines.push(expires_at_ms, job)
        if len(self.deadlines) > STALE_MAX_COUNT + 2 * len(self._jobs):
            self.deadlines.prune()

    def set_paused(
        self, is_paused: IsPaused | None, tasks: Collection[str], *, pauses_more: bool, resumes: bool
    ) -> None:
        """Replace the rule that pauses individual jobs. It is in force at once, and `paused.py` applies it in parts.

        Args:
            tasks: `ANY_TASK`, or every task that the new rule affects.
            pauses_more: Whether the new rule may match a job that the old one did not.
            resumes: Whether the old rule may have matched a job that the new one does not.
        """
        self.paused.set_rule(is_paused, tasks, pauses_more=pauses_more, resumes=resumes)

    def enqueue_resumed(self, jobs: list[JobId]) -> None:
        """Queue jobs that were set aside, each at the position of its age, unless they are still paused."""
        for (header, target), group in groupby(filter(self.is_ready, jobs), self._header_and_target):
            self._push(header, list(group), target, Arrival.RESUMED)

    def _requeue(self, tasks: Container[str]) -> None:
        """Remove the ready jobs of `tasks` and the paused jobs from their queues, and queue them again by age."""
        paused = self.paused.take_all()
        limited = () if self.limiter is None else self.limiter.take_tasks(tasks)
        misplaced = [job for job in self.misplaced if self.is_ready(job) and self._jobs.header_of(job).task in tasks]
        for job in misplaced:
            del self.misplaced[job]
        waiting = dict.fromkeys([*paused, *self.ready_queues.take_tasks(tasks), *limited, *misplaced])
        jobs = sorted(filter(self.is_ready, waiting), key=self.age_of)
        for (header, target), group in groupby(jobs, self._header_and_target):
            self._push(header, list(group), target, Arrival.OLD)

    def _header_and_target(self, job: JobId) -> tuple[Header, Incarnation | None]:
        record = self._records.get(job)
        return (self._jobs.header_of(job), None) if record is None else (record.header, record.target)

    def withdraw(self, record: JobRecord, *, keeps_position: bool = False) -> None:
        """Remove a waiting job from the queues. Call this before the job's arguments or header change.

        With `keeps_position`, the job blocks the later jobs of its FIFO limits until it is queued again.
        """
        header = record.header
        self.parked.pop(record.job, None)
        self.ready_queues.discard(work_of(header, self.policies), priority_of(header, self.policies), record.job)
        if self.limiter is not None:
            self.limiter.withdraw(record.job, keeps_position=keeps_position)

    def _push(self, header: Header, jobs: list[JobId], target: Incarnation | None, arrival: Arrival) -> None:
        """Queue ready jobs."""
        if self.limiter is not None and self.limiter.reserved:
            self.limiter.drop_reservations(jobs)
        if header.task in self.coordinated_tasks and self._is_misplaced(header):
            self.misplaced.update(dict.fromkeys(jobs))
            return
        self.has_queued = True
        if self.paused.rule is not None:
            jobs = self.paused.set_aside(header, jobs)
        if (header.limits or header.task in self.coordinated_tasks) and limits_of(header, self.policies):
            if self.limiter is None:
                self.limiter = Limiter(self._jobs, self)
            self.limiter.add_ready(header, jobs, arrival)
        else:
            work, priority = work_of(header, self.policies), priority_of(header, self.policies)
            if self.in_line:
                self._set_aside |= {job: True for job in jobs if job in self.in_line and self._follows(job)}
                jobs = [job for job in jobs if job not in self._set_aside]
            if arrival is Arrival.RETURNED:
                for job in jobs:
                    self.ready_queues.push_front(header, work, job, target, priority, self.age_of(job))
            elif arrival is Arrival.RESUMED:
                ages = {job: self.age_of(job) for job in jobs}
                self.ready_queues.push_resumed(header, work, ages, target, priority, self._age_if_ready)
            else:
                self.ready_queues.push(header, work, jobs, target, priority)
        self.prune_if_needed()

    def release_committed(self, commit_index: Callable[[int], int]) -> bool:
        """Move the jobs whose log entries are now committed to the ready queues, and return whether any were moved.

        Args:
            commit_index: A function that takes a number N, and returns the last log index that N backups have stored.
        """
        groups, ready = self.uncommitted.take_committed(commit_index), self._jobs.ready
        for group in groups:
            # A job that has got another header in the meantime is also in a later group.
            jobs = [
                job
                for job in group.jobs
                if job in ready or (self.is_ready(job) and group.has_header(job, self._records[job].header))
            ]
            arrival = Arrival.OLD if group.index <= self.last_import_index else Arrival.NEW
            self._push(group.header, jobs, group.target, Arrival.RETURNED if group.front else arrival)
        return bool(groups)

    def single_ready_job(self) -> tuple[int, UncommittedGroup] | None:
        """Find the shard's only ready job, so that a fast path can dispatch it.

        Return a pair: the number of replicas that the job needs, and the `UncommittedGroup` that contains the job.
        Return None unless exactly one job is ready and its log entry is not committed yet. Also return None for
        broadcasts, at-most-once jobs, jobs with limits and jobs of periodic tasks.
        """
        if self.has_queued or self.paused.rule is not None or self.paused.is_reviewing:
            return None
        match [*self.uncommitted.queues.items()]:
            case [(replica_count, [group])] if len(group.jobs) == 1:
                header, job = group.header, group.jobs[0]
                is_coordinated = header.limits or header.task in self.coordinated_tasks
                is_special = header.scope == "all" or header.once or is_coordinated or job in self._occurrences
                return (replica_count, group) if job in self._jobs.ready and not is_special else None
            case _:
                return None

    def take_uncommitted(self, count: int, replica_count: int, runnable: Collection[WorkKey]) -> list[JobId]:
        """Remove and return up to `count` ready jobs whose log entries are not committed yet, oldest first.

        The caller must assign the jobs to a worker immediately.

        Only jobs that need exactly `replica_count` replicas and have never been assigned are returned. These jobs are
        never returned: at-most-once jobs, runs of periodic tasks, broadcast jobs, jobs with limits, and jobs for a
        specific member.
        """
        # Uncommitted jobs must not overtake runnable jobs that are already queued, or jobs of a higher priority.
        if (
            count <= 0
            or self.in_line
            or self.paused.rule is not None
            or self.paused.is_reviewing
            or (self.ready_queues and not self.ready_queues.waiting().keys().isdisjoint(runnable))
        ):
            return []
        if not self.uncommitted.have_one_priority():
            return []

        def is_shared(group: UncommittedGroup) -> bool:
            header = group.header
            runs = group.target is None and header.scope == "any" and not (header.once or header.expires_ms)
            is_coordinated = header.limits or header.task in self.coordinated_tasks
            return (
                runs
                and work_of(header, self.policies) in runnable
                and not is_coordinated
                and self._occurrences.keys().isdisjoint(group.jobs)
            )

        def was_assigned(group: UncommittedGroup) -> bool:
            return group.front or not self._records.keys().isdisjoint(group.jobs)

        jobs = self.uncommitted.take(count, replica_count, was_assigned, is_shared)
        return [job for job in jobs if job in self._jobs.ready]

    def prune_if_needed(self) -> None:
        """Remove outdated job ids from each queue that has too many of them. Call this after adding jobs to a queue.

        An id becomes outdated when its job changes state without being taken from the queue. This happens, for example,
        when an `Assigned` log entry is replayed.
        """
        ready_count, due_count = len(self.ready_queues), len(self.due)
        limited_count = 0 if self.limiter is None else self.limiter.size
        if ready_count <= STALE_MAX_COUNT and due_count <= STALE_MAX_COUNT and limited_count <= STALE_MAX_COUNT:
            return
        max_count = STALE_MAX_COUNT + 2 * len(self._jobs)
        if ready_count > max_count:
            self.ready_queues.prune()
        if due_count > max_count:
            self.due.prune()
        if limited_count > max_count and self.limiter is not None:
            self.limiter.prune()
        self.paused.prune_above(max_count)

    # --- misplaced jobs -----------------------------------------------------------------------------------------------

    def misplaced_jobs(self, max_count: int, max_bytes: int) -> list[JobId]:
        """Return the oldest misplaced jobs, up to a number and an approximate total size."""
        jobs: list[JobId] = []
        stale: list[JobId] = []
        for job in self.misplaced:
            found, record = self._jobs.lookup(job), self._records.get(job)
            if (packed := self._jobs.delayed.get(job)) is not None:
                found = self._jobs.headers.header_of(packed), packed[PREFIX_BYTES:]
            is_marked = record is not None and record.is_transferring
            is_waiting = self._jobs.state(job) in (JobState.READY, JobState.DELAYED)
            if found is not None and is_waiting and (is_marked or self._is_misplaced(found[0], record)):
                jobs.append(job)
                max_bytes -= len(found[1]) if record is None else record.size
                if len(jobs) == max_count or max_bytes <= 0:
                    break
            elif not is_marked:  # a marked job that is in doubt is transferred when the doubt is cleared
                stale.append(job)
        for job in stale:
            del self.misplaced[job]
        return jobs

    def _is_misplaced(self, header: Header, record: JobRecord | None = None) -> bool:
        needs_owner = header.task in self.coordinated_tasks or (record is not None and is_suspect(record))
        return not self._keeps_jobs and needs_owner and header.scope == "any"

    def note_if_misplaced(self, record: JobRecord) -> None:
        """Add a job to `misplaced` if its transfer has started, or if it is misplaced while it waits for a retry."""
        is_retry = record.state is JobState.DELAYED and self._is_misplaced(record.header, record)
        if self.can_dispatch and (is_retry or record.is_transferring):
            self.misplaced[record.job] = None

    def _find_misplaced_delayed(self) -> None:
        if self._keeps_jobs:
            return
        for record in self._records.values():
            self.note_if_misplaced(record)
        header_of = self._jobs.headers.header_of
        for job, packed in self._jobs.delayed.items() if self.coordinated_tasks else ():
            if self._is_misplaced(header_of(packed)):
                self.misplaced[job] = None

    # --- unique jobs --------------------------------------------------------------------------------------------------

    def release_next_unique(self, record: JobRecord) -> None:
        self.enqueue_unblocked(self._shard.unique.remove(record))

    def set_unique_key(self, record: JobRecord, unique: UniqueKey | None, *, is_standby: bool = False) -> None:
        """Change a job's deduplication key or whether it is on standby, and queue the jobs that this unblocks."""
        index = self._shard.unique
        was_standby = record.job in index.standby
        if index.keys.get(record.job) == unique and was_standby == is_standby:
            return
        was_blocked = record.state is JobState.READY and index.is_blocked(record)
        self.enqueue_unblocked(index.set_key(record, unique, is_standby=is_standby))
        if is_standby:
            self.withdraw(record)
        if self.limiter is not None and (is_standby or was_standby):
            self.limiter.release(record.job)  # The job's turn in strict FIFO order would block the newer job.
            self.limiter.adopt(record.job)
        self.enqueue_unblocked(record.job if was_blocked else None)
        self.withdraw_blocked(record)

    def has_turn(self, job: JobId) -> bool:
        """Return whether `job` blocks all other jobs of its `in_order` limits, if it has any, until it has finished."""
        has_started = self._jobs.is_assigned(job) or self._jobs.is_retrying(job) or self._jobs.is_held_in_line(job)
        return has_started and job not in self._shard.unique.standby

    def withdraw_blocked(self, record: JobRecord) -> None:
        """Take the jobs that the key of `record` now blocks out of the limiter, where they would hold up other jobs."""
        if self.limiter is not None and self._shard.unique.keys:
            for job in self._shard.unique.blocked_near(record):
                self.limiter.withdraw(job)

    def enqueue_unblocked(self, job: JobId | None) -> None:
        if job is not None and self.is_ready(job):
            record = self._records[job]
            self.enqueue_ready(record.header, [job], record.target)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that every delayed or ready job is in a queue, so that the job will eventually be dispatched."""
        records = self._records.values()  # jobs in in-flight batches are assigned, so they wait in no queue
        delayed = {(int.from_bytes(packed[10:PREFIX_BYTES]), job) for job, packed in self._jobs.delayed.items()}
        if self._jobs.count(JobState.DELAYED):
            delayed |= {(record.due_at_ms, record.job) for record in records if record.state is JobState.DELAYED}
        if delayed and not delayed.issubset(self.due):
            raise self._jobs.bug(
                f"these delayed jobs are missing from the due queue: {sorted(delayed.difference(self.due))}"
            )
        ready = set(self._jobs.ready)
        if self._jobs.count(JobState.READY):
            ready |= {
                record.job
                for record in records
                if record.state is JobState.READY and not self._shard.unique.is_blocked(record)
            }
        if self.limiter is not None:
            self.limiter.check()
            ready.difference_update(self.limiter)
        if ready:
            ready.difference_update(self.ready_queues if self.has_queued else (), self.paused, self.misplaced)
            ready.difference_update(self.parked, self._set_aside, *[group.jobs for group in self.uncommitted])
        if ready and self.can_dispatch:
            raise self._jobs.bug(f"these ready jobs are in no queue and would never run: {sorted(ready)}")
