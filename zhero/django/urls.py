"""URL patterns of the dashboard: `path("jobs/", include("zhero.django.urls"))`."""

from importlib import import_module
from typing import Any

from zhero._integrations.django.dashboard import dashboard, monitoring

re_path: Any = import_module("django.urls").re_path

app_name = "zhero"
urlpatterns = [
    re_path(r"^(?P<path>live|ready|metrics)$", monitoring, name="monitoring"),
    re_path(r"^(?P<path>.*)$", dashboard, name="dashboard"),
]
