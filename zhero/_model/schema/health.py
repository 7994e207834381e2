"""The parts of a member's status that show stuck work and deaths. `views/problems.py` decides what is a problem."""

from __future__ import annotations

from dataclasses import field

from zhero._system.lazy_dataclass import dataclass

from .ids import JobId
from .members import MemberInfo


@dataclass(frozen=True, slots=True)
class OverdueThread:
    """A thread that is still running after the timeout of its job.

    Attributes:
        key: The job's custom id, or "".
        is_blocking: Whether the job counts as running until the thread returns.
    """

    task: str
    job: JobId
    key: str
    is_blocking: bool


@dataclass(slots=True)
class NodeHealth:
    """What only a member knows about itself.

    Attributes:
        node: The name of the member.
        timed_runs: The scheduled runs on this member that have a timeout.
        descriptor_limit: The process's limit on open files if it has almost reached that limit, and otherwise 0.
        has_journal: Whether the member has started with a journal, or None if that is not known.
        failed_percent: The share of `max_jobs` or `max_bytes` that the failed jobs of its shards and replicas use.
    """

    node: str
    overdue_threads: list[OverdueThread] = field(default_factory=list[OverdueThread])
    timed_runs: list[JobId] = field(default_factory=list[JobId])
    descriptor_limit: int = 0
    has_journal: bool | None = None
    failed_percent: int = 0


@dataclass(frozen=True, slots=True)
class UnfinishedRun:
    """The latest run of a schedule, which has to finish before the next one can start.

    Attributes:
        schedule: The name of the dynamic schedule, or "" for a periodic task.
        key: The job's custom id, or "".
        is_late: Whether the schedule's next run would have been due by now.
        for_ms: How long the job has been running, or else waiting to start. It is 0 during a pause, and during any
            wait whose end is known.
    """

    task: str
    schedule: str
    job: JobId
    key: str
    is_late: bool
    has_started: bool
    for_ms: int


@dataclass(frozen=True, slots=True)
class Death:
    """A member that was declared dead.

    Attributes:
        at_ms: When that happened, in ms since the epoch.
        is_directory_in_use: Whether a live member is known to use its data directory, and so to have its history.
    """

    member: MemberInfo
    at_ms: int
    is_directory_in_use: bool
