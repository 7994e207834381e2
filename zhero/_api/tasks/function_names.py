"""Names and hashes with which different processes can recognize the same task function.

`function_name` returns the name under which the function can be imported. For a script or a file that is loaded by
path, it derives the module name from the file's path in the project.
"""

import inspect
import os
import sys
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2b
from pathlib import Path, PurePath
from types import CodeType, ModuleType
from typing import Any, cast
from uuid import UUID

from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._runtime.discovery.project import find_project
from zhero._system.errors import ConfigError

MAIN_MODULES = ("__main__", "__mp_main__")
"""The names of the main module, in the program itself and in child processes of `multiprocessing`."""
LOADER_PREFIX = "zhero_tasks_"
"""The prefix of the module names that the loader generates for files that have no importable name."""
_PLAIN_TYPES = (str, bytes, int, Enum, PurePath, UUID)


def function_name(function: object) -> str:
    """Return "module:qualified_name" for a function or class."""
    module = getattr(function, "__module__", None) or type(function).__module__
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    if module in MAIN_MODULES or module.startswith(LOADER_PREFIX):
        module = _importable_name(sys.modules.get(module), module)
    return f"{module}:{name}"[-NAME_MAX_LENGTH:]


def other_modules(function: object) -> tuple[str, ...]:
    """Return the shorter forms of the name of a function's module under which this process finds another file."""
    file = getattr(sys.modules.get(getattr(function, "__module__", None) or ""), "__file__", None)
    parts = function_name(function).partition(":")[0].removesuffix(".__init__").split(".")
    names = [".".join(parts[start:]) for start in range(1, len(parts))]
    return tuple([name for name in names if file and _is_other_file(name, file, tuple(sys.path))])


@lru_cache(maxsize=1_000)
def _is_other_file(module: str, file: str, folders: tuple[str, ...]) -> bool:
    paths = [os.path.join(folder, *module.split(".")) for folder in folders]
    found = [path + end for path in paths for end in (".py", f"{os.sep}__init__.py") if os.path.isfile(path + end)]
    return any(os.path.realpath(path) != os.path.realpath(file) for path in found)


def bound_values(function: object) -> dict[str, object]:
    """Return the plain values that distinguish the closures of one `def`, or the objects of one method, by name.

    Other values are left out, because they also differ if the same code runs twice, as in a second import.
    """
    values: dict[str, object] = {}
    if inspect.ismethod(function):
        owner = function.__self__
        is_class = isinstance(owner, type)
        values = {"class": (owner if is_class else type(owner)).__qualname__}  # type: ignore[attr-defined]
        state: Any = None if is_class else object.__getstate__(owner)
        has_slots = isinstance(state, tuple)
        for attributes in cast("Any", state if has_slots else [state]):
            values.update(attributes or {})
    elif inspect.isfunction(function):
        for layer in (function, inspect.unwrap(function)):
            if inspect.isfunction(layer) and "<locals>" in layer.__code__.co_qualname:
                code = layer.__code__
                positional = code.co_varnames[: code.co_argcount]
                values.update(zip(positional[::-1], (layer.__defaults__ or ())[::-1], strict=False))
                values.update(layer.__kwdefaults__ or {})
                for name, cell in zip(code.co_freevars, layer.__closure__ or (), strict=True):
                    with suppress(ValueError):  # The variable is assigned later.
                        values[name] = cell.cell_contents
    return {name: value for name, value in values.items() if issubclass(type(value), _PLAIN_TYPES)}


def hides_function(function: object) -> bool:
    """Return whether a function is a wrapper without `functools.wraps`, whose name is equal for all that it wraps."""
    if not inspect.isfunction(function) or "<locals>" not in function.__qualname__ or hasattr(function, "__wrapped__"):
        return False
    forwards = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
    return function.__code__.co_flags & forwards == forwards and function.__closure__ is not None


def identify_code(function: object) -> tuple[str, str]:
    """Return the name of the function's source file, and a hash of the function's code.

    Neither value depends on how the function was imported. The file name is empty if the function has no source file,
    for example in a notebook or with `python -c`.
    """
    while isinstance(function, partial):
        function = function.func
    code = getattr(inspect.unwrap(function), "__code__", None) if callable(function) else None
    if not isinstance(code, CodeType):
        return "", "unknown"
    file = Path(code.co_filename).name if os.path.isfile(code.co_filename) else ""
    return file, blake2b(_canonical(code).encode(errors="replace"), digest_size=6).hexdigest()


def _canonical(value: object) -> str:
    """Return a text that describes a code object or a constant, for hashing.

    The text does not depend on the file name, the line numbers or Python's hash seed.
    """
    if isinstance(value, CodeType):
        constants = [_canonical(constant) for constant in value.co_consts]
        return f"{value.co_code!r} {value.co_names} {value.co_varnames} {constants}"
    if isinstance(value, frozenset):
        return str(sorted(map(repr, cast("frozenset[object]", value))))
    return repr(value)


def _importable_name(module: ModuleType | None, module_name: str) -> str:
    spec = getattr(module, "__spec__", None)
    if module_name in MAIN_MODULES and spec is not None:  # `python -m`
        return str(spec.name).removesuffix(".__main__")
    file = getattr(module, "__file__", None)
    if file is not None:
        return _name_of_file(file)
    options = sys.orig_argv[1:]
    program = options[options.index("-c") + 1 :][:1] if "-c" in options else []
    return f"-c {blake2b(os.fsencode(program[0]), digest_size=4).hexdigest()}" if program else module_name


@lru_cache(maxsize=1_000)
def _name_of_file(file: str) -> str:
    path = Path(os.path.realpath(file)).with_suffix("")
    try:
        folder = Path(os.path.realpath(find_project().folder))
    except ConfigError:
        return path.name
    parts = path.relative_to(folder).parts if path.is_relative_to(folder) else path.parts[-1:]
    return ".".join(parts[1:] if parts[0] == "src" and len(parts) > 1 else parts)
