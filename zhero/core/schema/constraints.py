"""Constraints on jobs: concurrency limits, rate limits and deduplication rules."""

from __future__ import annotations

from typing import Literal, NamedTuple

from ..lazy_dataclass import dataclass
from .payloads import NO_PARAMS


@dataclass(frozen=True, slots=True)
class LimitSpec:
    """A cluster-wide concurrency limit or rate limit. All jobs with a limit of the same name share it.

    Do not rename the fields: they are part of the task table hash that members exchange.

    Attributes:
        name: The name of the limit. A limit private to one task has brackets in its name, so that it cannot collide
            with a shared limit.
        running: The maximum number of jobs that run at once; 0 means unlimited.
        by: The name of a parameter. Each of its values is limited separately. Empty means one limit for all jobs.
        default: The encoded value to use for a job that omits the `by` argument.
        in_order: Strict FIFO: a job that waits for a retry blocks later jobs.
        starts: The maximum number of jobs that start within `per_ms`; 0 means unlimited.
        burst: How many of those jobs may start at the same time.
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

    Do not rename the class or its fields: they are part of the task table hash that members exchange.

    Attributes:
        by: The names of the parameters to compare; empty means all.
        then: "keep" returns the existing job. "replace" gives a waiting job the new arguments. "again" does that too,
            and enqueues a follow-up job if the existing one is running. "raise" refuses the new job.
        per_ms: How long after its enqueue a job blocks duplicates, even after it has succeeded; 0 means until it
            finishes.
        max_wait_ms: A job runs at most this long after its enqueue, however often it is replaced; 0 means no limit.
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
    """The time up to which a rate limit's starts are used up, or its jobs are snoozed.

    Attributes:
        name: The name of the limit.
        value: The value of the limit's `by` argument.
        until_ms: A timestamp on the primary's clock.
    """

    name: str
    value: bytes
    until_ms: int
