"""Public events, and the stream that delivers them to an application.

An event is an immutable record. Its class names the subject (a member, a job, a task or this node), and its `kind`
names what happened. Each subscriber has its own bounded buffer, so a slow subscriber does not affect the node or other
subscribers.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from typing import Any, Literal, Self

from zhero._system.lazy_dataclass import dataclass

from ..schema.events import EngineEvent, ShardLost
from ..schema.members import MemberInfo
from ..schema.stored_as_jobs import MESSAGE_TASK
from .event_table import Description
from .models import error_fields

BUFFER_MAX_COUNT = 10_000
"""The maximum number of events that wait for a subscriber. The oldest is dropped first, and counted."""

MemberEventKind = Literal[
    "joined",
    "suspected",
    "refuted",
    "died",
    "left",
    "lagging",
    "recovered",
    "owner_changed",
    "unresponsive",
    "responsive",
    "outdated",
]
JobEventKind = Literal[
    "queued",
    "merged",
    "started",
    "retried",
    "snoozed",
    "interrupted",
    "suspended",
    "succeeded",
    "failed",
    "timed_out",
    "crashed",
    "discarded",
    "cancelled",
    "lost",
    "skipped",
    "expired",
]
TaskEventKind = Literal["scheduled", "unscheduled", "left_out", "paused", "resumed", "missing", "mixed"]
NodeEventKind = Literal[
    "joined",
    "paused",
    "confirmed",
    "not_ready",
    "majority_lost",
    "majority_found",
    "reborn",
    "identity_taken",
    "took_over",
    "doubtful",
    "shard_lost",
    "shard_awaits_journal",
    "degraded",
    "recovered",
    "disk_full",
    "disk_has_room",
    "disk_failed",
    "disk_repaired",
]


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """An event about another member of the cluster.

    Attributes:
        kind: The type of event.

            - "joined", "left": The member joined, or left gracefully.
            - "suspected", "refuted": Its heartbeats stopped, or it then proved to be alive.
            - "died": The member was declared dead.
            - "lagging", "recovered": A delay of its event loop began or ended.
            - "unresponsive", "responsive": It sends heartbeats but answers no requests, or answers again.
            - "outdated": A node was refused because its zhero version is too old. `detail` is that version.
            - "owner_changed": The member, which can be this node, became the owner.
        name: The member's name.
        id: The member's node id, as 32 hexadecimal digits. Without a journal, it changes at each start.
        endpoint: The member's network address.
        detail: Additional information. For "died", how the death was detected: "refused" (connection refused), "silent"
            (no heartbeats), "told" (reported by another member) or "replaced" (another node uses its address).
    """

    kind: MemberEventKind
    name: str
    id: str
    endpoint: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class JobEvent:
    """An event about a job on this node.

    Attributes:
        kind: The type of event.

            - "queued": The job was accepted.
            - "started": A run of the job began.
            - "merged": `unique` merged a duplicate into this job.
            - "retried": A run failed, and the job will run again.
            - "snoozed": The job raised `Snooze`, and will run again.
            - "interrupted": The job's node stopped or died, and the job will run again.
            - "suspended": The job sleeps or waits for a message, and will run again.
            - The job finished with this status.
        id: The id that the application gave the job, or else 32 hexadecimal digits.
        name: The name of the job's task.
        attempt: The number of the run, or 0 if the job has not started.
        ran_ms: The duration of the last run, if the job has finished.
        error: The error type and message, if the run failed.
    """

    kind: JobEventKind
    id: str
    name: str
    attempt: int = 0
    ran_ms: int = 0
    error: str | None = None


@dataclass(frozen=True, slots=True)
class TaskEvent:
    """An event about a task.

    Attributes:
        kind: The type of event.

            - "scheduled", "unscheduled": The task's schedule started or stopped.
            - "left_out": A cron run was skipped, because it would have started too late or because the previous run had
              not finished.
            - "paused", "resumed": The task was paused or resumed. If the pause applies only to jobs with certain
              argument values, `detail` has those values.
            - "missing": Jobs of the task are waiting, but no member defines the task.
            - "mixed": Members have different definitions of the task, or one runs a release that ignores its rename.
        name: The name of the task.
        detail: Additional information, as text.
    """

    kind: TaskEventKind
    name: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """An event about this node.

    Attributes:
        kind: The type of event.

            - "joined": The node became a member of the cluster.
            - "paused", "confirmed": After a stall, the node starts no jobs until its membership is confirmed.
            - "not_ready": The node has not been allowed to start its jobs for a second. `detail` gives the reason.
            - "majority_lost", "majority_found": Without a majority, the node neither starts nor accepts jobs.
            - "reborn": The node is rejoining the cluster, because other members had declared it dead.
            - "identity_taken": Another process uses this node's id, so this node stops.
            - "took_over": The node took over the jobs of a member that died or left.
            - "doubtful": The node holds jobs that may already have run on another node.
            - "shard_lost": A member died, and no live member has a replica of its jobs. Only one node gets this event.
            - "shard_awaits_journal": Like "shard_lost", but the jobs are on a durable disk and are expected to return.
            - "degraded": The number of under-replicated jobs changed.
            - "recovered": The node restored jobs from its journal.
            - "disk_full", "disk_has_room": While the journal's disk is full, the node refuses jobs.
            - "disk_failed", "disk_repaired": While writes to the journal fail, the node refuses jobs.
        detail: Additional information, as text.
        jobs: The number of jobs, if the event concerns jobs and their number is known. For "degraded", 0 means that all
            jobs are fully replicated again.
    """

    kind: NodeEventKind
    detail: str = ""
    jobs: int = 0


@dataclass(frozen=True, slots=True)
class EventsDropped:
    """An event that reports how many events were dropped because the application read the stream too slowly.

    Attributes:
        count: The number of events that were dropped at this point.
    """

    count: int


Event = MemberEvent | JobEvent | TaskEvent | NodeEvent | EventsDropped
"""The type of any event that `node.events()` yields."""


class Events:
    """An asynchronous iterator over the events of a node: `async for event in node.events()`.

    The stream has the events that occur after its creation, and ends when the node stops. It supports one reader, which
    may run on any event loop. If the buffer is full, the oldest events are dropped and the reader receives
    `EventsDropped` in their place.

    Args:
        buffer: The maximum number of unread events.

    Raises:
        ValueError: `buffer` is less than 1.
    """

    def __init__(self, buffer: int = BUFFER_MAX_COUNT) -> None:
        if buffer < 1:
            raise ValueError("`buffer` must be 1 or more")
        self._unread: deque[Event] = deque(maxlen=buffer)
        self._dropped = 0
        self._lock = threading.Lock()  # The reader and the node may be in different threads.
        self._ended = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wakeup: asyncio.Event | None = None

    def take(self) -> list[Event]:
        """Remove and return all unread events without waiting.

        Returns:
            The events, oldest first. If events were dropped, the first item is an `EventsDropped`.
        """
        with self._lock:
            events: list[Event] = [EventsDropped(self._dropped)] if self._dropped else []
            events += self._unread
            self._dropped = 0
            self._unread.clear()
        return events

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if self._wakeup is None:
            self._wakeup, self._loop = asyncio.Event(), asyncio.get_running_loop()
        while True:
            self._wakeup.clear()  # Clear before checking, so that no later event is missed.
            with self._lock:
                if self._dropped:
                    count, self._dropped = self._dropped, 0
                    return EventsDropped(count)
                if self._unread:
                    return self._unread.popleft()
            if self._ended:
                raise StopAsyncIteration
            await self._wakeup.wait()


class EventStream(Events):
    """An `Events` iterator with the methods by which the node feeds it."""

    def push(self, event: Event) -> None:
        """Append an event to the stream. The node calls this method on its own event loop."""
        with self._lock:
            if len(self._unread) == self._unread.maxlen:
                self._dropped += 1
            self._unread.append(event)
        self._wake_reader()

    def end(self) -> None:
        """End the stream. The reader still receives the unread events."""
        self._ended = True
        self._wake_reader()

    def _wake_reader(self) -> None:
        if self._loop is not None and self._wakeup is not None:
            try:
                self._loop.call_soon_threadsafe(self._wakeup.set)
            except RuntimeError:  # The reader's loop is closed.
                pass


def to_public_event(event: EngineEvent) -> Event | None:
    """Convert an internal event of the engine to a public event. Return None if the event is only logged."""
    values = Description(event)
    kind: Any
    subject, _, kind = values.entry.public.format_map(values).partition(".")
    detail = values.entry.detail.format_map(values)
    match subject:
        case "job" if values["task"] != MESSAGE_TASK:
            error = error_fields(getattr(event, "failure", None))["error"]
            attempt, ran_ms = getattr(event, "attempt", 0), getattr(event, "ran_ms", 0)
            return JobEvent(kind, values["id"], values["task"], attempt, ran_ms, error)
        case "task":
            return TaskEvent(kind, values["task"], detail)
        case "member":
            member: MemberInfo = values["member"]
            return MemberEvent(kind, member.name, member.incarnation.node.hex(), member.endpoint, detail)
        case "node":
            jobs = event.loss.jobs if isinstance(event, ShardLost) else getattr(event, "jobs", 0)
            return NodeEvent(kind, detail, jobs or 0)
        case _:
            return None
