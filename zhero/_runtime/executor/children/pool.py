"""A pool of child processes for jobs that need their own CPU core or must be stoppable.

The pool can stop a single child when its job times out. `ProcessPoolExecutor` is not used, because it fails as a whole
when one child dies.

A job runs in the most recently used idle child. If no child is idle, a new child is started, or the job waits briefly
for a busy one (see `growth.py`). Each running job occupies a worker slot, so there are at most as many children as
slots and jobs that wait without a slot.

A child has these state transitions:

    idle --job--> preparing --the job begins--> busy --result--> idle
    busy --result, and a job of an imported task is waiting--> busy
    preparing --the import fails, or the job is withdrawn--> idle
    preparing --the job is stopped, or `START_TIMEOUT_S`--> killed with its descendants
    preparing: connection closed  ->  the job gets another child, unless this child was new
    busy --interrupt--> stopping --result, or the end of `grace`--> killed with its descendants
    busy --result that reaches `jobs_per_child` or `child_memory`--> retired
    idle --`IDLE_TIMEOUT_S`, a code reload, or the end of the pool--> retired
    busy: connection closed  ->  the job has crashed, and the exit code shows how
"""

import asyncio
import itertools
import math
import socket
from collections.abc import Callable, Mapping
from contextvars import Context
from functools import partial
from typing import Any

from zhero._model.schema.limits import MIB
from zhero._model.schema.values import Failure, Header, Status
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import Interrupted, InterruptReason
from zhero._system.os import forks

from ..context import RunningJob
from ..drain import time_before_interrupt_s
from ..handlers import ChildOptions, Handler, TaskSource
from ..results import CallResult, Raised
from .connection import WITHDRAWN, Child
from .frameworks import describer_of, framework_of
from .growth import BRIEF_S, Growth
from .imports import CODE_DELETED, snooze_if_deleted
from .launcher import Launcher
from .program import Program
from .protocol import Message, RunOptions, pack_run
from .spawner import Spawner

IDLE_TIMEOUT_S = 60.0
"""Time after which a child process without a job exits."""
START_TIMEOUT_S = 300.0
"""Time that a child process gets to import a task and run the start hooks. After that, the job fails."""
RETIRE_TIMEOUT_S = 5.0
"""Time that a retired child process gets for its `atexit` functions. After that, it is killed."""

_KILLED = Raised(Failure(Interrupted.__name__, "the job did not stop within its grace period, and was killed"))


def _start_timed_out(source: TaskSource) -> Raised:
    text = (
        f"a child process did not finish importing {source.path or source.module} and running the `on_child_start` "
        f"functions within {START_TIMEOUT_S:g} s, so the task was not called: look for code that blocks there"
    )
    return Raised(Failure("ChildStartTimeout", text))


class _ChildJob:
    """A job of the pool, with the timers that stop it.

    Attributes:
        child: The child process that runs the task's code, or None if that code has not begun.
        began_at: When that code began, on the loop's clock.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, grace_s: float, try_begin: Callable[[], bool]) -> None:
        self.child: Child | None = None
        self.began_at = 0.0
        self.reason: InterruptReason | None = None
        self._loop = loop
        self._grace_s = grace_s
        self._try_begin = try_begin
        self._deadline = math.inf
        self._kill_timer: asyncio.TimerHandle | None = None
        self._timers: list[asyncio.TimerHandle] = []

    async def run_in(
        self, child: Child, running: RunningJob, source: TaskSource, pack: Callable[[bool], Message], *, is_ready: bool
    ) -> CallResult:
        """Send the job to a child, and wait for its result. Kill a child that is not ready in `START_TIMEOUT_S`.

        Args:
            pack: Builds the request. Its argument is whether the job has begun.
            is_ready: Whether the child has imported the task, and has just shown that it is alive.
        """
        timer = None
        try:
            if is_ready:
                return await child.run(pack(True), running, None) if self._begin(child) else WITHDRAWN
            timer = self._loop.call_later(START_TIMEOUT_S, lambda: child.kill(_start_timed_out(source)))
            return await child.run(pack(False), running, partial(self._on_ready, child, source, timer))
        except BaseException:
            child.kill()
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def _on_ready(self, child: Child, source: TaskSource, start_timer: asyncio.TimerHandle) -> bool:
        start_timer.cancel()
        child.imported.add(source)
        return self._begin(child)

    def _begin(self, child: Child) -> bool:
        if self.reason is None and self._try_begin():
            self.child, self.began_at = child, self._loop.time()
            self.cancel_timers()  # The wait for the child must not use up the job's share of a drain.
            self.stop_by(self._deadline)
        return self.child is not None

    def interrupt(self, reason: InterruptReason) -> None:
        """Raise `Interrupted` in the job, and kill it after the grace period. Only the first call has an effect.

        A job that has not begun is prevented from beginning.
        """
        if self.child is None:
            self.reason = self.reason or reason
        elif self.reason is None and self.child.is_busy:
            self.reason = reason
            self.child.interrupt(reason)
            self._kill_timer = self._loop.call_later(self._grace_s, self.child.kill, _KILLED)
            self._timers.append(self._kill_timer)

    def postpone_kill(self, delay_s: float) -> None:
        if self._kill_timer is not None and self.child is not None:
            self._kill_timer.cancel()
            self._kill_timer = self._loop.call_later(max(delay_s, self._grace_s), self.child.kill, _KILLED)
            self._timers.append(self._kill_timer)

    def stop_by(self, deadline: float) -> None:
        """Interrupt the job early enough that its grace period ends by `deadline`, which may be infinite."""
        self._deadline = deadline
        if deadline < math.inf:
            run_s = time_before_interrupt_s(max(0.0, deadline - self._loop.time()), self._grace_s)
            self._timers.append(self._loop.call_later(run_s, self.interrupt, "shutdown"))
            self._timers.append(self._loop.call_at(deadline, self._kill_for_shutdown))

    def _kill_for_shutdown(self) -> None:
        if self.child is not None and self.child.is_busy:
            self.reason = self.reason or "shutdown"
            self.child.kill(_KILLED)

    def cancel_timers(self) -> None:
        for timer in self._timers:
            timer.cancel()


class ProcessPool:
    """The pool of child processes that run jobs for one executor. Use it only on that executor's event loop.

    Args:
        handlers: The handler for each task name. The fork server imports the tasks that run in child processes.
        node: The node, which answers the calls of jobs.
        context: The context in which jobs run, with `ON_PROGRESS` and `ON_SAVE` set.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        handlers: Mapping[str, Handler],
        node: Any,
        context: Context,
        result_max_bytes: int,
    ) -> None:
        self._loop = loop
        self._handlers = handlers
        self._node = node
        self._context = context
        self._result_max_bytes = result_max_bytes
        self._launcher = Launcher(loop, getattr(node, "_forked_server", None)) if forks.CAN_FORK else Spawner(loop)
        self._has_warned_of_deletion = False
        self._oversized_tasks: set[str] = set()  # those for which a warning has been logged
        self._children: dict[int, Child] = {}  # the latest child with each index, which may have ended
        self._starting: set[int] = set()  # the indexes of the children that are being started
        self._idle: dict[Child, asyncio.TimerHandle | None] = {}  # the most recently used child comes last
        self._keeps_children = False
        self._just_released: Child | None = None  # the idle child whose result has arrived in this loop iteration
        self._growth = Growth(loop)
        self._jobs: dict[RunningJob, _ChildJob] = {}
        self._reload_count = 0
        self._children_describer = describer_of(node)
        self._drain_deadline = math.inf
        self._is_spared: Callable[[Header], bool] | None = None

    @property
    def is_warm(self) -> bool:
        """Whether a fork server or a child is running, so that a job here needs no further copy of the program."""
        return self._launcher.is_warm and not self._has_warned_of_deletion

    async def run(
        self, source: TaskSource, options: ChildOptions, running: RunningJob, try_begin: Callable[[], bool]
    ) -> CallResult:
        """Run a job in a child process and return its result. Cancelling this call kills the child process.

        If a deploy has deleted the task's code or the Python interpreter, the job is not started. It returns to the
        queue, so that another node can run it.

        Args:
            try_begin: Called at most once, immediately before the task's code would begin. If it returns False, the
                code does not begin, and the result is `WITHDRAWN`.

        Raises:
            OSError: No process can be started.
        """
        if describer_of(self._node) is not self._children_describer:  # an application factory has run again
            self.restart_children()
        job = self._jobs[running] = _ChildJob(self._loop, options.grace_ms / 1000, try_begin)
        job.stop_by(self._deadline_of(running))
        try:
            result = await self._run_in_live_child(job, source, options, running)
        finally:
            del self._jobs[running]
            self._growth.remove(job)
            job.cancel_timers()
        if job.reason == "shutdown" and running.stop is None and isinstance(result, Raised) and not result.is_signal:
            # Wait until the executor interrupts the job at the deadline. Before that, this node could start it again.
            await self._loop.create_future()
        if isinstance(result, Raised) and result.failure.kind == CODE_DELETED and not self._has_warned_of_deletion:
            self._has_warned_of_deletion = True
            LOG.warning(
                "! cannot start process jobs of task %s: %s. The jobs return to the queue so that another node can run "
                "them, and this does not count as a retry. Stop or restart this node",
                source.name,
                result.failure.message,
            )
        return result

    async def _run_in_live_child(
        self, job: _ChildJob, source: TaskSource, options: ChildOptions, running: RunningJob
    ) -> CallResult:
        def pack(has_begun: bool) -> Message:
            measures_memory = options.memory_bytes is not None
            return pack_run(running, source, RunOptions(self._result_max_bytes, measures_memory, has_begun))

        while True:
            idle = self._take_idle()
            has_just_replied = idle is self._just_released
            if idle is None and self._growth.must_wait(source.name):
                idle, has_just_replied = await self._wait_for_child(job, source.name), True
            reload_count = self._reload_count
            if idle is None and (snooze := snooze_if_deleted(self._launcher.interpreter)) is not None:
                return snooze
            if idle is None:
                self._growth.admit(job, source.name, has_child=False)
            child = idle or await self._start()
            self._growth.admit(job, source.name, has_child=True)
            is_ready = has_just_replied and source in child.imported
            result = await job.run_in(child, running, source, pack, is_ready=is_ready)
            is_long = self._loop.time() - job.began_at >= BRIEF_S
            self._release(child, source, options, reload_count, has_replied=job.child is not None)
            if job.child is not None:
                self._growth.record_run(source.name, has_blocked=child.usage.has_blocked, is_long=is_long)
            self._growth.remove(job)
            # An idle child may have died unnoticed. If a new child dies, the import is the likely cause.
            if idle is None or job.child is not None or result.status is not Status.CRASHED:
                return result

    async def _wait_for_child(self, job: _ChildJob, task: str) -> Child | None:
        """Wait until another job releases its child, and return that child. Return None to have a new one started."""
        waiter, reload_count = self._growth.wait(job, task), self._reload_count
        try:
            child = await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled() and (child := waiter.result()) is not None:
                self._retire(child)
            raise
        if child is not None and not (child.is_usable and reload_count == self._reload_count):
            self._retire(child)
            return None
        return child

    def _release(
        self, child: Child, source: TaskSource, options: ChildOptions, reload_count: int, *, has_replied: bool
    ) -> None:
        """Keep a child for the next job, or end it. `reload_count` is the count from before the child got its job."""
        if not child.is_usable:
            child.kill()
        elif reload_count != self._reload_count or self._is_used_up(child, source.name, options):
            self._retire(child)
        elif not self._growth.pass_on(child):
            timer = None if self._keeps_children else self._loop.call_later(IDLE_TIMEOUT_S, self._retire, child)
            self._idle[child] = timer
            if has_replied:
                self._just_released = child
                self._loop.call_soon(self._forget_release)

    def _forget_release(self) -> None:
        self._just_released = None

    def interrupt(self, running: RunningJob) -> bool:
        """Stop a job for the reason in `running.stop`: raise an exception in it, and kill it after its grace period.

        Return False, and do nothing, if the job's code is not running in a child process.
        """
        job = self._jobs.get(running)
        if job is None or job.child is None:
            return False
        job.interrupt(
            "shutdown" if running.interrupted else "timeout" if running.stop is Status.TIMED_OUT else "cancel"
        )
        return True

    def kill(self, running: RunningJob) -> None:
        """End the grace period of an interrupted job, if it runs in a child process."""
        if (job := self._jobs.get(running)) is not None and job.child is not None and job.child.is_busy:
            job.child.kill(_KILLED)

    def postpone_kill(self, running: RunningJob, delay_s: float) -> None:
        """Give an interrupted job this much time from now, if it runs in a child process."""
        if (job := self._jobs.get(running)) is not None:
            job.postpone_kill(delay_s)

    def stop_within(self, drain_s: float, is_spared: Callable[[Header], bool] | None = None) -> None:
        """Interrupt each job that is not spared early enough that its grace period ends within `drain_s` seconds."""
        self._drain_deadline, self._is_spared = self._loop.time() + drain_s, is_spared
        for running, job in self._jobs.items():
            job.stop_by(self._deadline_of(running))

    def _deadline_of(self, running: RunningJob) -> float:
        is_spared = self._is_spared is not None and self._is_spared(running.run.header)
        return math.inf if is_spared else self._drain_deadline

    def restart_children(self) -> None:
        """Replace the existing child processes, because their code is outdated. A busy child finishes its job first."""
        framework = framework_of(self._node)
        if framework is not None and framework.is_prefork:  # its setup must not be repeated
            return
        self._reload_count += 1
        self._children_describer = describer_of(self._node)
        self._launcher.replace_server()
        for child in list(self._idle):
            self._retire(child)

    async def close(self) -> None:
        """Retire the idle children, kill the busy ones and the fork server, and wait until they have exited."""
        self._growth.close()
        try:
            if not self._loop.is_closed():
                for child in self._children.values():
                    if child.is_busy:
                        child.kill()
                    elif child.is_usable:
                        self._retire(child)
                if self._children:
                    await asyncio.wait([child.ended for child in self._children.values()], timeout=RETIRE_TIMEOUT_S)
        finally:
            if not self._loop.is_closed():
                for child in self._children.values():
                    child.kill()
            await self._launcher.close()

    def _take_idle(self) -> Child | None:
        while self._idle:
            child = next(reversed(self._idle))
            self._remove_idle(child)
            if child.is_usable:
                return child
        return None

    async def start_server(self) -> None:
        """Start the fork server now, and not for the first job. Wait until it has imported the program."""
        await self._launcher.start_server(self._describe_program())

    def _describe_program(self) -> Program:
        return Program.current(self._handlers.values(), self._node, self._result_max_bytes)

    async def _start(self) -> Child:
        taken = {index for index, child in self._children.items() if child.is_usable or child.is_busy} | self._starting
        index = next(index for index in itertools.count() if index not in taken)
        self._starting.add(index)
        try:
            if index in self._children:  # it must have released its memory and whatever belongs to its index
                await asyncio.shield(self._children[index].process.exit_code)
            program = self._describe_program()
            self._keeps_children = any(framework.keeps_children for framework in program.frameworks)
            process = await self._launcher.start_child(program)
        finally:
            self._starting.remove(index)
        child = self._children[index] = Child(self._loop, process, self._node, self._context, self._remove_idle)
        try:
            is_tcp = process.connection.family in (socket.AF_INET, socket.AF_INET6)
            connect = self._loop.create_connection if is_tcp else self._loop.create_unix_connection
            await connect(lambda: child, sock=process.connection)
            child.send(Message(["program", index], program._replace(tasks=[]).pack()))
        except BaseException:
            del self._children[index]
            child.kill()
            process.connection.close()
            raise
        return child

    def _is_used_up(self, child: Child, task: str, options: ChildOptions) -> bool:
        """Return whether a child that has just finished a job must be replaced."""
        if options.memory_bytes is not None and child.usage.current_bytes > options.memory_bytes:
            if child.usage.initial_bytes > options.memory_bytes and task not in self._oversized_tasks:
                self._oversized_tasks.add(task)
                LOG.warning(
                    "! child_memory is too low task=%s: a new child process already uses %d MiB, so each job gets a "
                    "new one. Raise `child_memory`, or use jobs_per_child=1 if that is intended",
                    task,
                    child.usage.initial_bytes // MIB,
                )
            return True
        return options.jobs is not None and child.job_counts[task] >= options.jobs

    def _retire(self, child: Child) -> None:
        self._remove_idle(child)
        child.retire(RETIRE_TIMEOUT_S)

    def _remove_idle(self, child: Child) -> None:
        if (timer := self._idle.pop(child, None)) is not None:
            timer.cancel()
