"""Find the native tasks (`@zhero.task`) in the `tasks.py` of each installed application."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from types import ModuleType

from ..errors import TaskError
from ..tasks.loader import load
from ..tasks.task import Task
from ..tasks.template import definition_of
from .contract import apps


def find_native_tasks(report: Callable[[str], None]) -> dict[str, Task]:
    """Return the native tasks of the imported task modules, by name.

    A task that cannot be loaded is reported and left out, because it must not keep the site from starting.
    """
    found: dict[str, Task] = {}
    ambiguous: set[str] = set()
    for module in _task_modules():
        try:
            tasks = load(_without_other_objects(module))
        except TaskError as error:
            report(f"the native tasks of {module.__name__} are not loaded: {error}")
            continue
        for task in tasks:
            first = found.setdefault(task.name, task)
            if definition_of(first).declaration is not definition_of(task).declaration:
                ambiguous.add(task.name)  # If one were loaded, it would also run the jobs of the other.
                functions = " and ".join(definition_of(item).code.function for item in (first, task))
                report(
                    f"{functions} are not loaded, because both tasks are named "
                    f"{task.name!r}: give one of them another name with @zhero.task(name=...)"
                )
    return {name: task for name, task in found.items() if name not in ambiguous}


def _task_modules() -> Iterator[ModuleType]:
    """Yield the `tasks` module of each application and, if that is a package, the submodules that it has imported."""
    prefixes = tuple(f"{app.name}.tasks." for app in apps.get_app_configs())
    modules = sys.modules.copy()
    return (modules[name] for name in sorted(modules) if f"{name}.".startswith(prefixes) and modules[name])


def _without_other_objects(module: ModuleType) -> ModuleType:
    """Return a copy of the module with only its tasks, because the loader's checks would evaluate lazy objects."""
    copy = ModuleType(module.__name__)
    for name, value in vars(module).items():
        if issubclass(value if issubclass(type(value), type) else type(value), Task):
            setattr(copy, name, value)
    return copy
