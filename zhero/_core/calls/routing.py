"""Forwarding of API calls to the member that can answer them.

A call about the delayed shard goes to the owner. A call about a job goes to all members, because no index records which
member is the job's primary. The primary answers the call, and the other members reply "unknown job". If the responsible
member dies or hands its shard off, the call is sent again with a new request id.

A checkpoint, and a wait for a result in a large cluster, first go only to the likely primary (`likely_primaries.py`).

If no member answers for the job, the call is repeated until `absence.py` decides that the job does not exist.

Each waiting caller has one pending request.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable
from dataclasses import field, replace
from itertools import count

from zhero._model.rules.merged_enqueues import columns_for, not_accepted, own_carried, results_fit, shorten_delay
from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.exports import StageRestore
from zhero._model.schema.ids import JobId, new_call_id, parse_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.payloads import carried_size, params_bytes
from zhero._model.schema.requests import (
    IN_DOUBT,
    AbandonRequest,
    ActionResult,
    Answer,
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    DiscardFailedJob,
    Enqueue,
    EnqueueResults,
    PeerRequest,
    PeerResponse,
    ReadMail,
    Refusal,
    Refused,
    SaveCheckpoint,
    SendMail,
    TendChildren,
)
from zhero._system.lazy_dataclass import dataclass

from ..dispatch.worker.assignments import Assignments
from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..failover.placement import Placement
from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from .absence import RETRY_MS, UNSURE_MS, Absence, Lookup, Verdict
from .admission import CLOCK_ERROR_MS
from .flows import has_at_most_once_job
from .likely_primaries import LikelyPrimaries

FIRST_REF = 1 << 48
"""The first request id for forwarded calls. Lower ids are used by the cluster-wide queries in `gather.py`."""
CANCELLED_MAX_COUNT = 256
"""How many of its latest cancellations a node remembers for `Enqueue.cancelled`."""
CANCELLED_RECENT_MS = 5_000
"""How long before a call a cancellation counts as recent. For an older one, the clocks show the order."""
_TRY_ELSEWHERE = (Refusal.UNKNOWN_JOB, Refusal.NOT_PRIMARY, Refusal.LEAVING)
"""The refusal reasons after which a forwarded call is sent again, because another member may accept the call.

`LEAVING` is included because an owner that is shutting down will soon be replaced.
"""


@dataclass(slots=True)
class _PendingRequest:
    """A call that this node has forwarded to other members, and that has no answer yet.

    Attributes:
        awaiting: The members that have not answered yet.
        lookup: The rounds in which all members were asked for the job, or None before the first one.
        retry_at_ms: When to send the call again if there is no answer by then.
        unsure_since_ms: When this node began to suspect that the requested job is moving to a new primary, or None.
        may_run: True if a member received the call and never answered. That member might have executed the call.
        unreachable: The members that never answered and may still be running, for example behind a partition.
        is_direct: Whether the call was last sent only to the likely primaries of its job.
    """

    caller: Caller
    call: Call
    to_owner: bool
    since_ms: int
    awaiting: list[Incarnation] = field(default_factory=list[Incarnation])
    lookup: Lookup | None = None
    retry_at_ms: int | None = None
    unsure_since_ms: int | None = None
    may_run: bool = False
    unreachable: list[Incarnation] = field(default_factory=list[Incarnation])
    is_direct: bool = False

    def correct_refusal(self, answer: Answer) -> Answer:
        """Return the answer to send to the caller, replacing a refusal that might be untrue.

        An enqueue call may have been sent earlier to a member that never answered. That member might have stored the
        jobs. In this case, a refusal becomes `NOT_ACCEPTED`, which means that the jobs may or may not run. Any other
        answer is returned unchanged.
        """
        if self.may_run and isinstance(self.call, ChangeSchedule) and isinstance(answer, Refused):
            return _as_uncertain(answer, self.call.row)
        if not self.may_run or not isinstance(self.call, Enqueue):
            return answer
        jobs = self.call.jobs
        if isinstance(answer, EnqueueResults):
            refusals = [(index, _as_uncertain(refused, jobs[index][0])) for index, refused in answer.refusals]
            return replace(answer, refusals=refusals)
        return _as_uncertain(answer, jobs[0][0]) if isinstance(answer, Refused) else answer


def _as_uncertain(refused: Refused, job: JobId) -> Refused:
    if refused.reason is Refusal.ALREADY_QUEUED and parse_job_id(refused.detail) is None:
        return refused  # A periodic task has only one schedule, no matter which owner created it.
    return not_accepted(job)


@dataclasses.dataclass(eq=False, repr=False)
class Routing:
    """Forwards each API call to the member that can answer it: the job's primary, or the owner.

    Args:
        try_locally: Handles a call on this node if possible, and returns whether the call was handled.
        has_job: Returns whether this node stores a job, even if the job's primary is not decided yet.
        reply: Sends an answer to a caller.
    """

    _member_list: MemberList
    _assignments: Assignments
    _ownership: Ownership
    _placement: Placement
    _limits: Limits
    _effects: EffectBuffer
    _absence: Absence
    _likely: LikelyPrimaries
    _try_locally: Callable[[Caller, Call, bool, int], bool]
    _has_job: Callable[[JobId], bool]
    _reply: Callable[[Caller, Answer], None]

    def __post_init__(self) -> None:
        self._ref = FIRST_REF
        self._call_numbers = count()  # Several calls can share a millisecond.
        self._requests: dict[int, _PendingRequest] = {}
        # Thousands of callers can wait for results, so no step of the engine may examine all requests.
        self._timed: dict[int, _PendingRequest] = {}  # those that `process_pending` must examine
        self._refs_by_caller: dict[Caller, list[int]] = {}
        self._local_attempt: _PendingRequest | None = None
        self._cancelled: deque[tuple[int, JobId]] = deque(maxlen=CANCELLED_MAX_COUNT)  # with the wall clock time

    def route(self, caller: Caller, call: Call, now_ms: int, *, to_owner: bool) -> None:
        """Handle the call on this node if possible, and otherwise forward the call to another member.

        If `to_owner` is true, the call goes to the owner. Otherwise it goes to the primary of the job that the call
        names.
        """
        if not isinstance(caller, int):  # A client may repeat a request.
            self.abandon(caller)
        if type(call) is Enqueue and call.keyed and not call.call_id:
            node, number = self._member_list.local.incarnation.node, (now_ms << 32) + next(self._call_numbers)
            call = replace(call, call_id=call.called_at_ms or new_call_id(node, number))
        self._send(_PendingRequest(caller, call, to_owner, now_ms), now_ms)

    def _send(self, request: _PendingRequest, now_ms: int) -> None:
        request.retry_at_ms, call = None, request.call
        # A repeated enqueue keeps its original due time.
        if isinstance(call, Enqueue) and call.delay_ms and now_ms > request.since_ms:
            call = shorten_delay(call, now_ms - request.since_ms)
        if isinstance(call, Enqueue | CancelJob) and request.may_run:
            call = replace(call, is_resent=True)
        if isinstance(call, Enqueue) and call.keyed and (request.may_run or call.called_at_ms or call.first_sent_at_ms):
            call = self._with_earlier_cancellations(call, request.since_ms)
        is_held = bool(request.unreachable) and self._could_run_twice(request)
        self._local_attempt = request
        answered = not is_held and self._try_locally(request.caller, call, request.to_owner, now_ms)
        self._local_attempt = None
        if answered:
            return
        if type(call) is Enqueue and own_carried(call) and (problem := self._member_list.lacking(Feature.COLUMNS)):
            # Such a member has joined since the calls were merged. The callers then submit their jobs one by one.
            self._reply(request.caller, request.correct_refusal(Refused(Refusal.NOT_UPGRADED, problem)))
            return
        self._ref += 1
        likely = [] if request.is_direct else self._likely_primaries(request)
        request.is_direct = bool(likely)
        self._requests[self._ref] = request
        self._refs_by_caller.setdefault(request.caller, []).append(self._ref)
        if request.to_owner or request.is_direct:
            self._timed[self._ref] = request
        if request.to_owner:
            request.awaiting = [] if is_held else self._remote_owner()
        elif likely:
            request.awaiting = likely
        else:
            request.awaiting = [member.incarnation for member in self._member_list.others]
            request.lookup = request.lookup or Lookup()
            self._absence.begin_round(request.lookup, call, now_ms)
        for incarnation in request.awaiting:
            self._effects.send_reliable(incarnation, PeerRequest(self._ref, call), _estimate_call_bytes(call))
        if not request.awaiting:
            self._retry_or_refuse(self._ref, request, now_ms)

    def _with_earlier_cancellations(self, call: Enqueue, since_ms: int) -> Enqueue:
        """Add what the owner needs to tell whether a cancelled job came from this call or from an earlier one."""
        at_ms = call.called_at_ms or call.first_sent_at_ms or self._member_list.time.wall_ms(since_ms)
        # A failover makes a job's end appear later by the latency of a message, so the time alone is not enough.
        jobs = [job for ended_ms, job in self._cancelled if -CLOCK_ERROR_MS <= at_ms - ended_ms <= CANCELLED_RECENT_MS]
        return replace(call, first_sent_at_ms=0 if call.called_at_ms else at_ms, cancelled=jobs)

    def _could_run_twice(self, request: _PendingRequest) -> bool:
        """Return whether resending the call could give an at-most-once job to two owners, which would both start it."""
        call, owner = request.call, self._ownership.owner
        if not isinstance(call, Enqueue) or not has_at_most_once_job(call, self._member_list.specs):
            return False
        # Resending is safe if the owner is the same process that received the call, because it recognizes the ids.
        return any(owner is None or not earlier.is_same_process(owner) for earlier in request.unreachable)

    def _give_up_on(self, request: _PendingRequest, incarnation: Incarnation) -> None:
        """Stop waiting for a member's answer, although the member may have received the call."""
        request.awaiting.remove(incarnation)
        request.may_run = True
        member = self._member_list.get(incarnation)
        # A blocked owner asks all members about its shard before it starts another job.
        if not (self._member_list.has_stopped_for_certain(incarnation) or (member is not None and member.is_lagging)):
            request.unreachable.append(incarnation)

    def _likely_primaries(self, request: _PendingRequest) -> list[Incarnation]:
        """Return the members that probably answer for the job of a call, or none if all members must be asked."""
        call = request.call
        if type(call) is AwaitResult and request.lookup is None:
            return self._likely.guess(call.job)
        if not isinstance(call, SaveCheckpoint | ReadMail) or self._effects.pending_work.cluster:
            return []
        shard_id = self._assignments.shard_of(call.job)
        member = None if shard_id is None else self._member_list.get(shard_id.primary)
        return [] if member is None or member is self._member_list.local or member.is_lagging else [member.incarnation]

    def _remote_owner(self) -> list[Incarnation]:
        """Return the owner if it is another member, and otherwise an empty list."""
        owner = self._ownership.owner
        member = None if owner is None else self._member_list.get(owner)
        # This node may still count as the owner while it hands the shard off. Another owner follows soon.
        if member is None or member is self._member_list.local:
            return []
        return [member.incarnation]

    def correct_refusal(self, caller: Caller, answer: Answer) -> Answer:
        """Return the answer to send to `caller`, replacing a local refusal that might be untrue.

        This node may have forwarded the same enqueue call earlier, to a member that never answered. That member might
        have stored the jobs. In this case, a refusal becomes `NOT_ACCEPTED`, which means that the jobs may or may not
        run.
        """
        request = self._local_attempt
        return answer if request is None or request.caller != caller else request.correct_refusal(answer)

    def handle_response(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> bool:
        """Handle a member's answer to a call that this node forwarded.

        Return False, and do nothing, if the request id does not belong to a forwarded call.
        """
        if message.ref < FIRST_REF:
            return False
        request = self._requests.get(message.ref)
        answer = message.answer
        if request is None or sender not in request.awaiting:
            return True
        if isinstance(answer, EnqueueResults) and not results_fit(request.call, answer):
            return True  # The call times out, so its callers learn that the outcome is unknown.
        if not isinstance(answer, Refused) or answer.reason not in _TRY_ELSEWHERE:
            self._remove(message.ref)
            if type(request.call) is AwaitResult:
                self._likely.record(request.call.job, sender)
            elif isinstance(request.call, CancelJob | DiscardFailedJob) and answer == ActionResult(True):
                self._cancelled.append((self._member_list.time.wall_ms(now_ms), request.call.job))
            self._reply(request.caller, request.correct_refusal(answer))
            for incarnation in request.awaiting:
                if incarnation != sender:
                    self._effects.send_reliable(incarnation, AbandonRequest(message.ref))
            return True
        request.awaiting.remove(sender)
        if request.lookup is not None:
            request.lookup.add_refusal(answer)
        if answer.reason is Refusal.NOT_PRIMARY:  # The member has the job, but its primary is not decided yet.
            self._mark_unsure(message.ref, now_ms, now_ms)
        elif request.unsure_since_ms is not None:
            self._mark_unsure(message.ref, request.unsure_since_ms, now_ms)
        if not request.awaiting:
            self._retry_or_refuse(message.ref, request, now_ms)
        return True

    def _mark_unsure(self, ref: int, since_ms: int, now_ms: int) -> None:
        """Record that the requested job may be moving to a new primary. Schedule a retry of an idempotent call."""
        request = self._requests[ref]
        request.unsure_since_ms = since_ms
        # The job may now be on a member that has already answered "unknown job". A call that waits for a result or
        # saves a checkpoint is safe to repeat, so it is sent again without waiting for slow members. Other calls are
        # not repeated yet, because the second answer would reflect the effect of the first call.
        if isinstance(request.call, AwaitResult | SaveCheckpoint | ReadMail) and now_ms - since_ms < UNSURE_MS:
            self._retry_at(ref, now_ms + RETRY_MS)

    def _retry_or_refuse(self, ref: int, request: _PendingRequest, now_ms: int) -> None:
        """Handle a request that no member could answer: schedule a retry, or refuse it."""
        if request.is_direct:  # The job may have moved, so ask all members.
            self._retry_at(ref, now_ms if type(request.call) is AwaitResult else now_ms + RETRY_MS)
            return
        if request.lookup is not None:
            self._end_round(ref, request, request.lookup, now_ms)
        elif now_ms - request.since_ms < self._limits.accept_timeout_ms:
            self._retry_at(ref, now_ms + RETRY_MS)
        else:
            problem = "the owner of the delayed queue is unknown or does not respond"
            refused = IN_DOUBT if self._could_run_twice(request) else Refused(Refusal.NOT_ACCEPTED, problem)
            self._remove(ref)
            self._reply(request.caller, refused)

    def _end_round(self, ref: int, request: _PendingRequest, lookup: Lookup, now_ms: int) -> None:
        """Repeat or refuse a call about a job, after no member has answered for the job."""
        job = JobId(getattr(request.call, "job", 0))
        lookup.is_incomplete |= self._has_job(job)
        verdict = self._absence.judge(lookup, request.call, now_ms)
        if verdict is Verdict.UNSURE:
            if request.unsure_since_ms is None:
                request.unsure_since_ms = now_ms
            # If all nodes stop, the missing shard does not return, and the call would only delay the shutdown.
            may_return = self._member_list.shutdown.stage is Stage.RUNNING or self._placement.is_moving(job)
            if may_return or now_ms - request.unsure_since_ms < UNSURE_MS:
                self._retry_at(ref, now_ms + RETRY_MS)
                return
        self._remove(ref)
        if verdict is Verdict.CONFIRM:
            self._send(request, now_ms)
        elif verdict is not Verdict.ABSENT or not isinstance(request.call, CancelJob):
            self._reply(request.caller, lookup.refusal(verdict, f"{job:032x}"))
        else:
            # A job with a short `result_ttl` leaves no outcome that shows whether an earlier attempt has cancelled it.
            is_in_doubt = request.call.if_waiting and (request.call.is_resent or request.may_run)
            self._reply(request.caller, ActionResult(False, is_unknown_job=True, is_in_doubt=is_in_doubt))

    def abandon(self, caller: Caller) -> None:
        """Drop the pending requests of a caller that no longer waits."""
        for ref in [*self._refs_by_caller.get(caller, ())]:
            self._forget(ref)

    def _retry_at(self, ref: int, at_ms: int) -> None:
        request = self._timed[ref] = self._requests[ref]
        request.retry_at_ms = at_ms

    def _remove(self, ref: int) -> _PendingRequest:
        request = self._requests.pop(ref)
        self._timed.pop(ref, None)
        (refs := self._refs_by_caller[request.caller]).remove(ref)
        if not refs:
            del self._refs_by_caller[request.caller]
        return request

    def _forget(self, ref: int) -> _PendingRequest:
        """Remove a forwarded request and return it.

        If the request waits for a job's result, also notify the other members that they can drop the request.
        """
        request = self._remove(ref)
        if isinstance(request.call, AwaitResult | ReadMail):
            for incarnation in request.awaiting:
                self._effects.send_reliable(incarnation, AbandonRequest(ref))
        return request

    # --- membership changes -------------------------------------------------------------------------------------------

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Stop waiting for a departed member's answers, and drop the requests that it made."""
        self._absence.handle_member_removed(incarnation, now_ms)
        for ref, request in list(self._requests.items()):
            if isinstance(request.caller, PeerCaller) and request.caller.incarnation == incarnation:
                self._remove(ref)
            elif incarnation in request.awaiting:
                self._give_up_on(request, incarnation)
                self._mark_unsure(ref, now_ms, now_ms)
                if not request.awaiting:
                    self._retry_or_refuse(ref, request, now_ms)

    @property
    def has_pending_changes(self) -> bool:
        """Whether a forwarded call that modifies data, such as an enqueue call, is still unanswered.

        The node must not leave the cluster while this property is true.
        """
        # The courier's parcels move with their shard.
        calls = (it.call for it in self._requests.values() if not (isinstance(it.caller, int) and it.caller < 0))
        return any(not isinstance(call, AwaitResult | ReadMail | AreIdsUnused) for call in calls)

    def resend_to_new_owner(self, now_ms: int) -> None:
        """Send the unanswered calls about the delayed shard to the new owner."""
        self._absence.handle_change()
        for ref, request in list(self._requests.items()):
            asked = self._member_list.get(request.awaiting[0]) if request.awaiting else None
            # A responsive previous owner will still answer, so its requests are not repeated.
            if request.to_owner and (asked is None or asked.is_lagging):
                self._remove(ref)
                for incarnation in list(request.awaiting):
                    self._give_up_on(request, incarnation)
                self._send(request, now_ms)

    def reset_after_rejoin(self, now_ms: int) -> None:
        """Schedule all forwarded calls to be sent again, after this node has rejoined the cluster."""
        self._absence.handle_member_added(now_ms)
        # Rejoining resets this node's connections, so the answers to the earlier requests will never arrive.
        for ref, request in self._requests.items():
            for incarnation in list(request.awaiting):
                self._give_up_on(request, incarnation)
            request.unsure_since_ms = now_ms
            self._retry_at(ref, now_ms + RETRY_MS)

    # --- time -----------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> None:
        """Resend the forwarded calls whose retry is due. Fail the calls that the owner did not answer in time."""
        for ref, request in sorted(self._timed.items()):
            if request.retry_at_ms is not None and now_ms >= request.retry_at_ms:
                if self._awaits_primary(request):
                    request.retry_at_ms = None
                    if not (request.to_owner or request.is_direct):
                        del self._timed[ref]
                    continue
                self._send(self._forget(ref), now_ms)
            elif request.is_direct and type(request.call) is AwaitResult and not self._awaits_primary(request):
                self._send(self._forget(ref), now_ms)  # The guess may be wrong, and the member cannot report that.
            elif (
                request.to_owner
                and request.retry_at_ms is None
                and now_ms - request.since_ms >= self._limits.accept_timeout_ms
            ):
                request.awaiting.clear()
                self._retry_or_refuse(ref, request, now_ms)

    def _awaits_primary(self, request: _PendingRequest) -> bool:
        """Return whether the job's primary has probably received the request and will answer when the job finishes."""
        # A member that does not have the job refuses at once. So a responsive member that has not answered is assumed
        # to be the primary.
        members = (self._member_list.get(incarnation) for incarnation in request.awaiting)
        return any(
            member is not None and not member.is_lagging and member.state is MemberState.ALIVE for member in members
        )

    def deadline_ms(self) -> int | None:
        earliest_ms: int | None = None
        for request in self._timed.values():
            at_ms = request.retry_at_ms
            if at_ms is None and request.to_owner:
                at_ms = request.since_ms + self._limits.accept_timeout_ms
            if at_ms is not None and (earliest_ms is None or at_ms < earliest_ms):
                earliest_ms = at_ms
        return earliest_ms


def _estimate_call_bytes(call: Call) -> int:
    if isinstance(call, Enqueue):
        columns_bytes = 0 if (columns := columns_for(call)) is None else columns.max_bytes()
        return 150 + carried_size(call.carried) + columns_bytes + params_bytes(call.jobs) + 25 * len(call.jobs)
    if isinstance(call, ChangeSchedule):
        return 150 + len(call.name) + len(call.request)
    if isinstance(call, SendMail):
        return sum([letter.size for letter in call.letters]) + (
            64 if call.start is None else _estimate_call_bytes(call.start)
        )
    if isinstance(call, TendChildren | AreIdsUnused):
        return 64 + 40 * len(call.children if isinstance(call, TendChildren) else call.jobs)
    if isinstance(call, SaveCheckpoint):
        return 64 + len(call.state)
    return 150 + len(call.part) if isinstance(call, StageRestore) else 64
