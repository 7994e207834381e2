"""Checks that older state never overrides an accepted change (guarantee P9).

The checker follows the arguments and the checkpoint of a job, the completion or cancellation of a job, whether a
periodic task is stopped, and the definition and the pause of a dynamic schedule. It does not trust the engine's
versions to order these states. A state is *older* than another if the checker has seen a primary change it into the
other, directly or in several steps. Two states that arose on different sides of a partition are not ordered, and either
may win.

A change is *accepted* once its log entry is committed. From then on, a state that is older than it is *stale*:

- A shard that has the accepted state never goes back to a stale one.
- A primary does not assign a job or start a scheduled run from a stale state, unless `staleness.py` has an exemption.
- Once the cluster has recovered, no primary has a stale state.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import (
    Assigned,
    CheckpointSaved,
    Done,
    Entry,
    Imported,
    MarkedFailed,
    Put,
    Replaced,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
)
from zhero._model.schema.ids import JobId
from zhero._model.schema.schedule_records import ScheduleRecord
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import JobState, Status

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .dynamic_schedules import parse_record, stored_records
from .holds import HoldChecker
from .job_history import JobHistories
from .staleness import Staleness


class _SchedulePart(NamedTuple):
    """The definition or the pause of a dynamic schedule, which change independently."""

    name: str
    part: Literal["definition", "pause"]


Subject = JobId | str | _SchedulePart
"""A job, the name of a periodic task, or a part of a dynamic schedule."""


@dataclass(slots=True, eq=False)
class _Change:
    """A change that a primary has appended to its log.

    Attributes:
        name: What kind of change it is, for messages.
        index: The index of the log entry, or of a later entry of the same step.
        older: The states that the change supersedes.
        accepted_us: The time of the commit, or 0 while the change is not committed.
    """

    name: str
    node: SimNode
    log: ShardLog
    index: int
    older: list[_State] = field(default_factory=list["_State"])
    accepted_us: int = 0


@dataclass(slots=True, eq=False)
class _State:
    """One state of a job or schedule, with the change that created it and the latest accepted change after it."""

    created_by: _Change | None = None
    superseded_by: _Change | None = None


@dataclass(slots=True)
class _Lineage:
    """All states that a job or schedule has had, by value, and its current state in each shard."""

    states: dict[Hashable, _State] = field(default_factory=dict[Hashable, _State])
    current: dict[ShardLog, _State] = field(default_factory=dict[ShardLog, _State])


_CHANGE_NAMES: dict[type[Entry], str] = {
    Replaced: "replacement",
    CheckpointSaved: "checkpoint",
    ScheduleSet: "schedule change",
    ScheduleStopped: "schedule change",
}


class ChangeChecker:
    """A checker that verifies that replacements, checkpoints, completions and schedule changes are not undone (P9).

    Args:
        changing_tasks: The tasks whose jobs can get new arguments or a checkpoint.
        backups: The number of backups that a change needs in order to be committed.
    """

    def __init__(
        self,
        changing_tasks: Iterable[str],
        backups: int,
        histories: JobHistories,
        staleness: Staleness,
        holds: HoldChecker,
        coverage: Counter[str],
    ) -> None:
        self._changing_tasks = set(changing_tasks)
        self._backups = backups
        self._histories = histories
        self._staleness = staleness
        self._holds = holds
        self._coverage = coverage
        self._lineages: dict[Subject, _Lineage] = {}
        self._completions: dict[JobId, _Change] = {}
        self._uncommitted: dict[SimNode, list[_Change]] = {}
        self._known_logs: set[ShardLog] = set()

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the changes that a node has made or committed in a simulation step, and check its shards.

        Raises:
            InvariantViolation: A shard has gone back to a stale state, or its primary has acted on one.
        """
        for log in node.engine.status.shards:
            entries = [entry for name, entry in step.entries if name == log.name]
            if entries or log not in self._known_logs:
                self._record_states(node, log, entries)
                self._check_actions(node, log, entries, step.at_us)
                self._record_completions(node, log, entries)
        if self._uncommitted.get(node):
            self._record_commits(node, step.at_us)

    def find_stale(self, live_nodes: list[SimNode], now_us: int) -> InvariantViolation | None:
        """Return an error if a primary has a stale state although the newer state still exists, or else None."""
        exemptions: list[str] = []
        # A finished job is stale only in a shard that has it. It can have a lineage, because a recovery adds the jobs
        # of the intake again, and only the following merge removes those that have finished.
        unfinished = [subject for subject in self._lineages if subject not in self._completions]
        for node in live_nodes:
            for log in node.engine.status.shards:
                finished = [job for job in log.shard.jobs.live() if job in self._completions]
                if any(other.engine.status.shards.own.shard.lineage.is_full for other in live_nodes):
                    # A journal that the cluster has forgotten cannot be compared, so its jobs stay held.
                    finished = [job for job in finished if log.shard.jobs.state(job) is not JobState.HELD]
                for subject in (*unfinished, *finished):
                    change = self._find_newer(log, subject)
                    if change is None or self._find_loss(change, now_us):
                        continue
                    exemption = ""
                    if isinstance(subject, int) and subject in self._completions:
                        exemption = self._holds.explain_finished(subject, log.shard, node.clock.now_ms())
                    if not exemption:
                        return _violation(f"{node.address} still has the state from before", change, subject)
                    exemptions.append(exemption)
        for exemption in exemptions:
            count_exemption(self._coverage, "P9: a primary kept a finished job", exemption)
        return None

    # --- recording ----------------------------------------------------------------------------------------------------

    def _record_states(self, node: SimNode, log: ShardLog, entries: list[Entry]) -> None:
        touched: dict[Subject, str] = {}
        has_imports = log not in self._known_logs
        self._known_logs.add(log)
        for entry in entries:
            if isinstance(entry, Put) and entry.header.task in self._changing_tasks:
                for job, _ in entry.jobs:
                    self._lineages[job], touched[job] = _Lineage(), ""
            elif isinstance(entry, Put) and entry.header.task == SCHEDULE_TASK and entry.header.key:
                for part in _parts_of(entry.header.key):
                    if part not in self._lineages:
                        absent = _State()
                        self._lineages[part] = _Lineage(
                            {_part_of(ScheduleRecord(part.name), part): absent}, {log: absent}
                        )
                    touched[part] = "change of a dynamic schedule"
            elif isinstance(entry, Replaced | CheckpointSaved):
                touched[entry.job] = _CHANGE_NAMES[type(entry)]
            elif isinstance(entry, ScheduleSet | ScheduleStopped):
                self._lineages.setdefault(entry.task, _Lineage())
                touched[entry.task] = _CHANGE_NAMES[type(entry)]
            has_imports = has_imports or isinstance(entry, Imported)
        if not has_imports and any(isinstance(subject, _SchedulePart) for subject in touched):
            self._drop_evicted_schedules(log)
        for subject in self._lineages if has_imports else touched:
            if subject in self._lineages:
                self._record_state(node, log, subject, touched.get(subject, ""))

    def _drop_evicted_schedules(self, log: ShardLog) -> None:
        """Forget the ended schedules that the owner has evicted to store another one. Their names can start afresh."""
        for part, lineage in list(self._lineages.items()):
            if isinstance(part, _SchedulePart) and not stored_records(log.shard, part.name):
                absent = lineage.states.get(_part_of(ScheduleRecord(part.name), part))
                if lineage.current.get(log, absent) is not absent:
                    del self._lineages[part]

    def _record_state(self, node: SimNode, log: ShardLog, subject: Subject, change_name: str) -> None:
        lineage, value = self._lineages[subject], _read(log.shard, subject)
        before = lineage.current.get(log)
        if value is None:
            return
        state = lineage.states.get(value)
        last_change = None if before is None else before.created_by
        if state is None:
            state = lineage.states[value] = _State()
            if before is not None and change_name:
                state.created_by = self._begin_change(change_name, node, log)
                state.created_by.older = [before, *(last_change.older if last_change is not None else ())]
        elif last_change is not None and last_change.accepted_us and state in last_change.older:
            raise _violation(f"{node.address} went back to the state from before", last_change, subject)
        lineage.current[log] = state

    def _record_completions(self, node: SimNode, log: ShardLog, entries: list[Entry]) -> None:
        for entry in entries:
            if isinstance(entry, MarkedFailed):
                self._lineages.pop(entry.job, None)
            elif isinstance(entry, Done) and entry.jobs:
                is_cancelled = entry.outcomes[0].status is Status.CANCELLED
                change = self._begin_change("cancellation" if is_cancelled else "completion", node, log)
                for job in entry.jobs:
                    self._lineages.pop(job, None)
                    earlier = self._completions.get(job)
                    if job in self._histories.jobs and (earlier is None or not earlier.accepted_us):
                        self._completions[job] = change

    def _begin_change(self, name: str, node: SimNode, log: ShardLog) -> _Change:
        change = _Change(name, node, log, log.last_index)
        self._uncommitted.setdefault(node, []).append(change)
        return change

    def _record_commits(self, node: SimNode, at_us: int) -> None:
        uncommitted = self._uncommitted.pop(node)
        for log in node.engine.status.shards:
            commit_index = log.commit_index(self._backups) if node.engine.status.shards.get_active(log.id) else -1
            for change in uncommitted:
                if change.log is log and change.index > commit_index:
                    self._uncommitted.setdefault(node, []).append(change)
                elif change.log is log:
                    change.accepted_us = at_us
                    self._coverage[f"accepted {change.name}"] += 1
                    for state in change.older:
                        state.superseded_by = change

    # --- stale states -------------------------------------------------------------------------------------------------

    def _check_actions(self, node: SimNode, log: ShardLog, entries: list[Entry], at_us: int) -> None:
        for subject in _acted_on(entries):
            change = self._find_newer(log, subject)
            if change is None:
                continue
            exemption = self._staleness.find_separation(at_us) or self._find_loss(change, at_us)
            if not exemption:
                raise _violation(f"{node.address} started a job from the state before", change, subject)
            count_exemption(self._coverage, f"P9: a job started from the state before a {change.name}", exemption)
            if isinstance(subject, int):
                # The run is a new change of the job, which is concurrent with the accepted change.
                self._lineages.pop(subject, None)
                self._completions.pop(subject, None)

    def _find_newer(self, log: ShardLog, subject: Subject) -> _Change | None:
        """Return an accepted change that the shard's state of `subject` lacks, or None."""
        if isinstance(subject, int) and subject in self._completions:
            change = self._completions[subject]
            return change if change.accepted_us and self._finishes_once(subject) else None
        lineage = self._lineages.get(subject)
        state = None if lineage is None else lineage.current.get(log)
        return None if state is None or _read(log.shard, subject) is None else state.superseded_by

    def _finishes_once(self, job: JobId) -> bool:
        """Return whether a job was enqueued once and never retried as a failed job, so that it cannot return."""
        histories = self._histories
        history = histories.jobs[job]
        flow = histories.jobs.get(history.flow, history)
        return len(history.enqueues) == 1 and histories.revived.isdisjoint((flow.job, *flow.steps))

    def _find_loss(self, change: _Change, now_us: int) -> str:
        if not change.node.has_exited and change.log in change.node.engine.status.shards.logs:
            return ""
        return self._staleness.find_loss(change.accepted_us, self._backups, now_us)


def _read(shard: Shard, subject: Subject) -> Hashable | None:
    """Return a value that identifies the shard's state of a job or schedule, or None if the shard has none."""
    # The versions only distinguish equal values, such as a schedule that was stopped twice. They are never ordered.
    if isinstance(subject, str):
        schedule = shard.schedules.get(subject)
        return None if schedule is None else (schedule.stopped, schedule.stopped_version)
    if isinstance(subject, _SchedulePart):
        records = stored_records(shard, subject.name) or [ScheduleRecord(subject.name)]
        return _part_of(records[0], subject) if shard.name == "delayed" and len(records) == 1 else None
    if not shard.jobs.is_live(subject):
        return None
    record = shard.jobs.peek_record(subject)
    if record is None or (record.params_version == NO_VERSION and not record.checkpoint):
        info = shard.info(subject)
        return None if info is None else info.params
    return record.params, record.params_version, record.checkpoint


def _parts_of(name: str) -> list[_SchedulePart]:
    return [_SchedulePart(name, "definition"), _SchedulePart(name, "pause")]


def _part_of(record: ScheduleRecord, subject: _SchedulePart) -> Hashable:
    return record.definition if subject.part == "definition" else record.pause


def _acted_on(entries: list[Entry]) -> Iterator[Subject]:
    for entry in entries:
        if isinstance(entry, Assigned):
            yield from entry.jobs
        elif isinstance(entry, ScheduleAdvanced):
            yield entry.header.task
        elif isinstance(entry, Put) and entry.header.task == SCHEDULE_TASK and not entry.header.key:
            yield from _parts_of(parse_record(entry.jobs[0][1]).name)


def _violation(action: str, change: _Change, subject: Subject) -> InvariantViolation:
    return InvariantViolation(
        f"P9: {action} a {change.name} that {change.node.address} accepted at {change.accepted_us / 1000:.0f} ms",
        subject.name if isinstance(subject, _SchedulePart) else subject,
    )
