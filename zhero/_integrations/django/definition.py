"""Define the zhero task that runs a Django task. Both have the same name and the same parameters."""

import inspect
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from inspect import Parameter
from typing import Annotated, Any, cast

from zhero._api.tasks import options as task_options
from zhero._api.tasks.definition import TaskDefinition
from zhero._api.tasks.function_task import FunctionTask
from zhero._api.tasks.functions import is_coroutine_function
from zhero._api.tasks.middleware import MiddlewareLike
from zhero._api.tasks.options import ParsedOptions
from zhero._api.tasks.signature import Signature
from zhero._api.tasks.task import OPTIONS
from zhero._api.tasks.template import definition_of
from zhero._model.codec.annotations import AnnotationScope, adapter_for
from zhero._model.codec.function_adapter import scope_of
from zhero._model.schema.limits import NAME_MAX_LENGTH
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._runtime.executor.handlers import Handler, TaskSource
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .calls import Arguments, Call, is_wrapped
from .execution import run_task

RESULT_TTL_S = 86_400
"""The time for which results are kept, unless the task sets `result_ttl`."""
FUNCTION_SUFFIX = "(named)"
"""The suffix of a task's function name. Stored jobs identify the function by that name."""


class _WrappedFormSignature(Signature):
    """A task signature that also accepts job arguments in the wrapped form (see `calls.py`)."""

    __slots__ = ()

    def check(self, task: str, params: Mapping[str, Any]) -> None:
        if not is_wrapped(params):
            super().check(task, params)


class _Definition(TaskDefinition):
    """The definition of a `BackendTask`, whose `function` calls the Django task's function `origin`."""

    def __init__(self, options: ParsedOptions, function: Callable[..., Any], origin: Any, label: str) -> None:
        super().__init__(options, function, function, label)
        self._origin = origin
        self.signature = _WrappedFormSignature(function)
        self.signature.adapter.sensitive = options.spec.sensitive
        # A function with `**kwargs` takes any name, so a rule for all of its arguments would silently match none.
        spec, adapter = options.spec, self.signature.adapter
        names = {*spec.sensitive, *(spec.unique.by if spec.unique else ())} - adapter.describe_params().keys()
        if unknown := names & {"args", "kwargs", adapter.kwargs_name}:
            raise TaskInvalid(f"{label}: `sensitive` and `unique` take single arguments' names, not {min(unknown)!r}")
        self.code = self.code._replace(function=f"{self.code.function}{FUNCTION_SUFFIX}"[-NAME_MAX_LENGTH:])

    def handler(self, task: object, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Handler:
        # Even an async Django task runs in a thread. `run_task` polls for a request to stop, and then cancels the
        # coroutine.
        polls_stop = self.mode == "thread" and is_coroutine_function(self._origin)
        return replace(super().handler(task, api, middleware), polls_stop=polls_stop)

    def _source(self, task: object) -> TaskSource:
        # The module has Django's task object, and only the backend has this one.
        module = self._origin.__module__
        path = getattr(sys.modules.get(module), "__file__", None)
        finder = json.dumps([f"{__package__}.child_tasks", "find_task"])
        return TaskSource(module, path, self._origin.__name__, self.name, finder)


class BackendTask(FunctionTask[..., ..., Any, Any]):
    """The zhero task that runs one Django task.

    Args:
        origin: The Django task.
        options: The task's options, as for `zhero.task`.
        sender: The class to pass as `sender` when Django's task signals are sent.

    Raises:
        TaskInvalid: An option is invalid.
    """

    def __init__(self, origin: Any, options: Mapping[str, Any], sender: type) -> None:
        self.origin = origin
        self.arguments = arguments = Arguments(origin)

        def run(**params: Any) -> Any:
            return run_task(origin, arguments, definition_of(self).options, params, sender)

        for attribute in ("__module__", "__qualname__", "__name__", "__doc__"):
            setattr(run, attribute, getattr(origin.func, attribute))
        cast("Any", run).__signature__ = _named_signature(arguments.parameters, scope_of(origin.func))
        super().__init__(run, _fields(origin, options), f"task {origin.module_path}")

    def _define(self, parsed: ParsedOptions, function: Callable[..., Any], label: str) -> TaskDefinition:
        return _Definition(parsed, function, self.origin.func, label)

    @cached_property
    def _needs_names(self) -> bool:
        """Whether jobs of this task must store their arguments by parameter name instead of by position.

        This is the case if an option refers to parameters by name: `sensitive`, `unique`, or a limit that applies per
        argument value.
        """
        spec = definition_of(self).spec
        return bool(spec.sensitive or spec.unique or any(limit.by for limit in spec.limits))

    def params_for(self, call: Call) -> Mapping[str, Any]:
        """Return the dict of job arguments (`params`) for a call of this Django task.

        Raises:
            TypeError: The function does not accept the arguments.
        """
        needs_names = self._needs_names
        params: Mapping[str, Any] | None
        try:
            params = self.arguments.to_params(call)
            if params is not None:
                definition_of(self).signature.check(self.name, params)
        except ParamsInvalid as error:
            # A decorator may change the arguments in a way that the signature does not show.
            if needs_names or not hasattr(self.origin.func, "__wrapped__"):
                raise TypeError(str(error)) from None
            params = None
        if params is None and needs_names:
            raise TypeError(
                f"task {self.name}: a keyword argument has the same name as a positional-only or `*args` parameter. "
                "The options `unique`, `sensitive` and `limits` need distinct names, so rename the parameter"
            )
        return call.wrapped() if params is None else params


def _named_signature(parameters: list[Parameter], scope: AnnotationScope) -> inspect.Signature:
    """Return a function signature in which the given parameters are keyword-only."""
    # zhero gives positional parameters named `api` or `params` a special meaning, but Django does not. As keyword-only
    # parameters, they are ordinary.
    named = [
        Parameter(
            parameter.name,
            parameter.VAR_KEYWORD if parameter.kind is parameter.VAR_KEYWORD else parameter.KEYWORD_ONLY,
            default=[] if parameter.kind is parameter.VAR_POSITIONAL else parameter.default,
            annotation=_without_conversion(parameter.annotation, scope),
        )
        for parameter in parameters
    ]
    return inspect.Signature(sorted(named, key=lambda parameter: parameter.kind))


def _without_conversion(annotation: Any, scope: AnnotationScope) -> Any:
    """Return `annotation` without its type if that type would make zhero convert the argument's value.

    Django tasks must receive their arguments as plain JSON data. The metadata in `Annotated[...]`, such as a `Limit`,
    is kept.
    """
    try:
        hint = scope.evaluate(annotation)
    except Exception:  # it names something that is defined later, or only for type checkers
        return annotation if "Limit(" in str(annotation) else Parameter.empty
    if hint is Parameter.empty or adapter_for(hint, scope) is None:
        return hint
    metadata = getattr(hint, "__metadata__", ())
    return cast("Any", Annotated)[(Any, *metadata)] if metadata else Parameter.empty


def _fields(origin: Any, options: Mapping[str, Any]) -> dict[str, Any]:
    path = origin.module_path
    fields = task_options.normalize_options(options, OPTIONS.names, f"task {path}")
    task_options.require_frequency_unit(fields, f"task {path}")
    if fields.get("name", path) != path:
        raise TaskInvalid(f"task {path}: a Django task is named by its path: remove `name`, or use `renamed_from`")
    executor = "process" if fields.get("executor") == "process" else "thread"
    if fields.get("executor", "auto") not in ("auto", executor):
        raise TaskInvalid(f"task {path}: executor={fields['executor']!r}: a Django task needs a thread or a process")
    if origin.priority:
        fields["priority"] = origin.priority
    if origin.queue_name != DEFAULT_QUEUE:
        fields["queue"] = origin.queue_name
    return {"result_ttl": RESULT_TTL_S, **fields, "name": path, "executor": executor}
