"""Prepare a process for running Celery's tasks, as `celery worker` and its pool do."""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
from dataclasses import dataclass
from importlib import import_module
from typing import Any

from .contract import app_state, backend_by_url, serialization, signals, trace
from .extensions import create_boot_steps
from .interrupts import create_trace_info

_CHILD_MAIN = "__mp_main__."


@dataclass(frozen=True)
class Worker:
    """The sender of the worker signals, with the attributes that their receivers commonly read."""

    app: Any
    hostname: str
    pool_cls: str = "prefork"


def hostname_of(node_name: str) -> str:
    """Return the name under which a node appears in Celery's requests and replies."""
    return f"celery@{node_name}"


class Process:
    """The state of one Celery application in this process. A forked child continues with that of the fork server."""

    def __init__(self, app: Any) -> None:
        self.app = app
        self.worker = Worker(app, "")
        self.accept: object = None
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

    def initialize(self, pool: str) -> None:
        """Send `worker_init` once. Children inherit its effects from the fork server."""
        with self._lock:
            if not self._is_initialized:
                self._is_initialized = True
                self._preload()
                signals.worker_init.send(sender=Worker(self.app, hostname_of(os.uname().nodename), pool))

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
            self.initialize("prefork" if is_child else "threads")
            self.worker = Worker(self.app, hostname_of(node_name), "prefork" if is_child else "threads")
            self.accept = serialization.prepare_accept_content(self.app.conf.accept_content)
            trace.setup_worker_optimizations(self.app, self.worker.hostname)
            create_boot_steps(self.app)
            self.app.loader.init_worker_process()
            if is_child:
                self._prepare_child()
            signals.worker_process_init.send(sender=self.worker.hostname)
            self._ready_pid = os.getpid()

    def _prepare_child(self) -> None:
        app_state._set_task_join_will_block(True)
        if level := os.environ.get("CELERY_LOG_LEVEL"):  # The node has set up Celery's logging.
            set_up_logging(self.app, int(level))
        atexit.register(signals.worker_process_shutdown.send, sender=self.worker.hostname, pid=os.getpid(), exitcode=0)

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


def set_up_logging(app: Any, level: int) -> None:
    """Configure logging as `celery worker` does, including the signals `setup_logging` and `after_setup_logger`."""
    app.log.setup(level)
    for name in ("celery.app.trace", "celery.worker.strategy"):  # zhero already logs the start and the end of each job.
        logging.getLogger(name).setLevel(logging.WARNING)


def module_of(app: Any) -> tuple[str, str] | None:
    """Return the module that has created the application and its name there, or None if no module has it."""
    # `sys.modules` lists finished imports in the order of their end, so the modules that import the app come later.
    for name, module in sorted(sys.modules.copy().items(), key=lambda item: item[0] == "__main__"):
        if name.partition(".")[0] not in ("celery", "zhero", "__mp_main__"):
            for attribute, value in list(getattr(module, "__dict__", {}).items()):
                if value is app:
                    return name, attribute
    return None
