"""All imports from Django that the backend needs, declared as `Any` because Django has no type annotations."""

from importlib import import_module
from typing import Any

_base, _errors, _signals = (import_module(f"django.tasks.{name}") for name in ("base", "exceptions", "signals"))

BaseTaskBackend: Any = import_module("django.tasks.backends.base").BaseTaskBackend
ImmediateBackend: Any = import_module("django.tasks.backends.immediate").ImmediateBackend
InvalidTask: Any = _errors.InvalidTask
Status: Any = _base.TaskResultStatus
Task: Any = _base.Task
TaskContext: Any = _base.TaskContext
TaskError: Any = _base.TaskError
TaskResult: Any = _base.TaskResult
TaskResultDoesNotExist: Any = _errors.TaskResultDoesNotExist
TaskResultMismatch: Any = _errors.TaskResultMismatch
normalize_json: Any = _base.normalize_json
task_backends: Any = import_module("django.tasks").task_backends
task_enqueued: Any = _signals.task_enqueued
task_finished: Any = _signals.task_finished
task_started: Any = _signals.task_started

AppConfig: Any = import_module("django.apps").AppConfig
BaseCommand: Any = import_module("django.core.management.base").BaseCommand
CommandError: Any = import_module("django.core.management.base").CommandError
DatabaseError: Any = import_module("django.db").DatabaseError
ImproperlyConfigured: Any = import_module("django.core.exceptions").ImproperlyConfigured
apps: Any = import_module("django.apps").apps
async_to_sync: Any = import_module("asgiref.sync").async_to_sync
autodiscover_modules: Any = import_module("django.utils.module_loading").autodiscover_modules
checks: Any = import_module("django.core.checks")
connections: Any = import_module("django.db").connections
request_started: Any = import_module("django.core.signals").request_started
settings: Any = import_module("django.conf").settings
sync_to_async: Any = import_module("asgiref.sync").sync_to_async
transaction: Any = import_module("django.db.transaction")
