"""The public names, which the package imports in two steps so that a process loads only what it needs.

The names that define tasks follow at the first use of any public name. Those that need the engine follow when one of
them is first used, when a node is created, or at the first enqueue without a node. Nothing is imported after that step,
because a deploy may replace these files while a process runs. `lazy import` would load each name at its own time.
"""

import contextlib
import functools
import sys
from importlib import import_module

from zhero._system.public_classes import publish
from zhero._version import __version__

DEFINITION_MODULES = [
    "_api.steps.continuing",
    "_api.steps.decorator",
    "_api.steps.messages",
    "_api.steps.patches",
    "_api.steps.sleeps",
    "_api.streams.emit",
    "_api.tasks.batch",
    "_api.tasks.decorator",
    "_api.tasks.flow_values",
    "_api.tasks.job",
    "_api.tasks.job_filter",
    "_api.tasks.limits",
    "_api.tasks.middleware",
    "_api.tasks.task",
    "_api.tasks.unique",
    "_model.schema.values",
    "_model.views.outcomes",
    "_runtime.executor.backoff",
    "_runtime.executor.children.hooks",
    "_runtime.executor.context",
    "_system.units",
]
ENGINE_MODULES = [
    "_api.client.client",
    "_api.hosting.default",
    "_api.hosting.serving",
    "_api.hub",
    "_api.node.node",
    "_api.queries.failures",
    "_api.queries.workflows",
    "_api.tasks.draft",
    "_api.tasks.dynamic_schedules.plan",
    "_api.tasks.flow",
    "_model.views.durable_steps",
    "_model.views.erasures",
    "_model.views.events",
    "_model.views.exports",
    "_model.views.health",
    "_model.views.limits",
    "_model.views.models",
    "_model.views.outboxes",
    "_model.views.problems",
    "_model.views.queues",
    "_model.views.reasons",
    "_runtime.history.views",
]


@functools.cache
def import_definitions() -> None:
    """Import the public names that a module needs to define tasks, and that their jobs use."""
    _import_names(DEFINITION_MODULES)


@functools.cache
def import_engine() -> None:
    """Import all public names."""
    import_definitions()
    _import_names(ENGINE_MODULES)


def _import_names(modules: list[str]) -> None:
    _require_same_version()
    package = sys.modules["zhero"]
    for module in [import_module(f"zhero.{name}") for name in modules]:
        for name in vars(module).keys() & package.__all__:
            value = getattr(module, name)
            # A module may have imported another class of this name, such as `contextvars.Context`.
            if not isinstance(value, type) or value.__module__ == module.__name__:
                publish("zhero", vars(package).setdefault(name, value))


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
    import_definitions()
    if name not in vars(package):
        import_engine()
    return vars(package)[name]


def list_names() -> list[str]:
    package = sys.modules["zhero"]
    return sorted({*vars(package), *package.__all__})
