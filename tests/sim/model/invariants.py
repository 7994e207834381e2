"""Per-node checkers that complement the job model and the schedule model.

Each checker receives the steps of one node in order, and raises `InvariantViolation` if something is wrong:

- `EngineChecker` runs the engine's own consistency checks.
- `ReplicaChecker` rebuilds each shard from its log entries, as a backup would.
- `FairnessChecker` verifies that jobs are assigned in order and that none starves.
- `ShutdownChecker` verifies graceful shutdown.
- `QueryChecker` compares job lists, counts and statistics with the model.
"""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field, fields
from itertools import islice, takewhile
from operator import attrgetter
from typing import Protocol

from zhero._core.draining.clients import LINGER_MS
from zhero._core.draining.remaining_jobs import STOP_MS
from zhero._core.engine.engine import Engine
from zhero._core.replication.log import ShardLog
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_schedules
from zhero._model.schema.effects import Caller, Send
from zhero._model.schema.entries import (
    Assigned,
    BroadcastStarted,
    Done,
    Due,
    Entry,
    MarkedFailed,
    Moved,
    Put,
    Revived,
    ScheduleAdvanced,
    Unassigned,
)
from zhero._model.schema.ids import JobId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import (
    NOTIFICATION_REF,
    ClientResponse,
    ClusterStatus,
    FindJob,
    JobCounts,
    JobList,
    Leave,
    LeaveResult,
    ListJobs,
    Refused,
    Stats,
)
from zhero._model.schema.values import Header, JobState
from zhero._system.errors import Bug

from ..trace import InvariantViolation, TraceStep, format_value
from .jobs import JobModel
from .schedules import ScheduleModel

_PASSIVE_METHODS = ("give_up",)
"""The kinds of engine input after which the engine may still have unprocessed work."""
_CHECKED_COUNT = 30
_CHECKED_IDLE_COUNT = 5
"""The average number of jobs that the engine's consistency check may inspect per simulation step.

This value applies to steps that add no log entries. `_CHECKED_COUNT` applies to all other steps.
"""
_OTHER_SHARD = {"own": "delayed", "delayed": "own"}
_LOWER_EVERY = 16
_SLACK_COUNT = 40


def _may_have_pending_work(step: TraceStep) -> bool:
    return step.has_more or step.method in _PASSIVE_METHODS


class StepChecker(Protocol):
    """A checker that inspects every call into one node's engine, together with the effects of that call."""

    def after_step(self, step: TraceStep) -> None:
        """Check one call into the engine and its effects.

        Raises:
            InvariantViolation: The step violates an invariant.
        """
        ...


class EngineChecker:
    """A checker that periodically runs the engine's own consistency checks."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._budget_count = 0

    def after_step(self, step: TraceStep) -> None:
        if step.has_more:
            return
        # The checks inspect every job, so run them less often when there are many jobs or when no log entries are
        # added. Few bugs are missed, because corrupted state is still corrupted a few steps later.
        self._budget_count += _CHECKED_COUNT if step.entries else _CHECKED_IDLE_COUNT
        if self._budget_count < max(_CHECKED_COUNT, self._engine.status.shards.jobs_count):
            return
        self._budget_count = 0
        try:
            self._engine.check()
        except Bug as bug:
            raise InvariantViolation(f"the engine's consistency check failed: {bug}") from bug


class ReplicaChecker:
    """A checker that rebuilds each shard from its log entries, as a backup does, and compares it with the original."""

    def __init__(self, engine: Engine, limits: Limits) -> None:
        self._engine = engine
        self._limits = limits
        self._replicas: dict[ShardLog, Shard] = {}
        self._entries: list[tuple[ShardLog, Entry]] = []  # since the last step
        for log in engine.status.shards:
            self.add_shard(log)

    def add_shard(self, log: ShardLog) -> None:
        """Start checking a shard. The checker builds its own replica from a snapshot of the shard's contents."""
        replica = self._replicas[log] = Shard(log.name, log.shard.primary, 0, self._limits)
        # The shard may already have contents when this node becomes its primary.
        for chunk in (*export_all(log.shard), export_schedules(log.shard)):
            import_chunk(replica, deepcopy(chunk))
        replica.last_index = log.shard.last_index

    def record_entry(self, log: ShardLog, entry: Entry) -> None:
        """Queue a shard's new log entry. `after_step` applies it to the checker's replica."""
        self._entries.append((log, entry))

    def after_step(self, step: TraceStep) -> None:
        changed = {log: None for log, _ in self._entries}
        for log, entry in self._entries:
            self._replicas[log].apply(entry)
        if not changed:
            return
        for log in changed:
            replica = self._replicas[log]
            replica.endings.finished.clear()
            self._compare(log.name, log.shard, replica)
        self._entries.clear()
        current_logs = list(self._engine.status.shards)
        self._replicas = {log: replica for log, replica in self._replicas.items() if log in current_logs}

    def _compare(self, name: str, shard: Shard, replica: Shard) -> None:
        numbered_alike = shard.jobs.headers.from_number(0) == replica.jobs.headers.from_number(0)
        for attribute in ("ready", "delayed"):
            primary_jobs, replica_jobs = getattr(shard.jobs, attribute), getattr(replica.jobs, attribute)
            if numbered_alike and primary_jobs == replica_jobs:
                continue
            if _queued(shard, primary_jobs) != _queued(replica, replica_jobs):
                raise InvariantViolation(f"shard {name} and its replica differ in `{attribute}`")
        for attribute in ("schedules", "occurrences", "broadcasts", "jobs.keyed", "jobs.bytes", "last_index"):
            if attrgetter(attribute)(shard) != attrgetter(attribute)(replica):
                raise InvariantViolation(f"shard {name} and its replica differ in `{attribute}`")
        for primary_jobs, replica_jobs in (
            (shard.jobs.peek_records(), replica.jobs.peek_records()),
            (shard.dead, replica.dead),
        ):
            job = _first_difference(primary_jobs, replica_jobs)
            if job is not None:
                raise InvariantViolation(
                    f"a job of shard {name} is {format_value(primary_jobs.get(job))} on the primary, but "
                    f"{format_value(replica_jobs.get(job))} in the replica",
                    job,
                )


def _queued(shard: Shard, queue: dict[JobId, bytes]) -> dict[JobId, tuple[Header, bytes]]:
    """Return the header and the encoded data of each job in `queue`, keyed by job id."""
    # A queued job stores only the number of its header. Look up the header itself, because a shard and its replica can
    # use different numbers for the same header.
    headers = shard.jobs.headers.from_number(0)
    return {job: (headers[int.from_bytes(packed[:4])], packed[4:]) for job, packed in queue.items()}


_REPLICATED_FIELDS = attrgetter(
    *(item.name for item in fields(JobRecord) if item.name not in ("state", "started_at_ms"))
)
"""A function that returns the fields of a job record that must be equal on the primary and in the replica.

The start time is left out, because it is used only for display. The state is compared separately.
"""


def _first_difference(primary_jobs: dict[JobId, JobRecord], replica_jobs: dict[JobId, JobRecord]) -> JobId | None:
    """Return the first job whose records differ between the primary and the replica, or None."""
    for job, record in primary_jobs.items():
        replica = replica_jobs.get(job)
        state = JobState.ASSIGNED if record.state is JobState.RUNNING else record.state
        if replica is None or state is not replica.state or _REPLICATED_FIELDS(record) != _REPLICATED_FIELDS(replica):
            return job
    return (
        None
        if primary_jobs.keys() == replica_jobs.keys()
        else next(job for job in replica_jobs if job not in primary_jobs)
    )


@dataclass(slots=True)
class _ReadyLane:
    """The ready jobs that have the same queue, task and priority (a *lane*). They must be assigned in FIFO order.

    Attributes:
        bypassed_count: The number of jobs from other lanes that were assigned while this lane's first job waited.
        levels: The largest number of different priorities that had ready jobs in this lane's queue at one time.
        tasks: The largest number of different tasks that had ready jobs with this lane's priority at one time.
    """

    queue: str
    task: str
    priority: int
    jobs: dict[JobId, None] = field(default_factory=dict[JobId, None])
    bypassed_count: int = 0
    levels: int = 1
    tasks: int = 1

    @property
    def bound(self) -> int:
        """The maximum number of other jobs that may be assigned to workers while this lane's oldest job waits."""
        # One assignment in 16 goes to the lower priorities in round-robin order, and the tasks within a priority also
        # rotate. The factor 4 has two causes: the node's own shard and the delayed shard take turns, and within each of
        # them the child jobs of broadcasts alternate with other jobs. The result is doubled because priorities and
        # tasks appear and disappear.
        lower = _LOWER_EVERY * (self.levels - 1) if self.levels > 1 else 1
        return 2 * 4 * lower * self.tasks + _SLACK_COUNT


class FairnessChecker:
    """A checker that verifies that jobs are assigned fairly.

    Jobs with the same queue, task and priority keep FIFO order. No job starves, or waits while a worker slot is free.
    """

    def __init__(self, job_model: JobModel, shutdown_checker: ShutdownChecker) -> None:
        self._job_model = job_model
        self._shutdown_checker = shutdown_checker  # a node that has left starts no jobs
        self._lanes: dict[tuple[str, str, int], _ReadyLane] = {}
        self._lane_of: dict[JobId, _ReadyLane] = {}  # ready jobs
        self._key_of: dict[JobId, tuple[str, str, int]] = {}  # all jobs that have ever been in a lane
        self._reused_ids: set[JobId] = set()  # ids enqueued more than once, which may reuse a cancelled job's position
        self._called_at_ms: dict[JobId, int] = {}  # for the jobs that have been ready or assigned since their call
        self._returned: set[JobId] = set()

    def after_step(self, step: TraceStep) -> None:
        for name, entry in step.entries:
            if isinstance(entry, Put):
                for job, _ in entry.jobs:
                    self._register(job, name, entry.header.task, entry.header.priority, entry.header.scope == "all")
                    if not entry.due_at_ms:
                        self._push(job)
                        self._called_at_ms[job] = entry.at_ms
            elif isinstance(entry, ScheduleAdvanced):
                header = entry.header
                self._register(entry.job, name, header.task, header.priority, header.scope == "all")
                self._push(entry.job)
            elif isinstance(entry, BroadcastStarted):
                broadcast = self._job_model.state.jobs[entry.job]
                for member in entry.members:
                    job = child_job_id(entry.job, member.node)
                    if job in self._key_of:
                        self._reused_ids.add(job)
                    self._key_of[job] = (f"{name} {member.node.hex()}", broadcast.task, broadcast.priority)
                    self._push(job)
            elif isinstance(entry, Due):
                for job in entry.jobs:
                    self._push(job)
            elif isinstance(entry, Revived):
                self._push(entry.job)
            elif isinstance(entry, Unassigned):
                for job in reversed(entry.jobs):
                    self._push(job, front=True)
            elif isinstance(entry, Done | Moved):
                for job in entry.jobs:
                    self._drop(job)
            elif isinstance(entry, MarkedFailed):
                self._drop(entry.job)
            elif isinstance(entry, Assigned):
                for job in entry.jobs:
                    self._on_assigned(job)
        self._check_idle(step)

    def _register(self, job: JobId, name: str, task: str, priority: int, is_broadcast: bool) -> None:
        """Record the queue, task and priority of a new job, unless the job is a broadcast."""
        if self._key_of.pop(job, None) is not None:
            self._reused_ids.add(job)
        # A broadcast is never assigned to a worker. Its child jobs are recorded when they are created.
        if not is_broadcast:
            self._key_of[job] = (name, task, priority)

    def _push(self, job: JobId, *, front: bool = False) -> None:
        key = self._key_of.get(job)
        if key is not None:
            lane = self._lanes.get(key)
            if lane is None:
                lane = self._lanes[key] = _ReadyLane(*key)
            lane.jobs[job] = None
            if front:
                lane.jobs = {job: None} | lane.jobs
                self._returned.add(job)
            else:
                self._called_at_ms.pop(job, None)
            self._lane_of[job] = lane

    def _drop(self, job: JobId) -> None:
        lane = self._lane_of.pop(job, None)
        self._returned.discard(job)
        if lane is not None:
            del lane.jobs[job]

    def _on_assigned(self, job: JobId) -> None:
        served = self._lane_of.get(job)
        if served is None:
            raise InvariantViolation("a job was assigned although it was not ready", job)
        twin = self._twin_of(served)
        if earlier := self._find_earlier(job, served, twin):
            raise InvariantViolation(
                "a job was assigned before an earlier job of the same task and priority", job, earlier[0]
            )
        self._drop(job)
        served.bypassed_count = twin.bypassed_count = 0  # The two form one queue.
        waiting = [lane for lane in self._lanes.values() if lane.jobs and lane.task in self._job_model.specs]
        for lane in self._lanes.values():
            if not lane.jobs:
                lane.bypassed_count, lane.levels, lane.tasks = 0, 1, 1
        for lane in waiting:
            if lane is served:
                continue
            same_queue = [other for other in (*waiting, served) if other.queue == lane.queue]
            lane.levels = max(lane.levels, len({other.priority for other in same_queue}))
            lane.tasks = max(lane.tasks, len({other.task for other in same_queue if other.priority == lane.priority}))
            if (twin := self._twin_of(lane)).jobs:  # The lane may have to wait for that lane's turn.
                lane.levels, lane.tasks = max(lane.levels, twin.levels), max(lane.tasks, twin.tasks)
            lane.bypassed_count += 1
            if lane.bypassed_count > lane.bound:
                first = next(iter(lane.jobs))
                detail = (
                    f"queue={lane.queue} task={lane.task} priority={lane.priority} "
                    f"competing_priorities={lane.levels} competing_tasks={lane.tasks}"
                )
                raise InvariantViolation(
                    f"a job is starving: {lane.bypassed_count} other jobs were assigned before it ({detail})", first
                )

    def _twin_of(self, lane: _ReadyLane) -> _ReadyLane:
        """Return the lane with the same task and priority in the other shard, or else `lane`."""
        return self._lanes.get((_OTHER_SHARD.get(lane.queue, ""), lane.task, lane.priority), lane)

    def _find_earlier(self, job: JobId, lane: _ReadyLane, twin: _ReadyLane) -> list[JobId]:
        """Return jobs that must be assigned before `job`."""
        if job in self._reused_ids:
            return []
        if job not in self._returned and (first := next(iter(lane.jobs))) != job:
            return [first]
        rivals = [*islice(twin.jobs, twin is not lane), *takewhile(self._returned.__contains__, lane.jobs)]
        at_ms = self._called_at_ms.get(job, 0)
        return [it for it in rivals if self._called_at_ms.get(it, at_ms) < at_ms and it not in self._reused_ids]

    def _check_idle(self, step: TraceStep) -> None:
        job_model = self._job_model
        if (
            job_model.state.assigned_count >= job_model.capacity
            or _may_have_pending_work(step)
            or job_model.is_unconfirmed
        ):
            return
        if self._shutdown_checker.has_stopped:
            return
        for lane in self._lanes.values():
            if lane.jobs and lane.task in self._job_model.specs:
                raise InvariantViolation("a ready job was not assigned to a free worker slot", next(iter(lane.jobs)))


class ShutdownChecker:
    """A checker that verifies the graceful shutdown of a single node.

    The node must complete its shutdown as soon as it has no job that it can run, or when the shutdown timeout expires.
    It must also report the correct number of unfinished jobs.
    """

    def __init__(self, job_model: JobModel, coverage: Counter[str]) -> None:
        self.has_left = False
        self._job_model = job_model
        self._coverage = coverage
        self._callers: list[Caller] = []
        self._deadline_ms = 0
        self._stopped_at_ms: int | None = None  # when the node interrupted its runs
        self._lingers_until_ms = 0  # until then, the node stays to refuse late client requests

    def after_step(self, step: TraceStep) -> None:
        outgoing = [effect.frame.messages for effect in step.effects if isinstance(effect, Send)]
        if any(
            isinstance(item, ClientResponse) and item.ref == NOTIFICATION_REF
            for messages in outgoing
            for item in messages
        ):
            self._lingers_until_ms = step.now_ms + LINGER_MS
        for caller, call in step.calls:
            if isinstance(call, Leave):
                self._callers.append(caller)
                self._deadline_ms = step.now_ms + call.within_ms
        answers = step.answers()
        can_progress = step.now_ms < self._lingers_until_ms or self._can_progress(step)
        must_stop = bool(self._callers) and (step.now_ms >= self._deadline_ms or not can_progress)
        if must_stop and self._stopped_at_ms is None:
            self._stopped_at_ms = step.now_ms
        replied_left = any(isinstance(outgoing[0], LeaveResult) for outgoing in answers.values())
        # Interrupted runs get time to stop. Whether the node waits for the right ones is checked with the limits.
        may_wait = self._stopped_at_ms is not None and step.now_ms < self._stopped_at_ms + STOP_MS
        is_stopping = may_wait and self._job_model.state.assigned_count > 0 and not replied_left
        must_stop = must_stop or (bool(self._callers) and self._stopped_at_ms is not None)
        leaves = must_stop and not is_stopping and not _may_have_pending_work(step)
        lost = sum(job.state is not JobState.BROADCAST for job in self._job_model.state.live.values())
        expected = {caller: [LeaveResult(lost)] for caller in self._callers} if leaves else {}
        actual = {caller: outgoing for caller, outgoing in answers.items() if isinstance(outgoing[0], LeaveResult)}
        if actual != expected:
            raise InvariantViolation(
                f"the shutdown call got the reply {format_value(actual)}, expected {format_value(expected)}"
            )
        if leaves:
            self._callers, self.has_left = [], True
            self._coverage["left"] += 1

    @property
    def has_stopped(self) -> bool:
        """Whether the node's shutdown has reached the point at which the node starts no more jobs."""
        return self._stopped_at_ms is not None

    def _can_progress(self, step: TraceStep) -> bool:
        job_model = self._job_model
        if job_model.state.assigned_count:
            return True
        waiting = [job for job in job_model.state.live.values() if job.state is JobState.READY]
        return job_model.capacity > 0 and any(
            job.task in job_model.specs and job_model.engine_state(job.job) is not JobState.DELAYED for job in waiting
        )


class QueryChecker:
    """A checker that compares the replies to list, find, count, statistics and status queries with the model."""

    def __init__(self, job_model: JobModel, schedule_model: ScheduleModel) -> None:
        self._job_model = job_model
        self._schedule_model = schedule_model

    def after_step(self, step: TraceStep) -> None:
        if len(step.calls) != 1:
            return  # another call in the same frame may have changed the state after the query
        answers = step.answers()
        for caller, call in step.calls:
            if self._job_model.reply_model.has_cluster_query(caller):
                continue  # the reply includes data from other members
            for answer in answers.get(caller, []):
                if isinstance(call, ListJobs) and isinstance(answer, JobList):
                    self._check_list(call, answer)
                elif isinstance(call, FindJob) and isinstance(answer, (JobList, Refused)):
                    self._check_found(call, answer)
                elif isinstance(answer, JobCounts):
                    self._check_count(answer)
                elif isinstance(answer, Stats):
                    self._check_stats(answer)
                elif isinstance(answer, ClusterStatus):
                    self._check_status(answer)

    def _expected_listing(self, task: str | None = None) -> dict[JobId, None]:
        """Return the job ids that the node's list of unfinished jobs must contain.

        The list includes the next job of each periodic task. For a broadcast that has started, the list contains one
        job per member instead of the broadcast itself.
        """
        jobs = dict.fromkeys(
            job.job
            for job in self._job_model.state.live.values()
            if job.state is not JobState.BROADCAST and (task is None or job.task == task)
        )
        jobs.update(
            (job, None) for name, job in self._schedule_model.next_occurrences() if task is None or name == task
        )
        return jobs

    def _check_list(self, call: ListJobs, answer: JobList) -> None:
        if call.dead:
            jobs = self._job_model.state.jobs
            expected = {
                job: None for job in self._job_model.state.dead if call.task is None or jobs[job].task == call.task
            }
        else:
            expected = self._expected_listing(call.task)
        if call.flow and call.flow not in self._job_model.state.jobs:  # A corrupted frame has named a workflow.
            expected = {}
        listed = [info.job for info in answer.jobs]
        count = min(len(expected), call.limit) if call.limit else len(expected)
        if len(set(listed)) != len(listed):
            raise InvariantViolation("a job list contains a duplicate")
        if answer.total != len(expected) or len(listed) != count or not expected.keys() >= set(listed):
            missing = [job for job in expected if job not in listed]
            raise InvariantViolation(
                f"a job list is wrong: listed={len(listed)} total={answer.total} expected_total={len(expected)} "
                f"missing={format_value(missing)}"
            )
        for info in answer.jobs:
            known = self._job_model.state.jobs.get(info.job)
            if known is not None and (info.task, info.params) != (known.task, known.params):
                raise InvariantViolation(f"a job is wrongly listed as {format_value(info)}", info.job)

    def _check_found(self, call: FindJob, answer: JobList | Refused) -> None:
        is_present = call.job in self._job_model.state.dead or call.job in self._job_model.state.live
        planned = call.job in (job for _, job in self._schedule_model.next_occurrences())
        found = isinstance(answer, JobList) and [info.job for info in answer.jobs] == [call.job]
        if found is not (is_present or planned):
            raise InvariantViolation(f"P7: a job lookup got the wrong reply {format_value(answer)}", call.job)

    def _check_count(self, answer: JobCounts) -> None:
        count = len(self._expected_listing())
        assigned_count = answer.queues["local"] + answer.queues["processing"]
        if sum(answer.queues.values()) != count or assigned_count != self._job_model.state.assigned_count:
            raise InvariantViolation(
                f"the node reports the job counts {answer.queues}, expected {count} jobs with "
                f"{self._job_model.state.assigned_count} assigned"
            )

    def _check_stats(self, answer: Stats) -> None:
        expected = {name: self._job_model.state.counters[name] for name in answer.totals}
        if expected != answer.totals:
            raise InvariantViolation(f"the node reports the statistics {answer.totals}, expected {expected}")

    def _check_status(self, answer: ClusterStatus) -> None:
        self._check_count(JobCounts(answer.queues))
        waiting = {job.task for job in self._job_model.state.live.values() if job.task not in self._job_model.specs}
        schedules = {schedule.task for schedule in answer.schedules if schedule.due_in_ms is not None}
        expected = {task for task, _ in self._schedule_model.next_occurrences()}
        if (
            answer.dead != len(self._job_model.state.dead)
            or not set(answer.missing) <= waiting
            or schedules != expected
        ):
            raise InvariantViolation(f"the node reports a wrong cluster status: {format_value(answer)}")
