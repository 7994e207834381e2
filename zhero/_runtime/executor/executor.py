"""Run jobs on the event loop, in threads or in child processes, with a fixed limit on concurrency.

A *run* is one attempt to execute a job. It passes through these parts of the executor:

    batches.py     the job of a batch task waits for others, with which it shares one run
    slots.py       the run waits in the queue of its slot pool
    worker.py      a coroutine that holds a slot takes the run
    runner.py      the task's code runs, and the outcome is decided
    thread_jobs.py a plain function runs in a thread, which then takes further runs itself
    stopping.py    a timeout, a cancellation or a shutdown can end the run early
    reports.py     the result waits until the driver fetches it

Every submitted run is reported as finished exactly once, unless the executor is closed first or the driver takes the
run back (`Batches.take_surplus` and `Reports.take_returned`).
"""

import concurrent.futures
import logging
import math
import random
import time
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import MIB
from zhero._model.schema.payloads import depth_of
from zhero._model.schema.requests import ActionResult, Answer, Refused, SaveCheckpoint
from zhero._model.schema.values import Run, interrupted_report
from zhero._model.schema.waits import is_full
from zhero._system.concurrency.loops import BackgroundTasks

from ..channel import channel_of
from .batches import Batches, key_of_item
from .caller_thread import CallerThread
from .context import ON_OUTPUT, ON_PROGRESS, ON_SAVE, ON_TIMEOUT, ON_WAIT, RunningJob, pending_save
from .django_threads import stop_idle_threads
from .drain import Drain
from .failures import format_coroutine, format_thread
from .handlers import Handler
from .job_waits import JobWaits
from .memory_waits import MemoryWaits
from .reports import Reports
from .results import Raised
from .runner import Runner, cancelled_report
from .slots import ActiveRun, SlotPools, Slots, describe_job
from .thread_jobs import ThreadJobs
from .worker import Worker

FULL_DELAY_MS = 1_000
"""The delay of a job of a full task while a member has zhero 0.5.0, which would assign the job again at once."""
RUN_IS_STALE = "this run is stale (no longer valid), because the job has finished or was reassigned to another node"


class Executor:
    """The component that runs task code. Call its methods on the event loop, unless their docstrings say otherwise.

    Create the executor on the event loop too. Jobs inherit the context variables of the code that creates it,
    except those of `Carry` middleware.

    Args:
        pools: The maximum number of jobs that run at once in each slot pool, by the name that `Run.pool` has.
        handlers: The handler for each task name. A handler is looked up whenever a job starts.
        wake: Notifies the driver of new reports. It is not called again until the driver has fetched the reports.
            Defaults to `wake`.
        node: The value of `zhero.current().node` in jobs.
        rng: The random generator for the jitter of retry delays.
        result_max_bytes: The size limit of an encoded result.
        now_ms: Reads the node's clock.
    """

    def __init__(
        self,
        pools: Mapping[str, int],
        handlers: Mapping[str, Handler],
        wake: Callable[[], None],
        *,
        node: Any,
        rng: random.Random,
        logger: logging.Logger,
        result_max_bytes: int = MIB,
        now_ms: Callable[[], int] = lambda: time.monotonic_ns() // 1_000_000,
    ) -> None:
        self.active: dict[JobId, ActiveRun] = {}
        self.pools = SlotPools(pools, self.active, self._start_worker, wake)
        self.reports = Reports(self.active, wake)
        self.batches = Batches(self.pools, self.reports, lambda run: self.runner.handler_for(run), now_ms, wake)
        self.runner = Runner(
            handlers, self.active, self.pools.lock, self.reports, self.batches, node, rng, logger, result_max_bytes
        )
        self._workers = BackgroundTasks("zhero-worker")
        self.threads = ThreadJobs(self.runner, self.active, self.pools.lock, self._workers)
        self.runner.stopper.abandon_thread = self.threads.abandon
        self.waits = JobWaits(self.pools)
        self.memory_waits = MemoryWaits(
            self.runner, self.threads, self.reports, self.waits.resumptions, self._on_full_tasks_changed, logger
        )
        self.may_return_full: Callable[[], bool] = lambda: True
        self._wake = wake
        self.is_paused: Callable[[Run], bool] = lambda run: False
        self._handlers = handlers
        self.runner.context.run(ON_PROGRESS.set, self.reports.add_progress)
        self.runner.context.run(ON_OUTPUT.set, self.runner.outputs.notify)
        self.runner.context.run(ON_SAVE.set, self._save_checkpoint)
        self.runner.context.run(ON_TIMEOUT.set, self.runner.stopper.replace_timeout)
        self.runner.context.run(ON_WAIT.set, self.memory_waits.request)

    def _start_worker(self, slots: Slots) -> None:
        self._workers.add(Worker(slots, self.runner, self.threads, self.reports).task)

    def run_threads_in(self, caller: CallerThread) -> None:
        """Run thread-mode jobs in a test's own thread, whenever that thread waits for a job."""
        self.threads.caller = caller
        self.threads.stop_taking_jobs()  # Each job is offered to the test's thread.
        self.runner.test_connections = caller.connections

    async def close(self) -> None:
        """Cancel coroutines, kill child processes and abandon busy threads. Their jobs are not reported as finished."""
        self.batches.clear()
        self.pools.close()
        self.threads.close()
        self.reports.close()
        self.runner.outputs.close()
        self.memory_waits.close()
        await self.runner.stopper.close(self._workers)
        await self.batches.close()
        await self.waits.resumptions.cancel_and_wait()
        await self.runner.processes.close()
        self.waits.close()
        stop_idle_threads()

    def submit(self, runs: list[Run]) -> bool:
        """Queue jobs, which start in order as worker slots become free. Return whether one of the jobs starts now."""
        if self.runner.drain is not None:
            runs = self._postpone_long_runs(runs, self.runner.drain)
        if self.memory_waits.full_tasks:
            runs = self._return_full(runs)
        return self.pools.add(self._collect_items(runs))

    def _return_full(self, runs: Iterable[Run]) -> list[Run]:
        """Give back the jobs of the full tasks, and return the other jobs."""
        others: list[Run] = []
        for run in runs:
            if not is_full(self.memory_waits.full_tasks, run.header.task, depth_of(run.header.carried)):
                others.append(run)
                continue
            self.pools.by_name[run.pool].start_by.pop(run.job, None)
            if self.may_return_full():
                self.reports.add_returned(run)
            else:
                self.reports.add_finished(replace(interrupted_report(run, has_started=False), delay_ms=FULL_DELAY_MS))
        return others

    def _on_full_tasks_changed(self) -> None:
        with self.pools.lock:
            for slots in self.pools.by_name.values():
                others = self._return_full(slots.queue)
                slots.queue.clear()
                slots.queue.extend(others)
        self._wake()

    def _collect_items(self, runs: list[Run]) -> list[Run]:
        """Pass the jobs of batch tasks to `batches`, and return the other jobs."""
        others: list[Run] = []
        items: list[tuple[Run, Hashable]] = []
        for run in runs:
            if (handler := self.runner.handler_for(run)) is None or handler.batch is None:
                others.append(run)
            elif self.is_paused(run):
                self.reports.add_returned(run)
            elif isinstance(key := key_of_item(run, handler.batch), Raised):
                self.runner.fail_unstarted(run, handler, self.pools.by_name[run.pool], key)
            else:
                items.append((run, key))
        if items:
            self.batches.add(items)
        return others

    def return_paused(self) -> bool:
        """Give back the collected jobs that are paused, which could start much later. Return whether there are any."""
        with self.pools.lock:
            for job, call in [*self.batches.calls.items()]:
                if self.is_paused(call.items[job]) and (run := self.batches.take(job)) is not None:
                    self.reports.add_returned(run)
        return bool(self.reports.returned)

    def finish_within(self, drain_s: float) -> None:
        """From now on, start only those jobs that are likely to finish within the next `drain_s` seconds."""
        self.runner.drain = Drain(drain_s, self._handlers, self.runner.run_times)

    def _postpone_long_runs(self, runs: list[Run], drain: Drain) -> list[Run]:
        """During a shutdown, return those jobs that will probably finish before the deadline.

        Report the other jobs to the driver as not started.
        """
        fitting: list[Run] = []
        for run in runs:
            if drain.has_time_for(run):
                fitting.append(run)
            else:
                delay_ms = math.ceil(1000 * drain.remaining_s)
                self.reports.add_finished(replace(interrupted_report(run, has_started=False), delay_ms=delay_ms))
        return fitting

    def cancel(self, job: JobId) -> bool:
        """Cancel a running or queued job. The job is later reported as finished.

        Returns:
            False if the job runs in a thread and cannot be interrupted, and True otherwise. Such a job is only asked to
            stop, and it can still succeed.
        """
        with self.threads.settled():
            if job in self.active:
                is_stopping = self.runner.stopper.cancel(self.active[job])
                return self.memory_waits.end(self.active[job]) or is_stopping
            if (run := self.batches.take(job) or self.pools.take(job)) is not None:
                self.reports.add_finished(cancelled_report(run))
            elif (call := self.batches.calls.get(job)) is not None:
                call.cancelled.add(job)  # The call continues while another of its jobs is wanted.
                return len(call.cancelled) == len(call.items) and self.cancel(call.job)
            return True

    def interrupt(self, job: JobId) -> bool:
        """Stop a job because this node is shutting down.

        Report the job as interrupted, so that another node can run it.

        Returns:
            False if the job runs in a thread, which cannot be interrupted.
        """
        with self.threads.settled():
            while (run := self.batches.take(job) or self.pools.take(job)) is not None:
                self.reports.add_finished(interrupted_report(run, has_started=False))
            if (call := self.batches.calls.get(job)) is not None:
                if call.is_interruptible is None:  # The engine asks once for each job.
                    call.is_interruptible = self.interrupt(call.job)
                return call.is_interruptible
            if (active := self.active.get(job)) is None:
                return True
            return self.runner.stopper.interrupt(active)

    def unreported_jobs(self) -> set[JobId]:
        """Return the jobs whose start or result the driver has not fetched yet, and keep the others queued."""
        with self.threads.settled():
            self.threads.clearance.revoke()  # The engine is about to stop the jobs that have not started.
            return self.reports.unreported_jobs()

    def restart_children(self) -> None:
        """Use the current tasks in threads and in new child processes. A busy child finishes its current job first."""
        self.threads.clearance.forget_tasks()
        self.runner.processes.restart_children()

    def _save_checkpoint(self, running: RunningJob, state: bytes, offset: int | None) -> concurrent.futures.Future[str]:
        """Ask the job's primary to store a checkpoint. Implements `SaveCallback`."""
        future = pending_save()
        if not (isinstance(running, ActiveRun) and self.pools.is_running(running)):
            future.set_result(RUN_IS_STALE)
            return future

        def on_answer(request: concurrent.futures.Future[Answer]) -> None:
            error = concurrent.futures.CancelledError() if request.cancelled() else request.exception()
            if error is not None:
                future.set_exception(error)
            elif (answer := request.result()) == ActionResult(True):
                running.store_checkpoint(state, offset)
                running.must_yield = offset is not None and not self.runner.may_start_run(running.run)
                future.set_result("")
            else:
                future.set_result(_describe_refusal(answer))

        call = SaveCheckpoint(running.run.job, state, offset, running.run.attempt)
        channel_of(running.node).ask_soon(call).add_done_callback(on_answer)
        return future

    @property
    def is_busy(self) -> bool:
        """Whether any job is queued or running, or the driver has not yet fetched a start or a result.

        A job that is waiting in memory or for another job's result does not count as running.
        """
        has_reports = bool(self.reports.started or self.reports.finished or self.reports.returned)
        return has_reports or self.pools.has_queued or not all(map(self.memory_waits.is_idle, self.active.values()))

    @property
    def awaiting_count(self) -> int:
        """The number of running jobs that are waiting for another job's result."""
        return self.pools.waiting_count - self.memory_waits.without_slot_count

    def stack(self, job: JobId) -> str:
        """Return the current stack trace of a job, or "" if it is not running here."""
        job = self.batches.calls[job].job if job in self.batches.calls else job
        active = self.active.get(job)
        if active is None:
            return ""
        if active.handler.mode == "process":
            return "No stack is available: the job runs in a child process."
        text = format_thread(active.code) if isinstance(active.code, int) else format_coroutine(active.code)
        return text or "No stack is available: the job has just started or finished."

    def tasks_by_thread(self) -> dict[int, str]:
        """Return the task of each job that is running in a thread, by the thread's identifier."""
        return {item.code: item.run.header.task for item in self.active.values() if isinstance(item.code, int)}

    def describe_current_job(self) -> str | None:
        """Describe the job that is executing on the event loop right now, or return None. Any thread may call this."""
        run = self.runner.coroutines.current_run
        return None if run is None else describe_job(run)

    def current_timeout_ms(self) -> int | None:
        """Return the time limit of the job that `describe_current_job` describes, if it has one."""
        run = self.runner.coroutines.current_run
        handler = None if run is None else self._handlers.get(run.header.task)
        return None if handler is None else handler.timeout_ms


def _describe_refusal(answer: Answer) -> str:
    return f"{RUN_IS_STALE} ({answer.detail})" if isinstance(answer, Refused) else RUN_IS_STALE
