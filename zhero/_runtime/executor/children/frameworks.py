"""The interface through which a web framework is set up in child processes."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol


class Framework(NamedTuple):
    """The instructions for setting up a framework in another process.

    Attributes:
        name: The framework's name, for log messages.
        module: The name of a module that implements `FrameworkModule`.
        arguments: The arguments of its `set_up` function, as plain data.
        is_prefork: Whether the application is written for a server that sets it up once and then forks. The fork server
            then forks whatever the imports have started, and is not replaced while it lives.
        keeps_children: Whether idle children remain, because their setup is expensive.
    """

    name: str
    module: str
    arguments: list[Any]
    is_prefork: bool = False
    keeps_children: bool = False


class FrameworkModule(Protocol):
    """The functions of a module that sets up a framework.

    The module can also have a function `before_each_fork`, which the fork server calls for each new child.
    """

    def set_up(self, *arguments: Any) -> None:
        """Load the application. This runs before the tasks are imported."""

    def before_fork(self) -> None:
        """In the fork server, close what child processes must not share."""

    def around_job(self) -> AbstractContextManager[Any]:
        """Return a context manager in which one job runs."""
        ...


Describer = Callable[[], tuple[Any, ...] | None]
"""A function that returns the fields of a `Framework`. An integration sets it as its node's `describe_framework`."""


def describer_of(node: object) -> Describer | None:
    """Return the node's describer. It is another object after the node's application has been replaced."""
    return getattr(node, "describe_framework", None)


def framework_of(node: object) -> Framework | None:
    """Return the framework of the node's integration, if it has one."""
    describe = describer_of(node)
    fields = None if describe is None else describe()
    return None if fields is None else Framework(*fields)
