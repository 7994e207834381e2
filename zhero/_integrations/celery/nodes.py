"""The node that runs the tasks and the schedule of a Celery application."""

import asyncio
import atexit
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial, reduce
from importlib import import_module
from typing import Any, Self

from zhero._api.node.node import Node
from zhero._api.tasks.task import Task
from zhero._system.errors import ConfigError, ZheroError
from zhero._system.os import forks
from zhero._system.units import Duration

from . import application, connection, relay, revocation, startup_checks
from . import transport as transport  # Imported now, because a deploy may replace the file before the first message.
from .contract import app_state, celery, signals
from .definitions import define
from .forwarding import forward
from .moving import has_moved_queues, has_zhero_broker
from .options import executor_of
from .processes import (
    CHILD_SIGNALS,
    INIT_SIGNALS,
    LOG_SIGNALS,
    Worker,
    complete_logging,
    hostname_of,
    module_of,
    process_of,
    send,
    set_up,
    set_up_logging,
    with_receivers,
)
from .running import report_unfinished
from .schedules import define_schedules, runs_schedule

INIT_WAIT_S = 10.0
"""How long `start` waits for `worker_init` in the fork server, and the first task for `worker_ready`.

A web server kills a worker that starts too slowly.
"""

_log = logging.getLogger("zhero")


def node(app: Any, tasks: Any = None, **settings: Any) -> CeleryNode:
    """Return a node that runs the tasks and the `beat_schedule` of a Celery application.

    Example:
        ```python
        app = Celery("shop", broker="zhero://")
        node = zhero.celery.node(app, queues={"celery": 4})
        node.start()
        ```

    Args:
        app: The application, or its import path, such as "shop.celery:app". Child processes import the module in that
            path, or else the module that creates the application, and then adopt the settings that it has in this
            process. If a factory may have configured it, they also repeat the import, or the call of `create_app` or
            `make_app`, during which this function was called.
        tasks: zhero's own tasks that the node also runs, as for `zhero.Node`.
        **settings: The other arguments of `zhero.Node`. `workers` defaults to Celery's `worker_concurrency`.

    Raises:
        ConfigError: `app` is not a Celery application, or a setting is invalid.
    """
    return CeleryNode(app, tasks, **settings)


class CeleryNode(Node):
    """A `zhero.Node` for a Celery application. `zhero.celery.node` creates it.

    The node reads the application's tasks when it starts. It always runs in its own thread, also in `async with`,
    because `delay` blocks its caller until the node has accepted the job.
    """

    def __init__(self, app: Any, tasks: Any = None, **settings: Any) -> None:
        self._app_location: tuple[str, str] | None = None
        if isinstance(app, str):
            app, self._app_location = _import_app(app)
        if not isinstance(app, celery.Celery):
            raise ConfigError(f"expected a Celery application or its path, such as 'shop.celery:app', not {app!r}")
        self._app: Any = getattr(app, "_get_current_object", lambda: app)()  # `celery.current_app` is a proxy.
        self._celery_tasks: list[Task] = []
        self._other_tasks: list[Any] = []
        self._has_celery_logging = False
        self._ready_pid = 0
        self._signal_lock = threading.RLock()
        self._is_stopping = False
        self._is_ready = threading.Event()
        self._creator = application.find_creator()
        self._description: application.Description | None = None
        self._has_init_receivers = self._keeps_children = False
        self._signal_thread = ThreadPoolExecutor(1, "zhero-celery-signals")
        self.describe_framework = self._describe_framework  # The pool compares it by identity.
        if application.of_node is not None:
            application.apps_of_nodes.append(self._app)
        super().__init__(tasks, **settings)

    def set_tasks(self, tasks: Iterable[Any]) -> None:
        """Replace the node's own tasks. Those of the Celery application remain."""
        other = [item for item in tasks if all(item is not own for own in self._celery_tasks)]
        super().set_tasks([*other, *self._celery_tasks])
        self._other_tasks = other

    def use_celery_logging(self, level: int = logging.INFO) -> None:
        """Configure the logging of this process and its children as `celery worker` does. Call this before `start`."""
        process_of(self._app).import_tasks()  # The task modules may connect to the logging signals.
        set_up_logging(self._app, level)
        self._has_celery_logging = True

    def _become_worker(self, log_level: int | None) -> bool:
        """Begin as `celery worker` does, in a process that exists only to run this node.

        Args:
            log_level: The level that the command line gives, if any.

        Returns:
            Whether the fork server must be forked from this process, to inherit the effects of signal receivers.
        """
        process = process_of(self._app)
        process.import_tasks()
        has_receivers = bool(with_receivers(INIT_SIGNALS + LOG_SIGNALS))
        needs_fork = has_receivers and forks.CAN_FORK and self._uses("process") and not self._has_own_children
        if needs_fork:
            self._adopt_concurrency()
            process.initialize(self._worker, partial(complete_logging, self._app, log_level))
            self._has_init_receivers = True
            process.node_signals = self._describe().node_signals
        else:
            complete_logging(self._app, log_level)
        self._has_celery_logging = True
        return needs_fork

    def start(self) -> None:
        """Import the application's tasks, start the node in a background thread, and send `worker_ready`.

        Raises:
            ConfigError, TaskInvalid: The application cannot run on zhero. The message says what to change.
            ZheroError: Any error that `zhero.Node.start` raises.
        """
        with self._signal_lock:
            if self.state == "new" and not self._celery_tasks and application.of_node is None:
                self._load()
            connection.started_nodes.add(self)
            super().start()
            if self.state != "running" or self._ready_pid:  # A child process that imports the program starts no node.
                return
            if not self._celery_tasks:  # A job in a child process has started this node.
                self._load()
            self._ready_pid = os.getpid()
        self._log_warnings()
        atexit.register(self._send_shutdown)
        if self._has_init_receivers and self._uses("thread"):
            # Not in the caller's thread, because Celery closes the Django connections of the thread.
            worker = replace(self._worker, pool_cls="threads")
            wait([self._signal_thread.submit(process_of(self._app).initialize, worker)])
        if self._has_init_receivers and self._driver is not None and self._uses("process"):
            initialized = asyncio.run_coroutine_threadsafe(self._driver.start_fork_server(), self._driver.loop)
            if not wait([initialized], INIT_WAIT_S).done:
                initialized.add_done_callback(lambda _: threading.Thread(target=self._send_ready).start())
                return
        self._send_ready()

    async def __aenter__(self) -> Self:
        await asyncio.to_thread(self.start)
        return self

    def stop(self, drain_timeout: Duration | None = None) -> int:
        """Shut the node down as `zhero.Node.stop` does, and send `worker_shutdown`."""
        lost = super().stop(drain_timeout)
        self._send_shutdown()
        return lost

    async def aclose(self, drain_timeout: Duration | None = None) -> int:
        """Shut the node down as `zhero.Node.aclose` does, and send `worker_shutdown`."""
        lost = await super().aclose(drain_timeout)
        await asyncio.to_thread(self._send_shutdown)
        return lost

    @property
    def _worker(self) -> Worker:
        concurrency = sum(self.settings.queues.values()) or self.settings.workers
        return Worker(self._app, hostname_of(self.name), concurrency)

    def _adopt_concurrency(self) -> None:
        concurrency = self._app.conf.worker_concurrency
        if concurrency and self.settings.origins["workers"] == "default" and not self.settings.queues:
            self.settings = replace(self.settings, workers=int(concurrency))

    def _uses(self, executor: str) -> bool:
        """Return whether this node runs any of the application's tasks with the executor."""
        return bool(self.settings.workers) and any(executor_of(task) == executor for task in self._app.tasks.values())

    @property
    def _has_own_children(self) -> bool:
        """Whether any of zhero's own tasks runs in a child. Those need a fork server that forks only safely."""
        return any(handler.source and name not in self._app.tasks for name, handler in self._handlers.items())

    def _describe(self) -> application.Description:
        process, concurrency = process_of(self._app), self._worker.concurrency
        process.worker = replace(process.worker, concurrency=concurrency)
        node_signals = with_receivers(relay.SIGNALS)
        self._description = application.describe(self._app, self._creator, node_signals, concurrency)
        self._has_init_receivers |= bool(with_receivers(INIT_SIGNALS))
        # A receiver of the first kind can connect those of the second.
        self._keeps_children = bool(with_receivers(INIT_SIGNALS + CHILD_SIGNALS))
        return self._description

    def _describe_framework(self) -> tuple[Any, ...] | None:
        if self._description is None:
            return None
        is_prefork = self._has_init_receivers and not self._has_own_children
        return "Celery", set_up.__module__, [self._description], is_prefork, self._keeps_children

    def _handle_unreported_call(self, task: str, params: Callable[[], dict[str, Any] | None], error: str) -> None:
        if (found := self._app.tasks.get(task)) is not None:
            report = self._signal_thread.submit(lambda: report_unfinished(found, params() or {}, error))
            report.add_done_callback(_log_backend_error)

    def _on_relay(self, data: bytes) -> Future[None]:
        if data == relay.AWAIT_READY:
            return self._signal_thread.submit(self._await_ready)
        return self._signal_thread.submit(relay.send_relayed, data, self._worker)

    @property
    def _runs_schedule(self) -> bool:
        return has_zhero_broker(self._app) and runs_schedule(self._app)

    def _load(self) -> None:
        app = self._app
        process_of(app).import_tasks()
        startup_checks.check(app)
        if app_state.default_app is None:  # Otherwise `current_app` is an empty application in other threads.
            app.set_default()
        self._adopt_concurrency()
        location = self._app_location or module_of(app) or (self._creator and (self._creator.module, ""))
        loaded_at_s = time.time()
        tasks = [define(task, location, loaded_at_s) for task in app.tasks.values()]
        self._celery_tasks = [
            *tasks,
            *(define_schedules(app) if self._runs_schedule else ()),
            revocation.revoked,
            forward,
        ]
        try:
            self.set_tasks(self._other_tasks)
            self._check_children()
        except ZheroError:
            self._celery_tasks = []
            raise

    def _check_children(self) -> None:
        """Raise `ConfigError` if child processes cannot reproduce the application."""
        is_importable = self._app_location or module_of(self._app)
        description = self._describe()
        is_certain = application.is_certain(self._app, description) and is_importable
        if is_certain or hasattr(self, "_forked_server") or not self._uses("process"):
            return
        if problem := self._probe_program():
            raise ConfigError(problem)
        self._description = description._replace(is_probed=problem is not None)

    def _log_warnings(self) -> None:
        app = self._app
        ignored = startup_checks.without_effect(
            app, runs_schedule=self._runs_schedule, has_celery_logging=self._has_celery_logging
        )
        if ignored:
            _log.warning("! these Celery settings have no effect on zhero: %s", ", ".join(ignored))
        if not startup_checks.is_tested_version():
            _log.warning("! zhero has not been tested with Celery %s: install zhero[celery]", celery.__version__)

    def _send_ready(self) -> None:
        if not self._is_stopping:
            send(signals.worker_ready, self._worker)
        self._is_ready.set()

    def _await_ready(self) -> None:
        self._is_ready.wait(INIT_WAIT_S)  # A receiver may be waiting for the result of a task.
        self._is_ready.set()

    def _drain_timeout_s(self, timeout: Duration | None = None) -> float:
        # Every graceful shutdown begins with this call, also the one at the end of the program.
        drain_s = super()._drain_timeout_s(timeout)
        if self._ready_pid == os.getpid() and not self._is_stopping:
            self._is_stopping = True
            if self._driver is not None and signals.worker_shutting_down.receivers:
                # With a time limit, because a receiver may be waiting for the result of such a job.
                self._driver.withhold_uninterruptible_jobs(drain_s)
            announce = partial(
                send, signals.worker_shutting_down, self._worker.hostname, sig="SIGTERM", how="Warm", exitcode=0
            )
            if self.is_on_loop or not signals.worker_shutting_down.receivers:
                announce()
            else:
                connection.call_blocking(lambda _: announce(), self)
        return drain_s

    def _send_shutdown(self) -> None:
        with self._signal_lock:
            if self._ready_pid == os.getpid() and self.state == "closed":
                self._ready_pid = -1
                atexit.unregister(self._send_shutdown)
                self._signal_thread.shutdown(wait=False)
                send(signals.worker_shutdown, self._worker)


def _log_backend_error(report: Future[None]) -> None:
    if (error := report.exception()) is not None:
        _log.error("! cannot store the state of a task in the result backend error=%r", error)


def _import_app(path: str) -> tuple[Any, tuple[str, str]]:
    """Import an application from "module:name" or "module.name", or find it in a module, as `celery -A` does."""
    module_name, _, name = path.partition(":")
    try:
        if not name and "." in module_name:
            parent, _, last = module_name.rpartition(".")
            if isinstance(getattr(import_module(parent), last, None), celery.Celery):
                module_name, name = parent, last
        module = import_module(module_name)
        if name:
            return reduce(getattr, name.split("."), module), (module_name, name)
        for name, value in vars(module).items():
            if issubclass(type(value), celery.Celery):
                return value, (module_name, name)
    except ZheroError:
        raise
    except Exception as error:  # Application code can raise anything.
        raise ConfigError(f"cannot load a Celery application from {path}: {type(error).__name__}: {error}") from error
    if hasattr(module, "__path__"):
        return _import_app(f"{module_name}.celery")
    raise ConfigError(f"{path} has no Celery application: pass MODULE:APP, such as shop.celery:app")


def application_on_zhero() -> Any:
    """Return the imported Celery application that sends tasks to zhero, or None if there is none."""
    apps = [app for app in list(app_state._get_active_apps()) if has_zhero_broker(app) or has_moved_queues(app)]
    # The variable CELERY_BROKER_URL also applies to the empty application that Celery creates as a fallback.
    return max(apps, key=lambda app: (app.main != "default", app is app_state.default_app), default=None)
