"""The arguments of workflow steps: placeholders, the failures that a cleanup step receives, and step options."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from typing import Any, Literal, NoReturn, cast

from ..core.rules.definitions import parse_definition
from ..diagnostics.logger import LOG
from ..errors import ParamsInvalid
from .task import Task
from .template import definition_of


class Placeholder:
    """A value that is known only when a workflow runs. It cannot be used while the workflow is being built."""

    __slots__ = ()

    def __str__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} has no value yet, so you cannot put it into a string: pass it to the task as an argument of its "
            "own, and build the string there"
        )

    def __format__(self, format_spec: str) -> NoReturn:
        self.__str__()

    def __bool__(self) -> bool:
        # This does not raise, because `if previous:` is also a common way to tell a step from None.
        _warn_of_truth_test()
        return True


def find_placeholder(value: object) -> Placeholder | None:
    """Return a placeholder that is nested in the lists, tuples, sets and dicts of `value`, or None."""
    pending, seen = [value], set[int]()
    while pending:
        item = pending.pop()
        if isinstance(item, Placeholder):
            return item
        if id(item) in seen:  # A container can contain itself.
            continue
        if isinstance(item, dict):
            mapping = cast("dict[object, object]", item)
            seen.add(id(mapping))
            pending += mapping.values()
        elif isinstance(item, list | tuple | set | frozenset):
            items = cast("Iterable[object]", item)
            seen.add(id(items))
            pending += items
    return None


@cache
def _warn_of_truth_test() -> None:
    LOG.warning(
        "! a workflow step was used as a condition: a step has no result yet and is always true. Test the result "
        "inside a task, or write `is not None`"
    )


class CleanupInput(Placeholder):
    """The placeholder that `Flow.failures` or `Flow.partial` returns. `step` is the argument of `Flow.partial`."""

    __slots__ = ("kind", "step")

    def __init__(self, kind: Literal["failures", "partial"], step: object = None) -> None:
        self.kind: Literal["failures", "partial"] = kind
        self.step = step

    def __repr__(self) -> str:
        return "flow.failures" if self.kind == "failures" else f"flow.partial({self.step!r})"


@dataclass(frozen=True, slots=True)
class StepFailure:
    """A job of a workflow that has not succeeded. A cleanup step receives a list of them through `Flow.failures`.

    Annotate the parameter as `list[zhero.StepFailure]`. Without the annotation, the task receives dicts.

    Attributes:
        job_id: The id of the job, which `node.retry` and `zhero job` accept.
        task: The name of the task. Can be None after a restart or a failover, if the step was cancelled or
            discarded before.
        element: For a job of `Flow.map`, the zero-based position of its element in the list. Otherwise None.
        status: The job's status, such as "failed", "timed_out", "expired" or "cancelled".
        kind: The name of the exception's class.
        message: The exception's message, cut to 500 characters.
    """

    job_id: str
    task: str | None
    element: int | None
    status: str
    kind: str
    message: str


def take_step_options(
    task: object, args: Sequence[Any], kwargs: dict[str, Any], names: Sequence[str]
) -> dict[str, Any]:
    """Remove the options of a step from `kwargs`, and return them.

    A keyword that names a parameter of the task's function stays in `kwargs`, unless `args` already has a value for it.
    """
    options = {name: kwargs.pop(name) for name in names if name in kwargs}
    if not options or not isinstance(task, Task):
        return options  # The cluster checks a task that is given by name.
    definition = parse_definition(task.__zhero__.code)
    declared = {name: options[name] for name in options if name in (*definition.required, *definition.optional)}
    for name in _unbound(task, args, kwargs, declared):
        kwargs[name] = options.pop(name)
        _warn_once(task.name, name, "is passed to the task, and is not an option of the step")
    for name in options if definition.takes_any else ():
        if name not in declared:
            _warn_once(task.name, name, "is an option of the step, and is not passed to the task")
    return options


def may_take(task: Task | str, name: str) -> bool:
    """Return whether a task may have a parameter `name`. Only the cluster can check a task that is given by name."""
    if isinstance(task, str) or not (text := task.__zhero__.code):
        return True
    definition = parse_definition(text)
    return definition.takes_any or name in (*definition.required, *definition.optional)


def _unbound(task: Task, args: Sequence[Any], kwargs: dict[str, Any], declared: dict[str, Any]) -> list[str]:
    """Return the parameters in `declared` that have no value in `args`."""
    for names in ([*declared], *[[name] for name in declared], []):
        try:
            definition_of(task).bind_and_check(args, {**kwargs, **{name: declared[name] for name in names}})
        except ParamsInvalid:
            continue
        return names
    return []  # The call is invalid in any case, and the caller reports why.


@lru_cache(maxsize=1_000)
def _warn_once(task: str, name: str, meaning: str) -> None:
    LOG.warning("! ambiguous workflow argument task=%s: %s %s. Use flow.add_step to be explicit", task, name, meaning)
