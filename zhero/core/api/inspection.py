"""What people ask: lists, counts, results. Answers are built from roster and shards at the moment of the question.

A job is counted in exactly one queue: global (ready), local (taken by a node, not started), delayed (with retry waits
and the next round of each schedule) or processing (started). An "all" job that has been spread is in none, its parts
are. Jobs whose home is gone are counted by whoever is to take them over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from ..dispatch.waiters import COUNTERS
from ..jobs.shard import Shard
from ..membership.roster import Roster
from ..replication.log import Follower, Shards
from ..schema.requests import (
    AskStats,
    ClusterStatus,
    Counted,
    FindJob,
    Listed,
    ListJobs,
    MemberStats,
    MemberStatus,
    PlanInfo,
    Refusal,
    Refused,
    Stats,
)
from ..schema.values import (
    NO_JOB,
    NO_PARAMS,
    QUEUE_OF,
    JobId,
    JobInfo,
    Life,
    Outcome,
    Queue,
    State,
    keyed_id,
)
from .listing import Parts, listed
from .minutes import Minutes


class Inspection:
    """Answers questions about jobs and members."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        counters: Mapping[str, Mapping[str, int]],
        now_ms: int,
        homeless: Callable[[], Iterable[Shard]] = tuple,
    ) -> None:
        """`counters`: task -> name -> count, since `now_ms`.

        `homeless`: shards without a home that this node speaks for.
        """
        self._roster = roster
        self._shards = shards
        self._counters = counters
        self._since_ms = now_ms
        self._homeless = homeless
        self.dropped: dict[str, int] = {}  # why -> count, as the world tells; bound: reasons that stand in its code
        self.stack_of: Callable[[JobId], str] = lambda job: ""  # the world knows it, of what runs here
        self.waits: Mapping[str, Sequence[int]] = {}
        self.loop_lags_ms: Sequence[int] = ()
        self.minutes = Minutes(counters, now_ms)
        self.spans: Mapping[str, Sequence[float]] = {}  # as in `MemberStats`, but in s; the world adds to them

    # --- lists ----------------------------------------------------------------------------------------------------

    def find(self, call: FindJob, planned: JobInfo | None) -> Listed | Refused:
        """One job. `planned`: the next round of a schedule, if that is what was asked for."""
        info = planned or self._find(call.job)
        stack = self.stack_of(call.job) if call.stack else ""
        if info is None and not stack:
            return Refused(Refusal.UNKNOWN_JOB, f"{call.job:032x}")
        jobs = [] if info is None else [info]  # it may run here, and have another home
        return Listed(jobs, len(jobs), stack=stack)

    def _find(self, job: JobId) -> JobInfo | None:
        for log in self._shards:
            info = None if job in log.shard.steps.kept else log.shard.info(job)
            if info is not None:
                return info
        return next((info for shard in self._homeless() if (info := shard.info(job)) is not None), None)

    def find_own(self, key: str) -> Listed | Refused:
        """The jobs to which callers gave that id, one per task at most; of those that have ended, that they have."""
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
        return Listed(list(found.values()), len(found)) if found else Refused(Refusal.UNKNOWN_JOB, key)

    def listed(self, call: ListJobs, planned: list[JobInfo], part_bytes: int) -> Parts:
        """Live jobs or dead letters, each once: a part at a time, see `listing`."""
        # What comes in meanwhile is told twice, and not left out.
        return listed(call, [*self._homeless(), *[log.shard for log in self._shards]], planned, part_bytes)

    def _all(self) -> list[Shard]:
        """What this node is home of, or speaks for."""
        return [*[log.shard for log in self._shards], *self._homeless()]

    # --- counts ---------------------------------------------------------------------------------------------------

    def count(self, planned_count: int) -> Counted:
        """Queue -> jobs; `planned_count`: schedules between rounds, shown as delayed."""
        queues = {queue.value: 0 for queue in Queue}
        for shard in self._all():
            for state, queue in QUEUE_OF.items():
                queues[queue.value] += shard.count(state)
            queues[Queue.DELAYED.value] -= len(shard.steps.kept)  # they have ended
        queues[Queue.DELAYED.value] += planned_count
        return Counted(queues)

    def stats(self, call: AskStats, now_ms: int) -> Stats:
        counters, spans = self._counters, self.spans
        totals = {name: sum(counts[name] for counts in counters.values()) for name in COUNTERS}
        if call.task is not None:
            counters = {task: counts for task, counts in counters.items() if task == call.task}
            spans = {task: counts for task, counts in spans.items() if task == call.task}
        tasks = {task: dict(counts) for task, counts in counters.items()}
        members: list[MemberStats] = []
        if call.each:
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
        self, members: list[MemberStatus], plans: list[PlanInfo], planned_count: int, now_ms: int
    ) -> ClusterStatus:
        return ClusterStatus(
            members=members,
            queues=self.count(planned_count).queues,
            dead=sum(shard.count(State.DEAD) for shard in self._all()),
            plans=plans,
            missing=sorted(self.missing()),
            uptime_ms=now_ms - self._since_ms,
            mixed=sorted(self._roster.mixed),
            pauses=self._roster.pauses.active,
            waits_ms=max((shard.waits_ms(now_ms) for shard in self._all()), default=0),
            limited={name: count for log in self._shards for name, count in log.shard.waiting_for().items()},
        )

    def orphaned(self) -> int:
        """Accepted jobs that have not ended and that nobody else has; an "all" job is one, whatever parts it has."""
        alone = [log.shard for log in self._shards if not any(map(self._keeps, log.followers.items()))]
        return sum(
            len(shard) - sum(len(parts.open) for parts in shard.parts.values()) - shard.over_count() for shard in alone
        )

    def _keeps(self, follower: tuple[Life, Follower]) -> bool:
        """Whether that one has a whole copy, and stays, or is the last to leave."""
        row, mine = self._roster.get(follower[0]), self._roster.mine
        is_later = row is not None and (not row.leaves or (row.joined, row.life) < (mine.joined, mine.life))
        return is_later and follower[1].receipt >= 0

    def missing(self) -> dict[str, int]:
        """Tasks that no member has and that ready jobs wait for -> how many jobs, at most."""
        missing: dict[str, int] = {}
        for log in self._shards:
            for (task, _), count in log.shard.waiting_tasks().items():
                if count and task not in self._roster.specs:
                    missing[task] = missing.get(task, 0) + count
        return missing


def _ended(job: JobId, task: str, key: str, shard: Shard) -> JobInfo:
    """What is left of a job that has ended."""
    outcome = shard.memory.outcome(job)
    return JobInfo(
        job=job,
        task=task,
        scope="any",
        state=State.ABSENT,
        priority=0,
        params=NO_PARAMS,
        attempt=0,
        tries=0,
        enqueued_at_ms=0,
        run_at_ms=0,
        started_at_ms=0,
        home=shard.home,
        node=None,
        parent=NO_JOB,
        number=0,
        outcome=None if outcome is None else Outcome(outcome.status, failure=outcome.failure),
        key=key,
    )
