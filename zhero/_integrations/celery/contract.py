"""All imports from Celery and kombu, declared as `Any` because neither has type annotations.

Some of these names are internal to Celery, which is why the extra `celery` pins the tested versions.
"""

from importlib import import_module
from typing import Any

from zhero._system.integrations import require_version

require_version("celery")

TESTED_VERSIONS = ((5, 6), (5, 7))

celery: Any = import_module("celery")
app_state: Any = import_module("celery._state")
backends: Any = import_module("celery.backends.base")
beat: Any = import_module("celery.beat")
defaults: Any = import_module("celery.app.defaults")
exceptions: Any = import_module("celery.exceptions")
platforms: Any = import_module("celery.platforms")
results: Any = import_module("celery.result")
schedules: Any = import_module("celery.schedules")
signals: Any = import_module("celery.signals")
states: Any = import_module("celery.states")
times: Any = import_module("celery.utils.time")
trace: Any = import_module("celery.app.trace")

backend_by_url: Any = import_module("celery.app.backends").by_url
ExceptionInfo: Any = import_module("billiard.einfo").ExceptionInfo
Message: Any = import_module("kombu.message").Message
OperationalError: type[Exception] = import_module("kombu.exceptions").OperationalError
Request: Any = import_module("celery.worker.request").Request
maybe_list: Any = import_module("kombu.utils.functional").maybe_list
saferepr: Any = import_module("celery.utils.saferepr").saferepr
serialization: Any = import_module("kombu.serialization")
symbol_by_name: Any = import_module("kombu.utils.imports").symbol_by_name
virtual: Any = import_module("kombu.transport.virtual")


def find_app(task_name: str = "") -> Any:
    """Return the application that has the task, or else the current one. kombu does not tell a transport its app."""
    current = app_state.get_current_app()
    if current.autofinalize:  # Until then, the application lacks the tasks that nothing has called yet.
        current.finalize(auto=True)
    if task_name in current._tasks:
        return current
    return next((app for app in list(app_state._get_active_apps()) if task_name in app._tasks), current)
