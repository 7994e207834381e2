"""The order in which the jobs of a shard are dispatched.

`JobQueue` extends `JobStore` with the queues in which jobs wait:

- Delayed jobs wait for their due time in a `DueQueue`.
- On the primary, jobs that have just become ready wait in `UncommittedJobs` until their log entry is committed.
- Jobs with limits wait for permits in the `Limiter`.
- Jobs whose arguments match a pause rule are set aside, so that other jobs of their task can run.
- Jobs whose worker has died are *held* while it is not safe to start them (`dispatch/reruns.py`).
- Jobs that need the owner, but are in a node's own shard, are *misplaced* and wait for their transfer.
- All other ready jobs wait for a worker in `ReadyQueues`.

The priority, queue and limits of a job come from the current policy of its task. When a deploy changes that policy, the
ready jobs of the task are queued again. This needs no log entry, because the queues are not replicated.

A caller that takes a job from a queue must immediately append a log entry for it, or the job is never dispatched. The
queues hold only ids. An id whose job has changed state is *stale*, and is removed when the queue has too many stale
ids.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sized
from dataclasses import replace
from itertools import groupby

from ..limits import Limits
from ..schema.codec import ReadParam
from ..schema.constraints import TAKE_TASK_PREFIX, LimitSpec, RateLimiterState, UniqueKey
from ..schema.exports import RESTORE_TASK
from ..schema.ids import JobId
from ..schema.members import Incarnation, ShardName
from ..schema.policies import Policies, TaskPolicy, limits_of, priority_of, work_of
from ..schema.records import PREFIX_BYTES, BroadcastState, Chunk, JobRecord
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import Header, JobState, WorkKey
from .crashes import is_suspect
from .due import DueQueue
from .limiter import Arrival, Limiter
from .lineage import INDEX_MASK
from .ready import ReadyQueues
from .store import JobStore
from .uncommitted import UncommittedGroup, UncommittedJobs

STALE_MAX_COUNT = 1000
"""The number of outdated job ids that a queue tolerates.

The outdated ids are removed when the queue is longer than this number plus twice the number of unfinished jobs.
"""

EXACT_BACKLOG_MAX_COUNT = 10_000
"""The longest queue from which all outdated ids are removed before its jobs are counted for the backlog.

A longer queue is cleaned only if a tenth of its ids are outdated, because the cleaning blocks the event loop.
"""

IsPaused = Callable[[str, bytes], bool]
"""A function that returns whether a job is paused, given its task name and encoded arguments."""


def _queues(policy: TaskPolicy) -> object:
    """Return the parts of a policy that determine in which queue a job waits."""
    limits = [(limit.name, limit.by, limit.default, limit.in_order) for limit in policy.limits]
    return policy.priority, policy.queue, limits, policy.needs_owner


class JobQueue(JobStore):
    """The jobs of one shard, together with the queues that order them for dispatch."""

    def __init__(
        self, name: ShardName, primary: Incarnation, epoch: int, limits: Limits, *, can_dispatch: bool = True
    ) -> None:
        """Create an empty queue. Pass `can_dispatch=False` for a replica, which needs no ready queues."""
        super().__init__(name, primary, epoch, limits)
        self.last_index: int = 0  # index of the last applied entry
        self.requested_replica_counts: set[int] = set()  # every replica count that a job here has asked for
        self.uncommitted = UncommittedJobs()
        self.has_queued = False  # whether the ready queues or the limiter may have jobs for the dispatcher
        self.waits_for_commit = False  # on the primary: ready jobs wait until their entry is committed
        self.is_journaled = False  # if so, jobs that ask for no replicas still wait for the journal
        self._checked_state: tuple[int, ...] = ()  # summary of the state at the last `check`
        self._ready_queues = ReadyQueues(self.is_ready)
        self._is_paused: IsPaused | None = None
        self._paused: dict[JobId, None] = {}  # ready jobs that are paused; may include stale ids
        self.held: OrderedDict[JobId, None] = OrderedDict()  # may include stale ids
        self.coordinated_tasks: set[str] = set()  # the tasks whose policy needs the owner
        self.misplaced: OrderedDict[JobId, None] = OrderedDict()  # oldest first; may include stale ids
        self._keeps_jobs = name == "delayed"  # whether the jobs of `coordinated_tasks` are dispatched here
        self.expects_older_jobs = False  # whether jobs that must run in FIFO order are on their way to this shard
        self.served_since_ms = 0  # when this node first dispatched from the shard
        self._granted: list[JobId] = []  # permit requests that have acquired their permits
        self._can_dispatch = can_dispatch
        self._last_import_index = -1  # index of the last entry that imported jobs from another shard
        self._first_admission_index = -1  # index of the last entry when the limiter first ran on this primary
        self._due = DueQueue(self._is_delayed_until)
        self.deadlines = DueQueue(self._expires_at)  # the ready jobs that expire, by deadline
        self.has_deadlines = False  # whether any job was ever added to `deadlines`
        self.host_limits: dict[str, list[LimitSpec]] = {}  # the limits per host or node of each task that has any

    # --- taking jobs --------------------------------------------------------------------------------------------------

    def take(self, count: int, member: Incarnation, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return up to `count` ready jobs that `member` can run, in dispatch order.

        `runnable` contains the tasks, with their definitions, that the member can run. The caller must assign the jobs
        immediately.
        """
        if count <= 0 or not self.has_ready:
            return []  # do not advance the round-robin position
        jobs = self._ready_queues.take(count, member, runnable)
        return jobs if self._limiter is None else self._take_limited(jobs, count, member, runnable)

    def _take_limited(
        self, jobs: list[JobId], count: int, member: Incarnation, runnable: Container[WorkKey]
    ) -> list[JobId]:
        """Return up to `count` jobs that their concurrency and rate limits allow to start.

        The jobs in `jobs` are tried first. If a limit blocks a job, another job from the ready queues is tried instead.
        """
        assert self._limiter is not None
        taken: dict[JobId, None] = {}  # A job without limits can be queued twice, for example after a replay.
        refused: list[JobId] = []
        while jobs:
            refused_count = len(refused)
            for job in jobs:
                if not self._limiter.try_acquire(job):
                    refused.append(job)
                elif self.header_of(job).task.startswith(TAKE_TASK_PREFIX):
                    self._granted.append(job)
                else:
                    taken[job] = None
            # If refused jobs counted, they could always use up the turn of the lower priorities.
            self._ready_queues.uncount(len(refused) - refused_count)
            jobs = self._ready_queues.take(count - len(taken), member, runnable)
        self._limiter.take_back(refused)
        return list(taken)

    def crashed_among(self, jobs: list[JobId]) -> list[JobRecord]:
        """Return the records of the jobs among `jobs` that have outlived a worker."""
        records = self._records
        return [records[job] for job in jobs if job in records and records[job].crash_count] if records else []

    def assigned_suspects(self) -> list[JobRecord]:
        """Return the records of the suspects (see `crashes.py`) that are assigned to a worker."""
        return [item for item in self._records.values() if item.crash_count and item.worker and is_suspect(item)]

    def hold(self, job: JobId) -> None:
        """Set aside a job that was just taken, instead of assigning it. It returns its permits but keeps its turn."""
        if self._limiter is not None:
            self._limiter.release(job, will_retry=True, has_started=False)
        self.held[job] = None

    def release_held(self, job: JobId) -> None:
        """Return a held job to the front of its queue, unless the job is no longer ready."""
        del self.held[job]
        if self.is_ready(job):
            self._push(self._records[job].header, [job], None, front=True)

    def take_granted(self) -> list[JobId]:
        """Remove and return the permit requests (`Limit.take`) that their limits allow now. They need no worker.

        Call this after the workers have taken their jobs. The caller must assign and finish the requests immediately.
        """
        if self._limiter is None:
            return []
        requests = {work for work in self._ready_queues.waiting() if work[0].startswith(TAKE_TASK_PREFIX)}
        others = self.take(len(self._ready_queues), self.primary, requests) if requests else []
        assert not others
        granted, self._granted = self._granted, []
        return granted

    def set_policies(self, policies: Policies) -> None:
        """Replace the task policies, and apply them to the jobs that are already queued or assigned."""
        outdated = self._outdated_tasks(policies)
        self.policies, self.unique.is_dirty = policies, True
        self.coordinated_tasks = {task for task, policy in policies.items() if policy.needs_owner}
        host_limits = {task: [limit for limit in policy.limits if limit.per] for task, policy in policies.items()}
        self.host_limits = {task: limits for task, limits in host_limits.items() if limits}
        if outdated:
            self._requeue(outdated)
            self._find_misplaced_retries()
        if self._limiter is not None:
            self._limiter.update_limits()
            for job in self.recorded_jobs() if outdated else ():
                if self.header_of(job).task in outdated and (self.is_assigned(job) or self.is_retrying(job)):
                    self._limiter.adopt(job)

    def _outdated_tasks(self, policies: Policies) -> set[str]:
        """Return the tasks whose ready jobs belong in other queues under `policies`."""
        known = self.policies
        outdated = {task for task in known.keys() & policies.keys() if _queues(known[task]) != _queues(policies[task])}
        # Without a policy, the jobs of a task were queued according to their headers.
        if new := policies.keys() - known.keys():
            headers = [*self.headers.by_number, *[record.header for record in self._records.values()]]
            for header in {id(header): header for header in headers if header.task in new}.values():
                current = policies[header.task]._replace(priority=priority_of(header, policies))
                stored = TaskPolicy(header.priority, header.limits, None if header.unique is None else current.unique)
                stored = stored._replace(queue=current.queue if header.has_own_queue else header.queue)
                if _queues(stored) != _queues(current):
                    outdated.add(header.task)
        return outdated

    def admit_limited(self, read_param: ReadParam, now_ms: int) -> bool:
        """Move the jobs that their limits now allow to start to the ready queues. Return whether any job was moved.

        `read_param` reads the value of a limit's `by` argument from a job's encoded arguments.
        """
        limiter = self._limiter
        if limiter is None or limiter.is_idle(now_ms):
            return False
        if self._first_admission_index < 0:
            self._first_admission_index = self.last_index
        self.limiter_states.prune(now_ms)
        size_before = len(self._ready_queues)
        limiter.process_pending(
            read_param,
            self.recorded_jobs,
            taken_over_at_ms=(self.served_since_ms or now_ms) if self.epoch > 1 else 0,
            expects_older_jobs=self.expects_older_jobs or self._has_uncommitted_older_jobs(),
        )
        has_admitted = len(self._ready_queues) > size_before
        self._prune_if_needed()
        return has_admitted

    def _has_uncommitted_older_jobs(self) -> bool:
        """Return whether jobs with `in_order` limits wait for a commit, although later jobs may be in the limiter.

        This applies to imported jobs, and to jobs that returned from a worker before the limiter had counted them.
        """
        groups = self.uncommitted.groups_up_to(max(self._last_import_index, self._first_admission_index))
        return any(limit.in_order for group in groups for limit in limits_of(group.header, self.policies))

    def limiter_states_of(self, jobs: Iterable[JobId]) -> list[RateLimiterState]:
        """Return the current states of the rate limits that apply to `jobs`, so that the primary can replicate them.

        Call this just before the jobs are assigned to a worker.
        """
        return [] if self._limiter is None else self._limiter.limiter_states_of(jobs)

    def permit_holders(self, tasks: Container[str]) -> list[tuple[str, Incarnation]]:
        """Return the task and the worker of each assigned job of `tasks` that has limits."""
        holders = [] if self._limiter is None else self._limiter.holders(tasks)
        states = [(task, self.in_flight_batches.get(job) or self._records.get(job)) for task, job in holders]
        return [(task, state.worker) for task, state in states if state is not None and state.worker is not None]

    def is_retrying(self, job: JobId) -> bool:
        """Return whether `job` has run before and is now delayed or ready for another attempt."""
        record = self._records.get(job)
        if record is None or not record.attempt:
            return False
        is_retried_dead_letter = record.outcome is not None and not (record.tries or record.due_at_ms)
        return record.state in (JobState.DELAYED, JobState.READY) and not is_retried_dead_letter

    @property
    def has_broadcasts(self) -> bool:
        """Whether the ready queues may contain broadcast jobs or their child jobs."""
        return self._ready_queues.has_broadcasts

    def broadcast_work(self) -> set[WorkKey]:
        """Return the work keys of the ready broadcast jobs."""
        return self._ready_queues.broadcast_work()

    def take_broadcasts(self, runnable: Container[WorkKey]) -> list[JobId]:
        """Remove and return the ready broadcast jobs whose task and definition are in `runnable`.

        The caller must immediately split each broadcast into one job per member.
        """
        return self._ready_queues.take_broadcasts(runnable)

    @property
    def pinned_members(self) -> list[Incarnation]:
        """The members that have queued jobs reserved for them by a broadcast. These jobs might no longer be ready."""
        return self._ready_queues.pinned_members

    def pinned_work(self, member: Incarnation) -> dict[WorkKey, int]:
        """Count the ready jobs that are reserved for `member`, for each task and code version.

        The counts can include cancelled jobs.
        """
        return self._ready_queues.pinned_work(member)

    def pinned_to(self, member: Incarnation) -> list[JobRecord]:
        """Return the records of the ready jobs that are reserved for `member`, as in a broadcast."""
        records = [self._records.get(job) for job in self._ready_queues.pinned_to(member)]
        return [record for record in records if record is not None and record.target == member]

    def waiting_work(self) -> dict[WorkKey, int]:
        """Count the jobs in the ready queues for each task and code version, and update `has_queued`.

        The counts can include cancelled jobs.
        """
        waiting = self._ready_queues.waiting()
        self.has_queued = bool(waiting or self.held) or self._limiter is not None
        return waiting

    def blocked_work(self) -> dict[WorkKey, int]:
        """Count the ready jobs that a concurrency or rate limit blocks, for each task and code version."""
        counts: Counter[WorkKey] = Counter()
        for (work, _), count in self._blocked_counts().items():
            counts[work] += count
        return dict(counts)

    def work_that_may_start(self, before_ms: int) -> set[WorkKey]:
        """Return the work keys of the ready jobs, except those that a rate or pause blocks until `before_ms`."""
        work = {work for work, count in self.waiting_work().items() if count}
        return work if self._limiter is None else work | self._limiter.work_that_may_start(before_ms)

    def _blocked_counts(self) -> dict[tuple[WorkKey, str], int]:
        return {} if self._limiter is None else self._limiter.blocked_counts()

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
        for work, count in self._ready_queues.waiting().items():
            yield work, (0, count, 0, 0) if is_paused(work) else (count, 0, 0, 0)
        for work, count in self.blocked_work().items():
            yield work, (0, count, 0, 0) if is_paused(work) else (0, 0, count, 0)
        for group in self.uncommitted:
            work, count = work_of(group.header, self.policies), len(group.jobs)
            yield work, (0, count, 0, 0) if is_paused(work) else (count, 0, 0, 0)
        for job in filter(self.is_ready, self.held):
            yield work_of(self.header_of(job), self.policies), (0, 0, 1, 0)
        for job in filter(self.is_ready, self._paused):
            yield work_of(self.header_of(job), self.policies), (0, 1, 0, 0)
        for work, job in self._ready_queues.heads():
            if is_paused(work):
                continue
            if job in self.ready:
                _, enqueued_at_ms, due_at_ms = self._read_prefix(self.ready[job])
            else:
                enqueued_at_ms, due_at_ms = self._records[job].enqueued_at_ms, self._records[job].due_at_ms
            yield work, (0, 0, 0, max(0, now_ms - max(enqueued_at_ms, due_at_ms)))

    def _prune_for_counting(self) -> None:
        queued_count = len(self._ready_queues) + (0 if self._limiter is None else self._limiter.size)
        stale_count = queued_count + len(self._paused) - self.count(JobState.READY)
        if queued_count <= EXACT_BACKLOG_MAX_COUNT or 10 * stale_count >= queued_count:
            self._ready_queues.prune()
            if self._limiter is not None:
                self._limiter.prune()

    def waiting_by_limit(self) -> dict[str, int]:
        """Count the blocked jobs for each limit name. The counts can include cancelled jobs."""
        counts: Counter[str] = Counter()
        for (_, name), count in self._blocked_counts().items():
            counts[name] += count
        return dict(counts)

    def opens_at_ms(self) -> int | None:
        """Return the next time at which a rate limit allows a waiting job to start, or None if no job is waiting."""
        return None if self._limiter is None else self._limiter.opens_at_ms()

    def next_due_ms(self) -> int | None:
        """Return the earliest due time, or None if no job is delayed."""
        return self._due.first_due_at_ms()

    def take_due(self, now_ms: int, max_count: int = 1 << 62) -> list[JobId]:
        """Remove and return up to `max_count` jobs that are due, earliest first.

        The caller must immediately append a `Due` entry for these jobs to the log.
        """
        return self._due.take(now_ms, max_count)

    def take_delayed(self) -> Iterator[JobId]:
        """Yield all delayed jobs, earliest first, and remove each from the due queue as it is yielded."""
        return self._due.take_all()

    def is_ready(self, job: JobId) -> bool:
        """Return whether `job` may be dispatched, apart from its limits."""
        if job in self.ready:
            return True
        record = self._records.get(job)
        if record is None or record.state is not JobState.READY or record.is_transferring:
            return False
        return not self.unique.is_blocked(record)

    def age_of(self, job: JobId) -> tuple[int, int, int]:
        """Return a key that sorts ready jobs from oldest to newest.

        The key consists of the time when the job became ready, its log index, and its position in its workflow.
        """
        # The jobs of a workflow share a log index, and their ids are hashes, which have no useful order.
        record = self._records.get(job)
        order = 0 if record is None else self.steps.order_of(record)
        return self._ready_at_ms(job), self.lineage.origins.get(job, 0) & INDEX_MASK, order

    def _ready_at_ms(self, job: JobId) -> int:
        packed = self.ready.get(job)
        if packed is not None:
            _, enqueued_at_ms, due_at_ms = self._read_prefix(packed)
            return due_at_ms or enqueued_at_ms
        record = self._records[job]
        return record.due_at_ms or record.enqueued_at_ms

    def _is_delayed_until(self, due_at_ms: int, job: JobId) -> bool:
        packed = self.delayed.get(job)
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
        return self.limits.backups if header.backups is None else header.backups

    def _enqueue_ready(
        self, header: Header, jobs: list[JobId], target: Incarnation | None = None, *, front: bool = False
    ) -> None:
        """Queue jobs that have become ready. On the primary, the jobs first wait until their log entry is committed."""
        replica_count = self.replica_count_of(header)
        self.requested_replica_counts.add(replica_count)
        if not self._can_dispatch:
            return
        if header.expires_ms:
            self._add_deadlines(jobs)
        if self.waits_for_commit and (replica_count or self.is_journaled):
            self.uncommitted.add(replica_count, UncommittedGroup(self.last_index, header, jobs, target, front))
        else:
            self._push(header, jobs, target, front, is_old=self.last_index == self._last_import_index)

    def _add_deadlines(self, jobs: list[JobId]) -> None:
        self.has_deadlines = True
        for job in jobs:
            if expires_at_ms := self._records[job].expires_at_ms:
                self.deadlines.push(expires_at_ms, job)
        if len(self.deadlines) > STALE_MAX_COUNT + 2 * len(self):
            self.deadlines.prune()

    def set_paused(self, is_paused: IsPaused | None, tasks: Container[str]) -> None:
        """Replace the rule that pauses individual jobs, and apply it to the jobs that are already queued.

        `tasks` must contain every task that the old rule or the new rule affects.
        """
        self._is_paused = is_paused
        self._requeue(tasks)

    def _requeue(self, tasks: Container[str]) -> None:
        """Remove the ready jobs of `tasks` and the paused jobs from their queues, and queue them again by age."""
        paused, self._paused = self._paused, {}
        limited = () if self._limiter is None else self._limiter.take_tasks(tasks)
        misplaced = [job for job in self.misplaced if self.is_ready(job) and self.header_of(job).task in tasks]
        for job in misplaced:
            del self.misplaced[job]
        waiting = dict.fromkeys([*paused, *self._ready_queues.take_tasks(tasks), *limited, *misplaced])
        # The jobs of one enqueue call have increasing ids.
        jobs = sorted(filter(self.is_ready, waiting), key=lambda job: (self.age_of(job), job))
        for (header, target), group in groupby(jobs, self._header_and_target):
            self._push(header, list(group), target, front=False, is_old=True)

    def _header_and_target(self, job: JobId) -> tuple[Header, Incarnation | None]:
        record = self._records.get(job)
        return (self.header_of(job), None) if record is None else (record.header, record.target)

    def _withdraw(self, record: JobRecord, *, keeps_position: bool = False) -> None:
        """Remove a waiting job from the queues. Call this before the job's arguments or header change.

        With `keeps_position`, the job blocks the later jobs of its FIFO limits until it is queued again.
        """
        header = record.header
        self.held.pop(record.job, None)
        self._ready_queues.discard(work_of(header, self.policies), priority_of(header, self.policies), record.job)
        if self._limiter is not None:
            self._limiter.withdraw(record.job, keeps_position=keeps_position)

    def _set_aside_paused(self, header: Header, jobs: list[JobId], is_paused: IsPaused) -> list[JobId]:
        """Move the paused jobs among `jobs` to a separate list, and return the jobs that are not paused."""
        unpaused: list[JobId] = []
        for job in jobs:
            found = self.lookup(job)
            if is_paused(header.task, b"" if found is None else found[1]):
                self._paused[job] = None
            else:
                unpaused.append(job)
        return unpaused

    def _push(
        self, header: Header, jobs: list[JobId], target: Incarnation | None, front: bool, *, is_old: bool = False
    ) -> None:
        """Queue ready jobs. `is_old` means that they have already waited in another shard or another queue."""
        if self._limiter is not None and self._limiter.reserved:
            self._limiter.drop_reservations(jobs)
        if header.task in self.coordinated_tasks and self._is_misplaced(header):
            self.misplaced.update(dict.fromkeys(jobs))
            return
        self.has_queued = True
        if self._is_paused is not None:
            jobs = self._set_aside_paused(header, jobs, self._is_paused)
        if (header.limits or header.task in self.coordinated_tasks) and limits_of(header, self.policies):
            if self._limiter is None:
                self._limiter = Limiter(self, self._ready_queues.push_admitted)
            self._limiter.add_ready(header, jobs, Arrival.RETURNED if front else Arrival.OLD if is_old else Arrival.NEW)
        else:
            work, priority = work_of(header, self.policies), priority_of(header, self.policies)
            if front:
                for job in jobs:
                    self._ready_queues.push_front(header, work, job, target, priority)
            else:
                self._ready_queues.push(header, work, jobs, target, priority)
        self._prune_if_needed()

    def release_committed(self, commit_index: Callable[[int], int]) -> bool:
        """Move the jobs whose log entries are now committed to the ready queues, and return whether any were moved.

        Args:
            commit_index: A function that takes a number N, and returns the last log index that N backups have stored.
        """
        groups, ready = self.uncommitted.take_committed(commit_index), self.ready
        for group in groups:
            # A job that has got another header in the meantime is also in a later group.
            jobs = [
                job
                for job in group.jobs
                if job in ready
                or (
                    self.is_ready(job)
                    and ((header := self._records[job].header) is group.header or header == group.header)
                )
            ]
            self._push(group.header, jobs, group.target, group.front, is_old=group.index <= self._last_import_index)
        return bool(groups)

    def single_ready_job(self) -> tuple[int, UncommittedGroup] | None:
        """Find the shard's only ready job, so that a fast path can dispatch it.

        Return a pair: the number of replicas that the job needs, and the `UncommittedGroup` that contains the job.
        Return None unless exactly one job is ready and its log entry is not committed yet. Also return None for
        broadcasts, at-most-once jobs, jobs with limits and jobs of periodic tasks.
        """
        if self.has_queued or self._is_paused is not None:
            return None
        match [*self.uncommitted.queues.items()]:
            case [(replica_count, [group])] if len(group.jobs) == 1:
                header, job = group.header, group.jobs[0]
                is_coordinated = header.limits or header.task in self.coordinated_tasks
                is_special = header.scope == "all" or header.once or is_coordinated or job in self.occurrences
                return (replica_count, group) if job in self.ready and not is_special else None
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
            or self._is_paused is not None
            or (self._ready_queues and not self._ready_queues.waiting().keys().isdisjoint(runnable))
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
                and self.occurrences.keys().isdisjoint(group.jobs)
            )

        def was_assigned(group: UncommittedGroup) -> bool:
            return group.front or not self._records.keys().isdisjoint(group.jobs)

        jobs = self.uncommitted.take(count, replica_count, was_assigned, is_shared)
        return [job for job in jobs if job in self.ready]

    def _prune_if_needed(self) -> None:
        """Remove outdated job ids from each queue that has too many of them. Call this after adding jobs to a queue.

        An id becomes outdated when its job changes state without being taken from the queue. This happens, for example,
        when an `Assigned` log entry is replayed.
        """
        ready_count, due_count = len(self._ready_queues), len(self._due)
        limited_count = 0 if self._limiter is None else self._limiter.size
        if ready_count <= STALE_MAX_COUNT and due_count <= STALE_MAX_COUNT and limited_count <= STALE_MAX_COUNT:
            return
        max_count = STALE_MAX_COUNT + 2 * len(self)
        if ready_count > max_count:
            self._ready_queues.prune()
        if due_count > max_count:
            self._due.prune()
        if limited_count > max_count and self._limiter is not None:
            self._limiter.prune()
        if len(self._paused) > max_count:
            self._paused = {job: None for job in self._paused if self.is_ready(job)}

    # --- misplaced jobs -----------------------------------------------------------------------------------------------

    def is_transferring(self, job: JobId) -> bool:
        """Return whether `job` is waiting here while it is being moved to the delayed shard."""
        record = self._records.get(job)
        return record is not None and record.is_transferring and record.state is not JobState.DOUBTFUL

    def misplaced_jobs(self, max_count: int, max_bytes: int) -> list[JobId]:
        """Return the oldest misplaced jobs, up to a number and an approximate total size."""
        jobs: list[JobId] = []
        stale: list[JobId] = []
        for job in self.misplaced:
            found, record = self.lookup(job), self._records.get(job)
            is_marked = record is not None and record.is_transferring
            is_waiting = self.state(job) in (JobState.READY, JobState.DELAYED)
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

    def _note_if_misplaced(self, record: JobRecord) -> None:
        """Add a job to `misplaced` if its transfer has started, or if it is misplaced while it waits for a retry."""
        is_retry = record.state is JobState.DELAYED and self._is_misplaced(record.header, record)
        if self._can_dispatch and (is_retry or record.is_transferring):
            self.misplaced[record.job] = None

    def _find_misplaced_retries(self) -> None:
        for record in () if self._keeps_jobs else self._records.values():
            self._note_if_misplaced(record)

    # --- importing ----------------------------------------------------------------------------------------------------

    def import_chunk(self, chunk: Chunk) -> None:
        """Add the jobs and other state in `chunk`, which comes from another shard, to this shard, and queue the jobs.

        Raises:
            Bug: A job in the chunk is already in this shard.
        """
        if not self._contains_none(chunk.jobs):
            raise self._bug("cannot add a job from another shard: the job is already in this shard")
        self.epoch = max(self.epoch, chunk.epoch)  # The fencing token of a job must never decrease.
        if chunk.ready or chunk.records:
            self._last_import_index = self.last_index
        numbers = [self.headers.intern(header).to_bytes(4) for header in chunk.headers]
        ready, delayed = chunk.ready, chunk.delayed
        if any(int.from_bytes(number) != position for position, number in enumerate(numbers)):
            ready, delayed = (
                [(job, numbers[int.from_bytes(packed[:4])] + packed[4:]) for job, packed in table]
                for table in (ready, delayed)
            )
        for table, taken in ((self.ready, ready), (self.delayed, delayed)):
            table.update(taken)
            self.bytes += sum([len(packed) for _, packed in taken]) - PREFIX_BYTES * len(taken)
        for number, group in groupby(ready, lambda item: item[1][:4]):
            self._enqueue_ready(self.headers.header_of(number), [job for job, _ in group])
        self._due.push_all((int.from_bytes(packed[10:PREFIX_BYTES]), job) for job, packed in delayed)
        self.unique.add_packed(chunk)
        for item in chunk.broadcasts:
            self.broadcasts[item.job] = BroadcastState(dict(item.pending), dict(item.finished))
        for record in chunk.records:
            self._import_record(replace(record))
        if chunk.origins:
            added = {*chunk.jobs, *[dead.job for dead in chunk.dead]}
            self.lineage.import_origins([item for item in chunk.origins if item[0] in added])
        if chunk.known_logs:
            self.lineage.absorb(chunk.known_logs)
        for dead in chunk.dead:
            self._add_dead_letter(replace(dead))
        self.schedule_table.merge(chunk.schedules, chunk.occurrences)
        self.limiter_states.add(chunk.limiter_states)
        self.limiter_states.merge(chunk.limit_histories)
        if self._limiter is not None:
            self._limiter.reload_states(
                [(item.name, item.value) for items in (chunk.limiter_states, chunk.limit_histories) for item in items]
            )
        if chunk.restores:
            self.restores.merge(chunk.restores)
        self.keyed.update(chunk.keyed)
        self.results.merge(chunk.results, chunk.keyed_ids, chunk.tombstones)
        self._prune_if_needed()

    def _import_record(self, record: JobRecord) -> None:
        self.records[record.job] = record
        self._state_counts[record.state] += 1
        self.bytes += record.size
        if record.header.task == SCHEDULE_TASK:
            self.dynamic_schedules.add(record)
        elif record.header.task == RESTORE_TASK:
            self.restores.add_row(record)
        self.unique.add(record)
        self._withdraw_blocked(record)
        self.steps.update(record)
        if record.worker is not None:
            self._assign_to(record, record.worker)
        if self._limiter is not None and (record.worker is not None or record.attempt):
            self._limiter.adopt(record.job)
        if record.state is JobState.READY:
            self._enqueue_ready(record.header, [record.job], record.target)
        elif record.state is JobState.DELAYED:
            self._due.push(record.due_at_ms, record.job)
        if not self._keeps_jobs or record.is_transferring:
            self._note_if_misplaced(record)

    def _release_next_unique(self, record: JobRecord) -> None:
        self._enqueue_unblocked(self.unique.remove(record))

    def set_unique_key(self, record: JobRecord, unique: UniqueKey | None) -> None:
        """Change or remove the deduplication key of a job, and queue the jobs that the old key has blocked."""
        if self.unique.keys.get(record.job) != unique:
            was_blocked = record.state is JobState.READY and self.unique.is_blocked(record)
            self._enqueue_unblocked(self.unique.set_key(record, unique))
            self._enqueue_unblocked(record.job if was_blocked else None)
            self._withdraw_blocked(record)

    def _withdraw_blocked(self, record: JobRecord) -> None:
        """Take the jobs that the key of `record` now blocks out of the limiter, where they would hold up other jobs."""
        if self._limiter is not None and self.unique.keys:
            for job in self.unique.blocked_near(record):
                self._limiter.withdraw(job)

    def _enqueue_unblocked(self, job: JobId | None) -> None:
        if job is not None and self.is_ready(job):
            record = self._records[job]
            self._enqueue_ready(record.header, [job], record.target)

    # --- invariants ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check the invariants of the store and the queues, unless nothing has changed since the last check."""
        containers: tuple[Sized, ...] = (
            self.ready,
            self.delayed,
            self.in_flight_batches,
            self._records,
            self.dead,
            self._ready_queues,
            self._due,
            self.uncommitted,
        )
        state = (self.last_index, self.bytes, self._state_counts[JobState.RUNNING], *map(len, containers))
        if state != self._checked_state:
            super().check()
            self._check_queues()
            self._checked_state = state

    def _check_queues(self) -> None:
        """Check that every delayed or ready job is in a queue, so that the job will eventually be dispatched."""
        records = self._records.values()  # jobs in in-flight batches are assigned, so they wait in no queue
        delayed = {(int.from_bytes(packed[10:PREFIX_BYTES]), job) for job, packed in self.delayed.items()}
        if self._state_counts[JobState.DELAYED]:
            delayed |= {(record.due_at_ms, record.job) for record in records if record.state is JobState.DELAYED}
        if delayed and not delayed.issubset(self._due):
            raise self._bug(
                f"these delayed jobs are missing from the due queue: {sorted(delayed.difference(self._due))}"
            )
        ready = set(self.ready)
        if self._state_counts[JobState.READY]:
            ready |= {
                record.job
                for record in records
                if record.state is JobState.READY and not self.unique.is_blocked(record)
            }
        if self._limiter is not None:
            self._limiter.check()
            ready.difference_update(self._limiter)
        if ready:
            ready.difference_update(self._ready_queues if self.has_queued else (), self._paused, self.misplaced)
            ready.difference_update(self.held, *[group.jobs for group in self.uncommitted])
        if ready and self._can_dispatch:
            raise self._bug(f"these ready jobs are in no queue and would never run: {sorted(ready)}")
