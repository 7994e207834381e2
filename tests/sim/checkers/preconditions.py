"""Checks that a node does not accept or start a job before it is safe to do so.

There are two rules:

- A primary must not accept or start a job that has no replica (P1).
- After a long stall, a node must not start a job until its peers have confirmed that it is still a member. If they
  have declared it dead, it must not start what was assigned to it before it rejoined (P2, P3).

Breaking these rules rarely causes visible harm. A job is lost only if the primary dies at that moment, and a job runs
twice only if peers have declared the node dead. This checker therefore reports the broken rule itself, and does not
wait for the harm.
"""

from collections import Counter

from zhero._model.schema.effects import Emit, Start, Stop
from zhero._model.schema.entries import Imported, Orphaned
from zhero._model.schema.events import DeathCause, PeerDied, PeerJoined
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import Accepted
from zhero._model.schema.values import Run

from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import ACCEPTED_LOCALLY, WITNESSED, InvariantViolation, TraceStep
from .copies import waiting_jobs, witnessed_jobs
from .fault_history import FaultHistory
from .job_history import JobHistories, JobHistory
from .runs import fault_window_us


class PreconditionChecker:
    """A checker that verifies that a node waits until it is safe to accept a job, start it or declare it lost."""

    def __init__(
        self,
        histories: JobHistories,
        fault_history: FaultHistory,
        scenario: Scenario,
        coverage: Counter[str],
        *,
        shares_directory: bool,
    ) -> None:
        self._coverage = coverage
        self._shares_directory = shares_directory
        self._histories = histories
        self._fault_history = fault_history
        self._fault_window_us = fault_window_us(scenario)

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check that a node which has resumed from a long stall starts no job of any primary too soon.

        An assignment may have waited in a socket during the stall, so it proves nothing about the present.

        Raises:
            InvariantViolation: The node passed such a job to its executor.
        """
        # The executor reports a job as stopped only if it has received the job.
        stopped = {effect.job for effect in step.effects if isinstance(effect, Stop)}
        started = [run.job for effect in step.effects if isinstance(effect, Start) for run in effect.runs]
        for job in [job for job in started if job not in stopped]:
            if node.observed.is_unconfirmed:
                raise InvariantViolation(f"P2: {node.address} started a job before peers confirmed its membership", job)
            self._check_not_declared_dead(self._histories.logged(job), node)

    def _check_not_declared_dead(self, history: JobHistory, node: SimNode) -> None:
        # The node's own events are not enough, because a peer that was stalled too can confirm it wrongly.
        dead = self._fault_history.dead_incarnations(node)
        if dead and (node.incarnation in dead or _is_withdrawn(history, node, dead)):
            raise InvariantViolation(
                f"P2: {node.address} started a job although it was declared dead during a stall", history.job
            )

    def check_orphans(self, node: SimNode, step: TraceStep) -> None:
        """Check that a primary does not treat a running job as lost merely because the job's worker has rejoined.

        Raises:
            InvariantViolation: The primary treated the job as lost, although it never declared the job's worker dead.
        """
        killed = [job for _, entry in step.entries if isinstance(entry, Orphaned) for job in entry.killed]
        if not killed or any(isinstance(entry, Imported) for _, entry in step.entries):
            return
        events = [effect.event for effect in step.effects if isinstance(effect, Emit)]
        joined = {event.member.incarnation for event in events if isinstance(event, PeerJoined)}
        processes = {incarnation[:2] for incarnation in joined}
        for event in events:
            # A process that was replaced by another one has died too.
            if isinstance(event, PeerDied) and (
                event.cause is not DeathCause.REPLACED or event.member.incarnation[:2] not in processes
            ):
                return
        for history in filter(None, map(self._histories.jobs.get, killed)):
            if history.runs and all(run_record.node.incarnation in joined for run_record in history.runs):
                raise InvariantViolation(
                    f"P2: {node.address} treated a running job as lost, but the job's worker is still a member",
                    history.job,
                )

    def on_run_start(self, history: JobHistory, run: Run, node: SimNode, primaries: list[SimNode], at_us: int) -> None:
        """Check that a job is replicated before its first run. Call this before the run is recorded.

        Raises:
            InvariantViolation: Only the primary has the job, although backups have long been available. Or the job
                has waited in the executor of a stalled node, which was declared dead meanwhile.
        """
        self._check_not_declared_dead(history, node)
        # A stalled worker starts a job long after its assignment. Faults since then may have removed the replicas.
        if len(primaries) == 1 and self._lacks_replica(history, primaries[0], history.assigned_us or at_us):
            raise InvariantViolation(f"P1: a job of {primaries[0].address} started before it was replicated", run.job)

    def on_accepted(self, node: SimNode, answer: Accepted, at_us: int, method: str) -> None:
        """Check that a job is replicated before it is accepted, or is in a journal that all members can recover.

        For a batch, check only the last job.

        Raises:
            InvariantViolation: Only the primary has the job, although backups have long been available.
        """
        if method == ACCEPTED_LOCALLY:
            self._check_local_acceptance(node, answer)
        self._coverage["job accepted by a witness"] += method == WITNESSED
        history = self._histories.jobs.get(answer.jobs[-1]) if answer.jobs else None
        if history is None or len(history.enqueues) != 1 or history.is_accepted_locally:
            return
        if node.engine.status.shards.find_job(history.job) is None and history.job not in waiting_jobs(node):
            return
        if method == WITNESSED and any(history.job in witnessed_jobs(other) for other in self._live_nodes()):
            return
        if self._lacks_replica(history, node, at_us):
            raise InvariantViolation(f"P1: {node.address} accepted a job before it was replicated", history.job)

    def _check_local_acceptance(self, node: SimNode, answer: Accepted) -> None:
        """Check that jobs need no replica: they are in a shared directory, and no other call depends on them."""
        assert node.disk is not None
        stored = {job for puts in node.disk.intakes.values() for put in puts for job, _ in put.jobs}
        members = {item.member.incarnation for item in node.engine.status.members(node.clock.now_ms())}
        has_diskless_member = any(other.disk is None and other.incarnation in members for other in self._live_nodes())
        for history in filter(None, map(self._histories.jobs.get, answer.jobs)):
            is_dependent = history.steps or history.enqueues[-1].call.keyed
            if history.job not in stored or not self._shares_directory or has_diskless_member or is_dependent:
                raise InvariantViolation(f"P1: {node.address} accepted a job that needs a replica", history.job)
            history.is_accepted_locally = True
            history.journaled_by.add(node.address)
            self._coverage["job accepted locally"] += 1

    def _live_nodes(self) -> list[SimNode]:
        return [process for process in self._fault_history.processes if not process.has_exited]

    def _has_replica(self, history: JobHistory) -> bool:
        return any(
            history.job in replica.shard for node in self._live_nodes() for _, replica in node.engine.status.replicas
        )

    def _lacks_replica(self, history: JobHistory, primary: SimNode, at_us: int) -> bool:
        """Return whether a job that has never run exists only on its primary, although a backup was available."""
        if history.runs or history.parent or not self._histories.backups(history):
            return False
        if self._has_replica(history):
            return False
        live_nodes = self._live_nodes()
        since_us = at_us - self._fault_window_us
        is_stable = all(
            0 <= process.joined_at_us < since_us and not process.observed.is_leaving for process in live_nodes
        )
        if len(live_nodes) < 2 or not is_stable or self._fault_history.find_any_fault(since_us):
            return False
        if self._fault_history.two_owners_at_us >= since_us:
            return False  # the two owners have not met yet, or met only recently
        if any(
            process.observed.missed_deadline and process.observed.left_at_us >= since_us
            for process in self._fault_history.processes
        ):
            return False  # the departed node may have been the backup, and the primary may not know yet
        known = {status.member.incarnation for status in primary.engine.status.members(primary.clock.now_ms())}
        # a primary that knows no peer has no backup to use
        return any(process.incarnation in known for process in live_nodes if process is not primary)


def _is_withdrawn(history: JobHistory, node: SimNode, dead: list[Incarnation]) -> bool:
    """Return whether a job was assigned to a dead incarnation of `node`, and has ended or moved during the stall."""
    assigned_us, resumed_us = history.assigned_to_us.get(node.incarnation.node, 0), node.loop.faulty_until_us
    if node.incarnation in history.workers or history.workers.isdisjoint(dead):
        return False
    changes_us = [history.cancelled_us, *history.assigned_to_us.values(), *[end.at_us for end in history.finishes]]
    return any(assigned_us < at_us <= resumed_us for at_us in changes_us)
