"""This node's answers to queries about jobs, counts and statistics, built from the current state of its shards.

For reporting, each job belongs to one of four queues:

- global: The job is ready to run.
- local: The job is assigned to a worker, but has not started.
- delayed: The job waits for its due time or a retry, or it is the next run of a schedule.
- processing: The job has started.

A broadcast job runs on every node, as one child job per node. Once the child jobs exist, only they are counted. The
jobs of a dead primary are counted by the member that will take them over. A node that returns with a copy of them does
not report it until it serves the copy, and states that its answer is incomplete.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from ..dispatch.primary.limit_pauses import redact_filter
from ..dispatch.primary.wait_times import coarse_histogram
from ..dispatch.waiters import COUNTERS
from ..jobs.shard import Shard
from ..replication.backup import Replica
from ..replication.log import BackupState
from ..replication.roles import BackupRole, Role
from ..rules.policies import work_of
from ..schema.events import QueueUnserved
from ..schema.health import NodeHealth
from ..schema.ids import NO_JOB, JobId, keyed_id
from ..schema.members import Incarnation, ShardId
from ..schema.payloads import NO_PARAMS
from ..schema.queues import ANY_QUEUE, DEFAULT_QUEUE, QueueStatus
from ..schema.requests import (
    ClusterStatus,
    CountJobs,
    FindJob,
    GetStats,
    GetStatus,
    JobCounts,
    JobList,
    ListJobs,
    MemberStats,
    MemberStatus,
    Refusal,
    Refused,
    Stats,
)
from ..schema.schedules import SCHEDULE_TASK
from ..schema.values import MESSAGE_TASK, QUEUE_BY_STATE, STEP_RECORD_PREFIX, JobInfo, JobState, Outcome, Queue, WorkKey
from ..schema.waits import Wait
from .absence import HAS_FINISHED, is_unserved, unserved_copies
from .admission import Admission
from .context import Context
from .history_port import ClusterCounters
from .listing import Pages, list_pages
from .selection import Selection
from .stuck_work import NeededTasks, unfinished_runs
from .wait_reasons import WaitExplainer, limit_usage


class Inspection:
    """A read-only view of this node's jobs and counters, for answering queries.

    The runtime, which does the node's I/O, supplies the following attributes.

    Attributes:
        dropped: The number of rejected connections and dropped frames, by reason. The set of reasons is fixed.
        stack_of: A function that returns the stack trace of a job that runs on this node.
        check_health: A function that takes this node's name, and returns the runtime's report.
        durations: A histogram of the job durations of each task. The format is that of `MemberStats`, but the unit is
            seconds.
    """

    def __init__(self, context: Context, queues: NamedQueues, now_ms: int) -> None:
        self._context = context
        self._member_list = context.members
        self._shards = context.shards
        self._queues = queues
        self.counters = ClusterCounters(context.waiters.by_task)
        self._since_ms = now_ms
        self._needed_tasks = NeededTasks(context.members)
        self.dropped: dict[str, int] = {}
        self.stack_of: Callable[[JobId], str] = lambda job: ""
        self.check_health: Callable[[str], NodeHealth] = NodeHealth
        self.loop_lags_ms: Sequence[int] = ()
        self.durations: Mapping[str, Sequence[float]] = {}

    def _orphaned_shards(self) -> list[Shard]:
        """Return the shards of dead primaries, and what remains to be merged of a handoff.

        They get the task policies, so that they redact the same arguments.
        """
        placement = self._context.placement
        shards = list(dict.fromkeys([*placement.takeover.shards_without_primary(), *placement.imports.shards()]))
        for shard in shards:
            shard.queue.policies = self._shards.own.shard.queue.policies
        return shards

    def _unconfirmed_shards(self) -> list[Shard]:
        """Return the shards from before a restart or a rejoin, whose jobs another member may have taken over."""
        local = self._member_list.local
        if not self._member_list.others:
            return []
        shards = [
            log.shard for log in self._shards if log.role is not Role.SERVING and log.primary != local.incarnation
        ]
        if local.info.is_recovery_node:
            restored = [replica.shard for _, replica in self._context.replicas if replica.role is BackupRole.RECOVERED]
            shards += [shard for shard in self._orphaned_shards() if shard in restored]
        return shards

    def _unreported_shards(self) -> list[Shard]:
        """Return the unconfirmed shards, and those that a successor has accepted and now reports."""
        moved = self._context.moves.destinations
        accepted = [log.shard for log in self._shards if log.role is Role.HANDING_OFF and log.id in moved]
        # After a restart of all nodes, no other node reports the unconfirmed shards until an owner is elected.
        is_restarting = self._context.ownership.owner is None and not self._member_list.local.info.is_recovery_node
        return accepted if is_restarting else [*self._unconfirmed_shards(), *accepted]

    def _name_if_incomplete(self) -> list[str]:
        """Return the `unreachable` field of this node's own answer."""
        is_incomplete = any(len(shard) or shard.dead for shard in self._unconfirmed_shards())
        return [self._member_list.local.info.name] if is_incomplete else []

    # --- lists ----------------------------------------------------------------------------------------------------

    def find(self, call: FindJob, now_ms: int) -> JobList | Refused:
        """Look up a job by its id or its custom id."""
        if call.key:
            return self._find_by_key(call.key)
        # The next run of a periodic task is not stored in any shard yet.
        info = self._context.scheduler.next_occurrence(call.job) or self._find(call.job, call.with_steps)
        stack = self.stack_of(call.job) if call.stack else ""
        if info is None and not stack:
            if self._has_finished(call.job):
                return HAS_FINISHED
            reason = Refusal.NOT_PRIMARY if is_unserved(self._context, call.job) else Refusal.UNKNOWN_JOB
            return Refused(reason, f"{call.job:032x}")
        jobs = [] if info is None else [info]  # The job may run on this node but have another primary.
        return JobList(jobs, len(jobs), stack=stack)

    def _has_finished(self, job: JobId) -> bool:
        shards = [log.shard for log in self._shards if log.role is Role.SERVING]
        return any(shard.results.outcome(shard.resolve(job)) or job in shard.steps.completed for shard in shards)

    def _find(self, job: JobId, with_steps: bool = False) -> JobInfo | None:
        explain = WaitExplainer(self._context).explain
        for log in self._shards:
            shard, target = log.shard, log.shard.resolve(job)
            if target in shard and job not in shard.steps.completed:
                return _describe(shard, target, explain(shard, target), with_steps)
        orphan = next((shard for shard in self._orphaned_shards() if job in shard), None)
        return None if orphan is None else _describe(orphan, job, explain(orphan, job), with_steps)

    def _find_by_key(self, key: str) -> JobList | Refused:
        """Find the jobs whose user-chosen id is `key`. Each task can have one such job.

        A finished job is returned with the state `JobState.ABSENT`.
        """
        found: dict[JobId, JobInfo] = {}
        shards, unserved = [log.shard for log in self._shards], unserved_copies(self._context)
        tasks = {header.task for shard in shards + unserved for header in shard.jobs.headers.from_number(0)}
        is_moving = any(shard.dynamic_schedules.active_rows(key) for shard in unserved)
        for task in tasks.union(self._member_list.job_specs):
            job = keyed_id(task, key)
            info = self._find(job)
            finished_in = next((shard for shard in shards if job in shard.results), None) if info is None else None
            if finished_in is not None:
                info = _finished_info(job, task, key, finished_in)
            if info is not None:
                found[job] = info
            is_moving = is_moving or any(job in shard or job in shard.results for shard in unserved)
        for shard in self._all_shards():
            for row in shard.dynamic_schedules.active_rows(key):
                if (info := shard.info(row)) is not None:
                    found[row] = info
        if found:
            return JobList(list(found.values()), len(found))
        return Refused(Refusal.NOT_PRIMARY if is_moving else Refusal.UNKNOWN_JOB, key)

    def list_pages(self, call: ListJobs) -> Pages:
        """Return the pages of a job listing, which shows either unfinished jobs or failed jobs."""
        shards = self._all_shards()
        local, owner = self._member_list.local.incarnation, self._context.ownership.owner
        if call == ListJobs(SCHEDULE_TASK) and owner is not None and owner != local and owner in self._member_list:
            # A delayed shard from before a restart or a failover may have schedules that the owner has since removed.
            current = [log.shard for log in self._shards if log.primary == local]
            shards = [shard for shard in shards if shard.name != "delayed" or shard in current]
        explain = WaitExplainer(self._context).explain
        upcoming, page_bytes = self._context.scheduler.next_occurrences(), self._context.limits.answer_max_bytes
        pages = list_pages(Selection(call, self._context.codec.values.search), shards, upcoming, page_bytes, explain)
        names = self._name_if_incomplete()
        return ((replace(page, unreachable=names), more) for page, more in pages) if names else pages

    def _all_shards(self) -> list[Shard]:
        """Return the shards whose jobs this node reports in queries.

        These are the node's own shards, and the shards of dead primaries that this node will take over.
        """
        # Orphaned shards come first, so a job that is imported during a listing is listed twice and not missed.
        shards, unreported = [*self._orphaned_shards(), *[log.shard for log in self._shards]], self._unreported_shards()
        return [shard for shard in shards if shard not in unreported]

    # --- counts ---------------------------------------------------------------------------------------------------

    def count(self, call: CountJobs, now_ms: int) -> JobCounts:
        statuses = self._queues.statuses(now_ms, self._unreported_shards())
        named_queues = {name: queue.waiting for name, queue in statuses.items()}
        # A replica does not sort its jobs by named queue, so those counts lack the jobs that remain to be merged.
        is_merging = any(shard.jobs.count(JobState.READY) for shard in self._context.placement.imports.shards())
        unreachable = [self._member_list.local.info.name] if is_merging else self._name_if_incomplete()
        return JobCounts(self._count_by_queue(self._count_by_state()), unreachable, named_queues)

    def _count_by_state(self) -> Counter[JobState]:
        counts = Counter[JobState]()
        for shard in self._all_shards():
            counts.update({state: shard.jobs.count(state) for state in JobState})
            counts.subtract(Counter(map(shard.jobs.state, shard.hidden_rows())))
        return counts

    def _count_by_queue(self, by_state: Counter[JobState]) -> dict[str, int]:
        queues = {queue.value: 0 for queue in Queue}
        for state, queue in QUEUE_BY_STATE.items():
            queues[queue.value] += by_state[state]
        queues[Queue.DELAYED.value] += len(self._context.scheduler.next_occurrences())
        return queues

    def stats(self, call: GetStats, now_ms: int) -> Stats:
        counters = {task: counts for task, counts in self.counters.current().items() if task != MESSAGE_TASK}
        durations = {task: counts for task, counts in self.durations.items() if task != MESSAGE_TASK}
        totals = {name: sum(counts[name] for counts in counters.values()) for name in COUNTERS}
        if call.task is not None:
            counters = {task: counts for task, counts in counters.items() if task == call.task}
            durations = {task: counts for task, counts in durations.items() if task == call.task}
        tasks = {task: dict(counts) for task, counts in counters.items()}
        members: list[MemberStats] = []
        reported = self._member_list.losses.reported_count, self._context.membership.reachability.reported_count
        if call.per_member:
            durations_ms = {
                task: [round(total * 1000), *map(int, counts)] for task, (total, *counts) in durations.items()
            }
            backlog = self._backlog(now_ms) if call.task is None else None
            wait_times = self._context.dispatcher.wait_times.by_task
            waits = {task: coarse_histogram(cells) for task, cells in wait_times.items() if task in tasks}
            lag_ms = max(self.loop_lags_ms, default=0)
            own = {task: dict(counts) for task, counts in self.counters.own.items() if task in tasks}
            members.append(
                MemberStats(self._member_list.local.info, own, durations_ms, backlog, waits, lag_ms, *reported)
            )
        return Stats(totals, tasks, [], dict(self.dropped), members, [], *reported)

    def _backlog(self, now_ms: int) -> dict[str, list[int]]:
        backlog: dict[str, list[int]] = {}
        is_paused = self._member_list.pauses.is_paused
        unreported = self._unreported_shards()
        for shard in [log.shard for log in self._shards if log.shard not in unreported]:
            for work, (ready, paused, limited, age_ms) in shard.queue.backlog(is_paused, now_ms):
                totals = backlog.setdefault(work[0], [0, 0, 0, 0])
                totals[:] = totals[0] + ready, totals[1] + paused, totals[2] + limited, max(totals[3], age_ms)
        backlog.pop(MESSAGE_TASK, None)
        return backlog

    def members(self, now_ms: int, *, only_self: bool = False) -> list[MemberStatus]:
        context = self._context
        owner, degraded_count = context.ownership.owner, context.replication.degraded_count()
        statuses = context.membership.statuses(owner, degraded_count, now_ms, only_self=only_self)
        return [replace(item, tasks=[task for task in item.tasks if task != MESSAGE_TASK]) for item in statuses]

    def status(self, call: GetStatus, now_ms: int, *, only_self: bool = False) -> ClusterStatus:
        """Return this node's part of the status. With `only_self`, it describes no other member."""
        context, waits = self._context, WaitExplainer(self._context)
        by_state = self._count_by_state()
        self._needed_tasks.add(call.needed_task, now_ms)
        return ClusterStatus(
            members=self.members(now_ms, only_self=only_self),
            queues=self._count_by_queue(by_state),
            dead=by_state[JobState.DEAD],
            schedules=context.scheduler.schedule_infos(now_ms),
            missing=sorted(self.missing()),
            uptime_ms=now_ms - self._since_ms,
            unreachable=self._name_if_incomplete(),
            mixed=sorted(self._member_list.mismatch_counts),
            pauses=[
                *[redact_filter(pause, self._shards.policies) for pause in self._member_list.pauses.active],
                *context.limit_pauses.as_rules(now_ms),
            ],
            waits_ms=max((shard.jobs.oldest_wait_ms(now_ms) for shard in self._all_shards()), default=0),
            limited={name: count for log in self._shards for name, count in waits.count_by_limit(log.shard).items()},
            losses=self._member_list.losses.current(self._member_list.pauses.wall_clock_ms(now_ms)),
            unreachable_nodes=self._context.membership.reachability.unreachable_nodes(now_ms),
            held=sum(log.shard.jobs.count(JobState.HELD) for log in self._shards),
            full_disks=[self._member_list.local.info.name] if context.journal.is_disk_full else [],
            limits=[] if self._shards.delayed is None else limit_usage(self._shards.delayed.shard, now_ms),
            named_queues=self._queues.statuses(now_ms, self._unreported_shards()),
            failed_journals=[self._member_list.local.info.name] if context.journal.is_abandoned else [],
            health=[self.check_health(self._member_list.local.info.name)],
            unfinished_runs=unfinished_runs(context, waits, self._since_ms, now_ms),
            lacking_ms=self._needed_tasks.lacking_ms(now_ms),
        )

    def count_lost_on_leave(self, *, has_journal: bool) -> int:
        """Count the unfinished jobs of which no copy would remain on another node if this node left the cluster now.

        A broadcast job, which runs on every node, counts as one job.
        """
        unreplicated = [
            log.shard
            for log in self._shards
            if not any(self._is_safe_backup(*item, has_journal=has_journal) for item in log.backups.items())
        ]
        unreplicated += [
            replica.shard for shard_id, replica in self._context.replicas if self._is_last(shard_id, replica)
        ]
        return sum(
            len(shard)
            - sum(len(broadcast.pending) for broadcast in shard.broadcasts.values())
            - shard.finished_step_count()
            - len(shard.jobs.messages.live())
            - len(shard.dynamic_schedules.inactive_rows())
            for shard in unreplicated
        )

    def _is_last(self, shard_id: ShardId, replica: Replica) -> bool:
        """Return whether a replica is the last copy of a shard whose takeover has not finished."""
        members, local = self._member_list, self._member_list.local
        primary = members.departed.get(shard_id.primary)
        if primary is None or primary.info.durable_disk or replica.role is BackupRole.FROZEN or not replica.is_complete:
            return False
        others = filter(None, map(members.get, replica.backups))
        # If several backups stop together, only the oldest one reports the jobs.
        has_other = any(not other.is_leaving or other.is_older_than(local) for other in others if other is not local)
        return not has_other and self._context.moves.successor_of(shard_id) is None

    def _is_safe_backup(self, incarnation: Incarnation, backup: BackupState, *, has_journal: bool) -> bool:
        """Return whether a backup has an in-sync replica that will outlast this node."""
        member, local = self._member_list.get(incarnation), self._member_list.local
        if member is None or backup.acked_index < 0:
            return False
        # If all nodes stop without journals, the oldest one takes over the jobs of the others and reports them.
        return not member.is_leaving or member.info.durable_disk or (member.is_older_than(local) and not has_journal)

    def missing(self) -> dict[str, int]:
        """Return the number of ready jobs and due dynamic schedules for each task that no member defines."""
        # The counts can include cancelled jobs.
        missing: dict[str, int] = {}
        for log in self._shards:
            works = log.shard.queue.waiting_work().items()
            waiting = [(work[0], count) for work, count in works if not self._member_list.members_for(work)]
            for task, count in (*waiting, *[(task, 1) for task in log.shard.dynamic_schedules.blocked.values()]):
                if count and task not in self._member_list.specs:
                    missing[task] = missing.get(task, 0) + count
        return missing


def _describe(shard: Shard, job: JobId, wait: Wait | None, with_steps: bool) -> JobInfo | None:
    info, record = shard.info(job, wait), shard.jobs.record(job) or shard.dead.get(job)
    if info is None or record is None or not (with_steps and record.checkpoint.startswith(STEP_RECORD_PREFIX)):
        return info
    return replace(info, checkpoint=record.checkpoint)


def _finished_info(job: JobId, task: str, key: str, shard: Shard) -> JobInfo:
    """Return a `JobInfo` for a finished job. Only the job's id and outcome are still known."""
    outcome = shard.results.outcome(job)
    return JobInfo(
        job=job,
        task=task,
        scope="any",
        state=JobState.ABSENT,
        priority=0,
        params=NO_PARAMS,
        attempt=0,
        tries=0,
        enqueued_at_ms=0,
        run_at_ms=0,
        started_at_ms=0,
        primary=shard.primary,
        node=None,
        parent=NO_JOB,
        number=0,
        outcome=None if outcome is None else Outcome(outcome.status, failure=outcome.failure),
        key=key,
    )


class NamedQueues:
    """Counts the jobs of each named queue, and reports the jobs that wait for a queue that no member serves."""

    def __init__(self, context: Context, admission: Admission) -> None:
        self._context = context
        self._admission = admission
        self._reported: set[tuple[str, str]] = set()
        self._knows_local_slots = False

    def handle_local_slots(self) -> None:
        """Record that the executor has offered its slots, which may be none."""
        if not self._knows_local_slots:
            self._knows_local_slots = self._context.members.has_new_matches = True

    def statuses(self, now_ms: int, left_out: Sequence[Shard]) -> dict[str, QueueStatus]:
        """Return the waiting jobs of this node's shards and the jobs that run here, for each queue that is in use."""
        members, policies = self._context.members, self._context.shards.policies
        queues = defaultdict[str, QueueStatus](QueueStatus)
        for name in (
            *[spec.queue for spec in members.specs.values()],
            *members.local.pools,
            *self._admission.chosen_queues,
        ):
            queues[name or DEFAULT_QUEUE].add(QueueStatus())
        for shard in [log.shard for log in self._context.shards if log.shard not in left_out]:
            for work, (ready, paused, limited, age_ms) in shard.queue.backlog(members.pauses.is_paused, now_ms):
                if work[0] == MESSAGE_TASK:
                    continue
                is_unserved = ready > 0 and self._is_unserved(work)
                queues[work[2] or DEFAULT_QUEUE].add(QueueStatus(ready, paused, limited, 0, age_ms, is_unserved))
        for run in self._context.worker.assignments.runs():
            if run.header.task != MESSAGE_TASK:
                queues[run.pool or work_of(run.header, policies)[2] or DEFAULT_QUEUE].running += 1
        return dict(queues)

    def _is_unserved(self, work: WorkKey) -> bool:
        """Return whether members have the task of these jobs, but none of them serves their queue."""
        queue, members = work[2], self._context.members.members_for(work)
        if queue == ANY_QUEUE or not members or self._context.members.awaits_task_tables:
            return False
        workers = [member for member in members if not member.lacks_workers]
        # Without any worker, the jobs of the default queue are not waiting because of their queue.
        return not any(member.serves(queue) for member in workers) and (bool(workers) or queue != DEFAULT_QUEUE)

    def report_unserved(self) -> None:
        """Emit `QueueUnserved` for each task whose jobs have begun to wait for a queue that no member serves."""
        # A node can recover its journal and found a cluster before its executor has offered any slot.
        if not (self._context.members.local.join_number and self._knows_local_slots):
            return
        counts = defaultdict[tuple[str, str], int](int)
        for log in self._context.shards:
            for work, count in log.shard.queue.waiting_work().items():
                if work[0] != MESSAGE_TASK and self._is_unserved(work):
                    counts[work[2], work[0]] += count
        for key, count in counts.items():
            if key not in self._reported:
                self._context.effects.emit(QueueUnserved(*key, count))
        self._reported = set(counts)
