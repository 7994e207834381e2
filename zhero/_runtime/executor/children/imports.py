"""Find a task in a child process or the fork server, by importing the module that defines it."""

import importlib
import importlib.util
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from zhero._model.schema.values import Failure
from zhero._system.errors import TaskNotFound

from .. import main_module
from ..handlers import TaskSource
from ..results import Raised
from ..step_scope import with_step_scope

CODE_DELETED = "CodeDeleted"
"""The error name that is reported when a job cannot start because a deploy has deleted this node's code."""

_CODE_DELETED_DELAY_MS = 1_000
TaskFunction = Callable[[dict[str, Any]], Any]


def source_of(module: str, attribute: str) -> TaskSource:
    """Return the location of an attribute of a module that this process has imported."""
    return TaskSource(module, getattr(sys.modules.get(module), "__file__", None), attribute, attribute)


def snooze_if_deleted(path: str | None) -> Raised | None:
    """Return a result that postpones the job if a deploy has deleted the file at `path` or the zhero package.

    Return None if both still exist. Call this only before the job has started.
    """
    for file in (path, __file__):
        if file and _is_deleted(Path(file)):
            return Raised(Failure(CODE_DELETED, f"{file} has been deleted"), "snooze", delay_ms=_CODE_DELETED_DELAY_MS)
    return None


def _is_deleted(file: Path) -> bool:
    # "<stdin>" and the members of a zip archive have never been files.
    return file.is_absolute() and not os.path.exists(file) and not any(map(os.path.isfile, file.parents))


def find_function(source: TaskSource, main_name: str | None = None) -> TaskFunction:
    """Import a task and return a function that calls it with a dict of arguments.

    Args:
        main_name: The name of the main module, if the program was started with `python -m`.

    Raises:
        TaskNotFound: The module does not have the task.
        Exception: Any error from importing the module.
    """
    module = import_source(source, main_name)
    target: Any = module
    if source.finder:
        finder_module, finder, *arguments = json.loads(source.finder)
        with main_module.importing_tasks():
            target = getattr(importlib.import_module(finder_module), finder)(*arguments, source.name)
    else:
        try:
            for part in source.attribute.split("."):
                target = getattr(target, part)
        except AttributeError:
            candidates = (
                candidate
                for candidate in vars(module).values()
                if hasattr(candidate, "__zhero_call__") and getattr(candidate, "name", None) == source.name
            )
            target = next(candidates, None)
    if target is None:
        raise TaskNotFound(
            f"task {source.name}: a child process cannot find {source.attribute} in {module.__name__}; "
            "define it at the top level of its module"
        )
    if isinstance(target, type):
        target = target()
    call = getattr(target, "__zhero_call__", None)
    if call is not None:
        return lambda params: call(params, None)
    return with_step_scope(lambda params: target(**params))


def import_source(source: TaskSource, main_name: str | None) -> ModuleType:
    """Import the module that contains `source`, by its name or else by its path. See `find_function`."""
    with main_module.importing_tasks():
        return _import_source(source, main_name)


def _import_source(source: TaskSource, main_name: str | None) -> ModuleType:
    name, path = source.module, source.path
    if name is not None and name != "__main__":
        try:
            module = importlib.import_module(name)
        except ModuleNotFoundError as error:
            if path is None or not f"{name}.".startswith(f"{error.name}."):
                raise
        else:
            if path is None or _is_loaded_from(module, path):
                return module
    if path is None:
        raise TaskNotFound(
            f"task {source.name} is not defined in a file, so a child process cannot import it: move it to a module"
        )
    name = main_module.IMPORT_NAME if name == "__main__" else name or f"zhero_task_{source.name}"
    loaded = sys.modules.get(name)
    if loaded is not None and _is_loaded_from(loaded, path):
        return loaded
    return main_module.import_main(path, main_name) if name == main_module.IMPORT_NAME else _load(name, path)


def _is_loaded_from(module: ModuleType, path: str) -> bool:
    try:
        return os.path.samefile(getattr(module, "__file__", None) or "", path)
    except OSError:
        return False


def _load(name: str, path: str) -> ModuleType:
    """Import the file at `path` as the module `name`."""
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise TaskNotFound(f"{path} is not a Python file that a child process can import")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module
