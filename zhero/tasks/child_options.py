"""The task options that apply only to child processes: `grace`, `jobs_per_child`, `child_memory`, `factory`."""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping
from functools import partial
from typing import Any

from ..core.limits import MIB
from ..errors import TaskInvalid
from ..runtime.execution.handlers import ChildOptions
from ..settings.sizes import parse_size

NAMES = ("grace", "jobs_per_child", "child_memory", "factory")


def parse_job_count(value: object) -> int | None:
    """Validate the option `jobs_per_child`. Raise `ValueError` if it is invalid."""
    if value is None or (isinstance(value, int) and not isinstance(value, bool) and value >= 1):
        return value
    raise ValueError("expected an integer of at least 1, or None for no limit")


def parse_memory(value: object) -> int | None:
    """Convert the option `child_memory` to bytes. Raise `ValueError` if it is invalid."""
    if value is None:
        return None
    size = parse_size(value)
    if size is None:
        raise ValueError('expected a size such as "512MiB" or "2GB", a number of bytes, or None for no limit')
    if size < MIB:
        raise ValueError('the size must be at least 1 MiB, and a number means bytes: write a size such as "512MiB"')
    return size


def parse_factory(value: Any) -> str | None:
    """Convert the option `factory` to the form of `TaskSource.finder`. Raise `ValueError` if it is invalid."""
    if value is None:
        return None
    call: Any = partial(value) if callable(value) else None  # This also flattens a `partial`.
    if (
        call is None
        or not inspect.isfunction(call.func)
        or not call.func.__qualname__.isidentifier()
        or call.func.__module__ == "__main__"
        or call.keywords
        or not all(isinstance(argument, str) for argument in call.args)
    ):
        raise ValueError(
            "expected a function at the top level of an importable module, or a `functools.partial` of such a "
            "function with positional string arguments"
        )
    return json.dumps([call.func.__module__, call.func.__name__, *call.args])


def from_values(values: Mapping[str, Any], label: str) -> ChildOptions:
    """Collect the parsed options.

    Raises:
        TaskInvalid: The task has one of the options, but does not run in a child process.
    """
    given = next((name for name in NAMES if values.get(name) is not None), None)
    if given is not None and values.get("executor") != "process":
        raise TaskInvalid(f"{label}: {given} applies only to child processes: add executor='process', or remove it")
    return ChildOptions(
        values.get("grace", ChildOptions().grace_ms), values.get("jobs_per_child"), values.get("child_memory")
    )


def is_own_attribute(task_class: type, name: str) -> bool:
    """Return whether an attribute of a task class has the name of one of these options, but cannot be meant as one."""
    # A class written for zhero 0.2.0 may use a name such as `grace` for its own purposes.
    return name in NAMES and getattr(task_class, "executor", None) != "process"
