"""The caller's side of an erasure (see `_core/calls/erasure.py`)."""

import asyncio
import math
import time
from dataclasses import replace
from itertools import batched

from zhero._model.rules.erasures import key_of_job, key_of_tags
from zhero._model.schema.erasures import KEYS_MAX_COUNT, EraseJobs, ErasureState
from zhero._model.schema.ids import NO_JOB, JobId, failure_job_id, keyed_id, parse_job_id
from zhero._model.schema.requests import FindJob, JobList, ListJobs
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK
from zhero._model.schema.tags import Tags
from zhero._model.views.erasures import ErasureReport
from zhero._runtime.channel import Channel
from zhero._runtime.history.queries import children_of
from zhero._system.errors import NO_MEMBER_HAS_JOB, JobNotFound, ParamsInvalid

from .jobs import check_job_id, find, find_in_history, queued_view, require_within_reach

ROUNDS_COUNT = 2
"""The rounds of an erasure. The second finds the jobs that were accepted or started until the first had ended."""
POLL_S = 0.05
LOOKUPS_AT_ONCE_COUNT = 50


async def erase(channel: Channel, job_id: str | None, tags: Tags, wait_s: float | None) -> ErasureReport:
    """Erase a job with its descendants, or all jobs with some tags, as `Hub.erase` describes."""
    if (job_id is None) != bool(tags):
        raise ParamsInvalid("`erase` needs either a job's id, or at least one tag such as tags={'tenant': 'acme'}")
    keys = [key_of_tags(tags)]
    call = EraseJobs()
    state = await channel.request(call, ErasureState)  # This raises before any lookup if a member is outdated.
    silent = set[str]()
    if job_id is not None:
        keys = [*map(key_of_job, await _with_descendants(channel, await _jobs_with_id(channel, job_id), silent))]
        state = await channel.request(call, ErasureState)
    count, until_s = 0, math.inf if wait_s is None else time.monotonic() + wait_s
    for _ in range(ROUNDS_COUNT):
        at_ms = max(state.wall_ms, call.at_ms) + 1
        parts = batched(keys, KEYS_MAX_COUNT, strict=False)
        calls = [EraseJobs([*part], at_ms, bool(tags), state.clocks) for part in parts]
        for call in calls:
            state = await channel.request(call, ErasureState)
        while state.sweeping and time.monotonic() < until_s:
            call, state = await _ask_again(channel, call, state)
        count += state.count
    # A backup knows that it must scrub only after its primary has swept, so an earlier answer proves nothing.
    call, state = await _ask_again(channel, call, state)
    while state.scrubbing and time.monotonic() < until_s:
        call, state = await _ask_again(channel, call, state)
    if call.refuses_jobs:
        await channel.request(replace(call, refuses_jobs=False), ErasureState)
    return ErasureReport(count, tuple(sorted({*silent, *state.scrubbing, *state.unreachable})))


async def _ask_again(channel: Channel, call: EraseJobs, state: ErasureState) -> tuple[EraseJobs, ErasureState]:
    await asyncio.sleep(POLL_S)
    call = call.with_new_members(state)
    return call, await channel.request(call, ErasureState)


async def _jobs_with_id(channel: Channel, job_id: str) -> list[JobId]:
    """Return the job with a generated id, or all jobs that have had a custom id."""
    check_job_id(job_id)
    tasks = {info.job: info.task for info in await find(channel, FindJob(NO_JOB, job_id))}
    tasks |= {JobId(int.from_bytes(row.job)): row.task for row in (await find_in_history(channel, None, job_id)).rows}
    if len(names := sorted({*tasks.values()})) > 1:
        raise ParamsInvalid(f"jobs of the tasks {', '.join(names)} have the id {job_id!r}: erase them by their tags")
    # A generated id is erased even if no member knows it, because an absent member may have the job.
    if not (jobs := [*tasks] or [*filter(None, [parse_job_id(job_id)])]):
        await require_within_reach(channel, job_id)
        raise JobNotFound(f"job {job_id!r} is not known: either it never existed, or nothing is left of it")
    return jobs


async def _with_descendants(channel: Channel, jobs: list[JobId], silent: set[str]) -> list[JobId]:
    found = dict.fromkeys(jobs)
    while jobs:
        children: dict[JobId, None] = {}
        for part in batched(jobs, LOOKUPS_AT_ONCE_COUNT, strict=False):
            for own in await asyncio.gather(*[_children(channel, job, silent) for job in part]):
                children |= dict.fromkeys(own)
        jobs = [job for job in children if job not in found]
        found |= children
    return [*found]


async def _children(channel: Channel, job: JobId, silent: set[str]) -> list[JobId]:
    recorded, names = await children_of(channel.ask, job)
    silent.update(names)
    try:
        view = await queued_view(channel, job, with_steps=True)
    except NO_MEMBER_HAS_JOB:
        return recorded
    if view.state == "dead":
        recorded.append(failure_job_id(job, view.attempt))
    if view.name == WORKFLOW_TASK:
        recorded += [info.job for info in (await channel.request(ListJobs(WORKFLOW_TASK, flow=job), JobList)).jobs]
    return [*recorded, *[keyed_id(step.name, step.child_id) for step in view.steps if step.child_id]]
