"""Find the native tasks (`@zhero.task`) in the `tasks.py` of each installed application."""

import sys
from collections.abc import Iterator
from types import ModuleType

from zhero._api.tasks.loader import load, resolve_lazy_names
from zhero._api.tasks.task import Task
from zhero._api.tasks.template import definition_of
from zhero._system.errors import TaskDuplicate

from .contract import apps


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
