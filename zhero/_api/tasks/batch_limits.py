"""The option `call_limits`: rate limits that count the calls of a batch task.

Each call needs one permit request (see `permits.py`) of an internal task that has all of these limits. The owner
therefore grants them together.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any, cast

from zhero._model.schema.batching import call_permit_task
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.values import TaskSpec
from zhero._runtime.executor.handlers import CallLimits
from zhero._system.errors import TaskInvalid

from .decorator import task
from .limits import Limit, limit_spec, parse_shared_limits
from .permits import NodePermitSource
from .task import Task


def parse_call_limits(value: object) -> tuple[Limit, ...]:
    """Validate the option `call_limits`. Raise `ValueError` unless it is a collection of named rate limits."""
    if _has_unnamed(value):
        raise ValueError("expected a list of named rate limits, such as [zhero.Limit('provider', rate='60/min')]")
    limits = parse_shared_limits(value)
    for limit in limits:
        if limit.running is not None or limit.in_order:
            raise ValueError(
                f"only a rate can count calls: move `running` and `in_order` of the limit {limit.name!r} to a second "
                "limit. To limit the calls that run at once, give the task its own queue"
            )
    if len({limit.name for limit in limits}) < len(limits):
        raise ValueError("two limits have the same name: list each limit once")
    return limits


def _has_unnamed(value: object) -> bool:
    items = cast("Iterable[object]", value) if isinstance(value, str | list | tuple) else ()
    return not all(isinstance(item, Limit) and item.name for item in items)


def check_call_limits(limits: tuple[Limit, ...], spec: TaskSpec, label: str) -> None:
    """Raise `TaskInvalid` if a task cannot have these call limits."""
    if both := sorted({limit.name for limit in limits} & {limit.name for limit in spec.limits}):
        raise TaskInvalid(
            f"{label}: the limit {both[0]!r} would count both the items and the calls: remove it from `limits` or from "
            "`call_limits`"
        )
    if limits and (excess := len(call_permit_task(spec.name)) - NAME_MAX_LENGTH) > 0:
        raise TaskInvalid(
            f"{label}: with `call_limits`, a name can have {len(spec.name) - excess} characters: shorten it"
        )


def permit_task_of(spec: TaskSpec, limits: tuple[Limit, ...]) -> Task:
    """Return the internal task whose jobs are the permit requests of a batch task's calls."""

    async def begin() -> None:
        """Do nothing. Each job of this task counts one call of a batch task against its limits."""

    # With the task's own priority, a backlog of items does not take a shared limit from the jobs of other tasks.
    name = call_permit_task(spec.name)
    return task(name=name, limits=limits, announce=False, priority=spec.priority, queue=spec.queue)(begin)


def limits_for_executor(name: str, limits: tuple[Limit, ...], node: Any) -> CallLimits:
    """Return the means by which the executor of `node` gets a permit for a call of the task `name`."""
    source = NodePermitSource(node, call_permit_task(name).removeprefix(TAKE_TASK_PREFIX), ())
    interval_ms = min([rate.per_ms / rate.starts for rate in map(limit_spec, limits)])
    return CallLimits(partial(source.take, 1), interval_ms / 1000)
