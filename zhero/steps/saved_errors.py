"""The saved form of a step's error. Every run raises a copy that is built from it, so that all runs behave alike."""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from operator import attrgetter
from typing import Any, cast

from ..codec.values import decode, encode
from ..errors import ParamsInvalid, StepFailed
from ..runtime.execution.failures import MESSAGE_MAX_LENGTH, escape_surrogates

ERROR_VALUE_MAX_BYTES = 4 * 1024
"""The maximum encoded size of an error's arguments, and of each of its attributes. A larger one is not saved."""


def dump_error(error: BaseException) -> bytes:
    return encode(_describe(error), "error")


def _describe(error: BaseException) -> list[Any]:
    """Return the class's name and module, the text, the arguments, the attributes, and the members of a group."""
    kind, text = type(error), _text_of(error)
    attributes = {name: value for name, value in vars(error).items() if _is_simple(value)}
    if isinstance(error, BaseExceptionGroup):
        group = cast("BaseExceptionGroup[BaseException]", error)
        return [
            kind.__qualname__,
            kind.__module__,
            text,
            [group.message],
            attributes,
            [*map(_describe, group.exceptions)],
        ]
    # The file name of an `OSError` is not among its `args`.
    arguments = [*(OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args)]
    return [kind.__qualname__, kind.__module__, text, arguments if _is_simple(arguments) else [text], attributes, []]


def _text_of(error: BaseException) -> str:
    with suppress(Exception):  # `__str__` is the application's code
        return escape_surrogates(str(error)[:MESSAGE_MAX_LENGTH])
    return ""


def _is_simple(value: object) -> bool:
    try:
        return len(encode(value, "error")) <= ERROR_VALUE_MAX_BYTES
    except ParamsInvalid:
        return False


def load_error(step: str, data: bytes) -> Exception:
    """Return a copy of a saved error, or `StepFailed` if its class cannot be rebuilt."""
    return _rebuild(step, *decode(data))


def _rebuild(
    step: str, name: str, module: str, text: str, arguments: list[Any], attributes: dict[str, Any], members: list[Any]
) -> Exception:
    if members:
        arguments = [*arguments, [_rebuild(step, *member) for member in members]]
    with suppress(Exception):
        # The step may have imported the module itself, and it does not run in a replay.
        kind: Any = attrgetter(name)(sys.modules.get(module) or import_module(module))
        if issubclass(kind, Exception):
            # The class's own constructor may take other arguments than those that it passes on.
            builtin: Any = next(base for base in kind.__mro__ if base.__module__ == "builtins")
            error: Exception = builtin.__new__(kind, *arguments)
            builtin.__init__(error, *arguments)
            vars(error).update(attributes)
            str(error)  # This fails if the copy lacks an attribute that its class needs.
            return error
    return StepFailed(f"step {step} raised {name}: {text}")
