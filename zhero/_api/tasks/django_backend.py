"""Find zhero's backend in the settings of a Django project. A module that defines native tasks does not import it."""

import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from typing import Any, Protocol, cast

from .template import HubBase


class Project(Protocol):
    """The part of `zhero._integrations.django.process.Process` that lower layers use."""

    def native_hub(self, name: str, task: Any) -> HubBase | None:
        """Return the node or producer through which a native task is enqueued, if the backend runs such tasks."""
        ...

    def node(self) -> Any:
        """Return the backend's node without starting it."""

    def native_tasks(self) -> list[Any]:
        """Return the native tasks that the backend runs."""
        ...


def main_alias() -> str | None:
    """Return the alias of the backend that runs native tasks: "default", or else the first zhero backend in `TASKS`."""
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    backends: Any = getattr(settings, "TASKS", None) if settings is not None and settings.configured else None
    if not isinstance(backends, Mapping):
        return None
    for alias, entry in sorted(cast("Mapping[str, Any]", backends).items(), key=lambda item: item[0] != "default"):
        # Django reports an invalid entry when the backend is used.
        with suppress(ImportError, LookupError, TypeError, AttributeError):
            if hasattr(import_module("django.utils.module_loading").import_string(entry["BACKEND"]), "__zhero_hub__"):
                return alias
    return None


def main_backend() -> Any:
    """Return the backend that runs native tasks, or None if this process has no Django project with such a backend."""
    if (alias := main_alias()) is None:
        return None
    # Importing the backend has loaded this module.
    return sys.modules["zhero._integrations.django.contract"].task_backends[alias]


def django_project() -> Project | None:
    """Return the tasks and the node of `main_backend`, or None."""
    backend = main_backend()
    return None if backend is None else cast("Project", backend._process)
