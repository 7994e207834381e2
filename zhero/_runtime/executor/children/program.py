"""Describe the node's program, and load it in the fork server or a child process."""

import os
import sys
from collections.abc import Callable, Iterable
from dataclasses import astuple
from importlib import import_module
from typing import Any, NamedTuple, cast

from msgpack import packb, unpackb

from zhero._system.errors import ConfigError

from .. import main_module
from ..handlers import Handler, TaskSource
from . import django_setup, hooks
from .carried import CarriedContext
from .frameworks import Framework, FrameworkModule, framework_of
from .imports import find_function, import_source
from .logs import LogLevels, current_levels


class Program(NamedTuple):
    """Everything that another interpreter needs to load the node's program.

    Attributes:
        path: `sys.path`.
        python_path: The environment variable `PYTHONPATH`.
        arguments: `sys.argv`.
        main_name: The name of the main module, if the program was started with `python -m`.
        tasks: The tasks that run in child processes.
        hooks: The functions that are registered with `on_child_start`.
    """

    path: list[str]
    python_path: str | None
    arguments: list[str]
    main_name: str | None
    node_name: str
    payload_max_bytes: int
    frameworks: list[Framework]
    tasks: list[TaskSource]
    hooks: list[TaskSource]
    log_levels: LogLevels
    context: CarriedContext

    @classmethod
    def current(cls, handlers: Iterable[Handler], node: object, payload_max_bytes: int) -> Program:
        describe_context: Callable[[], CarriedContext] | None = getattr(node, "_describe_context", None)
        frameworks = [django_setup.describe(), framework_of(node)]
        return cls(
            [*map(str, sys.path)],
            os.environ.get("PYTHONPATH"),
            [*map(str, sys.argv)],
            main_module.main_module_name(),
            getattr(node, "name", ""),
            payload_max_bytes,
            [framework for framework in frameworks if framework is not None],
            [handler.source for handler in handlers if handler.source is not None],
            [*hooks.registered],
            current_levels(),
            CarriedContext([]) if describe_context is None else describe_context(),
        )

    @property
    def is_prefork(self) -> bool:
        """See `Framework.is_prefork`."""
        return any(framework.is_prefork for framework in self.frameworks)

    def pack(self) -> bytes:
        """Encode the description. Paths and arguments may contain undecodable bytes."""
        return packb(self, default=astuple, unicode_errors="surrogateescape")

    @classmethod
    def unpack(cls, data: bytes) -> Program:
        plain: Any = cls(*unpackb(data, unicode_errors="surrogateescape"))
        return cls(*plain)._replace(
            frameworks=[Framework(*fields) for fields in plain.frameworks],
            tasks=[TaskSource(*fields) for fields in plain.tasks],
            hooks=[TaskSource(*fields) for fields in plain.hooks],
            log_levels=LogLevels(*plain.log_levels),
            context=CarriedContext([TaskSource(*fields) for fields in plain.context[0]], plain.context[1]),
        )


class Loader:
    """The component that loads the program in this process. A forked child continues with the fork server's loader.

    Args:
        is_inherited: Whether this process is a fork of the node, which has already set up the frameworks.

    Attributes:
        frameworks: The frameworks that have been set up.
    """

    def __init__(self, program: Program, *, is_inherited: bool = False) -> None:
        self.frameworks = [_module_of(framework) for framework in program.frameworks if is_inherited]
        self._pending_frameworks = [] if is_inherited else list(program.frameworks)
        self._node_hooks: list[Callable[[], object]] | None = None
        self._finished_hooks: set[Callable[[], object]] = set()
        sys.path[:] = program.path
        sys.argv[:] = program.arguments
        # The node overrode PYTHONPATH so that this interpreter finds zhero. A job's subprocesses must see the original.
        os.environ.pop("PYTHONPATH", None)
        if program.python_path is not None:
            os.environ["PYTHONPATH"] = program.python_path

    def preload(self, program: Program) -> None:
        """In the fork server, import everything that the children need.

        Raises:
            BaseException: Any error from the application's code.
        """
        self.set_up_frameworks()
        for source in (*program.hooks, *program.tasks):
            if source.path is not None:  # otherwise each child reports that it cannot import the task
                import_source(source, program.main_name)
                if source.finder:  # it may import more modules
                    find_function(source, program.main_name)

    def before_fork(self) -> None:
        """Prepare the frameworks for forks. Django comes last, because another one may use its connections."""
        for framework in reversed(self.frameworks):
            framework.before_fork()

    def before_each_fork(self) -> None:
        for framework in self.frameworks:
            if hook := getattr(framework, "before_each_fork", None):
                hook()

    def set_up_frameworks(self) -> None:
        """Set up the frameworks, unless that has been done. Raise `ConfigError`, because no job may run without one."""
        while self._pending_frameworks:
            framework = self._pending_frameworks[0]
            module = _module_of(framework)
            try:
                with main_module.importing_tasks():
                    module.set_up(*framework.arguments)
            except (Exception, SystemExit) as error:
                raise ConfigError(f"cannot set up {framework.name} in child processes: {error!r}") from error
            self.frameworks.append(module)
            del self._pending_frameworks[0]

    @property
    def has_run_hooks(self) -> bool:
        """Whether `run_hooks` has nothing to do."""
        finished = self._finished_hooks
        return self._node_hooks is not None and finished.issuperset((*self._node_hooks, *hooks.registered.values()))

    def run_hooks(self, program: Program) -> None:
        """Call each `on_child_start` function that has not yet succeeded in this process.

        Raises:
            BaseException: Any error from the application's code.
        """
        if self._node_hooks is None:
            self._node_hooks = [_find_hook(source, program) for source in program.hooks]
        # The imports of this process can register more hooks than the node knows of.
        for function in (*self._node_hooks, *hooks.registered.values()):
            if function not in self._finished_hooks:
                function()
                self._finished_hooks.add(function)


def _module_of(framework: Framework) -> FrameworkModule:
    return cast("FrameworkModule", import_module(framework.module))


def _find_hook(source: TaskSource, program: Program) -> Callable[[], object]:
    function: Callable[[], object] | None = getattr(import_source(source, program.main_name), source.attribute, None)
    if function is None:
        raise ConfigError(
            f"on_child_start: a child process cannot find {source.attribute} in {source.module}; define the function "
            'at the top level of its module, outside `if __name__ == "__main__":`'
        )
    return function
