"""Values that explain why a job waits, and how much of each limit is in use."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum

from zhero._system.lazy_dataclass import dataclass

from .constraints import LimitSpec
from .ids import NO_JOB, JobId
from .overrides import LimitOverride

FullTasks = Mapping[str, int]
"""The tasks of which a node starts no further job, because their jobs wait in memory there and have reached a bound.

Each task has the greatest depth of its waiting jobs. A deeper job still starts, because they may be waiting for it.
So the descendants of the deepest waiting job in the cluster can always run.
"""


def is_full(full_tasks: FullTasks, task: str, depth: int) -> bool:
    """Return whether a job must not start on the node that has these full tasks."""
    return depth <= full_tasks.get(task, -1)


class Blocker(Enum):
    """A reason why a node must not act now (see `Readiness`). Its name is a cause of `Wait`, in lower case."""

    JOINING = "it has not joined a cluster yet"
    NO_MAJORITY = "it cannot reach a majority of the members"
    STALL = "it has stalled, and the members have yet to confirm that it still belongs to the cluster"
    SURVEY = "it is checking whether a member has newer state of its jobs"
    JOURNAL = "its journal disk is full or has failed, so it could not record the end of a job"
    HOST_JOURNALS = "it is waiting until the other journals on its host are recovered"
    INBOX = "it is reading the jobs that were enqueued while no node was running"
    INBOX_CALLS = "it is about to accept the jobs in its inbox"
    RECOVERY = "the journal of a stopped node has yet to be recovered"
    UNUSED_JOURNAL = "a journal that no node uses has jobs"
    ERASURE = "it is removing erased jobs from its queues"
    LOSS = "all copies of some jobs are out of reach"
    PARTITION = "a member that was declared dead in the last 24 hours may be running across a network partition"
    SILENT_SEED = "an address in `join` has not answered since this cluster started, and may be in another cluster"


@dataclass(frozen=True, slots=True)
class Wait:
    """The reason why a job that is due has not started, as its primary sees it.

    Attributes:
        cause: One of the keys in `_model/views/reasons.py`. It is plain text, so that a later release can add causes.
        limit: The limit that blocks the job.
        job: The job that has to finish first.
        until_ms: The time at which the cause ends, or 0 if that is not known.
    """

    cause: str
    limit: LimitSpec | None = None
    job: JobId = NO_JOB
    until_ms: int = 0


@dataclass(frozen=True, slots=True)
class MemoryWait:
    """The durable wait of a running job that cannot be suspended.

    Attributes:
        text: What the job waits for, such as "sleeping".
        obstacle: Why the job cannot be suspended.
        until_ms: The time of day at which the wait ends, or 0 if it has no limit.
        harmless_ms: For how much longer the job is taken to be no danger to its worker, or 0 (see `shard/crashes.py`).
    """

    text: str
    obstacle: str
    until_ms: int = 0
    is_for_message: bool = False
    harmless_ms: int = 0


@dataclass(slots=True)
class LimitUsage:
    """The current use of a limit. If the limit has several keys, `running` is their sum.

    Attributes:
        limit: The values that are enforced, which include `override`.
        tasks: The tasks that share the limit.
        running: The number of jobs that hold a permit.
        opens_at_ms: For a limit without keys, the time until which its rate or a pause prevents starts; otherwise 0.
        override: The override of the whole limit, or None.
        declared: The values in the code if there is an `override`, and otherwise None. For a task without a limit in
            its code, `running` and `starts` are 0.
        key_override_count: The number of keys that have an override of their own.
    """

    limit: LimitSpec
    tasks: list[str]
    running: int = 0
    opens_at_ms: int = 0
    override: LimitOverride | None = None
    declared: LimitSpec | None = None
    key_override_count: int = 0
