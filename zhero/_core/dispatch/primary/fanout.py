"""Execution of broadcast jobs. A broadcast job runs once on every member that can run its task.

When a broadcast job becomes ready, one log entry creates a *child job* for each current member. A child job is
assigned, retried, cancelled and marked as failed like any other job, but only its own member may run it. Members that
cannot run the task are reported as skipped. Members that join later are not included.

The broadcast job finishes when all its child jobs have finished. Its result contains the outcome of each child job.

This module has no state. The shard records which child jobs are pending.
"""

from zhero._model.rules.policies import work_of
from zhero._model.schema.entries import BroadcastStarted, Done
from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import FinishedJob, broadcast_outcome
from zhero._model.schema.values import Outcome, Status

from ...membership.member_list import Member, MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...shard.shard import Shard
from ..final_entries import append_final


class FanOut:
    """Runs a broadcast job by creating one child job per member, and finishes it when all child jobs are done."""

    def __init__(self, member_list: MemberList, shards: LocalShards) -> None:
        self._member_list = member_list
        self._shards = shards

    def process_pending(self, now_ms: int) -> None:
        """Split each broadcast job that is ready into one child job per member.

        A broadcast job keeps waiting if its task is paused or is not defined on any member.

        This method also gives a final status to each child job that its member can no longer run.
        """
        for log in self._shards.logs:
            if log.role is not Role.SERVING or not log.shard.queue.ready_queues.has_broadcasts:
                continue
            wanted = log.shard.queue.ready_queues.broadcast_work()
            self._member_list.match_workers(wanted)
            paused = self._member_list.pauses.tasks
            runnable = {work for work in wanted if self._member_list.members_for(work) and work[0] not in paused}
            for job in log.shard.queue.take_broadcasts(runnable):
                self._fan_out(log, job, now_ms)
            for incarnation in log.shard.queue.ready_queues.pinned_members:
                self._finish_stranded(log, incarnation, now_ms)

    def _fan_out(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        shard = log.shard
        info = shard.info(job)
        assert info is not None
        work = work_of(shard.jobs.header_of(job), shard.queue.policies)
        targets: list[Incarnation] = []
        skipped: list[Incarnation] = []
        for member in self._member_list:
            incarnation = member.info.incarnation
            # A member whose task table is not known yet gets a child job too. It is skipped later if it lacks the task.
            can_run = (not member.tasks_hash or work in member.eligible_work) and not member.lacks_workers
            # Skip a member that is still running an earlier occurrence, so that it builds no backlog and delays no
            # others.
            can_run = can_run and not (info.number and _is_busy(shard, member, info.task))
            # The child id may still be live: a user can retry a dead child of an earlier broadcast with the same keyed
            # id.
            can_run = can_run and not shard.jobs.is_live(child_job_id(job, incarnation.node))
            (targets if can_run else skipped).append(incarnation)
        log.append(BroadcastStarted(job, targets, skipped, now_ms))
        self._finish_if_complete(log, job, now_ms)

    def _finish_stranded(self, log: ShardLog, incarnation: Incarnation, now_ms: int) -> None:
        """Give a final status to the jobs that are reserved for a member, but that the member cannot run.

        Such jobs are created by a broadcast, which runs a task on every member. A member cannot run its job if it does
        not have the task or is leaving the cluster.

        A job that has had an earlier attempt gets the status `LOST`. The other jobs get the status `SKIPPED`.
        """
        shard, member = log.shard, self._member_list.get(incarnation)
        if member is None:
            return
        is_leaving = member.lacks_workers and member is not self._member_list.local
        wanted = shard.queue.ready_queues.pinned_work(incarnation).keys()
        self._member_list.match_workers(wanted)
        paused = self._member_list.pauses.tasks
        unrunnable = {
            work
            for work in wanted
            if member.tasks_hash
            and (not member.spec_for(work) or (work not in member.eligible_work and work[0] not in paused))
        }
        if not is_leaving and not unrunnable:
            return
        # No other member is allowed to run these jobs, so they would wait for ever.
        outcomes: dict[JobId, Outcome] = {}
        for record in shard.queue.pinned_to(incarnation):
            is_unrunnable = work_of(record.header, shard.queue.policies) in unrunnable
            if record.parent and (is_unrunnable or (is_leaving and not record.attempt)):
                outcomes[record.job] = Outcome(Status.LOST if record.attempt else Status.SKIPPED)
        if outcomes:
            append_final(log, Done(list(outcomes), list(outcomes.values()), now_ms))

    def handle_job_finished(self, log: ShardLog, finished_job: FinishedJob) -> None:
        """Finish a broadcast if `finished_job` was the last of the broadcast's child jobs to finish."""
        # The node may have stopped serving the shard since the child job finished. In that case the next primary's
        # merge or `handle_shard_resumed` finishes the broadcast.
        if finished_job.record.parent and log.role is Role.SERVING:
            self._finish_if_complete(log, finished_job.record.parent, finished_job.at_ms)

    def handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None:
        """Finish the broadcasts whose last child job finished just before this node stopped serving the shard."""
        for job in list(log.shard.broadcasts):
            self._finish_if_complete(log, job, now_ms)

    def _finish_if_complete(self, log: ShardLog, job: JobId, now_ms: int) -> None:
        children = log.shard.broadcasts.get(job)
        if children is not None and not children.pending:
            append_final(log, Done([job], [broadcast_outcome(list(children.finished.values()))], now_ms))


def _is_busy(shard: Shard, member: Member, task: str) -> bool:
    """Return whether `member` has not yet finished an earlier run of `task`, a periodic task that runs on all nodes."""
    return any(
        member.info.incarnation in children.pending.values()
        and shard.jobs.records[job].header.task == task
        and job in shard.occurrences
        for job, children in shard.broadcasts.items()
    )
