"""The main thread of a child process, which runs one job at a time.

Jobs run in the main thread, where libraries expect to be and where a signal can interrupt them. The child keeps the
modules that it has imported, so a node starts new children after a code reload.
"""

import contextlib
import inspect
import os
import time
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, NoReturn

from zhero._model.rules.search import is_suspension
from zhero._model.schema.values import Outcome
from zhero._system.errors import TaskNotFound
from zhero._system.os import usage

from ..context import ON_OUTPUT, ON_PROGRESS, ON_SAVE, ON_TIMEOUT, ON_WAIT, RUNNING, RunningJob, restore_variables
from ..failures import failure_from_exception
from ..forks import watch_forks
from ..handlers import TaskSource
from ..results import Raised, call_task, result_from_exception
from .carried import find_variables, found_variables
from .imports import TaskFunction, find_function, snooze_if_deleted
from .life_cycle import LifeCycle
from .link import Link
from .logs import adopt_levels, flush_handlers, flush_streams, forward_records, share_rotating_files
from .program import Loader, Program
from .protocol import Message, RunOptions, Usage, pack_result, unpack_run

BLOCKED_MIN_S = 0.0002
"""A job that waits for less than this, or for less than a fifth of its run time, counts as CPU-bound."""

Connect = Callable[[Link, Program], None]
"""A function that makes the node available to the code of a child process."""


def run_jobs(link: Link, loader: Loader | None, connect: Connect) -> NoReturn:
    """Run jobs until the node retires this child, then exit. `loader` is None unless the program is already loaded."""
    first = link.commands.get()
    program, life_cycle = Program.unpack(first.payload), LifeCycle(link, first.fields[1])
    runner = _Runner(link, program, loader or Loader(program), life_cycle)
    watch_forks()
    forward_records(link)
    share_rotating_files(program.log_levels, link)
    connect(link, program)
    ON_PROGRESS.set(link.report)
    ON_OUTPUT.set(link.report_output)
    ON_SAVE.set(link.save)
    ON_TIMEOUT.set(link.set_timeout)
    ON_WAIT.set(link.wait)
    while (command := link.commands.get()).fields[0] == "run":
        copy_context().run(runner.run, *unpack_run(command))
        del command  # an idle child must not keep large arguments
    life_cycle.shut_down()


class _Runner:
    """The state that a child process keeps between jobs."""

    def __init__(self, link: Link, program: Program, loader: Loader, life_cycle: LifeCycle) -> None:
        self._life_cycle = life_cycle
        self._link = link
        self._program = program
        self._loader = loader
        self._functions: dict[TaskSource, TaskFunction] = {}
        self._initial_bytes = 0

    def run(self, running: RunningJob, source: TaskSource, options: RunOptions) -> None:
        """Run a job and send its result, unless the node withdraws the job before it begins."""
        RUNNING.set(running)
        self._link.running = running
        is_prepared = source in self._functions and self._loader.has_run_hooks
        failure = None if is_prepared else self._prepare(source)
        if failure is None and not (options.has_begun or self._may_begin()):
            self._link.running = None
            return
        restore_variables(found_variables.values())
        started_at, cpu_s, wait_count = time.monotonic(), time.thread_time(), usage.wait_count()
        result = failure or call_task(
            partial(self._call, self._functions[source]), running.run.params, options.result_max_bytes
        )
        assert isinstance(result, Outcome | Raised)
        cpu_s, elapsed_s = time.thread_time() - cpu_s, time.monotonic() - started_at
        # Time without CPU alone could also mean that the machine is busy.
        may_have_waited = wait_count is None or usage.wait_count() != wait_count
        has_blocked = may_have_waited and elapsed_s - cpu_s > max(BLOCKED_MIN_S, elapsed_s / 5)
        flush_streams()
        if self._link.is_inherited:  # the job has forked, and both processes have returned from the task
            os._exit(0)
        if running.stop is not None:  # the node kills an interrupted child as soon as it has the result
            flush_handlers()
        if isinstance(result, Raised):
            result.reported = running.reported
            if running.output is not None and not (result.request or is_suspension(result.failure)):
                running.output.restore_last_tries()
        current_bytes = usage.resident_bytes() if options.measures_memory else 0
        self._link.send_result(pack_result(result, Usage(self._initial_bytes, current_bytes, has_blocked)))

    def _prepare(self, source: TaskSource) -> Raised | None:
        """Import the task and run the start hooks, unless that has been done. Return the job's failure, or None."""
        try:
            with self._link.interrupter.allowed():
                if source not in self._functions:
                    self._loader.set_up_frameworks()
                    function = find_function(source, self._program.main_name)
                    find_variables(self._program.context, self._program.main_name)
                    self._functions[source] = function
                    adopt_levels(self._program.log_levels)
                self._loader.run_hooks(self._program)
        except TaskNotFound as error:
            return snooze_if_deleted(source.path) or Raised(failure_from_exception(error), "dead")
        except BaseException as error:  # importing runs application code
            return snooze_if_deleted(source.path) or result_from_exception(error)
        self._initial_bytes = self._initial_bytes or usage.resident_bytes()
        return None

    def _may_begin(self) -> bool:
        """Ask the node whether the task's code may begin, and wait for the reply."""
        if self._link.is_inherited:  # an import or a start hook has forked, and both processes have returned
            os._exit(0)
        self._link.send(Message(["ready"]))
        return self._link.commands.get().fields == ["begin"]

    def _call(self, function: TaskFunction, params: dict[str, Any]) -> Any:
        if not self._loader.frameworks:
            return self._call_interruptibly(function, params)
        with contextlib.ExitStack() as stack:
            for framework in self._loader.frameworks:
                stack.enter_context(framework.around_job())
            return self._call_interruptibly(function, params)

    def _call_interruptibly(self, function: TaskFunction, params: dict[str, Any]) -> Any:
        interrupter = self._link.interrupter
        with interrupter.allowed():
            value = function(params)
            if not inspect.isawaitable(value):
                return value
            return self._life_cycle.event_loop().run_until_complete(interrupter.run_coroutine(value))
