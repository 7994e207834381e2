"""The `dependency_overrides` of the FastAPI application that a job belongs to, also in a child process."""

import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import astuple, replace
from functools import lru_cache
from operator import attrgetter
from types import ModuleType
from typing import Any

from zhero._runtime.executor.handlers import TaskSource
from zhero._runtime.executor.main_module import main_module_name
from zhero._system.concurrency.loaded_modules import loaded_module
from zhero._system.errors import TaskInvalid

from .dependencies import Overrides, Unavailable
from .function_names import function_name, identify_code
from .functions import AnyFunction

running_applications: dict[object, Any] = {}
"""The applications whose lifespan is running, by their node."""

_FROM_PARENT: ContextVar[Overrides] = ContextVar("zhero_overrides")


def overrides_for(node: object) -> Overrides:
    """Return the overrides for the jobs of a node.

    Raises:
        Unavailable: No lifespan is running, and two imported applications have different overrides for a dependency.
    """
    if (inherited := _FROM_PARENT.get(None)) is not None:
        return inherited
    if running := running_applications.copy():  # A test's node runs the jobs in place of the application's node.
        own: Overrides = getattr(running.get(node, [*running.values()][-1]), "dependency_overrides", {})
        return own
    # A separate worker runs no lifespan, and many tests do not either.
    merged: dict[Any, AnyFunction] = {}
    for application in _imported_applications(len(sys.modules)):
        for original, override in application.dependency_overrides.items():
            if merged.setdefault(original, override) != override:
                raise Unavailable(
                    f"two applications override the dependency {function_name(original)} differently: run the "
                    "lifespan of the one that applies, as in `with TestClient(app):`"
                )
    return merged


@lru_cache(maxsize=1)
def _imported_applications(module_count: int) -> list[Any]:
    """Return the applications at the top level of all modules. The argument renews the cache after an import."""
    kind = loaded_module("fastapi").FastAPI
    entries: list[Any] = [*sys.modules.values()]
    modules = [module for module in entries if issubclass(type(module), ModuleType)]
    # Any other access could load a lazy module or evaluate a proxy.
    values = [value for module in modules for value in [*object.__getattribute__(module, "__dict__").values()]]
    return [*{id(value): value for value in values if issubclass(type(value), kind)}.values()]


# --- child processes --------------------------------------------------------------------------------------------------


def with_overrides(source: TaskSource, overrides: Mapping[str, AnyFunction]) -> TaskSource:
    """Return a source from which a child process gets the task together with overrides, given by `Call.path`."""
    described = {path: _describe(override) for path, override in overrides.items()}
    if not described:
        return source
    finder = [__name__, _InChild.__name__, astuple(source), described, main_module_name()]
    return replace(source, finder=json.dumps(finder))


def _describe(override: AnyFunction) -> tuple[str, tuple[Any, ...] | None]:
    """Return the identity of an override, and its location if another process can import it."""
    module, name = sys.modules.get(getattr(override, "__module__", "")), getattr(override, "__qualname__", "")
    if module is None or _attribute(module, name) is not override:
        return _identity(override), None
    return _identity(override), (module.__name__, getattr(module, "__file__", None), name, name)


def _identity(override: AnyFunction) -> str:
    return f"{function_name(override)} {identify_code(override)[1]}"


def _attribute(module: ModuleType, name: str) -> Any:
    with suppress(AttributeError):
        return attrgetter(name)(module)
    return None


class _InChild:
    """A task in a child process, whose jobs use the overrides that the node has described."""

    def __init__(self, source: list[Any], described: Mapping[str, list[Any]], main_name: str | None, task: str) -> None:
        # Imported late: a program that only defines tasks does not need it.
        from zhero._runtime.executor.children.imports import find_function, import_source

        self._function = find_function(TaskSource(*source), main_name)
        self._overrides: dict[str, AnyFunction] = {}
        for path, (identity, location) in described.items():
            if location is not None:
                found = [_attribute(import_source(TaskSource(*location), main_name), location[2])]
            else:  # The import of the application may have set the override in this process too.
                found = [item for item in overrides_for(None).values() if _identity(item) == identity]
            if len(found) != 1 or found[0] is None:
                raise TaskInvalid(
                    f"task {task}: a child process cannot import {identity.rpartition(' ')[0]}, which overrides the "
                    f"dependency {path}: define the override with `def` at the top level of a module"
                )
            self._overrides[path] = found[0]

    def __zhero_call__(self, params: dict[str, Any], api: Any) -> Any:
        _FROM_PARENT.set(self._overrides)  # Each job has its own context.
        return self._function(params)
