"""The handlers of calls that involve every member: job listings, counts, statistics, status, pause and resume."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ..dispatch.limit_pauses import LimitPauses, redact_filter
from ..dispatch.scheduler import Scheduler
from ..failover.owner import Ownership
from ..limits import DURATION_MAX_MS, NAME_MAX_LENGTH, PAUSES_MAX_COUNT, Limits
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..replication.log import LocalShards
from ..replication.primary import Replicator
from ..schema.effects import Caller, Outbox
from ..schema.exports import BeginExport, CheckExport, ReadExport
from ..schema.members import Incarnation
from ..schema.payloads import NO_PARAMS
from ..schema.queues import QUEUE_PAUSE_PREFIX, is_queue_name
from ..schema.requests import (
    ActionResult,
    Answer,
    Call,
    ClusterStatus,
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
from ..schema.values import Pause
from .exports import Exports
from .gather import Gather
from .inspection import Inspection
from .listing import PagedAnswers, Pages, paginate
from .queues import NamedQueues
from .replies import Replies
from .routing import Routing


class ClusterCalls:
    """The handlers of calls that involve every member, such as listing jobs or pausing a task.

    Args:
        on_paused: A callback that applies the pause rules on this node after they have changed.
    """

    def __init__(
        self,
        member_list: MemberList,
        membership: Membership,
        ownership: Ownership,
        replication: Replicator,
        scheduler: Scheduler,
        inspection: Inspection,
        queues: NamedQueues,
        exports: Exports,
        shards: LocalShards,
        limit_pauses: LimitPauses,
        routing: Routing,
        gather: Gather,
        pages: PagedAnswers,
        replies: Replies,
        limits: Limits,
        outbox: Outbox,
        on_paused: Callable[[int], None],
    ) -> None:
        self._member_list = member_list
        self._membership = membership
        self._scheduler = scheduler
        self._inspection = inspection
        self._queues = queues
        self._replication = replication
        self._ownership = ownership
        self._shards = shards
        self._limit_pauses = limit_pauses
        self._routing = routing
        self._gather = gather
        self._pages = pages
        self._replies = replies
        self._limits = limits
        self._outbox = outbox
        self._on_paused = on_paused
        self._pausing: dict[Caller, None] = {}  # Callers that wait until all members know of their pause.
        self._own_answers: dict[type[Any], Callable[[Any, int], Answer]] = {
            FindJob: lambda call, now_ms: (
                inspection.find_by_key(call.key)
                if call.key
                else inspection.find(call, scheduler.next_occurrence(call.job))
            ),
            BeginExport: exports.begin,
            CheckExport: exports.check,
            ReadExport: exports.read,
            CountJobs: self._count,
            GetStats: lambda call, now_ms: inspection.stats(call, now_ms),
            GetStatus: self._status,
        }

    def _count(self, call: CountJobs, now_ms: int) -> JobCounts:
        counts = self._inspection.count(self._upcoming_count())
        counts.named_queues = {name: queue.waiting for name, queue in self._queues.statuses(now_ms).items()}
        return counts

    def _status(self, call: GetStatus, now_ms: int) -> ClusterStatus:
        status = self._inspection.status(
            self._membership.statuses(self._ownership.owner, self._replication.degraded_count(), now_ms),
            self._scheduler.schedule_infos(now_ms),
            self._limit_pauses.as_rules(now_ms),
            self._upcoming_count(),
            now_ms,
        )
        status.named_queues = self._queues.statuses(now_ms)
        return status

    def query(self, caller: Caller, call: Call, now_ms: int) -> None:
        """Send a query, such as a job count, to all members, and reply to the caller with their merged answers."""
        if isinstance(call, ListJobs):
            if not (self._gather.is_listing(caller) or self._pages.is_sending_to(caller)):
                self._list(caller, call, now_ms)
            return
        own = self._own_answer(call, now_ms)
        if self._member_list.others or isinstance(call, ReadExport):
            self._gather.start(caller, call, own, now_ms)
        else:
            self._replies.send(caller, own)

    def _list(self, caller: Caller, call: ListJobs, now_ms: int) -> None:
        ref: int | None = None

        def add_page(page: JobList, more: bool, now_ms: int) -> None:
            nonlocal ref
            if ref is None and not (more or self._member_list.others):
                self._send_merged(caller, page, now_ms)
            elif ref is None:
                ref = self._gather.start(caller, call, page, now_ms, more=more)
            else:
                self._gather.handle_response(self._member_list.local.incarnation, PeerResponse(ref, page, more), now_ms)

        self._pages.send(self._own_pages(call), add_page, now_ms)

    def pause(self, caller: Caller, call: PauseJobs, now_ms: int) -> None:
        """Pause or resume the jobs of a task on all members.

        The caller gets its answer after the other members have received the change.
        """
        if caller in self._pausing:  # The client has resent a call that is in progress.
            return
        pauses = self._member_list.pauses
        is_known = call.task in self._member_list.specs or any(active.task == call.task for active in pauses.active)
        update = pauses.make_update(call.task, call.where, call.for_ms, now_ms, lifted=call.is_lifted)
        # Users cannot see the filter of a redacted rule, so resuming the whole task lifts such rules too.
        redacted = [
            pauses.make_update(rule.task, rule.where, 0, now_ms, lifted=True)
            for rule in (pauses.active if call.is_lifted and call.where == NO_PARAMS else ())
            if rule.task == call.task and redact_filter(rule, self._shards.policies) != rule
        ]
        is_valid_name = len(call.task) <= NAME_MAX_LENGTH
        # Any job can name a new queue, so a queue can be paused before the cluster knows it.
        is_queue = call.task.startswith(QUEUE_PAUSE_PREFIX) and is_queue_name(call.task[len(QUEUE_PAUSE_PREFIX) :])
        if not (is_known or is_queue or (is_valid_name and self._member_list.awaits_task_tables)):
            self._replies.send(caller, Refused(Refusal.UNKNOWN_TASK, call.task[:NAME_MAX_LENGTH]))
        elif not is_valid_pause(update) or not 0 <= call.for_ms <= DURATION_MAX_MS:
            self._replies.send(
                caller,
                Refused(
                    Refusal.PARAMS_INVALID,
                    "cannot pause the jobs: the filter on job arguments is too large, or the duration is out of range",
                ),
            )
        elif pauses.lacks_capacity_for(update):
            self._replies.send(
                caller,
                Refused(
                    Refusal.QUEUE_FULL,
                    f"the cluster already has the maximum of {PAUSES_MAX_COUNT} pause rules; resume some tasks first",
                ),
            )
        elif (
            call.is_lifted
            and not redacted
            and all((active.task, active.where) != (update.task, update.where) for active in pauses.active)
        ):
            if self._may_have_paused_limits(call.task):
                self._routing.route(caller, call, now_ms, to_owner=True)
            else:
                self._replies.send(caller, ActionResult(False))
        else:
            self.set_pauses([update, *redacted], now_ms)
            if self._member_list.others:
                # Messages arrive in order, so a member that answers this query has received the pause.
                self._pausing[caller] = None
                self.query(caller, CountJobs(), now_ms)
            else:
                self._replies.send(caller, ActionResult(True))

    def set_pauses(self, updates: list[Pause], now_ms: int) -> None:
        """Apply pause rules on this node, and send them to the other members."""
        self._member_list.pauses.merge(updates, now_ms)
        self._on_paused(now_ms)
        for member in self._member_list.others:
            self._membership.send_task_table(member.incarnation)

    def _may_have_paused_limits(self, task: str) -> bool:
        return task in self._shards.policies and bool(self._shards.policies[task].limits)

    def resume_limits(self, caller: Caller, call: PauseJobs, now_ms: int) -> None:
        """Lift the pauses that `TooMany` has caused for a task. Call this method only on the elected leader."""
        log = self._shards.delayed
        assert log is not None
        is_resumed = call.is_lifted and self._limit_pauses.resume(log, call.task, call.where, now_ms)
        self._replies.send_when_replicated(log, caller, ActionResult(is_resumed))

    def answer_member(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Send this node's own answer to another member's cluster-wide query."""
        if isinstance(message.call, ListJobs):
            self._pages.send(self._own_pages(message.call), partial(self._send_page, sender, message.ref), now_ms)
        else:
            answer = self._own_answer(message.call, now_ms)
            self._outbox.send_reliable(sender, PeerResponse(message.ref, answer), estimate_answer_bytes(answer))

    def process_pending(self, now_ms: int) -> None:
        """Answer the cluster-wide queries that are complete or have timed out."""
        self._gather.process_pending(now_ms)
        for caller, answer in self._gather.take_complete():
            self._send_merged(caller, answer, now_ms)

    def _send_merged(self, caller: Caller, answer: Answer, now_ms: int) -> None:
        """Send the combined answer of all members to the caller.

        A client receives a long job listing in several pages.
        """
        if caller in self._pausing and isinstance(answer, JobCounts):
            del self._pausing[caller]
            answer = ActionResult(True, answer.unreachable)
        if isinstance(caller, int) or not isinstance(answer, JobList):
            self._replies.send(caller, answer)
            return
        pages = paginate(answer.jobs, self._limits.answer_max_bytes)
        self._pages.send(
            ((JobList(page, answer.total, answer.unreachable), more) for page, more in pages),
            lambda page, more, now_ms: self._outbox.reply(caller, page, more=more),
            now_ms,
            receiver=caller,
        )

    def _own_answer(self, call: Call, now_ms: int) -> Answer:
        """Return this node's own answer to a cluster-wide query."""
        return self._own_answers[type(call)](call, now_ms)

    def _own_pages(self, call: ListJobs) -> Pages:
        return self._inspection.list_pages(
            call, self._scheduler.next_occurrences(), self._limits.answer_max_bytes, self._ownership.owner
        )

    def _send_page(self, incarnation: Incarnation, ref: int, page: JobList, more: bool, now_ms: int) -> None:
        if incarnation in self._member_list:
            self._outbox.send_reliable(incarnation, PeerResponse(ref, page, more), estimate_answer_bytes(page))

    def _upcoming_count(self) -> int:
        return len(self._scheduler.next_occurrences())
