"""The public results of history queries, and their construction from stored rows and counts."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from datetime import UTC, datetime, timedelta
from typing import Any, cast

from zhero._model.codec.values import decode, decode_dict
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.tags import tags_of
from zhero._model.views.durable_steps import DurableStepView, StepKind, StepOutcome
from zhero._model.views.models import JobView, as_finished, to_datetime, to_json_value, to_step_view
from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from . import counts
from .records import CLEANUP_OF_LABEL, POSITION_SHIFT, Details, Period, Row, unpack_details

DEPLOY_GAP_S = 120
"""The time without a node start after which the next start counts as a new deploy."""
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class HistoryPage(list[JobView]):
    """One page of finished jobs, as a list of `JobView`. The job that finished last comes first.

    Attributes:
        more: The cursor to pass as `after` to get the next page, or None on the last page.
        silent: The names of members that did not reply. Jobs that they have recorded may be missing.
        dropped: The number of attempts and endings, of any task, that were not stored in the searched hours.
        on_disk: Whether any member keeps a history file. If not, finished jobs are kept only for `result_ttl`.
        kept_since: How far back the history files reach for the searched statuses. Jobs that finished earlier may be
            missing. None if no file has had an entry.
    """

    def __init__(
        self,
        jobs: Iterable[JobView] = (),
        more: str | None = None,
        silent: Iterable[str] = (),
        dropped: int = 0,
        on_disk: bool = False,
        kept_since: datetime | None = None,
    ) -> None:
        super().__init__(jobs)
        self.more = more
        self.silent = tuple(silent)
        self.dropped = dropped
        self.on_disk = on_disk
        self.kept_since = kept_since

    def to_dict(self) -> dict[str, Any]:
        """Return the page as a JSON-compatible dict, with the jobs under the key "jobs"."""
        return cast("dict[str, Any]", to_json_value({"jobs": list(self), **vars(self)}))


class LastRuns(dict[str, JobView]):
    """The last finished job of each schedule, by the name of its periodic task or by "plan:" and its own name.

    Attributes:
        silent: The names of members that did not reply. They may have recorded later runs.
    """

    def __init__(self, jobs: Mapping[str, JobView], silent: Iterable[str] = ()) -> None:
        super().__init__(jobs)
        self.silent = tuple(silent)

    def to_dict(self) -> dict[str, Any]:
        """Return the jobs as a JSON-compatible dict, under the key "runs"."""
        return cast("dict[str, Any]", to_json_value({"runs": dict(self), "silent": self.silent}))


@dataclass(frozen=True, slots=True)
class TimelinePoint:
    """The jobs of one period. A percentile is an estimate from a histogram, or None if nothing was measured.

    The percentiles of run times are accurate to within 19%.

    Attributes:
        at: The start of the period.
        succeeded: The number of jobs that succeeded.
        failed: The number of jobs that failed permanently.
        retried: The number of attempts that failed and were followed by a retry.
        cancelled: The number of jobs that were cancelled or expired.
        p50_ms: The median run time of the attempts.
        p95_ms: The 95th percentile of their run time.
        wait_p50_ms: The median time from a job's due time until it was assigned to a worker.
        wait_p95_ms: The 95th percentile of that wait.
    """

    at: datetime
    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    cancelled: int = 0
    p50_ms: float | None = None
    p95_ms: float | None = None
    wait_p50_ms: float | None = None
    wait_p95_ms: float | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the point as a JSON-compatible dict."""
        return {item.name: to_json_value(getattr(self, item.name)) for item in fields(self)}


@dataclass(frozen=True, slots=True)
class DeployView:
    """A deploy or a restart: one or more nodes that started at most two minutes apart.

    Attributes:
        at: The time at which the first of the nodes started.
        nodes: The names of the nodes.
    """

    at: datetime
    nodes: tuple[str, ...]

    def to_dict(self) -> dict[str, Any]:
        """Return the deploy as a JSON-compatible dict."""
        return {"at": self.at.isoformat(), "nodes": list(self.nodes)}


@dataclass(frozen=True, slots=True)
class Timeline:
    """Job counts and percentiles over time. Every series has one point for each step, oldest first.

    Attributes:
        step: The length of each period: a minute or an hour.
        since: The start of the first period.
        until: The end of the last period.
        total: The series of all requested tasks together.
        tasks: The series of each task that had jobs, by task name.
        summary: One point for the whole time range, by task name.
        deploys: The deploys and restarts in the time range, oldest first.
        silent: The names of members that did not reply. Their counts may be missing.
        on_disk: Whether any member keeps a history file. If not, the counts are lost when the whole cluster stops.
    """

    step: timedelta
    since: datetime
    until: datetime
    total: tuple[TimelinePoint, ...]
    tasks: Mapping[str, tuple[TimelinePoint, ...]]
    summary: Mapping[str, TimelinePoint]
    deploys: tuple[DeployView, ...] = ()
    silent: tuple[str, ...] = ()
    on_disk: bool = False

    def to_dict(self) -> dict[str, Any]:
        """Return the timeline as a JSON-compatible dict. The step is given in seconds."""
        return {
            "step": int(self.step.total_seconds()),
            "since": self.since.isoformat(),
            "until": self.until.isoformat(),
            "total": [point.to_dict() for point in self.total],
            "tasks": {task: [point.to_dict() for point in points] for task, points in self.tasks.items()},
            "summary": {task: point.to_dict() for task, point in self.summary.items()},
            "deploys": [deploy.to_dict() for deploy in self.deploys],
            "silent": list(self.silent),
            "on_disk": self.on_disk,
        }


def job_view(row: Row) -> JobView:
    """Return the view of the job whose ending or attempt is stored in `row`."""
    details: Details = unpack_details(row.details)
    started_at, ended_at = times_of(row, details)
    is_broadcast_child = details.scope == "all" and bool(row.parent)
    has_result, result = _result_of(row, details)
    view = JobView(
        id=display_id(JobId(int.from_bytes(row.job)), row.key),
        name=row.task,
        scope=details.scope,
        params=decode_dict(details.params) or {},
        priority=details.priority,
        attempt=details.attempt,
        tries=details.tries,
        enqueued_at=to_datetime(details.enqueued_at_ms),
        started_at=started_at,
        node=details.node or None,
        parent=row.parent.hex() or None,
        number=details.number,
        ended_at=ended_at,
        queue_name=row.queue,
        step=None if details.step is None else to_step_view(details.step),
        result=result,
        has_result=has_result,
        is_truncated=details.is_cut,
        can_run_again=details.is_exact
        and not (is_broadcast_child or row.task == WORKFLOW_TASK or (details.step is not None and details.step.each)),
        schedule=row.schedule or None,
        tags=dict(tags_of(details.labels)),
        cleanup_of=dict(details.labels).get(CLEANUP_OF_LABEL),
    )
    return as_finished(view, row.status or details.attempt_status, details.failure)


def saved_step_views(ending: Row) -> tuple[DurableStepView, ...]:
    """Return the durable steps that are stored with the ending of a job."""
    details: Details = unpack_details(ending.details)
    return tuple(
        DurableStepView(
            step.number,
            cast("StepKind", step.kind),
            step.name,
            cast("StepOutcome", step.outcome),
            step.key,
            step.tries,
            step.duration_ms,
            step.size_bytes,
            to_datetime(step.until_ms),
            step.error,
            to_datetime(step.ended_at_ms),
            step.value,
            step.error_message,
            step.is_queued,
            step.child_id,
        )
        for step in details.steps
    )


def timeline_view(
    steps_s: range, periods: Iterable[Period], starts: Iterable[tuple[int, str]], silent: Sequence[str], on_disk: bool
) -> Timeline:
    """Add up the periods of all stores. `steps_s` holds the start time of each period."""
    by_task = defaultdict[str, dict[int, counts.Cells]](lambda: defaultdict(Counter))
    total = defaultdict[int, counts.Cells](Counter)
    summary = defaultdict[str, counts.Cells](Counter)
    for period in periods:
        cells = counts.unpack_cells(period.cells)
        for target in (by_task[period.task][period.at_s], total[period.at_s], summary[period.task]):
            target.update(cells)
    empty = {at_s: TimelinePoint(_from_microseconds(at_s * 1_000_000)) for at_s in steps_s}

    def series(cells: Mapping[int, counts.Cells]) -> tuple[TimelinePoint, ...]:
        return tuple(_point(point.at, cells[at_s]) if at_s in cells else point for at_s, point in empty.items())

    step, since = timedelta(seconds=steps_s.step), empty[steps_s[0]].at
    return Timeline(
        step,
        since,
        since + len(steps_s) * step,
        series(total),
        {task: series(by_task[task]) for task in sorted(by_task)},
        {task: _point(since, summary[task]) for task in sorted(summary)},
        _deploys(starts),
        tuple(silent),
        on_disk,
    )


def _point(at: datetime, cells: counts.Cells) -> TimelinePoint:
    return TimelinePoint(
        at,
        cells[counts.SUCCEEDED],
        cells[counts.FAILED],
        cells[counts.RETRIED],
        cells[counts.CANCELLED],
        counts.run_percentile_ms(cells, 0.5),
        counts.run_percentile_ms(cells, 0.95),
        counts.wait_percentile_ms(cells, 0.5),
        counts.wait_percentile_ms(cells, 0.95),
    )


def _deploys(starts: Iterable[tuple[int, str]]) -> tuple[DeployView, ...]:
    groups: list[list[tuple[int, str]]] = []
    for start in sorted(set(starts)):
        if not groups or start[0] - groups[-1][-1][0] > DEPLOY_GAP_S * 1000:
            groups.append([])
        groups[-1].append(start)
    return tuple(
        DeployView(_from_microseconds(group[0][0] * 1000), tuple(name for _, name in group)) for group in groups
    )


def times_of(row: Row, details: Details) -> tuple[datetime | None, datetime]:
    """Return the start of the row's attempt, if it is known, and its end."""
    ended_us = row.position >> POSITION_SHIFT
    started_at = None if details.duration_us < 0 else _from_microseconds(ended_us - details.duration_us)
    return started_at, _from_microseconds(ended_us)


def _from_microseconds(at_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=at_us)


def _result_of(row: Row, details: Details) -> tuple[bool, Any]:
    """Return whether a row has the result of its job, and that result."""
    if details.result:
        try:
            return True, decode(details.result)
        except ParamsInvalid:
            return False, None
    is_in_other_jobs = row.task == WORKFLOW_TASK or (details.scope == "all" and not row.parent)
    # A job that has succeeded has a failure if its result could not be encoded or kept.
    return row.status == "succeeded" and not (details.is_result_omitted or is_in_other_jobs or details.failure), None
