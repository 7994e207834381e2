"""Public events, and the stream that delivers them to an application.

An event is an immutable record. Its class names the subject (a member, a job, a task or this node), and its `kind`
names what happened. Each subscriber has its own bounded buffer, so a slow subscriber does not affect the node or other
subscribers.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from typing import Literal, Self, cast

from ..core.lazy_dataclass import dataclass
from ..core.schema import events as engine_events
from ..core.schema.ids import JobId, display_id
from ..core.schema.members import MemberInfo
from ..core.schema.values import Failure, Outcome
from ..runtime.cron import format_timestamp
from .pauses import format_where

BUFFER_MAX_COUNT = 10_000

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
TaskEventKind = Literal["scheduled", "unscheduled", "left_out", "paused", "resumed", "missing", "mixed", "renamed"]
NodeEventKind = Literal[
    "joined",
    "paused",
    "confirmed",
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
    "journal_late",
    "journal_caught_up",
]


@dataclass(frozen=True, slots=True)
class MemberEvent:
    """An event about another member of the cluster.

    Only an "owner_changed" event can be about this node itself.

    Attributes:
        kind: The type of event.

            - "joined": The member joined the cluster.
            - "left": The member left the cluster gracefully.
            - "suspected": The member's heartbeats stopped.
            - "refuted": The suspected member proved to be alive.
            - "died": The member was declared dead.
            - "lagging": The member's event loop is delayed.
            - "recovered": The member's event loop is no longer delayed.
            - "unresponsive": The member sends heartbeats but answers no requests.
            - "responsive": The member answers requests again.
            - "outdated": A node was refused because its zhero version is too old. `detail` is that version.
            - "owner_changed": The member became the elected leader (the owner), which manages the delayed queue.
        name: The member's name.
        id: The member's node id, as 32 hexadecimal digits. It changes each time the node starts.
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
            - "merged": A duplicate of this job was enqueued, and the `unique` option merged it into this job.
            - "retried": A run failed, and the job will run again.
            - "snoozed": The job postponed itself by raising `Snooze`, and will run again.
            - Any other value is the final status of a finished job, such as "succeeded" or "failed".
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
            - "mixed": Members have different definitions of the task.
            - "renamed": The task now uses a different function than when its jobs were enqueued. No worker has the old
              function, so the jobs run the new function.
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
            - "paused": The node's process stalled. The node starts no jobs until its membership is confirmed.
            - "confirmed": Another member confirmed that the node is still a member. The node starts jobs again.
            - "majority_lost": The node cannot reach a majority of the members, so it neither starts nor accepts jobs.
            - "majority_found": The node can reach a majority of the members again.
            - "reborn": The node is rejoining the cluster, because other members had declared it dead.
            - "identity_taken": Another process uses this node's id, so this node stops.
            - "took_over": The node took over the jobs of a member that died or left.
            - "doubtful": The node took over at-most-once jobs that may already have started on a lost member. The jobs
              wait until that member returns, or until an operator retries or cancels them. The event also reports jobs
              that are held because their journal is older than the cluster remembers.
            - "shard_lost": A member died, and no live member has a replica of its jobs. Only one node gets this event.
            - "shard_awaits_journal": Like "shard_lost", but the jobs are on a durable disk and are expected to return.
            - "degraded": The number of under-replicated jobs changed.
            - "recovered": The node restored jobs from its journal.
            - "disk_full": The journal's disk is full, so new jobs are refused.
            - "disk_has_room": The journal's disk has free space again.
            - "disk_failed": The journal failed permanently. If the journal was configured explicitly, the node stops.
              Otherwise the node continues without a journal.
            - "journal_late": Writes to the default journal are delayed by a full or slow disk. Jobs are still accepted.
            - "journal_caught_up": Writes to the journal are no longer delayed.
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

    def _wake_reader(self) -> None:
        if self._loop is not None and self._wakeup is not None:
            try:
                self._loop.call_soon_threadsafe(self._wakeup.set)
            except RuntimeError:  # The reader's loop is closed.
                pass


def to_public_event(core_event: engine_events.EngineEvent) -> Event | None:
    """Convert an internal event of the engine to a public event. Return None if the event is only logged."""
    match core_event:
        case engine_events.JobQueued(job, task, _, _, key):
            return _job_event("queued", job, key, task)
        case engine_events.JobMerged(job, task, _, _, key):
            return _job_event("merged", job, key, task)
        case engine_events.JobStarted(job, task, _, attempt, key):
            return _job_event("started", job, key, task, attempt)
        case engine_events.JobRetried(job, task, _, attempt, _, snoozed, failure, key):
            return _job_event("snoozed" if snoozed else "retried", job, key, task, attempt, failure=failure)
        case engine_events.JobFinished(job, task, _, attempt, status, ran_ms, failure, key):
            return _job_event(
                cast("JobEventKind", Outcome(status, failure=failure).status_name),
                job,
                key,
                task,
                attempt,
                ran_ms,
                failure,
            )
        case engine_events.TaskPaused(task, where, _, _, lifted):
            return TaskEvent("resumed" if lifted else "paused", task, format_where(where))
        case engine_events.OccurrenceSkipped(task, due_at_ms, reason):
            return TaskEvent("left_out", task, f"{format_timestamp(due_at_ms)}: {reason}")
        case engine_events.TaskScheduled(task, run_in_ms, _, _):
            return TaskEvent("scheduled", task, f"next in {run_in_ms} ms")
        case engine_events.TaskUnscheduled(task, reason):
            return TaskEvent("unscheduled", task, reason)
        case engine_events.TaskMissing(task, waiting):
            return TaskEvent("missing", task, f"{waiting} jobs wait")
        case engine_events.QueueUnserved(queue, task, waiting):
            return TaskEvent("missing", task, f"{waiting} jobs wait in the queue {queue}, which no node serves")
        case engine_events.TaskMixed(task, others, _):
            return TaskEvent("mixed", task, f"{others} members define the task differently")
        case engine_events.FunctionMissing(task, function, replacement):
            return TaskEvent("renamed", task, f"{replacement} runs in place of {function}")
        case (
            engine_events.DeadLetterDropped()
            | engine_events.ResultsEvicted()
            | engine_events.ReportIgnored()
            | engine_events.PeerMisbehaved()
            | engine_events.PeerUnreachable()
            | engine_events.SeedsSilent()
            | engine_events.AwaitingSuccessor()
        ):
            return None
        case _:
            return _cluster_event(core_event)


def _cluster_event(core_event: engine_events.EngineEvent) -> Event | None:
    match core_event:
        case engine_events.PeerJoined(member, joined):
            return _member_event("joined", member, f"number {joined}")
        case engine_events.PeerSuspected(member, dead_in_ms):
            return _member_event("suspected", member, f"dead in {dead_in_ms} ms")
        case engine_events.SuspicionCleared(member):
            return _member_event("refuted", member)
        case engine_events.PeerDied(member, cause):
            return _member_event("died", member, cause.value)
        case engine_events.PeerLeft(member):
            return _member_event("left", member)
        case engine_events.PeerLagging(member, age_ms, lagging):
            return _member_event("lagging" if lagging else "recovered", member, f"{age_ms} ms" if lagging else "")
        case engine_events.PeerOutdated(member):
            return _member_event("outdated", member, member.version)
        case engine_events.PeerUnresponsive(member, waited_ms, is_over):
            return _member_event("responsive" if is_over else "unresponsive", member, f"{waited_ms} ms")
        case engine_events.Joined(joined, others):
            return NodeEvent("joined", f"number {joined}, {others} others")
        case engine_events.ProcessPaused(duration_ms):
            return NodeEvent("paused", f"{duration_ms} ms")
        case engine_events.MembershipConfirmed():
            return NodeEvent("confirmed")
        case engine_events.MajorityLost(reason):
            return NodeEvent("majority_lost", reason)
        case engine_events.MajorityRegained():
            return NodeEvent("majority_found")
        case engine_events.Rejoined(incarnation):
            return NodeEvent("reborn", f"life {incarnation.rejoin_count}")
        case engine_events.IdentityTaken(other):
            return NodeEvent("identity_taken", f"{other.name} at {other.endpoint}")
        case engine_events.OwnerChanged(owner, epoch, is_local):
            return _member_event("owner_changed", owner, f"epoch {epoch}{', this node' if is_local else ''}")
        case engine_events.TakeoverCompleted(name, jobs):
            return NodeEvent("took_over", name, jobs)
        case engine_events.JobsInDoubt(name, jobs) | engine_events.JobsHeld(name, jobs):
            return NodeEvent("doubtful", name, jobs)
        case engine_events.AtMostOnceJobsHeld(jobs):
            return NodeEvent("doubtful", jobs=jobs)
        case engine_events.ShardLost(loss):
            return NodeEvent("shard_awaits_journal" if loss.awaits_journal else "shard_lost", loss.name, loss.jobs or 0)
        case engine_events.Degraded(jobs):
            return NodeEvent("degraded", jobs=jobs)
        case engine_events.Recovered(jobs):
            return NodeEvent("recovered", jobs=jobs)
        case engine_events.DiskFull(is_over):
            return NodeEvent("disk_has_room" if is_over else "disk_full")
        case engine_events.DiskFailed(reason) | engine_events.JournalLost(reason):
            return NodeEvent("disk_failed", reason)
        case engine_events.JournalLate(is_over):
            return NodeEvent("journal_caught_up" if is_over else "journal_late")
        case _:
            return None


def _job_event(
    kind: JobEventKind,
    job: JobId,
    key: str,
    task: str,
    attempt: int = 0,
    ran_ms: int = 0,
    failure: Failure | None = None,
) -> JobEvent:
    error = f"{failure.kind}: {failure.message}" if failure is not None else None
    return JobEvent(kind, display_id(job, key), task, attempt, ran_ms, error)


def _member_event(kind: MemberEventKind, member: MemberInfo, detail: str = "") -> MemberEvent:
    return MemberEvent(kind, member.name, member.incarnation.node.hex(), member.endpoint, detail)
