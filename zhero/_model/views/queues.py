"""The public views of what holds jobs back: named queues and paused tasks."""

from __future__ import annotations

from dataclasses import field
from datetime import datetime
from typing import Any

from zhero._system.lazy_dataclass import dataclass

from ..codec.values import decode_dict
from ..cron.expressions import in_zone
from ..schema.members import MemberState
from ..schema.payloads import NO_PARAMS
from ..schema.queues import ANY_QUEUE, QUEUE_PAUSE_PREFIX, QueueStatus
from ..schema.requests import ClusterStatus
from ..schema.selectors import ANY_TASK, selector_of
from ..schema.values import Pause
from .redaction import safe_repr


@dataclass(frozen=True, slots=True)
class QueueView:
    """A snapshot of a named queue. Jobs that are due later are not counted.

    Attributes:
        name: The name of the queue.
        waiting: The number of jobs that are due and have not started, whatever blocks them.
        running: The number of jobs that have started.
        slots: The number of slots that can run the queue's jobs. A node that does not list the queue by name shares
            its slots with other queues.
        nodes: The names of the nodes that serve the queue.
        waits_ms: How long the oldest job that only lacks a slot has been waiting, or 0 if there is none.
        is_paused: Whether `pause(queue=...)` has paused the queue.
        is_unserved: Whether jobs cannot start, because no node that has their task serves the queue.
        busy: The number of slots that the running jobs use. A call of a batch task uses one.
    """

    name: str
    waiting: int
    running: int
    slots: int
    nodes: tuple[str, ...]
    waits_ms: int
    is_paused: bool
    is_unserved: bool
    busy: int = 0


def queue_views(status: ClusterStatus) -> dict[str, QueueView]:
    """Return a view of each queue that a task, a node, a waiting job or a pause names."""
    rules = [pause.task for pause in status.pauses if pause.task.startswith(QUEUE_PAUSE_PREFIX)]
    paused = {task.removeprefix(QUEUE_PAUSE_PREFIX) for task in rules}
    members = [item for item in status.members if item.state in (MemberState.ALIVE, MemberState.SUSPECT)]
    pools = [(item.member.name, item.pools or {ANY_QUEUE: item.slots}) for item in members]
    views: dict[str, QueueView] = {}
    for name in sorted({*status.named_queues, *paused}):
        jobs = status.named_queues.get(name, QueueStatus())
        nodes = [(node, count) for node, slots in pools if (count := slots.get(name, slots.get(ANY_QUEUE, 0)))]
        views[name] = QueueView(
            name=name,
            waiting=jobs.waiting,
            running=jobs.running,
            slots=sum(count for _, count in nodes),
            nodes=tuple(node for node, _ in nodes),
            waits_ms=jobs.waits_ms,
            is_paused=name in paused,
            is_unserved=jobs.is_unserved,
            busy=jobs.used_slots,
        )
    return views


# --- pauses -----------------------------------------------------------------------------------------------------------
# The public view of a paused task, and its text form.


@dataclass(frozen=True, slots=True)
class PauseView:
    """A pause rule, which `pause()` or `TooMany` creates. Jobs that match the rule are accepted but do not start.

    Attributes:
        name: The name of the task. For a paused queue, the name of the queue with the prefix "(queue) ". It is
            "(any task)" for another rule without a task.
        where: The arguments that a job must have to be paused. If `TooMany` has paused one key of a limit, a
            `sensitive` key is shown as "(hidden)".
        since: The time at which the pause began.
        until: The time at which the pause ends, or None if it lasts until the task is resumed.
        limit: The name of the limit that a job of the task has paused with `TooMany`, or None if `pause()` created the
            rule. The pause also stops the other tasks that share this limit.
        queue: The name of the queue if the rule pauses a queue or some of its jobs, and otherwise None.
        tags: The tags that a job must have to be paused.
    """

    name: str
    where: dict[str, Any]
    since: datetime
    until: datetime | None
    limit: str | None = None
    queue: str | None = None
    tags: dict[str, str] = field(default_factory=dict[str, str])

    @property
    def is_scoped(self) -> bool:
        """Whether the rule is other than that of a whole queue, or of a task with or without `where`."""
        return self.name == ANY_TASK or bool(self.tags or (self.queue and not self.name.startswith(QUEUE_PAUSE_PREFIX)))

    def __str__(self) -> str:
        filters = _format_filters(self.queue if self.is_scoped else None, self.tags, self.where)
        jobs = f"{self.name} ({filters})" if filters else self.name
        return jobs if self.limit is None else f"{jobs} [TooMany, limit {self.limit}]"


def to_pause_view(pause: Pause) -> PauseView:
    selector, since = selector_of(pause), in_zone(pause.at_ms, "UTC")
    where, until = decode_dict(selector.where) or {}, in_zone(pause.until_ms, "UTC") if pause.until_ms else None
    return PauseView(pause.task, where, since, until, pause.limit or None, selector.queue or None, dict(selector.tags))


def format_where(task: str, where: bytes) -> str:
    """Format the filter of a `pause()` call as text. Return "" if a whole task or a whole queue is paused."""
    if where == NO_PARAMS:
        return ""
    selector = selector_of(Pause(task, where))
    return _format_filters(selector.queue, dict(selector.tags), decode_dict(selector.where) or {})


def _format_filters(queue: str | None, tags: dict[str, str], where: dict[str, Any]) -> str:
    parts = [queue and f"queue {queue}", f"tags {_format_params(tags)}" if tags else "", _format_params(where)]
    return "; ".join([part for part in parts if part])


def _format_params(where: dict[str, Any]) -> str:
    return ", ".join(f"{name}={safe_repr(value)}" for name, value in where.items())
