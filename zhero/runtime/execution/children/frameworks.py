"""The interface through which a web framework is set up in child processes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol


class Framework(NamedTuple):
    """The instructions for setting up a framework in another process.

    Attributes:
        name: The framework's name, for log messages.
        module: The name of a module that implements `FrameworkModule`.
        arguments: The arguments of its `set_up` function, as plain data.
    """

    name: str
    module: str
    arguments: list[Any]


class FrameworkModule(Protocol):
    """The functions of a module that sets up a framework."""

    def set_up(self, *arguments: Any) -> None:
        """Load the application. This runs before the tasks are imported."""

    def before_fork(self) -> None:
        """In the fork server, close what child processes must not share."""

    def around_job(self) -> AbstractContextManager[Any]:
        """Return a context manager in which one job runs."""
        ...


Describer = Callable[[], Framework | None]
"""A function that returns how to set up a framework. An integration sets it as its node's `describe_framework`."""


def describer_of(node: object) -> Describer | None:
    """Return the node's describer. It is another object after the node's application has been replaced."""
    return getattr(node, "describe_framework", None)
