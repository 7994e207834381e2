"""The public names that need the engine, which a module that only defines tasks does not import.

All of them are imported in one step: when one of them is first used, when a node is created, or at the first enqueue
without a node. Nothing is imported after that step, because a deploy may replace these files while a process runs.
"""

import contextlib
import functools
import sys
from importlib import import_module

from ._version import __version__
from .tasks import running_nodes

MODULES = [
    "client",
    "history.views",
    "hosting.serving",
    "hub",
    "node",
    "producer.default",
    "queries.failures",
    "queries.workflows",
    "tasks.draft",
    "tasks.flow",
    "tasks.dynamic_schedules.plan",
    "views.deaths",
    "views.durable_steps",
    "views.events",
    "views.exports",
    "views.limits",
    "views.models",
    "views.outboxes",
    "views.problems",
    "views.queues",
    "views.reasons",
    "views.stuck_work",
]


@functools.cache
def import_engine() -> None:
    """Import `MODULES`, and add the public names that they have to the package."""
    _require_same_version()
    package = sys.modules["zhero"]
    for module in [import_module(f"zhero.{name}") for name in MODULES]:
        for name in vars(module).keys() & package.__all__:
            vars(package).setdefault(name, getattr(module, name))


def _require_same_version() -> None:
    path = sys.modules["zhero._version"].__file__ or ""
    # A frozen program has no source files, and no deploy replaces its modules.
    with contextlib.suppress(OSError, UnicodeError), open(path, encoding="utf-8") as file:
        if path.endswith(".py") and f'"{__version__}"' not in file.read():
            raise ImportError(
                f"zhero {__version__} was replaced with another version after this process had imported it: "
                "restart the process"
            )


def get_name(name: str) -> object:
    """Return a public name of the package that has not been imported yet."""
    package = sys.modules["zhero"]
    if name not in package.__all__:
        raise AttributeError(f"module 'zhero' has no attribute {name!r}", name=name, obj=package)
    import_engine()
    return vars(package)[name]


def list_names() -> list[str]:
    package = sys.modules["zhero"]
    return sorted({*vars(package), *package.__all__})


running_nodes.set_engine_importer(import_engine)
