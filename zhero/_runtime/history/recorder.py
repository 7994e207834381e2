"""Record attempts, endings and counts on the event loop. The work for each job is one tuple and one histogram cell."""

import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace

from zhero._core.engine.ports.history import HistoryPort
from zhero._model.rules.search import is_suspension
from zhero._model.schema.cleanups import is_routine_cleanup
from zhero._model.schema.ids import JobId, is_child_key
from zhero._model.schema.records import Interruption, JobRecord
from zhero._model.schema.stored_output import without_output
from zhero._model.schema.values import Outcome, RunReport, Status
from zhero._model.views.internal_tasks import has_history
from zhero._model.views.redaction import redactor_of_steps

from ..clock import Clock
from ..executor.attempt_notes import LOG_LINE_MAX_LENGTH
from ..executor.context import RunningJob
from . import counts
from .archive import MinuteCells
from .buffer import ROUTINE_MAX_BYTES, ROUTINE_MAX_COUNT, Buffer, Ending

_SUCCEEDED = Status.SUCCEEDED
_INTERRUPTED = Outcome(Status.CANCELLED)
_RUN_BOUNDS_S = counts.RUN_BOUNDS_S


class Recorder:
    """Collects the history of one node until the history's thread takes it.

    Args:
        kept: The buffer for the jobs of most tasks.
        transient: The buffer for tasks with `history=False`, whose jobs are kept only in memory.
    """

    def __init__(self, port: HistoryPort, clock: Clock, kept: Buffer, transient: Buffer) -> None:
        self._port = port
        self._clock = clock
        self._kept = kept
        self._transient = transient
        # the buffer of each task, its run time histogram, and whether it is periodic
        self._tasks: dict[str, tuple[Buffer | None, defaultdict[int, int], bool]] = {}
        self._totals: dict[str, tuple[int, ...]] = {}  # the engine's totals at the last sample, to detect a change
        self._sampled: dict[str, counts.Cells] = {}  # the same totals as cells
        self._last_ending_us = 0
        self._sampled_at_s = clock.time_of_day_s()
        self._offset_s = self._sampled_at_s - time.monotonic()

    def _buffer_of(self, task: str) -> Buffer | None:
        if not has_history(task):
            return None
        spec = self._port.task_specs.get(task)
        return self._kept if spec is None or spec.history else self._transient

    def _is_periodic(self, task: str) -> bool:
        return (spec := self._port.task_specs.get(task)) is not None and spec.is_periodic

    def record_attempt(self, running: RunningJob, report: RunReport, ended_at: float, duration_s: float) -> None:
        """Record a finished run. `ended_at` is a reading of `time.monotonic`."""
        run, outcome = running.run, report.outcome
        header = run.header
        try:
            buffer, histogram, is_periodic = self._tasks[header.task]
        except KeyError:
            buffer, histogram, is_periodic = self._tasks[header.task] = (
                self._buffer_of(header.task),
                defaultdict(int),
                self._is_periodic(header.task),
            )
        if buffer is None:
            return
        histogram[bisect_left(_RUN_BOUNDS_S, duration_s)] += 1
        if header.carried and is_routine_cleanup(header, run.attempt, outcome):
            return
        size_bytes, is_success = len(run.params) + len(outcome.result), outcome.status is _SUCCEEDED
        if is_success:
            size_bytes += len(run.checkpoint)
        lines: Sequence[str] = ()
        children: Sequence[JobId] = ()
        if (notes := running.notes) is not None:
            lines, children = notes.close(), notes.children
            if lines and run.checkpoint and (secrets := redactor_of_steps(run.checkpoint, running.is_sensitive())):
                lines = [secrets.redact(line, "end" if len(line) >= LOG_LINE_MAX_LENGTH else "") for line in lines]
            size_bytes += sum(map(len, lines)) + 16 * len(children)
        # A scheduled run must not be lost among the other jobs of a flood, because it is the schedule's last run.
        is_scheduled = run.number or (header.key and header.carried and not is_child_key(header.key))
        is_routine = is_success and size_bytes <= ROUTINE_MAX_BYTES and not is_scheduled
        if is_routine and not buffer.routine_allowance:
            buffer.dropped_count += 1
            return
        if run.checkpoint and not is_success:  # Only the row that ends a job lists its steps.
            run = replace(run, checkpoint=b"")
        attempt = run, report, running.sensitive, ended_at + self._offset_s, duration_s, lines, children, is_periodic
        if is_routine:
            buffer.routine_allowance -= 1
            if len(buffer.routine) == ROUTINE_MAX_COUNT:
                buffer.dropped_count += 1
            buffer.routine.append(attempt)
        else:
            size_bytes += outcome.size - len(outcome.result)
            buffer.add_notable(attempt, size_bytes, is_success=is_success or is_suspension(outcome.failure))

    def record_interruption(self, record: JobRecord, cause: Interruption, worker_name: str) -> None:
        """Record an attempt that its worker may have been unable to record."""
        self._add_ending(record, _INTERRUPTED, 0, worker_name, cause)

    def record_ending(self, record: JobRecord, outcome: Outcome, number: int) -> None:
        """Record the end of a job of this node's shards. See `HistoryHooks.record_ending`."""
        fate = self._port.fate_of(record.worker)
        # A job that cannot run again ends with the attempt that its worker has left unfinished.
        if fate.is_gone and outcome.status in (Status.CANCELLED, Status.LOST):
            self.record_interruption(record, fate.cause, fate.name)
        self._add_ending(record, outcome, number, fate.name)

    def _add_ending(
        self, record: JobRecord, outcome: Outcome, number: int, node: str, interruption: Interruption | None = None
    ) -> None:
        header, outcome = record.header, without_output(outcome)
        buffer = self._buffer_of(header.task)
        if buffer is None or is_routine_cleanup(header, record.attempt, outcome):
            return
        # The time identifies the row, so jobs that end together get different times.
        now_us = int(self._clock.time_of_day_s() * 1e6)
        self._last_ending_us = at_us = self._last_ending_us + 1 if 0 <= self._last_ending_us - now_us < 1e6 else now_us
        spec = self._port.task_specs.get(header.task)
        sensitive = header.sensitive if spec is None else tuple({*header.sensitive, *spec.sensitive})
        duration_us = 1000 * max(0, self._clock.now_ms() - record.started_at_ms) if record.started_at_ms else -1
        is_periodic = self._is_periodic(header.task)
        ending = Ending(
            replace(record), outcome, number, sensitive, at_us, duration_us, node, interruption, is_periodic
        )
        size_bytes = len(record.params) + len(record.checkpoint) + outcome.size
        buffer.add_notable(ending, size_bytes, is_success=outcome.status is _SUCCEEDED)

    def sample(self, into: MinuteCells) -> None:
        """Add the counts since the last call to `into`. Call this at least once a second, and after the clock jumps."""
        minute_s = int(self._sampled_at_s) // counts.MINUTE_S * counts.MINUTE_S
        self._sampled_at_s = self._clock.time_of_day_s()
        self._offset_s = self._sampled_at_s - time.monotonic()
        tasks, self._tasks = self._tasks, {}
        for task, (_, histogram, _) in tasks.items():
            if histogram:
                into[minute_s, task].update({counts.FIRST_RUN_CELL + cell: size for cell, size in histogram.items()})
        waits = self._port.wait_times
        for task, counters in self._port.counters.own.items():
            totals = (*counters.values(), *waits.get(task, ()))
            if totals != self._totals.get(task) and has_history(task):
                self._totals[task] = totals
                cells = _cells_of(counters, waits.get(task, ()))
                if added := cells - self._sampled.get(task, Counter()):
                    into[minute_s, task].update(added)
                self._sampled[task] = cells


def _cells_of(counters: Mapping[str, int], waits: Sequence[int]) -> counts.Cells:
    """Return the cells for the engine's counters and its histogram of wait times, which starts with their sum."""
    cells = counts.wait_cells(waits) if waits else counts.Cells()
    for name, cell in counts.CELL_OF_COUNTER.items():
        cells[cell] += counters.get(name, 0)
    return cells
