"""Checks that every accepted job finishes once all faults are healed (P1, P6).

An unfinished job is either still stored on a node, where it must finish, or it is lost. A loss is exempt only if both
of these conditions hold:

- Every copy of the job was really destroyed (see `copies.py`).
- The faults came too quickly for the cluster to make new copies (see `FaultHistory.may_be_lost`). Without this
  condition, a cluster that fails to replicate a job could lose it in a single fault.

A job whose task no live member can run, or whose queue no such member serves, is allowed to wait forever.
"""

from collections import Counter
from collections.abc import Iterator

from zhero._core.shard.permits import StartForecast
from zhero._core.shard.shard import Shard
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import JobState

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation
from .copies import JobCopies
from .fault_history import REPAIR_US, FaultHistory
from .job_history import JobHistories, JobHistory


class LossChecker:
    """A checker that verifies that no accepted job is lost or stuck (P1, P6)."""

    def __init__(
        self, histories: JobHistories, fault_history: FaultHistory, copies: JobCopies, coverage: Counter[str]
    ) -> None:
        self._copies = copies
        self._histories = histories
        self._fault_history = fault_history
        self._coverage = coverage

    def find_unfinished(self, live_nodes: list[SimNode]) -> JobHistory | JobId | None:
        """Return an unfinished job that the cluster is still expected to finish, or None if there is no such job."""
        for history in self._unfinished():
            primary = self._find_primary(live_nodes, history.job)
            if primary is None:
                if self._awaits_takeover(live_nodes, history.job):
                    return history
                continue
            if self._is_dead_again(primary, history):
                continue
            if self._can_progress(live_nodes, primary, history.job):
                return history
        return next(self._leftover_jobs(live_nodes), None)

    def gone_jobs(self, live_nodes: list[SimNode]) -> set[JobId]:
        """Return the accepted jobs that have finished or were lost, so that no node needs to know them any longer."""
        return {
            history.job
            for history in self._histories.enqueued_jobs()
            if history.accepted_us and self._find_primary(live_nodes, history.job) is None
        }

    def unfinished_jobs(self) -> set[JobId]:
        """Return the accepted jobs that have not finished."""
        return {history.job for history in self._unfinished()}

    def check(self, live_nodes: list[SimNode]) -> None:
        """Check that every accepted job has finished, unless a fault or a removed task explains why it has not.

        Raises:
            InvariantViolation: A job is lost or never finishes.
        """
        for history in self._unfinished():
            primary = self._find_primary(live_nodes, history.job)
            if primary is None:
                self._on_lost(history)
            elif self._is_dead_again(primary, history):
                count_exemption(self._coverage, "the retry of a failed job was lost", "a primary died or was replaced")
            elif self._can_progress(live_nodes, primary, history.job):
                raise InvariantViolation(f"P1: the job never finished on {primary.address}", history.job)
            else:
                self._coverage["job of a removed task"] += 1
        for job in self._leftover_jobs(live_nodes):
            raise InvariantViolation("P6: a job never finished although a live node can run it", job)

    def may_be_lost(self, history: JobHistory) -> bool:
        """Return whether faults destroyed every copy of the job before the cluster could make new ones."""
        live_nodes = [node for node in self._fault_history.processes if not node.has_exited]
        if not self._copies.has_no_copy(history.job, live_nodes):
            return False
        backups = self._histories.backups(history)
        disk_history = self._fault_history.disk_history
        damaged = disk_history.addresses_that_may_have_lost(history)
        is_unreplicated = history.is_accepted_locally and len(history.copied_by - history.journaled_by) < backups
        if is_unreplicated and not damaged.isdisjoint(history.journaled_by):
            return True  # The shared disk has failed before the backups had stored the job on it.
        if not disk_history.all_have_journals:
            return self._fault_history.may_be_lost(backups, history.stored_since_us)
        return bool(damaged) and (
            len(damaged) > backups or self._fault_history.may_be_lost(backups, history.stored_since_us)
        )

    def _on_lost(self, history: JobHistory) -> None:
        if history.recorded_us:
            return  # the job finished, but its primary died before announcing that
        if history.was_dropped or 0 < history.forestalled_us <= history.accepted_us:
            return  # the child has met its earlier cancellation, whose cause `children.py` has checked
        if self._may_forget_revival(history):  # it became a failed job again, and may have been deleted
            count_exemption(self._coverage, "the retry of a failed job was lost", "a primary died or was replaced")
            return
        if not self.may_be_lost(history):
            assert history.acceptor is not None
            reason = (
                "the cluster had time to replace its copies"
                if history.job in self._copies.destroyed
                else "no fault destroyed its last copy"
            )
            raise InvariantViolation(
                f"P1: a job accepted by {history.acceptor.address} is lost, although {reason}", history.job
            )
        count_exemption(self._coverage, "an accepted job was lost", "every copy was destroyed")
        self._coverage["job lost with all its replicas"] += 1

    def _unfinished(self) -> Iterator[JobHistory]:
        for history in self._histories.enqueued_jobs():
            flow = self._histories.jobs.get(history.flow, history)
            if flow is not history and (flow.is_finished or flow.cancelled_us):
                continue  # the workflow's outcome covers its steps
            if history.accepted_us and not history.is_finished and not history.cancelled_us:
                yield history

    def _leftover_jobs(self, live_nodes: list[SimNode]) -> Iterator[JobId]:
        """Yield the unfinished jobs that at least one node is able to run, except for the jobs of schedules."""
        for node in live_nodes:
            for log in node.engine.status.shards:
                for job in list(log.shard.jobs.live()):
                    info = log.shard.info(job)
                    if info is None or info.number or info.task == SCHEDULE_TASK:
                        continue
                    if self._can_progress(live_nodes, node, job):
                        yield job

    def _find_primary(self, live_nodes: list[SimNode], job: JobId) -> SimNode | None:
        """Return the node that is the primary of this unfinished job or failed job, or None."""
        return next((node for node in live_nodes if node.engine.status.shards.find_job(job) is not None), None)

    def _awaits_takeover(self, live_nodes: list[SimNode], job: JobId) -> bool:
        """Return whether the job's primary has exited, and a backup has a replica of the job and will take it over."""
        primaries = {node.incarnation for node in live_nodes}
        replicas = [
            (shard_id.primary, replica) for node in live_nodes for shard_id, replica in node.engine.status.replicas
        ]
        return any(primary not in primaries and job in replica.shard for primary, replica in replicas)

    def is_stuck(self, live_nodes: list[SimNode], job: JobId) -> bool:
        """Return whether the job is still queued on its primary although no live node is able to run the job."""
        primary = self._find_primary(live_nodes, job)
        log = None if primary is None else primary.engine.status.shards.find_job(job)
        if primary is None or log is None or log.shard.jobs.state(job) is JobState.DEAD:
            return False
        return not self._can_progress(live_nodes, primary, job)

    def _is_dead_again(self, primary: SimNode, history: JobHistory) -> bool:
        """Return whether the job is a failed job, and a fault may have undone a successful call to retry it."""
        log = primary.engine.status.shards.find_job(history.job)
        dead = log is not None and log.shard.jobs.state(history.job) is JobState.DEAD
        # The retry is undone if the node that handled the request was no longer the primary, or if the primary died
        # before it replicated the retry.
        return dead and self._may_forget_revival(history)

    def _may_forget_revival(self, history: JobHistory) -> bool:
        last_fault_us = max(self._fault_history.two_owners_at_us, self._fault_history.last_death_us())
        return history.revived_us > 0 and last_fault_us >= history.revived_us - REPAIR_US

    def _has_state_of(self, node: SimNode, primary: Incarnation, job: JobId) -> bool:
        """Return whether `node` is the process `primary`, or a later one whose intact journal has had the job."""
        if node.incarnation[:2] == primary[:2]:
            return True
        history = self._histories.jobs.get(job)
        if node.disk is None or node.incarnation.node != primary.node or not (history and history.accepted_us):
            return False
        holders = {node.address}
        for process in self._fault_history.processes:
            # A later process with the primary's journal hands the state off too.
            has_journal = process.incarnation.node == primary.node and process.incarnation.boot >= primary.boot
            if has_journal and process.observed.has_left and not process.engine.status.shards.jobs_count:
                # After a handoff, the state was only on the disks of the nodes that have imported the job.
                holders |= history.importers
        return all(loss.address not in holders for loss in self._fault_history.disk_history.losses)

    def _can_progress(self, live_nodes: list[SimNode], primary: SimNode, job: JobId) -> bool:
        """Return whether the live nodes are able to run the job, or the other jobs that this job is waiting for."""
        log = primary.engine.status.shards.find_job(job)
        info = None if log is None else log.shard.info(job)
        if log is None or info is None or _waits_for_others(log.shard, job):
            return False
        # A broadcast creates one child job for each member, and waits for all these jobs.
        if info.state is JobState.BROADCAST:
            children = log.shard.broadcasts[job].pending
            return not children or any(self._can_progress(live_nodes, primary, child) for child in children)
        if info.state is JobState.HELD:
            return info.node is not None and any(self._has_state_of(node, info.node, job) for node in live_nodes)
        record = log.shard.jobs.peek_record(job)
        links = record.mailbox.open_links() if record is not None and info.state is JobState.DELAYED else []
        if any(self.is_stuck(live_nodes, letter.job) for letter in links):
            return False  # A parent waits for its children.
        wait = None if log.shard.queue.limiter is None else log.shard.queue.limiter.wait_of(job, StartForecast())
        if wait is not None and wait.cause == "in_order" and log.shard.jobs.state(wait.job) is JobState.HELD:
            return self._can_progress(live_nodes, primary, wait.job)  # A held job keeps its turn.
        able_nodes = [node for node in live_nodes if info.task in node.observed.specs and node.observed.capacity]
        if info.node is None:
            is_routed = info.scope != "all" and info.task not in (WORKFLOW_TASK, SCHEDULE_TASK)
            return any(not is_routed or node.executor.pools.pool_of(info.queue) is not None for node in able_nodes)
        # Only the chosen member can run a child job, even if the job is retried as a failed job.
        targets = [node for node in live_nodes if node.incarnation == info.node]
        return not targets or targets[0] in able_nodes


_IDLE_STEP_STATES = (JobState.WAITING, JobState.COMPLETED)


def _waits_for_others(shard: Shard, job: JobId) -> bool:
    """Return whether the job is a workflow step that is not expected to run now.

    Such a step has already completed, or is waiting for other steps. In addition, either its workflow has failed, or
    some other step of the workflow is neither waiting nor completed.
    """
    record = shard.jobs.peek_record(job)
    if record is None or record.header.step is None or record.state not in _IDLE_STEP_STATES:
        return False
    flow = record.header.step.flow
    if shard.jobs.state(flow) is JobState.DEAD:
        return True
    others = [
        step_record
        for step_job in shard.steps.jobs[flow]
        if (step_record := shard.jobs.peek_record(step_job)) is not None
    ]
    return any(step_record.state not in _IDLE_STEP_STATES for step_record in others)
