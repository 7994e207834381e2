"""The parts of a member's status that show trouble: stuck work, deaths and lost shards.

`views/problems.py` decides what is a problem.
"""

from __future__ import annotations

from dataclasses import field

from zhero._system.lazy_dataclass import dataclass

from .ids import JobId, NodeId
from .members import NO_TERM, Incarnation, MemberInfo, ShardId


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


@dataclass(frozen=True, slots=True)
class MissingMember:
    """A member that was declared dead although it may still be running, on the other side of a network partition.

    Attributes:
        directory_id: See `Heartbeat`.
        at_ms: When it was declared dead, in ms since the epoch.
        is_found: Whether its node or its data directory has been in the cluster since, and has stopped for certain.
    """

    member: Incarnation
    directory_id: int
    at_ms: int
    is_found: bool = False


# --- losses -----------------------------------------------------------------------------------------------------------
# The record of a shard whose primary has died, and of which no live member has a replica.


@dataclass(frozen=True, slots=True)
class ShardLoss:
    """A shard that the cluster has lost, at least until a dead node returns.

    Attributes:
        member: The member that has died.
        name: The name of that member.
        jobs: The number of jobs in the shard at the member's last heartbeat. None if no heartbeat has shown it.
        at_ms: When the loss was detected, in ms since the epoch.
        awaits_journal: Whether a dead member has the shard on a durable disk, so that the jobs are expected to return.
        is_recovered: Whether the shard has returned since.
        is_given_up: Whether the jobs with `in_order` limits no longer wait for the journal.
    """

    shard_id: ShardId
    member: Incarnation
    name: str
    jobs: int | None
    at_ms: int
    awaits_journal: bool
    is_recovered: bool = False
    is_given_up: bool = False

    @property
    def is_journal_damaged(self) -> bool:
        """Whether the record comes from `loss_of_damaged_journal`, and so names no actual shard."""
        return self.shard_id.term == NO_TERM


def loss_of_damaged_journal(finder: MemberInfo, wall_ms: int) -> ShardLoss:
    """Return the record for the unreadable part of a journal, which may have had jobs of any shard."""
    # The record names no actual node, because a restart of that node would count as the return of the jobs. It names
    # the delayed shard, because custom ids and schedules may be missing too.
    unknown = finder.incarnation._replace(node=NodeId(bytes(16)))
    return ShardLoss(ShardId("delayed", unknown, NO_TERM), unknown, finder.name, None, wall_ms, awaits_journal=False)
