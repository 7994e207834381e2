"""A backend for Django's tasks: `TASKS = {"default": {"BACKEND": "zhero.django.Backend"}}`.

The backend also runs the native tasks (`@zhero.task`) in the `tasks.py` of each installed application.

Each process that serves requests runs one node; `wsgi()` and `asgi()` start it when the worker boots. Management
commands are clients of those nodes. With `"zhero.django"` in `INSTALLED_APPS`, the command `manage.py zhero` starts a
process that runs tasks but serves no requests.

`docs/frameworks/django.md` has the rules for processes, connections, results, signals and tests.
"""

from zhero._system.integrations import require_version

require_version("django")

from zhero._integrations.django.backend import Backend, ImmediateBackend, get_hub
from zhero._integrations.django.commit import enqueue_on_commit, send_on_commit
from zhero._integrations.django.servers import asgi, wsgi
from zhero._integrations.django.streams import progress_view, stream_view
from zhero._system.public_classes import publish

__all__ = [
    "Backend",
    "ImmediateBackend",
    "asgi",
    "enqueue_on_commit",
    "get_hub",
    "progress_view",
    "send_on_commit",
    "stream_view",
    "wsgi",
]
publish(__name__, Backend, ImmediateBackend)
