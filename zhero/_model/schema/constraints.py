"""Constraints on jobs: concurrency limits, rate limits and deduplication rules."""

from __future__ import annotations

from typing import Literal, NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .ids import NO_JOB, JobId
from .payloads import NO_PARAMS
from .timestamps import Version

ALL_TASKS = "all tasks ()"
"""The name of the concurrency limit that applies to all tasks together. The node setting `max_running` creates it."""
HOLDS_PERMIT = ("zhero-holds-permit", "1")
"""The carried header of a permit request whose caller is a job that already holds a permit of the same limit."""

PoolKey = tuple[str, bytes]
"""The key of a permit pool: the limit's name, and the encoded value of the limit's `by` argument."""


@dataclass(frozen=True, slots=True)
class LimitSpec:
    """A cluster-wide concurrency limit or rate limit. Tasks that use the same limit name share one limit.

    Attributes:
        name: The name of the limit. The generated name of a single task's own limit contains brackets, which
            distinguishes it from the names of shared limits.
        running: The maximum number of jobs that run at once; 0 means unlimited.
        by: The name of a task parameter, or a dotted path to a field of it. Each value has its own limit. If empty, all
            jobs share one limit.
        default: The encoded value of the `by` parameter for jobs that omit this argument.
        in_order: Whether jobs run in strict FIFO order, so that a job that waits for a retry blocks later jobs.
        starts: The maximum number of jobs that start within `per_ms`; 0 means unlimited.
        burst: How many jobs may start at the same moment under the rate limit.
        per: "host" or "node" if `running` applies to each host or node separately, and otherwise empty.
    """

    # Do not rename the fields: members compare their task definitions by a hash that includes the field names.
    name: str
    running: int = 0
    by: str = ""
    default: bytes = b""
    in_order: bool = False
    starts: int = 0
    per_ms: int = 0
    burst: int = 1
    per: str = ""

    def __repr__(self) -> str:
        # The task table hash includes this text, so it must stay the same across versions.
        names = [name for name in self.__match_args__ if name != "per" or self.per]
        fields = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
        return f"Limit({fields})"


DuplicatePolicy = Literal["keep", "replace", "again", "raise"]
"""The action to take when a new job duplicates an existing one; see `UniqueRule.then`."""


@dataclass(frozen=True, slots=True)
class UniqueRule:
    """A task's deduplication rule: which jobs are duplicates, and what happens to them.

    Attributes:
        by: The names of the parameters to compare. If empty, all parameters are compared.
        then: The action for a duplicate. "keep" returns the existing job. "replace" gives the new arguments to the
            existing job if that job has not started. "again" does the same, but enqueues a follow-up job if the
            existing job is running. "raise" refuses the new job.
        per_ms: How long after a job was enqueued its duplicates are detected, even if the job has already succeeded. If
            0, duplicates are detected only until the job finishes.
        max_wait_ms: The maximum time between the first enqueue call and the job's due time. Each replacement can
            postpone the job, but not beyond this limit. 0 means no limit.
        defaults: The encoded default values of the compared parameters.
    """

    # Do not rename the class or its fields: members compare task definitions by a hash that includes these names.
    by: tuple[str, ...] = ()
    then: DuplicatePolicy = "keep"
    per_ms: int = 0
    max_wait_ms: int = 0
    defaults: bytes = NO_PARAMS

    @property
    def replaces(self) -> bool:
        """Whether a new job takes the place of the existing job."""
        return self.then in ("replace", "again")


UNKNOWN_RULE, CALLERS_RULE = 0, 1
"""The values of `UniqueKey.rule_hash` for a job that zhero 0.2.0 stored, and for a rule that the caller chose."""


@dataclass(frozen=True, slots=True)
class UniqueKey:
    """The deduplication key of one job. Jobs with equal keys are duplicates.

    Attributes:
        key: A hash of the task name and the compared arguments.
        per_ms: A copy of `UniqueRule.per_ms`.
        is_sequential: The job does not start until the previous job with this key has finished.
        rule_hash: A hash of the task's rule from which the key was computed, or `UNKNOWN_RULE` or `CALLERS_RULE`.
        called_at_ms: The wall clock time of the call that gave the job its arguments, if the rule replaces arguments.
            It is 0 for other rules, and if zhero 0.3.0 or earlier stored the job.
    """

    key: bytes
    per_ms: int = 0
    is_sequential: bool = False
    rule_hash: int = UNKNOWN_RULE
    called_at_ms: int = 0


class RateLimiterState(NamedTuple):
    """The time until which a limit prevents jobs from starting.

    A limit blocks jobs when its rate limit has been reached. A job can also raise `TooMany` to postpone all jobs that
    share its limit.

    Attributes:
        value: The encoded argument value that is blocked, if there is a separate limit for each value of a parameter.
        until_ms: The time at which jobs can start again, on the primary's clock.
    """

    name: str
    value: bytes
    until_ms: int


class LimitPause(NamedTuple):
    """A pause of a limit, because a job raised `TooMany`. Of two pauses of one limit, the greater tuple wins.

    Attributes:
        version: The log position at which the pause was set or lifted.
        since_ms: When the pause began, on the primary's clock.
        task: The task of the job that raised `TooMany`.
        where: The encoded argument that selects the paused jobs, or `NO_PARAMS` if there is none that can be shown.
    """

    version: Version
    is_lifted: bool
    until_ms: int
    since_ms: int
    task: str
    where: bytes


@dataclass(frozen=True, slots=True)
class LimitHistory:
    """The last start and the last pause of a limit. Unlike `RateLimiterState`, they stay valid if the rate changes.

    Attributes:
        value: The encoded argument value, if there is a separate limit for each value of a parameter.
        started_at_ms: When the last job started, on the primary's clock; 0 if that was not recorded.
        started_by: For a slow rate, the job of that start, until its worker returns it unstarted.
        interval_ms: The time that this job has used up, and gives back if it is returned.
    """

    name: str
    value: bytes
    started_at_ms: int = 0
    pause: LimitPause | None = None
    started_by: JobId = NO_JOB
    interval_ms: int = 0

    @property
    def paused_until_ms(self) -> int:
        """The end of the last pause, or 0 if there was none or it was lifted."""
        return 0 if self.pause is None or self.pause.is_lifted else self.pause.until_ms

    def shifted(self, offset_ms: int) -> LimitHistory:
        """Return a copy with `offset_ms` added to all timestamps."""
        pause = self.pause
        if pause is not None:
            pause = pause._replace(until_ms=pause.until_ms + offset_ms, since_ms=pause.since_ms + offset_ms)
        started_at_ms = max(1, self.started_at_ms + offset_ms) if self.started_at_ms else 0
        return LimitHistory(self.name, self.value, started_at_ms, pause, self.started_by, self.interval_ms)
