"""Django views for the dashboard: `path("jobs/", include("zhero.django.urls"))`.

Staff users with the permission `zhero.view_dashboard` can view the dashboard, and superusers can also use its actions.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from zhero._dashboard.messages import Request
from zhero._dashboard.site import Dashboard, Source

from .backend import Backend, process_for
from .contract import task_backends

View = Callable[..., Any]

VIEW_PERMISSION = "zhero.view_dashboard"
"""The permission that `models.py` declares. Superusers have it even if `zhero.django` is not an installed app."""

# Imported here and not in `contract`: they need models, which are not loaded yet while Django is being set up.
HttpResponse: Any = import_module("django.http").HttpResponse
PermissionDenied: Any = import_module("django.core.exceptions").PermissionDenied
csrf_exempt: Callable[[View], View] = import_module("django.views.decorators.csrf").csrf_exempt
non_atomic_requests: Callable[[View], View] = import_module("django.db.transaction").non_atomic_requests
redirect_to_login: Any = import_module("django.contrib.auth.views").redirect_to_login


@csrf_exempt  # The dashboard accepts only same-origin JSON, so it needs no CSRF token.
def dashboard(request: Any, path: str) -> Any:
    """Serve the dashboard's page and API to staff users who have the permission."""
    user = request.user
    if not user.is_authenticated:
        return redirect_to_login(request.get_full_path())
    if not (user.is_active and user.is_staff and user.has_perm(VIEW_PERMISSION)):
        raise PermissionDenied(f"the dashboard needs a staff user with the permission {VIEW_PERMISSION}")
    return _respond(Dashboard(_hub(), lambda _: user.get_username(), read_only=not user.is_superuser), request, path)


@non_atomic_requests  # a probe must not fail because the database is down
def monitoring(request: Any, path: str) -> Any:
    """Serve the health probes, which are public, and the metrics, which have their own token."""
    return _respond(Dashboard(_hub(), lambda _: False), request, path)


vars(monitoring)["login_required"] = False  # The effect of `login_not_required`, which Django before 5.1 lacks.


def _respond(app: Dashboard, request: Any, path: str) -> Any:
    web_request = Request(
        request.method,
        f"/{path}",
        request.GET.dict(),
        {name.lower(): value for name, value in request.headers.items()},
        request.body,
        request.META.get("REMOTE_ADDR", ""),
    )
    response = app.handle_sync(web_request)
    return HttpResponse(response.body, status=response.status, headers=dict(response.all_headers()))


def _hub() -> Source:
    """Return the node or client of Django's default task backend.

    Return None if the default backend is not a zhero backend. The dashboard then uses the only node in this process.
    """
    backend = task_backends["default"]
    return process_for(backend).hub() if isinstance(backend, Backend) else None
