"""The mapping between a job's arguments and the parameters of its task's function.

A job's arguments are a dict with string keys. The *names* of the function's first parameters decide how the function
receives them:

    (to, subject="hi")          each key of the dict is passed as the argument with that name
    (to, *others)               likewise; the key "others" holds the list of extra positional arguments
    (**values)                  each key is passed as a keyword argument, whatever its name
    (params)                    the whole dict is passed, unless `params` is annotated with another type
    (api, to, subject="hi")     the node is passed as `api`, followed by one argument for each key
    (api, params)               the node is passed as `api`, followed by the whole dict

A parameter with FastAPI's `Depends` takes no argument: `injection.py` supplies its value. It keeps its position.

`enqueue` takes arguments in the same way as a direct call of the function. For a function `f(params)`, for example,
`f.enqueue(params={"a": 1})` is equivalent to `f.enqueue({"a": 1})`.

The module `functions` finds the parameters that other decorators add or remove. `FunctionAdapter` converts the values
to serializable types.
"""

import inspect
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from inspect import Parameter
from typing import Any, cast

from zhero._model.codec.annotations import AnnotationScope, accepts_dict, is_serializable
from zhero._model.codec.function_adapter import FunctionAdapter, scope_of
from zhero._model.schema.call_shapes import POSITIONAL_ONLY, Parameters
from zhero._model.schema.definitions import Definition
from zhero._runtime.executor.context import RUNNING
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import ParamsInvalid

from .dependencies import Dependencies
from .filter_values import convert, describe_mismatch
from .functions import POSITIONAL, VARIADIC, parameters_of
from .injection import snapshot_result, with_dependencies
from .shell_values import guess_value, parse_as, refuses_strings


class Signature:
    """The parameters of a task's function, with methods that check a job's arguments and pass them to the function.

    Args:
        function: The function, already bound if it is a method.

    Attributes:
        takes_api: Whether the function's first argument is the node.
        takes_dict: Whether the function receives all arguments as one dict.
        adapter: The converter of arguments and results, built from the function's annotations.
        defaults: The default value of each optional parameter.
        dependencies: The parameters that are declared with FastAPI's `Depends`.

    Raises:
        ValueError: The function cannot be called with a job's arguments. The message gives the reason.
    """

    __slots__ = (
        "_by_position",
        "_names",
        "_positional",
        "_required",
        "_takes_any",
        "_unreachable",
        "_var_positional",
        "adapter",
        "defaults",
        "dependencies",
        "takes_api",
        "takes_dict",
    )

    def __init__(self, function: Callable[..., Any]) -> None:
        try:
            parameter_list = parameters_of(function)
        except (TypeError, ValueError) as error:
            raise ValueError(f"cannot inspect the function's parameters: {error}") from error
        parameters = list(parameter_list.parameters)
        scope = scope_of(function)
        # A first parameter `params` has always received all arguments, whatever else it declares.
        is_dict = _begins_with_params_dict(parameters, scope)
        self.dependencies = Dependencies(function, parameters[1:] if is_dict else parameters, is_dict)
        injected = self.dependencies.names
        self.takes_api = "api" not in injected and _begins_with_api(parameters, scope)
        if self.takes_api:
            del parameters[0]
        self.takes_dict = _begins_with_params_dict(parameters, scope)
        # `*args` together with `**kwargs` usually belongs to a decorator that forwards its arguments.
        if _names_of(parameters, Parameter.VAR_KEYWORD):
            parameters = [parameter for parameter in parameters if parameter.kind is not Parameter.VAR_POSITIONAL]
        self.adapter = FunctionAdapter(function, parameters.copy(), self.takes_dict)
        self._unreachable: set[str] = set()
        if self.takes_dict:
            self._unreachable = _names_after_params_dict(parameters[1:], injected)
            parameters = []
        self._index_parameters(parameters)
        self._by_position = parameter_list.by_position or bool(self._var_positional)

    def _index_parameters(self, parameters: Sequence[Parameter]) -> None:
        """Record the names and defaults of the parameters that receive a job's arguments one by one."""
        if positional_only := _names_of(parameters, Parameter.POSITIONAL_ONLY):
            raise ValueError(
                f"arguments are passed by name, but {positional_only[0]} is positional-only: remove the '/' from the "
                "signature"
            )
        defaults = {parameter.name: parameter.default for parameter in parameters}
        self._var_positional = next(iter(_names_of(parameters, Parameter.VAR_POSITIONAL)), "")
        self._positional = {name: defaults[name] for name in _names_of(parameters, Parameter.POSITIONAL_OR_KEYWORD)}
        # The names include the dependencies, for which `Dependencies.check_arguments` has a clearer error.
        self._names = defaults.keys() - _names_of(parameters, Parameter.VAR_KEYWORD)
        given = [parameter for parameter in parameters if parameter.name not in self.dependencies.names]
        self.defaults = {item.name: item.default for item in given if item.default is not Parameter.empty}
        self._required = dict.fromkeys(item.name for item in given if _is_required(item)).keys()
        self._takes_any = self.takes_dict or bool(_names_of(given, Parameter.VAR_KEYWORD))

    def add_parameters_to(self, definition: Definition) -> Definition:
        """Return a copy of `definition` that also lists the required and optional parameters of this function."""
        return definition._replace(
            required=tuple(sorted(self._required)),
            optional=tuple(sorted(self._names - self._required - self.dependencies.names)),
            takes_any=self._takes_any,
            has_signature=True,
        )

    def describe_unknown(self, names: Sequence[str]) -> str | None:
        """Return an error message for the first of `names` that is not a parameter of the function, or else None."""
        for name in names:
            if name not in self._names and not self._takes_any:
                suggestion = closest_match(name, self._names)
                hint = f"; did you mean {suggestion!r}?" if suggestion else ""
                return f"the function has no parameter {name!r}{hint}"
        return None

    def bind(self, task: str, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Bind the arguments of a call to parameter names, without checking these names or converting the values."""
        if not args:
            return self._as_dict(task, kwargs) if self.takes_dict and "params" in kwargs else kwargs
        if self.takes_dict:
            if len(args) > 1 or kwargs or not isinstance(args[0], Mapping):
                raise ParamsInvalid(f"task {task}: pass either keyword arguments or one dict")
            params = dict(cast("Mapping[str, Any]", args[0]))
        else:
            params, count = dict(zip(self._positional, args, strict=False)), len(self._positional)
            if len(args) > count:
                if not self._var_positional:
                    raise ParamsInvalid(
                        f"task {task}: too many positional arguments: got {len(args)}, but the function takes {count}"
                    )
                params[self._var_positional] = list(args[count:])
            for key in kwargs:
                if key in params:
                    raise ParamsInvalid(f"task {task}: {key!r} is given twice")
            params |= kwargs
        return params

    @property
    def first(self) -> str:
        """The name of the first positional parameter, or empty if there is none."""
        return next((name for name in self._positional if name not in self.dependencies.names), "")

    def read_typed(
        self, task: str, given: Mapping[str, Any], texts: Mapping[str, str], sensitive: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Return a copy of the job arguments `given`, with the command-line arguments in `texts` added.

        Each string in `texts` is converted to the annotated type of its parameter. A string in `given` is also
        converted if its parameter's annotation does not allow `str`.

        Raises:
            ParamsInvalid: A string cannot be converted to the annotated type. The error omits a `sensitive` string.
        """
        hints, params = self.adapter.hints(), dict(given)
        # `given` was decoded from JSON, where values such as dates and decimals can only be written as strings.
        strings = {
            name: value
            for name, value in given.items()
            if isinstance(value, str) and name in hints and refuses_strings(*hints[name])
        }
        for name, text in {**strings, **texts}.items():
            try:
                params[name] = parse_as(*hints[name], text) if name in hints else guess_value(text)
            except ValueError as error:
                problem = "the sensitive value does not have the type" if name in sensitive else f"{error}, the type"
                raise ParamsInvalid(
                    f"task {task}: argument {name!r}: {problem} that the parameter's annotation requires"
                ) from None
        return params

    def read_filter(self, task: str, name: str, value: Any, text: str | None) -> Any:
        """Convert a value of a filter like `read_typed`, or raise `ParamsInvalid` if its annotation excludes it."""
        value = self.read_typed(task, {name: value}, {} if text is None else {name: text})[name]
        if name != self._var_positional and (hint := self.adapter.hints().get(name)) is not None:
            value = convert(*hint, value)
            if reason := describe_mismatch(*hint, value):
                raise ParamsInvalid(f"task {task}: argument {name!r} {reason}")
        return value

    def _as_dict(self, task: str, kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the job's arguments for a task whose function takes one `params` dict, given the enqueue keywords.

        For `enqueue(params={...})`, the result is a copy of that dict.
        """
        wrong = next((name for name in kwargs if name in self._unreachable), None)
        if wrong is not None:
            raise ParamsInvalid(
                f"task {task}: all arguments are passed in the dict `params`, so {wrong!r} cannot be passed "
                "separately: put it in the dict, or rename the function's first parameter"
            )
        if len(kwargs) > 1:  # these are the keys of the dict, and one of them happens to be "params"
            return kwargs
        if not isinstance(kwargs["params"], Mapping):
            raise ParamsInvalid(f"task {task}: `params` holds all arguments, so it must be a dict")
        return dict(cast("Mapping[str, Any]", kwargs["params"]))

    def check(self, task: str, params: Mapping[str, Any]) -> None:
        """Raise `ParamsInvalid` if an argument is missing or unexpected, or its name is not a string."""
        if type(params) is dict and self._required <= params.keys() <= self._names:
            return
        for key in cast("Mapping[object, Any]", params):
            if key in self._names:
                continue
            if not isinstance(key, str):
                raise ParamsInvalid(f"task {task}: the argument name {key!r} is not a string")
            if not self._takes_any or (key == "api" and self.takes_api and not self.takes_dict):
                suggestion = closest_match(key, self._names)
                hint = f"; did you mean {suggestion!r}?" if suggestion else ""
                raise ParamsInvalid(f"task {task}: unexpected argument {key!r}{hint}")
        for name in self._required:
            if name not in params:
                raise ParamsInvalid(f"task {task}: argument {name!r} is missing")

    def make_caller(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        """Return a callable that takes a job's decoded arguments and calls the task's function with them.

        If the function has an `api` parameter, the callable also passes `api`.
        """
        return self._make_caller(function, api, dumps_result=False)

    def make_runner(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        """Return a callable that calls the task's function with a job's arguments, and makes the result serializable.

        If the function returns an awaitable, its result is converted after it has been awaited.
        """
        return self._make_caller(function, api, dumps_result=True)

    def make_converting_caller(
        self, function: Callable[..., Any], convert: Callable[[Any], Any]
    ) -> Callable[[dict[str, Any]], Any]:
        """Return a callable that passes on arguments which have their types already, and then converts the result."""
        call = self._make_raw_caller(function, None)
        if not self.dependencies.names:
            return _with_conversion(call, convert)

        def inject(params: dict[str, Any], values: dict[str, Any]) -> Any:
            return call({**params, **values})

        return with_dependencies(_with_conversion(inject, convert), function, self.dependencies)

    def _make_caller(
        self, function: Callable[..., Any], api: Any, *, dumps_result: bool
    ) -> Callable[[dict[str, Any]], Any]:
        self.adapter.read_annotations()
        if self.dependencies.names:
            call = self._make_injecting_caller(function, api, dumps_result=dumps_result)
        else:
            call = self._make_raw_caller(function, api)
            if dumps_result and not self.adapter.is_result_plain:
                call = _with_conversion(call, self.adapter.dump_result)
        loaded = self.adapter.load_params
        return call if self.adapter.is_plain else lambda params: call(loaded(params, is_step=_is_step()))

    def _make_injecting_caller(
        self, function: Callable[..., Any], api: Any, *, dumps_result: bool
    ) -> Callable[[dict[str, Any]], Any]:
        def call(params: dict[str, Any], values: dict[str, Any]) -> Any:
            if self.takes_dict:
                return self._make_raw_caller(partial(function, **values), api)(params)
            return self._make_raw_caller(function, api)({**params, **values})

        def dump(result: Any) -> Any:
            return snapshot_result(self.adapter.dump_result(result))

        # As in FastAPI, the result is converted before the cleanups run.
        return with_dependencies(_with_conversion(call, dump) if dumps_result else call, function, self.dependencies)

    def _make_raw_caller(self, function: Callable[..., Any], api: Any) -> Callable[[dict[str, Any]], Any]:
        first = (api,) if self.takes_api else ()
        if self.takes_dict:
            return lambda params: function(*first, params)
        if self._by_position:
            return lambda params: function(*first, *self._pop_positional(params), **params)
        if first:
            return lambda params: function(api, **params)
        return lambda params: function(**params)

    def _pop_positional(self, params: dict[str, Any]) -> list[Any]:
        """Remove from `params` the arguments that are passed to the function by position, and return them in order."""
        rest = params.pop(self._var_positional, ())
        positional: list[Any] = []
        for name, default in self._positional.items():
            # Stop at the first parameter that has no value. But values for `*args` can be passed only after all
            # positional parameters, so in that case use the default of each parameter that has no value.
            if name not in params and not rest:
                break
            positional.append(params.pop(name, default))
        return [*positional, *rest]


def describe_parameters(parameters: Sequence[Parameter]) -> Parameters:
    """Return the parameters of a function in the form in which the cluster compares them with a call."""
    positional = [item for item in parameters if item.kind in POSITIONAL]
    keywords = [item for item in parameters if item.kind is Parameter.KEYWORD_ONLY]
    return Parameters(
        tuple([POSITIONAL_ONLY if item.kind is Parameter.POSITIONAL_ONLY else item.name for item in positional]),
        sum(map(_is_required, positional)),
        tuple([item.name for item in keywords if _is_required(item)]),
        tuple([item.name for item in keywords if not _is_required(item)]),
        "".join("a" if item.kind is Parameter.VAR_POSITIONAL else "k" for item in parameters if item.kind in VARIADIC),
    )


def _with_conversion(call: Callable[..., Any], convert: Callable[[Any], Any]) -> Callable[..., Any]:
    """Return a function that converts the result of `call`, after awaiting it if it is an awaitable."""

    async def await_result(result: Awaitable[Any]) -> Any:
        return convert(await result)

    def run(*args: Any) -> Any:
        result = call(*args)
        return await_result(result) if inspect.isawaitable(result) else convert(result)

    return run


def _is_step() -> bool:
    return (running := RUNNING.get(None)) is not None and running.run.header.step is not None


def _begins_with(parameters: list[Parameter], name: str) -> bool:
    return bool(parameters) and parameters[0].name == name and parameters[0].kind in POSITIONAL


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and parameter.kind not in VARIADIC


def _names_of(parameters: Sequence[Parameter], kind: object) -> list[str]:
    return [parameter.name for parameter in parameters if parameter.kind is kind]


def _begins_with_params_dict(parameters: list[Parameter], scope: AnnotationScope) -> bool:
    return _begins_with(parameters, "params") and accepts_dict(parameters[0].annotation, scope)


def _begins_with_api(parameters: list[Parameter], scope: AnnotationScope) -> bool:
    """Return whether the first parameter receives the node, or raise `ValueError` if its annotation is not a node."""
    if not _begins_with(parameters, "api"):
        return False
    if is_serializable(parameters[0].annotation, scope):
        raise ValueError(
            "a first parameter named `api` receives the node, but this function annotates `api` with a type that is "
            "not a node: rename the parameter"
        )
    return True


def _names_after_params_dict(parameters: Sequence[Parameter], injected: Collection[str]) -> set[str]:
    """Return the names of the parameters that follow `params`, or raise `ValueError` if one needs an argument."""
    for parameter in parameters:
        if _is_required(parameter) and parameter.name not in injected:
            is_callback = parameter.name == "next"
            hint = "return or raise instead of using a callback" if is_callback else "read the value from `params`"
            raise ValueError(
                f"all arguments are passed in the dict `params`, so the parameter {parameter.name} would never be "
                f"passed; {hint}"
            )
    return {parameter.name for parameter in parameters}
