"""The handlers of calls that involve every member: listings, counts, statistics, status and pauses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ..dispatch.scheduler import Schedule
from ..failover.owner import Ownership
from ..limits import DURATION_MAX_MS, NAME_MAX_LENGTH, PAUSES_MAX_COUNT, Limits
from ..membership.membership import Membership
from ..membership.roster import Roster
from ..replication.home import Replication
from ..schema.effects import Caller, Outbox
from ..schema.requests import (
    ActionResult,
    Answer,
    Call,
    CountJobs,
    FindJob,
    GetStats,
    GetStatus,
    JobCounts,
    JobList,
    ListJobs,
    PauseJobs,
    PeerRequest,
    PeerResponse,
    Refusal,
    Refused,
    estimate_answer_bytes,
)
from ..schema.validation import is_valid_pause
from ..schema.values import Incarnation
from .gather import Gather
from .inspection import Inspection
from .listing import PartByPart, Parts, in_parts
from .replies import Replies


class ClusterCalls:
    """The handlers of cluster-wide calls.

    Args:
        on_paused: Applies a change of the pauses on this node.
    """

    def __init__(
        self,
        roster: Roster,
        membership: Membership,
        ownership: Ownership,
        replication: Replication,
        schedule: Schedule,
        inspection: Inspection,
        gather: Gather,
        lists: PartByPart,
        replies: Replies,
        limits: Limits,
        outbox: Outbox,
        on_paused: Callable[[int], None],
    ) -> None:
        self._roster = roster
        self._membership = membership
        self._schedule = schedule
        self._inspection = inspection
        self._gather = gather
        self._lists = lists
        self._replies = replies
        self._limits = limits
        self._outbox = outbox
        self._on_paused = on_paused
        self._pausing: dict[Caller, None] = {}  # Callers that wait until all members know of their pause.
        self._own_answers: dict[type[Any], Callable[[Any, int], Answer]] = {
            FindJob: lambda call, now_ms: (
                inspection.find_own(call.key) if call.key else inspection.find(call, schedule.next_round(call.job))
            ),
            CountJobs: lambda call, now_ms: inspection.count(self._planned()),
            GetStats: lambda call, now_ms: inspection.stats(call, now_ms),
            GetStatus: lambda call, now_ms: inspection.status(
                membership.statuses(ownership.owner, replication.degraded(), now_ms),
                schedule.infos(now_ms),
                self._planned(),
                now_ms,
            ),
        }

    def query(self, asker: Caller, call: Call, now_ms: int) -> None:
        """Answer a query with the merged answers of all members."""
        if isinstance(call, ListJobs):
            if not (self._gather.is_listing(asker) or self._lists.is_told(asker)):
                self._list(asker, call, now_ms)
            return
        own = self._own_answer(call, now_ms)
        if self._roster.others:
            self._gather.ask(asker, call, own, now_ms)
        else:
            self._replies.send(asker, own)

    def _list(self, asker: Caller, call: ListJobs, now_ms: int) -> None:
        ref: int | None = None

        def say(part: JobList, more: bool, now_ms: int) -> None:
            nonlocal ref
            if ref is None and not (more or self._roster.others):
                self._answer_all(asker, part, now_ms)
            elif ref is None:
                ref = self._gather.ask(asker, call, part, now_ms, more=more)
            else:
                self._gather.on_answered(self._roster.mine.life, PeerResponse(ref, part, more), now_ms)

        self._lists.tell(self._listed(call), say, now_ms)

    def pause(self, asker: Caller, call: PauseJobs, now_ms: int) -> None:
        """Pause or resume jobs in the whole cluster, and answer once the other members know."""
        pauses = self._roster.pauses
        is_known = call.task in self._roster.specs or any(it.task == call.task for it in pauses.active)
        word = pauses.word(call.task, call.where, call.for_ms, now_ms, lifted=call.is_lifted)
        if not is_known:
            self._replies.send(asker, Refused(Refusal.UNKNOWN_TASK, call.task[:NAME_MAX_LENGTH]))
        elif not is_valid_pause(word) or not 0 <= call.for_ms <= DURATION_MAX_MS:
            self._replies.send(
                asker,
                Refused(
                    Refusal.PARAMS_INVALID,
                    "the pause is invalid: its filter is too large or its duration is out of range",
                ),
            )
        elif pauses.is_full(word):
            self._replies.send(
                asker,
                Refused(Refusal.QUEUE_FULL, f"the cluster has {PAUSES_MAX_COUNT} pauses, resume some tasks first"),
            )
        elif call.is_lifted and all((it.task, it.where) != (word.task, word.where) for it in pauses.active):
            self._replies.send(asker, ActionResult(False))
        else:
            pauses.learn([word], now_ms)
            self._on_paused(now_ms)
            for row in self._roster.others:
                self._membership.show_tasks(row.life)
            if self._roster.others:
                # Messages arrive in order, so a member that answers this query has received the pause.
                self._pausing[asker] = None
                self.query(asker, CountJobs(), now_ms)
            else:
                self._replies.send(asker, ActionResult(True))

    def answer_member(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Send this node's own answer to another member's cluster-wide query."""
        if isinstance(message.call, ListJobs):
            self._lists.tell(self._listed(message.call), partial(self._tell_member, sender, message.ref), now_ms)
        else:
            answer = self._own_answer(message.call, now_ms)
            self._outbox.send_reliable(sender, PeerResponse(message.ref, answer), estimate_answer_bytes(answer))

    def forget_caller(self, asker: Caller) -> None:
        """Stop tracking the pause of a caller that no longer waits."""
        self._pausing.pop(asker, None)

    def settle(self, now_ms: int) -> None:
        """Answer the cluster-wide queries that are complete or have timed out."""
        self._gather.settle(now_ms)
        for asker, answer in self._gather.take_complete():
            self._answer_all(asker, answer, now_ms)

    def _answer_all(self, asker: Caller, answer: Answer, now_ms: int) -> None:
        """Send the merged answer to the caller. A client receives a long listing in several pages."""
        if asker in self._pausing and isinstance(answer, JobCounts):
            del self._pausing[asker]
            answer = ActionResult(True, answer.unreachable)
        if isinstance(asker, int) or not isinstance(answer, JobList):
            self._replies.send(asker, answer)
            return
        parts = in_parts(answer.jobs, self._limits.answer_max_bytes)
        self._lists.tell(
            ((JobList(part, answer.total, answer.unreachable), more) for part, more in parts),
            lambda part, more, now_ms: self._outbox.reply(asker, part, more=more),
            now_ms,
            to=asker,
        )

    def _own_answer(self, call: Call, now_ms: int) -> Answer:
        """Return this node's own answer to a cluster-wide query."""
        return self._own_answers[type(call)](call, now_ms)

    def _listed(self, call: ListJobs) -> Parts:
        return self._inspection.listed(call, self._schedule.next_rounds(), self._limits.answer_max_bytes)

    def _tell_member(self, life: Incarnation, ref: int, part: JobList, more: bool, now_ms: int) -> None:
        if life in self._roster:
            self._outbox.send_reliable(life, PeerResponse(ref, part, more), estimate_answer_bytes(part))

    def _planned(self) -> int:
        return len(self._schedule.next_rounds())
