"""Job ids and node ids.

A job id is a 128-bit integer, created by the process that enqueues the job. It consists of 64 random bits, drawn once
per process, and a counter. This is faster than `uuid4` (0.14 us against 1.7 us), and the ids of one process increase.

When several nodes must derive the same id independently, the id is a hash: see `occurrence_id`, `keyed_id`,
`child_job_id`, `failure_job_id` and `step_id`.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import NewType, cast

JobId = NewType("JobId", int)
"""A 128-bit integer that identifies a job."""
NodeId = NewType("NodeId", bytes)
"""The identity of a node: 16 random bytes."""

NO_JOB = JobId(0)
_CHILD_MARK = ".child-"


class IdSource:
    """A generator of job ids. The upper 64 bits of each id are a fixed random value, and the lower 64 are a counter."""

    __slots__ = ("_next",)

    def __init__(self, origin: int) -> None:
        self._next = (origin & 0xFFFF_FFFF_FFFF_FFFF) << 64 | 1

    def take(self) -> JobId:
        return self.take_many(1)[0]

    def take_many(self, count: int) -> list[JobId]:
        """Return `count` new, consecutive ids."""
        first = self._next
        self._next += count
        return cast("list[JobId]", list(range(first, first + count)))


def format_job_id(job: JobId) -> str:
    """Format a job id as 32 hexadecimal digits."""
    return f"{job:032x}"


def parse_job_id(text: str) -> JobId | None:
    """Parse the output of `format_job_id`. Return None if the text is not a job id."""
    if len(text) != 32 or any(c not in "0123456789abcdef" for c in text):
        return None
    return JobId(int(text, 16))


def origin_of(job: JobId) -> int:
    """Return the part that all ids of one `IdSource` share. It has no meaning for a derived id."""
    return job >> 64


def is_derived(job: JobId) -> bool:
    """Return whether an id is a hash, such as a custom id. One hash in 16 million looks like a counter instead."""
    return (job & 0xFFFF_FFFF_FFFF_FFFF) >> 40 != 0


def rendezvous_rank(chooser: NodeId, candidate: NodeId) -> bytes:
    """Return a sort key that gives each choosing node its own stable, random order of the candidates."""
    return blake2b(chooser + candidate, digest_size=8).digest()


def _digest(kind: bytes, *parts: bytes) -> JobId:
    hashed = blake2b(kind, digest_size=16)
    for part in parts:
        hashed.update(len(part).to_bytes(4))
        hashed.update(part)
    return JobId(int.from_bytes(hashed.digest()))


def occurrence_id(task: str, number: int) -> JobId:
    """Return the job id for run number `number` of the periodic task `task`. Every node computes the same id."""
    return _digest(b"round", task.encode(), number.to_bytes(8))


def display_id(job: JobId, key: str) -> str:
    """Return the id to show to users: the custom id (`key`) if there is one, or else `job` in hexadecimal."""
    return key or format_job_id(job)


def keyed_id(task: str, key: str) -> JobId:
    """Return the job id for a custom id (`options(id=...)`). Each task has its own namespace of custom ids."""
    return _digest(b"keyed", task.encode(), key.encode())


def next_keyed_id(job: JobId) -> JobId:
    """Return the id of the job that gets the custom id of `job` after `job` has freed it."""
    return _digest(b"next", job.to_bytes(16))


def stored_call_id(first: JobId, called_at_ms: int) -> JobId:
    """Return the alias of the job that a call from an outbox or an inbox has created for a custom id."""
    return _digest(b"stored", first.to_bytes(16), str(called_at_ms).encode())


def new_call_id(sender: NodeId, number: int) -> int:
    """Return a positive 63-bit `Enqueue.call_id`."""
    return _digest(b"call", sender, str(number).encode()) >> 65 or 1


def child_key(parent: str, token: bytes) -> str:
    """Return the id that `invoke` gives to a child of the job `parent`. `token` consists of 8 random bytes."""
    return f"{parent}{_CHILD_MARK}{token.hex()}"


def is_child_key(key: str) -> bool:
    return key[:-16].endswith(_CHILD_MARK)


def child_job_id(parent: JobId, node: NodeId) -> JobId:
    """Return the id of the job that runs on `node` as part of the broadcast job `parent`."""
    return _digest(b"part", parent.to_bytes(16), node)


def batch_call_id(items: Iterable[JobId]) -> JobId:
    """Return the id of a call of a batch task. Calls with the same jobs have the same id."""
    return _digest(b"batch", b"".join([job.to_bytes(16) for job in sorted(items)]))


def failure_job_id(failed: JobId, attempt: int) -> JobId:
    """Return the id of the `on_failure` job for the job `failed`, whose last attempt had the number `attempt`."""
    return _digest(b"failure", failed.to_bytes(16), attempt.to_bytes(8))


def cleanup_job_id(idempotency_key: bytes) -> JobId:
    """Return the id of the cleanup job for the cancelled job with this key. It is always `is_derived`."""
    return JobId(_digest(b"cleanup", idempotency_key) | 1 << 63)


def reissued_id(job: JobId, called_at_ms: int) -> JobId:
    """Return the id of the job for a call that was merged into `job` after `job` had finished elsewhere."""
    return _digest(b"reissued", job.to_bytes(16), str(called_at_ms).encode())


def step_id(flow: JobId, number: int, element: int = -1) -> JobId:
    """Return the job id of step `number` in the workflow `flow`.

    If the step runs one job for each item of a list, `element` is the index of the item.
    """
    return _digest(b"step", flow.to_bytes(16), number.to_bytes(4), (element + 1).to_bytes(4))
