"""The jobs of batch tasks, which are called *items*. One call of the task's function runs several of them.

An item is an ordinary job everywhere except in flow control: a call uses one slot, so `size` items count as one job.
"""

from typing import NamedTuple

from .stored_as_jobs import TAKE_TASK_PREFIX

BATCH_SIZE_MAX = 10_000
"""The most jobs in one call of a batch task."""
BATCH_WAIT_MAX_MS = 86_400_000
_CALLS_SUFFIX = "(calls)"  # The name of a limit has no parentheses.


class Batching(NamedTuple):
    """The primary's permission to run a job in one call with others. A job without it takes a slot of its own.

    Attributes:
        size: The number of items in a full call.
        full_count: With how many items a call starts at once. A concurrency limit can make this less than `size`.
        wait_ms: How long after it has become due an item may wait for others.
        due_at_ms: When the job became due.
        assigned_at_ms: When it was assigned. The worker converts both times to its own clock.
        has_rate: Whether a rate limit has counted the job's start already.
        full_limits: The job's concurrency limits that have no permit left. Other jobs then wait for the collected items
            with these limits, so their calls start at once.
    """

    size: int
    full_count: int
    wait_ms: int
    due_at_ms: int
    assigned_at_ms: int
    has_rate: bool
    full_limits: tuple[str, ...]

    def received_at(self, now_ms: int) -> Batching:
        """Return a copy with the times on the clock of a worker that receives the job from another node now."""
        return self._replace(due_at_ms=self.due_at_ms + now_ms - self.assigned_at_ms, assigned_at_ms=now_ms)


def call_permit_task(task: str) -> str:
    """Return the internal task whose jobs are the permit requests for the calls of a task with `call_limits`."""
    return f"{TAKE_TASK_PREFIX}{task}{_CALLS_SUFFIX}"


def is_call_permit_task(task: str) -> bool:
    return task.startswith(TAKE_TASK_PREFIX) and task.endswith(_CALLS_SUFFIX)


def slots_for(item_count: int, size: int) -> int:
    """Return the number of slots for which items count. Those that do not fill a call wait without a slot."""
    return item_count // max(1, size)
