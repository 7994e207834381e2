"""Send in the node's process the task signals that Celery sends in the main process of its worker.

A child process does the work that leads to these signals. It passes their arguments to the node, and waits until the
receivers have run there, so that the signals of a task keep their order.
"""

import io
import logging
import pickle
from collections.abc import Callable, Iterable
from functools import partial
from importlib import import_module
from types import TracebackType
from typing import Any

from .contract import Request, celery, signals
from .messages import TaskMessage

SIGNALS = ("worker_ready", "task_received", "task_failure", "task_revoked")
"""The signals of the main process that concern a child. It waits for the first, and relays the others."""
AWAIT_READY = b""
"""The data with which a child waits until the receivers of `worker_ready` have returned."""


def relay_signals(names: Iterable[str], worker: Any, relay: Callable[[bytes], None]) -> None:
    """In a child process, pass the named signals to `relay` from now on, unless a running task causes them."""

    def send(name: str, send_here: Callable[..., Any], sender: Any, **values: Any) -> Any:
        if worker.app.current_worker_task is not None:
            return send_here(sender, **values)
        data = io.BytesIO()
        try:
            _Pickler(data, worker).dump((name, sender, values))
        except Exception:  # Arguments and exceptions can contain anything.
            return send_here(sender, **values)
        relay(data.getvalue())
        return []

    for name in names:
        if name == "worker_ready":
            relay(AWAIT_READY)
        else:
            signal = getattr(signals, name)
            signal.send = partial(send, name, signal.send)
    vars(import_module("celery.worker.request"))["send_revoked"] = signals.task_revoked.send


def send_relayed(data: bytes, worker: Any) -> None:
    """In the node's process, send a signal that a child process has relayed."""
    try:
        name, sender, values = _Unpickler(io.BytesIO(data), worker).load()
    except Exception:
        logging.getLogger("zhero").exception("! cannot read the arguments of a Celery signal from a child process")
    else:
        getattr(signals, name).send(sender, **values)


class _Pickler(pickle.Pickler):
    """A pickler that replaces the objects that each process has for itself with references."""

    def __init__(self, file: io.BytesIO, worker: Any) -> None:
        super().__init__(file)
        self._worker = worker

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, TracebackType):
            return import_module("billiard.einfo").Traceback(obj).__reduce__()
        return NotImplemented

    def persistent_id(self, obj: Any) -> tuple[Any, ...] | None:
        if isinstance(obj, Request):
            sent = obj.message
            # The body has been decompressed.
            headers = {name: value for name, value in sent.headers.items() if name != "compression"}
            message = TaskMessage(headers, sent.properties, sent.content_type, sent.content_encoding, sent.body)
            return obj.task.name, message.pack()
        if isinstance(obj, celery.Task):
            return (obj.name,)
        return () if obj is self._worker else None


class _Unpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, worker: Any) -> None:
        super().__init__(file)
        self._worker = worker

    def persistent_load(self, pid: tuple[Any, ...]) -> Any:
        if not pid:
            return self._worker
        task = self._worker.app.tasks[pid[0]]
        if len(pid) == 1:
            return task
        # The child has checked `accept_content`.
        message = TaskMessage.unpack(pid[1])
        return message.to_request(task, {message.content_type}, hostname=self._worker.hostname)
