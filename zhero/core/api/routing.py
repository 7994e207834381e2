"""Calls that another member has to answer: it owns the delayed queue, or is home of the job.

What is about the queue goes to its owner; what is about a job goes to everybody, for nobody keeps a table of homes, and
all but its home say that they do not know it. Where the one that is to answer dies, or hands on what was asked for, the
question is put again, under a new number, to whoever has taken over; what was to run later is then due after what is
left of its span. That a job is unknown is believed at once if nobody has come or gone lately. Else its home may be
changing, or not be known here yet: only what has been said for `PATIENCE_MS`, or for `NEWS_MS`, counts. What was said
before that is too old; and whoever waits for a result does not wait meanwhile for a member that is late: the question
is put again.

An owner that was asked to take jobs, and has not answered, may have taken them, or may do so when it wakes. So if the
next one refuses them, that is no refusal: whoever asked hears `NOT_ACCEPTED`, for they may run.

State: number of the question -> who asked it, what, and of whom. Bound: one per caller that waits.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field, replace

from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.roster import Roster
from ..schema.effects import Asker, Outbox, Peer
from ..schema.requests import (
    Answer,
    Answered,
    Ask,
    AwaitResult,
    Call,
    Cancel,
    Did,
    Enqueue,
    GiveUp,
    Refusal,
    Refused,
    Save,
)
from ..schema.values import JobId, Life, Standing, job_from_text, size_of

PATIENCE_MS = 6_000
AGAIN_MS = 250
NEWS_MS = 1_000
"""After some members have come others may be on their way here for so long, and have jobs."""
FIRST_REF = 1 << 48
"""Numbers from here on are not those of `gather.py`."""
_TRY_ELSEWHERE = (Refusal.UNKNOWN_JOB, Refusal.NOT_HOME, Refusal.LEAVING)
"""Refusals that concern the member, not the request. An owner that is stopping will soon have a successor."""


@dataclass(slots=True)
class _Errand:
    """What is asked, and for whom.

    Attributes:
        open: who has still to answer.
        put_at_ms: when these were asked.
        again_at_ms: when it is put again, if nobody has.
        may_run: an owner was asked that has not answered.
    """

    asker: Asker
    call: Call
    to_owner: bool
    since_ms: int
    open: list[Life] = field(default_factory=list[Life])
    put_at_ms: int = 0
    again_at_ms: int | None = None
    doubt_since_ms: int | None = None
    may_run: bool = False

    def honest(self, answer: Answer) -> Answer:
        """That answer, in the light of who else was asked."""
        if not self.may_run or not isinstance(self.call, Enqueue) or not isinstance(answer, Refused):
            return answer
        if answer.why is Refusal.ALREADY_QUEUED and job_from_text(answer.detail) is None:
            return answer  # a periodic task has one schedule, whoever made it
        return Refused(Refusal.NOT_ACCEPTED, f"{self.call.jobs[0][0]:032x}")


class Routing:
    """Has calls answered by others.

    Args:
        owner: who owns the delayed queue; None: not known.
        here: answers a call here if that can be done; False: it can't.
        is_here: whether this node has that job, though it may not know yet whose it is.
        answer: tells whoever asked.
    """

    def __init__(
        self,
        roster: Roster,
        limits: Limits,
        outbox: Outbox,
        owner: Callable[[], Life | None],
        here: Callable[[Asker, Call, bool, int], bool],
        is_here: Callable[[JobId], bool],
        answer: Callable[[Asker, Answer], None],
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

    def ask(self, asker: Asker, call: Call, now_ms: int, *, to_owner: bool) -> None:
        """Have it answered: by the owner, or by whoever is home of the job."""
        if not isinstance(asker, int):  # a client may repeat itself
            self.give_up(asker)
        self._put(_Errand(asker, call, to_owner, now_ms), now_ms)

    def _put(self, errand: _Errand, now_ms: int) -> None:
        errand.put_at_ms, errand.again_at_ms = now_ms, None
        call = errand.call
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
            # This node may be said to be the owner while it hands the queue over: then it is soon another.
            is_other = owner is not None and owner in self._roster and owner != self._roster.mine.life
            errand.open = [owner] if owner is not None and is_other else []
        else:
            knows = [row for row in self._roster.others if row.protocol != 0 or not isinstance(call, Save)]
            errand.open = [row.life for row in knows]
        for life in errand.open:
            self._outbox.post(life, Ask(self._ref, call), _about_bytes(call))
        if not errand.open:
            self._not_known(self._ref, errand, now_ms)

    def honest(self, asker: Asker, answer: Answer) -> Answer:
        """What this node itself says now to a call that others were asked before."""
        errand = self._trying_here
        return answer if errand is None or errand.asker != asker else errand.honest(answer)

    def on_answered(self, sender: Life, message: Answered, now_ms: int) -> bool:
        """Returns: whether that was an answer to a question of here."""
        if message.ref < FIRST_REF:
            return False
        errand = self._errands.get(message.ref)
        if errand is None or sender not in errand.open:
            return True
        answer = message.answer
        if not isinstance(answer, Refused) or answer.why not in _TRY_ELSEWHERE:
            del self._errands[message.ref]
            self._answer(errand.asker, errand.honest(answer))
            for life in errand.open:
                if life != sender:
                    self._outbox.post(life, GiveUp(message.ref))
            return True
        errand.open.remove(sender)
        if answer.why is Refusal.NOT_HOME:  # somebody has it, and does not know yet whose it is
            self._doubt(errand, now_ms, now_ms)
        elif errand.doubt_since_ms is not None:
            self._doubt(errand, errand.doubt_since_ms, now_ms)
        if not errand.open:
            self._not_known(message.ref, errand, now_ms)
        return True

    def _doubt(self, errand: _Errand, since_ms: int, now_ms: int) -> None:
        """What it asks for may have another home since then, which may have said that it does not know it.

        A result may be asked for twice. What changes a job may not: the second answer would be about the first.
        """
        errand.doubt_since_ms = since_ms
        if isinstance(errand.call, AwaitResult | Save) and now_ms - since_ms < PATIENCE_MS:
            errand.again_at_ms = now_ms + AGAIN_MS

    def _not_known(self, ref: int, errand: _Errand, now_ms: int) -> None:
        """Nobody has it: say so, or ask again."""
        if errand.to_owner:
            if now_ms - errand.since_ms < self._limits.accept_timeout_ms:
                errand.again_at_ms = now_ms + AGAIN_MS
                return
            refused = Refused(Refusal.NOT_ACCEPTED, "the owner of the delayed queue is not known, or does not answer")
        else:
            lately = self._gone_at_ms is not None and now_ms - self._gone_at_ms < PATIENCE_MS
            if errand.doubt_since_ms is None and lately:
                errand.doubt_since_ms = now_ms
            news = self._came_at_ms is not None and errand.put_at_ms - self._came_at_ms < NEWS_MS
            doubted = errand.doubt_since_ms is not None and errand.put_at_ms - errand.doubt_since_ms < PATIENCE_MS
            job = JobId(getattr(errand.call, "job", 0))
            if doubted or (news and isinstance(errand.call, AwaitResult)) or self._is_here(job):
                errand.again_at_ms = now_ms + AGAIN_MS
                return
            if isinstance(errand.call, Cancel):
                self._errands.pop(ref, None)
                self._answer(errand.asker, Did(False))
                return
            refused = Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")
        self._errands.pop(ref, None)
        self._answer(errand.asker, refused)

    def give_up(self, asker: Asker) -> None:
        """Whoever asked waits no more."""
        for ref in [ref for ref, it in self._errands.items() if it.asker == asker]:
            self._forget(ref)

    def _forget(self, ref: int) -> _Errand:
        """Nobody waits for an answer under that number any more."""
        errand = self._errands.pop(ref)
        if isinstance(errand.call, AwaitResult):
            for life in errand.open:
                self._outbox.post(life, GiveUp(ref))
        return errand

    # --- lives ----------------------------------------------------------------------------------------------------

    def on_arrived(self, now_ms: int) -> None:
        """A member has come, or this node has met others: there may be more than it knows."""
        self._came_at_ms = now_ms

    def on_gone(self, life: Life, now_ms: int) -> None:
        """It answers nothing any more, and its own questions matter to nobody."""
        self._gone_at_ms = now_ms
        for ref, errand in list(self._errands.items()):
            if isinstance(errand.asker, Peer) and errand.asker.life == life:
                del self._errands[ref]
            elif life in errand.open:
                errand.open.remove(life)
                self._doubt(errand, now_ms, now_ms)
                errand.may_run = True
                if not errand.open:
                    self._not_known(ref, errand, now_ms)

    @property
    def is_changing(self) -> bool:
        """Whether anything is asked that is to change something; who asks must not be left without an answer."""
        return any(not isinstance(errand.call, AwaitResult) for errand in self._errands.values())

    def doubt(self, now_ms: int) -> None:
        """Somebody who was here may come back: that a job is not known now may change."""
        self._gone_at_ms = now_ms

    def ask_owner_again(self, now_ms: int) -> None:
        """There is another owner: what was asked of the last one is put to it."""
        for ref, errand in list(self._errands.items()):
            asked = self._roster.get(errand.open[0]) if errand.open else None
            if errand.to_owner and (asked is None or asked.lagging):  # else that one says what has become of it
                del self._errands[ref]
                errand.may_run = errand.may_run or bool(errand.open)
                self._put(errand, now_ms)

    def be_reborn(self, now_ms: int) -> None:
        """All links begin anew."""
        self._gone_at_ms = now_ms
        for errand in self._errands.values():
            errand.may_run = errand.may_run or bool(errand.open)
            errand.open.clear()
            errand.doubt_since_ms = now_ms
            errand.again_at_ms = now_ms + AGAIN_MS

    # --- time -----------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> None:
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
        """Whether somebody still has to answer who would have if it were not its home: it waits for the end, too."""
        rows = (self._roster.get(life) for life in errand.open)
        return any(row is not None and not row.lagging and row.standing is Standing.ALIVE for row in rows)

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
        return 150 + size_of(call.carried) + sum(len(params) + 25 for _, params in call.jobs)
    return 64
