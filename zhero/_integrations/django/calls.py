"""Conversion between a call of a Django task and the arguments and headers of a zhero job.

A job stores its arguments in `params`, as a dict by parameter name. Options such as `unique` and `sensitive` need these
names. The other details of the call, such as its priority, are stored in one job header.

The *wrapped form* is a dict with the keys `args`, `kwargs` and `asked` (the details of the call). It is used for a call
whose arguments cannot be stored by name, and in results. zhero 0.2.0 stored every job in this form.
"""

import json
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from inspect import Parameter
from typing import Any

from zhero._api.tasks.functions import POSITIONAL, parameters_of
from zhero._api.tasks.middleware import EnqueueContext, Middleware
from zhero._model.views.redaction import HIDDEN, redact_params
from zhero._system.errors import ParamsInvalid

HEADER = "zhero.django"
WRAPPED_NAMES = frozenset({"args", "kwargs", "asked"})


@dataclass(frozen=True, slots=True)
class Call:
    """The arguments and settings of one call of a Django task. Times are in seconds since the epoch."""

    args: list[Any]
    kwargs: dict[str, Any]
    backend: str
    queue_name: str
    priority: int
    enqueued_at_s: float
    run_after_s: float | None = None

    @classmethod
    def from_wrapped(cls, params: Mapping[str, Any]) -> Call:
        """Create a `Call` from job arguments in the wrapped form."""
        args, kwargs = params["args"], params["kwargs"]
        # In a dict from a `JobView`, sensitive arguments are replaced by a placeholder. Treat them as empty.
        return cls([] if args == HIDDEN else args, {} if kwargs == HIDDEN else kwargs, *params["asked"])

    def wrapped(self) -> dict[str, Any]:
        """Return the call as a dict of job arguments in the wrapped form. `from_wrapped` does the reverse."""
        call_settings = [self.backend, self.queue_name, self.priority, self.enqueued_at_s]
        return {"args": self.args, "kwargs": self.kwargs, "asked": call_settings}


class CallHeader(Middleware):
    """Middleware that stores the Django settings of one task call, such as its priority, in a job header."""

    def __init__(self, call: Call) -> None:
        fields = [len(call.args), call.backend, call.queue_name, call.priority, call.enqueued_at_s, call.run_after_s]
        self._text = json.dumps(fields, separators=(",", ":"))

    @contextmanager
    def enqueue(self, context: EnqueueContext) -> Generator[None]:
        context.headers[HEADER] = self._text
        yield


def is_wrapped(params: Mapping[str, Any]) -> bool:
    return frozenset(params) == WRAPPED_NAMES


class Arguments:
    """A converter between the arguments of one Django task and the `params` of its jobs.

    Attributes:
        parameters: The parameters of the task's function, without `context`.
    """

    def __init__(self, task: Any) -> None:
        function: Callable[..., Any] = task.func
        self._task = task
        self.parameters = parameters_of(function).parameters[1 if task.takes_context else 0 :]
        self._positional = [parameter for parameter in self.parameters if parameter.kind in POSITIONAL]
        self._varargs_name = next(
            (parameter.name for parameter in self.parameters if parameter.kind is parameter.VAR_POSITIONAL), ""
        )

    def to_params(self, call: Call) -> dict[str, Any] | None:
        """Return the arguments of a call as a dict by parameter name.

        Return None if the names would be ambiguous, for example if a function with `*args` also gets a keyword argument
        named `args`.

        Raises:
            ParamsInvalid: There are too many positional arguments, or an argument is given twice.
        """
        count, name = len(self._positional), self._task.module_path
        params = {parameter.name: value for parameter, value in zip(self._positional, call.args, strict=False)}
        if len(call.args) > count:
            if not self._varargs_name:
                raise ParamsInvalid(
                    f"task {name}: too many positional arguments: got {len(call.args)}, but the function takes {count}"
                )
            params[self._varargs_name] = call.args[count:]
        reserved = {
            self._varargs_name,
            *(parameter.name for parameter in self._positional if parameter.kind is parameter.POSITIONAL_ONLY),
        }
        if reserved & call.kwargs.keys():
            return None
        for key in params.keys() & call.kwargs.keys():
            raise ParamsInvalid(f"task {name}: argument {key!r} is given twice, by position and by name")
        params |= call.kwargs
        return None if is_wrapped(params) else params

    def to_call(self, params: Mapping[str, Any], headers: Mapping[str, str], enqueued_at_s: float) -> Call:
        """Rebuild the call of the Django task from a job's arguments and headers."""
        if is_wrapped(params):
            call = Call.from_wrapped(params)
            return replace(call, run_after_s=json.loads(headers[HEADER])[5]) if HEADER in headers else call
        settings: list[Any]
        if HEADER in headers:
            count, *settings = json.loads(headers[HEADER])[:6]
        else:  # a schedule or the command line enqueued it
            count, settings = 0, [self._task.backend, self._task.queue_name, self._task.priority, enqueued_at_s]
        return Call(*self._split(params, count), *settings)

    def redacted(self, call: Call, sensitive: Collection[str]) -> Call:
        """Return the call as `hide` does, but without searching the arguments of a task that has no marks."""
        return self.hide(call, sensitive) if sensitive else call

    def hide(self, call: Call, sensitive: Collection[str]) -> Call:
        """Return a copy of the call in which the sensitive values are hidden."""
        names = [parameter.name for parameter in self._positional] + [self._varargs_name] * len(call.args)
        args = [redact_params({name: value}, sensitive)[name] for name, value in zip(names, call.args, strict=False)]
        kwargs = redact_params(call.kwargs, call.kwargs if "kwargs" in sensitive else sensitive)
        return replace(call, args=args, kwargs=kwargs)

    def _split(self, params: Mapping[str, Any], count: int) -> tuple[list[Any], dict[str, Any]]:
        """Split a dict of arguments into positional arguments and keyword arguments.

        The first `count` arguments become positional, and so does every argument that cannot be passed by name.
        """
        kwargs = dict(params)
        varargs = kwargs.pop(self._varargs_name, [])
        args: list[Any] = []
        for index, parameter in enumerate(self._positional):
            if not (varargs or index < count or parameter.kind is Parameter.POSITIONAL_ONLY):
                break
            if parameter.name not in kwargs and (not varargs or parameter.default is Parameter.empty):
                break
            args.append(kwargs.pop(parameter.name, parameter.default))
        return [*args, *([HIDDEN] if varargs == HIDDEN else varargs)], kwargs
