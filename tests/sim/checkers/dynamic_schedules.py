"""Checks the schedules that callers create, change and remove at runtime (guarantees P3, P4, P7 and P9).

The owner stores each schedule as a *row*, and enqueues a *trigger* for each run. Both are jobs of `SCHEDULE_TASK`. In a
simulation, the trigger stands for the run, and enqueues no further job.

- The reply to a change shows its effect.
- No trigger is created after a confirmed pause or removal, until the next call for that schedule.
- A trigger does not start early, and has the definition of a call that was made.
- The runs of one definition are at least one period apart, and there are at most `times` of them.
- Once the cluster has recovered, each schedule has one row, and no schedule is overdue.

`changes.py` checks that a merge does not undo a change.
"""

from collections import Counter
from dataclasses import dataclass, field

from zhero._core.shard.shard import Shard
from zhero._model.codec.dynamic_schedules import decode_request
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Answer, Call, ChangeSchedule, JobList
from zhero._model.schema.schedule_records import ScheduleDefinition, ScheduleRecord, ScheduleRequest
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import Run

from ..coverage import count_exemption
from ..environment.calendar import SKEW_MAX_MS
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .staleness import Staleness

_OVERDUE_MS = 2_000
"""How long after its due time a schedule of a healthy cluster must have advanced."""


@dataclass(slots=True)
class _ScheduleHistory:
    """What callers and workers have seen of one dynamic schedule.

    Attributes:
        definitions: The definitions that callers have sent, without versions.
        open_count: The number of calls that have no reply. Such a call can take effect at any time.
        last_call_us: The time of the last call.
        stopped_us: The time at which a pause or removal was confirmed, or 0 if the schedule may be running.
        runs: For each definition, the due time and the start time of each run.
    """

    definitions: set[ScheduleDefinition] = field(default_factory=set[ScheduleDefinition])
    open_count: int = 0
    last_call_us: int = 0
    stopped_us: int = 0
    runs: dict[ScheduleDefinition, dict[int, int]] = field(default_factory=dict[ScheduleDefinition, dict[int, int]])


def parse_request(call: Call) -> ScheduleRequest | None:
    """Return the request about a dynamic schedule that a call contains, or None if it is any other call."""
    return decode_request(call.request) if isinstance(call, ChangeSchedule) else None


def parse_record(params: bytes) -> ScheduleRecord:
    """Return the record in the arguments of a row or a trigger.

    Raises:
        InvariantViolation: The arguments contain no record.
    """
    request = decode_request(params)
    if request is None:
        raise InvariantViolation("P3: the owner stored a dynamic schedule that cannot be decoded")
    return request.record


def stored_records(shard: Shard, name: str) -> list[ScheduleRecord]:
    """Return the record in each row of a schedule. There are several rows only during a merge."""
    return [parse_record(row.params) for row in shard.dynamic_schedules.rows(name)]


class DynamicScheduleChecker:
    """A checker that verifies the replies and the runs of dynamic schedules."""

    def __init__(self, backups: int, staleness: Staleness, coverage: Counter[str]) -> None:
        self._backups = backups
        self._staleness = staleness
        self._coverage = coverage
        self._histories: dict[str, _ScheduleHistory] = {}

    def on_call(self, call: Call, at_us: int) -> None:
        """Record a call, if it concerns a dynamic schedule."""
        request = parse_request(call)
        if request is not None:
            history = self._histories.setdefault(request.record.name, _ScheduleHistory())
            history.definitions.add(request.record.definition._replace(version=0))
            history.open_count += 1
            history.last_call_us, history.stopped_us = at_us, 0

    def on_answer(self, call: Call, since_us: int, answer: Answer, at_us: int) -> None:
        """Check that the reply to a change shows its effect.

        Raises:
            InvariantViolation: The schedule in the reply contradicts the call.
        """
        request = parse_request(call)
        if request is None or not isinstance(answer, JobList):
            return
        action, wanted = request
        history = self._histories[wanted.name]
        history.open_count -= 1
        # A resent call is not applied again, so its reply shows the later changes.
        for record in [parse_record(info.params) for info in answer.jobs if info.job == _row_of(call)]:
            has_effect = {
                "set": record.definition._replace(version=0) == wanted.definition._replace(version=0),
                "pause": record.pause.is_paused,
                "resume": not record.pause.is_paused,
                "remove": record.is_removed,
            }
            if not has_effect.get(action or "", True):
                raise InvariantViolation(f"P7: '{action}' was confirmed, but had no effect", _row_of(call))
            if action in ("pause", "remove") and not history.open_count and history.last_call_us == since_us:
                history.stopped_us = at_us

    def after_step(self, step: TraceStep) -> None:
        """Check that the owner creates no trigger for a schedule that was paused or removed.

        Raises:
            InvariantViolation: The owner created such a trigger.
        """
        for _, entry in step.entries if self._histories else ():
            if isinstance(entry, Put) and entry.header.task == SCHEDULE_TASK and not entry.header.key:
                job, params = entry.jobs[0]
                history = self._histories.get(parse_record(params).name)
                if history is not None and history.stopped_us:
                    # An earlier call on the other side of a partition is concurrent with the pause, and may win.
                    exemption = self._find_exemption(history.last_call_us, step.at_us)
                    self._require(exemption, "P9: a dynamic schedule ran after it was paused or removed", job)

    def on_run_start(self, run: Run, node: SimNode, at_us: int) -> None:
        """Check the first start of a trigger.

        Raises:
            InvariantViolation: The run is early, altered, too close to another run, or one too many.
        """
        if run.header.key:
            raise InvariantViolation("P3: the row of a dynamic schedule started on a worker", run.job)
        record = parse_record(run.params)
        history, due_ms = self._histories.get(record.name, _ScheduleHistory()), record.cursor.next_ms
        self._coverage["run of a dynamic schedule"] += 1
        if due_ms > node.wall_clock_ms() + 2 * SKEW_MAX_MS:
            raise InvariantViolation(f"P3: a scheduled run started {due_ms - node.wall_clock_ms()} ms early", run.job)
        # A trigger describes a single run, so its `times` is always 1.
        timings = [
            sent.timing
            for sent in history.definitions
            if sent._replace(version=record.definition.version, timing=sent.timing._replace(times=1))
            == record.definition
        ]
        if not timings:
            raise InvariantViolation("P3: a dynamic schedule ran with a definition that no caller has sent", run.job)
        runs = history.runs.setdefault(record.definition, {})
        runs.setdefault(due_ms, at_us)
        for other_ms, other_us in runs.items():
            if 0 < abs(due_ms - other_ms) < timings[0].every_ms:
                exemption = self._find_exemption(other_us, at_us)
                self._require(exemption, "P4: a dynamic schedule ran twice within its period", run.job)
        if all(0 < timing.times < len(runs) for timing in timings):
            exemption = self._find_exemption(min(runs.values()), at_us)
            self._require(exemption, "P4: a dynamic schedule ran more often than `times`", run.job)

    def find_stuck(self, live_nodes: list[SimNode]) -> InvariantViolation | None:
        """Return an error if a schedule of a recovered cluster has several rows or is overdue, or else None."""
        defined = {task for node in live_nodes for task in node.observed.specs}
        for node in live_nodes:
            delayed = node.engine.status.shards.delayed
            for name in self._histories:
                records = [] if delayed is None else stored_records(delayed.shard, name)
                if len(records) > 1:
                    return InvariantViolation(f"P6: the dynamic schedule {name} has {len(records)} rows")
                for record in records:
                    is_running = record.is_active and not record.pause.is_paused and record.definition.task in defined
                    late_ms = node.wall_clock_ms() - record.cursor.next_ms
                    if is_running and late_ms > _OVERDUE_MS:
                        return InvariantViolation(f"P4: the dynamic schedule {name} has been due for {late_ms} ms")
        return None

    def _find_exemption(self, since_us: int, now_us: int) -> str:
        staleness = self._staleness
        return staleness.find_separation(since_us) or staleness.find_loss(since_us, self._backups, now_us)

    def _require(self, exemption: str, violation: str, job: JobId) -> None:
        if not exemption:
            raise InvariantViolation(violation, job)
        count_exemption(self._coverage, violation, exemption)


def _row_of(call: Call) -> JobId:
    """Return the id that the row gets if `call` changes the schedule."""
    assert isinstance(call, ChangeSchedule)
    return call.row
