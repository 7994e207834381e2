"""The rules for combining the members' answers to a cluster-wide query (`gather.py`) into one answer."""

from __future__ import annotations

from dataclasses import replace

from ..schema.ids import JobId
from ..schema.queues import QueueStatus
from ..schema.requests import ClusterStatus, JobList, ScheduleInfo, Stats
from ..schema.values import JobInfo, JobState


def merge_found(lists: list[JobList], unreachable: list[str]) -> JobList:
    """Merge the answers of all members to a job lookup.

    If an unfinished job and a finished job have the same id, the unfinished job is returned.
    """
    found: dict[JobId, JobInfo] = {}
    for info in [info for listing in lists for info in listing.jobs]:
        if info.job not in found or info.state is not JobState.ABSENT:
            found[info.job] = info
    return JobList(list(found.values()), len(found), unreachable)


def sum_counts(tables: list[dict[str, int]]) -> dict[str, int]:
    summed: dict[str, int] = {}
    for table in tables:
        for name, count in table.items():
            summed[name] = summed.get(name, 0) + count
    return summed


def merge_stats(stats: list[Stats], unreachable: list[str]) -> Stats:
    tasks: dict[str, dict[str, int]] = {}
    for item in stats:
        for task, counters in item.tasks.items():
            tasks[task] = sum_counts([tasks.get(task, {}), counters])
    members = [member for item in stats for member in item.members]
    return Stats(
        sum_counts([item.totals for item in stats]),
        tasks,
        unreachable,
        sum_counts([item.dropped for item in stats]),
        members,
        lost_shards=sum(item.lost_shards for item in stats),
        unreachable_nodes=sum(item.unreachable_nodes for item in stats),
    )


def merge_status(statuses: list[ClusterStatus], unreachable: list[str]) -> ClusterStatus:
    """Merge the members' answers to a status query.

    The list of members comes from `statuses[0]`, which is this node's own answer. The details of each member, such as
    its load, come from the member's own answer if there is one.
    """
    own = statuses[0]
    self_reports = {item.member.incarnation: item for status in statuses for item in status.members if item.is_self}
    schedules: dict[str, ScheduleInfo] = {}
    for status in reversed(statuses):
        schedules.update((schedule.task, schedule) for schedule in status.schedules)
    members = [
        replace(
            item,
            slots=report.slots,
            busy=report.busy,
            tasks=report.tasks,
            degraded=report.degraded,
            fenced=report.fenced,
            pools=report.pools,
            slow=report.slow or item.slow,  # A node that has just joined has had no heartbeat with this flag yet.
            slow_task=report.slow_task or item.slow_task,
        )
        if (report := self_reports.get(item.member.incarnation)) is not None
        else item
        for item in own.members
    ]
    known = {task for item in members for task in item.tasks}
    missing = {task for status in statuses for task in status.missing} - known
    # The longest time of each task comes last, and replaces the others.
    lacking_ms = dict(sorted(item for status in statuses for item in status.lacking_ms.items() if item[0] not in known))
    named_queues: dict[str, QueueStatus] = {}
    for status in statuses:
        for name, queue in status.named_queues.items():
            named_queues.setdefault(name, QueueStatus()).add(queue)
    return ClusterStatus(
        named_queues=named_queues,
        members=members,
        queues=sum_counts([item.queues for item in statuses]),
        dead=sum(item.dead for item in statuses),
        schedules=sorted(schedules.values(), key=lambda schedule: schedule.task),
        missing=sorted(missing),
        uptime_ms=own.uptime_ms,
        unreachable=unreachable,
        mixed=own.mixed,
        pauses=list(
            dict.fromkeys([*own.pauses, *[pause for item in statuses for pause in item.pauses if pause.limit]])
        ),
        waits_ms=max(item.waits_ms for item in statuses),
        limited=sum_counts([item.limited for item in statuses]),
        limits=next((item.limits for item in statuses if item.limits), own.limits),
        losses=own.losses,
        held=sum(item.held for item in statuses),
        full_disks=sorted(name for item in statuses for name in item.full_disks),
        failed_journals=sorted(name for item in statuses for name in item.failed_journals),
        health=[report for item in statuses for report in item.health],
        unfinished_runs=[run for item in statuses for run in item.unfinished_runs],
        lacking_ms=lacking_ms,
        unreachable_nodes=list(
            {info.incarnation.node: info for status in statuses for info in status.unreachable_nodes}.values()
        ),
    )
