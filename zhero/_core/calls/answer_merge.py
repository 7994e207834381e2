"""The rules for combining the members' answers to a cluster-wide query (`gather.py`) into one answer."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple

from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.exports import BeginExport, CheckExport, ExportPage, ExportState, ReadExport
from zhero._model.schema.history import AskHistory, HistoryReplies
from zhero._model.schema.ids import JobId
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.overrides import ListOverrides, OverrideList
from zhero._model.schema.queues import QueueStatus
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
    MemberStatus,
    ScheduleInfo,
    Stats,
)
from zhero._model.schema.values import JobInfo, JobState, Pause

from .health import latest_deaths

_flatten = chain.from_iterable


def answer_type(call: Call) -> type:
    """Return the type of a member's answer to a query."""
    return JobList if isinstance(call, ListJobs) else _RULES[type(call)].answer_type


def merge_answers(call: Call, answers: list[Answer], unreachable: list[str]) -> Answer:
    """Combine the answers to any query but `ListJobs`, whose pages are combined as they arrive.

    Args:
        answers: This node's own answer, followed by those of the other members. Refusals are ignored.
        unreachable: The sorted names of the members that did not reply.
    """
    rule = _RULES[type(call)]
    usable: list[Any] = [answer for answer in answers if isinstance(answer, rule.answer_type)]
    if isinstance(call, FindJob) and call.key:
        return _merge_jobs_with_key(usable, unreachable)
    return rule.merge(usable, unreachable)


def _merge_job(lists: list[JobList], unreachable: list[str]) -> JobList:
    """Merge the answers to the lookup of one job. The stack comes from its worker, which need not be its primary."""
    found = next((item for item in lists if item.jobs), lists[0])
    stack = next((item.stack for item in lists if item.stack), "")
    return replace(found, unreachable=sorted(set(unreachable)), stack=stack)  # Several rounds can name a member.


def _merge_jobs_with_key(lists: list[JobList], unreachable: list[str]) -> JobList:
    """Merge the answers to the lookup of a custom id.

    If an unfinished job and a finished job have the same id, the unfinished job is returned.
    """
    found: dict[JobId, JobInfo] = {}
    for info in _flatten(item.jobs for item in lists):
        if info.job not in found or info.state is not JobState.ABSENT:
            found[info.job] = info
    return JobList(list(found.values()), len(found), sorted(set(unreachable)))


def _merge_export_states(states: list[ExportState], unreachable: list[str]) -> ExportState:
    return ExportState([snapshot for state in states for snapshot in state.snapshots], unreachable)


def _merge_export_pages(pages: list[ExportPage], unreachable: list[str]) -> ExportPage:
    return next((page for page in pages if page.chunk is not None), ExportPage(None, unreachable=unreachable))


def _merge_histories(histories: list[HistoryReplies], unreachable: list[str]) -> HistoryReplies:
    # Each member answers only for itself. It lists itself as unreachable if its history has not replied in time.
    replies = [reply for item in histories for reply in item.replies[:1]]
    late = [name for item in histories for name in item.unreachable[:1]]
    return HistoryReplies(replies, sorted(unreachable + late))


def _merge_override_lists(pages: list[OverrideList], unreachable: list[str]) -> OverrideList:
    """Return the owner's page if it has arrived, and otherwise that of this node."""
    return replace(pages[-1], unreachable=unreachable)


def _merge_counts(counts: list[JobCounts], unreachable: list[str]) -> JobCounts:
    return JobCounts(_sum(item.queues for item in counts), unreachable, _sum(item.named_queues for item in counts))


def _merge_stats(stats: list[Stats], unreachable: list[str]) -> Stats:
    tasks: dict[str, dict[str, int]] = {}
    for item in stats:
        for task, counters in item.tasks.items():
            tasks[task] = _sum([tasks.get(task, {}), counters])
    members = [member for item in stats for member in item.members]
    return Stats(
        _sum(item.totals for item in stats),
        tasks,
        unreachable,
        _sum(item.dropped for item in stats),
        members,
        lost_shards=sum(item.lost_shards for item in stats),
        unreachable_nodes=sum(item.unreachable_nodes for item in stats),
    )


def _merge_status(statuses: list[ClusterStatus], unreachable: list[str]) -> ClusterStatus:
    own = statuses[0]
    members = _merge_members(statuses)
    known_tasks = set(_flatten(member.tasks for member in members))
    return ClusterStatus(
        members=members,
        unreachable=unreachable,
        uptime_ms=own.uptime_ms,
        mixed=own.mixed,
        losses=own.losses,
        override_count=own.override_count,
        orphaned_overrides=own.orphaned_overrides,
        queues=_sum(item.queues for item in statuses),
        limited=_sum(item.limited for item in statuses),
        dead=sum(item.dead for item in statuses),
        held=sum(item.held for item in statuses),
        waits_ms=max(item.waits_ms for item in statuses),
        limits=next((item.limits for item in statuses if item.limits), own.limits),
        full_disks=sorted(_flatten(item.full_disks for item in statuses)),
        failed_journals=sorted(_flatten(item.failed_journals for item in statuses)),
        health=list(_flatten(item.health for item in statuses)),
        unfinished_runs=list(_flatten(item.unfinished_runs for item in statuses)),
        missing=sorted(set(_flatten(item.missing for item in statuses)) - known_tasks),
        lacking_ms=_merge_lacking_ms(statuses, known_tasks),
        named_queues=_merge_named_queues(statuses),
        schedules=_merge_schedules(statuses),
        pauses=_merge_pauses(statuses),
        unreachable_nodes=_merge_unreachable_nodes(statuses),
        silent_seeds=sorted(set(_flatten(item.silent_seeds for item in statuses))),
        deaths=latest_deaths(
            death
            for death in _flatten(item.deaths for item in statuses)
            if not any(death.member.incarnation.is_same_process(item.member.incarnation) for item in members)
        ),
    )


def _merge_members(statuses: list[ClusterStatus]) -> list[MemberStatus]:
    """Return the members that this node lists, each with the details from its own answer if there is one."""
    reports = {item.member.incarnation: item for status in statuses for item in status.members if item.is_self}
    return [_with_report(item, reports.get(item.member.incarnation)) for item in statuses[0].members]


def _with_report(member: MemberStatus, report: MemberStatus | None) -> MemberStatus:
    if report is None:
        return member
    return replace(
        member,
        slots=report.slots,
        busy=report.busy,
        used_slots=report.used_slots,
        tasks=report.tasks,
        degraded=report.degraded,
        fenced=report.fenced,
        pools=report.pools,
        slow=report.slow or member.slow,  # A node that has just joined has had no heartbeat with this flag yet.
        slow_task=report.slow_task or member.slow_task,
    )


def _merge_lacking_ms(statuses: list[ClusterStatus], known_tasks: set[str]) -> dict[str, int]:
    # The longest time of each task comes last, and replaces the others.
    times = sorted(_flatten(status.lacking_ms.items() for status in statuses))
    return {task: lacking_ms for task, lacking_ms in times if task not in known_tasks}


def _merge_named_queues(statuses: list[ClusterStatus]) -> dict[str, QueueStatus]:
    queues: dict[str, QueueStatus] = {}
    for status in statuses:
        for name, queue in status.named_queues.items():
            queues.setdefault(name, QueueStatus()).add(queue)
    return queues


def _merge_schedules(statuses: list[ClusterStatus]) -> list[ScheduleInfo]:
    """Return the schedule of each task, from the first answer that has one."""
    by_task = {schedule.task: schedule for status in reversed(statuses) for schedule in status.schedules}
    return [by_task[task] for task in sorted(by_task)]


def _merge_pauses(statuses: list[ClusterStatus]) -> list[Pause]:
    """Return the pauses that this node knows, and the pauses of limits that any member reports."""
    of_limits = [pause for status in statuses for pause in status.pauses if pause.limit]
    return list(dict.fromkeys([*statuses[0].pauses, *of_limits]))


def _merge_unreachable_nodes(statuses: list[ClusterStatus]) -> list[MemberInfo]:
    by_node = {info.incarnation.node: info for status in statuses for info in status.unreachable_nodes}
    return list(by_node.values())


def _merge_erasures(states: list[ErasureState], unreachable: list[str]) -> ErasureState:
    return ErasureState(
        max([state.wall_ms for state in states]),
        sum([state.count for state in states]),
        sorted(_flatten([state.sweeping for state in states])),
        sorted(_flatten([state.scrubbing for state in states])),
        unreachable,
        sorted([clock for state in states for clock in state.clocks]),
    )


def _sum(tables: Iterable[dict[str, int]]) -> dict[str, int]:
    summed: dict[str, int] = {}
    for table in tables:
        for name, count in table.items():
            summed[name] = summed.get(name, 0) + count
    return summed


class _Rule(NamedTuple):
    answer_type: type
    merge: Callable[[list[Any], list[str]], Answer]


_RULES: dict[type, _Rule] = {
    FindJob: _Rule(JobList, _merge_job),
    CountJobs: _Rule(JobCounts, _merge_counts),
    GetStats: _Rule(Stats, _merge_stats),
    GetStatus: _Rule(ClusterStatus, _merge_status),
    BeginExport: _Rule(ExportState, _merge_export_states),
    CheckExport: _Rule(ExportState, _merge_export_states),
    ReadExport: _Rule(ExportPage, _merge_export_pages),
    ListOverrides: _Rule(OverrideList, _merge_override_lists),
    EraseJobs: _Rule(ErasureState, _merge_erasures),
    AskHistory: _Rule(HistoryReplies, _merge_histories),
}
