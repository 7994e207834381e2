"""Cluster-wide queries, such as job listings: send a query to all members and merge their answers.

Each member reports the jobs of the shards for which it is the primary. A query is complete when every member has
answered or left, or after the timeout `Profile.answer_ms`. The merged answer names the members that did not reply. A
refusal counts as no reply, and the transport replaces an answer that is too large with a refusal.

A `FindJob` query that finds nothing is repeated until `absence.py` decides that the job does not exist. If its
`wait_ms` ends first, the answer is `NOT_PRIMARY`. In a large cluster, the first round asks only the job's likely
primaries (`likely_primaries.py`).

At most `QUERIES_MAX_COUNT` queries can be in progress. A further query is not sent to the other members: it gets only
this node's answer, which lists the other members as unreachable.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import field

from zhero._model.schema.effects import Caller
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.exports import BeginExport, CheckExport, ReadExport
from zhero._model.schema.history import AskHistory
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Profile
from zhero._model.schema.members import Incarnation, MemberState
from zhero._model.schema.overrides import ListOverrides
from zhero._model.schema.requests import (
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
    PeerRequest,
    PeerResponse,
    Refusal,
    Refused,
    Stats,
)
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import JobInfo
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from .absence import HAS_FINISHED, RETRY_MS, Absence, Lookup, Verdict
from .answer_merge import answer_type, merge_answers
from .counters import ClusterCounters
from .likely_primaries import LikelyPrimaries

EXPORT_QUERIES = (BeginExport, CheckExport, ReadExport)
CLUSTER_QUERIES = (ListJobs, FindJob, CountJobs, GetStats, GetStatus, EraseJobs, *EXPORT_QUERIES)
"""The types of calls that are sent to every member of the cluster, and whose answers are merged."""
QUERIES_MAX_COUNT = 10_000
"""The maximum number of open cluster-wide queries.

Beyond it, the node answers alone and reports the others as silent.
"""
HISTORY_QUERIES_MAX_COUNT = 1_000
"""The limit for requests to the job history, which reads files for them.

Beyond it, the members are reported as silent.
"""
PROGRESS_MS = 250
"""How often a client gets an empty page while its listing or lookup continues, so that it does not time out."""
_NO_ANSWER = Refused(Refusal.NOT_PRIMARY, "a refusal, or an answer of another type")
"""The substitute for an unusable reply. It keeps a lookup from concluding that the job does not exist."""


@dataclass(slots=True)
class _Query:
    caller: Caller
    call: Call
    until_ms: int
    awaiting: dict[Incarnation, str]  # The names of the members that have not answered yet.
    answers: list[Answer]  # All answers except job listings, which are merged into `jobs`.
    unreachable: list[str] = field(default_factory=list[str])
    jobs: dict[JobId, JobInfo] = field(default_factory=dict[JobId, JobInfo])
    total: int = 0
    lookup: Lookup = field(default_factory=Lookup)  # Used only for `FindJob`, like the next three fields.
    gives_up_at_ms: int = 0
    retry_at_ms: int | None = None
    guess_until_ms: int | None = None  # The end of a round that asks only the likely primaries.
    progress_at_ms: int = 0

    def add(self, answer: Answer, more: bool) -> None:
        """Add one member's answer to this query's results. `more` is true if the answer has further pages."""
        if isinstance(answer, JobList | JobCounts | ClusterStatus) and not more:
            # A member names itself if it has left jobs out.
            self.unreachable += [name for name in answer.unreachable[:1] if name not in self.unreachable]
        if not isinstance(answer, JobList) or not isinstance(self.call, ListJobs):
            self.answers.append(answer)
            return
        before = len(self.jobs)
        self.jobs.update([(info.job, info) for info in answer.jobs])
        # A job that is moving between shards can be listed twice.
        self.total -= len(answer.jobs) - (len(self.jobs) - before)
        if not more:
            self.total += answer.total

    @property
    def has_found_job(self) -> bool:
        return any(map(_knows_job, self.answers))

    @property
    def round_ends_at_ms(self) -> int:
        return min(self.until_ms, self.guess_until_ms or self.until_ms)

    def merged_answer(self) -> Answer:
        """Return one answer that combines what all members have reported."""
        unreachable = sorted(self.unreachable)
        if not isinstance(self.call, ListJobs):
            return merge_answers(self.call, self.answers, unreachable)
        jobs = list(self.jobs.values())
        if self.call.limit:
            jobs = sorted(jobs, key=lambda item: item.sort_key)[: self.call.limit]
        return JobList(jobs, self.total, unreachable)


@dataclasses.dataclass(eq=False, repr=False)
class Gather:
    """Sends queries, such as job listings and counts, to all members, and merges their answers.

    Args:
        find: Returns this node's own answer for a further round of a job lookup.
    """

    _member_list: MemberList
    _profile: Profile
    _effects: EffectBuffer
    _absence: Absence
    _likely: LikelyPrimaries
    _find: Callable[[FindJob, int], Answer]
    _counters: ClusterCounters

    def __post_init__(self) -> None:
        self._ref = 0
        self._queries: dict[int, _Query] = {}
        self._complete: list[tuple[Caller, Answer]] = []

    def start(
        self, caller: Caller, call: Call, own: Answer, now_ms: int, *, more: bool = False, missing: Sequence[str] = ()
    ) -> int:
        """Send a query to every other member, or only to the member that the call names.

        Args:
            own: This node's own answer.
            more: Whether `own` is incomplete. The rest of it arrives through `handle_own_answer`.
            missing: The names of further nodes that count as unreachable.

        Returns:
            The request id of the query, or 0 if it is already complete.
        """
        timeout_ms = self._profile.answer_ms
        if isinstance(call, AskHistory) and call.member is not None:
            timeout_ms *= 2  # A request to one member is a search, which can take longer than a reply from memory.
        query = _Query(caller, call, now_ms + timeout_ms, {}, [], [*missing], progress_at_ms=now_ms + PROGRESS_MS)
        query.gives_up_at_ms = now_ms + call.wait_ms if isinstance(call, FindJob) else 0
        if not (self._member_list.local.join_number or isinstance(call, FindJob)):
            query.unreachable.append(f"the cluster ({self._member_list.local.info.name} has not joined it yet)")
        query.add(own, more)
        if more:
            local = self._member_list.local
            query.awaiting[local.incarnation] = local.info.name
        for ref in [ref for ref, item in self._queries.items() if item.caller == caller]:
            # A repeated query replaces the earlier one, but keeps its deadline. In seed 7000368, answers from before a
            # job was accepted were returned for a query made after it.
            earlier = self._queries.pop(ref)
            query.until_ms, query.gives_up_at_ms = min(query.until_ms, earlier.until_ms), earlier.gives_up_at_ms
        return self._send(query, now_ms, self._first_recipients(query))

    def _first_recipients(self, query: _Query) -> list[Incarnation] | None:
        """Return the members whose answers will probably suffice, or None if all members must be asked."""
        call = query.call
        # A custom id can name several jobs, and only the worker has a job's stack.
        if not isinstance(call, FindJob) or call.key or call.stack or not self._member_list.is_large:
            return None
        return [] if query.has_found_job else self._likely.guess(call.job) or None

    def _send(self, query: _Query, now_ms: int, only: list[Incarnation] | None = None) -> int:
        """Send one round of a query under a new request id, and return that id, or 0 if nothing was sent."""
        call, others = query.call, self._recipients(query.call)
        if only is not None:
            others, query.guess_until_ms = {member: others[member] for member in only}, now_ms + RETRY_MS
        elif isinstance(call, FindJob):
            self._absence.begin_round(query.lookup, call, now_ms)
            skipped = [member for member in self._member_list.others if self._absence.can_skip(member, call)]
            query.unreachable += [others.pop(member.incarnation) for member in skipped]
        query.awaiting.update(others)
        self._ref += 1
        if self._is_full(call):
            query.until_ms = now_ms
            if not isinstance(query.caller, int):  # Only this process may keep more lookups waiting than the limit.
                query.gives_up_at_ms = 0
        if not query.awaiting or now_ms >= query.until_ms:
            self._end_round(self._ref, query, now_ms)
            return 0
        self._queries[self._ref] = query
        size = 100 + len(call.request) if isinstance(call, AskHistory) else 64
        size += 20 * len(call.keys) + 30 * len(call.clocks) if isinstance(call, EraseJobs) else 0
        for incarnation in filter(self._member_list.__contains__, others):
            self._effects.send_reliable(incarnation, PeerRequest(self._ref, call), size)
        return self._ref

    def _recipients(self, call: Call) -> dict[Incarnation, str]:
        """Return the names of the other members that must answer a query."""
        target = call.member if isinstance(call, ReadExport | AskHistory | ListOverrides) else None
        if isinstance(call, ReadExport) and call.member in self._member_list.departed:
            return {call.member: self._member_list.departed[call.member].info.name}
        others = self._member_list.others
        return {member.incarnation: member.info.name for member in others if target in (None, member.incarnation)}

    def _is_full(self, call: Call) -> bool:
        if isinstance(call, AskHistory):
            return sum(type(item.call) is AskHistory for item in self._queries.values()) >= HISTORY_QUERIES_MAX_COUNT
        return len(self._queries) >= QUERIES_MAX_COUNT

    def abandon_lookups(self, caller: Caller) -> None:
        for ref, query in [*self._queries.items()]:
            if query.caller == caller and isinstance(query.call, FindJob):
                del self._queries[ref]

    def has_query(self, caller: Caller) -> bool:
        return any(item.caller == caller for item in self._queries.values())

    def is_listing(self, caller: Caller) -> bool:
        """Return whether this node is still collecting its local jobs for a job listing that `caller` has requested."""
        local = self._member_list.local.incarnation
        return any(item.caller == caller and local in item.awaiting for item in self._queries.values())

    def handle_own_answer(self, ref: int, answer: Answer, now_ms: int, *, more: bool = False) -> None:
        self.handle_response(self._member_list.local.incarnation, PeerResponse(ref, answer, more), now_ms)

    def handle_response(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> None:
        query = self._queries.get(message.ref)
        if query is None or sender not in query.awaiting:
            return
        if not _is_answer(query.call, message):
            query.unreachable.append(query.awaiting.pop(sender))
            query.answers.append(_NO_ANSWER)
            return
        query.add(message.answer, message.more)
        if isinstance(query.call, FindJob) and not query.call.key and _knows_job(message.answer):
            self._likely.record(query.call.job, sender)
        if message.more:
            # The member is making progress.
            query.until_ms = max(query.until_ms, now_ms + self._profile.answer_ms)
            self._report_progress(query, now_ms)
        else:
            del query.awaiting[sender]

    def _report_progress(self, query: _Query, now_ms: int) -> None:
        if not isinstance(query.caller, int) and now_ms >= query.progress_at_ms:
            query.progress_at_ms = now_ms + PROGRESS_MS
            self._effects.reply(query.caller, JobList([], 0), more=True)

    def reset_after_rejoin(self) -> None:
        """Stop waiting for answers to all open queries. Call this after the node has rejoined the cluster."""
        # Rejoining resets this node's connections, so the missing answers will never arrive.
        for query in self._queries.values():
            query.unreachable += query.awaiting.values()
            query.awaiting.clear()

    def process_pending(self, now_ms: int) -> None:
        """Complete the queries that have all their answers, or have timed out."""
        for ref, query in list(self._queries.items()):
            for incarnation in [incarnation for incarnation in query.awaiting if incarnation not in self._member_list]:
                name = query.awaiting.pop(incarnation)
                # A member that has left has handed off its jobs, and an export starts again to find them.
                if not (isinstance(query.call, EXPORT_QUERIES) and self._has_left(incarnation)):
                    query.unreachable.append(name)
            if query.retry_at_ms is not None:
                if now_ms >= query.retry_at_ms:
                    self._repeat(self._queries.pop(ref), now_ms)
            elif not query.awaiting or now_ms >= query.round_ends_at_ms:
                self._end_round(ref, self._queries.pop(ref), now_ms)

    def _has_left(self, incarnation: Incarnation) -> bool:
        departed = self._member_list.departed.get(incarnation)
        return departed is not None and departed.state is MemberState.LEFT

    def _end_round(self, ref: int, query: _Query, now_ms: int) -> None:
        """Complete a query, unless it is a job lookup that needs another round."""
        call = query.call
        if query.guess_until_ms is not None and not query.has_found_job:
            query.guess_until_ms, query.unreachable = None, []
            query.awaiting.clear()
            self._repeat(query, now_ms)
            return
        query.unreachable += query.awaiting.values()
        if not isinstance(call, FindJob) or any(isinstance(answer, JobList) for answer in query.answers):
            merged = query.merged_answer()
            if isinstance(call, GetStats) and isinstance(merged, Stats):
                self._counters.complete(call, merged, [item for item in query.answers if isinstance(item, Stats)])
            self._complete.append((query.caller, merged))
            return
        lookup = query.lookup
        lookup.is_incomplete = bool(query.awaiting)
        for answer in query.answers:
            lookup.add_refusal(answer if isinstance(answer, Refused) else _NO_ANSWER)
        verdict = Verdict.ABSENT if HAS_FINISHED in query.answers else self._absence.judge(lookup, call, now_ms)
        if verdict is not Verdict.ABSENT and now_ms + RETRY_MS >= query.until_ms and now_ms < query.gives_up_at_ms:
            # The members get a new time limit, so that the last answer names only those that are still silent.
            query.until_ms, query.unreachable = now_ms + RETRY_MS + self._profile.answer_ms, []
            query.awaiting.clear()
            self._report_progress(query, now_ms)
        if verdict is Verdict.CONFIRM:
            self._repeat(query, now_ms)
        elif verdict is Verdict.UNSURE and now_ms + RETRY_MS < query.until_ms:
            query.retry_at_ms = now_ms + RETRY_MS
            self._queries[ref] = query
        else:
            note = f" (no reply from {', '.join(sorted(set(query.unreachable)))})" if query.unreachable else ""
            self._complete.append((query.caller, lookup.refusal(verdict, (call.key or f"{call.job:032x}") + note)))

    def _repeat(self, query: _Query, now_ms: int) -> None:
        assert isinstance(query.call, FindJob)
        query.answers, query.retry_at_ms = [self._find(query.call, now_ms)], None
        self._send(query, now_ms)

    def take_complete(self) -> list[tuple[Caller, Answer]]:
        """Remove and return the merged answers of completed queries, each with its caller."""
        complete, self._complete = self._complete, []
        return complete

    def deadline_ms(self) -> int | None:
        return earliest(*[query.retry_at_ms or query.round_ends_at_ms for query in self._queries.values()])


def _knows_job(answer: Answer) -> bool:
    """Return whether an answer to `FindJob` comes from the job's primary."""
    return answer == HAS_FINISHED or (isinstance(answer, JobList) and bool(answer.jobs))


def _is_answer(call: Call, message: PeerResponse) -> bool:
    """Return whether a member's reply answers the query. Otherwise the member has refused it, or is faulty."""
    if isinstance(call, FindJob) and isinstance(message.answer, Refused):
        return message.answer.reason is not Refusal.TOO_LARGE  # The other reasons explain why it has no such job.
    return type(message.answer) is answer_type(call) and not (message.more and isinstance(call, AskHistory))
