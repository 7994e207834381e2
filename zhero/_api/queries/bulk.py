"""The rules that all actions on many jobs share. `kind` names the jobs in errors: "failed" or "waiting"."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta

from zhero._runtime.channel import Channel
from zhero._runtime.history.arguments import parse_time_s
from zhero._system.errors import NO_MEMBER_HAS_JOB, NotReached, ParamsInvalid

CONCURRENT_COUNT = 100
"""The number of jobs that are changed concurrently, before other coroutines run."""


def refuse_empty_filters(kind: str, **filters: object) -> None:
    for argument, value in filters.items():
        # An unset variable must not select every job, and every error contains a space.
        if (isinstance(value, str) and not value.strip()) or (isinstance(value, Mapping) and not value):
            raise ParamsInvalid(f"`{argument}` is empty: pass a filter, or omit it to select all {kind} jobs")


def cut_off_ms(channel: Channel, until: datetime | timedelta | str | None) -> float:
    return math.inf if until is None else round(1000 * parse_time_s("until", until, channel.time_of_day_ms() / 1000))


def refuse_more_jobs(kind: str, count: int, max_count: int | None) -> None:
    # A member that did not reply before, or whose clock is behind, adds jobs from before the cut-off time.
    if max_count is not None and count > max_count:
        matches = "job matches" if count == 1 else "jobs match"
        raise ParamsInvalid(f"nothing was changed: {count} {kind} {matches} now, not {max_count}")


def require_all_members(kind: str, done_count: int, silent: Sequence[str]) -> None:
    if silent:
        names = ", ".join(silent)
        jobs = f"{done_count} {kind} job{'' if done_count == 1 else 's'}"
        raise NotReached(f"done for {jobs}, but {names} did not reply and may have more: try again")


async def apply_to_all[T](
    jobs: Sequence[T], action: Callable[[T], Awaitable[bool]], progress: Callable[[int, int], object] | None = None
) -> int:
    """Apply an action to the jobs in parts, and return the number of times that it succeeded.

    `progress` is called after each part, with the number of handled jobs and the number of all jobs.
    """
    count = 0
    for begin in range(0, len(jobs), CONCURRENT_COUNT):
        part = jobs[begin : begin + CONCURRENT_COUNT]
        try:
            count += await count_successes(action, part)
        except NotReached as error:
            problem = f"stopped with {count} of {len(jobs)} done, and the outcome of {len(part)} more unknown"
            raise NotReached(f"{problem}: {error}") from None
        if progress is not None:
            progress(min(begin + CONCURRENT_COUNT, len(jobs)), len(jobs))
        await asyncio.sleep(0)
    return count


async def count_successes[T](action: Callable[[T], Awaitable[bool]], jobs: Iterable[T]) -> int:
    """Apply an action to the jobs concurrently, and return the number of times that it succeeded."""

    async def apply(job: T) -> bool:
        try:
            return await action(job)
        except NO_MEMBER_HAS_JOB:  # The job has finished, or another caller acted first.
            return False

    return sum(await asyncio.gather(*map(apply, jobs)))
