"""Let a message follow the commit of Django's transaction, and refuse a wait for its result before that commit."""

import sys
import threading
from collections.abc import Callable
from contextvars import copy_context
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from zhero._api.hub import Hub
from zhero._system.errors import JobNotFound

from .contract import results
from .messages import TaskMessage


class _Deferred:
    """A message that waits for a commit. Only Django's list of hooks refers to it, so a rollback removes it."""

    def __init__(self, message: TaskMessage, call: tuple[Any, Any, Any], deliver: Callable[[], None]) -> None:
        self._headers, self._call, self._deliver = message.headers, call, deliver
        self._context = copy_context()

    def leads_to(self, task_id: str) -> bool:
        """Return whether the task with this id is the message itself, or a later step of its canvas."""
        # Celery's own tasks, such as the one that starts the body of a chord, get the steps as arguments.
        steps = self._call if self._headers["task"].startswith("celery.") else self._call[2]
        return task_id == self._headers["id"] or f"'task_id': {task_id!r}" in repr(steps)

    def send(self) -> None:
        _thread.deferred.discard(self)
        self._context.run(self._deliver)


class _Thread(threading.local):
    def __init__(self) -> None:
        self.deferred = WeakSet[_Deferred]()


_thread = _Thread()


def defer(hub: Hub, app: Any, message: TaskMessage, call: tuple[Any, Any, Any], deliver: Callable[[], None]) -> bool:
    """Call `deliver` after the commit of the calling thread's transaction. Return False if it must be called now.

    Args:
        call: The message's positional arguments, keyword arguments and canvas.
    """
    if message.properties.get("enqueue_on_commit") is False or "django.db" not in sys.modules:
        return False
    deferred, running = _Deferred(message, call, deliver), app.current_worker_task
    # `retry` and `replace` continue the running task. They raise after they have sent, which rolls the block back.
    if running is not None and deferred.leads_to(running.request.id):
        return False
    if not hub._defer_call(deferred.send, message.headers["task"], message.headers["id"]):  # pyright: ignore[reportPrivateUsage]
        return False
    _guard_waits()
    _thread.deferred.add(deferred)
    return True


@cache
def _guard_waits() -> None:
    for name in "get", "wait":
        setattr(results.AsyncResult, name, _guarded(getattr(results.AsyncResult, name)))
    for name in "join", "join_native":
        setattr(results.ResultSet, name, _guarded(getattr(results.ResultSet, name)))


def _guarded(wait: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(wait)
    def guarded(result: Any, *args: Any, **kwargs: Any) -> Any:
        for deferred in _thread.deferred:
            if any(deferred.leads_to(item.id) for item in getattr(result, "results", [result])):
                raise JobNotFound(
                    f"{result!r} is sent only when its transaction commits, so this wait would never end: wait after "
                    "the `atomic` block, or send the task at once with `apply_async(..., enqueue_on_commit=False)`"
                )
        return wait(result, *args, **kwargs)

    return guarded
