"""The `Adapter` protocol, which converts the values of one annotated type to plain data and back.

*Plain data* consists of the types that `values` can encode. `annotations` creates the adapters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ..errors import ParamsInvalid


class Misfit(ValueError):
    """An error for a value that does not match its annotation.

    Attributes:
        reason: A description of the mismatch.
        path: The keys and indexes that lead to the value, innermost first.
    """

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self.why = why
        self.steps: list[str] = []

    def told(self, name: str) -> str:
        """Return the error message, with the path to the value starting at `name`."""
        return f"{name}{''.join(reversed(self.steps))}: {self.why}"


class ParamsUnfit(ParamsInvalid):
    """An error for job arguments that do not match the task's annotations. A retry cannot fix it."""


class Adapter(Protocol):
    """A converter between the values of one annotation and plain data."""

    def owns(self, value: object) -> bool:
        """Return whether the value already has the annotated type, as opposed to being plain data."""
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


def dumped(adapter: Adapter | None, value: Any, step: str) -> Any:
    """Convert one part of a value to plain data. If that fails, add `step` to the path in the error."""
    return value if adapter is None else _at(step, adapter.dump, value)


def loaded(adapter: Adapter | None, value: Any, step: str) -> Any:
    """Convert one part of a value from plain data. If that fails, add `step` to the path in the error."""
    return value if adapter is None else _at(step, adapter.load, value)


def _at(step: str, work: Callable[[Any], Any], value: Any) -> Any:
    try:
        return work(value)
    except Misfit as misfit:
        misfit.steps.append(step)
        raise


def named(value: object) -> str:
    """Return the name of a value's type. Errors show the type because the value may be sensitive."""
    return type(value).__name__
