"""The saved form of a step's error. Every run raises a copy that is built from it, so that all runs behave alike.

An error is saved as a list: its class name, the module and name of each of its classes, its text, its arguments and its
attributes. Inside these, a container is a list that begins with a tag, so that it can hold further errors.
"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from importlib import import_module
from operator import attrgetter
from pathlib import Path, PurePath
from typing import Any, NoReturn, cast

from zhero._model.codec.values import decode, encode
from zhero._model.schema.limits import ERROR_MESSAGE_MAX_LENGTH
from zhero._runtime.executor.failures import escape_surrogates
from zhero._system.errors import ParamsInvalid, StepFailed

ERROR_VALUE_MAX_BYTES = 16 * 1024
"""The maximum encoded size of an error's arguments, and of each of its attributes. A larger one is not saved."""
_MAX_DEPTH = 8
_CONTAINERS = (list, tuple, dict)
_ERRORS = (Exception, asyncio.CancelledError)
"""The errors that are saved. A step raises `CancelledError` if it awaits a task that other code has cancelled."""


def dump_error(error: BaseException) -> bytes:
    return encode(_describe(error, 0), "error")


def _describe(error: Any, depth: int) -> list[Any]:
    kind: type[BaseException] = error.__class__
    text, arguments = _text_of(error), error.args
    if isinstance(error, BaseExceptionGroup):
        arguments = error.message, list[object](error.exceptions)  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
    elif isinstance(error, OSError):  # Its file name is not among its `args`.
        arguments = OSError.__reduce__(error)[1]
    elif _is_of_pydantic(kind):
        arguments = error.title, error.errors(include_url=False, include_context=False)
    classes = [[base.__module__, base.__qualname__] for base in kind.__mro__ if issubclass(base, _ERRORS)]
    attributes = {
        name: packed
        for name, value in vars(error).items()  # pyright: ignore[reportUnknownArgumentType]
        if _is_data(value) and _fits(packed := _pack(value, depth))
    }
    packed = _pack(arguments, depth)
    return [kind.__qualname__, classes, text, packed if _fits(packed) else _pack((text,), 0), attributes]


def _is_of_pydantic(kind: type) -> bool:
    return kind.__module__.startswith("pydantic_core") and kind.__name__ == "ValidationError"


def _is_data(value: object) -> bool:
    is_lazy_text = type(value).__name__ == "__proxy__"  # Django's messages are translated lazily.
    return is_lazy_text or isinstance(value, (*_CONTAINERS, Exception, Enum, PurePath)) or _fits(value)


def _pack(value: Any, depth: int) -> Any:
    """Convert a value to plain data. A part that cannot be encoded becomes its text."""
    if depth >= _MAX_DEPTH:
        return "..."
    if isinstance(value, Exception):
        return ["error", _describe(value, depth + 1)]
    if isinstance(value, Enum):
        return ["enum", [type(value).__module__, type(value).__qualname__, _pack(value.value, depth + 1)]]
    if isinstance(value, PurePath):
        return ["path", [_text_of(value)]]
    for kind in _CONTAINERS:
        if issubclass(value.__class__, kind):
            items = value.items() if kind is dict else value
            return [kind.__name__, [_pack(item, depth + (kind is not dict)) for item in items]]
    return value if _fits(value) else _text_of(value)


def _text_of(value: object) -> str:
    with suppress(Exception):  # `__str__` is the application's code
        return escape_surrogates(str(value)[:ERROR_MESSAGE_MAX_LENGTH])
    return ""


def _fits(value: object) -> bool:
    try:
        return len(encode(value, "error")) <= ERROR_VALUE_MAX_BYTES
    except ParamsInvalid:
        return False


def load_error(step: str, data: bytes) -> BaseException:
    """Return a copy of a saved error. If its class cannot be rebuilt, the copy is a `StepFailed`."""
    return _rebuild(step, *decode(data))


def _unpack(step: str, value: Any) -> Any:
    if value.__class__ is not list:
        return value
    tag, content = value
    if tag == "error":
        return _rebuild(step, *content)
    items = [_unpack(step, item) for item in content]
    if tag == "enum":
        with suppress(Exception):  # The class is local to a function, or a deploy has removed the member.
            if issubclass(kind := _find(items[0], items[1]), Enum):
                return kind(items[2])
        return items[2]
    if tag == "path":
        return Path(items[0])
    return dict(items) if tag == "dict" else tuple(items) if tag == "tuple" else items


def _rebuild(
    step: str, name: str, classes: list[list[str]], text: str, packed: Any, packed_attributes: dict[str, Any]
) -> BaseException:
    arguments, attributes = _unpack(step, packed), {key: _unpack(step, item) for key, item in packed_attributes.items()}
    for kind in _loaded(classes[:1]):
        with suppress(Exception):
            return _instance(kind, arguments, attributes)

    def describe(self: Exception) -> str:
        return f"step {step} raised {name}: {text}"

    def refuse(self: Exception, attribute: str) -> NoReturn:
        raise AttributeError(f"the copy of the error {name} from step {step} has no attribute {attribute!r}")

    # The substitute also has the nearest possible class of the error, so that the task's `except` clause matches it.
    methods = {"__str__": describe, "__repr__": describe, "__getattr__": refuse, "__module__": StepFailed.__module__}
    for kind in _loaded(classes):
        with suppress(Exception):
            return _instance(type(StepFailed.__name__, (StepFailed, kind), methods), (text,), attributes)
    return StepFailed(f"step {step} raised {name}: {text}")


def _find(module: str, name: str) -> Any:
    if module == "zhero.errors":  # the module of zhero's errors in the step records of 0.4.0 and 0.5.0
        module = "zhero"
    # The step may have imported the module itself, and it does not run in a replay.
    return attrgetter(name)(sys.modules.get(module) or import_module(module))


def _loaded(classes: list[list[str]]) -> Iterator[type[BaseException]]:
    for module, name in classes:
        try:
            kind = _find(module, name)
        except Exception:
            continue
        if isinstance(kind, type) and issubclass(kind, _ERRORS):
            yield kind


def _instance(kind: Any, arguments: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    """Create an error without its class's own constructor, which may take other arguments than it passes on."""
    if _is_of_pydantic(kind):
        custom = sys.modules["pydantic_core"].PydanticCustomError
        details = [{**item, "type": custom(item["type"], item["msg"])} for item in arguments[1]]
        return cast("BaseException", kind.from_exception_data(arguments[0], details))
    builtin = next(base for base in kind.__mro__ if base.__module__ == "builtins")
    error: BaseException = builtin.__new__(kind, *arguments)
    builtin.__init__(error, *arguments)
    vars(error).update(attributes)
    # Formatting a traceback needs both calls, and they raise if the copy lacks an attribute that its class needs.
    str(error)
    getattr(error, "__notes__", None)
    return error
