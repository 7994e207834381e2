"""The values that a step gets besides its arguments: the variables of a closure, and the object of a bound method.

They identify a call as its arguments do. Otherwise, the call of one closure could get the result of another.
"""

import copyreg
import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from zhero._model.codec.encodings import type_of

from ..tasks.template import TaskBase


def captured_values(function: Callable[..., Any]) -> dict[str, object]:
    """Return the present values that a function adds to its arguments, by name. Code and classes are left out."""
    values: dict[str, object] = {}
    if isinstance(function, partial):
        values = {f"args[{index}]": value for index, value in enumerate(function.args)} | function.keywords
        return captured_values(function.func) | values  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
    if inspect.isfunction(inner := inspect.unwrap(getattr(function, "__func__", function))):
        if "<locals>" in inner.__qualname__:  # A loop can bind its variable as a default value.
            parameters = inspect.signature(inner).parameters.values()
            values = {f"{item.name}=": item.default for item in parameters if item.default is not item.empty}
        for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                values[name] = cell.cell_contents
    values = {name: value for name, value in values.items() if not _is_code(value)}
    receiver = getattr(function, "__self__", None) if inspect.isroutine(function) else function
    return values if receiver is None or isinstance(receiver, ModuleType) else {**values, "self": receiver}


def _is_code(value: object) -> bool:
    return issubclass(type_of(value), type | ModuleType | TaskBase | FunctionType)


def comparable(value: Any) -> object:
    """Replace a class with its name, and an ordinary object with its class and its attributes."""
    if isinstance(value, type):
        return value.__name__
    # An object that pickles in any other way has state that its attributes do not show.
    with suppress(Exception):
        create, (kind,), state, items, pairs = value.__reduce_ex__(2)
        if create is vars(copyreg)["__newobj__"] and items is pairs is None:
            return [kind.__name__, state]
    return value
