"""Recreate the Flask application in a child process, so that jobs run in its context there too.

An application has no import path. The node therefore records the code that was running when the extension was attached:
the module that was being imported, and the factory function that had created the application. A child imports that
module. If the import creates no application, because a server has called the factory, the child calls the factory too.
"""

import dis
import inspect
import sys
import traceback
from contextlib import AbstractContextManager
from dataclasses import astuple
from itertools import pairwise
from types import FrameType
from typing import Any

from zhero._system.errors import ConfigError

from ..handlers import TaskSource
from ..main_module import main_module_name
from .frameworks import Describer, Framework
from .imports import import_source, source_of

_PLAIN_TYPES = (str, int, float, bool, type(None))

_application: Any = None


def note_application(application: Any) -> Describer:
    """Record the Flask application of this process. Return a function that describes how it was created."""
    global _application
    _application = application
    stack = [frame for frame, _ in traceback.walk_stack(sys._getframe())]  # pyright: ignore[reportPrivateUsage]
    # The frames below that of the module that is being imported or run.
    depth = next((index for index, frame in enumerate(stack) if frame.f_code.co_name == "<module>"), len(stack))
    module = _creating_module(stack[: depth + 1], application)
    factory = next((frame for frame in stack[:depth] if _is_factory(frame, application)), None)
    factory_call = None if factory is None else _call_of(factory)

    def describe() -> Framework:
        # A function that has not returned, such as a `main` that serves requests, is not a factory.
        call = factory_call if factory is not None and not _is_running(factory) else None
        return Framework("Flask", __name__, [module and astuple(module), call, main_module_name()])

    return describe


def _creating_module(frames: list[FrameType], application: Any) -> TaskSource | None:
    """Return the module of the last frame, unless it is the script of a server or another tool."""
    names = [str(frame.f_globals.get("__name__")) for frame in frames]
    packages = {name.partition(".")[0] for name in names}
    own_packages = {"zhero", "__main__", application.import_name.partition(".")[0]}
    if frames[-1].f_code.co_name != "<module>" or (names[-1] == "__main__" and not packages <= own_packages):
        return None
    return source_of(names[-1], "application")


def _is_factory(frame: FrameType, application: Any) -> bool:
    """Return whether the frame is a top-level function that has created the application and will return it."""
    arguments = inspect.getargvalues(frame)
    names = {name for name, value in arguments.locals.items() if value is application}
    if not (names and names.isdisjoint(arguments.args) and frame.f_code.co_qualname.isidentifier()):
        return False
    # Without `return app`, this may be a test or a script, which a child must not run. A `with` block inserts a SWAP.
    return any(
        load.opname.startswith("LOAD_") and load.argval in names and following.opname in ("RETURN_VALUE", "SWAP")
        for load, following in pairwise(dis.get_instructions(frame.f_code))
    )


def _call_of(factory: FrameType) -> list[Any] | None:
    """Return the location and the arguments of a factory call, or None if the arguments cannot be sent to a child."""
    arguments = inspect.getargvalues(factory)
    values = {name: arguments.locals.get(name) for name in arguments.args}
    values.update(arguments.locals.get(arguments.keywords or "", {}))
    location = astuple(source_of(factory.f_globals["__name__"], factory.f_code.co_name))
    try:
        return None if arguments.locals.get(arguments.varargs or "") else [location, _plain_copy(values)]
    except TypeError, RecursionError:
        return None


def _plain_copy(value: Any) -> Any:
    if type(value) in _PLAIN_TYPES:
        return value
    if value.__class__ is list:
        return [_plain_copy(item) for item in value]
    if value.__class__ is dict and all(type(key) is str for key in value):
        return {key: _plain_copy(item) for key, item in value.items()}
    raise TypeError("the value is not plain data")


def _is_running(frame: FrameType) -> bool:
    tops = sys._current_frames().values()  # pyright: ignore[reportPrivateUsage]
    return any(other is frame for top in tops for other, _ in traceback.walk_stack(top))


def set_up(module: list[Any] | None, factory_call: list[Any] | None, main_name: str | None) -> None:
    """Create the application in this process.

    Raises:
        ConfigError: Neither the module nor the factory has created an application.
    """
    if module is not None:
        import_source(TaskSource(*module), main_name)
    if _application is None and factory_call is not None:
        location, arguments = factory_call
        source = TaskSource(*location)
        factory = getattr(import_source(source, main_name), source.attribute)
        # The factory's module may create an application of its own, which a test or a server has then replaced.
        if _application is None or (module is None and source.module != "__main__"):
            factory(**arguments)
    if _application is None:
        raise ConfigError(
            "the jobs would have no application context, because the application cannot be created again: create it "
            "at the top level of a module, or in a factory function whose arguments are plain data"
        )


def before_fork() -> None:
    """Close the database connections that Flask-SQLAlchemy has opened while the application was created."""
    with _application.app_context():
        for engine in getattr(_application.extensions.get("sqlalchemy"), "engines", {}).values():
            engine.dispose()


def around_job() -> AbstractContextManager[Any]:
    context: AbstractContextManager[Any] = _application.app_context()
    return context
