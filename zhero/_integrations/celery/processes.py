"""Prepare a process for running Celery's tasks, as `celery worker` and its pool do.

This module is also the framework that child processes set up.
"""

import atexit
import logging
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from importlib import import_module
from typing import Any, NoReturn, Self, cast

from zhero._runtime.executor.children.hooks import child_index

from . import application, connection, relay
from .contract import app_state, backend_by_url, serialization, signals, trace
from .extensions import create_boot_steps
from .interrupts import create_trace_info

INIT_SIGNALS = ("celeryd_init", "worker_init", "celeryd_after_setup", "worker_before_create_process")
"""The signals that Celery sends in the process from which it forks, so that the children inherit their effects."""
LOG_SIGNALS = ("setup_logging", "after_setup_logger", "after_setup_task_logger")
CHILD_SIGNALS = ("worker_process_init", "worker_process_shutdown")

_CHILD_MAIN = "__mp_main__."


@dataclass(frozen=True)
class Worker:
    """The sender of the worker signals, with the attributes that their receivers commonly read."""

    app: Any
    hostname: str
    concurrency: int
    pool_cls: str = "prefork"

    @property
    def controller(self) -> Self:
        """The worker itself. In Celery, the sender of `worker_ready` is a consumer that refers to its worker."""
        return self

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"on zhero, the sender of Celery's worker signals has no attribute {name!r}: it has only app, concurrency, "
            "controller, hostname and pool_cls"
        )


def send(signal: Any, sender: object, **values: Any) -> None:
    """Send a worker signal, and log the errors of its receivers if Celery's own report has no handler."""
    for receiver, response in signal.send(sender=sender, **values):
        if isinstance(response, Exception) and not _has_output(logging.getLogger(type(signal).__module__)):
            logging.getLogger("zhero").error("! receiver of %s failed: %r", signal.name, receiver, exc_info=response)


def _has_output(logger: logging.Logger) -> bool:
    # `hasHandlers` would count the `NullHandler` that Celery adds to its loggers.
    if not all(isinstance(handler, logging.NullHandler) for handler in logger.handlers):
        return True
    return bool(logger.propagate and logger.parent and _has_output(logger.parent))


def hostname_of(node_name: str) -> str:
    """Return the name under which a node appears in Celery's requests and replies."""
    return f"celery@{node_name}"


class Process:
    """The state of one Celery application in this process. A forked child continues with that of the fork server."""

    def __init__(self, app: Any) -> None:
        self.app = app
        self.worker = Worker(app, "", 0 if application.of_node is None else application.of_node.concurrency)
        self.accept: object = None
        self.node_signals = [] if application.of_node is None else application.of_node.node_signals
        self._lock = threading.RLock()
        self._is_initialized = False
        self._ready_pid = 0
        self._tracers: dict[str, Any] = {}

    def import_tasks(self) -> None:
        """Import the modules that the application's settings and `autodiscover_tasks` name."""
        self.app.loader.init_worker()
        self.app.finalize(auto=True)
        # A child imports the main script under another name, from which Celery derives other task names.
        for name in [name for name in self.app.tasks if name.startswith(_CHILD_MAIN)]:
            task = self.app.tasks.pop(name)
            type(task).name = f"{self.app.main or '__main__'}.{name.removeprefix(_CHILD_MAIN)}"
            self.app.tasks[task.name] = task

    def initialize(self, worker: Worker, configure_logging: Callable[[], None] = lambda: None) -> None:
        """Send the signals with which a worker starts, unless this process or its parent has done so."""
        with self._lock:
            if self._is_initialized:
                return
            self._is_initialized = True
            conf = self.app.conf
            send(signals.celeryd_init, worker.hostname, instance=worker, conf=conf, options={})
            self._preload()
            send(signals.worker_init, worker)
            configure_logging()
            send(signals.celeryd_after_setup, worker.hostname, instance=worker, conf=conf)

    def _preload(self) -> None:
        """Import what Celery would otherwise import in each child, at its first result and its first message."""
        self.app.amqp.router  # noqa: B018
        self.app.connection_for_write().get_transport_cls()
        backend_by_url(self.app.backend_cls or self.app.conf.result_backend, self.app.loader)
        import_module("celery.result")

    def prepare(self, node_name: str, *, is_child: bool) -> None:
        """Send `worker_process_init` before the first task of this process."""
        if self._ready_pid == os.getpid():
            return
        with self._lock:
            if self._ready_pid == os.getpid():
                return
            pool_cls = "prefork" if is_child else "threads"
            self.worker = replace(self.worker, hostname=hostname_of(node_name), pool_cls=pool_cls)
            self.initialize(self.worker)
            self.accept = serialization.prepare_accept_content(self.app.conf.accept_content)
            trace.setup_worker_optimizations(self.app, self.worker.hostname)
            create_boot_steps(self.app)
            self.app.loader.init_worker_process()
            if is_child:
                self._prepare_child()
            send(signals.worker_process_init, self.worker.hostname)
            if is_child and self.node_signals:
                relay.relay_signals(self.node_signals, self.worker, cast("Any", connection.hub())._relay)
            self._ready_pid = os.getpid()

    def _prepare_child(self) -> None:
        app_state._set_task_join_will_block(True)
        import_module("billiard").current_process().index = index = child_index()
        for module in ("billiard", "multiprocessing"):  # Log records take the name from the second.
            import_module(module).current_process().name = f"ForkPoolWorker-{(index or 0) + 1}"
        if level := os.environ.get("CELERY_LOG_LEVEL"):  # The node has set up Celery's logging.
            set_up_logging(self.app, int(level))
        atexit.register(send, signals.worker_process_shutdown, self.worker.hostname, pid=os.getpid(), exitcode=0)

    def tracer_of(self, task: Any) -> Any:
        """Return the function with which Celery runs a task, stores its result and continues its canvas."""
        if task.name not in self._tracers:
            self._tracers[task.name] = trace.build_tracer(
                task.name, task, self.app.loader, self.worker.hostname, Info=create_trace_info, app=self.app
            )
        return self._tracers[task.name]


_processes: dict[int, Process] = {}


def process_of(app: Any) -> Process:
    return _processes.get(id(app)) or _processes.setdefault(id(app), Process(app))


def with_receivers(names: Iterable[str]) -> list[str]:
    """Return those of the named signals to which the application has connected receivers."""

    def is_own(receiver: Any) -> bool:
        function: Any = receiver() if issubclass(type(receiver), weakref.ReferenceType) else receiver
        module = str(getattr(function, "__module__", ""))
        return function is not None and not module.startswith(("celery.", "zhero."))

    return [name for name in names if any(is_own(item[1]) for item in getattr(signals, name).receivers)]


def set_up(description: list[Any]) -> None:
    """Receive the description of the node's application. `definitions.define_in_child` imports the application."""
    application.of_node = application.Description(*description)


def before_fork() -> None:
    """In the fork server, do what Celery's main process does before it starts its pool."""
    for process in _processes.values():
        process.initialize(replace(process.worker, hostname=hostname_of(socket.gethostname())))


def before_each_fork() -> None:
    for process in _processes.values():
        send(signals.worker_before_create_process, process.worker)


around_job = nullcontext


def set_up_logging(app: Any, level: int) -> None:
    """Configure logging as `celery worker` does, including the signals `setup_logging` and `after_setup_logger`."""
    app.log.setup(level)
    for name in ("celery.app.trace", "celery.worker.strategy"):  # zhero already logs the start and the end of each job.
        logging.getLogger(name).setLevel(logging.WARNING)


def complete_logging(app: Any, level: int | None) -> None:
    """Configure logging as `celery worker` does, but keep the application's root handlers and its root level."""
    root = logging.root
    if level is None:
        level = root.level if root.handlers or root.level != logging.WARNING else logging.INFO
    if root.handlers and not any("hijack_root_logger" in name.lower() for name in app.conf.table(censored=False)):
        app.conf.worker_hijack_root_logger = False
    set_up_logging(app, level or logging.DEBUG)


def module_of(app: Any) -> tuple[str, str] | None:
    """Return the module that has created the application and its name there, or None if no module has it."""
    # `sys.modules` lists finished imports in the order of their end, so the modules that import the app come later.
    for name, module in sorted(sys.modules.copy().items(), key=lambda item: item[0] == "__main__"):
        if name.partition(".")[0] not in ("celery", "zhero", "__mp_main__"):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if value is app:
                    return name, attribute
    return None
