"""Listing the jobs of a stopped cluster, with sensitive values redacted."""

from __future__ import annotations

from dataclasses import replace
from operator import attrgetter

from ..codec.schedules import decode_request
from ..codec.search import ParamsSearch
from ..codec.values import decode
from ..core.schema.payloads import NO_PARAMS
from ..core.schema.schedules import SCHEDULE_TASK
from ..core.schema.search import TextSearch
from ..core.schema.values import JobInfo, JobState
from ..views.models import JobViews, to_job_view
from .from_journals import StoppedCluster


def list_jobs(cluster: StoppedCluster, task: str | None, text: str, limit: int | None, *, dead: bool) -> JobViews:
    """List the unfinished jobs or the failed jobs, like `Hub.all_jobs` and `Hub.failed_jobs`."""
    infos: list[JobInfo] = []
    sensitive: dict[str, set[str]] = {}  # Without the task's code, only its other jobs show a mark that came later.
    for shard in cluster.shards:
        hidden = shard.hidden_rows()
        for job in (*shard.live(), *shard.dead):
            info = shard.info(job)
            assert info is not None
            sensitive.setdefault(info.task, set()).update(info.sensitive)
            is_listed = info.state not in (JobState.BROADCAST, JobState.COMPLETED) and job not in hidden
            if is_listed and (info.state is JobState.DEAD) == dead and task in (None, info.task):
                infos.append(info)
    search, marked = TextSearch(text, ParamsSearch(text)), [_with_marks(info, sensitive[info.task]) for info in infos]
    infos = [
        new
        for old, new in zip(infos, marked, strict=True)
        if not text or search.matches(new, is_error_redacted=new.sensitive == old.sensitive)
    ]
    infos.sort(key=attrgetter("sort_key"))
    views = JobViews((), [], len(infos), "more" if limit is not None and len(infos) > limit else None)
    for info in infos[:limit]:
        view = to_job_view(info)
        if view.id in views:  # jobs of different tasks can have the same caller-chosen id
            view = to_job_view(replace(info, key=""))
        views[view.id] = replace(view, reason=None)  # No node is running.
    return views


def _with_marks(info: JobInfo, names: set[str]) -> JobInfo:
    if info.task != SCHEDULE_TASK:
        return info if names <= set(info.sensitive) else replace(info, sensitive=tuple(sorted(names)))
    # A dynamic schedule does not record which of its arguments are sensitive, so all of them are redacted.
    schedule = decode_request(info.params)
    if schedule is None:
        return replace(info, params=NO_PARAMS)
    return replace(info, sensitive=tuple(decode(schedule.record.definition.params)))
