"""Cluster-wide queries: send a call to all members and merge their answers.

Each member answers for the shards of which it is the primary. The answers are merged when every member has answered or
left, or after `Profile.answer_ms`. The merged answer names the members that did not reply.

At most `QUERIES_MAX_COUNT` queries are open. Beyond that, this node answers alone and names all others as unreachable.
"""

from __future__ import annotations

from dataclasses import field, replace
from itertools import zip_longest

from ..lazy_dataclass import dataclass
from ..limits import Profile
from ..membership.roster import Roster
from ..schema.effects import Caller, Outbox
from ..schema.requests import (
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
    Refused,
    ScheduleInfo,
    Stats,
)
from ..schema.values import Incarnation, JobId, JobInfo, JobState, earliest
from .listing import is_wanted

ASKED_OF_ALL = (ListJobs, FindJob, CountJobs, GetStats, GetStatus)
"""The types of calls that every member answers."""
QUESTIONS_MAX_COUNT = 10_000


@dataclass(slots=True)
class _Question:
    asker: Caller
    call: Call
    until_ms: int
    open: dict[Incarnation, str]  # The names of the members that have not answered yet.
    answers: list[Answer]  # All answers except job listings, which are merged into `jobs`.
    silent: list[str] = field(default_factory=list[str])
    jobs: dict[JobId, JobInfo] = field(default_factory=dict[JobId, JobInfo])
    total: int = 0

    def add(self, answer: Answer, more: bool) -> None:
        """Add a member's answer, or one page of it if `more` is set. Listings are merged as they arrive."""
        if not isinstance(answer, JobList) or not isinstance(self.call, ListJobs):
            self.answers.append(answer)
            return
        before = len(self.jobs)
        self.jobs.update([(info.job, info) for info in answer.jobs])
        # A job that is moving between shards can be listed twice.
        self.total -= len(answer.jobs) - (len(self.jobs) - before)
        if not more:
            self.total += answer.total

    def listed(self, call: ListJobs) -> JobList:
        """Return the merged listing of all members."""
        jobs = list(self.jobs.values())
        if call.limit:
            after = call.after  # Members of zhero 0.1.0 apply neither this cursor nor the filters.
            jobs = [it for it in jobs if (after is None or it.sort_key > after) and is_wanted(it, call)]
            jobs.sort(key=lambda it: it.sort_key)
        return JobList(jobs[: call.limit] if call.limit else jobs, self.total, sorted(self.silent))


class Gather:
    """The open cluster-wide queries of this node."""

    def __init__(self, roster: Roster, profile: Profile, outbox: Outbox) -> None:
        self._roster = roster
        self._profile = profile
        self._outbox = outbox
        self._ref = 0
        self._questions: dict[int, _Question] = {}
        self._complete: list[tuple[Caller, Answer]] = []

    def ask(self, asker: Caller, call: Call, own: Answer, now_ms: int, *, more: bool = False) -> int:
        """Send a query to every other member.

        Args:
            own: This node's own answer.
            more: `own` is only the first page. The remaining pages arrive through `handle_response`.

        Returns:
            The ref of the query, or 0 if it is already complete.
        """
        others = {row.life: row.member.name for row in self._roster.others}
        question = _Question(asker, call, now_ms + self._profile.answer_ms, others.copy(), [])
        question.add(own, more)
        if more:
            mine = self._roster.mine
            question.open[mine.life] = mine.member.name
        for ref in [ref for ref, it in self._questions.items() if it.asker == asker]:
            # A repeated query replaces the earlier one, but keeps its deadline. In seed 7000368, answers from before a
            # job was accepted were returned for a query made after it.
            question.until_ms = min(question.until_ms, self._questions.pop(ref).until_ms)
        if not question.open or len(self._questions) >= QUESTIONS_MAX_COUNT:
            question.silent += question.open.values()
            self._end(question)
            return 0
        self._ref += 1
        self._questions[self._ref] = question
        for life in others:
            self._outbox.send_reliable(life, PeerRequest(self._ref, call))
        return self._ref

    def is_listing(self, asker: Caller) -> bool:
        """Return whether this node is still scanning its own jobs for a query of this caller."""
        mine = self._roster.mine.life
        return any(it.asker == asker and mine in it.open for it in self._questions.values())

    def on_answered(self, sender: Incarnation, message: PeerResponse, now_ms: int) -> None:
        question = self._questions.get(message.ref)
        if question is None or sender not in question.open:
            return
        question.add(message.answer, message.more)
        if message.more:
            # The member is making progress.
            question.until_ms = max(question.until_ms, now_ms + self._profile.answer_ms)
        else:
            del question.open[sender]

    def be_reborn(self) -> None:
        """Stop waiting for answers, because the links to all members were reset."""
        for question in self._questions.values():
            question.silent += question.open.values()
            question.open.clear()

    def settle(self, now_ms: int) -> None:
        """Complete the queries that have all their answers, or have timed out."""
        for ref, question in list(self._questions.items()):
            for life in [life for life in question.open if life not in self._roster]:
                question.silent.append(question.open.pop(life))
            if not question.open or now_ms >= question.until_ms:
                del self._questions[ref]
                question.silent += question.open.values()
                self._end(question)

    def _end(self, question: _Question) -> None:
        self._complete.append((question.asker, _merged(question)))

    def take_complete(self) -> list[tuple[Caller, Answer]]:
        """Remove and return the merged answers of completed queries, each with its caller."""
        complete, self._complete = self._complete, []
        return complete

    def deadline_ms(self) -> int | None:
        return earliest(*[question.until_ms for question in self._questions.values()])


def _merged(question: _Question) -> Answer:
    answers, silent = question.answers, sorted(question.silent)
    if isinstance(question.call, ListJobs):
        return question.listed(question.call)
    if isinstance(question.call, FindJob):
        listed = [answer for answer in answers if isinstance(answer, JobList)]
        if listed and question.call.key:
            return _merge_found(listed, silent)
        if listed:
            found = next((it for it in listed if it.jobs), listed[0])
            return replace(found, unreachable=silent, stack=next((it.stack for it in listed if it.stack), ""))
        refused = next(answer for answer in answers if isinstance(answer, Refused))
        unasked = f" ({', '.join(silent)} did not answer)" if silent else ""
        return Refused(refused.reason, refused.detail + unasked)
    if isinstance(question.call, CountJobs):
        return JobCounts(_sum([it.queues for it in answers if isinstance(it, JobCounts)]), silent)
    if isinstance(question.call, GetStats):
        return _merge_stats([it for it in answers if isinstance(it, Stats)], silent)
    return _merge_status([it for it in answers if isinstance(it, ClusterStatus)], silent)


def _merge_found(lists: list[JobList], silent: list[str]) -> JobList:
    """Merge the jobs that members found. A live job takes precedence over the stored result of the same id."""
    found: dict[JobId, JobInfo] = {}
    for info in [info for listed in lists for info in listed.jobs]:
        if info.job not in found or info.state is not JobState.ABSENT:
            found[info.job] = info
    return JobList(list(found.values()), len(found), silent)


def _sum(tables: list[dict[str, int]]) -> dict[str, int]:
    summed: dict[str, int] = {}
    for table in tables:
        for name, count in table.items():
            summed[name] = summed.get(name, 0) + count
    return summed


def _merge_stats(stats: list[Stats], silent: list[str]) -> Stats:
    tasks: dict[str, dict[str, int]] = {}
    for it in stats:
        for task, counters in it.tasks.items():
            tasks[task] = _sum([tasks.get(task, {}), counters])
    members = [member for it in stats for member in it.members]
    minutes = [sum(counts) for counts in zip_longest(*[it.minutes for it in stats], fillvalue=0)]
    return Stats(_sum([it.totals for it in stats]), tasks, silent, _sum([it.dropped for it in stats]), members, minutes)


def _merge_status(statuses: list[ClusterStatus], silent: list[str]) -> ClusterStatus:
    """Merge status answers. The first is this node's own and lists the members; each member's own figures win."""
    own = statuses[0]
    of_itself = {it.member.incarnation: it for status in statuses for it in status.members if it.is_self}
    plans: dict[str, ScheduleInfo] = {}
    for status in reversed(statuses):
        plans.update((plan.task, plan) for plan in status.schedules)
    members = [
        replace(it, slots=told.slots, busy=told.busy, tasks=told.tasks, degraded=told.degraded, fenced=told.fenced)
        if (told := of_itself.get(it.member.incarnation)) is not None
        else it
        for it in own.members
    ]
    known = {task for it in members for task in it.tasks}
    missing = {task for status in statuses for task in status.missing} - known
    return ClusterStatus(
        members=members,
        queues=_sum([it.queues for it in statuses]),
        dead=sum(it.dead for it in statuses),
        schedules=sorted(plans.values(), key=lambda plan: plan.task),
        missing=sorted(missing),
        uptime_ms=own.uptime_ms,
        unreachable=silent,
        mixed=own.mixed,
        pauses=own.pauses,
        waits_ms=max(it.waits_ms for it in statuses),
        limited=_sum([it.limited for it in statuses]),
    )
