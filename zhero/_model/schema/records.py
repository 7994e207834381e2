"""The state that a primary keeps for its jobs and schedules, and the `Chunk` type that transfers this state.

A `Chunk` holds a part of a shard's state. Members exchange chunks to create a replica, and to move a shard to another
primary.

Timestamps are in ms on the clock of the primary that made the chunk. `Chunk.shifted` converts them to another clock.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import field, replace
from enum import Enum
from operator import attrgetter, itemgetter
from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .constraints import LimitHistory, RateLimiterState
from .ids import NO_JOB, JobId, NodeId
from .limits import NUMBER_MAX
from .mail import NO_MAIL, Mailbox
from .members import Incarnation
from .payloads import ENCODED_NONE, CarriedHeaders
from .schedules import CRON_FREQUENCY_MS
from .stored_output import without_output
from .timestamps import NO_VERSION, Version
from .values import JOB_LOST, SUSPENSION_KINDS, Failure, Header, JobState, Outcome, ProgressReport, Status

PREFIX_BYTES = 16
"""The size of the metadata that precedes the arguments when a queued job is stored as `bytes`.

The metadata has three fields: the index of the job's `Header` in a list of headers (4 bytes), the enqueue time (6
bytes), and the due time (6 bytes; 0 if the job is not delayed).
"""
FAILED_JOB_BYTES = 200
"""The size that is counted for a failed job in addition to its data, so that the number of failed jobs is bounded."""
JobOrigin = tuple[JobId, int, int]
"""A job, with the log id and the index of the entry that enqueued it."""


@dataclass(slots=True)
class JobRecord:
    """The mutable state that the primary keeps for a job after the job has been assigned to a worker.

    Attributes:
        attempt: How many times the job has been started. This number is part of the fencing token.
        tries: The number of finished runs that count against the task's `retries` option.
        target: For a job of a broadcast, the only member that is allowed to run the job. For a job in the state
            HELD, the unreachable primary that might have started the job.
        keyed: For a failed job, whether the application chose the job's id.
        crash_count: The number of members that died while they ran this job, since the job last recovered.
        ended_at_ms: For a failed job, when its last run finished.
        checkpoint: The state that a run has saved for the next run.
        params_version: The log position at which the job's arguments were last replaced.
        progress_version: The log position of the job's latest checkpoint, retry or wake with the current arguments.
        is_transferring: Whether the job is being moved to the delayed shard, which may already have it.
        superseded_by: The newer unique job that has taken this job's place. This job never starts again.
        aliases: The ids that also refer to this job (see `shard/other_ids.py`).
        never_expires: Whether the job's deadline no longer applies. Either the job has started in time and must
            continue, or an operator has retried it.
        awaited_log: For a job that is held because its copy may be outdated, the log of that copy. Otherwise 0.
        awaited_nodes: For a job that its restarted primary holds, the former peers that have not answered yet.
        is_outdated: Whether the job is held because its node stopped gracefully while another node kept the job.
        has_turn: Whether the job has come back from a worker, and so keeps its turn in strict FIFO order. False after
            an operator's retry. None before either, and in the records of zhero 0.3.0 and of exports.
        former_worker: For a held job, the worker to which it was assigned when the hold began, or None.
        held_by: For a job that is held since a takeover, the node that took it over. That node has not run the job.
        checkpoint_version: The log position at which `checkpoint` was saved or cleared. It is `NO_VERSION` in the
            records of zhero 0.3.0 and of exports.
        schedule: For a scheduled run that has failed, a name for its periodic task or dynamic schedule. It is empty in
            the records of zhero 0.5.0 and of exports, which are therefore kept like any other failed job.
        mailbox: The job's messages, and its letters about its children and its parent.
        row: For a job with a custom id, its position in the entry that enqueued it. Generated ids show that order.
        progress: The last progress that the job has reported before a suspension, until it fails or starts afresh.
    """

    job: JobId
    header: Header
    params: bytes
    enqueued_at_ms: int
    state: JobState
    attempt: int = 0
    tries: int = 0
    worker: Incarnation | None = None
    due_at_ms: int = 0
    started_at_ms: int = 0
    cancel_requested: bool = False
    parent: JobId = NO_JOB
    target: Incarnation | None = None
    outcome: Outcome | None = None
    keyed: bool = False
    crash_count: int = 0
    ended_at_ms: int = 0
    checkpoint: bytes = b""
    params_version: Version = NO_VERSION
    progress_version: Version = NO_VERSION
    is_transferring: bool = False
    superseded_by: JobId = NO_JOB
    aliases: bytes = b""
    never_expires: bool = False
    awaited_log: int = 0
    awaited_nodes: tuple[NodeId, ...] = ()
    is_outdated: bool = False
    has_turn: bool | None = None
    former_worker: Incarnation | None = None
    held_by: NodeId | None = None
    checkpoint_version: Version = NO_VERSION
    schedule: str = ""
    mailbox: Mailbox = NO_MAIL
    row: int = 0
    progress: ProgressReport | None = None

    def copy(self) -> JobRecord:
        """Return a shallow copy. `replace` is five times as slow."""
        return JobRecord(*_record_values(self))

    def forget_suspension(self) -> None:
        """Clear the outcome if it is a suspension, and otherwise its output, because the step record has changed."""
        if self.outcome is not None:
            is_suspension = self.outcome.failure is not None and self.outcome.failure.kind in SUSPENSION_KINDS
            self.outcome = None if is_suspension else without_output(self.outcome)

    def forget_hold(self) -> None:
        """Clear the fields that describe why the job was held."""
        self.target = self.former_worker = self.held_by = None
        self.awaited_log, self.awaited_nodes, self.is_outdated = 0, (), False

    @property
    def called_at_ms(self) -> int:
        """The job's `UniqueKey.called_at_ms`, or 0."""
        return 0 if self.header.unique is None else self.header.unique.called_at_ms

    @property
    def expires_at_ms(self) -> int:
        """The time by which the job's next attempt must start, or 0 if there is no such limit."""
        header = self.header
        if not header.expires_ms or self.never_expires:
            return 0
        return max(1, self.enqueued_at_ms + header.due_after_ms + header.expires_ms)

    @property
    def size(self) -> int:
        """The size of the job's arguments, name-value headers, checkpoint, aliases, letters and result, in bytes."""
        result = 0 if self.outcome is None else len(self.outcome.result)
        state = len(self.checkpoint) + len(self.aliases) + self.mailbox.size
        header = self.header  # A header that can be shared counts for no job, whether that is packed or not.
        return (
            len(self.params) + (header.carried_bytes if header.carried and header.is_unshared else 0) + state + result
        )

    @property
    def failed_job_size(self) -> int:
        """The number of bytes that the job counts towards `max_bytes` as a failed job, including its traceback."""
        return FAILED_JOB_BYTES + self.size + (0 if self.outcome is None else self.outcome.size)


_record_values = attrgetter(*JobRecord.__annotations__)
_JOB = itemgetter(0)


@dataclass(slots=True)
class JobProgress:
    """A job's checkpoint and attempt counts, as recorded by another shard. `JobRecord` documents the fields.

    Attributes:
        outcome: The outcome of the run that has delayed the job, which shows whether the job waits for a message.
    """

    job: JobId
    version: Version
    checkpoint: bytes
    tries: int
    attempt: int
    outcome: Outcome | None = None
    checkpoint_version: Version = NO_VERSION


@dataclass(slots=True)
class InFlightBatch:
    """The state that the primary keeps for a group of jobs that it has assigned to one worker together.

    The jobs have the same task and options, and none of them was assigned before. The primary does not know yet whether
    they have started.
    """

    # The jobs share this object until their state changes again, which avoids one `JobRecord` per job.
    header: Header
    enqueued_at_ms: int
    due_at_ms: int
    worker: Incarnation


@dataclass(slots=True)
class BroadcastState:
    """The progress of a broadcast job, which runs as one child job on each member.

    Attributes:
        pending: For each unfinished child job, the member that runs it.
        finished: For each member whose child job has finished, the outcome of that job.
    """

    pending: dict[JobId, Incarnation]
    finished: dict[Incarnation, Outcome]

    def finished_in(self, outcomes: list[tuple[Incarnation, Outcome]]) -> dict[JobId, Outcome]:
        """Return the pending child jobs that have run, given the members' outcomes in another copy of the broadcast."""
        ran = {member: it for member, it in outcomes if it.status not in (Status.LOST, Status.SKIPPED)}
        return {child: ran[member] for child, member in self.pending.items() if member in ran}


@dataclass(slots=True)
class ScheduleState:
    """The schedule of a periodic task.

    Attributes:
        number: For a task with an interval, the sequence number of the last scheduled run. For a cron task, the time up
            to which all scheduled runs have been handled.
        due_at_ms: When the next run is due. Meaningless while `running` or `stopped` is set.
        cron: The task's cron expression; empty if the task has none, or if the expression is unknown.
        is_new: Whether the schedule has had no run yet. The `number` of such a cron schedule is its creation time.
        definition_version: The log position of the last change to `frequency_ms`, `fixed_rate` or `cron`.
        stopped_version: The log position of the last change to `stopped`.
        numbering_version: The log position of the last switch between an interval and a cron expression. Such a switch
            resets `number`.
        switched_at_ms: The owner's wall clock at the last change to `stopped`, raised above the time of the change
            before. It is 0 if zhero 0.5.0 or earlier has made that change.
    """

    task: str
    frequency_ms: int
    fixed_rate: bool
    # With an interval, the number only increases. With cron, it can decrease if a clock was far ahead.
    number: int
    due_at_ms: int
    running: JobId = NO_JOB
    stopped: bool = False
    cron: str = ""
    is_new: bool = False
    definition_version: Version = NO_VERSION
    stopped_version: Version = NO_VERSION
    numbering_version: Version = NO_VERSION
    switched_at_ms: int = 0

    @property
    def is_cron(self) -> bool:
        """Whether this schedule uses a cron expression. If so, its runs are numbered by their scheduled time."""
        return self.frequency_ms == CRON_FREQUENCY_MS

    @property
    def is_waiting(self) -> bool:
        return not self.stopped and self.running == NO_JOB


@dataclass(slots=True)
class FinishedJob:
    """A notification from a shard to the engine that a job has just finished.

    Attributes:
        record: The last state of the job.
        child_outcomes: For a broadcast job, the outcome on each member.
        number: For a job of a periodic task, the number of the scheduled run; otherwise 0.
        is_reported: Whether a merge has copied the outcome from another primary, which has counted and announced it.
    """

    record: JobRecord
    outcome: Outcome
    at_ms: int
    child_outcomes: dict[Incarnation, Outcome] | None
    number: int
    is_reported: bool = False


class Interruption(Enum):
    """The reason why an attempt has ended without an outcome. If the job can run again, it uses no retry."""

    DIED = "died"
    STOPPED = "stopped"
    LOST = "lost"
    NOT_STARTED = "not_started"


@dataclass(slots=True)
class InterruptedRun:
    """A notification to the engine that an attempt has ended without an outcome.

    Attributes:
        record: The state of the job while it was assigned.
        cause: The reason, or None if it follows from what has become of the worker.
    """

    record: JobRecord
    cause: Interruption | None


@dataclass(slots=True)
class FinishedBatch:
    """A notification from a shard to the engine that several jobs have finished one after another.

    The jobs have the same task, `result_ttl`, worker and final status. Broadcast jobs and jobs of periodic tasks are
    reported with `FinishedJob` instead.

    Attributes:
        header: The task and options of the jobs, or of the first job if they have records. None if the batch is empty.
        outcomes: The outcome of each job. The return values can differ.
        records: The `JobRecord` of each job, or an empty list if the primary never created records for these jobs.
    """

    # Most jobs finish in such a batch, which needs no object per job.
    jobs: list[JobId]
    header: Header | None
    worker: Incarnation | None
    outcomes: list[Outcome]
    at_ms: int
    enqueued_at_ms: int = 0  # of the first job
    # Jobs have no records if they were assigned only once, and finished before the primary learned that they had
    # started.
    records: list[JobRecord] = field(default_factory=list[JobRecord])


@dataclass(frozen=True, slots=True)
class UniqueWindow:
    """The period after a job has finished in which duplicates of the job are still rejected.

    Attributes:
        key: The job's deduplication key.
        until_ms: The end of the period. It has already passed if the window exists only for its aliases.
        aliases: The ids that also refer to the finished job (see `shard/other_ids.py`).
    """

    key: bytes
    until_ms: int
    aliases: bytes = b""


@dataclass(slots=True)
class StoredResult:
    """The stored outcome of a finished job.

    Attributes:
        child_outcomes: For a broadcast job, the outcome on each member.
        unique_window: The period in which duplicates of the job are still rejected, or None if they are accepted.
        labels: The job's headers that an erasure reads (see `tags.py`).
        age_ms: The time from the job's enqueue to `at_ms`.
        call_id: See `Header.call_id`.
    """

    job: JobId
    outcome: Outcome
    at_ms: int
    ttl_ms: int
    child_outcomes: list[tuple[Incarnation, Outcome]] | None = None
    unique_window: UniqueWindow | None = None
    labels: CarriedHeaders = ()
    age_ms: int = 0
    call_id: int = 0

    def shifted(self, offset_ms: int) -> StoredResult:
        """Return a copy with `offset_ms` added to all timestamps."""
        unique_window = (
            None
            if self.unique_window is None
            else replace(self.unique_window, until_ms=self.unique_window.until_ms + offset_ms)
        )
        return replace(self, at_ms=self.at_ms + offset_ms, unique_window=unique_window)


@dataclass(slots=True)
class BroadcastRecord:
    """The `BroadcastState` of one broadcast job, in the form that is sent and stored."""

    job: JobId
    pending: list[tuple[JobId, Incarnation]]
    finished: list[tuple[Incarnation, Outcome]]


class FinishedCall(NamedTuple):
    """The latest call for a deduplication key whose job has run. `called_at_ms` is on the wall clock."""

    job: JobId
    key: bytes
    called_at_ms: int


class RestoreReceipt(NamedTuple):
    """The record that a cluster has imported an export (see `calls/restores.py`). `at_ms` is on the wall clock."""

    at_ms: int
    export: JobId
    upload: JobId


@dataclass(slots=True)
class Chunk:
    """A part of a shard's state, in the form that is sent to other members and stored on disk.

    Attributes:
        headers: The task names and options of the jobs. Each job in `ready` and `delayed` has an index into this list.
        ready: The ready jobs, each encoded as `bytes` (see `PREFIX_BYTES`).
        delayed: The jobs that are due later, each encoded as `bytes`.
        records: The unfinished jobs that are stored as `JobRecord` objects.
        dead: The failed jobs.
        broadcasts: The progress of each broadcast job.
        schedules: The schedules of periodic tasks.
        occurrences: The job id, task name and run number of each unfinished job of a periodic task.
        keyed: The unfinished jobs whose ids were chosen by the application.
        results: The stored outcomes of finished jobs.
        keyed_ids: The remembered ids of finished jobs, each with the time until which the id is remembered.
        tombstones: The ids of recently finished jobs, each with the time until which the id is remembered.
        epoch: The shard's epoch, a counter that is part of fencing tokens.
        limiter_states: The state of each rate limit.
        origins: For each job, where it was enqueued: the id of a shard's log and the index of the entry in that log.
        known_logs: For each log that was merged into this shard, the log's id and its last merged index (see
            `shard/lineage.py`).
        progress: Newer checkpoints and attempt counts for jobs that the receiving shard already has. Set only in an
            `Imported` log entry.
        limit_histories: The last start and the last pause of the limits in `limiter_states`.
        restores: The exports that the cluster has imported.
        finished_calls: For the unique keys whose arguments can be replaced, the latest call that has run.
        transferred: The jobs that have moved from an own shard to the delayed shard (see `shard/transferred.py`).
        complete_logs: The logs whose transfers are all recorded.
        finished_transfers: The transferred jobs that a merged copy has finished. Set only in an `Imported` log entry.
        forgotten_logs: The summary of the logs that `known_logs` no longer lists (see `shard/forgotten.py`).
        custom_ids: The ids in `keyed_ids` that are never forgotten early (see `shard/other_ids.py`).
    """

    headers: list[Header] = field(default_factory=list[Header])
    ready: list[tuple[JobId, bytes]] = field(default_factory=list[tuple[JobId, bytes]])
    delayed: list[tuple[JobId, bytes]] = field(default_factory=list[tuple[JobId, bytes]])
    records: list[JobRecord] = field(default_factory=list[JobRecord])
    dead: list[JobRecord] = field(default_factory=list[JobRecord])
    broadcasts: list[BroadcastRecord] = field(default_factory=list[BroadcastRecord])
    schedules: list[ScheduleState] = field(default_factory=list[ScheduleState])
    occurrences: list[tuple[JobId, str, int]] = field(default_factory=list[tuple[JobId, str, int]])
    keyed: list[JobId] = field(default_factory=list[JobId])
    results: list[StoredResult] = field(default_factory=list[StoredResult])
    keyed_ids: list[tuple[JobId, int]] = field(default_factory=list[tuple[JobId, int]])
    tombstones: list[tuple[JobId, int]] = field(default_factory=list[tuple[JobId, int]])
    epoch: int = 0
    limiter_states: list[RateLimiterState] = field(default_factory=list[RateLimiterState])
    origins: list[tuple[JobId, int, int]] = field(default_factory=list[tuple[JobId, int, int]])
    known_logs: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    progress: list[JobProgress] = field(default_factory=list[JobProgress])
    limit_histories: list[LimitHistory] = field(default_factory=list[LimitHistory])
    restores: list[RestoreReceipt] = field(default_factory=list[RestoreReceipt])
    finished_calls: list[FinishedCall] = field(default_factory=list[FinishedCall])
    transferred: list[tuple[JobId, int, int]] = field(default_factory=list[tuple[JobId, int, int]])
    complete_logs: list[int] = field(default_factory=list[int])
    finished_transfers: list[JobId] = field(default_factory=list[JobId])
    forgotten_logs: bytes | None = None
    custom_ids: list[JobId] = field(default_factory=list[JobId])

    @property
    def jobs(self) -> list[JobId]:
        """The ids of the unfinished jobs in this chunk."""
        return [*map(_JOB, self.ready), *map(_JOB, self.delayed), *[record.job for record in self.records]]

    def origins_of(self, jobs: list[JobId]) -> list[tuple[JobId, int, int]]:
        """Return the items of `origins` that belong to `jobs`."""
        if [*map(_JOB, self.origins)] == jobs:
            return self.origins
        included = set(jobs)
        return [item for item in self.origins if item[0] in included]

    @property
    def checkpoint_bytes(self) -> int:
        """The total size of the checkpoints and mailboxes. A single one can be far larger than a typical chunk."""
        mail = sum([item.mailbox.size for items in (self.records, self.dead) for item in items])
        return mail + sum([len(it.checkpoint) for items in (self.records, self.dead, self.progress) for it in items])

    def copy_schedules_from(self, other: Chunk) -> None:
        """Copy the schedules, the list of their unfinished jobs, and the rate limiter states from the chunk `other`."""
        self.schedules, self.occurrences, self.limiter_states = other.schedules, other.occurrences, other.limiter_states
        self.known_logs, self.limit_histories, self.restores = other.known_logs, other.limit_histories, other.restores
        self.finished_calls, self.forgotten_logs = other.finished_calls, other.forgotten_logs
        self.transferred, self.complete_logs = other.transferred, other.complete_logs

    def all_job_ids(self) -> list[JobId]:
        """Return the ids of all jobs in the chunk, possibly with duplicates. Ids in `tombstones` are not included."""
        others = [*[item.job for item in self.dead], *[item.job for item in self.results]]
        return [*self.jobs, *others, *[job for job, *_ in self.occurrences], *[job for job, _ in self.keyed_ids]]

    def mentions(self, job: JobId) -> bool:
        """Return whether the chunk contains `job` in any form, such as a queued job, a failed job or a result."""
        others = [
            *[item.job for item in self.dead],
            *[item.job for item in self.broadcasts],
            *[item.job for item in self.results],
        ]
        return job in self.jobs or job in others or any(item == job for item, *_ in self.occurrences)

    def shifted(self, offset_ms: int) -> Chunk:
        """Return a copy with `offset_ms` added to all timestamps."""
        return replace(
            self,
            ready=_shift_queued(self.ready, offset_ms),
            delayed=_shift_queued(self.delayed, offset_ms),
            records=[_shift_record(record, offset_ms) for record in self.records],
            dead=[_shift_record(record, offset_ms) for record in self.dead],
            schedules=[
                replace(schedule, due_at_ms=max(1, schedule.due_at_ms + offset_ms)) for schedule in self.schedules
            ],
            results=[item.shifted(offset_ms) for item in self.results],
            keyed_ids=[(job, at_ms + offset_ms) for job, at_ms in self.keyed_ids],
            tombstones=[(job, at_ms + offset_ms) for job, at_ms in self.tombstones],
            limiter_states=[item._replace(until_ms=item.until_ms + offset_ms) for item in self.limiter_states],
            limit_histories=[item.shifted(offset_ms) for item in self.limit_histories],
        )

    def with_records(self, includes: Callable[[JobId, Header], bool]) -> Chunk:
        """Return a copy in which the queued jobs that `includes` selects are stored as `JobRecord` objects."""
        records = list(self.records)

        def unpack(queue: list[tuple[JobId, bytes]], state: JobState) -> list[tuple[JobId, bytes]]:
            remaining: list[tuple[JobId, bytes]] = []
            for job, packed in queue:
                header = self.headers[int.from_bytes(packed[:4])]
                if includes(job, header):
                    enqueued, due = int.from_bytes(packed[4:10]), int.from_bytes(packed[10:PREFIX_BYTES])
                    records.append(JobRecord(job, header, packed[PREFIX_BYTES:], enqueued, state, due_at_ms=due))
                else:
                    remaining.append((job, packed))
            return remaining

        ready, delayed = unpack(self.ready, JobState.READY), unpack(self.delayed, JobState.DELAYED)
        return replace(self, ready=ready, delayed=delayed, records=records)

    def filtered(self, includes: Callable[[JobId], bool], tasks: Container[str]) -> Chunk:
        """Return a copy of the chunk with only some of its jobs and schedules.

        The copy keeps a job if `includes(job)` is true, and keeps a schedule if its task is in `tasks`.
        """
        return replace(
            self,
            ready=[item for item in self.ready if includes(item[0])],
            delayed=[item for item in self.delayed if includes(item[0])],
            records=[item for item in self.records if includes(item.job)],
            dead=[item for item in self.dead if includes(item.job)],
            broadcasts=[item for item in self.broadcasts if includes(item.job)],
            schedules=[item for item in self.schedules if item.task in tasks],
            occurrences=[item for item in self.occurrences if includes(item[0])],
            keyed=[job for job in self.keyed if includes(job)],
            results=[item for item in self.results if includes(item.job)],
            keyed_ids=[item for item in self.keyed_ids if includes(item[0])],
            custom_ids=[job for job in self.custom_ids if includes(job)],
            origins=[item for item in self.origins if includes(item[0])],
        )


def _shift_queued(queue: list[tuple[JobId, bytes]], offset_ms: int) -> list[tuple[JobId, bytes]]:
    """Return a copy of `queue` in which `offset_ms` is added to the timestamps of each job."""
    if not offset_ms:
        return queue[:]
    shifted: list[tuple[JobId, bytes]] = []
    old_prefix = new_prefix = b""
    for job, packed in queue:
        # Jobs that were enqueued together have the same prefix, so convert that prefix only once.
        if packed[:PREFIX_BYTES] != old_prefix:
            old_prefix = packed[:PREFIX_BYTES]
            new_prefix = _shift_prefix(old_prefix, offset_ms)
        shifted.append((job, new_prefix + packed[PREFIX_BYTES:]))
    return shifted


def _shift_prefix(prefix: bytes, offset_ms: int) -> bytes:
    enqueued, due = int.from_bytes(prefix[4:10]), int.from_bytes(prefix[10:PREFIX_BYTES])
    due = min(max(1, due + offset_ms), NUMBER_MAX) if due else 0
    return prefix[:4] + min(max(0, enqueued + offset_ms), NUMBER_MAX).to_bytes(6) + due.to_bytes(6)


def _shift_record(record: JobRecord, offset_ms: int) -> JobRecord:
    shifted, due = record.copy(), record.due_at_ms
    shifted.enqueued_at_ms, shifted.started_at_ms = max(0, record.enqueued_at_ms + offset_ms), 0
    shifted.due_at_ms = max(1, due + offset_ms) if due else 0
    shifted.ended_at_ms = max(1, record.ended_at_ms + offset_ms) if record.ended_at_ms else 0
    shifted.state = JobState.ASSIGNED if record.state is JobState.RUNNING else record.state
    return shifted


def failure_of(outcome: Outcome) -> Failure:
    """Return the error of a job that has not succeeded, also if no run has reported one."""
    return outcome.failure or (JOB_LOST if outcome.status is Status.LOST else Failure(outcome.status.value, ""))


def broadcast_outcome(children: list[Outcome]) -> Outcome:
    """Return the overall outcome of a broadcast job, given the job's outcome on each member.

    The broadcast succeeds if the job succeeded on every member that ran it.
    """
    ran = [child for child in children if child.status is not Status.SKIPPED]
    if not ran:
        return next((child for child in children if child.is_expired), Outcome(Status.SKIPPED))
    if all(child.status is Status.CANCELLED for child in ran):
        return Outcome(Status.CANCELLED)
    failed = next((child for child in ran if child.status is not Status.SUCCEEDED), None)
    return (
        Outcome(Status.SUCCEEDED, ENCODED_NONE) if failed is None else Outcome(Status.FAILED, b"", failure_of(failed))
    )
