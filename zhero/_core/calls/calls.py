"""The entry point for API calls, such as enqueue and cancel, from the application, clients and other members.

`Calls` passes each call to its handler. While the node is still joining the cluster or loading its shards, calls wait
in a list. Cluster-wide queries, such as job listings, wait only briefly, so that they can diagnose a node that cannot
join. The waiting calls are subject to the limits on the number and size of queued jobs. A call that exceeds these
limits is refused.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.history import AskHistory
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.overrides import ListOverrides, SetLimit
from zhero._model.schema.requests import (
    ActionResult,
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    DiscardFailedJob,
    Enqueue,
    PauseJobs,
    PeerRequest,
    PeerResponse,
    ReadMail,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SaveCheckpoint,
    SendMail,
    StartTask,
    StopTask,
    TendChildren,
    WakeJob,
)
from zhero._model.schema.timestamps import earliest

from ..dispatch.waiters import Waiters, Watches
from ..effects.buffer import EffectBuffer
from ..membership.founding import Founding
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from .deferred_calls import DeferredCalls
from .exports import Exports
from .gather import CLUSTER_QUERIES
from .handlers import QUERIES, RESTORE_CALLS, STORING_CALLS, CallHandlers
from .intake import Intake
from .local_calls import LocalCalls, is_for_owner
from .replies import Replies
from .routing import Routing

_FAST_PATH_CALLS = (*STORING_CALLS, AwaitResult, SaveCheckpoint, SendMail, ReadMail, AreIdsUnused)
"""The most frequent types of calls. For speed, the engine handles them without doing its cluster maintenance."""


@dataclass(eq=False, repr=False)
class Calls:
    """Receives the calls to the engine (enqueue, cancel, list and so on), and passes each call to its handler."""

    _member_list: MemberList
    _founding: Founding
    _shards: LocalShards
    _waiters: Waiters
    _watches: Watches
    _effects: EffectBuffer
    _handlers: CallHandlers
    _local: LocalCalls
    _deferred: DeferredCalls
    _intake: Intake
    _routing: Routing
    _replies: Replies
    _exports: Exports

    def __post_init__(self) -> None:
        # The first step for a call from this process or a client. It may forward the call to other members.
        self._entry_handlers: dict[type[Any], Callable[[Caller, Any, int], None]] = {
            Enqueue: self._handlers.enqueues.enqueue,
            ChangeSchedule: self._handlers.dynamic_schedules.route,
            CancelJob: self._handlers.jobs.route,
            WakeJob: self._handlers.jobs.route,
            RescheduleJob: self._handlers.jobs.route_reschedule,
            RetryFailedJob: self._handlers.jobs.route,
            DiscardFailedJob: self._handlers.jobs.route,
            AwaitResult: self._handlers.jobs.route_await,
            SaveCheckpoint: self._handlers.jobs.route,
            **dict.fromkeys((SendMail, ReadMail, TendChildren), self._route_mail),
            AreIdsUnused: self._route_id_check,
            StopTask: self._route_to_owner,
            StartTask: self._route_to_owner,
            PauseJobs: self._handlers.cluster.pause,
            SetLimit: self._handlers.overrides.set_limit,
            ListOverrides: self._handlers.overrides.list_page,
            AskHistory: self._handlers.history.ask,
            **dict.fromkeys(CLUSTER_QUERIES, self._handlers.cluster.query),
            **dict.fromkeys(RESTORE_CALLS, self._route_to_owner),
        }

    def handle_call(self, caller: Caller, call: Call, now_ms: int) -> None:
        """Handle an API call from this process or a client. If the node is not ready yet, store the call for later."""
        # `Leave` calls never arrive here, because the engine handles them itself.
        pending_work = self._effects.pending_work
        if self._intake.waiting:  # The call may concern one of them.
            self._intake.take(now_ms)
        if self._member_list.renames.current_names:
            call = self._for_current_schedule(call)
        if type(call) not in _FAST_PATH_CALLS:
            pending_work.cluster = True
        if pending_work.cluster and self._deferred.must_defer(call):
            self._founding.handle_waiting_call(now_ms)
            self._deferred.add(caller, call)
        elif isinstance(call, QUERIES) and self._deferred.awaits_join(call, now_ms):
            self._deferred.add(caller, call)
        else:
            self._entry_handlers[type(call)](caller, call, now_ms)

    def _for_current_schedule(self, call: Call) -> Call:
        """Redirect a call that starts or stops a periodic task by an earlier name, which has no runs of its own."""
        if not isinstance(call, StartTask | StopTask | Enqueue) or (isinstance(call, Enqueue) and call.is_extra):
            return call
        members = self._member_list
        name = members.renames.current_name(call.task)
        return replace(call, task=name) if name != call.task and members.specs[name].is_periodic else call

    def foresee_refusal(self, call: Enqueue) -> Refused | None:
        """Return the refusal that an enqueue call would get now, if it is certain. Any thread may call this method."""
        refused = self._handlers.enqueues.foresee_refusal(call)
        return None if refused is None or self._deferred.must_defer(call) else refused

    def _route_to_owner(self, caller: Caller, call: Call, now_ms: int) -> None:
        self._routing.route(caller, call, now_ms, to_owner=True)

    def _route_id_check(self, caller: Caller, call: AreIdsUnused, now_ms: int) -> None:
        if self._member_list.lacking(Feature.UNUSED_IDS):  # That member could not decode the call.
            self._replies.send(caller, ActionResult(False))
        else:
            self._route_to_owner(caller, call, now_ms)

    def _route_mail(self, caller: Caller, call: SendMail | ReadMail | TendChildren, now_ms: int) -> None:
        refused = self._handlers.mail.refusal_before_upgrade()  # That member could not decode the call.
        if refused is None and type(caller) is tuple and isinstance(call, SendMail):
            refused = self._handlers.mail.check_client(call)
        if refused is not None:
            self._replies.send(caller, refused)
        else:
            self._routing.route(caller, call, now_ms, to_owner=is_for_owner(call))

    def handle_peer_request(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Answer a call that another member has forwarded to this node. The call is never forwarded a second time."""
        if self._intake.waiting:
            self._intake.take(now_ms)
        if type(message.call) not in _FAST_PATH_CALLS:
            self._effects.pending_work.cluster = True
        if isinstance(message.call, CLUSTER_QUERIES):
            self._handlers.cluster.answer_member(sender, message, now_ms)
        elif isinstance(message.call, ListOverrides):
            self._handlers.overrides.answer_member(sender, message.ref, message.call, now_ms)
        elif isinstance(message.call, AskHistory):
            self._handlers.history.ask(PeerCaller(sender, message.ref), message.call, now_ms)
        else:
            self._local.handle_forwarded(PeerCaller(sender, message.ref), message.call, now_ms)

    def handle_peer_response(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> None:
        """Handle a member's answer to a call that this node has forwarded, or to a query of all members."""
        if not self._routing.handle_response(sender, message, now_ms):
            self._handlers.cluster.gather.handle_response(sender, message, now_ms)
            self._effects.pending_work.cluster = True

    def abandon(self, caller: Caller) -> None:
        """Cancel the pending calls of a caller that no longer waits for answers.

        Enqueue calls that were postponed until the node is ready are not cancelled.
        """
        self._deferred.abandon(caller)
        self._waiters.remove(caller)
        self._watches.remove(caller)
        self._routing.abandon(caller)
        self._handlers.mail.abandon(caller)
        self._handlers.cluster.gather.abandon_lookups(caller)
        self._replies.forget_caller(caller)

    def resume_deferred(self, now_ms: int) -> None:
        """Process the calls that were postponed while this node was not ready.

        Call this method when the node has become ready or starts to shut down.
        """
        for caller, call in self._deferred.take():
            self.handle_call(caller, call, now_ms)

    def reroute(self, caller: Caller, job: JobId, cancel: bool, now_ms: int) -> None:
        """Redirect a waiting call to the new primary of `job`, after the job has moved to another node.

        The caller waits for the job's cancellation if `cancel` is true, and otherwise for the job's result.
        """
        if isinstance(caller, PeerCaller):
            self._effects.reply(caller, Refused(Refusal.NOT_PRIMARY, f"{job:032x}"))
        else:
            self._handlers.jobs.route(caller, CancelJob(job, is_resent=True) if cancel else AwaitResult(job), now_ms)

    def tick(self, now_ms: int) -> None:
        """Time out the enqueue calls that wait for replication, and continue job listings and restores."""
        if self._deferred.end_wait_for_join(now_ms):
            self.resume_deferred(now_ms)
        self._handlers.cluster.pages.tick(now_ms)
        self._replies.tick(now_ms)
        self._exports.tick(now_ms)
        self._handlers.restores.tick(now_ms)

    def deadline_ms(self) -> int | None:
        others: list[int | None] = [*self._replies.deadlines_ms(), self._deferred.deadline_ms()]
        delayed = self._shards.delayed
        if self._exports.by_id or (delayed is not None and delayed.shard.restores.indexed):
            others += [self._exports.deadline_ms(), self._handlers.restores.deadline_ms()]
        return earliest(
            self._routing.deadline_ms(),
            self._handlers.cluster.gather.deadline_ms(),
            self._handlers.cluster.pages.deadline_ms(),
            *others,
        )

    @property
    def owes_answers(self) -> bool:
        """Whether this node has not yet answered a call that changes data, such as an enqueue call."""
        return self._replies.has_pending or bool(self._deferred.waiting) or self._routing.has_pending_changes

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Clean up after a member has left the cluster or died.

        Drop the calls that the member sent to this node, and stop waiting for answers from the member.
        """
        self._replies.forget_member(incarnation)
        self._waiters.forget_member(incarnation)
        self._watches.forget_member(incarnation)
        self._routing.handle_member_removed(incarnation, now_ms)

    def reset_after_rejoin(self, now_ms: int) -> None:
        """Recover the pending calls after this node was declared dead and has rejoined the cluster.

        Calls that this node had forwarded to other members are sent again. Cluster-wide queries are completed with the
        answers that have arrived so far.
        """
        self._routing.reset_after_rejoin(now_ms)
        self._handlers.cluster.gather.reset_after_rejoin()
