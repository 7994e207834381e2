"""`/metrics` in the Prometheus text format.

Any node reports the whole cluster. Per-member series carry the label `node` and disappear when the member leaves, so
apply `rate` or `increase` before summing. Counters come from a job's primary, durations from the node that ran it.
Members of earlier releases omit the series that they do not know.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace

from ..core.schema.requests import DURATION_BUCKETS_MS, ClusterStatus, GetStats, GetStatus, MemberStats, Refused, Stats
from ..core.schema.values import QUEUE_BY_STATE, Incarnation, JobState, MemberInfo, MemberState
from ..errors import Bug
from ..hub import Hub
from ..views.refusals import error_from_refusal

KIND = "text/plain; version=0.0.4; charset=utf-8"

_ENDS = {"succeeded": "succeeded", "dead": "failed", "cancelled": "cancelled"}
_STATES = {
    QUEUE_BY_STATE[state].value: state.value
    for state in (JobState.READY, JobState.ASSIGNED, JobState.DELAYED, JobState.RUNNING)
}

_Labels = Mapping[str, str]
_Samples = Iterable[tuple[str, _Labels, float]]
"""The samples of one metric. Each has a suffix for the metric name, labels and a value."""


async def metrics(hub: Hub) -> str:
    """Query the cluster and return all metrics in the Prometheus text format.

    Raises:
        NotRunning: The node or client is not running.
        NotReached: No node replied.
    """
    status, stats = await asyncio.gather(hub.ask(GetStatus()), hub.ask(GetStats(per_member=True)))
    for answer in (status, stats):
        if isinstance(answer, Refused):
            raise error_from_refusal(answer)
    if not isinstance(status, ClusterStatus) or not isinstance(stats, Stats):
        raise Bug("unexpected reply type for a status or statistics query")
    return "".join(_families(status, stats))


def _families(status: ClusterStatus, stats: Stats) -> Iterator[str]:
    here = [it for it in status.members if it.state in (MemberState.ALIVE, MemberState.SUSPECT)]
    names = _names([*[it.member for it in here], *[it.member for it in stats.members]])
    tasks = {it.member.incarnation: it.tasks for it in here}
    members = [
        _with_zeros(it, {*tasks.get(it.member.incarnation, ())}, set[str]().union(*tasks.values()))
        for it in stats.members
    ]
    yield from _of_jobs(members, names)
    yield from _of_backlog(status, members)
    yield _family("zhero_members", "gauge", "Number of cluster members", [("", {}, len(here))])
    yield _family("zhero_members_silent", "gauge", "Members that did not reply", [("", {}, len(status.unreachable))])
    what = "Tasks that have waiting jobs but that no member defines"
    yield _family("zhero_tasks_missing", "gauge", what, [("", {}, len(status.missing))])
    what = "Number of active pauses"
    yield _family("zhero_pauses", "gauge", what, [("", {}, len(status.pauses))])
    slots = [
        ("", {"node": names[it.member.incarnation], "state": state}, count)
        for it in here
        for state, count in (("busy", min(it.busy, it.slots)), ("free", max(0, it.slots - it.busy)))
    ]
    yield _family("zhero_slots", "gauge", "Worker slots by member and state", slots)

    def each(name: str, what: str, value: Mapping[Incarnation, int]) -> str:
        return _family(name, "gauge", what, [("", {"node": names[life]}, count) for life, count in value.items()])

    yield each(
        "zhero_jobs_degraded",
        "Under-replicated jobs by member",
        {it.member.incarnation: it.degraded for it in here},
    )
    yield each(
        "zhero_owner",
        "1 for the elected leader, which holds the delayed queue",
        {it.member.incarnation: int(it.owner) for it in here},
    )
    yield each(
        "zhero_member_lagging",
        "1 for a member whose event loop is lagging",
        {it.member.incarnation: int(it.lagging) for it in here},
    )


def _of_backlog(status: ClusterStatus, members: list[MemberStats]) -> Iterator[str]:
    rows: dict[str, list[list[int]]] = {task: [] for it in members for task in it.tasks}
    for it in members:
        for task, row in (it.backlog or {}).items():
            rows.setdefault(task, []).append(row)
    backlog = [
        ("", {"task": task, "state": state}, sum(row[column] for row in rows[task]))
        for task in sorted(rows)
        for column, state in enumerate(("ready", "paused", "limited"))
    ]
    yield _family("zhero_backlog_jobs", "gauge", "Waiting jobs by task and state", backlog)
    ages = [("", {"task": task}, max((row[3] for row in rows[task]), default=0) / 1000) for task in sorted(rows)]
    yield _family("zhero_backlog_oldest_ready_seconds", "gauge", "Age of the oldest ready job by task", ages)

    jobs = {state: status.queues.get(queue, 0) for queue, state in _STATES.items()} | {"dead": status.dead}
    for state in ("paused", "limited"):
        jobs[state] = sum(count for _, labels, count in backlog if labels["state"] == state)
        jobs["ready"] = max(0, jobs["ready"] - jobs[state])
    yield _family("zhero_jobs", "gauge", "Jobs by state", [("", {"state": it}, count) for it, count in jobs.items()])
    oldest_s = max((age for _, _, age in ages), default=0.0)
    if any(it.backlog is None for it in members):  # 0.2.0 reports one age, which includes paused and limited jobs
        oldest_s = max(oldest_s, status.waits_ms / 1000)
    yield _family("zhero_oldest_ready_seconds", "gauge", "Age of the oldest ready job", [("", {}, oldest_s)])


def _with_zeros(stats: MemberStats, own_tasks: set[str], all_tasks: set[str]) -> MemberStats:
    """Add the missing series with the value 0. Prometheus sees no increase in a series that starts at 1."""
    counts: dict[str, dict[str, int]] = {task: {} for task in all_tasks}  # any member can be a job's primary
    spans = {task: [0] * (len(DURATION_BUCKETS_MS) + 2) for task in own_tasks}
    return replace(stats, tasks=counts | stats.tasks, durations=spans | stats.durations)


def _of_jobs(members: list[MemberStats], names: Mapping[Incarnation, str]) -> Iterator[str]:
    rows = [
        ({"task": task, "node": names[it.member.incarnation]}, counts)
        for it in members
        for task, counts in sorted(it.tasks.items())
    ]
    for name, what in (("enqueued", "Jobs accepted"), ("started", "Runs started"), ("retried", "Runs retried")):
        counted = [("", labels, counts.get(name, 0)) for labels, counts in rows]
        yield _family(f"zhero_jobs_{name}_total", "counter", what, counted)
    ends = [
        ("", {**labels, "status": status}, counts.get(name, 0))
        for labels, counts in rows
        for name, status in _ENDS.items()
    ]
    yield _family("zhero_jobs_ended_total", "counter", "Finished jobs by status", ends)
    spans = [
        sample
        for it in members
        for task, cells in sorted(it.durations.items())
        for sample in _histogram({"task": task, "node": names[it.member.incarnation]}, cells)
    ]
    yield _family("zhero_job_duration_seconds", "histogram", "Duration of job runs", spans)
    waits = [
        sample
        for it in members
        if it.waits is not None
        for task in sorted(it.tasks)
        for sample in _histogram(
            {"task": task, "node": names[it.member.incarnation]},
            it.waits.get(task, [0] * (len(DURATION_BUCKETS_MS) + 2)),
        )
    ]
    yield _family("zhero_job_wait_seconds", "histogram", "Time from when a job is due until it is assigned", waits)
    lags = [
        ("", {"node": names[it.member.incarnation]}, it.loop_lag_ms / 1000)
        for it in members
        if it.loop_lag_ms is not None
    ]
    yield _family("zhero_loop_lag_seconds", "gauge", "Largest recent delay of the event loop", lags)


def _histogram(labels: _Labels, cells: list[int]) -> Iterator[tuple[str, _Labels, float]]:
    total_ms, *counts = cells
    sum_of = 0
    for limit_ms, count in zip(DURATION_BUCKETS_MS, counts, strict=False):
        sum_of += count
        yield "_bucket", {**labels, "le": f"{limit_ms / 1000:g}"}, sum_of
    yield "_bucket", {**labels, "le": "+Inf"}, sum(counts)
    yield "_sum", labels, total_ms / 1000
    yield "_count", labels, sum(counts)


def _names(members: Iterable[MemberInfo]) -> dict[Incarnation, str]:
    """Return a unique `node` label for each member. Members may share a name, but series must not share labels."""
    found = {it.incarnation: it.name for it in members}
    times = Counter(found.values())
    return {life: name if times[name] == 1 else f"{name} ({life.node.hex()[:8]})" for life, name in found.items()}


def _family(name: str, kind: str, what: str, samples: _Samples) -> str:
    lines = [f"# HELP {name} {what}", f"# TYPE {name} {kind}"]
    for suffix, labels, value in samples:
        told = ",".join(f'{key}="{_escaped(text)}"' for key, text in labels.items())
        lines.append(f"{name}{suffix}{{{told}}} {value}" if told else f"{name}{suffix} {value}")
    return "\n".join(lines) + "\n"


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
