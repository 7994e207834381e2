"""All imports from Django that the backend needs, declared as `Any` because Django has no type annotations.

The task framework is `django.tasks` since Django 6.0, and the package `django-tasks` before that.
"""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

PACKAGE = "django.tasks" if find_spec("django.tasks") is not None else "django_tasks"
HAS_TASK_FRAMEWORK = find_spec(PACKAGE) is not None
"""Whether the task framework is installed. A project that has only Celery tasks does not need it."""
_NEEDS_FRAMEWORK = "zhero's task backend needs Django 6.0 or later, or the package django-tasks"


class _Missing:
    """The base class of zhero's backends and results while the task framework is not installed."""

    def __init__(self, *args: object, **kwargs: object) -> None:
        raise ImproperlyConfigured(_NEEDS_FRAMEWORK)

    def __class_getitem__(cls, alias: object) -> object:  # as in `task_backends[alias]`
        raise ImproperlyConfigured(_NEEDS_FRAMEWORK)


class _MissingModule:
    def __getattr__(self, name: str) -> type:
        return _Missing


def _import(module: str) -> Any:
    if module.startswith(PACKAGE) and not HAS_TASK_FRAMEWORK:
        return _MissingModule()
    return import_module(module)


_base, _errors, _signals = (_import(f"{PACKAGE}.{name}") for name in ("base", "exceptions", "signals"))

BaseTaskBackend: Any = _import(f"{PACKAGE}.backends.base").BaseTaskBackend
ImmediateBackend: Any = _import(f"{PACKAGE}.backends.immediate").ImmediateBackend
InvalidTask: Any = getattr(_errors, "InvalidTask", None) or _errors.InvalidTaskError
Status: Any = _base.TaskResultStatus
Task: Any = _base.Task
TaskContext: Any = _base.TaskContext
TaskError: Any = _base.TaskError
TaskResult: Any = _base.TaskResult
TaskResultDoesNotExist: Any = _errors.TaskResultDoesNotExist
TaskResultMismatch: Any = _errors.TaskResultMismatch
normalize_json: Any = _base.normalize_json
task_backends: Any = _import(PACKAGE).task_backends
task_enqueued: Any = _signals.task_enqueued
task_finished: Any = _signals.task_finished
task_started: Any = _signals.task_started

AppConfig: Any = _import("django.apps").AppConfig
BaseCommand: Any = _import("django.core.management.base").BaseCommand
CommandError: Any = _import("django.core.management.base").CommandError
DatabaseError: Any = _import("django.db").DatabaseError
ImproperlyConfigured: Any = _import("django.core.exceptions").ImproperlyConfigured
apps: Any = _import("django.apps").apps
async_to_sync: Any = _import("asgiref.sync").async_to_sync
autodiscover_modules: Any = _import("django.utils.module_loading").autodiscover_modules
checks: Any = _import("django.core.checks")
connections: Any = _import("django.db").connections
request_started: Any = _import("django.core.signals").request_started
settings: Any = _import("django.conf").settings
sync_to_async: Any = _import("asgiref.sync").sync_to_async
transaction: Any = _import("django.db.transaction")
