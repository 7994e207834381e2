"""Per-node checkers that complement the job model and the schedule model.

Each checker receives the steps of one node in order, and raises `InvariantViolation` if something is wrong:

- `EngineChecker` runs the engine's own consistency checks.
- `PhaseChecker` verifies the failover phase transitions of each shard.
- `ReplicaChecker` rebuilds each shard from its log entries, as a backup would.
- `FairnessChecker` verifies that jobs are assigned in order and that none starves.
- `ShutdownChecker` verifies graceful shutdown.
- `QueryChecker` compares job lists, counts and statistics with the model.
"""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field, fields, replace
from operator import attrgetter
from typing import Protocol

from ...core.draining import LINGER_MS, STOP_MS
from ...core.engine import Engine
from ...core.failover.phases import PhaseTracker
from ...core.jobs.shard import Shard
from ...core.jobs.snapshot import export_all, export_schedules
from ...core.limits import Limits
from ...core.replication.log import ShardLog
from ...core.schema.effects import Caller, Send
from ...core.schema.entries import (
    Assigned,
    BroadcastStarted,
    DeadLettered,
    Done,
    Due,
    Entry,
    Put,
    Revived,
    ScheduleAdvanced,
)
from ...core.schema.records import JobRecord
from ...core.schema.requests import (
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
from ...core.schema.values import Header, JobId, JobState, child_job_id
from ...errors import Bug
from ..story import BrokenPromise, Step, text
from .ledger import Ledger
from .schedules import Schedules

_UNSETTLED = ("give_up",)
"""The inputs that give the engine information without making it process pending work."""
_CHECKED_COUNT = 30
_CHECKED_ELSE_COUNT = 5
"""The average number of live jobs inspected per step: for steps with log entries, and for steps without."""
_LOWER_EVERY = 16
_SLACK_COUNT = 40


def _is_unsettled(step: Step) -> bool:
    return step.more or step.what in _UNSETTLED


class Checker(Protocol):
    """A checker that receives every step of one node."""

    def after(self, step: Step) -> None:
        """Check one step.

        Raises:
            InvariantViolation: The step violates an invariant.
        """
        ...


class Invariants:
    """A checker that runs the engine's own consistency checks.

    Those checks inspect every job, so they run less often when many jobs are live or when steps add no log entries.
    Corrupted state is still corrupted a few steps later.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._looked_count = 0

    def after(self, step: Step) -> None:
        if step.more:
            return
        self._looked_count += _CHECKED_COUNT if step.entries else _CHECKED_ELSE_COUNT
        if self._looked_count < max(_CHECKED_COUNT, self._engine.shards.jobs_count):
            return
        self._looked_count = 0
        try:
            self._engine.check()
        except Bug as bug:
            raise BrokenPromise(f"the engine's consistency check failed: {bug}") from bug


class Phases:
    """A checker that verifies that each shard follows the phase transitions in `core/failover/phases.py`."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._page = PhaseTracker()

    def after(self, step: Step) -> None:
        if step.more:
            return
        try:
            self._page.observe(self._engine.phases(), self._engine.moved_shards, step.now_ms)
        except Bug as bug:
            raise BrokenPromise(f"invalid shard phase: {bug}") from bug


class Replica:
    """A checker that rebuilds each shard from its log entries and compares the result with the original.

    If a shard already has contents when this node becomes its primary, the replica starts from a snapshot, as a
    backup's does.
    """

    def __init__(self, engine: Engine, limits: Limits) -> None:
        self._engine = engine
        self._limits = limits
        self._copies: dict[ShardLog, Shard] = {}
        self._entries: list[tuple[ShardLog, Entry]] = []  # since the last step
        # If a shard's last entry is a `Put`: that entry, and how many of its jobs have been applied.
        self._puts: dict[ShardLog, tuple[Put, int]] = {}
        for log in engine.shards:
            self.begin(log)

    def begin(self, log: ShardLog) -> None:
        """Start a replica of a shard from a snapshot."""
        copy = self._copies[log] = Shard(log.name, log.shard.primary, 0, self._limits)
        for chunk in (*export_all(log.shard), export_schedules(log.shard)):
            copy.epoch = max(copy.epoch, chunk.epoch)
            copy.import_chunk(deepcopy(chunk))
        copy.last_index = log.shard.last_index
        self._puts.pop(log, None)

    def hear(self, log: ShardLog, entry: Entry) -> None:
        """Queue a shard's next log entry, to be applied at the end of the step."""
        self._entries.append((log, entry))

    def after(self, step: Step) -> None:
        changed = {log: None for log, (put, count) in self._puts.items() if len(put.jobs) > count}
        for log in changed:  # enqueue calls in one loop iteration may extend a single entry over several steps
            put, count = self._puts[log]
            self._copies[log].extend_last_put(replace(put, jobs=put.jobs[count:]))
            self._puts[log] = put, len(put.jobs)
        for log, entry in self._entries:
            changed[log] = None
            self._copies[log].apply(entry)
            self._puts.pop(log, None)
            if isinstance(entry, Put):
                self._puts[log] = entry, len(entry.jobs)
        if not changed:
            return
        for log in changed:
            copy = self._copies[log]
            copy.finished.clear()
            self._compare(log.name, log.shard, copy)
        self._entries.clear()
        mine = list(self._engine.shards)
        self._copies = {log: copy for log, copy in self._copies.items() if log in mine}
        self._puts = {log: put for log, put in self._puts.items() if log in mine}

    def _compare(self, name: str, shard: Shard, copy: Shard) -> None:
        numbered_alike = shard.headers.from_number(0) == copy.headers.from_number(0)
        for what in ("ready", "delayed"):
            ones, copies = getattr(shard, what), getattr(copy, what)
            if numbered_alike and ones == copies:
                continue
            if _queued(shard, ones) != _queued(copy, copies):
                raise BrokenPromise(f"shard {name} and its replica differ in {what}")
        for what in ("plans", "rounds", "parts", "keyed", "bytes", "last"):
            if getattr(shard, what) != getattr(copy, what):
                raise BrokenPromise(f"shard {name} and its replica differ in {what}")
        for ones, copies in ((shard.peek_records(), copy.peek_records()), (shard.dead, copy.dead)):
            job = _first_difference(ones, copies)
            if job is not None:
                raise BrokenPromise(
                    f"{text(ones.get(job))} of shard {name} is {text(copies.get(job))} in the replica", job
                )


def _queued(of: Shard, queue: dict[JobId, bytes]) -> dict[JobId, tuple[Header, bytes]]:
    """Return the header and data of each queued job. Headers are resolved because a replica may number them
    differently.
    """
    headers = of.headers.from_number(0)
    return {job: (headers[int.from_bytes(held[:4])], held[4:]) for job, held in queue.items()}


_TOLD = attrgetter(*(one.name for one in fields(JobRecord) if one.name not in ("state", "started_at_ms")))
"""A getter for the replicated fields of a job record. The start time is for display only and is not replicated."""


def _first_difference(ones: dict[JobId, JobRecord], copies: dict[JobId, JobRecord]) -> JobId | None:
    """Return the first job whose records differ between the primary and the replica, or None."""
    for job, one in ones.items():
        copy = copies.get(job)
        state = JobState.ASSIGNED if one.state is JobState.RUNNING else one.state
        if copy is None or state is not copy.state or _TOLD(one) != _TOLD(copy):
            return job
    return None if ones.keys() == copies.keys() else next(job for job in copies if job not in ones)


@dataclass(slots=True)
class _Line:
    """The ready jobs of one queue, task and priority, which must be assigned in FIFO order.

    Attributes:
        bypassed_count: The number of assignments to other lanes since this lane's first job became eligible.
        levels: The largest number of priorities that have competed in this lane's queue.
        tasks: The largest number of tasks that have competed at this lane's priority.
    """

    queue: str
    task: str
    priority: int
    jobs: dict[JobId, None] = field(default_factory=dict[JobId, None])
    passed: int = 0
    levels: int = 1
    tasks: int = 1

    @property
    def bound(self) -> int:
        """The maximum number of assignments that may bypass this lane.

        The two shards alternate, and within each shard, child jobs alternate with other jobs. One assignment in 16 goes
        to the lower priorities in round-robin order, and the tasks within a priority also rotate. The result is doubled
        because priorities and tasks come and go.
        """
        lower = _LOWER_EVERY * (self.levels - 1) if self.levels > 1 else 1
        return 2 * 4 * lower * self.tasks + _SLACK_COUNT


class Fairness:
    """A checker that verifies FIFO order within each lane, and that no job starves or waits while a slot is free."""

    def __init__(self, ledger: Ledger, leaving: Draining) -> None:
        self._ledger = ledger
        self._draining = leaving  # a node that has left starts no jobs
        self._lines: dict[tuple[str, str, int], _Line] = {}
        self._line_of: dict[JobId, _Line] = {}  # ready jobs
        self._key_of: dict[JobId, tuple[str, str, int]] = {}  # all jobs that have ever been in a lane
        self._again: set[JobId] = set()  # ids enqueued more than once, which may reuse a cancelled job's position

    def after(self, step: Step) -> None:
        for name, entry in step.entries:
            if isinstance(entry, Put):
                for job, _ in entry.jobs:
                    self._know(job, name, entry.header.task, entry.header.priority, entry.header.scope == "all")
                    if not entry.due_at_ms:
                        self._push(job)
            elif isinstance(entry, ScheduleAdvanced):
                header = entry.header
                self._know(entry.job, name, header.task, header.priority, header.scope == "all")
                self._push(entry.job)
            elif isinstance(entry, BroadcastStarted):
                whole = self._ledger.books.jobs[entry.job]
                for member in entry.members:
                    job = child_job_id(entry.job, member.node)
                    if job in self._key_of:
                        self._again.add(job)
                    self._key_of[job] = (f"{name} {member.node.hex()}", whole.task, whole.priority)
                    self._push(job)
            elif isinstance(entry, Due):
                for job in entry.jobs:
                    self._push(job)
            elif isinstance(entry, Revived):
                self._push(entry.job)
            elif isinstance(entry, Done):
                for job in entry.jobs:
                    self._drop(job)
            elif isinstance(entry, DeadLettered):
                self._drop(entry.job)
            elif isinstance(entry, Assigned):
                for job in entry.jobs:
                    self._claim(job)
        self._check_idle(step)

    def _know(self, job: JobId, name: str, task: str, priority: int, spreads: bool) -> None:
        """Record the lane of a new job. A broadcast has no lane, and its child jobs get separate lanes."""
        if self._key_of.pop(job, None) is not None:
            self._again.add(job)
        if not spreads:
            self._key_of[job] = (name, task, priority)

    def _push(self, job: JobId) -> None:
        key = self._key_of.get(job)
        if key is not None:
            line = self._lines.get(key)
            if line is None:
                line = self._lines[key] = _Line(*key)
            line.jobs[job] = None
            self._line_of[job] = line

    def _drop(self, job: JobId) -> None:
        line = self._line_of.pop(job, None)
        if line is not None:
            del line.jobs[job]

    def _claim(self, job: JobId) -> None:
        claimed = self._line_of.get(job)
        if claimed is None:
            raise BrokenPromise("a job was assigned although it was not ready", job)
        if (first := next(iter(claimed.jobs))) != job and job not in self._again:
            raise BrokenPromise("a job was assigned before an earlier job", job, first)
        self._drop(job)
        claimed.passed = 0
        waiting = [line for line in self._lines.values() if line.jobs and line.task in self._ledger.specs]
        for line in self._lines.values():
            if not line.jobs:
                line.passed, line.levels, line.tasks = 0, 1, 1
        for line in waiting:
            if line is claimed:
                continue
            near = [other for other in (*waiting, claimed) if other.queue == line.queue]
            line.levels = max(line.levels, len({other.priority for other in near}))
            line.tasks = max(line.tasks, len({other.task for other in near if other.priority == line.priority}))
            line.passed += 1
            if line.passed > line.bound:
                first = next(iter(line.jobs))
                about = f"{line.queue}, {line.task}, {line.priority}: {line.levels} priorities, {line.tasks} tasks"
                raise BrokenPromise(f"a job is starving: {line.passed} assignments bypassed it ({about})", first)

    def _check_idle(self, step: Step) -> None:
        ledger = self._ledger
        if ledger.books.held_count >= ledger.capacity or _is_unsettled(step) or ledger.doubtful:
            return
        if self._draining.is_over:
            return
        for line in self._lines.values():
            if line.jobs and line.task in self._ledger.specs:
                raise BrokenPromise("a ready job was not assigned to a free slot", next(iter(line.jobs)))


class Draining:
    """A checker that verifies graceful shutdown.

    A node must leave as soon as no job can make progress or its deadline passes, and must report how many jobs it
    leaves behind.
    """

    def __init__(self, ledger: Ledger, seen: Counter[str]) -> None:
        self.left = False
        self._ledger = ledger
        self._seen = seen
        self._askers: list[Caller] = []
        self._by_ms = 0
        self._over_at_ms: int | None = None  # when the node interrupted its runs
        self._lingers_ms = 0  # until then, the node stays to refuse late client requests

    def after(self, step: Step) -> None:
        told = [effect.frame.messages for effect in step.effects if isinstance(effect, Send)]
        if any(
            isinstance(one, ClientResponse) and one.ref == NOTIFICATION_REF for messages in told for one in messages
        ):
            self._lingers_ms = step.now_ms + LINGER_MS
        for asker, call in step.calls:
            if isinstance(call, Leave):
                self._askers.append(asker)
                self._by_ms = step.now_ms + call.within_ms
        answers = step.answers()
        goes_on = step.now_ms < self._lingers_ms or self._can_go_on(step)
        over = bool(self._askers) and (step.now_ms >= self._by_ms or not goes_on)
        if over and self._over_at_ms is None:
            self._over_at_ms = step.now_ms
        has_left = any(isinstance(told[0], LeaveResult) for told in answers.values())
        # Interrupted runs get time to stop. Whether the node waits for the right ones is checked with the limits.
        may_wait = self._over_at_ms is not None and step.now_ms < self._over_at_ms + STOP_MS
        is_stopping = may_wait and self._ledger.books.held_count > 0 and not has_left
        over = over or (bool(self._askers) and self._over_at_ms is not None)
        leaves = over and not is_stopping and not _is_unsettled(step)
        lost = sum(job.state is not JobState.BROADCAST for job in self._ledger.books.live.values())
        owed = {asker: [LeaveResult(lost)] for asker in self._askers} if leaves else {}
        got = {asker: told for asker, told in answers.items() if isinstance(told[0], LeaveResult)}
        if got != owed:
            raise BrokenPromise(f"the shutdown call got the reply {text(got)}, expected {text(owed)}")
        if leaves:
            self._askers, self.left = [], True
            self._seen["left"] += 1

    @property
    def is_over(self) -> bool:
        """Whether the node has stopped starting jobs."""
        return self._over_at_ms is not None

    def _can_go_on(self, step: Step) -> bool:
        ledger = self._ledger
        if ledger.books.held_count:
            return True
        waiting = [job for job in ledger.books.live.values() if job.state is JobState.READY]
        return ledger.capacity > 0 and any(
            job.task in ledger.specs and ledger.state_there(job.job) is not JobState.DELAYED for job in waiting
        )


class Questions:
    """A checker that compares the replies to list, find, count, statistics and status queries with the model."""

    def __init__(self, ledger: Ledger, plans: Schedules) -> None:
        self._ledger = ledger
        self._plans = plans

    def after(self, step: Step) -> None:
        if len(step.calls) != 1:
            return  # another call in the same frame may have changed the state after the query
        answers = step.answers()
        for asker, call in step.calls:
            if self._ledger.answers.asks_all(asker):
                continue  # the reply includes data from other members
            for answer in answers.get(asker, []):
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

    def _listed(self, task: str | None = None) -> dict[JobId, None]:
        """Return the ids that a list of live jobs must contain.

        The list includes upcoming occurrences, and shows the child jobs of a broadcast instead of the broadcast.
        """
        jobs = dict.fromkeys(
            job.job
            for job in self._ledger.books.live.values()
            if job.state is not JobState.BROADCAST and (task is None or job.task == task)
        )
        jobs.update((job, None) for name, job in self._plans.next_rounds() if task is None or name == task)
        return jobs

    def _check_list(self, call: ListJobs, answer: JobList) -> None:
        if call.dead:
            jobs = self._ledger.books.jobs
            asked = {job: None for job in self._ledger.books.dead if call.task is None or jobs[job].task == call.task}
        else:
            asked = self._listed(call.task)
        listed = [info.job for info in answer.jobs]
        count = min(len(asked), call.limit) if call.limit else len(asked)
        if len(set(listed)) != len(listed):
            raise BrokenPromise("a job list contains a duplicate")
        if answer.total != len(asked) or len(listed) != count or not asked.keys() >= set(listed):
            missing = [job for job in asked if job not in listed]
            raise BrokenPromise(
                f"{len(listed)} of {answer.total} jobs listed, expected {len(asked)}; missing {text(missing)}"
            )
        for info in answer.jobs:
            known = self._ledger.books.jobs.get(info.job)
            if known is not None and (info.task, info.params) != (known.task, known.params):
                raise BrokenPromise(f"a job is wrongly listed as {text(info)}", info.job)

    def _check_found(self, call: FindJob, answer: JobList | Refused) -> None:
        here = call.job in self._ledger.books.dead or call.job in self._ledger.books.live
        planned = call.job in (job for _, job in self._plans.next_rounds())
        found = isinstance(answer, JobList) and [info.job for info in answer.jobs] == [call.job]
        if found is not (here or planned):
            raise BrokenPromise(f"P7: a job lookup got the wrong reply {text(answer)}", call.job)

    def _check_count(self, answer: JobCounts) -> None:
        count = len(self._listed())
        held = answer.queues["local"] + answer.queues["processing"]
        if sum(answer.queues.values()) != count or held != self._ledger.books.held_count:
            raise BrokenPromise(
                f"job counts are {answer.queues}, expected {count} jobs with {self._ledger.books.held_count} assigned"
            )

    def _check_stats(self, answer: Stats) -> None:
        asked = {name: self._ledger.books.counters[name] for name in answer.totals}
        if asked != answer.totals:
            raise BrokenPromise(f"statistics are {answer.totals}, expected {asked}")

    def _check_status(self, answer: ClusterStatus) -> None:
        self._check_count(JobCounts(answer.queues))
        waiting = {job.task for job in self._ledger.books.live.values() if job.task not in self._ledger.specs}
        plans = {plan.task for plan in answer.schedules if plan.due_in_ms is not None}
        asked = {task for task, _ in self._plans.next_rounds()}
        if answer.dead != len(self._ledger.books.dead) or not set(answer.missing) <= waiting or plans != asked:
            raise BrokenPromise(f"wrong cluster status: {text(answer)}")
