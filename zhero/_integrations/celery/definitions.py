"""Define the zhero task that runs a Celery task. Both have the same name and the same parameter names."""

import inspect
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from importlib import import_module
from inspect import Parameter
from types import UnionType
from typing import Annotated, Any, Union, cast, get_args, get_origin

from zhero._api.tasks.decorator import task as zhero_task
from zhero._api.tasks.limits import Limit
from zhero._api.tasks.task import Task
from zhero._api.tasks.unique import Unique
from zhero._runtime.executor.backoff import Backoff
from zhero._system.errors import JobTimedOut, TaskInvalid, TaskNotFound

from . import application
from .deploys import TypingUnlessLaterStep
from .messages import HIDDEN_MESSAGE, ID, MESSAGE, UNNAMED, default_queue, parameters_of, summarize
from .options import mapped_options, secret_parameters, sensitive_tasks, zhero_options
from .processes import process_of
from .running import Run

# Celery decides about retries, so zhero sets no limit. It retries by itself only after a timeout or a crash, and the
# next run reports that to Celery. The backoff keeps a child process that cannot import the task from looping.
_RETRY_OPTIONS: dict[str, Any] = {
    "retries": 10**9,
    "retry_on": JobTimedOut,
    "backoff": Backoff(first_ms=20, max_ms=5_000),
}


def define(task: Any, app_location: tuple[str, str] | None, loaded_at_s: float) -> Task:
    """Return the zhero task for a Celery task.

    Args:
        app_location: The module and the name of the application, from which a child process imports it.
        loaded_at_s: The time of day at which the node loaded the application.

    Raises:
        TaskInvalid: An option is invalid, or a child process could not import the application.
    """
    options = {**mapped_options(task), **zhero_options(task), **_RETRY_OPTIONS}
    signature = _signature_of(task)
    _check_argument_options(task, options, signature)
    has_key_limit = any(item.annotation is not Parameter.empty for item in signature.parameters.values())
    compares_arguments = has_key_limit or bool(options.get("unique"))

    def run(**params: Any) -> Any:
        # The summary is for the history. Celery's result backend has the real result.
        return summarize(Run(task, params, loaded_at_s, compares_arguments=compares_arguments).execute())

    # As a local function, it does not count as a redefinition of the task on another node of this process.
    run.__qualname__ = f"{type(task).__name__}.<locals>.run"
    run.__module__, run.__doc__ = type(task).__module__, task.__doc__
    cast("Any", run).__signature__ = signature
    cast("Any", run).__zhero_parameters__ = parameters_of(task)
    if task.typing:
        task.typing = TypingUnlessLaterStep(task.name)
    if options["executor"] == "process":
        if app_location is None:
            raise TaskInvalid(
                "a child process cannot import the Celery application: assign it to a name at the top level of a "
                'module, or set worker_pool = "threads"'
            )
        options["factory"] = partial(define_in_child, *app_location, run.__module__, str(loaded_at_s))
        # zhero imports this module for the child, and only zhero can import the main script safely.
        run.__module__ = "__main__" if run.__module__ == "__main__" else app_location[0]
    return cast("Task", zhero_task(name=task.name, queue=default_queue(task), **options)(run))


def define_in_child(app_module: str, app_name: str, task_module: str, loaded_at_s: str, name: str) -> Task:
    """Import the application in a child process or the fork server, and return one of its tasks."""
    app = application.load(app_module, app_name)
    process = process_of(app)
    process.import_tasks()
    if name not in app.tasks:  # The node's process has imported this module by itself.
        import_module(task_module)
        process.import_tasks()
    if name not in app.tasks:
        raise TaskNotFound(
            f"task {name}: a child process does not find it after importing {app_module} and {task_module}: register "
            "it when one of them is imported"
        )
    return define(app.tasks[name], (app_module, app_name), float(loaded_at_s))


def _signature_of(task: Any) -> inspect.Signature:
    """Return a signature that accepts any job of the task. Celery itself checks the arguments."""
    parameters = [
        Parameter(
            item.name,
            Parameter.KEYWORD_ONLY,
            default=None if item.default is Parameter.empty else summarize(item.default),
            annotation=_limit_annotation(task, item),
        )
        for item in parameters_of(task)
        if item.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    ]
    parameters += [Parameter(name, Parameter.KEYWORD_ONLY, default=None) for name in (UNNAMED, ID, MESSAGE)]
    return inspect.Signature([*parameters, Parameter("_celery_kwargs", Parameter.VAR_KEYWORD)])


def _limit_annotation(task: Any, parameter: Parameter) -> Any:
    """Return an annotation with only the limits of the parameter's own. A type would make zhero convert the value."""
    hint = parameter.annotation
    if isinstance(hint, str):
        try:
            hint = eval(hint, vars(sys.modules[type(task).__module__]))
        except Exception as error:  # The annotation may use names that exist only for type checkers.
            if "Limit(" in parameter.annotation:
                raise TaskInvalid(f"task {task.name}: cannot read the limit on {parameter.name}: {error}") from None
    limits = [*_limits_in(hint)]
    return cast("Any", Annotated)[(Any, *limits)] if limits else Parameter.empty


def _limits_in(hint: Any) -> Iterator[Limit]:
    yield from (item for item in getattr(hint, "__metadata__", ()) if isinstance(item, Limit))
    if get_origin(hint) in (Union, UnionType):
        for part in get_args(hint):
            yield from _limits_in(part)


def _check_argument_options(task: Any, options: dict[str, Any], signature: inspect.Signature) -> None:
    """Check the names in `unique` and `sensitive`, and extend both options to the job's own arguments."""
    names = [name for name in signature.parameters if not name.startswith("_celery_")]
    takes_any = any(item.kind is Parameter.VAR_KEYWORD for item in parameters_of(task))

    def checked(option: str, given: Any) -> list[str]:
        chosen = [given] if isinstance(given, str) else given
        if not isinstance(chosen, list | tuple | set | frozenset):
            raise TaskInvalid(f"task {task.name}: {option}={given!r}: expected the names of parameters")
        for name in cast("list[str]", chosen):
            if name not in names and not takes_any:
                raise TaskInvalid(f"task {task.name}: {option}: the function has no parameter {name!r}")
        return [*cast("list[str]", chosen)]

    if marks := dict.fromkeys([*checked("sensitive", options.get("sensitive") or ()), *secret_parameters(task)]):
        options["sensitive"] = (*marks, UNNAMED, MESSAGE, HIDDEN_MESSAGE)
    elif sensitive_tasks(task.app):
        # Any message can contain that task's arguments as a later step. Celery's own tasks take steps as arguments.
        options["sensitive"] = (
            (*names, UNNAMED, MESSAGE, HIDDEN_MESSAGE) if task.name.startswith("celery.") else (HIDDEN_MESSAGE,)
        )
    if unique := options.get("unique"):
        rule = unique if isinstance(unique, Unique) else Unique(() if unique is True else unique)
        if not rule.by and takes_any:
            raise TaskInvalid(f"task {task.name}: with `**kwargs`, `unique` must name the arguments to compare")
        # Without `UNNAMED`, all calls from a sender that does not know the parameters would be duplicates.
        options["unique"] = replace(rule, by=(*(checked("unique", rule.by) or names), UNNAMED))
