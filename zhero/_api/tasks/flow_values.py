"""The arguments of workflow steps: placeholders, the failures that a cleanup step receives, and step options."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NoReturn, cast

from zhero._model.schema.definitions import parse_definition
from zhero._system.errors import ParamsInvalid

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

    def __bool__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} has no value yet, so it cannot be a condition: test the result inside a task, or write "
            "`is not None` to tell a step from None"
        )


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

    Raises:
        ParamsInvalid: The keyword could also be an argument of the task's function.
    """
    options = {name: kwargs.pop(name) for name in names if name in kwargs}
    if isinstance(task, Task):  # The cluster checks a task that is given by name.
        for name in options:
            if may_take(task, name) and name not in definition_of(task).bind(args, {}):
                raise ParamsInvalid(
                    f"task {task.name}: {name} could be an option of the step or an argument of the task: use "
                    "flow.add_step, which takes the two separately, or rename the parameter"
                )
    return options


def may_take(task: Task | str, name: str) -> bool:
    """Return whether a task may have a parameter `name`. Only the cluster can check a task that is given by name."""
    if isinstance(task, str) or not (text := task.__zhero__.code):
        return True
    definition = parse_definition(text)
    return definition.takes_any or name in (*definition.required, *definition.optional)
