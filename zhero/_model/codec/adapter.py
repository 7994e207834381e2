"""The `Adapter` protocol, which converts the values of one annotated type to plain data and back.

*Plain data* consists of the types that `values` can encode. `annotations` creates the adapters.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

from zhero._system.errors import ParamsInvalid

CLASS_TAG = "__zhero_class__"
"""The key under which plain data names its class, if several alternatives of a union would accept the data."""

IS_SAVED = ContextVar("zhero_is_saved", default=False)
"""Whether the value being converted has passed validation before, and must not become invalid. See `saved`."""


class AnnotationMismatch(ValueError):
    """An error for a value that does not match its annotation.

    Attributes:
        path: The keys and indexes that lead to the value, innermost first.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.path: list[str] = []

    def describe(self, name: str) -> str:
        """Return the error message. It starts with `name` and the path to the invalid value, such as `params[0]`."""
        return f"{name}{''.join(reversed(self.path))}: {self.reason}"


class ParamsUnfit(ParamsInvalid):
    """An error for job arguments that do not match the task's annotations. A retry cannot fix it."""


class Adapter(Protocol):
    """A converter between the values of one annotated type and plain data, which is data that zhero can serialize."""

    def is_instance(self, value: object) -> bool:
        """Return True if the value is an instance of the annotated type, and False if it still needs conversion."""
        ...

    def dump(self, value: Any) -> Any:
        """Convert a value to plain data.

        Raises:
            AnnotationMismatch: The value does not match the annotation.
        """
        ...

    def load(self, value: Any) -> Any:
        """Convert plain data to the annotated type. A value that already has that type is accepted too.

        Raises:
            AnnotationMismatch: The value does not match the annotation.
        """
        ...


def dump_part(adapter: Adapter | None, value: Any, step: str) -> Any:
    """Convert one part of a larger value to plain data. `step` is the part's index or name, for error messages."""
    return value if adapter is None else _with_path(step, adapter.dump, value)


def load_part(adapter: Adapter | None, value: Any, step: str) -> Any:
    """Convert one part of a larger value to its annotated type. See `dump_part`."""
    return value if adapter is None else _with_path(step, adapter.load, value)


def _with_path(step: str, convert: Callable[[Any], Any], value: Any) -> Any:
    try:
        return convert(value)
    except AnnotationMismatch as mismatch:
        mismatch.path.append(step)
        raise


def accepts(adapter: Adapter, plain: Any) -> bool:
    """Return whether an adapter can load the data."""
    try:
        adapter.load(plain)
    except AnnotationMismatch:
        return False
    return True


@contextmanager
def treating_as_saved(is_saved: bool) -> Generator[None]:
    """Set `IS_SAVED` within a block."""
    token = IS_SAVED.set(is_saved)
    try:
        yield
    finally:
        IS_SAVED.reset(token)


@contextmanager
def ignoring_rejection() -> Generator[None]:
    """Suppress the error with which a validator rejects a value, unless it indicates data of another structure."""
    try:
        yield
    except TypeError, AttributeError, LookupError:
        raise
    except Exception:  # An application may raise its own class of error.
        return


def type_name(value: object) -> str:
    """Return the name of a value's type. Error messages show the type and not the value, which may be sensitive."""
    return type(value).__name__
