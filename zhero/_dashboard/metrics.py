"""The `/metrics` endpoint, in the Prometheus text format.

Every node returns the metrics of the whole cluster. A time series about one member has the label `node`, and disappears
when that member leaves. A sum of counters would then drop, so apply `rate` or `increase` before you sum over members.

The job counters come from the node that stores the job (its primary). The run durations come from the node that ran the
job.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from datetime import timedelta

from zhero._api.hub import Hub
from zhero._api.queries.outboxes import complete_status
from zhero._api.queries.problems import collect_problems
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState
from zhero._model.schema.queues import QueueStatus
from zhero._model.schema.requests import (
    DURATION_BUCKETS_MS,
    ClusterStatus,
    GetStats,
    GetStatus,
    MemberStats,
    MemberStatus,
    Stats,
)
from zhero._model.schema.values import QUEUE_BY_STATE, JobState
from zhero._model.views.outboxes import OutboxView
from zhero._model.views.problems import KINDS, Problem
from zhero._model.views.queues import QueueView, queue_views
from zhero._runtime.channel import channel_of
from zhero._runtime.history.views import Timeline

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PERCENTILE_WINDOW = timedelta(minutes=5)

_STATUS_BY_COUNTER = {"succeeded": "succeeded", "dead": "failed", "cancelled": "cancelled", "expired": "expired"}
_STATES = {
    QUEUE_BY_STATE[state].value: state.value
    for state in (JobState.READY, JobState.ASSIGNED, JobState.DELAYED, JobState.RUNNING)
}

_Labels = Mapping[str, str]
_Samples = Iterable[tuple[str, _Labels, float]]
"""The samples of one metric. Each sample is a tuple of a metric name suffix (such as "_sum"), labels and a value."""


async def render_metrics(hub: Hub) -> str:
    """Query the cluster and return all metrics in the Prometheus text format.

    Raises:
        NotRunning: The node or client is not running.
        NotReached: No node replied.
    """
    channel = channel_of(hub)
    status, stats, timeline = await asyncio.gather(
        channel.request(GetStatus(), ClusterStatus),
        channel.request(GetStats(per_member=True), Stats),
        hub.timeline(since=PERCENTILE_WINDOW),
    )
    view = await complete_status(channel, status)
    problems = await collect_problems(hub, view)
    families = [*_families(status, stats), *_percentile_families(timeline), *_outbox_families(view.outboxes)]
    return "".join([*families, _problem_family(problems)])


def _percentile_families(timeline: Timeline) -> Iterator[str]:
    """Yield the history's percentiles. Histograms of that precision would need 200 series for each task and node."""
    points = timeline.summary.items()
    runs = {task: (point.p50_ms, point.p95_ms) for task, point in points}
    waits = {task: (point.wait_p50_ms, point.wait_p95_ms) for task, point in points}
    for name, subject, times_ms in (("duration", "run", runs), ("wait", "wait", waits)):
        samples = [
            ("", {"task": task, "percentile": percentile}, time_ms / 1000)
            for task, pair in times_ms.items()
            for percentile, time_ms in zip(("50", "95"), pair, strict=True)
            if time_ms is not None
        ]
        help_text = f"Median and 95th percentile of the {subject} times in the last five minutes"
        yield _format_family(f"zhero_job_{name}_percentile_seconds", "gauge", help_text, samples)


def _outbox_families(outboxes: Iterable[OutboxView]) -> Iterator[str]:
    known = [outbox for outbox in outboxes if outbox.rows is not None]
    rows = [("", {"outbox": outbox.name}, outbox.rows or 0) for outbox in known]
    yield _format_family("zhero_outbox_rows", "gauge", "Rows that wait in each transactional outbox", rows)
    ages = [("", {"outbox": outbox.name}, outbox.oldest_ms / 1000) for outbox in known]
    yield _format_family("zhero_outbox_oldest_seconds", "gauge", "Age of the oldest row in each outbox", ages)


def _problem_family(problems: Iterable[Problem]) -> str:
    counts = Counter(problem.kind for problem in problems)
    samples = [("", {"kind": kind, "severity": severity}, counts[kind]) for kind, (severity, _) in KINDS.items()]
    return _format_family("zhero_problems", "gauge", "Number of problems that `zhero status` lists, by kind", samples)


def _families(status: ClusterStatus, stats: Stats) -> Iterator[str]:
    active = [entry for entry in status.members if entry.state in (MemberState.ALIVE, MemberState.SUSPECT)]
    names = _node_labels([*[entry.member for entry in active], *[entry.member for entry in stats.members]])
    tasks = {entry.member.incarnation: entry.tasks for entry in active}
    members = [
        _with_zeros(entry, {*tasks.get(entry.member.incarnation, ())}, set[str]().union(*tasks.values()))
        for entry in stats.members
    ]
    yield from _job_families(members, names)
    yield from _backlog_families(status, members)
    yield from _queue_families(status)
    yield from _loss_families(status, members, names)
    yield _gauge("zhero_members", "Number of cluster members", len(active))
    yield _gauge(
        "zhero_members_silent", "Number of members that did not reply to the metrics query", len(status.unreachable)
    )
    help_text = "Number of tasks that have waiting jobs but are not defined on any member"
    yield _gauge("zhero_tasks_missing", help_text, len(status.missing))
    help_text = "Number of active rules that pause a queue, or all or some jobs of a task"
    yield _gauge("zhero_pauses", help_text, len(status.pauses))
    slots = [
        ("", {"node": names[entry.member.incarnation], "state": state}, count)
        for entry in active
        for state, count in (
            ("busy", min(entry.busy_slots, entry.slots)),
            ("free", max(0, entry.slots - entry.busy_slots)),
        )
    ]
    yield _format_family("zhero_slots", "gauge", "Number of busy and free worker slots on each member", slots)

    def gauge_by_member(name: str, help_text: str, value: Callable[[MemberStatus], int]) -> str:
        samples = [("", {"node": names[entry.member.incarnation]}, value(entry)) for entry in active]
        return _format_family(name, "gauge", help_text, samples)

    yield gauge_by_member(
        "zhero_jobs_degraded", "Number of under-replicated jobs on each member", lambda entry: entry.degraded
    )
    yield gauge_by_member(
        "zhero_owner",
        "1 if the member is the owner, which manages the delayed queue, otherwise 0",
        lambda entry: int(entry.owner),
    )
    yield gauge_by_member(
        "zhero_member_lagging", "1 if the member's event loop is lagging, otherwise 0", lambda entry: int(entry.lagging)
    )


def _backlog_families(status: ClusterStatus, members: list[MemberStats]) -> Iterator[str]:
    rows: dict[str, list[list[int]]] = {task: [] for entry in members for task in entry.tasks}
    for entry in members:
        for task, row in (entry.backlog or {}).items():
            rows.setdefault(task, []).append(row)
    backlog = [
        ("", {"task": task, "state": state}, sum(row[column] for row in rows[task]))
        for task in sorted(rows)
        for column, state in enumerate(("ready", "paused", "limited"))
    ]
    yield _format_family("zhero_backlog_jobs", "gauge", "Waiting jobs by task and state", backlog)
    ages = [("", {"task": task}, max((row[3] for row in rows[task]), default=0) / 1000) for task in sorted(rows)]
    yield _format_family(
        "zhero_backlog_oldest_ready_seconds",
        "gauge",
        "Longest time that a job has been ready to run without starting, by task",
        ages,
    )

    jobs = {state: status.queues.get(queue, 0) for queue, state in _STATES.items()} | {"dead": status.dead}
    for state in ("paused", "limited"):
        jobs[state] = sum(count for _, labels, count in backlog if labels["state"] == state)
        jobs["ready"] = max(0, jobs["ready"] - jobs[state])
    yield _format_family(
        "zhero_jobs", "gauge", "Jobs by state", [("", {"state": entry}, count) for entry, count in jobs.items()]
    )
    oldest_s = max((age for _, _, age in ages), default=0.0)
    yield _gauge(
        "zhero_oldest_ready_seconds", "Longest time that a job has been ready to run without starting", oldest_s
    )


def _queue_families(status: ClusterStatus) -> Iterator[str]:
    queues = queue_views(status)
    jobs = {name: status.named_queues.get(name, QueueStatus()) for name in queues}
    counts = [
        ("", {"queue": name, "state": state}, getattr(jobs[name], "assigned" if state == "lent" else state))
        for name in queues
        for state in ("ready", "paused", "limited", "lent", "running")
    ]
    yield _format_family("zhero_queue_jobs", "gauge", "Due and running jobs by queue and state", counts)

    def gauge(name: str, help_text: str, value: Callable[[QueueView], float]) -> str:
        samples = [("", {"queue": queue.name}, value(queue)) for queue in queues.values()]
        return _format_family(name, "gauge", help_text, samples)

    yield gauge(
        "zhero_queue_oldest_ready_seconds",
        "Longest time that a job has been ready to run without starting, by queue",
        lambda queue: queue.waits_ms / 1000,
    )
    yield gauge("zhero_queue_slots", "Number of worker slots that can run the queue's jobs", lambda queue: queue.slots)
    yield gauge("zhero_queue_paused", "1 if the queue is paused, otherwise 0", lambda queue: int(queue.is_paused))
    yield gauge(
        "zhero_queue_unserved",
        "1 if jobs wait because no member that has their task serves the queue, otherwise 0",
        lambda queue: int(queue.is_unserved),
    )


def _loss_families(
    status: ClusterStatus, members: list[MemberStats], names: Mapping[Incarnation, str]
) -> Iterator[str]:
    reported = [("", {"node": names[entry.member.incarnation]}, entry.lost_shards) for entry in members]
    yield _format_family("zhero_lost_shards_total", "counter", "Lost shards that each member has reported", reported)
    reported = [("", {"node": names[entry.member.incarnation]}, entry.unreachable_nodes) for entry in members]
    help_text = "Nodes that each member has reported because they connect to it but cannot be reached"
    yield _format_family("zhero_unreachable_nodes_total", "counter", help_text, reported)
    missing = [
        ("", {"state": state}, sum(loss.awaits_journal is awaits_journal for loss in status.losses))
        for state, awaits_journal in (("lost", False), ("awaits_journal", True))
    ]
    help_text = "Number of shards that died with their nodes in the last 24 hours and have not returned"
    yield _format_family("zhero_missing_shards", "gauge", help_text, missing)


def _with_zeros(stats: MemberStats, own_tasks: set[str], all_tasks: set[str]) -> MemberStats:
    """Return a copy of a member's statistics, with counters of 0 added for the tasks that have no data yet."""
    # Prometheus computes an increase from two samples. If a counter first appeared with the value 1, the step from 0 to
    # 1 would be missed.
    counts: dict[str, dict[str, int]] = {task: {} for task in all_tasks}  # any member can be a job's primary
    durations = {task: [0] * (len(DURATION_BUCKETS_MS) + 2) for task in own_tasks}
    return replace(stats, tasks=counts | stats.tasks, durations=durations | stats.durations)


def _job_families(members: list[MemberStats], names: Mapping[Incarnation, str]) -> Iterator[str]:
    rows = [
        ({"task": task, "node": names[entry.member.incarnation]}, counts)
        for entry in members
        for task, counts in sorted(entry.tasks.items())
    ]
    for name, help_text in (("enqueued", "Jobs accepted"), ("started", "Runs started"), ("retried", "Runs retried")):
        samples = [("", labels, counts.get(name, 0)) for labels, counts in rows]
        yield _format_family(f"zhero_jobs_{name}_total", "counter", help_text, samples)
    finished = [
        ("", {**labels, "status": status}, counts.get(name, 0))
        for labels, counts in rows
        for name, status in _STATUS_BY_COUNTER.items()
    ]
    yield _format_family("zhero_jobs_ended_total", "counter", "Finished jobs by status", finished)
    durations = [
        sample
        for entry in members
        for task, cells in sorted(entry.durations.items())
        for sample in _histogram({"task": task, "node": names[entry.member.incarnation]}, cells)
    ]
    yield _format_family("zhero_job_duration_seconds", "histogram", "Duration of job runs", durations)
    waits = [
        sample
        for entry in members
        if entry.waits is not None
        for task in sorted(entry.tasks)
        for sample in _histogram(
            {"task": task, "node": names[entry.member.incarnation]},
            entry.waits.get(task, [0] * (len(DURATION_BUCKETS_MS) + 2)),
        )
    ]
    yield _format_family(
        "zhero_job_wait_seconds", "histogram", "Time that a job waits for a worker after the job has become due", waits
    )
    lags = [
        ("", {"node": names[entry.member.incarnation]}, entry.loop_lag_ms / 1000)
        for entry in members
        if entry.loop_lag_ms is not None
    ]
    yield _format_family(
        "zhero_loop_lag_seconds", "gauge", "Longest recent delay of each member's event loop, in seconds", lags
    )


def _histogram(labels: _Labels, cells: list[int]) -> Iterator[tuple[str, _Labels, float]]:
    total_ms, *counts = cells
    cumulative = 0
    for limit_ms, count in zip(DURATION_BUCKETS_MS, counts, strict=False):
        cumulative += count
        yield "_bucket", {**labels, "le": f"{limit_ms / 1000:g}"}, cumulative
    yield "_bucket", {**labels, "le": "+Inf"}, sum(counts)
    yield "_sum", labels, total_ms / 1000
    yield "_count", labels, sum(counts)


def _node_labels(members: Iterable[MemberInfo]) -> dict[Incarnation, str]:
    """Return a unique value of the `node` label for each member.

    If several members have the same name, the label also includes the node id, because Prometheus needs distinct
    labels.
    """
    names = {entry.incarnation: entry.name for entry in members}
    name_counts = Counter(names.values())
    return {
        incarnation: name if name_counts[name] == 1 else f"{name} ({incarnation.node.hex()[:8]})"
        for incarnation, name in names.items()
    }


def _gauge(name: str, help_text: str, value: float) -> str:
    return _format_family(name, "gauge", help_text, [("", {}, value)])


def _format_family(name: str, kind: str, help_text: str, samples: _Samples) -> str:
    lines = [f"# HELP {name} {help_text}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        label_text = ",".join(f'{key}="{_escape_label(text)}"' for key, text in labels.items())
        lines.append(f"{name}{suffix}{{{label_text}}} {value}" if label_text else f"{name}{suffix} {value}")
    return "\n".join(lines) + "\n"


def _escape_label(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
