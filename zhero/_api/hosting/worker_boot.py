"""Run a function when a worker process of a WSGI server boots.

WSGI has no startup event, and some servers load the application in a master process that forks the workers and serves
nothing itself (`gunicorn --preload`, uWSGI without `lazy-apps`). A node must start in each worker, never in the master.

The Flask and Django integrations also start their node at the first request, so they still work with a server that this
module does not recognize. No job runs until then, so they log a warning.
"""

import dis
import functools
import sys
import threading
import time
import traceback
from collections.abc import Callable
from importlib import import_module
from types import FrameType
from typing import Any

from zhero._runtime.settings.process_kind import is_development_server, is_reloader, is_test, uwsgi_module
from zhero._system.diagnostics.logger import LOG

LOADERS = (
    "gunicorn.workers.base.load_wsgi",
    "gunicorn.workers.gasgi.load_wsgi",
    "granian._internal.load_target",
    "hypercorn.utils.load_application",
    "uvicorn.config.load",
    "uvicorn.config.load_app",
)
"""The names of the functions that known web servers use to load the application in a worker process."""
POLL_S = 0.02


def defer_to_workers(start: Callable[[], None]) -> bool:
    """Return whether this is a web server's master process. If so, make each worker that it forks call `start`."""
    uwsgi = uwsgi_module()
    if uwsgi is not None and uwsgi.worker_id() == 0:
        _after_uwsgi_fork(uwsgi, start)
        return True
    modules = {frame.f_globals.get("__name__") for frame in _stack()}
    if "gunicorn.app.base" in modules and "gunicorn.workers.base" not in modules:
        _after_gunicorn_fork(start)
        return True
    return False


def after_loading(start: Callable[[], None]) -> bool:
    """Arrange for `start` to be called in each worker process once the web server has loaded the application.

    Call this function while the application is being set up. Outside a known web server, it returns False.
    """
    # Do not call `start` now: jobs must not run before the application's setup is complete.
    if defer_to_workers(start):
        return True
    loader = _loader_frame()
    if loader is not None:
        arguments = (threading.get_ident(), loader, start)
        threading.Thread(target=_start_after_return, args=arguments, name="zhero-boot", daemon=True).start()
    return loader is not None


@functools.cache
def warn_of_late_start(remedy: str) -> None:
    """Warn that a request has had to start the node, so that jobs and schedules have waited for that request."""
    if not (is_test() or is_development_server()):
        LOG.warning("! the node starts only now, at the first request, and has run no jobs until then: %s", remedy)


def _after_uwsgi_fork(uwsgi: Any, start: Callable[[], None]) -> None:
    # uWSGI has a single hook. The application may have set it already, directly or through uwsgidecorators.
    previous = getattr(uwsgi, "post_fork_hook", None)

    def hook() -> None:
        if previous is not None:
            previous()
        if uwsgi.worker_id() != 0:  # uWSGI's helper processes (mules and spoolers) run the hook too.
            start()

    uwsgi.post_fork_hook = hook


def _after_gunicorn_fork(start: Callable[[], None]) -> None:
    # Not the post_worker_init setting: a reload (SIGHUP) resets settings and does not load the application again.
    worker_class: Any = import_module("gunicorn.workers.base").Worker
    previous = worker_class.init_process

    # A worker class can replace `load_wsgi`, but it must call the `init_process` of its base class.
    def init_process(worker: Any) -> None:
        load = worker.load_wsgi

        def load_and_start() -> None:
            load()
            start()

        worker.load_wsgi = load_and_start
        previous(worker)

    worker_class.init_process = init_process


def _stack() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(sys._getframe())]  # pyright: ignore[reportPrivateUsage]


def _loader_frame() -> FrameType | None:
    """Return the stack frame of the web server's function that is currently loading the application, or None."""
    stack = _stack()
    uwsgi = uwsgi_module()
    if uwsgi is not None:
        return stack[-1]  # uWSGI loads it from C
    frames = {f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}": frame for frame in stack}
    if "flask.cli.run_command" in frames and not is_reloader():
        return frames.get("flask.cli.load_app")
    return next((frames[name] for name in LOADERS if name in frames), None)


def _start_after_return(thread_id: int, loader: FrameType, start: Callable[[], None]) -> None:
    while _is_running(loader, thread_id):
        time.sleep(POLL_S)
    # If the loader raised instead of returning, the application is half initialized and must not run jobs.
    if dis.opname[loader.f_code.co_code[loader.f_lasti]].startswith("RETURN"):
        start()


def _is_running(frame: FrameType, thread_id: int) -> bool:
    current = sys._current_frames().get(thread_id)  # pyright: ignore[reportPrivateUsage]
    while current is not None and current is not frame:
        current = current.f_back
    return current is frame
