"""Discovery of tasks in folders, files, modules and lists.

A folder is searched recursively for `.py` files, in sorted order. Hidden files and folders, `__pycache__` and
`__main__.py` are skipped.

Only the tasks that a file *defines* are loaded from it, and not the tasks that it imports. A task can be a task object,
a subclass of `Task`, or a dict or object with the fields of a task. A subclass is skipped as a base class if its name
starts with an underscore, if it is abstract, or if it has neither `name` nor `run`.
"""

from __future__ import annotations

import importlib
import importlib.util
import inspect
import os
import sys
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import LazyImportType, ModuleType, SimpleNamespace
from typing import Any, TypeGuard, cast

from zhero._system.errors import TaskDuplicate, TaskInvalid, ZheroError
from zhero._system.lazy_dataclass import dataclass

from .decorator import DICT_FORM_FIELDS, task_from
from .function_names import LOADER_PREFIX
from .task import Task
from .template import definition_of


@dataclass(frozen=True, slots=True)
class _FoundTask:
    """A task, the object from which it was created, and where it was found (for error messages)."""

    task: Task
    source: object
    location: str


def load(source: object, *, base: Path | None = None) -> list[Task]:
    """Return the tasks in `source`, in a deterministic order. A task that is found twice is returned once.

    Args:
        source: The path of a folder or file, a module, a package (with all its modules), a task in any form that
            `task_from` accepts, or an iterable of these.
        base: The folder against which relative paths are resolved. Defaults to the working directory.

    Raises:
        TaskInvalid: A definition is invalid, or a file cannot be imported. The message names the file.
        TaskDuplicate: Two tasks have the same name. The message names both locations.
    """
    return _deduplicate(_find(source, base or Path.cwd()))


def _find(source: object, base: Path) -> Iterator[_FoundTask]:
    if isinstance(source, str | Path):
        _require_path(base / source)
        for file in _list_files(base / source):
            yield from _tasks_in_file(file, _import(file))
    elif isinstance(source, ModuleType):
        yield from _tasks_in_module(source, f"module {source.__name__}")
        for folder in getattr(source, "__path__", ()):
            for file in _list_files(Path(folder)):
                if file != Path(folder, "__init__.py").resolve():
                    yield from _tasks_in_file(file, _import(file))
    elif is_collection(source):
        for number, item in enumerate(source, 1):
            if isinstance(item, str | Path | ModuleType):
                yield from _find(item, base)
            else:
                yield _FoundTask(task_from(item), item, f"item {number} of the list of tasks")
    else:
        yield _FoundTask(task_from(source), source, "the tasks argument")


def is_collection(source: object) -> TypeGuard[Iterable[object]]:
    return isinstance(source, Iterable) and not isinstance(source, str | Mapping)


def _deduplicate(found: Iterable[_FoundTask]) -> list[Task]:
    """Return each task only once. A task and its copies from `Task.options` or `Task.on` count as one task."""
    first: dict[str, _FoundTask] = {}
    for entry in found:
        known = first.setdefault(entry.task.name, entry)
        if known.source is not entry.source and not definition_of(known.task).is_same(definition_of(entry.task)):
            raise TaskDuplicate(f"two tasks are named {entry.task.name!r}: in {known.location} and in {entry.location}")
    tasks = [entry.task for entry in first.values()]
    by_any_name(tasks)  # This checks the earlier names.
    return tasks


def by_any_name(tasks: Collection[Task]) -> dict[str, Task]:
    """Return the tasks by their current and their earlier names, or raise `TaskDuplicate` if a name is ambiguous."""
    found = {task.name: task for task in tasks}
    for task in tasks:
        for name in definition_of(task).options.renamed_from:
            if (other := found.setdefault(name, task)) is not task:
                raise TaskDuplicate(
                    f"task {task.name}: renamed_from has {name!r}, which is also a name of the task {other.name}, so "
                    "both would run its jobs: remove the name from one of them"
                )
    return found


# --- files --------------------------------------------------------------------------------------------------------


def _list_files(path: Path) -> list[Path]:
    """Return the Python files under `path` that may define tasks, in sorted order."""
    path = path.resolve()
    if path.is_file():
        return [path]
    found: list[Path] = []
    for folder, folders, names in os.walk(path):
        folders[:] = [name for name in folders if not name.startswith(".") and name != "__pycache__"]
        found += [Path(folder, name) for name in names if _is_task_file(name)]
    return sorted(found)


def _require_path(path: Path) -> None:
    if not path.exists():
        raise TaskInvalid(f"there is no tasks folder or file {path}: correct the path, or create the folder")


def _is_task_file(name: str) -> bool:
    return name.endswith(".py") and not name.startswith(".") and name != "__main__.py"


def _import(file: Path) -> ModuleType:
    """Return the module of a Python file, and import the file if it has not been imported yet.

    A file that is reachable from `sys.path` is imported under its normal module name, such as `tasks.mail`. Any other
    file gets a module name that is generated from its path.

    Raises:
        TaskInvalid: The file cannot be imported.
    """
    with _report_as_invalid(file):
        main = sys.modules.get("__main__")
        if main is not None and _is_module_of(main, file):
            return main
        # Normal names come first, so that the loader and the application's own imports get the same task objects.
        for name in (*_module_names(file), _synthetic_name(file)):
            module = sys.modules.get(name)
            if module is None and _has_spec(name, file):
                module = importlib.import_module(name)
            if module is not None and _is_module_of(module, file):
                return module
        return _execute(_synthetic_name(file), file)


@contextmanager
def _report_as_invalid(file: Path) -> Generator[None]:
    """Return a context manager that converts an exception to a `TaskInvalid` whose message names the file.

    `KeyboardInterrupt` and `GeneratorExit` are not converted.
    """
    try:
        yield
    except KeyboardInterrupt, GeneratorExit:
        raise
    except ZheroError as error:
        raise TaskInvalid(f"{file}: {error}") from error
    except BaseException as error:  # an application's file may even call sys.exit
        raise TaskInvalid(f"{file}: cannot be imported: {type(error).__name__}: {error}") from error


def _module_names(file: Path) -> Iterator[str]:
    """Yield each module name under which the file could be imported: one name per `sys.path` entry that contains it."""
    module = file.parent if file.name == "__init__.py" else file.with_suffix("")
    for entry in sys.path:
        root = Path(entry or os.curdir).resolve()
        if root != module and module.is_relative_to(root):
            parts = module.relative_to(root).parts
            if all(part.isidentifier() for part in parts):
                yield ".".join(parts)


def _has_spec(name: str, file: Path) -> bool:
    """Return whether importing `name` would load `file`."""
    try:
        spec = importlib.util.find_spec(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):  # a parent package itself imports a missing module
            raise
        return False
    return spec is not None and spec.origin is not None and _is_same_file(spec.origin, file)


def _is_module_of(module: ModuleType, file: Path) -> bool:
    return _is_same_file(getattr(module, "__file__", None) or "", file)


def _is_same_file(path: str, file: Path) -> bool:
    try:
        return os.path.samefile(path, file)
    except OSError:
        return False


def _synthetic_name(file: Path) -> str:
    digest = blake2b(str(file).encode(errors="surrogateescape"), digest_size=4).hexdigest()
    return f"{LOADER_PREFIX}{digest}_{file.stem}"


def _execute(name: str, file: Path) -> ModuleType:
    """Execute a file as a new module, and keep the module in `sys.modules` under `name` unless it raises."""
    package = [str(file.parent)] if file.name == "__init__.py" else None
    loader: Any = SourceFileLoader(name, str(file))  # mypy's stubs demand `load_module`, which Python has removed.
    spec = importlib.util.spec_from_file_location(name, file, loader=loader, submodule_search_locations=package)
    assert spec is not None
    sys.modules[name] = module = importlib.util.module_from_spec(spec)
    try:
        loader.exec_module(module)
    except BaseException:
        sys.modules.pop(name, None)
        raise
    return module


# --- finding tasks in a module ----------------------------------------------------------------------------------------


def _tasks_in_file(file: Path, module: ModuleType) -> Iterator[_FoundTask]:
    with _report_as_invalid(file):
        own = [value for value in _candidates(module) if _is_defined_in(module, value)]
        found = [_FoundTask(task_from(value), value, str(file)) for value in own]
    yield from found


def _tasks_in_module(module: ModuleType, location: str) -> Iterator[_FoundTask]:
    """Yield all tasks in a module that the user passed to a node. This includes tasks that the module imports."""
    resolve_lazy_names(module)
    try:
        for value in _candidates(module):
            if isinstance(value, Task) or _is_defined_in(module, value):
                yield _FoundTask(task_from(value), value, location)
    except TaskInvalid as error:
        raise TaskInvalid(f"{location}: {error}") from error


def resolve_lazy_names(module: ModuleType) -> None:
    """Import the names that a module has from `lazy from`, because they may be tasks."""
    for name, value in list(vars(module).items()):
        if type(value) is LazyImportType and "." in repr(value):  # Without a dot, it is a whole module.
            try:
                getattr(module, name)
            except Exception as error:
                problem = f"the lazy import of {name}, which may be a task, raised {error!r}"
                raise TaskInvalid(f"{module.__name__}: {problem}: fix it, or import it inside a function") from error


def _candidates(module: ModuleType) -> list[object]:
    """Return the objects in a module that may be tasks, in the order of their definition.

    A task class is left out if the module also contains an instance of that class.
    """
    values = {id(value): value for value in vars(module).values() if _is_candidate(module, value)}
    instantiated = {type(value) for value in values.values() if isinstance(value, Task)}
    return [value for value in values.values() if not (isinstance(value, type) and value in instantiated)]


def _is_candidate(module: ModuleType, value: object) -> bool:
    if isinstance(value, Task):
        return True
    if isinstance(value, type):
        return issubclass(value, Task) and not _is_base(value)
    if isinstance(value, Mapping):
        fields = cast("Mapping[str, Any]", value)
        present = {field for field in DICT_FORM_FIELDS if field in fields}
        return (callable(fields.get("run")) and len(present) > 1) or {"scope", "frequency"} <= present
    # Inspect other objects only if their class is defined in this file. A foreign object, such as a proxy or a mock,
    # may pretend to have any attribute.
    if type(value) is SimpleNamespace or type(value).__module__ == module.__name__:
        present = {field for field in DICT_FORM_FIELDS if hasattr(value, field)}
        return len(present & {"run", "scope", "frequency"}) > 1
    return False


def _is_base(value: type[Task]) -> bool:
    is_unnamed = value.run is Task.run and not hasattr(value, "name")
    return value.__name__.startswith("_") or inspect.isabstract(value) or is_unnamed


def _is_defined_in(module: ModuleType, value: object) -> bool:
    """Return whether a task is defined in the given module, and not merely imported into it."""
    if isinstance(value, type):
        return value.__module__ == module.__name__
    code = value
    if not isinstance(value, Task):
        code = (
            cast("Mapping[str, Any]", value).get("run") if isinstance(value, Mapping) else getattr(value, "run", None)
        )
    defining_module = sys.modules.get(getattr(code, "__module__", None) or module.__name__)
    return (
        defining_module is None
        or defining_module is module
        or all(other is not value for other in vars(defining_module).values())
    )


integration_tasks: dict[str, Task] = {}
"""The tasks that an integration adds to the application's nodes, by name. A separate worker must have them too."""
