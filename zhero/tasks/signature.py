"""How the function of a task takes the params of a job.

Params are a dict with text keys. A function gets them in one of these forms, told apart by the *names* of its first
parameters, so that what a reader sees is what happens:

    (to, subject="hi")            one argument per key
    (to, *others)                 the same; `others` is a list
    (**values)                    the same, any keys
    (params)                      the dict itself, unless it is annotated with something that is no dict
    (api, to, subject="hi")       the node first, then as above
    (api, params)                 the origin's form

A job gets what a call with the same arguments gives the function: `enqueue(params={"a": 1})` is `enqueue({"a": 1})`.

Decorators between the task and its function count: what they give is no param, and what they take is one (`functions`).

What its annotations say of the params decides how they travel (`FunctionAdapter`).

The origin's third parameter, the callback `next`, is refused: a task ends by returning, or fails by raising.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from inspect import Parameter
from typing import Any, cast

from ..codec.annotations import is_data, takes_dict
from ..codec.function_adapter import FunctionAdapter, scope_of
from ..core.schema.definitions import Definition
from ..errors import ParamsInvalid
from ..spelling import nearest
from .functions import form_of
from .typed import guessed, read_as, refuses_strings

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


class Signature:
    """The form of one function.

    Attributes:
        takes_api: whether its first argument is the node.
        takes_dict: whether it gets the params as one dict.
        adapter: how params and result travel by the function's annotations.
        defaults: of the params that a call may leave out.

    Args:
        function: bound already, if it is a method.

    Raises:
        ValueError: it can't be called with params; says why.
    """

    __slots__ = (
        "_by_position",
        "_names",
        "_never_given",
        "_open",
        "_positional",
        "_required",
        "_rest",
        "adapter",
        "defaults",
        "takes_api",
        "takes_dict",
    )

    def __init__(self, function: Callable[..., Any]) -> None:
        try:
            form = form_of(function)
        except (TypeError, ValueError) as error:
            raise ValueError(f"its parameters can't be read: {error}") from error
        parameters = list(form.parameters)
        scope = scope_of(function)
        self.takes_api = _begins_with(parameters, "api")
        if self.takes_api:
            if is_data(parameters[0].annotation, scope):
                raise ValueError(
                    "a first parameter called api gets the node, and this one is annotated with something else: "
                    "give the param another name"
                )
            del parameters[0]
        self.takes_dict = _begins_with(parameters, "params") and takes_dict(parameters[0].annotation, scope)
        if any(
            it.kind is Parameter.VAR_KEYWORD for it in parameters
        ):  # mostly a decorator, that passes on what it gets
            parameters = [it for it in parameters if it.kind is not Parameter.VAR_POSITIONAL]
        self.adapter = FunctionAdapter(function, parameters.copy(), self.takes_dict)
        self._never_given: set[str] = set()
        if self.takes_dict:
            del parameters[0]
            extra = next((it.name for it in parameters if _is_required(it)), None)
            if extra is not None:
                hint = "there are no callbacks: return, or raise" if extra == "next" else "it gets everything in params"
                raise ValueError(f"it takes params, so {extra} would never be given; {hint}")
            self._never_given = {it.name for it in parameters}
            parameters = []
        nameless = next((it.name for it in parameters if it.kind is Parameter.POSITIONAL_ONLY), None)
        if nameless is not None:
            raise ValueError(f"params are given by name, and {nameless} can only be given by position: remove the '/'")
        self._rest = next((it.name for it in parameters if it.kind is Parameter.VAR_POSITIONAL), "")
        self._by_position = form.by_position or bool(self._rest)
        self._positional = {it.name: it.default for it in parameters if it.kind is Parameter.POSITIONAL_OR_KEYWORD}
        self.defaults = {it.name: it.default for it in parameters if it.default is not Parameter.empty}
        self._names = {it.name for it in parameters if it.kind is not Parameter.VAR_KEYWORD}
        self._required = dict.fromkeys(it.name for it in parameters if _is_required(it)).keys()
        self._open = self.takes_dict or any(it.kind is Parameter.VAR_KEYWORD for it in parameters)

    def added_to(self, definition: Definition) -> Definition:
        """Return the definition with the names of this function's parameters."""
        return definition._replace(
            required=tuple(sorted(self._required)),
            optional=tuple(sorted(self._names - self._required)),
            takes_any=self._open,
            has_signature=True,
        )

    def unknown(self, names: Sequence[str]) -> str | None:
        """What is wrong with these as names of params; None: the function takes each of them."""
        for name in names:
            if name not in self._names and not self._open:
                near = nearest(name, self._names)
                hint = f"; did you mean {near!r}?" if near else ""
                return f"run takes no param {name!r}{hint}"
        return None

    def params_of(self, task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """The params of a call, checked, as they are sent.

        Args:
            task: what errors call it.

        Raises:
            ParamsInvalid: they do not fit the function.
        """
        fits = not args and self._required <= kwargs.keys() <= self._names
        params = kwargs if fits else self.bound(task, args, kwargs)
        return params if self.adapter.is_plain else self.adapter.dumped(task, params)

    def bound(self, task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """The same as they are given: nobody has looked at their values."""
        if not args:
            if self.takes_dict and "params" in kwargs:
                kwargs = self._as_dict(task, kwargs)
            self.check(task, kwargs)
            return kwargs
        if self.takes_dict:
            if len(args) > 1 or kwargs or not isinstance(args[0], Mapping):
                raise ParamsInvalid(f"task {task}: give its params as keyword arguments, or as one dict")
            params = dict(cast("Mapping[str, Any]", args[0]))
        else:
            params = dict(zip(self._positional, args, strict=False))
            count = len(self._positional)
            if len(args) > count:
                if not self._rest:
                    raise ParamsInvalid(f"task {task}: takes {count} params by position, got {len(args)}")
                params[self._rest] = list(args[count:])
            for key in kwargs:
                if key in params:
                    raise ParamsInvalid(f"task {task}: {key!r} is given twice")
            params |= kwargs
        self.check(task, params)
        return params

    @property
    def first(self) -> str:
        """Name of the param that is given first by position; empty: there is none."""
        return next(iter(self._positional), "")

    def read_typed(self, task: str, given: Mapping[str, Any], texts: Mapping[str, str]) -> dict[str, Any]:
        """Return the `given` params, with the `texts` from a shell read by their annotations.

        JSON has no dates or decimals, so a given string is read like a text if its annotation allows no string.

        Raises:
            ParamsInvalid: a text is nothing of the kind that its annotation says.
        """
        hints, params = self.adapter.hints(), dict(given)
        strings = {
            name: value
            for name, value in given.items()
            if isinstance(value, str) and name in hints and refuses_strings(*hints[name])
        }
        for name, text in {**strings, **texts}.items():
            try:
                params[name] = read_as(*hints[name], text) if name in hints else guessed(text)
            except ValueError as error:
                raise ParamsInvalid(f"task {task}: param {name!r}: {error}, as its annotation says") from None
        return params

    def _as_dict(self, task: str, kwargs: dict[str, Any]) -> dict[str, Any]:
        """The params where the dict of all of them is given by its name, as in a call."""
        wrong = next((name for name in kwargs if name in self._never_given), None)
        if wrong is not None:
            raise ParamsInvalid(
                f"task {task}: all that is sent is in params, so {wrong!r} can't be given beside it: put it into the "
                "dict, or give the function's first parameter another name"
            )
        if len(kwargs) > 1:  # keys of the dict, one of which is called so
            return kwargs
        if not isinstance(kwargs["params"], Mapping):
            raise ParamsInvalid(f"task {task}: params is the dict of all params: give a dict")
        return dict(cast("Mapping[str, Any]", kwargs["params"]))

    def check(self, task: str, params: Mapping[str, Any]) -> None:
        """Whether the function can be called with these.

        Raises:
            ParamsInvalid: naming the task and the key that is missing, unexpected or no text.
        """
        if type(params) is dict and self._required <= params.keys() <= self._names:
            return
        for key in cast("Mapping[object, Any]", params):
            if key in self._names:
                continue
            if not isinstance(key, str):
                raise ParamsInvalid(f"task {task}: the key {key!r} of its params is no text")
            if not self._open or (key == "api" and self.takes_api and not self.takes_dict):
                near = nearest(key, self._names)
                hint = f"; did you mean {near!r}?" if near else ""
                raise ParamsInvalid(f"task {task}: unexpected param {key!r}{hint}")
        for name in self._required:
            if name not in params:
                raise ParamsInvalid(f"task {task}: param {name!r} is missing")

    def all_sent(self, task: str, batch: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """What is sent of the params of many jobs.

        Raises:
            ParamsInvalid: as `params_of`, for the first that does not fit.
        """
        if self.adapter.is_plain:
            for keys in dict.fromkeys(map(tuple, batch)):  # mostly all have the same
                self.check(task, dict.fromkeys(keys))
            return [*batch]
        sent: list[Mapping[str, Any]] = []
        for params in batch:
            self.check(task, params)
            sent.append(self.adapter.dumped(task, dict(params)))
        return sent

    def caller(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        """The function as one of the params as they were sent, with the node bound where it takes one."""
        self.adapter.read()
        call, loaded = self._caller(function, api), self.adapter.loaded
        return call if self.adapter.is_plain else lambda params: call(loaded(params))

    def runner(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        """The same for a job: it returns what is sent of the result, or an awaitable of that."""
        call, dumped = self.caller(function, api), self.adapter.result_dumped
        if self.adapter.is_result_plain:
            return call

        async def awaited(made: Awaitable[Any]) -> Any:
            return dumped(await made)

        def run(params: dict[str, Any]) -> Any:
            made = call(params)
            return awaited(made) if inspect.isawaitable(made) else dumped(made)

        return run

    def _caller(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        first = (api,) if self.takes_api else ()
        if self.takes_dict:
            return lambda params: function(*first, params)
        if self._by_position:
            return lambda params: function(*first, *self._taken_by_position(params), **params)
        if first:
            return lambda params: function(api, **params)
        return lambda params: function(**params)

    def _taken_by_position(self, params: dict[str, Any]) -> list[Any]:
        """The first of the params, out of the dict: those that can be given by position without a gap."""
        rest = params.pop(self._rest, ())
        taken: list[Any] = []
        for name, default in self._positional.items():
            if name not in params and not rest:
                break
            taken.append(params.pop(name, default))
        return [*taken, *rest]


def _begins_with(parameters: list[Parameter], name: str) -> bool:
    return bool(parameters) and parameters[0].name == name and parameters[0].kind in _POSITIONAL


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and parameter.kind not in (
        Parameter.VAR_POSITIONAL,
        Parameter.VAR_KEYWORD,
    )
