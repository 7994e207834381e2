"""Give child processes the same application as their node.

An import does not recreate an application that a factory function has configured. The node therefore describes its
application, and a process that has imported it continues in three steps:

1. If a factory may have configured it, it repeats the import or the factory call that created the node.
2. It adopts the node's settings.
3. It checks what cannot be copied.
"""

import gc
import io
import logging
import pickle
import sys
import traceback
from collections import Counter
from functools import reduce
from importlib import import_module
from inspect import getargvalues
from typing import Any, NamedTuple

from zhero._system.errors import ConfigError

from .contract import celery, defaults, symbol_by_name

_FACTORY_NAMES = ("create_app", "make_app")
"""The names by which Flask finds a factory. Any other function could be a script, which a child must not run."""
_ADDRESSES = ("broker_url", "result_backend")
_log = logging.getLogger("zhero")


class Creator(NamedTuple):
    """The code that has created a node: the import of a module, or the call of a function with pickled arguments."""

    module: str
    function: str = ""
    arguments: bytes = b""


class Description(NamedTuple):
    """The node's application.

    Attributes:
        settings: Each pickled setting, or None if it cannot be pickled.
        task_classes: The application's own base classes of all tasks.
        node_signals: The signals of `relay.py` that have receivers in the node's process.
        concurrency: The number of the node's slots.
        flask_apps_count: The number of Flask applications in the node's process if there is no `creator`, or else 0.
        is_probed: Whether a process has already compared the application and logged the differences.
    """

    creator: Creator | None
    settings: dict[str, bytes | None]
    task_classes: list[str]
    node_signals: list[str]
    concurrency: int
    flask_apps_count: int = 0
    is_probed: bool = False


of_node: Description | None = None
"""In a child process or the fork server, the description from the node."""
apps_of_nodes: list[Any] = []
"""In such a process, the applications for which its imports have created nodes. Those nodes never start."""
_loaded: dict[tuple[str, str], Any] = {}


def find_creator() -> Creator | None:
    """Return the code that is creating a node now, if another process can repeat it."""
    factory = None
    for frame, _ in traceback.walk_stack(sys._getframe()):  # pyright: ignore[reportPrivateUsage]
        module, name = str(frame.f_globals.get("__name__")), frame.f_code.co_qualname
        is_importable = module != "__main__" and getattr(sys.modules.get(module), "__dict__", None) is frame.f_globals
        if name == "<module>":
            return Creator(module) if is_importable else factory
        if name in _FACTORY_NAMES and is_importable:
            given = getargvalues(frame)
            values = {key: given.locals.get(key) for key in given.args} | given.locals.get(given.keywords or "", {})
            if not given.locals.get(given.varargs or "") and (arguments := _pickled(values)) is not None:
                factory = Creator(module, name, arguments)
    return factory


def describe(app: Any, creator: Creator | None, node_signals: list[str], concurrency: int) -> Description:
    names = {*defaults.DEFAULTS, *(name for name in app.conf.changes if isinstance(name, str) and name.islower())}
    # Only the node reads the schedule.
    settings = {name: _pickled(_setting(app, name)) for name in sorted(names) if not name.startswith("beat_")}
    return Description(
        creator, settings, _task_classes(app), node_signals, concurrency, 0 if creator else _count_flask_apps()
    )


def is_certain(app: Any, description: Description) -> bool:
    """Return whether importing the application and adopting its settings is enough to reproduce it."""
    # Celery derives a class named "Task" from the one that the constructor has received. Any other was assigned later.
    return app.Task.__name__ == "Task" and None not in description.settings.values()


def load(module: str, name: str) -> Any:
    """In a child process or the fork server, return the application. Without a `name`, the node's creator makes it.

    Raises:
        ConfigError: The application differs from that of the node, and its tasks would not work.
    """
    if (module, name) not in _loaded:
        app = reduce(getattr, name.split("."), import_module(module)) if name else None
        _loaded[module, name] = app if of_node is None else _reproduce(app, of_node, module)
    return _loaded[module, name]


def _reproduce(app: Any, node: Description, module: str) -> Any:
    # No comparison shows to which Flask application, or to what other state, a factory has bound the tasks.
    may_differ = app is None or node.task_classes or "flask" in sys.modules or _other_addresses(app, node)
    if node.creator is not None and may_differ:
        _repeat(Creator(*node.creator))
        app = apps_of_nodes[-1] if app is None and apps_of_nodes else app
    remedy = (
        "Call the application's factory at the top level of a module, and name the application there, as in "
        'zhero.celery.node("shop.worker:app")'
    )
    if app is None:
        raise ConfigError(f"a child process cannot create the Celery application by running {module}. {remedy}")
    missing = [f"the task class {name}" for name in _missing_classes(app, node)]
    missing += [f"the setting {name}" for name, data in node.settings.items() if not _adopt(app, name, data)]
    lacks = f"the Celery application in a child process that imports {module} lacks"
    if missing:
        raise ConfigError(f"{lacks} {' and '.join(missing)}. {remedy}")
    # A server may have called a factory with its own arguments. The count only suggests that the tasks are affected.
    if node.flask_apps_count and not node.is_probed and _count_flask_apps() < node.flask_apps_count:
        _log.warning("! %s a Flask application of the node's process, so its tasks may use another. %s", lacks, remedy)
    return app


def _count_flask_apps() -> int:
    flask_class = getattr(sys.modules.get("flask"), "Flask", None)
    return 0 if flask_class is None else sum(issubclass(type(item), flask_class) for item in gc.get_objects())


def _repeat(creator: Creator) -> None:
    try:
        imported = import_module(creator.module)
        # The import of the main script may have made this call already.
        if creator.function and not (apps_of_nodes and "__mp_main__" in sys.modules):
            getattr(imported, creator.function)(**pickle.loads(creator.arguments))
    except Exception, SystemExit:  # The settings alone may be enough.
        _log.warning("! a child process cannot run %s to configure Celery", creator.module, exc_info=True)


def _adopt(app: Any, name: str, data: bytes | None) -> bool:
    """Give a setting the node's value. If that is impossible, return whether this process has a value of its own."""
    own = _setting(app, name)
    try:
        value = pickle.loads(data or b"")
    except Exception:  # It may refer to the node's main module.
        return bool(own is not defaults.DEFAULTS.get(name))
    if _pickled(own) != data:
        app.conf[app.conf._to_keys(name)[0]] = value  # With a namespace, the prefixed name has precedence.
    return True


def _setting(app: Any, name: str) -> Any:
    # Only the attributes take environment variables into account.
    return getattr(app.conf, name) if name in _ADDRESSES else app.conf.get(name)


def _other_addresses(app: Any, node: Description) -> list[str]:
    return [name for name in _ADDRESSES if node.settings[name] not in (None, _pickled(_setting(app, name)))]


def _missing_classes(app: Any, node: Description) -> list[str]:
    # Each call of a factory can add another class of the same name.
    return [*(Counter(node.task_classes) - Counter(_task_classes(app)))]


def _task_classes(app: Any) -> list[str]:
    # Reading `app.Task` would create the class before a factory has chosen it.
    classes: list[type] = (getattr(app, "__dict__", {}).get("Task") or symbol_by_name(app.task_cls)).mro()
    own: list[Any] = [item for item in classes if issubclass(item, celery.Task)]
    return sorted(
        item.__name__ for item in own if not item.__module__.startswith("celery.") and item.__name__ != "Task"
    )


class _SettingPickler(pickle.Pickler):
    def persistent_id(self, obj: Any) -> None:
        if isinstance(obj, celery.Celery):  # Unpickling would create a second application.
            raise pickle.PicklingError


def _pickled(value: object) -> bytes | None:
    data = io.BytesIO()
    try:
        _SettingPickler(data).dump(value)
    except Exception:
        return None
    return data.getvalue()
