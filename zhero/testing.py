"""`TestNode`, an isolated node with a controllable clock for an application's tests.

`TestNode.advance` moves the clock from one job's due time to the next, and runs each job. A test can therefore simulate
a week of delays, retries and schedules in milliseconds.

Apart from the clock, the node runs the same code as in production. Task functions still take real time to run. Between
calls of `advance`, the clock runs at normal speed.
"""

import asyncio
import concurrent.futures
import itertools
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, cast

from zhero._api.exports.contents import no_progress
from zhero._api.exports.file_format import read_export
from zhero._api.node.node import Node, substitutes
from zhero._api.replay_check import ReplayCheck, ReplayFailure, next_runs
from zhero._api.tasks.django_backend import django_project
from zhero._api.tasks.function_names import function_name
from zhero._api.tasks.middleware import MiddlewareLike, enqueue_middleware
from zhero._api.tasks.running_nodes import application_nodes, test_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import JobTemplate, definition_of, template_for
from zhero._api.tasks.times import duration_ms, timeout_s, timestamp_ms
from zhero._model.schema.ids import display_id
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.requests import Answer, AwaitResult, Call, Enqueue, FindJob, ReadMail, SaveCheckpoint
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK, stores_records
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import Run, TaskSpec
from zhero._model.views.events import Event, JobEvent
from zhero._model.views.models import JobView
from zhero._model.views.outboxes import TASK_PREFIX
from zhero._runtime.clock import Clock
from zhero._runtime.discovery.identity import new_id
from zhero._runtime.discovery.secrets import generate
from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.lifecycle import Lifecycle
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._runtime.executor.application_loop import call_on_application_loop
from zhero._runtime.executor.caller_thread import CallerThread
from zhero._runtime.executor.children.frameworks import Describer, describer_of
from zhero._runtime.executor.children.hooks import call_after_hooks
from zhero._runtime.executor.context import RUNNING, StepSettings
from zhero._runtime.executor.django_connections import TestConnections, is_async_test_method, is_in_transaction
from zhero._runtime.executor.handlers import Handler
from zhero._runtime.history.arguments import STATUSES
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import ConfigError, ParamsInvalid, TaskNotFound
from zhero._system.public_classes import publish
from zhero._system.units import Duration

__all__ = ["ReplayFailure", "TestNode", "check_replay", "override_node"]
publish(__name__, ReplayFailure)

FINAL_EVENT_KINDS = frozenset(STATUSES)
# A job whose wait has just ended resumes only in the next iteration. One iteration without work thus proves nothing.
IDLE_ITERATIONS = 3
"""The number of consecutive event loop iterations without work after which the test node counts as idle."""
SPIN_COUNT = 50
"""The number of idle checks that `TestNode` makes without sleeping. After that, it sleeps `POLL_S` between checks."""
POLL_S = 0.001
SUSPENSION_MS = 5
"""How much later than its sleep a suspended job can become due, because each conversion of the delay rounds up."""
EVENTS_MAX_COUNT = 1_000_000
LIST_TIMEOUT_S = 10.0
EAGER_TASKS_MAX_COUNT = 50
"""With more tasks than this, a test node prepares a task only when the test uses it. Each use has a cost of its own."""


class TestNode(Node):
    """A node for a single test. It runs alone, writes no journal, and has a clock that the test can advance.

    The node ignores the project's cluster and network settings, so other nodes and clients cannot find it. The
    project's other settings still apply. Job results do not expire, except for tasks with `result_ttl=0`.

    Example:
        ```python
        async with TestNode([send_reminder]) as node:
            job = await send_reminder.options(run_in=timedelta(days=7)).enqueue("ann")
            await node.advance(timedelta(days=7))
            assert await job.result() == "sent"
        ```

    Args:
        tasks: The tasks that the node can run, as for `Node`.
        name: The name of the node.
        workers: The number of jobs that run at once. With 0, no job runs, so that you can inspect the queue with
            `all_jobs` or `enqueued`.
        now: The initial time of the node's clock, as a `datetime` with a time zone. With None, the clock starts at the
            real time. If `now` is given, a job's `run_at` is compared with the node's clock. Otherwise `run_at` is
            compared with the real time, even after `advance`.
        middleware: Middleware for enqueues and runs, as for `Node`.
        inline: If True, an enqueue call waits until its job has finished, together with any jobs that the job enqueues.
            The call does not wait for jobs that are due later. Rate limits do not apply.
        replay: If True, a job starts again after each durable step, as it could after a crash. An effect outside a step
            then happens several times, and an argument that differs between runs raises `StepChanged`.
        processes: If False, tasks with `executor="process"` run in the test's own process, so that patches reach them.

    Attributes:
        processes: As the argument. A test with a fixture can assign it.
        inline_timeout: How long an inline enqueue call waits for the jobs before it raises `TimeoutError`, as a
            `Duration`. The default is 10 seconds. A test with slower jobs can assign a higher value.
    """

    __test__ = False  # keeps pytest from collecting this class as a test
    _is_test_node = True

    def __init__(
        self,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        *,
        name: str = "test",
        workers: int | None = None,
        now: datetime | None = None,
        middleware: Iterable[MiddlewareLike] = (),
        inline: bool = False,
        replay: bool = False,
        processes: bool = True,
    ) -> None:
        self._replay = replay
        self._processes = processes
        self._stubs: dict[str, Callable[[dict[str, Any]], Any]] = {}
        self._used_names: set[str] | None = set()  # None once every task is active
        self._start_at_ms = None if now is None else timestamp_ms(now)
        self._inline = inline
        self.inline_timeout = 10
        self._adopted_nodes: list[Node] = []
        self._adopted = self._adopted_nodes
        self._has_project = False
        super().__init__(
            tasks,
            name=name,
            workers=workers,
            cluster=f"test-{new_id().hex()}",
            secret=generate(),
            bind="tcp://127.0.0.1:0",
            advertise="tcp://127.0.0.1:0",
            join=(),
            durability="memory",
            durable_disk=False,
            partition="available",
            quorum=0,
            max_running=0,
            nodes_per_host="unlimited",
            middleware=middleware,
        )
        self.settings = replace(self.settings, queues={})  # A test runs the jobs of all queues.
        self._lifecycle.warns_of_lost_jobs = False  # A test may end with jobs in the queue.
        self._builtin_names = {name for name, task in self.tasks.items() if not definition_of(task).code.function}
        self._has_given_tasks = len(self.tasks) > len(self._builtin_names)

    def start(self) -> None:
        """Start the node for a synchronous test.

        Synchronous task functions run in the test's own thread, whenever the test waits for a job or advances the
        clock. Because they run in that thread, they use the test's database connection and can see its uncommitted
        data. With Django, all other tasks see that data too.
        """
        test_thread = CallerThread()
        super().start()
        self._test_channel.async_test_thread_id = threading.get_ident() if running_loop() else None
        if self._test_channel.test_thread is None:
            self._test_channel.test_thread = test_thread
            driver = self._running()
            driver.loop.call_soon_threadsafe(driver.run_threads_in, test_thread)

    def _start_for_async_test(self) -> None:
        """Start the node so that plain functions run in worker threads, because the test's thread has a loop."""
        super().start()
        self._test_channel.async_test_thread_id = threading.get_ident()
        self._running().use_test_connections(TestConnections(is_async=True))

    def _create_channel(self) -> NodeChannel:
        self._test_channel = _TestChannel(self._lifecycle, self, self._inline, self._start_at_ms is not None)
        return self._test_channel

    @property
    def describe_framework(self) -> Describer | None:
        """The function that describes the web framework of the latest adopted node to child processes."""
        return next(filter(None, map(describer_of, reversed(self._adopted_nodes))), None)

    def _adopt(self, other: Node) -> None:
        """Add the tasks and middleware of another node to this one, unless that has been done."""
        if other not in self._adopted_nodes:
            self._adopted_nodes.append(other)
            # An application factory gives the same middleware to each node that it creates.
            added = [item for item in other._middleware if item not in self._middleware]
            self._middleware = (*self._middleware, *added)
            self._enqueue_middleware = enqueue_middleware(self._middleware)
            self._add_tasks(other.tasks.values())

    def _add_tasks(self, tasks: Iterable[Task]) -> None:
        """Add tasks. Those that this node already has are kept."""
        own = self.tasks
        self.set_tasks([*own.values(), *[task for task in tasks if task.name not in own]])

    def _adopt_django_project(self) -> bool:
        """Adopt the node and the native tasks of Django's backend. Return whether the application has that backend."""
        if not self._has_project and (project := django_project()) is not None:
            self._has_project = True
            self._adopt(project.node())
            self._add_tasks(project.native_tasks())
        return self._has_project

    def _find_in_application(self, template: JobTemplate) -> None:
        """Adopt the part of the application that has a task, when a test first uses that task.

        Adopting every node at the start would mix in the applications that earlier tests have created.
        """
        if self._find_task(template.task) is not None:
            return
        nodes = _application_nodes()
        owner = next((node for node in reversed(nodes) if node._find_task(template.task) is not None), None)
        if owner is not None:
            self._adopt(owner)
        elif not (self._adopt_django_project() or nodes or self._has_given_tasks) and template.definition is not None:
            # The application creates its node only when it starts, so its list of tasks is unknown.
            module = sys.modules.get(template.definition.declaration.__module__)
            values: list[Any] = [*vars(module).values()] if module else []
            tasks = [value for value in values if issubclass(type(value), Task)]
            self._add_tasks([task for task in tasks if definition_of(task) is template.definition][:1])

    def _find_limit_in_application(self, template: JobTemplate) -> None:
        """Adopt the application before a limit is changed. `template` has a task, or the name of a limit."""
        self._find_in_application(template)
        if self._find_task(template.task) is None:
            self._find_schedules()

    def _find_schedules(self) -> None:
        """Adopt the application before the clock moves, because a test need not enqueue a periodic task."""
        if self in test_nodes and not self._has_given_tasks:
            has_project = self._adopt_django_project()
            if (has_project or self._tasks.keys() <= self._builtin_names) and (nodes := _application_nodes()):
                self._adopt(nodes[-1])

    # --- how jobs run ---------------------------------------------------------------------------------------------

    def _active(self, tasks: dict[str, Task]) -> dict[str, Task]:
        if (used := self._used_names) is None or len(tasks) <= EAGER_TASKS_MAX_COUNT:
            return tasks
        return {name: task for name, task in tasks.items() if name in used or not definition_of(task).is_standalone}

    def _activate_for(self, call: Call) -> None:
        """Activate the tasks that a call may need, before the engine receives it."""
        if len(self._by_any_name) <= EAGER_TASKS_MAX_COUNT:
            return
        with self._tasks_lock:
            used = self._used_names
            if used is not None and type(call) not in (AwaitResult, FindJob, SaveCheckpoint):
                task = self._find_task(call.task) if type(call) is Enqueue else None
                # Any other call, such as a workflow or a dynamic schedule, can involve any task.
                if task is None or not _needs_only_itself(task) or len(used) >= EAGER_TASKS_MAX_COUNT:
                    self._used_names = None
                    self._update_handlers()
                elif task.name not in used:
                    used.add(task.name)
                    self._update_handlers()
            if self._running().is_on_loop:  # Another thread may just have activated the task.
                self._install_tasks()

    def _update_handlers(self) -> None:
        with self._tasks_lock:
            self._publish_tasks(self._create_handlers(self._by_any_name))

    def _create_handlers(self, named: dict[str, Task]) -> dict[str, Handler]:
        return {name: self._adapt(handler) for name, handler in super()._create_handlers(named).items()}

    def _adapt(self, handler: Handler) -> Handler:
        if (stub := self._stubs.get(handler.name)) is not None:
            return replace(handler, mode="async", call=stub, source=None)
        if handler.mode == "process" and not self._processes:
            return replace(handler, mode="thread", call=partial(call_after_hooks, handler.call), source=None)
        if handler.mode == "async" and not stores_records(handler.name):
            return replace(handler, call=partial(call_on_application_loop, self._usable_loop, handler.call))
        return handler

    def _application_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the loop on which the application has entered its node, or else that of an async test."""
        if self not in test_nodes:
            return None
        loops = [self._test_channel.test_loop, *[node._entered_on for node in _application_nodes()]]
        return next((loop for loop in reversed(loops) if loop is not None and loop.is_running()), None)

    def _usable_loop(self) -> asyncio.AbstractEventLoop | None:
        """Implements `FindLoop`."""
        loop = self._application_loop()
        return None if loop in self._test_channel.blocked_loops or loop is self._running().loop else loop

    async def _drain_for(self, node: Node) -> None:
        # The application's shutdown code is about to close what the jobs use.
        driver = self._driver
        if node._entered_on is not None and driver is not None and self.state == "running" and not RUNNING.get(None):
            idle = self._wait_until_idle(driver, timeout_s(self.inline_timeout) or 0)
            with suppress(TimeoutError):
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(idle, driver.loop))
        node._entered_on = None

    @property
    def processes(self) -> bool:
        """Whether tasks with `executor="process"` run in child processes, as in production."""
        return self._processes

    @processes.setter
    def processes(self, uses_processes: bool) -> None:
        self._processes = uses_processes
        self._update_handlers()

    def stub(self, task: str | Task, *, returns: object = None) -> None:
        """Make the jobs of a task succeed with a fixed result, without its function, dependencies or middleware.

        Args:
            task: A task or its name. A task that the node lacks is added to it.
            returns: The result of each job.

        Raises:
            TaskNotFound: The node has no task with this name.
            ParamsInvalid: The task is one of Django or Celery, or `returns` cannot be encoded as its result.
        """
        if not isinstance(cast("object", task), str | Task):
            raise ParamsInvalid(f"stub({task!r}): pass a task of zhero or its name, or patch what the function calls")
        template = template_for(task, None)
        if self in test_nodes:
            self._find_in_application(template)
        if isinstance(task, Task) and self._find_task(task.name) is None:
            self._add_tasks([task])
        found = self._require_task(template.task)
        if type(found).__module__.startswith(("zhero.django", "zhero._integrations.")) or hasattr(
            definition_of(found).function, "__zhero_parameters__"
        ):
            raise ParamsInvalid(f"stub({task!r}): Django or Celery stores this result: patch what the function calls")
        self._stubs[found.name] = definition_of(found).stub(returns)
        self._update_handlers()

    def _require_task(self, name: str) -> Task:
        if (task := self._find_task(name)) is None:
            raise TaskNotFound(f"no task is named {name!r}; this node has: {', '.join(sorted(self.tasks)) or 'none'}")
        return task

    def _step_settings(self) -> StepSettings:
        return StepSettings(True, self._replay, self._test_channel.time_of_day_ms() - time.time_ns() // 1_000_000)

    def _clock(self) -> Clock:
        return Clock(start_at_ms=self._start_at_ms)

    def _specs(self) -> list[TaskSpec]:
        """Return the descriptions of the node's tasks, with `result_ttl` raised to the maximum unless it is 0.

        An inline node also removes the rates from the limits and the `wait` of batch tasks, because a job must run
        before its enqueue call returns.
        """
        # A test bypasses the outbox, whose task would otherwise run for every two seconds that the clock advances.
        specs = [spec for spec in super()._specs() if not spec.name.startswith(TASK_PREFIX)]
        specs = [_without_waits(spec) if self._inline else spec for spec in specs]
        # With the normal `result_ttl`, results would expire as soon as a test advances the clock.
        return [replace(spec, result_ttl_ms=DURATION_MAX_MS) if spec.result_ttl_ms else spec for spec in specs]

    @property
    def inline_timeout(self) -> Duration:
        """How long an inline enqueue call waits for the jobs. Assigning an invalid value raises `ParamsInvalid`."""
        return self._inline_timeout

    @inline_timeout.setter
    def inline_timeout(self, timeout: Duration) -> None:
        timeout_s(timeout)  # An enqueue call would raise this error only after it has queued its job.
        self._inline_timeout = timeout

    async def advance(self, seconds: Duration = 0, *, timeout: Duration = 10) -> list[JobEvent]:
        """Advance the clock, run each job at its due time, and wait until those jobs have finished.

        The jobs that run include retries, runs of periodic tasks, and jobs that other jobs enqueue.
        `docs/guides/testing.md` has the rules for jobs that wait.

        Args:
            seconds: How far to advance, as a `Duration`. With 0, only the jobs that are due now run.
            timeout: How long to wait for the jobs to finish after each step of the clock, in real time.

        Returns:
            One event for each job that finished, in order. Each has `name`, `kind` (such as "succeeded" or "failed")
            and `error`.

        Raises:
            NotRunning: The node is not running.
            ValueError: `seconds` is negative or is not a duration.
            TimeoutError: Some jobs took longer than `timeout`. The message names them.
        """
        driver = self._running()
        if not driver.is_on_loop:
            self._test_channel.note_loop()
            self._find_schedules()
            return await asyncio.wrap_future(self._advance_on_node_loop(driver, seconds, timeout))
        append_count, began_ms = self._test_channel.append_count, driver.clock.now_ms()
        until_ms = deadline_after(began_ms, duration_ms(seconds))
        events, job_events = self.events(EVENTS_MAX_COUNT), list[JobEvent]()
        while True:
            next_ms = await self._run_due_jobs(driver, timeout_s(timeout) or 0)
            now_ms, new_events = driver.clock.now_ms(), _job_events(events.take())
            job_events += new_events
            # A sleep begins when its job gets there, and the delay of a suspension when the job has unwound. Advancing
            # by the sleep's length must end it, however much real time either has taken.
            if self._test_channel.append_count != append_count or any(item.kind == "suspended" for item in new_events):
                until_ms += now_ms - began_ms + SUSPENSION_MS
            if next_ms > until_ms:
                break
            append_count, began_ms = self._test_channel.append_count, max(now_ms, next_ms)
            driver.skip(max(0, next_ms - driver.clock.now_ms()))
        driver.skip(max(0, until_ms - driver.clock.now_ms()))
        job_events += _job_events(events.take())
        return [event for event in job_events if event.kind in FINAL_EVENT_KINDS]

    def advance_sync(self, seconds: Duration = 0, *, timeout: Duration = 10) -> list[JobEvent]:
        """Advance the clock like `advance`, in a synchronous test whose node was started with `start()`.

        Raises:
            RuntimeError: The call came from the node's event loop, which it would block.
        """
        driver = self._running()
        if driver.is_on_loop:
            raise RuntimeError(
                "advance_sync() would block the event loop of this node: use `await node.advance()` here"
            )
        self._find_schedules()
        return self._channel.wait(self._advance_on_node_loop(driver, seconds, timeout), None)

    def enqueued(self, name: str | Task | Callable[..., Any] | None = None) -> list[dict[str, Any]]:
        """Return the arguments of each job that is in the queue, oldest job first.

        If the node has `workers=0`, no job runs, so the list has every job that was enqueued. Scheduled runs of
        periodic tasks are left out. Do not call this method on the node's event loop.

        Args:
            name: A task or its name, to list only the jobs of that task. By default, the jobs of all tasks are listed.
                A name from `renamed_from`, or a function that was passed to FastAPI's `add_task`, works too.

        Raises:
            TaskNotFound: The node has no such task.
            RuntimeError: The method was called on the node's event loop. Use `await node.all_jobs()` there.
        """
        driver = self._running()
        if driver.is_on_loop:
            raise RuntimeError("enqueued() would block the event loop of this node: use `await node.all_jobs()` here")
        if hasattr(name, "module_path"):  # a Django task
            cast("Any", name).get_backend().__zhero_hub__()  # This node adopts the backend's tasks.
            name = cast("Any", name).module_path
        if isinstance(name, FunctionType) and "zhero.fastapi" in sys.modules:
            calls = [job.params for job in self._jobs_in_order() if job.name in ("zhero.function", "zhero.coroutine")]
            return [dict(call["params"]) for call in calls if call["function"] == function_name(name)]
        if name is None:
            return [dict(job.params) for job in self._jobs_in_order()]
        template = template_for(name, None)
        if self in test_nodes:
            self._find_in_application(template)
        task = self._require_task(template.task)
        return [dict(job.params) for job in self._jobs_in_order() if job.name in definition_of(task).names]

    def _jobs_in_order(self) -> list[JobView]:
        listed = asyncio.run_coroutine_threadsafe(self.all_jobs(), self._running().loop).result(LIST_TIMEOUT_S)
        jobs = {job_id: job for job_id, job in listed.items() if job.name != MESSAGE_TASK}
        periodic = {spec.name for spec in self._specs() if spec.is_periodic}
        ordered = [jobs.pop(job) for job in self._test_channel.enqueue_order.copy() if job in jobs]
        # The remaining jobs were created by the node: workflow steps and scheduled runs.
        return ordered + [job for _, job in sorted(jobs.items()) if job.name not in periodic]

    def _advance_on_node_loop(
        self, driver: Driver, seconds: Duration, timeout: Duration
    ) -> concurrent.futures.Future[list[JobEvent]]:
        driver.require_running()  # The loop of a stopped node may be closed.
        return asyncio.run_coroutine_threadsafe(self.advance(seconds, timeout=timeout), driver.loop)

    async def _run_due_jobs(self, driver: Driver, timeout: float) -> int:
        """Wait like `_wait_until_idle`, and let the jobs that wait in memory receive their messages."""
        next_ms, append_count = await self._wait_until_idle(driver, timeout), None
        # A job that has continued may have sent a message to another one.
        while append_count != self._test_channel.append_count and driver.check_memory_waits():
            append_count = self._test_channel.append_count
            next_ms = await self._wait_until_idle(driver, timeout)
        return next_ms

    async def _wait_until_idle(self, driver: Driver, timeout: float) -> int:
        """Wait until no job can make progress, and return the next time on the node's clock at which work is due."""
        deadline_s, idle_count = time.monotonic() + timeout, 0
        for poll in itertools.count():
            driver.require_running()  # A stopped node never becomes idle.
            # Both facts are read in one iteration of the loop, so that no job can start or continue between them.
            next_ms = None if self._has_runnable_job(driver) else driver.idle_until_ms()
            idle_count = 0 if next_ms is None else idle_count + 1
            if next_ms is not None and idle_count >= IDLE_ITERATIONS:
                return next_ms
            if time.monotonic() > deadline_s:
                break
            await asyncio.sleep(0 if poll < SPIN_COUNT else POLL_S)
        # List the waiting jobs as well as the running jobs, because on a busy machine a job may not have started.
        jobs = (await self.all_jobs()).values()
        running = [f"{job.name} ({job.id})" for job in jobs if job.state not in ("delayed", "waiting")]
        raise TimeoutError(
            f"these jobs are still running after {timeout} s: {', '.join(running)}. To wait longer, pass `timeout` to "
            "`advance`, or for an inline enqueue set the test node's attribute, as in `node.inline_timeout = 60`"
        )

    def _has_runnable_job(self, driver: Driver) -> bool:
        """Return whether any running job works, as opposed to waiting in memory or for a reply from the node."""
        pending_calls = self._test_channel.pending_calls
        return any(not pending_calls[display_id(run.job, run.header.key)] for run in driver.runs_outside_memory_waits())


class _TestChannel(NodeChannel):
    """The channel of a test node, which records the calls and uses the node's clock.

    Args:
        is_inline: Whether an enqueue call must wait until its jobs have run.
        has_own_time: Whether `run_at` is compared with the node's clock instead of the real time.

    Attributes:
        append_count: The number of times that jobs have saved durable steps.
        async_test_thread_id: The thread of an async test, or None.
        blocked_loops: The event loops that a synchronous call to the node is blocking.
        enqueue_order: The ids of the enqueued jobs, as an ordered set. Custom ids do not show their order.
        pending_calls: The number of unanswered calls, by the id of the calling job.
        test_loop: The event loop of an async test, once the test has made a call.
        test_thread: The thread of a synchronous test, which runs synchronous jobs while it waits.
    """

    def __init__(self, lifecycle: Lifecycle, node: TestNode, is_inline: bool, has_own_time: bool) -> None:
        super().__init__(lifecycle)
        self.append_count = 0
        self._node = node
        self._inline_node = node if is_inline else None
        self.is_inline = is_inline
        self.async_test_thread_id: int | None = None
        self.test_loop: asyncio.AbstractEventLoop | None = None
        self.blocked_loops: list[asyncio.AbstractEventLoop | None] = []
        self._has_own_time = has_own_time
        self._lock = threading.Lock()
        self.enqueue_order: dict[str, None] = {}
        self.pending_calls: Counter[str] = Counter()
        self.test_thread: CallerThread | None = None

    async def ask(self, call: Call) -> Answer:
        # A wait in another thread must be counted on the node's loop; see `_count_until_answered`.
        if not (self.running().is_on_loop or (isinstance(call, Enqueue) and running_loop())):
            return await result_of(self.ask_soon(call))
        job_id = self._record(call)
        self._count_pending_calls(job_id, 1)
        try:
            answer = await super().ask(call)
        finally:
            self._count_pending_calls(job_id, -1)
        # A call from inside a job need not wait, because the test's own enqueue call already waits for all jobs.
        if self._inline_node is not None and isinstance(call, Enqueue) and not job_id:
            await self._inline_node.advance(timeout=self._inline_node.inline_timeout)
        return answer

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        job_id = self._record(call)
        future = super().ask_soon(call)
        if not (isinstance(call, ReadMail) and call.waits):  # The job goes on while that call is pending.
            call_on_loop(self.running().loop, partial(self._count_until_answered, job_id, future))
        if self._inline_node is not None and isinstance(call, Enqueue) and not (job_id or self.running().is_on_loop):
            self._inline_node.advance_sync(timeout=self._inline_node.inline_timeout)
        return future

    def ask_awaited(self, call: Call) -> concurrent.futures.Future[Answer]:
        if self.is_inline and running_loop() is not None:  # An inline `ask_soon` would block the loop of the job.
            self.note_loop()
            return asyncio.run_coroutine_threadsafe(self.ask(call), self.running().loop)
        return self.ask_soon(call)

    def wait[T](self, future: concurrent.futures.Future[T], timeout: float | None) -> T:
        self.blocked_loops.append(loop := running_loop())
        try:
            return future.result(timeout) if self.test_thread is None else self.test_thread.wait(future, timeout)
        finally:
            self.blocked_loops.remove(loop)

    def waiting(self) -> AbstractAsyncContextManager[None]:
        driver = self.running()
        loop = self._node._application_loop()  # pyright: ignore[reportPrivateUsage]
        if driver.is_on_loop or RUNNING.get(None) is None or running_loop() is not loop:
            return super().waiting()
        return _entered_on(driver.loop, driver.waiting())  # As in production, the waiting job frees its slot.

    def note_loop(self) -> None:
        """If the caller is an async test, remember its event loop."""
        if threading.get_ident() == self.async_test_thread_id and RUNNING.get(None) is None:
            self.test_loop = running_loop() or self.test_loop

    def run_sync[T](self, coroutine: Coroutine[Any, Any, T], *, needs_loop: bool = False) -> T:
        if not needs_loop and is_in_transaction():  # An enqueue must see the transaction of this thread.
            return super().run_sync(coroutine)
        return self.wait(asyncio.run_coroutine_threadsafe(coroutine, self.running().loop), None)

    def wall_ms(self) -> float:
        return self.time_of_day_ms() if self._has_own_time else super().wall_ms()

    def time_of_day_ms(self) -> int:
        return self.running().clock.now_ms()

    def _record(self, call: Call) -> str:
        """Record a call, and return the id of the job that makes it, or an empty string outside a job."""
        self.note_loop()
        self._node._activate_for(call)  # pyright: ignore[reportPrivateUsage]
        running = RUNNING.get(None)
        job_id = "" if running is None else display_id(running.run.job, running.run.header.key)
        if isinstance(call, Enqueue):
            self.enqueue_order.update(dict.fromkeys(display_id(job, call.key) for job, _ in call.jobs))
        self.append_count += isinstance(call, SaveCheckpoint) and call.offset is not None
        return job_id

    def _count_until_answered(self, job_id: str, future: concurrent.futures.Future[Answer]) -> None:
        """Count a submitted call as pending until it has an answer. Call this on the node's loop.

        The calling thread can be descheduled at any point. If it kept the count, its job could appear to wait before
        the call was submitted or after it was answered, and `advance` would return without that job.
        """
        self._count_pending_calls(job_id, 1)
        future.add_done_callback(lambda _: self._count_pending_calls(job_id, -1))

    def _count_pending_calls(self, job_id: str, delta: int) -> None:
        with self._lock:
            self.pending_calls[job_id] += delta
            if not self.pending_calls[job_id]:
                del self.pending_calls[job_id]


@asynccontextmanager
async def _entered_on(
    loop: asyncio.AbstractEventLoop, manager: AbstractAsyncContextManager[None]
) -> AsyncGenerator[None]:
    """Enter and exit a context manager on another event loop."""
    stack = AsyncExitStack()
    asyncio.run_coroutine_threadsafe(stack.enter_async_context(manager), loop)
    try:
        yield
    finally:
        await asyncio.shield(asyncio.wrap_future(asyncio.run_coroutine_threadsafe(stack.aclose(), loop)))


def _needs_only_itself(task: Task) -> bool:
    """Return whether the jobs of a task need no other task, and no children, which a later activation would restart."""
    definition = definition_of(task)
    return not (stores_records(task.name) or definition.options.on_failure or definition.mode == "process")


def _job_events(events: Iterable[Event]) -> list[JobEvent]:
    return [event for event in events if isinstance(event, JobEvent) and event.name != MESSAGE_TASK]


def _application_nodes() -> list[Node]:
    return [node for node in application_nodes() if isinstance(node, Node) and not isinstance(node, TestNode)]


@contextmanager
def override_node(
    tasks: Iterable[Any] = (),
    *,
    inline: bool = False,
    workers: int | None = None,
    now: datetime | None = None,
    replay: bool = False,
    processes: bool = True,
) -> Generator[TestNode]:
    """Run a `TestNode` in place of the application's node, with its tasks and middleware, as the pytest fixtures do.

    Example:
        ```python
        class OrderTest(TestCase):
            def setUp(self):
                self.node = self.enterContext(override_node(inline=True))
        ```

    Args:
        tasks: Tasks to run in addition to those of the application.
        inline: Whether an enqueue call waits until its job has finished, as with the fixture `zhero_inline`. It waits
            for at most `TestNode.inline_timeout`, which is 10 seconds unless the test assigns another value.
        workers: With 0, no job runs, and `TestNode.enqueued` lists the jobs, as with the fixture `zhero_enqueued`.
        now: The initial time of the node's clock, as for `TestNode`.
        replay: Whether a job starts again after each durable step, as for `TestNode`.
        processes: With False, process tasks run in the test's own process, as for `TestNode`.

    Raises:
        ConfigError: The caller is an async method of a Django test case.
    """
    if is_async_test_method():
        raise ConfigError(
            "override_node() was entered in an async test, so jobs would not use the test's database connection: "
            "enter it in setUp with self.enterContext(override_node(...))"
        )
    node = TestNode(tasks, workers=workers, now=now, inline=inline, replay=replay, processes=processes)
    node.start()
    with redirect_nodes_to(node):
        try:
            yield node
        finally:
            node.stop(0)


@contextmanager
def redirect_nodes_to(test_node: TestNode) -> Generator[None]:
    """Make `test_node` work in place of the application's nodes, with their tasks and middleware.

    The application's own node would join a cluster, and its jobs would run outside the test's database transaction.
    """

    def substitute(node: Node) -> Node | None:
        if isinstance(node, TestNode):
            return None
        test_node._adopt(node)  # pyright: ignore[reportPrivateUsage]
        return test_node

    substitutes.append(substitute)
    test_nodes.append(test_node)
    try:
        yield
    finally:
        test_nodes.remove(test_node)
        substitutes.remove(substitute)


def check_replay(
    export: str | Path,
    tasks: Node | str | Path | ModuleType | Task | Iterable[Any] | None = None,
    *,
    middleware: Iterable[MiddlewareLike] = (),
    timeout: Duration = 30,
) -> list[ReplayFailure]:
    """Return the unfinished jobs of an export that the current code would fail, without running a step.

    Each job with durable steps replays its record, so its code outside steps runs. Of any other job, only the task and
    the arguments are checked. The call blocks, also in an async test. `docs/guides/testing.md` has the rules.

    Example:
        ```python
        def test_waiting_jobs_survive_the_deploy():
            assert not check_replay("jobs.jsonl", "tasks")
        ```

    Args:
        export: A file from `zhero export`.
        tasks: The tasks, as for `Node`, or a node whose tasks and middleware are used. By default, those of the
            setting `tasks` and of the Django backend.
        middleware: Middleware for runs, as for `Node`.
        timeout: How long the replay of one job may take.

    Raises:
        ExportInvalid: The file is damaged.
        OSError: The file cannot be read.
    """
    runs = next_runs(read_export(Path(export), no_progress))
    return check_runs(runs, tasks, middleware, timeout, with_django=tasks is None)


def check_runs(
    runs: list[Run], tasks: Any, middleware: Iterable[MiddlewareLike], timeout: Duration, *, with_django: bool
) -> list[ReplayFailure]:
    """Implements `check_replay` and the command `zhero check-replay`."""
    if (limit_s := timeout_s(timeout) or 0) <= 0:
        raise ParamsInvalid(f"timeout={timeout!r} leaves no time for a replay: pass a positive duration")
    node = _DryNode(tasks, middleware, with_django=with_django)

    with redirect_nodes_to(node):
        return node.check(runs, limit_s)


class _DryNode(TestNode):
    """The node of the jobs that `check_replay` replays. It has no workers, so the jobs that they enqueue never run."""

    def __init__(self, tasks: Any, middleware: Iterable[MiddlewareLike], *, with_django: bool) -> None:
        super().__init__(() if isinstance(tasks, Node) else tasks, workers=0, middleware=middleware)
        if isinstance(tasks, Node):
            self._adopt(tasks)
            self._actions = tasks._actions
        if with_django:
            self._adopt_django_project()

    def _active(self, tasks: dict[str, Task]) -> dict[str, Task]:
        return tasks

    def _adapt(self, handler: Handler) -> Handler:
        return handler

    def check(self, runs: list[Run], limit_s: float) -> list[ReplayFailure]:
        """Start the node in a thread of its own, check the runs there, and stop the node."""

        async def check_on_loop() -> list[ReplayFailure]:
            return await ReplayCheck(self, limit_s).failures(runs)

        Node.start(self)  # `TestNode.start` would share the caller's database connections.
        try:
            return asyncio.run_coroutine_threadsafe(check_on_loop(), self._running().loop).result()
        finally:
            self.stop(0)

    def _step_settings(self) -> StepSettings:
        return StepSettings(is_test=True, is_dry=True)


def _without_waits(spec: TaskSpec) -> TaskSpec:
    limits = tuple([replace(limit, starts=0, per_ms=0, burst=1) for limit in spec.limits])
    return replace(spec, limits=limits, batch_wait_ms=0)
