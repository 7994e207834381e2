"""The options of a Celery task and application that concern zhero."""

from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, cast

from zhero._model.codec.sensitive import is_secret_name
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .contract import times
from .messages import parameters_of

OWN_OPTIONS = (
    *("unique", "limits", "max_running", "rate", "in_order", "executor", "grace", "jobs_per_child", "child_memory"),
    *("sensitive", "backups", "announce", "history", "middleware", "version", "description"),
)
"""The options that a Celery task can have in its attribute `zhero`. Celery has its own way to set the others."""

GRACE_S = 1
"""The time between the hard time limit and the kill. Celery kills at once; this lets `finally` blocks run."""

CHORD_UNLOCK = "celery.chord_unlock"
"""Celery's task that waits for the header of a chord and then sends its body, if the result backend cannot count."""

_TIME_LIMIT_MAX_S = 10 * 365 * 24 * 3_600


def zhero_options(task: Any) -> Mapping[str, Any]:
    """Return the options in the task's attribute `zhero`.

    Raises:
        TaskInvalid: The attribute is not a dict, or has an option that a Celery task cannot have.
    """
    given: object = getattr(task, "zhero", {})
    if not isinstance(given, Mapping):
        raise TaskInvalid(f'task {task.name}: zhero={given!r}: expected a dict, such as {{"unique": True}}')
    options = cast("Mapping[str, Any]", given)
    for name in options.keys() - OWN_OPTIONS:
        raise TaskInvalid(
            f"task {task.name}: `zhero` cannot have the option {name!r}. Use Celery's own option if there is one, or "
            f"one of {', '.join(OWN_OPTIONS)}"
        )
    return options


def sensitive_tasks(app: Any) -> tuple[str, ...]:
    """Return the names of the application's tasks that have sensitive arguments."""
    return _sensitive_tasks(app, len(app._tasks))


@lru_cache(maxsize=16)
def _sensitive_tasks(app: Any, task_count: int) -> tuple[str, ...]:
    return tuple(
        name
        for name, task in list(app._tasks.items())
        if zhero_options(task).get("sensitive") or secret_parameters(task)
    )


def secret_parameters(task: Any) -> list[str]:
    """Return the parameters of a task that are sensitive by their names."""
    named = [item for item in parameters_of(task) if is_secret_name(item.name)]
    return [item.name for item in named if item.annotation not in (bool, "bool") and not isinstance(item.default, bool)]


def executor_of(task: Any) -> str:
    """Return "process" or "thread", as the task or else the setting `worker_pool` chooses."""
    pool = task.app.conf.worker_pool
    executor = zhero_options(task).get("executor", "thread" if pool in ("threads", "gevent", "eventlet") else "process")
    if executor not in ("process", "thread"):
        raise TaskInvalid(f"task {task.name}: executor={executor!r}: a Celery task runs in a 'process' or a 'thread'")
    return str(executor)


def survives_node(task: Any) -> bool:
    """Return whether the task runs again if its node dies or interrupts it."""
    return bool(task.acks_late) or task.name == CHORD_UNLOCK


def parse_time_limits(task_name: str, hard: Any, soft: Any) -> tuple[float, float]:
    """Return the hard and the soft time limit in seconds, or 0 for no limit.

    As in Celery, a limit can be a string, because applications read it from the environment.

    Raises:
        ParamsInvalid: A limit is not a number of seconds between 0 and ten years.
    """

    def parse(name: str, value: Any) -> float:
        with suppress(TypeError, ValueError, OverflowError):
            if 0 <= (seconds := float(value or 0)) <= _TIME_LIMIT_MAX_S:
                return seconds
        raise ParamsInvalid(f"task {task_name}: {name}={value!r}: expected seconds, between 0 and ten years")

    return parse("time_limit", hard), parse("soft_time_limit", soft)


def mapped_options(task: Any) -> dict[str, Any]:
    """Return zhero's equivalents of the Celery options that are the same for all calls of a task."""
    conf = task.app.conf
    options: dict[str, Any] = {"executor": executor_of(task), "interruptible": survives_node(task)}
    try:
        has_rate = times.rate(task.rate_limit) and not conf.worker_disable_rate_limits
    except KeyError, ValueError:
        raise TaskInvalid(f'task {task.name}: rate_limit={task.rate_limit!r}: write "10/s", "10/m" or "10/h"') from None
    if has_rate:
        text = str(task.rate_limit)
        options["rate"] = text if "/" in text else f"{text}/s"
    if options["executor"] == "process":
        options["grace"] = GRACE_S
        options["jobs_per_child"] = conf.worker_max_tasks_per_child or None
        options["child_memory"] = max(int(kib), 1024) * 1024 if (kib := conf.worker_max_memory_per_child) else None
    return options
