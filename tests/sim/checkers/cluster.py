"""The entry point of the cluster checkers, which records job histories and passes each event to the checkers.

A model can predict exactly what a single node does (see `tests.sim.model`). A cluster cannot be predicted, because jobs
move between nodes and many different executions are correct. The cluster checkers therefore look mainly at what is
visible from outside: the replies that callers receive, and the jobs that executors start.
"""

from collections import Counter
from collections.abc import Sequence

from zhero._core.calls.gather import CLUSTER_QUERIES
from zhero._model.schema.cleanups import is_cleanup
from zhero._model.schema.effects import Emit, Persist, Send
from zhero._model.schema.entries import Done, Put
from zhero._model.schema.events import (
    Degraded,
    DiskFailed,
    DiskFull,
    JobRetried,
    OwnerChanged,
    ShardLost,
    TakeoverCompleted,
)
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import HandoffChunk, ShardMoved
from zhero._model.schema.overrides import SetLimit
from zhero._model.schema.parcels import parcel_in
from zhero._model.schema.requests import (
    Accepted,
    ChangeSchedule,
    Enqueue,
    PauseJobs,
    SaveCheckpoint,
    SendMail,
    TendChildren,
)
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, SCHEDULE_TASK
from zhero._model.schema.values import Run, RunReport

from ..environment.network import SimNetwork
from ..features import RESCHEDULED_TASK
from ..processes.node import SimNode
from ..scenario import Scenario
from ..tasks import SimTask
from ..trace import ACCEPTED_LOCALLY, SENT_TO_WITNESS, InvariantViolation, TraceStep
from .broadcasts import BroadcastChecker
from .changes import ChangeChecker
from .checkpoints import CheckpointChecker
from .children import ChildChecker
from .cleanups import CleanupChecker
from .copies import JobCopies
from .crashes import CrashChecker
from .definitions import DefinitionHistory
from .disk_history import DiskHistory
from .dynamic_schedules import DynamicScheduleChecker
from .erasures import ErasureChecker
from .expiry import ExpiryChecker
from .failure_handlers import FailureHandlerChecker
from .fault_history import FaultHistory
from .fencing import FencingChecker
from .generations import GenerationChecker
from .holds import HoldChecker
from .job_history import JobHistories, ObservedRun
from .limits import LimitChecker
from .loss_reports import LossReportChecker
from .losses import LossChecker
from .messages import MessageChecker, letters_in
from .occurrences import OccurrenceChecker
from .order import OrderChecker
from .origins import OriginChecker
from .overrides import OverrideChecker
from .pauses import PauseChecker
from .placement import PlacementChecker
from .preconditions import PreconditionChecker
from .primaries import PrimaryChecker
from .queues import QueueChecker
from .quorum import QuorumChecker
from .repeated_calls import RepeatedCalls
from .replies import ReplyChecker
from .runs import RunChecker, fault_window_us
from .stale_starts import StaleStartChecker
from .staleness import Staleness
from .stopping import StoppingChecker
from .unique import UniqueChecker


class ClusterChecker:
    """The combined checkers for a simulation that has several nodes or a disk."""

    def __init__(
        self,
        sim_tasks: Sequence[SimTask],
        limit_checker: Limits,
        scenario: Scenario,
        network: SimNetwork,
        coverage: Counter[str],
        disk_history: DiskHistory,
        *,
        shares_directory: bool = False,
    ) -> None:
        specs = [sim_task.spec for sim_task in sim_tasks]
        failover_us = fault_window_us(scenario)
        self.histories = histories = JobHistories(specs, limit_checker.backups, coverage)
        self.fault_history = fault_history = FaultHistory(network, disk_history, failover_us)
        self.definitions = definitions = DefinitionHistory()
        self.copies = JobCopies()
        self._repeated_calls = RepeatedCalls(histories, fault_history, limit_checker, failover_us)
        staleness = Staleness(fault_history, failover_us)
        self.run_checker = RunChecker(histories, fault_history, self._repeated_calls, staleness, scenario, coverage)
        self.precondition_checker = PreconditionChecker(
            histories, fault_history, scenario, coverage, shares_directory=shares_directory
        )
        self.occurrence_checker = OccurrenceChecker(
            sim_tasks, limit_checker.backups, definitions, histories, fault_history, scenario, coverage
        )
        self.broadcast_checker = BroadcastChecker(histories, fault_history, coverage)
        self.loss_checker = LossChecker(histories, fault_history, self.copies, coverage)
        self.reply_checker = ReplyChecker(histories, fault_history, self.loss_checker, scenario, coverage)
        self.override_checker = OverrideChecker(staleness, coverage)
        self.limit_checker = LimitChecker(
            definitions, self.override_checker, histories, fault_history, scenario, coverage
        )
        self.order_checker = OrderChecker(definitions, histories, fault_history, self.copies, failover_us, coverage)
        self.quorum_checker = QuorumChecker(limit_checker, scenario, network, coverage)
        self.primary_checker = PrimaryChecker(network.routes)
        self.placement_checker = PlacementChecker(limit_checker, histories, fault_history, coverage)
        self.hold_checker = HoldChecker(specs, histories, fault_history, coverage)
        self.stale_start_checker = StaleStartChecker(histories, fault_history, network.routes)
        self.stopping_checker = StoppingChecker(specs, coverage)
        self.origin_checker = OriginChecker()
        self.fencing_checker = FencingChecker()
        changing_tasks = [
            task.spec.name for task in sim_tasks if task.spec.unique or task.checkpoints or task.uses_mail
        ]
        self.change_checker = ChangeChecker(
            [*changing_tasks, RESCHEDULED_TASK],
            limit_checker.backups,
            histories,
            staleness,
            self.hold_checker,
            coverage,
        )
        self.checkpoint_checker = CheckpointChecker(histories, staleness, coverage)
        self.generation_checker = GenerationChecker(histories, staleness, coverage)
        self.unique_checker = UniqueChecker(histories, fault_history, staleness, failover_us, coverage)
        self.pause_checker = PauseChecker(histories, fault_history, staleness, coverage)
        self.erasure_checker = ErasureChecker(histories, fault_history, staleness, scenario.drift_ppm, coverage)
        self.dynamic_schedule_checker = DynamicScheduleChecker(limit_checker.backups, staleness, coverage)
        self.crash_checker = CrashChecker(fault_history, staleness, limit_checker, coverage)
        self.loss_report_checker = LossReportChecker(fault_history, coverage)
        self.queue_checker = QueueChecker(definitions, failover_us, coverage)
        self.expiry_checker = ExpiryChecker(specs, fault_history, scenario, coverage)
        self.failure_handler_checker = FailureHandlerChecker(specs, histories, coverage)
        self.message_checker = MessageChecker(histories, staleness, fault_history.disk_history, limit_checker, coverage)
        self.child_checker = ChildChecker(histories, staleness, self.loss_checker, coverage)
        self.cleanup_checker = CleanupChecker(histories, self.checkpoint_checker, self.loss_checker, coverage)
        self._coverage = coverage
        self._now_us = network.routes.now_us
        self._owner: SimNode | None = None
        self._full_disks: dict[SimNode, None] = {}  # nodes that have reported a full disk
        self._failed_disks: set[SimNode] = set()

    def register(self, node: SimNode) -> None:
        """Start tracking a new process."""
        self.fault_history.register(node)

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record one call into a node's engine and its effects (a step), and run all checkers on that step.

        Raises:
            InvariantViolation: A checker failed.
        """
        self.fault_history.after_step(node, step)
        self.copies.after_step(node, step, self.fault_history.processes)
        self.hold_checker.after_step(node, step)
        self.definitions.after_step(node, step)
        self.primary_checker.check(self.fault_history.processes, step.at_us)
        self._count_moves(node, step)
        self.placement_checker.after_step(node, step)
        self.origin_checker.after_step(node, step)
        self.stale_start_checker.after_step(node, step)
        self.fencing_checker.after_step(node)
        self.override_checker.after_step(node)
        self.occurrence_checker.check_due_times(node)
        self.loss_report_checker.after_step(node, step.at_us)
        for effect in step.effects:
            if isinstance(effect, Emit):
                self.crash_checker.on_event(effect.event)
                if isinstance(effect.event, ShardLost):
                    self.loss_report_checker.on_report(node, effect.event, step.at_us)
        self.queue_checker.after_step(node, step)
        self.expiry_checker.after_step(node, step)
        if step.method != "define" and not step.is_about_jobs:
            self.change_checker.after_step(node, step)  # An ack can commit a change.
            return
        if step.method == "recovered":
            self._coverage["job recovered from the intake"] += any(isinstance(entry, Put) for _, entry in step.entries)
        self.precondition_checker.check_orphans(node, step)
        self.occurrence_checker.after_step(node, step)
        # In the step that ends the fault, the node accepts the jobs that it had postponed.
        is_failed = node in self._failed_disks and step.method != "persisted"
        if is_failed or (node in self._full_disks and step.method != "disk_has_room"):
            self._check_full_disk(node, step)
        for caller, call in step.calls:
            self.reply_checker.on_call(node, caller, call)
            if isinstance(call, SaveCheckpoint):
                self.checkpoint_checker.on_call(call)
            elif isinstance(call, PauseJobs):
                self.pause_checker.on_call(node, caller, call, step.at_us)
            elif isinstance(call, SetLimit):
                self.override_checker.on_call(node, caller, call, step.at_us)
            elif isinstance(call, ChangeSchedule):
                self.dynamic_schedule_checker.on_call(call, step.at_us)
            self._coverage["cluster-wide query"] += isinstance(call, CLUSTER_QUERIES)
            self._coverage["enqueue before joining"] += isinstance(call, Enqueue) and not step.has_joined
        self.erasure_checker.after_step(node, step)
        self.failure_handler_checker.after_step(node, step)
        self.cleanup_checker.after_step(node, step)
        answered = self.histories.after_step(node, step)
        self.message_checker.after_step(step)
        self.child_checker.after_step(node, step)
        self.precondition_checker.after_step(node, step)
        self._repeated_calls.after_step(node, step)
        self.limit_checker.after_step(node, step)
        self.order_checker.after_step(node, step)
        self.change_checker.after_step(node, step)
        self.pause_checker.after_step(node, step)
        self.dynamic_schedule_checker.after_step(step)
        for history in self.histories.finished_in_step:
            self.hold_checker.on_job_finished(history)
            self.run_checker.on_job_finished(history)
            self.reply_checker.on_job_finished(history)
            self.expiry_checker.on_job_finished(history)
            if history.scope == "all" and not history.parent and not history.number:
                self.broadcast_checker.on_job_finished(node, history, step.at_us)
        for caller, call, since_us, answer in answered:
            self.reply_checker.on_answer(node, caller, call, since_us, answer)
            self.broadcast_checker.on_answer(answer, step.at_us)
            self.checkpoint_checker.on_answer(call, answer, since_us, step.at_us)
            self.unique_checker.on_answer(call, answer)
            self.message_checker.on_answer(call, answer, step.at_us)
            self.erasure_checker.on_answer(node, call, since_us, answer, step.at_us)
            self.dynamic_schedule_checker.on_answer(call, since_us, answer, step.at_us)
            if isinstance(call, PauseJobs):
                self.pause_checker.on_answer(node, caller, call, answer, step.at_us)
            elif isinstance(call, SetLimit):
                self.override_checker.on_answer(node, caller, call, answer, step.at_us)
            elif isinstance(answer, Accepted) and not isinstance(call, SendMail | TendChildren):
                self.precondition_checker.on_accepted(node, answer, step.at_us, step.method)
                self.placement_checker.on_accepted(node, answer, step.at_us)
        for effect in step.effects:
            if isinstance(effect, Emit):
                self._count_event(node, effect.event)
                if isinstance(effect.event, JobRetried):
                    self.run_checker.on_retried(node, effect.event)

    def on_run(self, node: SimNode, run: Run, report: RunReport | None) -> None:
        """Record and check that a job has started running (if `report` is None) or has finished running.

        Raises:
            InvariantViolation: A checker failed.
        """
        at_us = self._now_us()
        if report is not None:
            self.histories.record_run_end(run, node, report, at_us)
            self.limit_checker.on_run_end(run, node, report, at_us)
            self.message_checker.on_run_end(run, report)
            self._coverage["retry"] += report.disposition.value == "retry"
            return
        history = self.histories.get_or_create(run, node)
        primaries = [
            process
            for process in self.fault_history.processes
            if not process.has_exited and process.engine.status.shards.find_job(run.job)
        ]
        self.quorum_checker.on_run_start(run, node, self.fault_history.processes, at_us)
        exemption = self.run_checker.on_run_start(history, run, node, primaries, at_us)
        assert history is not None
        self._coverage["workflow step started"] += bool(history.flow)
        self.precondition_checker.on_run_start(history, run, node, primaries, at_us)
        self.stopping_checker.on_run_start(run, node, self.fault_history.processes)
        self.queue_checker.on_run_start(history, run, node, at_us)
        self.expiry_checker.on_run_start(history, run, node, at_us)
        self.crash_checker.on_run_start(history, run, at_us)
        self.generation_checker.on_run_start(history, run, at_us)
        self.checkpoint_checker.on_run_start(history, run, at_us)
        self.unique_checker.on_run_start(history, run, at_us)
        if history.task == SCHEDULE_TASK and not history.runs:
            self.dynamic_schedule_checker.on_run_start(run, node, at_us)
        history.runs.append(ObservedRun(run, node, at_us, primaries, exemption))
        self.occurrence_checker.on_run_start(history, run, node, at_us)
        self.limit_checker.on_run_start(run, node, at_us)

    def on_written(self, node: SimNode, persists: list[Persist]) -> None:
        """Record a completed write to a node's journal."""
        self.histories.on_written(node, persists, self._now_us())
        self.message_checker.on_written(node, persists, self._now_us())

    def on_blackout(self, live_nodes: list[SimNode]) -> bool:
        """Record that all processes are about to be killed at once. Return True if no other fault is active."""
        is_clean = self.fault_history.record_blackout(self._now_us())
        if is_clean:
            self.occurrence_checker.on_blackout(live_nodes, self._now_us())
            self._coverage["completion stored before a blackout"] += sum(
                history.recorded_us > 0 for history in self.histories.jobs.values()
            )
        return is_clean

    def on_exit(self, node: SimNode) -> None:
        self.fault_history.on_exit(node, self._now_us())
        self.hold_checker.on_exit(node)
        self.loss_report_checker.on_exit(node, self._now_us())
        self.copies.on_exit(node, self.fault_history.processes)

    def _count_moves(self, node: SimNode, step: TraceStep) -> None:
        """Count, for the coverage report, the shard handoffs and multi-message takeovers that this node sends."""
        for effect in step.effects:
            if isinstance(effect, Send) and any(isinstance(message, HandoffChunk) for message in effect.frame.reliable):
                # A node hands off a shard when it shuts down. It also hands off a shard when it returns to the cluster
                # and finds that another node has become the shard's primary.
                self._coverage["handoff on shutdown" if node.observed.is_leaving else "reconcile"] += 1
            if not isinstance(effect, Send):
                continue
            for message in effect.frame.reliable:
                if isinstance(message, ShardMoved) and message.more:
                    is_for_source = effect.frame.to == message.shard_id.primary
                    self._coverage["handoff in chunks" if is_for_source else "takeover in chunks"] += 1

    def _check_full_disk(self, node: SimNode, step: TraceStep) -> None:
        """Check that a node with a full disk accepts no new job and no new message. Running jobs may still finish."""
        if step.method in (ACCEPTED_LOCALLY, SENT_TO_WITNESS):
            raise InvariantViolation(f"P7: {node.address} accepted a job locally while its disk is full")
        for _, entry in step.entries:
            # Existing schedules keep running, a job that fails gets its handler, and one that ends leaves its parcels
            # and its cleanup job. The jobs of the intake were accepted earlier.
            if isinstance(entry, Put) and not (
                entry.position
                or is_cleanup(entry.header)
                or entry.header.task == SCHEDULE_TASK
                or (entry.header.task == MESSAGE_TASK and parcel_in(entry.header, ()) is not None)
                or self.failure_handler_checker.is_handler(entry.header.task)
            ):
                raise InvariantViolation(f"P7: {node.address} accepted a job while its disk is full", entry.jobs[0][0])
            for letter in filter(self.message_checker.is_new, letters_in(entry)):
                raise InvariantViolation(f"P7: {node.address} accepted a message while its disk is full", letter.id)
            self._coverage["job finished on a full disk"] += isinstance(entry, Done)

    def _count_event(self, node: SimNode, event: object) -> None:
        if isinstance(event, TakeoverCompleted):
            self._coverage["takeover"] += 1
            self._coverage["takeover with jobs"] += event.jobs > 0
        elif isinstance(event, DiskFailed):
            self._failed_disks ^= {node}
            self._coverage["disk repaired"] += event.is_over
        elif isinstance(event, DiskFull):
            if event.is_over:
                self._full_disks.pop(node, None)
            else:
                self._full_disks[node] = None
        elif isinstance(event, Degraded):
            self._coverage["degraded"] += event.jobs > 0
        elif isinstance(event, OwnerChanged) and event.is_self:
            self._coverage["owner change"] += self._owner is not None
            self._coverage["two owners met"] += self._owner is not None and not self._owner.has_exited
            self._owner = node

    def jobs_count(self) -> int:
        return len(self.histories.jobs)
