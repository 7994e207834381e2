"""This process's connection to the cluster: a node if it runs tasks, otherwise a producer.

Django creates a backend for each thread and alias. All backends with the same node options share one `Process`.
"""

import os
import sys
import threading
from collections.abc import Iterator, Mapping
from importlib import import_module
from types import ModuleType
from typing import Any, cast

from zhero._api.hosting.default import producer_of
from zhero._api.hub import Hub
from zhero._api.node.node import Node, declare_server
from zhero._api.tasks.loader import load, resolve_lazy_names
from zhero._api.tasks.running_nodes import application_nodes, on_node_created, test_nodes
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._runtime.channel import channel_of, parent_node
from zhero._runtime.executor.context import is_dry_run
from zhero._runtime.executor.forks import is_child_of_job
from zhero._runtime.settings.process_kind import django_command, fixture_hint, is_reloader, is_test, is_test_runner
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import TaskDuplicate, TaskInvalid

from .contract import apps, autodiscover_modules, settings
from .definition import BackendTask
from .duplicates import redirect

SERVING_COMMANDS = ("runserver", "runserver_plus", "zhero")
"""The management commands whose process runs a node, and therefore runs tasks."""
START_HINT = 'your web server or `manage.py zhero` (which needs "zhero.django" in INSTALLED_APPS)'


migrating = threading.Event()
"""Set while a project with an outbox runs its migrations. The outbox needs no node, not even in a test runner."""


class _BackendNode(Node):
    _is_backend = True


class Process:
    """The tasks of this process, together with the node or producer that connects the process to the cluster.

    Raises:
        TypeError, ConfigError: The options are not valid for a node.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        # This node never starts. It reports invalid options now, and gives its settings to `enqueue_sync`.
        self._unstarted_node = _BackendNode(**options)
        self._producer = producer_of(self._unstarted_node, START_HINT)
        self._options = options
        self.celery_app: Any = None  # the Celery application whose tasks the node also runs
        self.runs_native_tasks = False
        self._outbox_tasks: dict[str, Task] = {}
        self._tasks: dict[str, BackendTask] = {}
        self._native: dict[str, Task] | None = None  # None until the task modules have been imported
        self._loaded_native: list[Task] = []
        self._configured: set[str] = set()
        self._warnings: set[str] = set()
        self._reset()
        on_node_created.append(self._give_up_native_tasks)

    def _reset(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._hub: Hub | None = None

    def _locked(self) -> threading.RLock:
        # A node works only in the process that opened it. Detect a fork by the process id, because uWSGI
        # forks without calling Python's fork hooks.
        if self._pid != os.getpid():
            self._reset()
        return self._lock

    @property
    def slot_count(self) -> int:
        """The number of jobs that the node runs at once."""
        return self._unstarted_node.settings.workers

    def warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            LOG.warning("! %s", message)

    # --- tasks ----------------------------------------------------------------------------------------------------

    def add(self, task: BackendTask) -> None:
        """Add or replace a task."""
        with self._locked():
            self._tasks[task.name] = task
            channel_of(self._producer).tasks[task.name] = task
            if isinstance(self._hub, Node):
                self._hub.set_tasks([*self._node_tasks(), *self._loaded_native])

    def add_outbox(self, task: Task) -> None:
        """State that an outbox belongs to the backend's cluster, so that the nodes of other clusters leave it alone."""
        if task.name not in self._outbox_tasks:
            self._outbox_tasks[task.name] = task
            self._unstarted_node.set_tasks([*self._outbox_tasks.values()])

    def native_tasks(self) -> list[Task]:
        """Return the native tasks of the installed applications, except those that another node of the program has."""
        if not self.runs_native_tasks:
            return []
        if self._native is None:
            self.discover()
            self._native = find_native_tasks()
        # The other node may have its own middleware or cluster. Two clusters would each run a periodic task.
        nodes: list[Any] = application_nodes()
        taken = {name for node in nodes if node not in test_nodes for name in node.tasks}
        return [task for name, task in self._native.items() if name not in taken and name not in self._tasks]

    def _load_native_tasks(self, node: Node, tasks: list[Task]) -> None:
        node.set_tasks([*self._node_tasks(), *tasks])
        self._loaded_native = tasks

    def _give_up_native_tasks(self) -> None:
        """Remove the tasks of a node that the application has created after the backend's node."""
        with self._locked():
            if isinstance(self._hub, Node) and self._loaded_native:
                tasks = self.native_tasks()
                if len(tasks) < len(self._loaded_native):
                    self._load_native_tasks(self._hub, tasks)

    def _node_tasks(self) -> list[Any]:
        tasks: list[Any] = [*self._tasks.values()]
        return [*tasks, redirect] if any(definition_of(task).spec.unique for task in tasks) else tasks

    def find(self, path: str) -> BackendTask | None:
        """Return the task with this current or earlier path, if its module has been imported."""
        tasks = self._tasks
        return tasks.get(path) or next((task for task in [*tasks.values()] if path in definition_of(task).names), None)

    def expect(self, paths: Mapping[str, object]) -> None:
        """Remember the task paths that appear in the Django settings, so that `discover` imports their modules."""
        self._configured.update(paths)

    def discover(self) -> None:
        """Import the `tasks` module of each Django app. Also import the module of each task listed in the settings."""
        autodiscover_modules("tasks")
        for path in sorted(self._configured - self._tasks.keys()):
            module = path.rpartition(".")[0] or path
            try:
                import_module(module)
            except ModuleNotFoundError as error:
                if not f"{module}.".startswith(f"{error.name}."):
                    raise

    # --- node and producer ----------------------------------------------------------------------------------------

    def node(self, *, renew: bool = False) -> Node:
        """Return the node of this process without starting it. With `renew`, replace a node that has been stopped."""
        hub = self._hub
        if not isinstance(hub, Node) or self._pid != os.getpid():
            self.discover()  # without the lock: another thread may be importing a module that defines a task
            for path in sorted(self._configured):
                if self.find(path) is None and not path.startswith("__main__."):
                    raise TaskInvalid(f'OPTIONS["TASKS"] has options for {path}, but the backend has no such task')
            self.native_tasks()
        with self._locked():
            hub = self._hub
            # A draining node still serves its jobs, and a stopped one means that the process is about to exit.
            if not isinstance(hub, Node) or (hub.state == "closed" and (renew or hub.failure is not None)):
                self._loaded_native = []
                hub = self._create_node()
                declare_server(hub)  # Scripts and management commands have no node.
                # This node outlives a test, and does not see its rows. Only a fixture's node runs native tasks there.
                if not is_test_runner() and (tasks := self.native_tasks()):
                    self._load_native_tasks(hub, tasks)
                self._hub = hub
            return hub

    def _create_node(self) -> Node:
        if self.celery_app is None:
            return _BackendNode(tasks=self._node_tasks(), **self._options)
        from ..celery.nodes import CeleryNode  # Imported late: Celery is optional.

        node = CeleryNode(self.celery_app, self._node_tasks(), **self._options)
        node._is_backend = True  # pyright: ignore[reportPrivateUsage]
        return node

    def hub(self) -> Hub:
        """Return the node of this process, and start it if necessary. In a short-lived process, return a producer."""
        if (parent := parent_node()) is not None:
            return cast("Hub", parent)
        if is_dry_run():  # Unlike the producer, the node is redirected to that of the check.
            return self.node()
        with self._locked():
            if self._hub is None and is_client():
                self._hub = self._producer
            if self._hub is self._producer or (self._hub is None and migrating.is_set()):
                return self._producer
        node = self.node(renew=is_test())
        if node.state in ("new", "starting"):
            if hint := fixture_hint():
                self.warn_once(f"a test has no zhero fixture, so its tasks do not see its uncommitted rows{hint}")
            node.start()
        return node

    def native_hub(self, name: str, task: Task | None) -> Hub | None:
        """Return the running node of this process, or else the producer. Return None with `native_tasks=False`."""
        if not self.runs_native_tasks:
            return None
        if is_test() and not is_test_runner():  # A program that a test has started gets a node on demand.
            return self.hub()
        # Do not start the node here: the caller may be an import, in a server that has not forked its workers yet.
        hub = self._hub
        if isinstance(hub, Node) and hub.state in ("running", "draining") and not is_test_runner():
            return hub
        if task is not None:
            channel_of(self._producer).tasks[name] = task
        return self._producer

    async def stop(self) -> None:
        """Shut this process's node down gracefully, if the process has a node."""
        if isinstance(self._hub, Node):
            await self._hub.aclose()


def find_celery_app() -> Any:
    """Return the project's Celery application if it has been imported and sends its tasks to zhero, or else None."""
    if "celery.app.base" not in sys.modules:
        return None
    from ..celery.nodes import application_on_zhero  # Imported late: Celery is optional.

    return application_on_zhero()


def import_urlconf() -> None:
    """Import the project's URL configuration, so that its views and the tasks that they use are loaded."""
    # Django itself imports the URL configuration only at the first request, but jobs can arrive earlier.
    urlconf = getattr(settings, "ROOT_URLCONF", None)
    if isinstance(urlconf, str):
        import_module(urlconf)


def is_client() -> bool:
    """Return whether this process should act as a client instead of running a node.

    That is the case for short-lived processes, such as management commands, scripts and child processes of a job.
    """
    if is_test():
        return False
    if is_child_of_job():
        return True
    command = django_command()
    if command is not None:
        return command not in SERVING_COMMANDS or is_reloader()
    return not {"django.core.wsgi", "django.core.asgi"} & sys.modules.keys()


_processes: dict[str, Process] = {}


def process_of(options: Mapping[str, Any]) -> Process:
    """Return the `Process` for these node options.

    Raises:
        TypeError, ConfigError: The options are not valid for a node.
    """
    key = repr(sorted(options.items()))
    # setdefault: two threads may create their backends at the same time.
    return _processes.get(key) or _processes.setdefault(key, Process(options))


# --- native -----------------------------------------------------------------------------------------------------------
# Find the native tasks (`@zhero.task`) in the `tasks.py` of each installed application.


def find_native_tasks() -> dict[str, Task]:
    """Return the native tasks of the imported task modules, by name. Raise `TaskInvalid` or `TaskDuplicate`."""
    found: dict[str, Task] = {}
    for module in _task_modules():
        for task in load(_without_other_objects(module)):
            first = found.setdefault(task.name, task)
            if definition_of(first).declaration is not definition_of(task).declaration:
                functions = " and ".join(definition_of(item).code.function for item in (first, task))
                raise TaskDuplicate(
                    f"{functions} are both named {task.name!r}: give one another name with @zhero.task(name=...)"
                )
    return found


def _task_modules() -> Iterator[ModuleType]:
    """Yield the `tasks` module of each application and, if that is a package, the submodules that it has imported."""
    prefixes = tuple(f"{app.name}.tasks." for app in apps.get_app_configs())
    modules = sys.modules.copy()
    return (modules[name] for name in sorted(modules) if f"{name}.".startswith(prefixes) and modules[name])


def _without_other_objects(module: ModuleType) -> ModuleType:
    """Return a copy of the module with only its tasks, because the loader's checks would evaluate lazy objects."""
    copy = ModuleType(module.__name__)
    resolve_lazy_names(module)
    for name, value in vars(module).items():
        if issubclass(value if issubclass(type(value), type) else type(value), Task):
            setattr(copy, name, value)
    return copy
