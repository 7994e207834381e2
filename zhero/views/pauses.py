"""The public view of a paused task, and its text form."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from ..codec.values import decode_dict
from ..core.lazy_dataclass import dataclass
from ..core.schema.queues import QUEUE_PAUSE_PREFIX
from ..core.schema.values import Pause
from ..cron.expressions import in_zone
from .redaction import safe_repr


@dataclass(frozen=True, slots=True)
class PauseView:
    """A pause rule, which `pause()` or `TooMany` creates. Jobs that match the rule are accepted but do not start.

    Attributes:
        name: The name of the task. For a paused queue, the name of the queue with the prefix "(queue) ".
        where: The arguments that a job must have to be paused. If empty, all jobs of the task are paused. If
            `TooMany` has paused one key of a limit, a `sensitive` key is shown as "(hidden)".
        since: The time at which the pause began.
        until: The time at which the pause ends, or None if it lasts until the task is resumed.
        limit: The name of the limit that a job of the task has paused with `TooMany`, or None if `pause()` created the
            rule. The pause also stops the other tasks that share this limit.
        queue: The name of the queue if the rule pauses a queue, and otherwise None.
    """

    name: str
    where: dict[str, Any]
    since: datetime
    until: datetime | None
    limit: str | None = None
    queue: str | None = None

    def __str__(self) -> str:
        jobs = f"{self.name} ({_format_params(self.where)})" if self.where else self.name
        return jobs if self.limit is None else f"{jobs} [TooMany, limit {self.limit}]"


def to_pause_view(pause: Pause) -> PauseView:
    until = in_zone(pause.until_ms, "UTC") if pause.until_ms else None
    queue = pause.task.removeprefix(QUEUE_PAUSE_PREFIX) if pause.task.startswith(QUEUE_PAUSE_PREFIX) else None
    return PauseView(
        pause.task, decode_dict(pause.where) or {}, in_zone(pause.at_ms, "UTC"), until, pause.limit or None, queue
    )


def format_where(where: bytes) -> str:
    """Format the argument filter of a `pause()` call as text. Return "" if all jobs of the task are paused."""
    return _format_params(decode_dict(where) or {})


def _format_params(where: dict[str, Any]) -> str:
    return ", ".join(f"{name}={safe_repr(value)}" for name, value in where.items())
