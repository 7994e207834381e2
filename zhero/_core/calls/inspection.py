"""This node's part of the cluster's counts, statistics and status.

For reporting, each job belongs to one of four queues:

- global: The job is ready to run.
- local: The job is assigned to a worker, but has not started.
- delayed: The job waits for its due time or a retry, or it is the next run of a schedule.
- processing: The job has started.

A broadcast job runs on every node, as one child job per node. Once the child jobs exist, only they are counted. The
jobs of a dead primary are counted by the member that will take them over. A node that returns with a copy of them does
not report it until it serves the copy, and states that its answer is incomplete.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from zhero._model.schema.requests import (
    ClusterStatus,
    CountJobs,
    GetStats,
    GetStatus,
    JobCounts,
    MemberStats,
    MemberStatus,
    Stats,
)
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import QUEUE_BY_STATE, JobState, Queue
from zhero._model.schema.waits import LimitUsage

from ..dispatch.primary.limit_pauses import LimitPauses, redact_filter
from ..dispatch.primary.wait_times import WaitTimes, coarse_histogram
from ..dispatch.schedules.scheduler import Scheduler
from ..dispatch.waiters import COUNTERS, Waiters
from ..effects.runtime_probes import RuntimeProbes
from ..failover.owner import Ownership
from ..failover.replica_import import ReplicaImports
from ..journal.writer import JournalWriter
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..membership.reachability import Reachability
from ..replication.backup import Replicas
from ..replication.log import LocalShards
from ..replication.primary import Replicator
from .counters import ClusterCounters
from .health import NeededTasks, unfinished_runs, witnessed_deaths
from .named_queues import NamedQueues
from .override_upkeep import OverrideUpkeep
from .override_usage import usage_with_overrides
from .reported_shards import ReportedShards
from .wait_reasons import WaitExplainer


@dataclass(eq=False, repr=False)
class Inspection:
    """A read-only view of this node's jobs and counters, for answering queries.

    Args:
        new_explainer: Creates the object that explains, for one answer, why jobs wait.
    """

    _member_list: MemberList
    _membership: Membership
    _reachability: Reachability
    _shards: LocalShards
    _replicas: Replicas
    _replication: Replicator
    _scheduler: Scheduler
    _wait_times: WaitTimes
    _waiters: Waiters
    _limit_pauses: LimitPauses
    _overrides: OverrideUpkeep
    _ownership: Ownership
    _imports: ReplicaImports
    _journal: JournalWriter
    _reported: ReportedShards
    _queues: NamedQueues
    _new_explainer: Callable[[], WaitExplainer]
    _probes: RuntimeProbes
    _since_ms: int

    def __post_init__(self) -> None:
        self.counters = ClusterCounters(self._waiters.by_task, self._member_list)
        self._needed_tasks = NeededTasks(self._member_list)

    def count(self, call: CountJobs, now_ms: int) -> JobCounts:
        statuses = self._queues.statuses(now_ms, self._reported.unreported())
        named_queues = {name: queue.waiting - queue.assigned for name, queue in statuses.items()}
        # A replica does not sort its jobs by named queue, so those counts lack the jobs that remain to be merged.
        is_merging = any(shard.jobs.count(JobState.READY) for shard in self._imports.shards())
        unreachable = [self._member_list.local.info.name] if is_merging else self._reported.name_if_incomplete()
        return JobCounts(self._count_by_queue(self._count_by_state()), unreachable, named_queues)

    def _count_by_state(self) -> Counter[JobState]:
        counts = Counter[JobState]()
        for shard in self._reported.for_queries():
            counts.update({state: shard.jobs.count(state) for state in JobState})
            counts.subtract(Counter(map(shard.jobs.state, shard.hidden_rows())))
        return counts

    def _count_by_queue(self, by_state: Counter[JobState]) -> dict[str, int]:
        queues = {queue.value: 0 for queue in Queue}
        for state, queue in QUEUE_BY_STATE.items():
            queues[queue.value] += by_state[state]
        queues[Queue.DELAYED.value] += len(self._scheduler.next_occurrences())
        return queues

    def stats(self, call: GetStats, now_ms: int) -> Stats:
        shares = self.counters.shares(now_ms)
        counters = shares[0].tasks
        durations = {task: counts for task, counts in self._probes.durations.items() if task != MESSAGE_TASK}
        totals = {name: sum(counts[name] for counts in counters.values()) for name in COUNTERS}
        if call.task is not None:
            counters = {task: counts for task, counts in counters.items() if task == call.task}
            durations = {task: counts for task, counts in durations.items() if task == call.task}
        tasks = {task: dict(counts) for task, counts in counters.items()}
        members: list[MemberStats] = []
        reported = self._member_list.losses.reported_count, self._reachability.reported_count
        if call.per_member:
            durations_ms = {
                task: [round(total * 1000), *map(int, counts)] for task, (total, *counts) in durations.items()
            }
            backlog = self._backlog(now_ms) if call.task is None else None
            wait_times = self._wait_times.by_task
            waits = {task: coarse_histogram(cells) for task, cells in wait_times.items() if task in tasks}
            lag_ms = max(self._probes.loop_lags_ms, default=0)
            own = {task: dict(counts) for task, counts in self.counters.own.items() if task in tasks}
            members.append(
                MemberStats(self._member_list.local.info, own, durations_ms, backlog, waits, lag_ms, *reported)
            )
        return Stats(totals, tasks, [], dict(self._probes.dropped), members, [], *reported, shares)

    def _backlog(self, now_ms: int) -> dict[str, list[int]]:
        backlog: dict[str, list[int]] = {}
        is_paused = self._member_list.pauses.is_paused
        unreported = self._reported.unreported()
        for shard in [log.shard for log in self._shards if log.shard not in unreported]:
            for work, (ready, paused, limited, age_ms) in shard.queue.backlog(is_paused, now_ms):
                totals = backlog.setdefault(work[0], [0, 0, 0, 0])
                totals[:] = totals[0] + ready, totals[1] + paused, totals[2] + limited, max(totals[3], age_ms)
        backlog.pop(MESSAGE_TASK, None)
        return backlog

    def members(self, now_ms: int, *, only_self: bool = False) -> list[MemberStatus]:
        owner, degraded_count = self._ownership.owner, self._replication.degraded_count()
        statuses = self._membership.statuses(owner, degraded_count, now_ms, only_self=only_self)
        return [
            replace(
                item,
                tasks=[task for task in item.tasks if task != MESSAGE_TASK],
                used_slots=self._queues.used_slots() if item.is_self else None,
            )
            for item in statuses
        ]

    def status(self, call: GetStatus, now_ms: int, *, only_self: bool = False) -> ClusterStatus:
        """Return this node's part of the status. With `only_self`, it describes no other member."""
        waits = self._new_explainer()
        by_state = self._count_by_state()
        health = self._probes.check_health(self._member_list.local.info.name)
        self._needed_tasks.add(call.needed_task, now_ms)
        return ClusterStatus(
            members=self.members(now_ms, only_self=only_self),
            queues=self._count_by_queue(by_state),
            dead=by_state[JobState.DEAD],
            schedules=self._scheduler.schedule_infos(now_ms),
            missing=sorted(self.missing()),
            uptime_ms=now_ms - self._since_ms,
            unreachable=self._reported.name_if_incomplete(),
            mixed=sorted(self._member_list.mismatch_counts),
            pauses=[
                *[redact_filter(pause, self._shards.policies) for pause in self._member_list.pauses.active],
                *self._limit_pauses.as_rules(now_ms),
            ],
            waits_ms=max((shard.jobs.oldest_wait_ms(now_ms) for shard in self._reported.for_queries()), default=0),
            limited={name: count for log in self._shards for name, count in waits.count_by_limit(log.shard).items()},
            losses=self._member_list.losses.current(self._member_list.time.wall_ms(now_ms)),
            unreachable_nodes=self._reachability.unreachable_nodes(now_ms),
            held=sum(log.shard.jobs.count(JobState.HELD) for log in self._shards),
            full_disks=[self._member_list.local.info.name] if self._journal.is_disk_full else [],
            limits=self._limit_usage(now_ms),
            named_queues=self._queues.statuses(now_ms, self._reported.unreported()),
            failed_journals=[self._member_list.local.info.name] if self._journal.failure else [],
            health=[replace(health, failed_percent=self._replicas.failed_percent())],
            unfinished_runs=unfinished_runs(
                self._member_list, self._shards, self._scheduler, waits, self._since_ms, now_ms
            ),
            lacking_ms=self._needed_tasks.lacking_ms(now_ms),
            override_count=self._member_list.overrides.listed_count,
            orphaned_overrides=self._overrides.declared.orphans(self._member_list.overrides),
            deaths=witnessed_deaths(self._member_list, now_ms),
            silent_seeds=self._membership.silent_seeds.current,
        )

    def _limit_usage(self, now_ms: int) -> list[LimitUsage]:
        log, table = self._shards.delayed, self._member_list.overrides
        return [] if log is None else usage_with_overrides(log.shard, table, self._overrides.declared, now_ms)

    def missing(self) -> dict[str, int]:
        """Return the number of ready jobs and due dynamic schedules for each task that no member can run."""
        # The counts can include cancelled jobs.
        missing: dict[str, int] = {}
        for log in self._shards:
            works = log.shard.queue.waiting_work().items()
            waiting = [(work[0], count) for work, count in works if not self._member_list.members_for(work)]
            blocked = [
                task for task in log.shard.dynamic_schedules.blocked.values() if task not in self._member_list.specs
            ]
            for task, count in (*waiting, *[(task, 1) for task in blocked]):
                if count and task != MESSAGE_TASK:  # The courier converts the message jobs of zhero 0.5.0.
                    missing[task] = missing.get(task, 0) + count
        return missing
