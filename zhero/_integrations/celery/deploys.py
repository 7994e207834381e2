"""Calls that only other code accepts, as during a deploy that changes the parameters of a task.

The cluster assigns a call to a node that accepts its arguments, if there is one. Otherwise any node gets the call. If
the sender's own code accepts it, such a node is probably about to be replaced, so it postpones the job.
"""

import inspect
import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, cast

from zhero._runtime.executor.context import current
from zhero._system.errors import Snooze

from .messages import TaskMessage, parameters_of

WAIT_S = 3_600
"""How long a call waits for a node whose code accepts it."""
_POLL_S = (1.0, 30.0)

_VALID = "zhero_valid"
"""The property of a message that names the tasks, among its own and its later steps, whose calls a sender accepts."""

_MAPPING_TASKS = ("celery.map", "celery.starmap", "celery.chunks")
"""Celery's tasks that take a signature `task`, and call its task with each item of `it`."""

_RUNNING: ContextVar[tuple[Collection[str], Collection[str]]] = ContextVar("zhero_celery_steps", default=((), ()))
"""In a running task, the names of the later steps of its canvas, and the tasks among them that are `_VALID`."""

_log = logging.getLogger("zhero")


def mark_valid_calls(message: TaskMessage, app: Any, args: Sequence[Any], kwargs: Any, canvas: Any) -> None:
    """Record in a message which of its calls the code of this process, or of an earlier sender, accepts."""
    name = message.headers["task"]
    calls = [(name, args, kwargs), *_later_calls(name, args, kwargs, canvas)]
    invalid = {name for name, *call in calls if name not in app._tasks or _mismatch(app._tasks[name], *call)}
    earlier = {*_RUNNING.get()[1], *message.properties.get(_VALID, ())}  # A forwarded message has a mark already.
    message.properties[_VALID] = sorted({name for name, *_ in calls if name not in invalid or name in earlier})


def enter_run(message: TaskMessage, request: Any) -> None:
    """Note the later steps of the task that is about to run in the current context."""
    steps = {name for name, *_ in _later_calls(request.name, request.args, request.kwargs, request.message.payload[2])}
    _RUNNING.set((steps, steps.intersection(message.properties.get(_VALID, ()))))


def wait_for_new_code(task: Any, message: TaskMessage, request: Any, loaded_at_s: float) -> None:
    """Raise `Snooze` if this node's code does not accept a call that newer code has sent.

    Args:
        loaded_at_s: When this node loaded its code. A node that started after the call is not waiting to be replaced.
    """
    job = current()
    sent_at_s = job.enqueued_at_ms / 1000
    if task.name not in message.properties.get(_VALID, ()) or loaded_at_s > sent_at_s:
        return
    eta = message.time_in("eta", task.app)
    waited_s = time.time() - max(sent_at_s, 0 if eta is None else eta.timestamp())
    if waited_s < WAIT_S and (problem := _mismatch(task, request.args, request.kwargs)):
        if job.attempt == 1:
            _log.warning(
                "! job waits for code that accepts its arguments task=%s id=%r: %s", task.name, job.job_id, problem
            )
        delay_s = min(max(waited_s / 4, _POLL_S[0]), _POLL_S[1])
        raise Snooze(f"waiting for code that accepts its arguments: {problem}", run_in=delay_s)


class TypingUnlessLaterStep:
    """A value for Celery's `Task.typing` that is false while a running task may send the task as its next step.

    Celery checks a call against the sender's code. Old code would fail a chain whose next step needs new code.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __bool__(self) -> bool:
        return self._name not in _RUNNING.get()[0]


def _mismatch(task: Any, args: Sequence[Any], kwargs: Any) -> str:
    """Return why the task's function does not accept a call, or "" if it does."""
    try:
        inspect.Signature(parameters_of(task)).bind(*args, **kwargs)
        return _mismatch_of_items(task, kwargs) if task.name in _MAPPING_TASKS else ""
    except TypeError as error:
        return str(error)


def _mismatch_of_items(mapping_task: Any, kwargs: Mapping[str, Any]) -> str:
    """Return why the task inside a `map`, `starmap` or `chunks` does not accept one of the items, or "" if it does."""
    inner, items = kwargs.get("task"), kwargs.get("it")
    if not isinstance(inner, dict) or not isinstance(items, list | tuple):  # An iterator must not be used up.
        return ""
    name = cast("Mapping[str, Any]", inner).get("task")
    if (task := mapping_task.app._tasks.get(name)) is None:
        return f"the task {name} is not registered"
    # The items are positional arguments, so only their number matters.
    counts = {1 if mapping_task.name == "celery.map" else len(item) for item in cast("Sequence[Any]", items)}
    problems = (_mismatch(task, [None] * count, {}) for count in sorted(counts))
    return next((f"{name}: {problem}" for problem in problems if problem), "")


def _later_calls(name: str, args: Any, kwargs: Any, canvas: Any) -> Iterator[tuple[str, Sequence[Any], Any]]:
    """Yield the task, the arguments and the keyword arguments of the later steps of a message.

    Each link of a chain has all later links, so steps that differ only in the values of their arguments count once.
    """
    shapes: set[tuple[object, ...]] = set()
    # Celery's own tasks take steps as arguments. Errbacks are left out, because Celery can call them directly.
    pending: list[Any] = [value for key, value in dict(canvas or {}).items() if key != "errbacks"]
    pending += [args, kwargs] if name.startswith("celery.") and name not in _MAPPING_TASKS else []
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            step = cast("Mapping[str, Any]", value)
            if not isinstance(task := step.get("task"), str) or "options" not in step:
                pending += step.values()
                continue
            given, is_mapping = step.get("args") or (), task in _MAPPING_TASKS
            named: Mapping[str, Any] = step.get("kwargs") or {}
            count = len(given) + (not step.get("immutable"))  # with the result of the step before
            if is_mapping or (task, count, *named) not in shapes:
                shapes.add((task, count, *named))
                yield task, [None] * count, named
            if step["options"] and "link" in step["options"]:
                pending.append(step["options"]["link"])
            if step.get("subtask_type") and not is_mapping:
                pending.append(named)
        elif isinstance(value, list | tuple):
            pending += cast("Sequence[Any]", value)
