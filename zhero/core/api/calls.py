"""The entry point for API calls, such as enqueue and cancel, from the application, clients and other members.

`Calls` passes each call to its handler. While the node is still joining the cluster or loading its shards, calls wait
in a list. Cluster-wide queries, such as job listings, wait only briefly, so that they can diagnose a node that cannot
join. The waiting calls are subject to the limits on the number and size of queued jobs. A call that exceeds these
limits is refused.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from ..dynamic_schedules.calls import DynamicScheduleCalls
from ..failover.hold import is_decided_elsewhere
from ..limits import NAME_MAX_LENGTH
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..schema.effects import Caller, PeerCaller
from ..schema.exports import BeginExport, CommitRestore, FindRestore, StageRestore
from ..schema.history import AskHistory
from ..schema.ids import JobId
from ..schema.members import Incarnation
from ..schema.requests import (
    ActionResult,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    ListJobs,
    PauseJobs,
    PeerRequest,
    PeerResponse,
    Refusal,
    Refused,
    RetryFailedJob,
    SaveCheckpoint,
    StartTask,
    StopTask,
    WakeJob,
)
from ..schema.scheduled_runs import scheduled_run_of
from ..schema.timestamps import earliest
from ..schema.waits import Blocker
from .absence import is_unserved
from .admission import Admission
from .cluster_calls import ClusterCalls
from .context import Context
from .enqueue_calls import EnqueueCalls
from .exports import Exports
from .gather import CLUSTER_QUERIES
from .history_port import HistoryCalls
from .inspection import Inspection
from .intake import Intake
from .job_calls import JobCalls
from .replies import Replies
from .restores import Restores
from .routing import Routing
from .schedule_calls import ScheduleCalls
from .tasks import TaskTables
from .transfers import Transfers

QUERY_JOIN_WAIT_MS = 1_000
"""How long the first cluster-wide query waits for the join. After that, each answer states that it is incomplete."""

_QUERIES = (*CLUSTER_QUERIES, AskHistory)
_RESTORE_CALLS = (StageRestore, CommitRestore, FindRestore)
_CALLS_FOR_ALL_JOBS = (PauseJobs, ListJobs, CountJobs, BeginExport)
"""The calls whose answers would be wrong while a new cluster lacks the jobs of some journals on its host."""
_STORING_CALLS = (Enqueue, ChangeSchedule)
_OWNER_CALLS = (*_STORING_CALLS, StopTask, StartTask, PauseJobs, *_RESTORE_CALLS)
_ALIAS_CALLS = (AwaitResult, CancelJob, RetryFailedJob, DiscardFailedJob, WakeJob)
"""The calls that accept the id of a duplicate in place of the id of the unique job."""
_FAST_PATH_CALLS = (*_STORING_CALLS, AwaitResult, SaveCheckpoint)
"""The most frequent types of calls. For speed, the engine handles them without doing its cluster maintenance."""


def _is_scheduled_run(call: Call) -> bool:
    """Return whether a call enqueues the job of a dynamic schedule, which does not need this node's own shard."""
    # The job goes to the owner. While the call waited for a recovering shard, the owner would skip the following runs.
    return isinstance(call, Enqueue) and call.keyed and scheduled_run_of(call.carried) is not None


class Calls:
    """Receives the calls to the engine (enqueue, cancel, list and so on), and passes each call to its handler."""

    def __init__(
        self, context: Context, admission: Admission, inspection: Inspection, task_tables: TaskTables, exports: Exports
    ) -> None:
        self._context = context
        self._exports = exports
        self._shards = context.shards
        self._admission = admission
        self._effects = context.effects
        self.intake = Intake(context, admission)
        self._deferred: list[tuple[Caller, Call]] = []
        self._deferred_count = self._deferred_bytes = 0  # The number of deferred jobs, and the size of their arguments.
        self._queries_wait_until_ms: int | None = None
        replies = self._replies = Replies(context, lambda caller, answer: self.routing.correct_refusal(caller, answer))
        self.transfers = Transfers(context, self.reroute)
        routing = self.routing = Routing(context, self._try_locally, self._has_job, replies.send)
        jobs = self.jobs = JobCalls(context, routing, replies)
        enqueues = self._enqueues = EnqueueCalls(context, admission, self.intake, routing, replies)
        dynamic_schedules = DynamicScheduleCalls(context, admission, routing, replies)
        schedules = ScheduleCalls(context, replies)
        cluster = self.cluster = ClusterCalls(
            context, inspection, exports, task_tables, routing, replies, self.transfers
        )
        self.history = HistoryCalls(context.members, cluster.gather)
        self._restores = Restores(context, admission, replies, task_tables)
        # The first step for a call from this process or a client. It may forward the call to other members.
        self._entry_handlers: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: enqueues.enqueue,
            ChangeSchedule: dynamic_schedules.route,
            CancelJob: jobs.route,
            WakeJob: jobs.route,
            RetryFailedJob: jobs.route,
            DiscardFailedJob: jobs.route,
            AwaitResult: jobs.route,
            SaveCheckpoint: jobs.route,
            StopTask: self._route_to_owner,
            StartTask: self._route_to_owner,
            PauseJobs: cluster.pause,
            AskHistory: self.history.ask,
            **dict.fromkeys(CLUSTER_QUERIES, cluster.query),
            **dict.fromkeys(_RESTORE_CALLS, self._route_to_owner),
        }
        # The second step, on the member that is the owner or the job's primary.
        self._local_handlers: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: enqueues.enqueue_at_owner,
            ChangeSchedule: dynamic_schedules.handle_at_owner,
            CancelJob: jobs.cancel,
            WakeJob: jobs.wake,
            RetryFailedJob: jobs.retry,
            DiscardFailedJob: jobs.discard,
            AwaitResult: jobs.await_result,
            SaveCheckpoint: jobs.save,
            StopTask: schedules.stop_task,
            StartTask: schedules.start_task,
            PauseJobs: cluster.resume_limits,
            **dict.fromkeys(_RESTORE_CALLS, self._restores.handle),
        }

    def handle_call(self, caller: Caller, call: Call, now_ms: int) -> None:
        """Handle an API call from this process or a client. If the node is not ready yet, store the call for later."""
        # `Leave` calls never arrive here, because the engine handles them itself.
        pending_work = self._effects.pending_work
        if self.intake.waiting:  # The call may concern one of them.
            self.intake.take(now_ms)
        if self._context.members.renames.current_names:
            call = self._for_current_schedule(call)
        if type(call) not in _FAST_PATH_CALLS:
            pending_work.cluster = True
        if pending_work.cluster and self._must_defer(call):
            self._context.membership.founding.handle_waiting_call(now_ms)
            self._defer(caller, call)
        elif isinstance(call, _QUERIES) and self._awaits_join(call, now_ms):
            self._defer(caller, call)
        else:
            self._entry_handlers[type(call)](caller, call, now_ms)

    def _for_current_schedule(self, call: Call) -> Call:
        """Redirect a call that starts or stops a periodic task by an earlier name, which has no runs of its own."""
        if not isinstance(call, StartTask | StopTask | Enqueue) or (isinstance(call, Enqueue) and call.is_extra):
            return call
        members = self._context.members
        name = members.renames.current_name(call.task)
        return replace(call, task=name) if name != call.task and members.specs[name].is_periodic else call

    def foresee_refusal(self, call: Enqueue) -> Refused | None:
        """Return the refusal that an enqueue call would get now, if it is certain. Any thread may call this method."""
        refused = self._enqueues.foresee_refusal(call)
        return None if refused is None or self._must_defer(call) else refused

    def _route_to_owner(self, caller: Caller, call: Call, now_ms: int) -> None:
        self.routing.route(caller, call, now_ms, to_owner=True)

    def _must_defer(self, call: Call) -> bool:
        """Return whether the call must be postponed, because this node is still joining or its shard is suspended."""
        readiness, is_moving = self._context.readiness, self._shards.own.role is not Role.SERVING
        blocker, is_storing = readiness.why_not_accept, isinstance(call, _STORING_CALLS)
        will_refuse = is_storing and blocker is Blocker.NO_MAJORITY
        if self._admission.is_draining:  # Only an enqueue waits, for the handoff of this node's shard.
            return is_storing and is_moving and not (will_refuse or self._admission.has_stopped)
        if Blocker.HOST_JOURNALS in readiness and isinstance(call, _CALLS_FOR_ALL_JOBS):
            return True
        is_joining = blocker is Blocker.JOINING or self._context.majority.is_awaiting_first_lease
        is_not_ready = is_joining or (is_moving and not will_refuse and not _is_scheduled_run(call))
        return is_not_ready and not isinstance(call, _QUERIES)

    def _awaits_join(self, query: Call, now_ms: int) -> bool:
        """Return whether a cluster-wide query must wait, because this node may be about to join a cluster."""
        # A lookup has its own rules for waiting; see `absence.py`.
        if self._context.members.local.join_number or self._admission.is_draining or isinstance(query, FindJob):
            return False
        if self._queries_wait_until_ms is None:
            self._queries_wait_until_ms = now_ms + QUERY_JOIN_WAIT_MS
        return now_ms < self._queries_wait_until_ms

    def _defer(self, caller: Caller, call: Call) -> None:
        """Store a call until the node is ready to handle it. Refuse the call if too many calls are already waiting."""
        limits, count, size = self._context.limits, self._deferred_count, self._deferred_bytes
        if isinstance(call, Enqueue):
            count += len(call.jobs)
            size += sum([len(params) for _, params in call.jobs])
        elif isinstance(call, ChangeSchedule):
            size += len(call.name) + len(call.request) + len(call.required_task)
        elif isinstance(call, StageRestore):
            size += len(call.part)
        if len(task := getattr(call, "task", None) or "") > NAME_MAX_LENGTH:
            self._replies.send(caller, Refused(Refusal.UNKNOWN_TASK, task[:NAME_MAX_LENGTH]))
        elif count > limits.jobs_max or size > limits.jobs_max_bytes or len(self._deferred) >= limits.waiters_max_count:
            self._replies.send(
                caller, Refused(Refusal.QUEUE_FULL, "too many calls are waiting for this node to join the cluster")
            )
        else:
            self._deferred.append((caller, call))
            self._deferred_count, self._deferred_bytes = count, size

    def handle_peer_request(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Answer a call that another member has forwarded to this node. The call is never forwarded a second time."""
        if self.intake.waiting:
            self.intake.take(now_ms)
        if type(message.call) not in _FAST_PATH_CALLS:
            self._effects.pending_work.cluster = True
        if isinstance(message.call, CLUSTER_QUERIES):
            self.cluster.answer_member(sender, message, now_ms)
        elif isinstance(message.call, AskHistory):
            self.history.ask(PeerCaller(sender, message.ref), message.call, now_ms)
        else:
            self._handle_forwarded(PeerCaller(sender, message.ref), message.call, now_ms)

    def handle_peer_response(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> None:
        """Handle a member's answer to a call that this node forwarded, or to a query that this node sent to all
        members.
        """
        if not self.routing.handle_response(sender, message, now_ms):
            self.cluster.gather.handle_response(sender, message, now_ms)
            self._effects.pending_work.cluster = True

    def _handle_forwarded(self, caller: PeerCaller, call: Call, now_ms: int) -> None:
        to_owner, job = isinstance(call, _OWNER_CALLS), JobId(getattr(call, "job", 0))
        if type(call) not in self._local_handlers:
            self._effects.reply(
                caller, Refused(Refusal.PARAMS_INVALID, "this type of call cannot be forwarded to a member")
            )
        elif not self._try_locally(caller, call, to_owner, now_ms):
            moving = to_owner or self._has_job(job)
            refused = Refused(Refusal.NOT_PRIMARY if moving else Refusal.UNKNOWN_JOB, f"{job:032x}")
            self._effects.reply(caller, self.routing.absence.with_doubt(refused, caller.incarnation))

    def _try_locally(self, caller: Caller, call: Call, to_owner: bool, now_ms: int) -> bool:
        """Handle the call if this node is responsible for it, and return whether the call was handled.

        Args:
            to_owner: Whether the call is meant for the owner, and not for the primary of the job that it names.
        """
        if to_owner:
            if not self._context.ownership.is_local or self._needs_newer_state(call):
                return False
        elif type(call) is AwaitResult and call.sent_to is not None:
            return self.jobs.confirm_stored(caller, call.job)
        else:
            job = JobId(getattr(call, "job", 0))
            delayed = self._shards.delayed
            if delayed is not None and (target := delayed.shard.resolve(job)) != job and isinstance(call, _ALIAS_CALLS):
                if isinstance(call, CancelJob) and call.if_waiting:  # The caller has not selected the newer job.
                    self._replies.send(caller, ActionResult(False))
                    return True
                job, call = target, replace(call, job=target)
            log = self._shards.find_job(job)
            is_known = log is not None or any(item.shard.results.outcome(job) is not None for item in self._shards)
            if log is not None and not isinstance(call, AwaitResult) and self._must_not_change(log, job, call):
                return False
            if (log is not None and log.role is not Role.SERVING) or not (
                is_known or self._context.scheduler.next_occurrence(job) is not None
            ):
                return False
        self._local_handlers[type(call)](caller, call, now_ms)
        return True

    def _must_not_change(self, log: ShardLog, job: JobId, call: Call) -> bool:
        """Return whether a change to a local job must wait, because another node may be deciding about the job."""
        readiness = self._context.readiness
        # The owner may already have started a job that is being transferred, so only the owner can change it.
        if isinstance(call, CancelJob | WakeJob) and log.shard.jobs.is_transferring(job):
            return True
        # The journal that ends the job's hold may be about to be opened.
        if isinstance(call, CancelJob) and Blocker.RECOVERY in readiness and is_decided_elsewhere(log.shard, job):
            return True
        return readiness.why_not_confirm is not None

    def _needs_newer_state(self, call: Call) -> bool:
        """Return whether the owner must not answer yet, because the answer depends on state that it may lack."""
        context, log = self._context, self._shards.delayed
        is_incomplete = Blocker.HOST_JOURNALS in context.readiness
        if not (is_incomplete or (log is not None and log.is_gated)):
            return False
        if not isinstance(call, Enqueue):
            return is_incomplete
        spec = context.members.specs.get(call.task)
        # A call that is merged into a job would be lost if a member shows that the job has already finished.
        if call.unique is not None or (spec is not None and spec.unique is not None):
            return True
        has_id = call.keyed or bool(call.merged and any(call.merged.keys))
        return is_incomplete and (has_id or (spec is not None and spec.is_periodic))

    def _has_job(self, job: JobId) -> bool:
        """Return whether the job or its result is in a local shard, or in one that is moving to or from this node."""
        has_result = any(log.shard.results.outcome(job) is not None for log in self._shards)
        is_moving = is_unserved(self._context, job) or self.transfers.has_just_moved(job)
        return has_result or is_moving or self._shards.find_job(job) is not None

    def abandon(self, caller: Caller) -> None:
        """Cancel the pending calls of a caller that no longer waits for answers.

        Enqueue calls that were postponed until the node is ready are not cancelled.
        """
        self._deferred = [item for item in self._deferred if item[0] != caller or isinstance(item[1], _STORING_CALLS)]
        self._context.waiters.remove(caller)
        self.routing.abandon(caller)
        self.cluster.gather.abandon_lookups(caller)
        self._replies.forget_caller(caller)

    def resume_deferred(self, now_ms: int) -> None:
        """Process the calls that were postponed while this node was not ready.

        Call this method when the node has become ready or starts to shut down.
        """
        deferred, self._deferred = self._deferred, []
        self._deferred_count = self._deferred_bytes = 0
        for caller, call in deferred:
            self.handle_call(caller, call, now_ms)

    def reroute(self, caller: Caller, job: JobId, cancel: bool, now_ms: int) -> None:
        """Redirect a waiting call to the new primary of `job`, after the job has moved to another node.

        The caller waits for the job's cancellation if `cancel` is true, and otherwise for the job's result.
        """
        if isinstance(caller, PeerCaller):
            self._effects.reply(caller, Refused(Refusal.NOT_PRIMARY, f"{job:032x}"))
        else:
            self.jobs.route(caller, CancelJob(job, is_resent=True) if cancel else AwaitResult(job), now_ms)

    def tick(self, now_ms: int) -> None:
        """Time out the enqueue calls that wait for replication, and continue job listings and restores."""
        if self._queries_wait_until_ms and now_ms >= self._queries_wait_until_ms:
            self._queries_wait_until_ms = 0
            self.resume_deferred(now_ms)
        self.cluster.pages.tick(now_ms)
        self._replies.tick(now_ms)
        self._exports.tick(now_ms)
        self._restores.tick(now_ms)

    def deadline_ms(self) -> int | None:
        others: list[int | None] = [*self._replies.deadlines_ms(), self._queries_wait_until_ms or None]
        delayed = self._shards.delayed
        if self._exports.by_id or (delayed is not None and delayed.shard.restores.indexed):
            others += [self._exports.deadline_ms(), self._restores.deadline_ms()]
        return earliest(
            self.routing.deadline_ms(), self.cluster.gather.deadline_ms(), self.cluster.pages.deadline_ms(), *others
        )

    @property
    def owes_answers(self) -> bool:
        """Whether this node has not yet answered a call that changes data, such as an enqueue call."""
        return self._replies.has_pending or bool(self._deferred) or self.routing.has_pending_changes

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Clean up after a member has left the cluster or died.

        Drop the calls that the member sent to this node, and stop waiting for answers from the member.
        """
        self._replies.forget_member(incarnation)
        self._context.waiters.forget_member(incarnation)
        self.routing.handle_member_removed(incarnation, now_ms)

    def reset_after_rejoin(self, now_ms: int) -> None:
        """Recover the pending calls after this node was declared dead and has rejoined the cluster.

        Calls that this node had forwarded to other members are sent again. Cluster-wide queries are completed with the
        answers that have arrived so far.
        """
        self.routing.reset_after_rejoin(now_ms)
        self.cluster.gather.reset_after_rejoin()
