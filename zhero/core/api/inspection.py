"""This node's answers to queries about jobs, counts and statistics, built from the current state of its shards.

Each job is counted in exactly one queue: global (ready), local (assigned but not started), delayed (including retry
waits and the next occurrence of each schedule) or processing (started). A broadcast job that has been split is in no
queue, but its child jobs are. The jobs of a dead primary are counted by the member that is to take them over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from ..dispatch.waiters import COUNTERS
from ..jobs.shard import Shard
from ..membership.roster import Roster
from ..replication.log import Follower, Shards
from ..schema.requests import (
    ClusterStatus,
    FindJob,
    GetStats,
    JobCounts,
    JobList,
    ListJobs,
    MemberStats,
    MemberStatus,
    Refusal,
    Refused,
    ScheduleInfo,
    Stats,
)
from ..schema.values import (
    NO_JOB,
    NO_PARAMS,
    QUEUE_BY_STATE,
    Incarnation,
    JobId,
    JobInfo,
    JobState,
    Outcome,
    Queue,
    keyed_id,
)
from .listing import Parts, listed
from .minutes import Minutes


class Inspection:
    """The read-only view of this node's jobs and counters.

    Attributes:
        dropped: The number of rejected connections and dropped frames, by reason. The runtime sets it, from a fixed set
            of reasons.
        stack_of: Returns the stack trace of a job that runs on this node. The runtime sets it.
        durations: Histograms as in `MemberStats`, but in seconds. The runtime updates them.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        counters: Mapping[str, Mapping[str, int]],
        now_ms: int,
        homeless: Callable[[], Iterable[Shard]] = tuple,
    ) -> None:
        """Initialize the view.

        Args:
            counters: The counts of each task by counter name, starting at `now_ms`.
            orphaned_shards: Returns the shards without a primary for which this node answers.
        """
        self._roster = roster
        self._shards = shards
        self._counters = counters
        self._since_ms = now_ms
        self._homeless = homeless
        self.dropped: dict[str, int] = {}
        self.stack_of: Callable[[JobId], str] = lambda job: ""
        self.waits: Mapping[str, Sequence[int]] = {}
        self.loop_lags_ms: Sequence[int] = ()
        self.minutes = Minutes(counters, now_ms)
        self.spans: Mapping[str, Sequence[float]] = {}

    # --- lists ----------------------------------------------------------------------------------------------------

    def find(self, call: FindJob, planned: JobInfo | None) -> JobList | Refused:
        """Look up one job. `upcoming` is the next occurrence of a schedule, if that is the requested job."""
        info = planned or self._find(call.job)
        stack = self.stack_of(call.job) if call.stack else ""
        if info is None and not stack:
            return Refused(Refusal.UNKNOWN_JOB, f"{call.job:032x}")
        jobs = [] if info is None else [info]  # The job may run on this node but have another primary.
        return JobList(jobs, len(jobs), stack=stack)

    def _find(self, job: JobId) -> JobInfo | None:
        for log in self._shards:
            info = None if job in log.shard.steps.kept else log.shard.info(job)
            if info is not None:
                return info
        return next((info for shard in self._homeless() if (info := shard.info(job)) is not None), None)

    def find_own(self, key: str) -> JobList | Refused:
        """Find the jobs with this custom id, at most one per task. Finished jobs have the state `JobState.ABSENT`."""
        found: dict[JobId, JobInfo] = {}
        shards = [log.shard for log in self._shards]
        for task in {
            *self._roster.specs,
            *[header.task for shard in shards for header in shard.headers.from_number(0)],
        }:
            job = keyed_id(task, key)
            info = self._find(job)
            ended = next((shard for shard in shards if job in shard.memory), None) if info is None else None
            if ended is not None:
                info = _ended(job, task, key, ended)
            if info is not None:
                found[job] = info
        for shard in shards:
            plan = shard.named(key)
            if plan is not None and (info := shard.info(plan)) is not None:
                found[plan] = info
        return JobList(list(found.values()), len(found)) if found else Refused(Refusal.UNKNOWN_JOB, key)

    def listed(self, call: ListJobs, planned: list[JobInfo], part_bytes: int) -> Parts:
        """Return the pages of a listing of live jobs or dead letters; see `listing.py`."""
        # Orphaned shards come first, so a job that is imported meanwhile is listed twice and not missed.
        return listed(call, [*self._homeless(), *[log.shard for log in self._shards]], planned, part_bytes)

    def _all(self) -> list[Shard]:
        """Return the local shards and the orphaned shards for which this node answers."""
        return [*[log.shard for log in self._shards], *self._homeless()]

    # --- counts ---------------------------------------------------------------------------------------------------

    def count(self, planned_count: int) -> JobCounts:
        """Count the jobs in each queue. `upcoming_count` next occurrences of schedules are counted as delayed."""
        queues = {queue.value: 0 for queue in Queue}
        for shard in self._all():
            for state, queue in QUEUE_BY_STATE.items():
                queues[queue.value] += shard.count(state)
            queues[Queue.DELAYED.value] -= len(shard.steps.kept)  # Completed workflow steps count as finished.
        queues[Queue.DELAYED.value] += planned_count
        return JobCounts(queues)

    def stats(self, call: GetStats, now_ms: int) -> Stats:
        counters, spans = self._counters, self.spans
        totals = {name: sum(counts[name] for counts in counters.values()) for name in COUNTERS}
        if call.task is not None:
            counters = {task: counts for task, counts in counters.items() if task == call.task}
            spans = {task: counts for task, counts in spans.items() if task == call.task}
        tasks = {task: dict(counts) for task, counts in counters.items()}
        members: list[MemberStats] = []
        if call.per_member:
            taken = {task: [round(total * 1000), *map(int, counts)] for task, (total, *counts) in spans.items()}
            backlog = self._backlog(now_ms) if call.task is None else None
            waits = {task: list(cells) for task, cells in self.waits.items() if task in tasks}
            lag_ms = max(self.loop_lags_ms, default=0)
            members.append(MemberStats(self._roster.mine.member, tasks, taken, backlog, waits, lag_ms))
        minutes = [] if call.task is None else self.minutes.listed(call.task, now_ms)
        return Stats(totals, tasks, [], dict(self.dropped), members, minutes)

    def _backlog(self, now_ms: int) -> dict[str, list[int]]:
        backlog: dict[str, list[int]] = {}
        for log in self._shards:
            for task, (ready, paused, limited, age_ms) in log.shard.backlog(self._roster.pauses.tasks, now_ms):
                row = backlog.setdefault(task, [0, 0, 0, 0])
                row[:] = row[0] + ready, row[1] + paused, row[2] + limited, max(row[3], age_ms)
        return backlog

    def status(
        self, members: list[MemberStatus], plans: list[ScheduleInfo], planned_count: int, now_ms: int
    ) -> ClusterStatus:
        return ClusterStatus(
            members=members,
            queues=self.count(planned_count).queues,
            dead=sum(shard.count(JobState.DEAD) for shard in self._all()),
            schedules=plans,
            missing=sorted(self.missing()),
            uptime_ms=now_ms - self._since_ms,
            mixed=sorted(self._roster.mixed),
            pauses=self._roster.pauses.active,
            waits_ms=max((shard.waits_ms(now_ms) for shard in self._all()), default=0),
            limited={name: count for log in self._shards for name, count in log.shard.waiting_for().items()},
        )

    def orphaned(self) -> int:
        """Count the unfinished jobs that would be lost if this node left. A broadcast counts as one job."""
        alone = [log.shard for log in self._shards if not any(map(self._keeps, log.followers.items()))]
        return sum(
            len(shard) - sum(len(parts.pending) for parts in shard.parts.values()) - shard.over_count()
            for shard in alone
        )

    def _keeps(self, follower: tuple[Incarnation, Follower]) -> bool:
        """Return whether the backup has an in-sync replica, and either stays or leaves after this node."""
        row, mine = self._roster.get(follower[0]), self._roster.mine
        is_later = row is not None and (not row.leaves or (row.joined, row.life) < (mine.joined, mine.life))
        return is_later and follower[1].receipt >= 0

    def missing(self) -> dict[str, int]:
        """Return an upper bound of the number of ready jobs for each task that no member has."""
        missing: dict[str, int] = {}
        for log in self._shards:
            for (task, _), count in log.shard.waiting_tasks().items():
                if count and task not in self._roster.specs:
                    missing[task] = missing.get(task, 0) + count
        return missing


def _ended(job: JobId, task: str, key: str, shard: Shard) -> JobInfo:
    """Describe a finished job, of which only the id and the outcome remain."""
    outcome = shard.memory.outcome(job)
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
        primary=shard.home,
        node=None,
        parent=NO_JOB,
        number=0,
        outcome=None if outcome is None else Outcome(outcome.status, failure=outcome.failure),
        key=key,
    )
