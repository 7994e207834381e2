"""Constraints on jobs: concurrency limits, rate limits and deduplication rules."""

from __future__ import annotations

from typing import Literal, NamedTuple

from ..lazy_dataclass import dataclass
from .payloads import NO_PARAMS


@dataclass(frozen=True, slots=True)
class LimitSpec:
    """A cluster-wide concurrency limit or rate limit. All jobs with a limit of the same name share it.

    Do not rename the fields: members compare their task definitions by a hash that includes the field names.

    Attributes:
        name: The name of the limit. If the limit applies to only one task, its name contains brackets and so cannot
            collide with the name of a shared limit.
        running: The maximum number of jobs that run at once; 0 means unlimited.
        by: The name of a task parameter. Each value of that parameter has its own limit. If empty, all jobs share one
            limit.
        default: The encoded value to use for a job that omits the `by` argument.
        in_order: Strict FIFO: a job that waits for a retry blocks later jobs.
        starts: The maximum number of jobs that start within `per_ms`; 0 means unlimited.
        burst: How many jobs may start at the same moment under the rate limit.
    """

    name: str
    running: int = 0
    by: str = ""
    default: bytes = b""
    in_order: bool = False
    starts: int = 0
    per_ms: int = 0
    burst: int = 1

    def __repr__(self) -> str:
        # The task table hash includes this text, so it must stay the same across versions.
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in self.__match_args__)
        return f"Limit({fields})"


DuplicatePolicy = Literal["keep", "replace", "again", "raise"]
"""The action to take when a new job duplicates an existing one; see `UniqueRule.then`."""


@dataclass(frozen=True, slots=True)
class UniqueRule:
    """A task's deduplication rule: which jobs are duplicates, and what happens to them.

    Do not rename the class or its fields: members compare their task definitions by a hash that includes these names.

    Attributes:
        by: The names of the parameters to compare. If empty, all parameters are compared.
        then: The action for a duplicate. "keep" returns the existing job. "replace" gives a waiting job the new
            arguments. "again" acts like "replace", but if the existing job is running, it enqueues a second job to run
            afterwards. "raise" refuses the new job.
        per_ms: The period during which duplicates of a job are rejected, even if the job has succeeded. The period
            starts when the job is enqueued. With 0, duplicates are rejected until the job finishes.
        max_wait_ms: The longest total time for which duplicates can postpone a job by replacing it, counted from the
            first enqueue call; 0 means no limit.
        defaults: The encoded default values of the compared parameters that a caller may omit.
    """

    by: tuple[str, ...] = ()
    then: DuplicatePolicy = "keep"
    per_ms: int = 0
    max_wait_ms: int = 0
    defaults: bytes = NO_PARAMS


@dataclass(frozen=True, slots=True)
class UniqueKey:
    """The deduplication key of one job. Jobs with equal keys are duplicates.

    Attributes:
        key: A hash of the task name and the compared arguments.
        per_ms: A copy of `UniqueRule.per_ms`.
        is_sequential: The job does not start until the previous job with this key has finished.
    """

    key: bytes
    per_ms: int = 0
    is_sequential: bool = False


class RateLimiterState(NamedTuple):
    """The state of a limit that currently prevents jobs from starting.

    There are two possible causes. Either the rate limit has been reached, or a job has used a snooze to delay all jobs
    that share the limit.

    Attributes:
        name: The name of the limit.
        value: The value of the limit's `by` argument.
        until_ms: The time at which jobs can start again, on the primary's clock.
    """

    name: str
    value: bytes
    until_ms: int
