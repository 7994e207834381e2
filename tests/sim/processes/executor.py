"""The simulated executor, which replaces the threads, coroutines and child processes that run jobs.

No task code runs. The job's `SimTask` chooses a random duration and outcome for each attempt. Like a real executor,
this one queues jobs and starts as many as it has worker slots for. It reports started and finished jobs late and in
batches. It sometimes repeats a report, which the engine must tolerate.

The items of a batch task wait for a random part of the task's `wait`, and share their slots. Each of them then runs for
its own random time, which covers more orders of events than common calls would.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from random import Random

from zhero._model.codec.values import encode
from zhero._model.schema.batching import slots_for
from zhero._model.schema.cleanups import is_cleanup
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import SaveCheckpoint
from zhero._model.schema.values import (
    Disposition,
    Header,
    Outcome,
    Run,
    RunReport,
    Status,
    expired_report,
    interrupted_report,
)

from ..environment.routes import CallLater
from ..mail.code import TASK_CODE
from ..mail.runs import MailRun, RunDriver
from ..tasks import SimTask
from ..trace import InvariantViolation
from .pools import SimPools
from .steps import Ask, SimSteps

_START_POLL_US = 50_000

RunCallback = Callable[[Run, RunReport | None], None]
"""A callback that is called when a job starts running, and again when the job finishes.

Its second argument is None for the start, and the executor's report for the finish.
"""


class SimExecutor:
    """The simulated executor of one node.

    Args:
        wake: Requests a loop iteration, in which the node collects the executor's reports.
        slots: The number of jobs that run concurrently in the main pool. With 0, no pool starts a job.
        window: The number of additional jobs that each pool accepts in advance.
        on_run: Called when a job actually starts running, and again when it finishes.
        ask: Makes the calls of running jobs.
    """

    def __init__(
        self,
        rng: Random,
        sim_tasks: Mapping[str, SimTask],
        call_later: CallLater,
        wake: Callable[[], None],
        slots: int,
        window: int,
        on_run: RunCallback,
        ask: Ask,
        pools: SimPools,
        coverage: Counter[str],
    ) -> None:
        self.pools = pools
        self.may_start: Callable[[Header], bool] = lambda header: True
        self.must_wait: Callable[[], bool] = lambda: False
        self._polls_for_start = False
        self._ask = ask
        self._coverage = coverage
        self._steps = SimSteps(rng, call_later, ask, coverage)
        self.slots = slots
        self.window = window
        self._rng = rng
        self._sim_tasks = sim_tasks
        self._call_later = call_later
        self._wake = wake
        self.on_run = on_run
        self._queued: deque[Run] = deque()
        self._collected: dict[JobId, Run] = {}  # the items that still wait for others
        self._running: dict[JobId, Run] = {}
        self._stopping: set[JobId] = set()
        self._frozen: dict[JobId, Callable[[], None] | None] = {}  # job -> the step of its run that is postponed
        self._started: list[JobId] = []
        self._finished: list[RunReport] = []
        self.unreported: set[JobId] = set()  # jobs whose end was not yet reported when the node left
        self.never_started: set[tuple[JobId, int]] = set()  # job and attempt of runs interrupted while queued
        self._reported: deque[RunReport] = deque(maxlen=20)
        self._late: set[JobId] = set()  # queued jobs whose deadline has passed
        self.max_capacities = {pool: self.capacity_of(pool) for pool in pools.names}

    @property
    def capacity(self) -> int:
        return sum(map(self.capacity_of, self.pools.names))

    def capacity_of(self, pool: str) -> int:
        return self._slots_of(pool) + self.window if self.slots else 0

    def _slots_of(self, pool: str) -> int:
        return self.pools.named.get(pool, self.slots) if self.slots else 0

    def is_full(self, pool: str) -> bool:
        return count_slots(run for run in self._running.values() if run.pool == pool) >= self._slots_of(pool)

    def jobs_count(self, pool: str) -> int:
        """Return the number of slots that the running and queued jobs in a pool need."""
        return count_slots(run for run in (*self._running.values(), *self._queued) if run.pool == pool)

    def submit(self, runs: list[Run]) -> None:
        """Start the jobs now, or as soon as worker slots are free."""
        self._queued.extend(runs)
        for run in runs:
            self._late.discard(run.job)
            if run.batching is not None:
                self._coverage["item collected"] += 1
                self._collected[run.job] = run
                self._call_later(1000 * self._rng.randint(0, run.batching.wait_ms), partial(self._end_wait, run))
            if run.expires_in_ms is not None and run.expires_in_ms > 0:
                self._call_later(1000 * run.expires_in_ms, partial(self._mark_late, run))
            elif run.expires_in_ms is not None:
                self._mark_late(run)
        self._fill_slots()

    def _end_wait(self, run: Run) -> None:
        if self._collected.get(run.job) is run:
            del self._collected[run.job]
            self._fill_slots()

    def _mark_late(self, run: Run) -> None:
        if any(queued is run for queued in self._queued):
            self._late.add(run.job)

    def take_queued(self, can_return: Callable[[JobId], bool]) -> list[JobId]:
        """Remove and return the jobs that wait for a slot and that `can_return` accepts."""
        jobs = [run.job for run in self._queued if can_return(run.job)]
        self._queued = deque(run for run in self._queued if run.job not in jobs)
        return jobs

    def stop_starting(self) -> None:
        """Drop the queued jobs that have not started. Call this method when the node has left the cluster."""
        self._queued.clear()
        self.unreported = {report.job for report in self._finished}

    def stop(self, job: JobId, *, requeue: bool = False) -> bool:
        """Try to stop a job. Return False if the job cannot be interrupted.

        Whether or not the job is interrupted, the executor later reports that the job has finished.
        """
        for run in self._queued:
            if run.job == job:
                self._queued.remove(run)
                if requeue:
                    self.never_started.add((run.job, run.attempt))
                self._report(interrupted_report(run, has_started=False) if requeue else _cancelled(run))
                return True
        current = self._running.get(job)
        if current is None:
            return True  # the run has ended, and its report is already queued
        if not self._sim_tasks[current.header.task].stoppable:
            return False
        if job not in self._stopping:
            self._stopping.add(job)
            report = interrupted_report(current, has_started=True) if requeue else _cancelled(current)
            self._call_later(self._rng.randint(0, 20_000), lambda: self._finish_run(current, report))
        return True

    def cannot_interrupt(self, job: JobId) -> bool:
        """Return whether the job is running and cannot be interrupted, like a job in a real thread."""
        run = self._running.get(job)
        return run is not None and not self._sim_tasks[run.header.task].stoppable

    def resize(self, slots: int) -> None:
        """Change the number of worker slots, and start queued jobs if slots have become free."""
        # The number also changes in a real executor, which gains a slot while one of its jobs awaits another job.
        self.slots = slots
        self.max_capacities = {pool: max(old, self.capacity_of(pool)) for pool, old in self.max_capacities.items()}
        self._fill_slots()
        self._wake()

    def is_running(self, run: Run) -> bool:
        return self._running.get(run.job) is run

    def freeze(self, job: JobId) -> None:
        """Keep a running job from finishing by itself until `unfreeze` is called. It can save only durable steps."""
        self._frozen[job] = None

    def unfreeze(self, job: JobId) -> None:
        """Let a frozen job continue."""
        postponed = self._frozen.pop(job, None)
        if postponed is not None:
            self._call_later(0, postponed)

    def report_again(self, *reports: RunReport) -> None:
        """Queue the given reports of finished jobs for the engine. Tests typically use this to repeat a report."""
        self._finished.extend(reports)
        self._wake()

    def take_started(self) -> list[JobId]:
        started, self._started = self._started, []
        return started

    def take_finished(self) -> list[RunReport]:
        """Return the reports of the jobs that finished since the last call. Sometimes add a duplicate report."""
        finished, self._finished = self._finished, []
        if finished and self._reported and self._rng.random() < 0.05:
            finished.insert(self._rng.randint(0, len(finished)), self._rng.choice(self._reported))
        if finished and self._rng.random() < 0.01:
            finished.append(finished[0])
        self._reported.extend(finished)
        return finished

    def _fill_slots(self) -> None:
        while (run := next(filter(self._can_start, self._queued), None)) is not None:
            if self.must_wait():
                if not self._polls_for_start:
                    self._polls_for_start = True
                    self._call_later(_START_POLL_US, self._poll_for_start)
                return
            self._queued.remove(run)
            if run.job in self._late:
                self._report(expired_report(run))
            elif not self.may_start(run.header):
                self.never_started.add((run.job, run.attempt))
                self._report(interrupted_report(run, has_started=False))
            else:
                self._start_run(run)

    def _can_start(self, run: Run) -> bool:
        return self._collected.get(run.job) is not run and not self.is_full(run.pool)

    def _poll_for_start(self) -> None:
        self._polls_for_start = False
        self._fill_slots()

    def _start_run(self, run: Run) -> None:
        if run.job in self._running:
            raise InvariantViolation("P2: one executor is running the same job twice at once", run.job)
        self._running[run.job] = run
        self._started.append(run.job)
        self.on_run(run, None)
        sim_task = self._sim_tasks[run.header.task]
        duration_ms, finished = sim_task.draw_run(run, self._rng)
        part_us = (duration_ms * 1000 + self._rng.randint(0, 999)) // (sim_task.checkpoints + 1)
        if sim_task.uses_mail and run.header.task in TASK_CODE and not is_cleanup(run.header):
            self._run_code(run, sim_task, finished, part_us)
        else:
            self._continue_run(run, finished, part_us, sim_task.checkpoints)
        self._wake()

    def _run_code(self, run: Run, sim_task: SimTask, finished: RunReport, last_part_us: int) -> None:
        """Run the code of a job that uses its mailbox. Letters can still arrive in the part that follows it."""

        def finish(report: RunReport | None) -> None:
            self._continue_run(run, report or finished, last_part_us, 0)

        code = TASK_CODE[run.header.task](MailRun(run, sim_task, self._rng, self._coverage))
        RunDriver(code, self._rng, self._call_later, self._ask, partial(self.is_running, run), finish).advance()

    def _continue_run(self, run: Run, finished: RunReport, part_us: int, checkpoints_left: int) -> None:
        """Run a job for `part_us`. Then save a checkpoint and wait for the reply, or finish the run."""
        appends = checkpoints_left > 0 and self._sim_tasks[run.header.task].has_steps
        resume = partial(self._continue_run, run, finished, part_us, checkpoints_left - 1)

        def finish(report: RunReport) -> None:
            self._continue_run(run, report, 0, 0)

        def end_part() -> None:
            if not self.is_running(run):
                return
            if appends:
                self._steps.append(run, resume, finish)
            elif run.job in self._frozen:
                self._frozen[run.job] = end_part
            elif not checkpoints_left:
                self._finish_run(run, finished)
            else:
                state = encode(self._rng.getrandbits(60), "checkpoint")
                self._ask(SaveCheckpoint(run.job, state), lambda answer: resume())

        self._call_later(part_us, end_part)

    def _finish_run(self, run: Run, finished: RunReport) -> None:
        if self._running.get(run.job) is not run:
            return  # the run was stopped earlier
        del self._running[run.job]
        self._stopping.discard(run.job)
        self.on_run(run, finished)
        self._report(finished)
        if self._sim_tasks[run.header.task].has_steps:
            self._steps.on_run_end(run, finished)
        self._fill_slots()

    def _report(self, finished: RunReport) -> None:
        self._finished.append(finished)
        self._wake()


def count_slots(runs: Iterable[Run]) -> int:
    """Return the number of slots for which runs count."""
    counts = Counter((run.header.task, 1 if run.batching is None else run.batching.size) for run in runs)
    return sum(slots_for(count, size) for (_, size), count in counts.items())


def _cancelled(run: Run) -> RunReport:
    return RunReport(run.job, run.attempt, Disposition.CANCELLED, Outcome(Status.CANCELLED))
