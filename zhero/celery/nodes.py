"""The node that runs the tasks and the schedule of a Celery application."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Iterable
from dataclasses import replace
from datetime import timedelta
from functools import reduce
from importlib import import_module
from typing import Any, Self

from ..errors import ConfigError, ZheroError
from ..node import Node
from ..tasks.task import Task
from . import connection, revocation, startup_checks
from . import transport as transport  # Imported now, because a deploy may replace the file before the first message.
from .contract import app_state, celery, signals
from .definitions import define
from .forwarding import forward
from .moving import has_moved_queues, has_zhero_broker
from .processes import Worker, hostname_of, module_of, process_of, set_up_logging
from .schedules import define_schedules, runs_schedule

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
            path, or else the module that creates the application. The application needs a name at the top level of that
            module. With an application factory, as in Flask, write `celery_app = create_app().extensions["celery"]`
            there.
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

    def start(self) -> None:
        """Import the application's tasks, start the node in a background thread, and send `worker_ready`.

        Raises:
            ConfigError, TaskInvalid: The application cannot run on zhero. The message says what to change.
            ZheroError: Any error that `zhero.Node.start` raises.
        """
        with self._signal_lock:
            if self.state == "new" and not self._celery_tasks:
                self._load()
            connection.started_nodes.add(self)
            super().start()
            if self.state != "running" or self._ready_pid:  # A child process that imports the program starts no node.
                return
            self._ready_pid = os.getpid()
        self._log_warnings()
        atexit.register(self._send_shutdown)
        signals.worker_ready.send(sender=self._worker)

    async def __aenter__(self) -> Self:
        await asyncio.to_thread(self.start)
        return self

    def stop(self, drain_timeout: float | timedelta | None = None) -> int:
        """Shut the node down as `zhero.Node.stop` does, and send `worker_shutdown`."""
        lost = super().stop(drain_timeout)
        self._send_shutdown()
        return lost

    async def aclose(self, drain_timeout: float | timedelta | None = None) -> int:
        """Shut the node down as `zhero.Node.aclose` does, and send `worker_shutdown`."""
        lost = await super().aclose(drain_timeout)
        await asyncio.to_thread(self._send_shutdown)
        return lost

    @property
    def _worker(self) -> Worker:
        return Worker(self._app, hostname_of(self.name))

    @property
    def _runs_schedule(self) -> bool:
        return has_zhero_broker(self._app) and runs_schedule(self._app)

    def _load(self) -> None:
        app = self._app
        process_of(app).import_tasks()
        startup_checks.check(app)
        if app_state.default_app is None:  # Otherwise `current_app` is an empty application in other threads.
            app.set_default()
        if app.conf.worker_concurrency and self.settings.origins["workers"] == "default" and not self.settings.queues:
            self.settings = replace(self.settings, workers=int(app.conf.worker_concurrency))
        location = self._app_location or module_of(app)
        tasks = [define(task, location) for task in app.tasks.values()]
        self._celery_tasks = [
            *tasks,
            *(define_schedules(app) if self._runs_schedule else ()),
            revocation.revoked,
            forward,
        ]
        try:
            self.set_tasks(self._other_tasks)
        except ZheroError:
            self._celery_tasks = []
            raise

    def _log_warnings(self) -> None:
        app = self._app
        ignored = startup_checks.without_effect(
            app, runs_schedule=self._runs_schedule, has_celery_logging=self._has_celery_logging
        )
        if ignored:
            _log.warning("! these Celery settings have no effect on zhero: %s", ", ".join(ignored))
        if (
            app.conf.beat_schedule
            and has_zhero_broker(app)
            and not self._runs_schedule
            and "zhero_beat" not in app.conf
        ):
            _log.warning(
                "! zhero does not run beat_schedule, because the application has its own scheduler: keep `celery beat` "
                "running, and set zhero_beat = False to confirm that"
            )
        if not startup_checks.is_tested_version():
            _log.warning("! zhero has not been tested with Celery %s: install zhero[celery]", celery.__version__)

    def _send_shutdown(self) -> None:
        with self._signal_lock:
            if self._ready_pid == os.getpid() and self.state == "closed":
                self._ready_pid = -1
                atexit.unregister(self._send_shutdown)
                signals.worker_shutdown.send(sender=self._worker)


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
