"""Find the context variables of the node's `Carry` middleware in a child process, which has its own copies of them."""

import sys
from contextvars import ContextVar
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from zhero._system.errors import ConfigError

from .. import main_module
from ..handlers import TaskSource
from .imports import import_source


class CarriedContext(NamedTuple):
    """How the node's middleware passes context from job to job.

    Attributes:
        variables: The location and the name of each `Carry` variable.
        inherits_headers: Whether the application has enqueue hooks of its own, which cannot run in a child.
    """

    variables: list[TaskSource]
    inherits_headers: bool = False


found_variables: dict[TaskSource, ContextVar[Any]] = {}
"""In a child process, the variables that `find_variables` has found."""


@lru_cache(maxsize=100)
def locate_variable(variable: ContextVar[Any]) -> TaskSource:
    """In the node, return the module and the attribute that hold a variable. Raise `ConfigError` if none do."""
    # A module moves to the end of `sys.modules` when its import ends, so it precedes the modules that import from it.
    # Only the main module is listed before it has run.
    main = sys.modules.get("__main__")
    for name, module in [*[item for item in sys.modules.copy().items() if item[1] is not main], ("__main__", main)]:
        # Reading an attribute of a lazy module would import it.
        attributes: dict[str, Any] = vars(module).copy() if type(module) is ModuleType else {}
        for attribute, value in attributes.items():
            if value is variable:
                return TaskSource(name, attributes.get("__file__"), attribute, variable.name)
    raise _cannot_set(variable.name, "no module has it")


def find_variables(context: CarriedContext, main_name: str | None) -> None:
    """In a child process, update `found_variables`. Call this after a task has been imported."""
    for source in context.variables:
        # A substitute still passes the value on to the jobs that the child enqueues.
        found_variables[source] = _import_variable(source, main_name) or ContextVar(source.name)


def _import_variable(source: TaskSource, main_name: str | None) -> ContextVar[Any] | None:
    # A main module that defines none of the child's tasks need not be safe to import.
    if source.module == "__main__" and main_module.IMPORT_NAME not in sys.modules:
        return None
    try:
        variable: ContextVar[Any] = getattr(import_source(source, main_name), source.attribute)
    except Exception as error:
        raise _cannot_set(source.name, repr(error)) from error
    return variable


def _cannot_set(name: str, cause: str) -> ConfigError:
    return ConfigError(
        f"child processes cannot set the variable {name!r}: {cause}; define it at the top level of a module"
    )
