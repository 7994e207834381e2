"""Detect gevent and eventlet, which replace threads with greenlets that share one real thread.

A node cannot run with them. Its background thread makes blocking socket calls, and in a greenlet such a call would
block all other greenlets forever.
"""

from __future__ import annotations

import sys
from typing import Any

from ...errors import NotRunning

_THREAD_MODULES = ("threading", "queue")


def refuse_greenlets() -> None:
    """Raise an error if threads have been replaced with greenlets. Call this before a node or client starts threads.

    Raises:
        NotRunning: gevent or eventlet has patched the threading modules.
    """
    gevent: Any = sys.modules.get("gevent.monkey")
    if gevent is not None and any(map(gevent.is_module_patched, _THREAD_MODULES)):
        raise NotRunning(
            "gevent has replaced threads with greenlets, but zhero needs real threads: run gunicorn with "
            "`-k gthread`, or in your own program call `monkey.patch_all(thread=False, select=False, queue=False)`"
        )
    eventlet: Any = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        raise NotRunning(
            "eventlet has replaced threads with greenlets, but zhero needs real threads: run gunicorn with `-k gthread`"
        )
