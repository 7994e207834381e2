"""Find the unfinished jobs of an export that the current code would fail.

The jobs never enter a cluster. An executor of their own runs each of them once, and nothing acts on its reports, so no
retry, failure handler or later step of a workflow follows. The calls of the jobs go to a node without workers.
"""

# pyright: reportPrivateUsage=false
# The members of `Node` are private only to keep them out of the public API.

import asyncio
import concurrent.futures
import random
from collections.abc import Iterator
from dataclasses import dataclass, replace

from zhero._model.codec.step_record import is_step_record
from zhero._model.schema.definitions import name_among, parse_definition
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.stored_as_jobs import stores_records
from zhero._model.schema.values import Disposition, Failure, JobState, Run, RunReport
from zhero._model.views.outboxes import TASK_PREFIX
from zhero._runtime.executor.context import ON_SAVE, RunningJob, pending_save
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.results import Raised, decode_params, result_from_exception
from zhero._runtime.settings.fields import WORKERS_MAX
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Retry, Signal

from .exports.contents import Contents
from .node.node import Node
from .tasks.template import definition_of

CONCURRENT_COUNT = 16
"""The number of jobs that are replayed at once."""


@dataclass(frozen=True, slots=True)
class ReplayFailure:
    """An unfinished job that the checked code would fail.

    Attributes:
        job_id: The id of the job.
        task: The task name with which the job is stored.
        error: The error type and message. Sensitive values are redacted.
    """

    job_id: str
    task: str
    error: str


def next_runs(contents: Contents) -> list[Run]:
    """Return the next run of each unfinished job that runs code of the application."""
    numbers = {job: number for schedule in contents.schedules.values() for job, number in schedule.runs}
    return [
        Run(
            record.job,
            record.header,
            record.params,
            record.attempt + 1,
            record.tries + 1,
            contents.epoch,
            record.enqueued_at_ms,
            numbers.get(record.job, 0),
            record.checkpoint,
            pool=ANY_QUEUE,
        )
        for record, _ in contents.jobs.values()
        if record.state not in (JobState.DEAD, JobState.COMPLETED)
        and not (stores_records(record.header.task) or record.header.task.startswith(TASK_PREFIX))
    ]


class ReplayCheck:
    """One check. Create it on the event loop of a node that has no workers, and whose `StepSettings` are dry."""

    def __init__(self, node: Node, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        # These are copies, because a test node adopts the tasks of any other node that a job uses.
        self._tasks = dict(node._by_any_name)
        self._definitions = {spec.name: parse_definition(spec.definition) for spec in node._specs()}
        self._handlers = {name: replace(handler, timeout_ms=None) for name, handler in node._handlers.items()}
        self._rng = random.Random()
        self._reports: dict[JobId, asyncio.Future[RunReport]] = {}
        self._failures: dict[JobId, Failure] = {}
        loop = asyncio.get_running_loop()

        def wake() -> None:
            loop.call_soon_threadsafe(self._take_reports)

        # A thread that has exceeded the time limit keeps its slot, so the slots cannot limit the concurrency.
        self._executor = Executor({ANY_QUEUE: WORKERS_MAX}, self._handlers, wake, node=node, rng=self._rng, logger=LOG)
        self._executor.runner.context.run(ON_SAVE.set, _save_in_memory)

    async def failures(self, runs: list[Run]) -> list[ReplayFailure]:
        """Check the runs, and return the failures in their order."""
        remaining = iter(runs)
        try:
            await asyncio.gather(*[self._check_each(remaining) for _ in range(CONCURRENT_COUNT)])
        finally:
            await self._executor.close()
        return [
            ReplayFailure(display_id(run.job, run.header.key), run.header.task, f"{failure.kind}: {failure.message}")
            for run in runs
            if (failure := self._failures.get(run.job)) is not None
        ]

    async def _check_each(self, runs: Iterator[Run]) -> None:
        for run in runs:
            if (failure := await self._check(run)) is not None:
                self._failures[run.job] = failure
            await asyncio.sleep(0)  # Many jobs without steps must not use up the time of a replay.

    async def _check(self, run: Run) -> Failure | None:
        header = run.header
        if not (name := name_among(self._definitions, header.task, header.definition)):
            return Failure("TaskNotFound", "no task has this name: keep the task, or add the name to `renamed_from`")
        stored, own = parse_definition(header.definition or header.function), self._definitions[name]
        if name == header.task and not own.may_run(stored):
            text = f"the job needs {stored.function}, but the task is {own.function}: if it has moved, pass `name=`"
            return Failure("TaskNotFound", text)
        if (raised := self._load_arguments(name, run)) is not None:  # The handler redacts the error.
            return self._handlers[name].decide_disposition(run, raised, None, self._rng).outcome.failure
        return await self._replay(run) if is_step_record(run.checkpoint) else None

    def _load_arguments(self, name: str, run: Run) -> Raised | None:
        if isinstance(params := decode_params(run.params), Raised):
            return params
        signature, step = definition_of(self._tasks[name]).signature, run.header.step
        try:  # A step of a workflow gets the results of other steps only when it starts.
            signature.check(name, dict.fromkeys(item.name for item in (step.inputs if step else ())) | params)
            signature.adapter.load_params(params, is_step=step is not None)
        except (Exception, Signal) as error:
            return result_from_exception(error)
        return None

    async def _replay(self, run: Run) -> Failure | None:
        self._reports[run.job] = future = asyncio.Future[RunReport]()
        self._executor.submit([run])
        try:
            report = await asyncio.wait_for(future, self._timeout_s)
        except TimeoutError:
            self._executor.interrupt(run.job)
            return Failure("JobTimedOut", f"the replay has not ended within {self._timeout_s:g} s")
        finally:
            del self._reports[run.job]
        failure = report.outcome.failure
        is_error = report.disposition is Disposition.RETRY and failure is not None and failure.kind != Retry.__name__
        return failure if is_error or report.disposition is Disposition.DEAD else None

    def _take_reports(self) -> None:
        self._executor.reports.take_started()
        for report in self._executor.reports.take_finished():
            if (future := self._reports.get(report.job)) is not None and not future.done():
                future.set_result(report)


def _save_in_memory(running: RunningJob, state: bytes, offset: int | None) -> concurrent.futures.Future[str]:
    """Implements `SaveCallback`."""
    running.store_checkpoint(state, offset)
    (future := pending_save()).set_result("")
    return future
