"""The items of a stream."""

from __future__ import annotations

from typing import Any

from zhero._system.lazy_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Part:
    """A value that a job has emitted, or the notice that all earlier values are withdrawn.

    Example:
        ```python
        async for part in node.stream(job_id, after=cursor):
            text = "" if part.reset else text + part.value
            cursor = part.cursor
        ```

    Attributes:
        cursor: The place after this part. Pass it as `after` to continue there, in any process.
        value: The value that the job has passed to `emit`, or None if `reset` is true.
        reset: Whether the reader must discard what it has received. The output then follows from its start.
    """

    cursor: str
    value: Any
    reset: bool = False
