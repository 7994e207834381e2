"""Task policies: the options that a job reads from the current definition of its task.

A job's `Header` also contains these options, as they were when the job was enqueued. That copy is used only while no
policy is known, for example after a restart with code that no longer has the task.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple

from ..schema.constraints import LimitSpec, UniqueRule
from ..schema.payloads import depth_of
from ..schema.queues import DEFAULT_QUEUE
from ..schema.values import FailureHandler, Header, WorkKey

VALUE_MAX_BYTES = 32
"""The maximum length of a value of a limit's `by` argument, such as a customer id. A longer value is hashed."""


class TaskPolicy(NamedTuple):
    """The options of a task that also apply to the jobs that are already waiting. `TaskSpec` describes the fields.

    Attributes:
        queue: `ANY_QUEUE` for broadcast tasks and for zhero's own tasks, which run on every member with workers.
        header: For a task that is the failure handler of another task, the header of its jobs. Otherwise None.
        other_names: The other names of a renamed task.
        shape: How arguments are converted before they are compared as keys. None while `Feature.EQUAL_KEYS` is lacking:
            they are then compared as they are written.
    """

    priority: int = 0
    limits: tuple[LimitSpec, ...] = ()
    unique: UniqueRule | None = None
    sensitive: tuple[str, ...] = ()
    queue: str = DEFAULT_QUEUE
    on_failure: FailureHandler | None = None
    header: Header | None = None
    other_names: tuple[str, ...] = ()
    shape: bytes | None = b""

    @property
    def needs_owner(self) -> bool:
        """Whether the task's jobs need a cluster-wide decision, and therefore belong in the delayed shard."""
        return bool(self.limits) or self.unique is not None


Policies = Mapping[str, TaskPolicy]
"""The policy of each task, by task name."""


def priority_of(header: Header, policies: Policies) -> int:
    """Return the priority of a job: the one that its caller chose, or else the current priority of its task."""
    return policies[header.task].priority if header.inherits_priority and header.task in policies else header.priority


def work_of(header: Header, policies: Policies) -> WorkKey:
    """Return a job's task, code version, queue and depth. Unless the caller chose a queue, it is that of the task."""
    task = header.task
    queue = header.queue if header.has_own_queue or task not in policies else policies[task].queue
    return task, header.definition or header.function, queue, depth_of(header.carried) if header.key else 0


def limits_of(header: Header, policies: Policies) -> tuple[LimitSpec, ...]:
    """Return the concurrency limits and rate limits that now apply to a job."""
    # A mapped workflow step never runs itself. The limits apply to the jobs of its elements.
    if header.scope == "all" or (header.step is not None and header.step.each):
        return ()
    return policies[header.task].limits if header.task in policies else header.limits


def shape_of(task: str, policies: Policies) -> bytes | None:
    """Return `TaskPolicy.shape`. The jobs of an unknown task keep the keys with which they were stored."""
    return policies[task].shape if task in policies else None


def pool_value(value: bytes) -> bytes:
    """Return the form of an encoded value of a limit's `by` argument that identifies its permit pool."""
    return value if len(value) <= VALUE_MAX_BYTES else b"#" + blake2b(value, digest_size=VALUE_MAX_BYTES).digest()
