"""The `Node`, which an application starts to take part in the cluster, and the built-in tasks of every node.

This module holds a node's settings, tasks and actions. The engine makes the decisions, the driver does the I/O,
`NodeStorage` opens the data directory, and `Lifecycle` handles starting and stopping. The built-in tasks stay in this
module, because stored jobs identify their function by its module.
"""

# pyright: reportPrivateUsage=false

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any, Literal, Self

from zhero._core.membership.renames import under_all_names
from zhero._model.codec.values import decode_dict
from zhero._model.rules.erasures import Erasures
from zhero._model.rules.releases import Feature, why_refused
from zhero._model.schema.events import (
    EngineEvent,
    IdentityTaken,
    JobFinished,
    JobMerged,
    PeerDied,
    PeerJoined,
    PeerLeft,
    PeerOutdated,
)
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.requests import ClusterStatus, GetStatus
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import TaskSpec
from zhero._model.views.events import BUFFER_MAX_COUNT, Events, EventStream, to_public_event
from zhero._model.views.models import MemberView, to_member_view
from zhero._runtime.channel import Channel, channel_of, error_for, parent_node
from zhero._runtime.clock import Clock
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.discovery.directory import split_endpoint
from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.driver_setup import DriverSetup, open_journal_in
from zhero._runtime.driver.host import Host, refuse_vanishing_disk
from zhero._runtime.driver.lifecycle import Lifecycle
from zhero._runtime.driver.node_channel import NodeChannel
from zhero._runtime.executor.children.carried import CarriedContext
from zhero._runtime.executor.children.launcher import probe
from zhero._runtime.executor.children.program import Program
from zhero._runtime.executor.context import RUNNING, StepSettings, current_notes, redact_current
from zhero._runtime.executor.forks import watch_forks
from zhero._runtime.executor.handlers import Handler
from zhero._runtime.executor.main_module import is_importing_tasks, refuse_while_imported
from zhero._runtime.history.service import HistoryConfig, HistoryService
from zhero._runtime.network.network import NetworkConfig
from zhero._runtime.network.ports import REQUESTS_DRAIN_S, open_when_port_is_free
from zhero._runtime.settings import resolve as settings
from zhero._runtime.settings.fields import slot_pools
from zhero._runtime.settings.process_kind import is_reloader, is_server_worker, wait_for_reloader
from zhero._runtime.settings.settings import DEVELOPMENT_ORIGIN, DRAIN_S, SETTINGS
from zhero._runtime.storage.journal.location import JournalLocation
from zhero._system.concurrency.blocking import running_loop
from zhero._system.concurrency.greenlets import refuse_greenlets
from zhero._system.concurrency.reloader_exit import wait_for_server_at_exit
from zhero._system.diagnostics.logger import COLOURS, LOG
from zhero._system.errors import ConfigError, NotRunning, ParamsInvalid, Snooze, TaskNotFound
from zhero._system.units import DURATION_TEXT, Duration, parse_duration
from zhero._version import __version__

from ..hub import Hub
from ..tasks.batch import call_permit_tasks_for
from ..tasks.decorator import task
from ..tasks.draft import Draft
from ..tasks.dynamic_schedules.trigger import run_schedule_job
from ..tasks.from_clients import validate_client_call
from ..tasks.job_context import check_process_task, context_for_children
from ..tasks.limit_lookup import match_for_caller
from ..tasks.limits import check_shared_limits, with_cluster_limit
from ..tasks.loader import by_any_name, is_collection, load
from ..tasks.middleware import MiddlewareLike, enqueue_middleware, parse_hub_middleware
from ..tasks.permits import bind_limits, permit_tasks_for
from ..tasks.repeated_cells import note_starting_line, replace_earlier_nodes
from ..tasks.running_nodes import add_created_node, outbox_tasks, running_nodes, unstopped_nodes
from ..tasks.selections import convert_for_caller
from ..tasks.task import Task
from ..tasks.template import definition_of
from .standby import Standby
from .storage import NodeStorage

MEMBERS_TIMEOUT_S = 10.0
"""The timeout for a call of `Node.members` from another thread, which must wait for the node's event loop."""

SEVERITIES = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "notice": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}

substitutes: list[Callable[[Node], Node | None]] = []
"""During a test, a function that returns the test node for a node of the application."""


class Node(Hub):
    """A member of the cluster, which stores, replicates and runs jobs inside the application's process.

    Use `async with` to run the node on the current event loop. In synchronous code, call `start` and `stop`, which run
    it in a background thread. A running node can be used from any thread or event loop.
    `docs/production/web-servers.md` has the rules for starting and stopping.

    Each setting in `docs/reference/settings.md`, such as `workers`, `join` or `data_dir`, is a keyword argument. If it
    is None, it is read from the environment or the project's configuration, or else has its default.

    Example:
        ```python
        async with zhero.Node(tasks=[send_email], workers=16):
            job = await send_email.enqueue("ann@example.com")
            await job.result()
        ```

    Args:
        tasks: The tasks that this node can run: a task, a module, the path of a folder or file, or an iterable of
            these.
        middleware: `zhero.Middleware` objects, or functions that return a context manager, which wrap each enqueue call
            and each run of a job. The first middleware is the outermost. A task with `executor="process"` must also
            list the application's middleware that wraps runs.

    Raises:
        ConfigError: A setting is invalid.
        TaskInvalid: A task's definition is invalid, or a task file cannot be imported.
        TaskDuplicate: Two tasks have the same name.
    """

    def __init__(
        self,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        *,
        # generated: setting parameters
        name: str | None = None,
        bind: str | None = None,
        port_count: int | None = None,
        cluster: str | None = None,
        workers: int | None = None,
        queues: Mapping[str, int] | str | None = None,
        nodes_per_host: int | str | None = None,
        backups: int | None = None,
        wait_for_replica: bool | None = None,
        accept_timeout: Duration | None = None,
        join: str | Iterable[str] | None = None,
        advertise: str | None = None,
        zone: str | None = None,
        profile: Literal["lan", "fast", "wan"] | None = None,
        solo_after: Duration | None = None,
        stuck_after: Duration | None = None,
        partition: Literal["available", "majority"] | None = None,
        quorum: int | None = None,
        drain_timeout: Duration | None = None,
        max_running: int | None = None,
        max_jobs: int | None = None,
        max_bytes: int | str | None = None,
        max_payload: int | str | None = None,
        crash_delay: Duration | None = None,
        id_ttl: Duration | None = None,
        data_dir: str | Path | None = None,
        durability: Literal["auto", "memory", "process", "power"] | None = None,
        durable_disk: bool | None = None,
        history: bool | Duration | None = None,
        history_bytes: int | str | None = None,
        runtime_dir: str | Path | None = None,
        secret: str | Iterable[str] | None = None,
        secret_file: str | Path | None = None,
        insecure: bool | None = None,
        key_file: str | Path | None = None,
        allow: str | Iterable[str] | None = None,
        # end
        middleware: Iterable[MiddlewareLike] = (),
    ) -> None:
        self._middleware = parse_hub_middleware(middleware)
        self._enqueue_middleware = enqueue_middleware(self._middleware)
        self.settings = settings.resolve_parameters(locals())
        self.name = self.settings.name
        self._payload_max_bytes = self.settings.max_payload
        self._actions: dict[str, Task] = {}
        self._tasks: dict[str, Task] = {}
        self._listed_tasks: list[Task] = []  # those of the application
        self._relayed_tasks: list[Task] = []  # those of the outboxes that the application has not listed
        self._by_any_name: dict[str, Task] = {}  # also has the earlier names of renamed tasks
        self._handlers: dict[str, Handler] = {}  # once the node has started, only its event loop may use this
        self._uninstalled: tuple[dict[str, Handler], list[TaskSpec]] | None = None  # until the loop takes them
        self._tasks_lock = threading.RLock()
        self._entered_on: asyncio.AbstractEventLoop | None = None  # the loop of `async with`, also under a test node
        self._driver: Driver | None = None
        self._storage = NodeStorage(self.settings)
        self._standby: Standby | None = None
        self._port_wait_until_s = 0.0
        self._host = Host()
        self._lifecycle = Lifecycle(
            self.name, self._drain_timeout_s, self._has_drain_limit, self._will_restart, self._open, self._on_fork
        )
        self._own_channel = self._create_channel()
        self._events: weakref.WeakSet[EventStream] = weakref.WeakSet()
        source = self.settings.tasks or () if tasks is None else tasks
        self.set_tasks(source if is_collection(source) else [source])
        add_created_node(self)
        update_outbox_tasks()
        if is_reloader():
            wait_for_server_at_exit()

    # --- tasks and actions ----------------------------------------------------------------------------------------

    def set_tasks(self, tasks: Iterable[Any]) -> None:
        """Replace the node's tasks. The built-in tasks and outboxes remain, and running jobs keep their old code.

        Args:
            tasks: Tasks, modules, or paths of folders or files.

        Raises:
            TaskInvalid: A definition is invalid. The node keeps its previous tasks.
            TaskDuplicate: Two tasks have the same name. The node keeps its previous tasks.
        """
        # Load the user's tasks by themselves first, so that an error gives positions in the user's own list.
        listed = _with_failure_tasks(load([*tasks]))
        with self._tasks_lock:
            self._replace_tasks(listed)
        update_outbox_tasks()

    def _outbox_tasks_beside(self, listed: list[Task]) -> list[Task]:
        """Return the tasks of this process's outboxes that this node must run in addition to `listed`."""
        if self._is_test_node or not outbox_tasks:  # A test node bypasses the outboxes.
            return []
        names = {own.name for own in listed}
        # A table belongs to one cluster. A program that has several states which one, by listing the outbox's task.
        others = [node for node in _real_nodes() if node.settings.cluster != self.settings.cluster]
        taken = {id(other) for node in others for other in node._listed_tasks}
        found: list[Task | None] = [reference() for reference in outbox_tasks.keyrefs()]
        return [item for item in found if item is not None and item.name not in names and id(item) not in taken]

    def _replace_tasks(self, listed: list[Task]) -> None:
        """Install the application's tasks, with the built-in ones. The caller holds `_tasks_lock`."""
        relayed = self._outbox_tasks_beside(listed)
        one_by_name = {item.name: item for item in relayed}.values()  # It relays the others with its name too.
        loaded_tasks = load([run_action, run_flow, run_plan, *listed, *one_by_name])
        by_name = {loaded.name: loaded for loaded in loaded_tasks}
        by_name.update(call_permit_tasks_for(by_name.values()))
        by_name.update(permit_tasks_for([*by_name.values()]))
        for definition in map(definition_of, by_name.values()):
            if definition.mode == "process":
                check_process_task(definition.name, definition.options.middleware, self._middleware)
        named = by_any_name(by_name.values())
        handlers = self._create_handlers(named)
        self._tasks, self._listed_tasks, self._relayed_tasks = by_name, listed, relayed
        self._by_any_name = self._own_channel.tasks = named
        if self._standby is not None:
            self._standby.channel.tasks = named
        bind_limits(self, by_name.values())
        self._publish_tasks(handlers)

    def _active(self, tasks: dict[str, Task]) -> dict[str, Task]:
        """Return those of the node's tasks that the engine and the executor must know. A test node postpones some."""
        return tasks

    def _create_handlers(self, named: dict[str, Task]) -> dict[str, Handler]:
        """Return the handlers by task name, or raise `TaskInvalid`."""
        tasks = self._active(named)
        handlers = {name: definition_of(item).handler(item, self, self._middleware) for name, item in tasks.items()}
        if self.settings.max_running:
            handlers = {name: replace(handler, is_exclusive=True) for name, handler in handlers.items()}
        check_shared_limits(definition_of(item).spec for item in tasks.values())
        return handlers

    def _publish_tasks(self, handlers: dict[str, Handler]) -> None:
        """Pass the current tasks to the engine and the executor. The caller holds `_tasks_lock`."""
        driver, self._uninstalled = self._driver, (handlers, self._specs())
        if driver is None or driver.is_on_loop:
            self._install_tasks()
        else:  # only the loop may use the engine; later enqueues from this thread are ordered after this call
            with contextlib.suppress(RuntimeError):  # the loop is closed
                driver.loop.call_soon_threadsafe(self._install_tasks)

    def _describe_context(self) -> CarriedContext:
        """Describe what child processes reproduce of the node's middleware."""
        return context_for_children(self._middleware)

    def _describe_program(self) -> Program:
        return Program.current(self._handlers.values(), self, self._payload_max_bytes)

    def _probe_program(self) -> str | None:
        return probe(self._describe_program())

    def _install_tasks(self) -> None:
        with self._tasks_lock:
            latest, self._uninstalled = self._uninstalled, None
        if latest is None:
            return
        handlers, specs = latest
        self._handlers.clear()
        self._handlers.update(handlers)
        if self._driver is not None:
            self._driver.define(specs)

    def _specs(self) -> list[TaskSpec]:
        """Return the task descriptions that are sent to the other members."""
        specs: list[TaskSpec] = []
        for own in map(definition_of, self._active(self._tasks).values()):
            spec = replace(own.spec, function=own.code.function, definition=own.code.text)
            specs += under_all_names(spec, own.options.renamed_from)
        return [with_cluster_limit(spec, self.settings.max_running) for spec in specs]

    def task(self, fields: Mapping[str, object]) -> Draft:
        """Create a `Draft`: a job that is described by a dict and has not been enqueued yet.

        This method does not define a task; use the decorator `zhero.task` for that.

        Args:
            fields: The task's `name` and, optionally, `params`, `run_at` and the other fields that `Draft` lists.

        Returns:
            A draft that can be enqueued, run inline or cancelled.

        Raises:
            TaskNotFound: This node has no task with that name.
            ParamsInvalid: A field is unknown or invalid, or the arguments do not match the task.
        """
        return Draft(self, fields)

    @property
    def tasks(self) -> dict[str, Task]:
        """A new dict of this node's tasks, by name."""
        return dict(self._tasks)

    def action[F: Callable[..., Any]](self, function: F) -> F:
        """Register a function so that jobs of the built-in task `runAction` can call the function by its name.

        As for a task, a plain function runs in a thread, and a coroutine runs on the node's event loop.

        Example:
            ```python
            @node.action
            async def clear_cache(region: str) -> None: ...

            await node.enqueue("runAction", {"action": "clear_cache", "region": "eu"})
            ```

        Returns:
            The function, unchanged.
        """
        self._actions[function.__name__] = task(name=function.__name__)(function)
        return function

    def log(self, message: str, severity: str = "info") -> None:
        """Write a message to the `zhero` logger. Sensitive arguments of the current job are redacted.

        Args:
            message: The text to log.
            severity: "debug", "info", "notice", "warning" or "error". A colour name, such as "green", logs at level
                INFO.

        Raises:
            ParamsInvalid: `severity` is unknown.
        """
        if severity not in SEVERITIES and severity not in COLOURS:
            known = ", ".join([*SEVERITIES, *COLOURS])
            raise ParamsInvalid(f"log: unknown severity or colour {severity!r}; expected one of {known}")
        level, text = SEVERITIES.get(severity, logging.INFO), redact_current(str(message))
        LOG.log_task_message(level, text, severity)
        if (notes := current_notes()) is not None:
            notes.add_line(logging.getLevelName(level), text)

    # --- starting and stopping ----------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """The node's state: "new", "starting", "running", "draining", "closing", "closed" or "forked".

        "forked" means that this process is a forked child, and the node runs in its parent.
        """
        return (self._substitute() or self)._lifecycle.state.value

    @property
    def is_member(self) -> bool:
        """Whether the node is a member of the cluster now. `nodes_per_host` or a disk fault can make it a client."""
        return self.state in ("running", "draining") and (self._substitute() or self)._driver is not None

    @property
    def is_on_loop(self) -> bool:
        """Whether the calling code runs on the node's event loop, and therefore must not block to wait for the node."""
        return self._driver is not None and self._driver.is_on_loop

    @property
    def failure(self) -> str | None:
        """The reason why the node stopped on its own, or None if it has not failed."""
        return self._lifecycle.failure

    async def __aenter__(self) -> Self:
        # called here, so that its exception aborts the import and not a background asyncio task
        refuse_while_imported()
        self._entered_on = asyncio.get_running_loop()
        if self._substitute() is None:
            note_starting_line(self)
            await self._lifecycle.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _open(self, stack: AsyncExitStack) -> Driver | Standby:
        LOG.disabled = False  # `logging.config` disables existing loggers, but failures must always be logged
        self.settings = config = self.settings.for_current_process()
        self.name = self._lifecycle.name = config.name
        self._host.prepare_graceful_stop()
        if self._host.is_server:
            refuse_vanishing_disk(config)
        refuse_greenlets()
        watch_forks()
        self._own_channel.renew_ids()
        stack.callback(self._unregister)
        if config.nodes_per_host is None and not self._host.is_server:
            return await self._open_member(stack)
        with self._tasks_lock:
            self._standby = standby = Standby(
                config, self._own_channel, self._open_member, waits_for_disk=self._host.is_server
            )
            standby.channel.tasks = self._by_any_name
        if (driver := await standby.open(stack)) is not None:
            return driver
        self._register()
        await replace_earlier_nodes(self, is_open=False)
        return standby

    async def _open_member(self, stack: AsyncExitStack) -> Driver:
        try:
            return await self._open_on_free_port(stack)
        except BaseException:
            self._driver = self._own_channel.driver = None  # A client continues as a client.
            raise

    async def _open_on_free_port(self, stack: AsyncExitStack) -> Driver:
        config = self.settings
        if not (split_endpoint(config.advertise)[1] and is_server_worker()):
            return await self._open_parts(stack)
        # Only the first start waits. A request that starts the node again must not block.
        self._port_wait_until_s = self._port_wait_until_s or time.monotonic() + REQUESTS_DRAIN_S + config.drain_timeout
        return await open_when_port_is_free(
            self._open_parts,
            stack,
            config.bind,
            until_s=self._port_wait_until_s,
            is_stopping=lambda: self._lifecycle.is_stop_requested,
        )

    async def _open_parts(self, stack: AsyncExitStack) -> Driver:
        """Open the storage and the driver, and join the cluster. `stack` closes the parts in the reverse order."""
        config = self.settings
        cluster = config.as_cluster()
        await replace_earlier_nodes(self, is_open=False)
        self._storage = storage = NodeStorage(config)
        await storage.open(stack)
        setup = self._driver_setup(cluster, storage.location)
        driver = Driver(setup, self._handlers, LOG)
        await driver.open(stack)
        self._prepare_driver(driver)
        storage.prepare(driver)
        with self._tasks_lock:
            self._driver = driver
            driver.start(self._specs())
            self._own_channel.driver = driver  # Until now, the other threads of a client must use another member.
        self._register()
        storage.start_adoption(stack, driver, setup)
        await storage.start_inbox(stack, driver, lambda: self.state not in ("starting", "running"), self._specs)
        await replace_earlier_nodes(self, is_open=True)
        reloader_watch = asyncio.create_task(self._stop_if_reloader())
        stack.callback(lambda: reloader_watch.get_loop().is_closed() or reloader_watch.cancel())
        return driver

    def _driver_setup(self, cluster: Cluster, location: JournalLocation | None) -> DriverSetup:
        config = self.settings
        history = HistoryConfig(config.data_dir, config.history, config.history_bytes)
        return DriverSetup(
            network_config=NetworkConfig(
                config.name, cluster, config.bind, config.advertise, __version__, config.port_count
            ),
            pools=slot_pools(config.queues, config.workers),
            limits=config.limits,
            profile=PROFILES[config.profile],
            stuck_after_ms=round(config.stuck_after * 1000),
            node=self,
            validate_client_call=lambda call: validate_client_call(call, self._by_any_name),
            on_event=self._handle_event,
            on_failure=self._lifecycle.on_heartbeat_failure,
            has_job_listeners=lambda: bool(self._events),
            open_journal=None
            if location is None
            else partial(open_journal_in, location.folder, cluster, config.durability),
            journal_location=location,
            zone=config.zone or "",
            durable_disk=config.durable_disk,
            clock=self._clock(),
            open_history=partial(
                HistoryService,
                history if config.history else HistoryConfig(),
                lambda given: convert_for_caller(given, self._by_any_name),
                lambda query: match_for_caller(query, self._by_any_name),
            ),
        )

    async def _stop_if_reloader(self) -> None:
        """Stop the node if this process turns out to be the auto-reloader of a development server."""
        # With Flask's `app.run(debug=True)`, this process only watches files, and a child process serves the requests.
        if await wait_for_reloader():
            LOG.info(
                "· node stopping node=%s: this process is now a reloader that only watches files, and its child "
                "process serves requests",
                self.name,
            )
            self._lifecycle.stop_within(self.settings.drain_timeout, is_setting=True)

    def _prepare_driver(self, driver: Driver) -> None:
        """Change the driver before it can start a job. Subclasses override this method."""

    def _clock(self) -> Clock:
        return Clock()

    def _register(self) -> None:
        for other in list(running_nodes):
            # These nodes run in the parent process.
            if other is parent_node() or (isinstance(other, Node) and other._lifecycle.is_forked):
                running_nodes.remove(other)
        if self not in running_nodes:
            running_nodes.append(self)

    def _unregister(self) -> None:
        if self in running_nodes:
            running_nodes.remove(self)
        for events in self._events:
            events.end()

    async def aclose(self, drain_timeout: Duration | None = None) -> int:
        """Shut the node down gracefully: take no new jobs, and let running jobs finish. Safe to call from any loop.

        Inside a job of this node, this method returns immediately. "Stopping" in `docs/production/web-servers.md`
        describes what happens to running and waiting jobs.

        Args:
            drain_timeout: How long running jobs may take to finish. Defaults to the node's setting.

        Returns:
            The number of accepted jobs that are lost, because they are stored neither on another node nor in a journal.

        Raises:
            ConfigError: `drain_timeout` is not a duration. The node keeps running.
        """
        if (substitute := self._substitute()) is not None:
            await substitute._drain_for(self)
            return 0
        ended = self._lifecycle.stop_within(self._drain_timeout_s(drain_timeout), is_setting=drain_timeout is None)
        return 0 if ended is None or self._is_in_job() else await self._lifecycle.wait_closed()

    async def _drain_for(self, node: Node) -> None:
        """In a test node, end the use of the event loop of `node`, which the application is closing."""

    def _drain_timeout_s(self, timeout: Duration | None = None) -> float:
        if timeout is not None:
            try:
                return parse_drain_timeout(timeout)
            except ConfigError as error:
                raise ConfigError(f"{error}; the node keeps running") from None
        is_shortened = self.settings.origins["drain_timeout"] == DEVELOPMENT_ORIGIN
        # An at-most-once job would be lost, because it cannot continue after the restart.
        if is_shortened and self._driver is not None and (task := self._driver.running_at_most_once_task()):
            LOG.log_task_message(
                logging.INFO, f"· waiting up to {DRAIN_S:g} s for an at-most-once job to finish task={task}"
            )
            self._driver.after_at_most_once_jobs(lambda: self._lifecycle.stop_within(self.settings.drain_timeout))
            return DRAIN_S
        return self.settings.drain_timeout

    def _has_drain_limit(self) -> bool:
        return self.settings.origins["drain_timeout"] != "default"

    def _will_restart(self) -> bool:
        return self._host.will_restart(self.settings)

    def _is_in_job(self) -> bool:
        return self._driver is not None and self._driver.is_in_job

    async def wait_stopped(self) -> None:
        """Wait until the node has stopped, for any reason. Safe to call from any event loop.

        Raises:
            NotRunning: The node has not been started in this process.
        """
        if self.state in ("new", "forked"):
            raise self._lifecycle.state_error()
        await self._lifecycle.wait_closed()

    def start(self) -> None:
        """Start the node from synchronous code, in a background thread with its own event loop.

        This method does nothing if the node is already running. The node stops automatically when the program exits.

        Raises:
            NodeError: The node could not start, for example with `BindFailed` or `RuntimeDirInvalid`. You can call
                `start` again.
            NotRunning: The node has been stopped.
        """
        refuse_while_imported()
        # In a child process, this object sends its calls to the parent's node instead.
        if self._substitute() is None and not is_importing_tasks():
            note_starting_line(self)
            self._lifecycle.start()

    def stop(self, drain_timeout: Duration | None = None) -> int:
        """Shut the node down gracefully, and block until it has stopped. This is `aclose` for synchronous code.

        Safe to call from any thread. On the node's event loop, or inside one of its jobs, this method returns
        immediately. "Stopping" in `docs/production/web-servers.md` describes what happens to running and waiting jobs.

        Args:
            drain_timeout: How long running jobs may take to finish. Defaults to the node's setting.

        Returns:
            The number of accepted jobs that are lost, because they are stored neither on another node nor in a journal.

        Raises:
            ConfigError: `drain_timeout` is not a duration. The node keeps running.
        """
        if self._substitute() is not None:
            return 0
        limit_s = self._drain_timeout_s(drain_timeout)
        if self._is_in_job():
            self._lifecycle.stop_within(limit_s, is_setting=drain_timeout is None)
            return 0
        return self._lifecycle.stop(limit_s, is_setting=drain_timeout is None)

    def _on_fork(self) -> None:
        """In a forked child process, close the sockets and file locks that were inherited from the parent's node."""
        # Otherwise the child would keep the parent's ports and data directory in use after the parent has exited.
        if self._driver is not None:
            self._driver.close_in_child()
        self._storage.close_in_child()
        if self._standby is not None:
            self._standby.close_in_child()

    # --- members and events ---------------------------------------------------------------------------------------

    def members(self) -> list[MemberView]:
        """Return this node's current view of the cluster's members. One that has died or left is not listed.

        Called from another thread, this method blocks until the node's event loop can reply. A node that is a
        client (see `nodes_per_host`) blocks until a member has replied; prefer `await node.status()` there.

        Raises:
            NotRunning: The node is not running.
            NotReached: The node is a client, and no member replies.
            TimeoutError: The call came from another thread, and the node's event loop is blocked.
        """
        if self._is_standing_by:
            answer = self._channel.ask_soon(GetStatus()).result()
            if not isinstance(answer, ClusterStatus):
                raise error_for(answer)
            return [to_member_view(status) for status in answer.members]
        driver = self._running()
        if driver.is_on_loop:
            return self._member_views(driver)
        found: concurrent.futures.Future[list[MemberView]] = concurrent.futures.Future()

        def read_members() -> None:
            try:
                found.set_result(self._member_views(driver))
            except BaseException as error:
                found.set_exception(error)

        try:
            driver.loop.call_soon_threadsafe(read_members)
        except RuntimeError:  # the loop is closed
            raise NotRunning(f"node {self.name} is not running") from None
        return found.result(MEMBERS_TIMEOUT_S)

    def _member_views(self, driver: Driver) -> list[MemberView]:
        return [to_member_view(status, driver.incarnation) for status in driver.members()]

    @property
    def owner(self) -> MemberView | None:
        """The cluster's elected leader, which manages the delayed queue, as far as this node knows.

        The value is None before this node has joined the cluster, and for a short time after the owner has died.
        Reading this property raises the same errors as `members`.
        """
        return next((member for member in self.members() if member.owner), None)

    @property
    def is_owner(self) -> bool:
        """True if this node is the cluster's `owner`. Raises the same errors as `members`."""
        owner = None if self._is_standing_by else self.owner
        return owner is not None and owner.is_me

    def events(self, buffer: int = BUFFER_MAX_COUNT) -> Events:
        """Subscribe to future events about members, this node, and the jobs and tasks that this node manages.

        A node that is a client (see `nodes_per_host`) has no events until it becomes a member.

        Example:
            ```python
            async for event in node.events():
                print(event)
            ```

        Args:
            buffer: The maximum number of unread events. Beyond it, the oldest events are dropped, and an
                `EventsDropped` event reports how many.

        Returns:
            An async iterator of events, which ends when the node stops.

        Raises:
            NotRunning: The node is not running.
        """
        loop = self._lifecycle.loop if self._is_standing_by else self._running().loop
        assert loop is not None
        events = EventStream(buffer)
        if running_loop() is loop:
            self._subscribe(events)
        else:
            loop.call_soon_threadsafe(self._subscribe, events)
        return events

    def _subscribe(self, events: EventStream) -> None:
        if self not in running_nodes:
            events.end()
            return
        self._events.add(events)
        if self._driver is not None:
            self._driver.update_listening()

    def _handle_event(self, engine_event: EngineEvent) -> None:
        """Publish an event of the engine and react to it. This method runs on the node's event loop."""
        if self._events and (event := to_public_event(engine_event)) is not None:
            for events in self._events:
                events.push(event)
        if isinstance(engine_event, IdentityTaken):
            self._lifecycle.fail("another process has taken the node's identity (its node id)")
        elif isinstance(engine_event, PeerOutdated) and engine_event.is_fatal:
            self._lifecycle.fail(f"node {engine_event.member.name} runs {why_refused(engine_event.member.version)}")
        elif isinstance(engine_event, PeerJoined):
            self._storage.handle_arrival(engine_event.member)
        elif isinstance(engine_event, PeerDied | PeerLeft):
            self._storage.handle_departure(engine_event)
        elif isinstance(engine_event, JobMerged):
            self._handle_unreported_call(engine_event.task, partial(decode_dict, engine_event.dropped), "")
        elif isinstance(engine_event, JobFinished) and (failure := engine_event.failure) is not None:
            error = f"Poisoned: {failure.message}" if failure.kind == "Poisoned" else ""
            if error or failure.kind == "Superseded":
                self._handle_unreported_call(engine_event.task, partial(decode_dict, engine_event.params), error)

    def _handle_unreported_call(self, task: str, params: Callable[[], dict[str, Any] | None], error: str) -> None:
        """Let an integration record the end of a call that no run reports. Without `error`, a duplicate replaced it."""

    # --- sending calls ------------------------------------------------------------------------------------------------

    @property
    def _channel(self) -> Channel:
        if substitutes and (substitute := self._substitute()) is not None:
            return substitute._channel
        if self._driver is None and (parent := parent_node()) is not None:
            return channel_of(parent)
        return self._own_channel

    def _create_channel(self) -> NodeChannel:
        return NodeChannel(self._lifecycle)

    def _find_task(self, name: str) -> Task | None:
        return self._by_any_name.get(name)

    def _task_names(self) -> list[str]:
        return [*self._tasks]

    @property
    def _is_standing_by(self) -> bool:
        return (self._substitute() or self)._own_channel.is_client

    def _running(self) -> Driver:
        return (self._substitute() or self)._own_channel.running()

    def _erasures(self) -> Erasures:
        return Erasures() if (driver := self._driver) is None else driver.erasures

    def _step_settings(self) -> StepSettings:
        driver = self._driver
        return StepSettings(has_old_member=driver is not None and driver.lacks(Feature.STEP_RECORDS))

    def _substitute(self) -> Node | None:
        """Return the test node that works in place of this node, which then neither starts nor stops."""
        return substitutes[-1](self) if substitutes else None


def declare_server(node: Node, *, has_lifespan: bool = False) -> None:
    """State that the node's program is a server, which starts again. Its stop then does not wait for ready jobs."""
    host = node._host
    host.is_server, host.has_lifespan = True, has_lifespan


def update_outbox_tasks() -> None:
    """Give each node the tasks of this process's outboxes, after the outboxes or the tasks of a node have changed."""
    for node in _real_nodes():
        with node._tasks_lock:
            if node._outbox_tasks_beside(node._listed_tasks) != node._relayed_tasks:
                node._replace_tasks(node._listed_tasks)


def _real_nodes() -> list[Node]:
    nodes = [node for node in unstopped_nodes() if isinstance(node, Node)]
    return [node for node in nodes if not (node._is_test_node or node._lifecycle.is_forked)]


def _with_failure_tasks(tasks: Iterable[Task]) -> list[Task]:
    """Return `tasks` and their `on_failure` tasks, so that a handler runs even if the application does not list it."""
    found = list(tasks)
    for owner in found:  # The loop also visits the tasks that it appends.
        handler: Task | None = definition_of(owner).options.on_failure
        if handler is not None and all(other.name != handler.name for other in found):
            found.append(handler)
    return found


def parse_drain_timeout(timeout: object) -> float:
    """Convert the argument `drain_timeout` of a call that stops a node to seconds, or raise `ConfigError`."""
    seconds = parse_duration(timeout)
    if seconds is None or math.isnan(seconds):
        raise ConfigError(f"drain_timeout = {timeout!r}: must be a number of seconds, a timedelta, or {DURATION_TEXT}")
    max_s: float = SETTINGS["drain_timeout"].kind.schema["maximum"]
    return min(max(0.0, seconds), max_s)


@task(name="runAction", description="call a function that was registered with @node.action")
def run_action(api: Node, action: str, **params: Any) -> Any:
    """Run a function that was registered with `@node.action`. If the function raises, the job fails."""
    found = api._actions.get(action)
    if found is None:
        raise TaskNotFound(f"no action named {action!r} on this node: register it with @node.action")
    definition = definition_of(found)
    # The executor runs this plain function in a thread, and awaits the coroutine of an async action on the loop.
    return definition.call(definition.dump(params), api)


@task(name=WORKFLOW_TASK, description="wait for the steps of a workflow")
async def run_flow(flow: str) -> None:
    """Postpone the current job by an hour. This task is a placeholder whose job represents a whole workflow.

    Normally this function never runs, because the cluster itself marks the job as finished after the workflow's last
    step.
    """
    raise Snooze(run_in=3600)


@task(
    name=SCHEDULE_TASK,
    description="enqueue the due job of a dynamic schedule",
    announce=False,
    result_ttl=0,
    retries=10**9,  # an error must not end the schedule
)
async def run_plan(api: Node, order: dict[str, Any]) -> None:
    """Enqueue the job for one run of a schedule that was created with `node.plan`."""
    await run_schedule_job(api, RUNNING.get().run)
