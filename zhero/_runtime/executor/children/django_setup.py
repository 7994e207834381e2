"""Set up Django in a child process, if the node's process has set it up.

This module is not part of `zhero.django`, because a project that starts its own node never imports that package.
"""

import os
import sys
from contextlib import suppress
from importlib import import_module
from typing import Any

from zhero._system.diagnostics.logger import LOG

from ..django_connections import has_test_environment, job_connections
from .frameworks import Framework


def describe() -> Framework | None:
    """In the node, return how a child process sets up Django, or None if this process has no Django project."""
    apps: Any = getattr(sys.modules.get("django.apps"), "apps", None)
    if apps is None or not apps.ready:
        return None
    settings: Any = import_module("django.conf").settings
    # An attribute of overridden settings, as in a test, is None.
    module = settings.SETTINGS_MODULE or os.environ.get("DJANGO_SETTINGS_MODULE")
    if not module:  # the program calls `settings.configure`, and so sets up Django itself
        return None
    names = {alias: str(options["NAME"]) for alias, options in settings.DATABASES.items() if options.get("NAME")}
    return Framework("Django", __name__, [module, names, bool(settings.DEBUG) if has_test_environment() else None])


def set_up(settings_module: str, database_names: dict[str, str], test_debug: bool | None = None) -> None:
    """Load the settings and the apps. `test_debug` is the setting `DEBUG` of a test, or None outside a test."""
    os.environ["DJANGO_SETTINGS_MODULE"] = settings_module
    databases = import_module("django.conf").settings.DATABASES
    # A test runner replaces the names, and a job of a test must not use the real database.
    for alias in databases.keys() & database_names.keys():
        databases[alias]["NAME"] = database_names[alias]
    for options in (database.get("OPTIONS", {}) for database in databases.values()):
        if options.get("pool") is True:  # By default, each child would keep four connections open for its one job.
            options["pool"] = {"min_size": 1, "max_size": 4}
    if test_debug is not None:  # This comes first, because `setup` runs code that can send mail.
        import_module("django.test.utils").setup_test_environment(debug=test_debug)
    import_module("django").setup()


def before_fork() -> None:
    """Close the database connections and pools that imports have opened. Django opens new ones on demand."""
    for connection in import_module("django.db").connections.all():
        connection.close()
        if not connection.settings_dict["OPTIONS"].get("pool"):
            continue
        if hasattr(connection, "close_pool"):
            # Django raises this error again if a job uses the database.
            with suppress(import_module("django.core.exceptions").ImproperlyConfigured):
                connection.close_pool()
        else:
            LOG.warning(
                "! zhero cannot close the connection pool of the database %r before a fork, so child processes share "
                "it if an import has opened it: do not query that database on import",
                connection.alias,
            )


around_job = job_connections
