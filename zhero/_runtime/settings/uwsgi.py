"""Detect the uWSGI server, and check that its options let a node shut down gracefully."""

import sys
from typing import Any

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
