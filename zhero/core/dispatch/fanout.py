"""Broadcasts: a job with scope "all" runs once on every member that has its task and runs workers.

When a broadcast job becomes ready, one log entry creates a *child job* for each current member. A child job is
assigned, retried, cancelled and dead-lettered like any other job, but only its own member may run it. Members that
cannot run the task are reported as skipped, and members that join later are not included. The broadcast finishes with
its last child job, and its result contains the outcome on every member.

This module has no state. The shard records which child jobs are pending.
"""

from __future__ import annotations

from ..jobs.shard import Shard
from ..membership.roster import Roster, Row
from ..replication.log import ShardLog, Shards
from ..schema.entries import BroadcastStarted, Done
from ..schema.records import FinishedJob, broadcast_outcome
from ..schema.values import Incarnation, JobId, JobState, Outcome, Status, child_job_id


class FanOut:
    """The component that creates the child jobs of broadcasts, and finishes a broadcast after its last child."""

    def __init__(self, roster: Roster, shards: Shards) -> None:
        self._roster = roster
        self._shards = shards

    def settle(self, now_ms: int) -> None:
        """Start the ready broadcasts, and finish the child jobs that their member cannot run.

        A broadcast whose task is paused, or is not defined on any member, keeps waiting.
        """
        for log in self._shards.logs:
            if log.frozen or not log.shard.has_all:
                continue
            wanted = log.shard.to_spread()
            self._roster.match(wanted)
            paused = self._roster.pauses.tasks
            able = {work for work in wanted if work[0] in self._roster.specs and work[0] not in paused}
            for job in log.shard.take_to_spread(able):
                self._spread(log, job, now_ms)
            for life in log.shard.pinned:
                self._end_stranded(log, life, now_ms)

    def _spread(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        shard = log.shard
        info = shard.info(job)
        assert info is not None
        work = shard.header_of(job).work_key
        runs: list[Incarnation] = []
        skipped: list[Incarnation] = []
        for row in self._roster:
            life = row.member.incarnation
            # A member whose task table is not known yet gets a child job too. It is skipped later if it lacks the task.
            able = (not row.tasks or work in row.runs) and not row.lacks_workers
            # Skip a member that is still running an earlier occurrence, so that it builds no backlog and delays no
            # others.
            able = able and not (info.number and _busy(shard, row, info.task))
            # The child id may still be live: a user can retry a dead child of an earlier broadcast with the same keyed
            # id.
            able = able and shard.state(child_job_id(job, life.node)) in (JobState.ABSENT, JobState.DEAD)
            (runs if able else skipped).append(life)
        log.append(BroadcastStarted(job, runs, skipped, now_ms))
        self._end_if_whole(log, job, now_ms)

    def _end_stranded(self, log: ShardLog, life: Incarnation, now_ms: int) -> None:
        """Finish the ready child jobs of a member that lacks their task or is leaving.

        No other member may run them, so they would wait for ever. A child that has run before is lost, and the others
        are skipped.
        """
        shard, row = log.shard, self._roster.get(life)
        if row is None:
            return
        leaves = row.lacks_workers and row is not self._roster.mine
        wanted = shard.pinned_tasks(life).keys()
        self._roster.match(wanted)
        paused = self._roster.pauses.tasks
        unable = {it for it in wanted if row.lacks(it[0]) or (row.tasks and it not in row.runs and it[0] not in paused)}
        if not leaves and not unable:
            return
        ended: dict[JobId, Outcome] = {}
        for record in shard.pinned_to(life):
            gone = record.header.work_key in unable
            if record.parent and (gone or (leaves and not record.attempt)):
                ended[record.job] = Outcome(Status.LOST if record.attempt else Status.SKIPPED)
        if ended:
            log.append(Done(list(ended), list(ended.values()), now_ms))

    def on_ended(self, log: ShardLog, ending: FinishedJob) -> None:
        """Finish a broadcast if the job that has just finished was its last pending child."""
        if ending.record.parent:
            self._end_if_whole(log, ending.record.parent, ending.at_ms)

    def _end_if_whole(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        parts = log.shard.parts.get(job)
        if parts is not None and not parts.pending:
            log.append(Done([job], [broadcast_outcome(list(parts.finished.values()))], now_ms))


def _busy(shard: Shard, row: Row, task: str) -> bool:
    """Return whether `member` still has a child job from an earlier occurrence of `task`."""
    return any(
        row.member.incarnation in parts.pending.values()
        and shard.records[job].header.task == task
        and job in shard.rounds
        for job, parts in shard.parts.items()
    )
