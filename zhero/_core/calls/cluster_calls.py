"""The handlers of calls that involve every member: job listings, counts, statistics, status, pause and resume."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from zhero._model.rules.releases import Feature
from zhero._model.rules.tags import check_tags, needs_tags
from zhero._model.rules.validation import is_valid_pause
from zhero._model.schema.effects import Caller
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.exports import BeginExport, CheckExport, ReadExport
from zhero._model.schema.limits import DURATION_MAX_MS, NAME_MAX_LENGTH, PAUSES_MAX_COUNT, Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.queues import QUEUE_PAUSE_PREFIX, is_queue_name
from zhero._model.schema.requests import (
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
from zhero._model.schema.selectors import rule_key, selector_of
from zhero._model.schema.values import Pause

from ..dispatch.primary.limit_pauses import LimitPauses, redact_filter
from ..effects.buffer import EffectBuffer
from ..journal.writer import JournalWriter
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from .absence import Absence
from .erasure import Eraser
from .exports import Exports
from .gather import Gather
from .inspection import Inspection
from .listing import PagedAnswers, paginate
from .lookup import JobLookup
from .replies import Replies
from .routing import Routing
from .tasks import TaskTables
from .transfers import Transfers


def _check_target(call: PauseJobs) -> Refused | None:
    if call.queue and not is_queue_name(call.queue):
        return Refused(Refusal.PARAMS_INVALID, f"{call.queue[:100]!r} is not a valid name for a queue")
    if not (call.task or call.queue or call.selector.is_scoped):
        return Refused(Refusal.PARAMS_INVALID, "a pause needs a task, a queue, tags or arguments")
    return None


REMOVAL_MS = 30_000
"""How long the members of a data directory may take to recover and remove the journal of a former member."""


@dataclass(eq=False, repr=False)
class ClusterCalls:
    """The handlers of calls that involve every member, such as listing jobs or pausing a task.

    Attributes:
        unrecovered_nodes: See `DiskPort.set_unrecovered_nodes`.
    """

    _member_list: MemberList
    _shards: LocalShards
    _limit_pauses: LimitPauses
    _limits: Limits
    _effects: EffectBuffer
    _lookup: JobLookup
    _inspection: Inspection
    gather: Gather
    _absence: Absence
    _exports: Exports
    _task_tables: TaskTables
    _routing: Routing
    _replies: Replies
    _transfers: Transfers
    _journal: JournalWriter
    _eraser: Eraser

    def __post_init__(self) -> None:
        self.unrecovered_nodes: list[str] = []
        self.pages = PagedAnswers()
        # The callers that wait until all members know of their change, each with the `done` of its answer.
        self._confirming: dict[Caller, bool] = {}
        self._own_answers: dict[type[Any], Callable[[Any, int], Answer]] = {
            FindJob: self._lookup.find,
            EraseJobs: self._eraser.answer,
            BeginExport: self._exports.begin,
            CheckExport: self._exports.check,
            ReadExport: self._exports.read,
            CountJobs: self._inspection.count,
            GetStats: self._inspection.stats,
            GetStatus: self._inspection.status,
        }

    def query(self, caller: Caller, call: Call, now_ms: int) -> None:
        """Send a query, such as a job count, to all members, and reply to the caller with their merged answers."""
        if isinstance(call, ListJobs):
            if (refused := self._check_filter(call)) is not None:
                self._replies.send(caller, refused)
            elif not (self.gather.is_listing(caller) or self.pages.is_sending_to(caller)):
                self._list(caller, call, now_ms)
            return
        own = self._own_answers[type(call)](call, now_ms)
        if isinstance(call, EraseJobs) and isinstance(own, Refused):
            self._replies.send(caller, own)
            return
        if isinstance(own, JobCounts | ClusterStatus):
            self._transfers.subtract_duplicates(own)
        missing = self._nodes_with_files(now_ms) if isinstance(call, EraseJobs) else self._missing_nodes(call)
        if missing or not self._is_whole_cluster or isinstance(call, ReadExport | FindJob):
            self.gather.start(caller, call, own, now_ms, missing=missing)
            self._send_complete(now_ms)
        else:
            self._replies.send(caller, own)

    def _check_filter(self, call: ListJobs | PauseJobs) -> Refused | None:
        """Refuse invalid tags, and a filter of which a member would ignore a part, and so select other jobs."""
        if problem := check_tags(call.tags):
            return Refused(Refusal.PARAMS_INVALID, f"tags: {problem}")
        is_resume = isinstance(call, PauseJobs) and call.is_lifted
        if needs_tags(call) and not is_resume and (problem := self._member_list.lacking(Feature.TAGS)):
            return Refused(Refusal.NOT_UPGRADED, problem)
        return None

    @property
    def _is_whole_cluster(self) -> bool:
        return bool(self._member_list.local.join_number) and not self._member_list.others

    def _nodes_with_files(self, now_ms: int) -> list[str]:
        """Return the former members whose journals may still exist. Even an empty one has the bytes of old jobs."""
        members = self._member_list
        hosts = {member.directory_id: member.info.host for member in members if member.directory_id}
        names = {*self.unrecovered_nodes}
        for node, it in {incarnation.node: it for incarnation, it in members.departed.items()}.items():
            # A node that has joined during a reload may know a former member only from gossip, without its directory.
            is_sibling = it.directory_id in hosts if it.directory_id else it.info.host in hosts.values()
            is_removed = (is_sibling or it.info.is_recovery_node) and now_ms >= it.since_ms + REMOVAL_MS
            if not is_removed and members.get_by_node(node) is None:
                names.add(it.info.name)
        return sorted(names)

    def _missing_nodes(self, call: Call) -> list[str]:
        """Return the names of the nodes that are not members, but may have jobs that a query should report."""
        if not isinstance(call, ListJobs | CountJobs | GetStatus | BeginExport):
            return []
        return sorted({*self.unrecovered_nodes} - {member.info.name for member in self._member_list})

    def _list(self, caller: Caller, call: ListJobs, now_ms: int) -> None:
        ref: int | None = None
        missing = self._missing_nodes(call)

        def add_page(page: JobList, more: bool, now_ms: int) -> None:
            nonlocal ref
            if ref is None and self._is_whole_cluster and not (more or missing):
                self._send_merged(caller, page, now_ms)
            elif ref is None:
                ref = self.gather.start(caller, call, page, now_ms, more=more, missing=missing)
            else:
                self.gather.handle_own_answer(ref, page, now_ms, more=more)

        self.pages.send(self._lookup.list_pages(call), add_page, now_ms)

    def pause(self, caller: Caller, call: PauseJobs, now_ms: int) -> None:
        """Pause or resume the selected jobs on all members.

        The caller gets its answer after the other members have received the change.
        """
        if self.is_confirming(caller):  # The client has resent a call that is in progress.
            return
        if (refused := self._check_filter(call) or _check_target(call)) is not None:
            self._replies.send(caller, refused)
            return
        task, where = rule_key(call.selector)
        update = self._member_list.pauses.make_update(task, where, call.for_ms, now_ms, lifted=call.is_lifted)
        update = replace(update, defaults=call.defaults)
        others = self._lift_other_rules(call, now_ms)
        if (refused := self._check_pause(call, update)) is not None:
            self._replies.send(caller, refused)
        elif not call.is_lifted or others or self._has_rule_like(update):
            self._spread_pauses(caller, [update, *others], now_ms)
        elif not call.selector.is_scoped and self._may_have_paused_limits(call.task):
            self._routing.route(caller, call, now_ms, to_owner=True)
        else:
            self._replies.send(caller, ActionResult(False))  # There is nothing to resume.

    def _lift_other_rules(self, call: PauseJobs, now_ms: int) -> list[Pause]:
        """Return the updates with which a call also resumes the rules whose filters are not the same bytes."""
        pauses = self._member_list.pauses
        rules: list[Pause] = []
        for rule in pauses.active if call.is_lifted else ():
            paused = selector_of(rule)
            if (paused.task, paused.queue, paused.tags) != (call.task, call.queue, call.tags):
                continue
            if call.where == NO_PARAMS:  # Users cannot see the filter of a redacted rule, so they cannot name it.
                rules += [rule] if redact_filter(rule, self._shards.policies) != rule else []
            elif paused.where != call.where and pauses.are_equal(paused.where, call.where):
                rules.append(rule)
        return [pauses.make_update(rule.task, rule.where, 0, now_ms, lifted=True) for rule in rules]

    def _check_pause(self, call: PauseJobs, update: Pause) -> Refused | None:
        if call.task and not self._can_be_paused(call.task):
            return Refused(Refusal.UNKNOWN_TASK, call.task[:NAME_MAX_LENGTH])
        if not is_valid_pause(update) or not 0 <= call.for_ms <= DURATION_MAX_MS:
            text = "cannot pause the jobs: the filter is too large, or the duration is out of range"
            return Refused(Refusal.PARAMS_INVALID, text)
        if not (call.task or call.is_lifted) and redact_filter(update, self._shards.policies) != update:
            text = "an argument of the filter is sensitive in some task, but operators can see pauses: name the task"
            return Refused(Refusal.PARAMS_INVALID, text)
        if self._member_list.pauses.lacks_capacity_for(update):
            text = f"the cluster already has the maximum of {PAUSES_MAX_COUNT} pause rules; resume some tasks first"
            return Refused(Refusal.QUEUE_FULL, text)
        return None

    def _can_be_paused(self, name: str) -> bool:
        """Return whether a name may be that of a task or a queue."""
        members = self._member_list
        if name in members.specs or any(rule.task == name for rule in members.pauses.active):
            return True
        # Any job can name a new queue, so a queue can be paused before the cluster knows it.
        if name.startswith(QUEUE_PAUSE_PREFIX) and is_queue_name(name.removeprefix(QUEUE_PAUSE_PREFIX)):
            return True
        return len(name) <= NAME_MAX_LENGTH and members.awaits_task_tables

    def _has_rule_like(self, update: Pause) -> bool:
        return any((rule.task, rule.where) == (update.task, update.where) for rule in self._member_list.pauses.active)

    def _spread_pauses(self, caller: Caller, updates: list[Pause], now_ms: int) -> None:
        """Apply the updates, and reply when every member has them."""
        self._task_tables.set_pauses(updates, now_ms)
        self.confirm_change(caller, now_ms, is_done=True)

    def confirm_change(self, caller: Caller, now_ms: int, *, is_done: bool) -> None:
        """Reply with an `ActionResult` when a change has reached every member and this node's journal."""
        self._confirming[caller] = is_done
        if self._member_list.others:
            # Messages arrive in order, so a member that answers this query has received the change.
            self.query(caller, CountJobs(), now_ms)
        else:
            self._journal.when_stored(partial(self._confirm, caller, []))

    def _confirm(self, caller: Caller, unreachable: list[str]) -> None:
        self._replies.send(caller, ActionResult(self._confirming.pop(caller), unreachable))

    def is_confirming(self, caller: Caller) -> bool:
        return caller in self._confirming

    def _may_have_paused_limits(self, task: str) -> bool:
        return task in self._shards.policies and bool(self._shards.policies[task].limits)

    def resume_limits(self, caller: Caller, call: PauseJobs, now_ms: int) -> None:
        """Lift the pauses that `TooMany` has caused for a task. Call this method only on the owner."""
        log = self._shards.delayed
        assert log is not None
        is_resumed = call.is_lifted and self._limit_pauses.resume(log, call.task, call.where, now_ms)
        self._replies.send_when_replicated(log, caller, ActionResult(is_resumed))

    def answer_member(self, sender: Incarnation, message: PeerRequest, now_ms: int) -> None:
        """Send this node's own answer to another member's cluster-wide query."""
        if isinstance(message.call, ListJobs):
            pages = self._lookup.list_pages(message.call)
            self.pages.send(pages, partial(self._send_page, sender, message.ref), now_ms)
            return
        answer: Answer
        if isinstance(message.call, GetStatus):  # The sender has its own member list, and needs only this entry.
            answer = self._inspection.status(message.call, now_ms, only_self=True)
        else:
            answer = self._own_answers[type(message.call)](message.call, now_ms)
        answer = self._absence.with_doubt(answer, sender, now_ms)
        self._effects.send_reliable(sender, PeerResponse(message.ref, answer), estimate_answer_bytes(answer))

    def process_pending(self, now_ms: int) -> None:
        """Answer the cluster-wide queries that are complete or have timed out."""
        self.gather.process_pending(now_ms)
        self._send_complete(now_ms)

    def _send_complete(self, now_ms: int) -> None:
        for caller, answer in self.gather.take_complete():
            self._send_merged(caller, answer, now_ms)

    def _send_merged(self, caller: Caller, answer: Answer, now_ms: int) -> None:
        """Send the combined answer of all members to the caller.

        A client receives a long job listing in several pages.
        """
        if caller in self._confirming and isinstance(answer, JobCounts):
            self._journal.when_stored(partial(self._confirm, caller, answer.unreachable))
            return
        if isinstance(caller, int) or not isinstance(answer, JobList):
            self._replies.send(caller, answer)
            return
        pages = paginate(answer.jobs, self._limits.answer_max_bytes)
        self.pages.send(
            ((JobList(page, answer.total, answer.unreachable, answer.stack), more) for page, more in pages),
            lambda page, more, now_ms: self._effects.reply(caller, page, more=more),
            now_ms,
            receiver=caller,
        )

    def _send_page(self, incarnation: Incarnation, ref: int, page: JobList, more: bool, now_ms: int) -> None:
        if incarnation in self._member_list:
            self._effects.send_reliable(incarnation, PeerResponse(ref, page, more), estimate_answer_bytes(page))
