"""Detect whether this process is a test runner, a web server, a development server or its auto-reloader.

Test runners and auto-reloaders load the application's code. They must not join the cluster of the real application,
which may be running on the same machine.
"""

import os
import signal
import sys
import time
from importlib.util import find_spec
from typing import Any
lazy import asyncio

from zhero._system.concurrency.loaded_modules import loaded_module
from zhero._system.concurrency.reloader_exit import is_reloader_child
from zhero._system.diagnostics.private_names import has_private_names, warn_of_change
from zhero._system.os.ancestors import origin_of_variable

WERKZEUG_RELOADER_MODULE = "werkzeug._reloader"
RELOADER_WAIT_S = 60.0
"""How long a node keeps checking whether its process has turned into the auto-reloader of a development server."""
POLL_INTERVAL_S = 0.1
DJANGO_PROGRAMS = ("manage.py", "django-admin", "django")
DJANGO_SERVERS = ("runserver", "runserver_plus")
MULTIPROCESSING_SERVERS = ("uvicorn", "granian", "hypercorn")
SERVER_PROGRAMS = (*MULTIPROCESSING_SERVERS, "daphne")
PREFIX = "ZHERO_"
"""The start of the names of the environment variables that hold settings."""
RUN_VARIABLE = "_ZHERO_TEST_RUN"
"""The environment variable that passes the id of a test run to subprocesses.

Its name does not start with `ZHERO_`, because that prefix is reserved for settings.
"""
PYTEST_RUN_VARIABLE = "_ZHERO_PYTEST_RUN"
"""The same for pytest, on a system that does not show which process has set `PYTEST_VERSION`."""
RELOADED_VARIABLE = "_ZHERO_RELOADED"
"""The environment variable that marks the child process of `--reload`."""


def is_test() -> bool:
    """Return whether this process is a test runner, or was started by one."""
    return "PYTEST_VERSION" in os.environ or RUN_VARIABLE in os.environ or _is_unittest()


def is_test_runner() -> bool:
    """Return whether tests run in this very process, so that it can use zhero's fixtures."""
    return ("PYTEST_VERSION" in os.environ and "_pytest.main" in sys.modules) or _is_unittest()


def fixture_hint() -> str:
    """Return a sentence to append to an error about a missing node, or "" outside a test."""
    if not is_test_runner():
        return ""
    return (
        '. In a test, use the pytest fixture `zhero_inline` (with pytest_plugins = ["zhero.pytest_plugin"] in '
        "conftest.py). With unittest or `manage.py test`, call "
        "`self.enterContext(zhero.testing.override_node(inline=True))` in `setUp`"
    )


def is_gunicorn() -> bool:
    """Return whether this process belongs to a gunicorn server."""
    return "gunicorn.arbiter" in sys.modules and os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn/")


def is_web_server() -> bool:
    """Return whether this process belongs to a known web server that stops gracefully."""
    if is_gunicorn() or uwsgi_module() is not None or _program_name() in SERVER_PROGRAMS:
        return True
    return getattr(signal.getsignal(signal.SIGTERM), "__module__", None) == "uvicorn.server"  # `uvicorn.run(app)`


def is_server_worker() -> bool:
    """Return whether this process is a worker of a web server, which can start its successor before it stops."""
    if is_gunicorn() or uwsgi_module() is not None:
        return True
    process = loaded_module("multiprocessing.process")
    has_parent = process is not None and process.parent_process() is not None
    return has_parent and any(name in sys.modules for name in MULTIPROCESSING_SERVERS)


def id_of_test_run() -> str:
    """Return the id that a test runner shares with its subprocesses. Parallel test workers have different ids."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        return f"{os.environ.get('PYTEST_XDIST_TESTRUNUID', '')[:8]}-{os.environ['PYTEST_XDIST_WORKER']}"
    if "PYTEST_VERSION" in os.environ:
        return _id_of_pytest_run()
    if _is_parallel_django_test():
        os.environ[RUN_VARIABLE] = str(os.getpid())
    return os.environ.setdefault(RUN_VARIABLE, str(os.getpid()))


def _is_parallel_django_test() -> bool:
    runner, consequence = loaded_module("django.test.runner"), "the processes of `test --parallel` share a cluster"
    return (
        runner is not None and has_private_names(runner, "_worker_id", otherwise=consequence) and runner._worker_id > 0
    )


def _is_unittest() -> bool:
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    return (spec is not None and spec.name == "unittest.__main__") or django_command() == "test"


def _id_of_pytest_run() -> str:
    """Return the process id of pytest, which is either this process or one of its ancestors."""
    # The pytest process does not always import zhero, so zhero cannot rely on it to export an id.
    if (pid := origin_of_variable("PYTEST_VERSION")) is not None:
        return str(pid)
    # If pytest has exported none, the parent at least gives the subprocesses of a test one id, which other runs lack.
    return os.environ.setdefault(PYTEST_RUN_VARIABLE, str(os.getpid() if is_test_runner() else os.getppid()))


def django_command() -> str | None:
    """Return the Django management command that this process runs.

    The result is "" if no command was given, and None if the program is not `manage.py` or `django-admin`.
    """
    return (sys.argv[1:2] or [""])[0] if _program_name() in DJANGO_PROGRAMS else None


def is_reloaded() -> bool:
    """Return whether the option `--reload` of zhero has started this process, which must then run the node."""
    return RELOADED_VARIABLE in os.environ


def is_reloader() -> bool:
    """Return whether this process is the auto-reloader of a development server, such as `manage.py runserver`.

    An auto-reloader only watches source files. Its child process serves the requests.
    """
    arguments = sys.argv[1:]
    # With `flask run --debug` and `manage.py runserver`, parent and child both load the application, and an environment
    # variable marks the child.
    if is_reloader_child():
        return False
    # `app.run(debug=True)` turns a running process into a reloader. Only such a process imports this module.
    if WERKZEUG_RELOADER_MODULE in sys.modules:
        return True
    if django_command() == "zhero":
        return "--reload" in arguments and not is_reloaded()
    if _program_name() in DJANGO_PROGRAMS:
        return django_command() in DJANGO_SERVERS and "--noreload" not in arguments
    return _is_flask_in_development() and "--no-reload" not in arguments


def is_development_server() -> bool:
    """Return whether this process serves requests or runs jobs during development, and is therefore restarted often.

    The answer can be wrong while `multiprocessing` is still importing the main module.
    """
    if is_reloaded() or django_command() in DJANGO_SERVERS or _is_flask_in_development():
        return True
    if os.environ.get("WERKZEUG_RUN_MAIN") == "true" and "WERKZEUG_SERVER_FD" in os.environ:  # `app.run(debug=True)`
        return True
    if _program_name() == "fastapi" and sys.argv[1:2] == ["dev"]:
        return True
    return "uvicorn" in sys.modules and _is_reloaded_by_uvicorn()


def _is_reloaded_by_uvicorn() -> bool:
    module = loaded_module("multiprocessing.process")
    if module is None or module.parent_process() is None:
        return False
    if _program_name() == "uvicorn" and "--reload" in sys.argv:
        return True
    # uvicorn passes its configuration to the process that it reloads, however the option was given.
    process, consequence = module.current_process(), "a reload of uvicorn waits for running jobs as in production"
    if not has_private_names(process, "_kwargs", otherwise=consequence):
        return False
    return getattr(process._kwargs.get("config"), "should_reload", False) is True


def is_flask_server() -> bool:
    """Return whether this process runs Flask's own server, which is meant for development even without a reloader."""
    return _program_name() == "flask" or "WERKZEUG_SERVER_FD" in os.environ


def _is_flask_in_development() -> bool:
    arguments = sys.argv[1:]
    if _program_name() != "flask" or "run" not in arguments:
        return False
    debug = os.environ.get("FLASK_DEBUG", "").lower() not in ("", "0", "false", "no")
    return "--reload" in arguments or ("--no-debug" not in arguments and (debug or "--debug" in arguments))


async def wait_for_reloader() -> bool:
    """Wait until this process becomes the auto-reloader of a development server, and return True if it does.

    Return False if that cannot happen, or has not happened within `RELOADER_WAIT_S`.
    """
    if hasattr(sys.modules.get("werkzeug"), "run_simple") and find_spec(WERKZEUG_RELOADER_MODULE) is None:
        warn_of_change(WERKZEUG_RELOADER_MODULE, "the reloader of `app.run(debug=True)` runs jobs with outdated code")
    deadline = time.monotonic() + RELOADER_WAIT_S
    while "werkzeug" in sys.modules and not is_reloader_child() and time.monotonic() < deadline:
        if WERKZEUG_RELOADER_MODULE in sys.modules:
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return False


def _program_name() -> str:
    """Return the name of the running program. For `python -m flask`, that is the name of the package."""
    folder, name = os.path.split(sys.argv[0] if sys.argv else "")
    return os.path.basename(folder) if name == "__main__.py" else name.removesuffix(".exe")


# Set the id on import, because a test may start a subprocess before it reads any settings.
if is_test_runner():
    os.environ.setdefault(RUN_VARIABLE if _is_unittest() else PYTEST_RUN_VARIABLE, str(os.getpid()))


# --- uwsgi ------------------------------------------------------------------------------------------------------------
# Detect the uWSGI server, and check that its options let a node shut down gracefully.

_GRACEFUL_STOP = "gracefully_kill_them_all"


def uwsgi_module() -> Any:
    """Return the `uwsgi` module if this process runs under the uWSGI server, and otherwise None."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") else None


def uwsgi_stop_warning() -> str:
    """Return a warning if this process runs under uWSGI and no signal stops that server gracefully, or else "".

    By default, uWSGI ends its workers at once. A worker that is handling a request then exits without running any
    Python code, so no exit hook can drain the node.
    """
    uwsgi = uwsgi_module()
    if uwsgi is None or any(_GRACEFUL_STOP in repr(value) for value in uwsgi.opt.values()):
        return ""
    return (
        "uWSGI does not stop gracefully on SIGTERM, which can kill running jobs: "
        f'start it with --master --hook-master-start "unix_signal:15 {_GRACEFUL_STOP}"'
    )
