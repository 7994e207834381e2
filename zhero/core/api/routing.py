"""Forwarding of calls to the member that can answer them.

A call about the delayed shard goes to the owner. A call about a job goes to all members, because there is no index of
which primary has which job; all but the primary reply that they do not know it. If the member that should answer dies
or hands its shard off, the call is sent again under a new ref.

"Unknown job" is final at once in a stable cluster. Shortly after a member has joined or left, the job may be moving
between primaries, so the call is repeated for a while.

There is one pending request for each waiting caller.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.roster import Roster
from ..schema.effects import Caller, Outbox, PeerCaller
from ..schema.requests import (
    AbandonRequest,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    Enqueue,
    PeerRequest,
    PeerResponse,
    Refusal,
    Refused,
    SaveCheckpoint,
)
from ..schema.values import Incarnation, JobId, MemberState, carried_size, parse_job_id

PATIENCE_MS = 6_000
"""How long after a member's departure an "unknown job" answer is not trusted."""
AGAIN_MS = 250
NEWS_MS = 1_000
"""How long after a member has joined more members, with more jobs, are expected to join."""
FIRST_REF = 1 << 48
"""The first ref that this module uses. Lower refs belong to `gather.py`."""
_TRY_ELSEWHERE = (Refusal.UNKNOWN_JOB, Refusal.NOT_PRIMARY, Refusal.LEAVING)
"""Refusals that concern the member, not the request. An owner that is stopping will soon have a successor."""


@dataclass(slots=True)
class _Errand:
    """A forwarded call that has no answer yet.

    Attributes:
        awaiting: The members that have not answered yet.
        sent_at_ms: When the call was last sent.
        retry_at_ms: When to send the call again if there is no answer by then.
        unsure_since_ms: Since when the job may have been moving between primaries.
        may_run: An earlier owner received the call and did not answer.
    """

    asker: Caller
    call: Call
    to_owner: bool
    since_ms: int
    open: list[Incarnation] = field(default_factory=list[Incarnation])
    put_at_ms: int = 0
    again_at_ms: int | None = None
    doubt_since_ms: int | None = None
    may_run: bool = False

    def honest(self, answer: Answer) -> Answer:
        """Turn the refusal of an enqueue into `NOT_ACCEPTED` if an earlier owner may have accepted the jobs.

        That owner may have stored the jobs, or may do so when it wakes up, so they can still run.
        """
        if not self.may_run or not isinstance(self.call, Enqueue) or not isinstance(answer, Refused):
            return answer
        if answer.reason is Refusal.ALREADY_QUEUED and parse_job_id(answer.detail) is None:
            return answer  # A periodic task has only one schedule, no matter which owner created it.
        return Refused(Refusal.NOT_ACCEPTED, f"{self.call.jobs[0][0]:032x}")


class Routing:
    """The router that gets each call answered by the owner or by the job's primary.

    Args:
        owner: Returns the owner of the delayed shard, or None if it is unknown.
        try_locally: Handles a call on this node if possible, and returns whether it did.
        has_job: Returns whether this node has a job, even if the job's primary is not decided yet.
        reply: Sends an answer to a caller.
    """

    def __init__(
        self,
        roster: Roster,
        limits: Limits,
        outbox: Outbox,
        owner: Callable[[], Incarnation | None],
        here: Callable[[Caller, Call, bool, int], bool],
        is_here: Callable[[JobId], bool],
        answer: Callable[[Caller, Answer], None],
    ) -> None:
        self._roster = roster
        self._limits = limits
        self._outbox = outbox
        self._owner = owner
        self._here = here
        self._is_here = is_here
        self._answer = answer
        self._ref = FIRST_REF
        self._errands: dict[int, _Errand] = {}
        self._gone_at_ms: int | None = None
        self._came_at_ms: int | None = None
        self._trying_here: _Errand | None = None

    def ask(self, asker: Caller, call: Call, now_ms: int, *, to_owner: bool) -> None:
        """Handle the call locally, or forward it to the owner (`to_owner`) or to the job's primary."""
        if not isinstance(asker, int):  # A client may repeat a request.
            self.give_up(asker)
        self._put(_Errand(asker, call, to_owner, now_ms), now_ms)

    def _put(self, errand: _Errand, now_ms: int) -> None:
        errand.put_at_ms, errand.again_at_ms = now_ms, None
        call = errand.call
        # A repeated enqueue keeps its original due time.
        if isinstance(call, Enqueue) and call.delay_ms and now_ms > errand.since_ms:
            call = replace(call, delay_ms=max(1, call.delay_ms - (now_ms - errand.since_ms)))
        self._trying_here = errand
        answered = self._here(errand.asker, call, errand.to_owner, now_ms)
        self._trying_here = None
        if answered:
            return
        self._ref += 1
        self._errands[self._ref] = errand
        if errand.to_owner:
            owner = self._owner()
            # This node may still count as the owner while it hands the shard off. Another owner follows soon.
            is_other = owner is not None and owner in self._roster and owner != self._roster.mine.life
            errand.open = [owner] if owner is not None and is_other else []
        else:
            knows = [row for row in self._roster.others if row.protocol != 0 or not isinstance(call, SaveCheckpoint)]
            errand.open = [row.life for row in knows]
        for life in errand.open:
            self._outbox.send_reliable(life, PeerRequest(self._ref, call), _about_bytes(call))
        if not errand.open:
            self._not_known(self._ref, errand, now_ms)

    def honest(self, asker: Caller, answer: Answer) -> Answer:
        """Correct a local answer to a call that was forwarded before; see `_PendingRequest.correct_refusal`."""
        errand = self._trying_here
        return answer if errand is None or errand.asker != asker else errand.honest(answer)

    def on_answered(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> bool:
        """Handle a member's answer. Return False if the ref does not belong to this module."""
        if message.ref < FIRST_REF:
            return False
        errand = self._errands.get(message.ref)
        if errand is None or sender not in errand.open:
            return True
        answer = message.answer
        if not isinstance(answer, Refused) or answer.reason not in _TRY_ELSEWHERE:
            del self._errands[message.ref]
            self._answer(errand.asker, errand.honest(answer))
            for life in errand.open:
                if life != sender:
                    self._outbox.send_reliable(life, AbandonRequest(message.ref))
            return True
        errand.open.remove(sender)
        if answer.reason is Refusal.NOT_PRIMARY:  # The member has the job, but its primary is not decided yet.
            self._doubt(errand, now_ms, now_ms)
        elif errand.doubt_since_ms is not None:
            self._doubt(errand, errand.doubt_since_ms, now_ms)
        if not errand.open:
            self._not_known(message.ref, errand, now_ms)
        return True

    def _doubt(self, errand: _Errand, since_ms: int, now_ms: int) -> None:
        """Record that the job may have moved since `since_ms`, possibly to a member that has already denied having it.

        A call for a result or a checkpoint is safe to repeat, so it is sent again without waiting for slow members.
        Other calls are not, because the second answer would reflect the effect of the first call.
        """
        errand.doubt_since_ms = since_ms
        if isinstance(errand.call, AwaitResult | SaveCheckpoint) and now_ms - since_ms < PATIENCE_MS:
            errand.again_at_ms = now_ms + AGAIN_MS

    def _not_known(self, ref: int, errand: _Errand, now_ms: int) -> None:
        """Handle a request that no member could answer: schedule a retry, or refuse it."""
        if errand.to_owner:
            if now_ms - errand.since_ms < self._limits.accept_timeout_ms:
                errand.again_at_ms = now_ms + AGAIN_MS
                return
            refused = Refused(Refusal.NOT_ACCEPTED, "the owner of the delayed queue is unknown or does not respond")
        else:
            lately = self._gone_at_ms is not None and now_ms - self._gone_at_ms < PATIENCE_MS
            if errand.doubt_since_ms is None and lately:
                errand.doubt_since_ms = now_ms
            # Compare with the time of sending: an answer to a request that was sent too early may be outdated.
            news = self._came_at_ms is not None and errand.put_at_ms - self._came_at_ms < NEWS_MS
            doubted = errand.doubt_since_ms is not None and errand.put_at_ms - errand.doubt_since_ms < PATIENCE_MS
            job = JobId(getattr(errand.call, "job", 0))
            if doubted or (news and isinstance(errand.call, AwaitResult)) or self._is_here(job):
                errand.again_at_ms = now_ms + AGAIN_MS
                return
            if isinstance(errand.call, CancelJob):
                self._errands.pop(ref, None)
                self._answer(errand.asker, ActionResult(False))
                return
            refused = Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")
        self._errands.pop(ref, None)
        self._answer(errand.asker, refused)

    def give_up(self, asker: Caller) -> None:
        """Drop the pending requests of a caller that no longer waits."""
        for ref in [ref for ref, it in self._errands.items() if it.asker == asker]:
            self._forget(ref)

    def _forget(self, ref: int) -> _Errand:
        """Remove and return a pending request. If members wait for a result on its behalf, ask them to stop."""
        errand = self._errands.pop(ref)
        if isinstance(errand.call, AwaitResult):
            for life in errand.open:
                self._outbox.send_reliable(life, AbandonRequest(ref))
        return errand

    # --- membership changes -------------------------------------------------------------------------------------------

    def on_arrived(self, now_ms: int) -> None:
        """Record that a member has joined. More members that this node does not know yet may follow."""
        self._came_at_ms = now_ms

    def on_gone(self, life: Incarnation, now_ms: int) -> None:
        """Stop waiting for a departed member's answers, and drop the requests that it made."""
        self._gone_at_ms = now_ms
        for ref, errand in list(self._errands.items()):
            if isinstance(errand.asker, PeerCaller) and errand.asker.incarnation == life:
                del self._errands[ref]
            elif life in errand.open:
                errand.open.remove(life)
                self._doubt(errand, now_ms, now_ms)
                errand.may_run = True
                if not errand.open:
                    self._not_known(ref, errand, now_ms)

    @property
    def is_changing(self) -> bool:
        """Whether any pending request changes state. The node must not leave before such a request is answered."""
        return any(not isinstance(errand.call, AwaitResult) for errand in self._errands.values())

    def doubt(self, now_ms: int) -> None:
        """Retry "unknown job" answers for a while, because a former member may be coming back."""
        self._gone_at_ms = now_ms

    def ask_owner_again(self, now_ms: int) -> None:
        """Send the requests that wait for the previous owner to the new owner."""
        for ref, errand in list(self._errands.items()):
            asked = self._roster.get(errand.open[0]) if errand.open else None
            # A responsive previous owner will still answer, so its requests are not repeated.
            if errand.to_owner and (asked is None or asked.lagging):
                del self._errands[ref]
                errand.may_run = errand.may_run or bool(errand.open)
                self._put(errand, now_ms)

    def be_reborn(self, now_ms: int) -> None:
        """Schedule all pending requests to be sent again, because the links to all members were reset."""
        self._gone_at_ms = now_ms
        for errand in self._errands.values():
            errand.may_run = errand.may_run or bool(errand.open)
            errand.open.clear()
            errand.doubt_since_ms = now_ms
            errand.again_at_ms = now_ms + AGAIN_MS

    # --- time -----------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> None:
        """Repeat the requests whose retry is due, and time out requests to the owner."""
        for ref, errand in list(self._errands.items()):
            if errand.again_at_ms is not None and now_ms >= errand.again_at_ms:
                if self._has_home(errand):
                    errand.again_at_ms = None
                    continue
                self._put(self._forget(ref), now_ms)
            elif (
                errand.to_owner
                and errand.again_at_ms is None
                and now_ms - errand.since_ms >= self._limits.accept_timeout_ms
            ):
                errand.open.clear()
                self._not_known(ref, errand, now_ms)

    def _has_home(self, errand: _Errand) -> bool:
        """Return whether a responsive member has not answered yet, which means that it is the primary.

        Any other member would have refused at once. The primary answers when the job finishes.
        """
        rows = (self._roster.get(life) for life in errand.open)
        return any(row is not None and not row.lagging and row.standing is MemberState.ALIVE for row in rows)

    def deadline_ms(self) -> int | None:
        least: int | None = None
        for errand in self._errands.values():
            at_ms = errand.again_at_ms
            if at_ms is None and errand.to_owner:
                at_ms = errand.since_ms + self._limits.accept_timeout_ms
            if at_ms is not None and (least is None or at_ms < least):
                least = at_ms
        return least


def _about_bytes(call: Call) -> int:
    if isinstance(call, Enqueue):
        return 150 + carried_size(call.carried) + sum(len(params) + 25 for _, params in call.jobs)
    return 64
