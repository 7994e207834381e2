"""Introspection of task functions: whether they are coroutine functions, and which parameters they take.

zhero checks a job's arguments before it queues the job, so it needs the parameters that the task's function accepts.
Another decorator between `@zhero.task` and the function can change those parameters. For example, it may pass a
database session to the function. `inspect` does not show such changes, so this module searches the decorator's source
code for these patterns:

    function(session, *args, **kwargs)          the decorator passes the first argument; callers cannot pass it
    function(*args, session=session, **kwargs)  the decorator passes `session`; callers cannot pass it
    kwargs["session"] = ...                     the decorator passes `session`; callers may also pass it
    kwargs.pop("tenant")                        the decorator reads `tenant`; callers may pass it
    args[0]                                     the decorator reads by position; zhero passes arguments by position

A decorator that has no source code, or uses another pattern, is assumed to forward all arguments unchanged.
"""

from __future__ import annotations

import ast
import functools
import inspect
from collections.abc import Callable, Iterator
from inspect import Parameter
from types import CodeType, FunctionType
from typing import Any

from zhero._model.codec.type_forms import signature_of
from zhero._system.lazy_dataclass import dataclass

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_RECEIVERS = frozenset({"self", "cls", "_self", "_cls", "this", "_"})
"""The names of a first parameter that identify a function as a method."""

AnyFunction = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class ParameterList:
    """The parameters that a function accepts, taking its decorators into account.

    Attributes:
        parameters: The parameters that a caller can pass, in positional order.
        by_position: Whether a decorator needs the arguments to be passed by position instead of by keyword.
    """

    parameters: list[Parameter]
    by_position: bool = False


def parameters_of(function: AnyFunction) -> ParameterList:
    """Return the parameters that a function accepts, taking its decorators into account.

    Raises:
        TypeError, ValueError: `inspect` cannot determine the signature.
    """
    if inspect.ismethod(function):
        unbound = parameters_of(function.__func__)
        skipped = 1 if _starts_positional(unbound.parameters) else 0
        return ParameterList(unbound.parameters[skipped:], unbound.by_position)
    inner = getattr(function, "__wrapped__", None)
    if inner is None or hasattr(function, "__signature__"):
        return ParameterList(list(signature_of(function).parameters.values()))
    try:
        wrapper_parameters = list(signature_of(function, follow_wrapped=False).parameters.values())
    except ValueError:  # a wrapper written in C, such as that of functools.cache
        return parameters_of(inner)
    if not any(parameter.kind in VARIADIC for parameter in wrapper_parameters):
        return ParameterList(wrapper_parameters)
    return _apply_decorator(wrapper_parameters, _DecoratorEffect.read(function, inner), parameters_of(inner))


def is_coroutine_function(function: AnyFunction) -> bool:
    """Return whether the callable is a coroutine function, or is marked with `inspect.markcoroutinefunction`.

    If the callable is a decorator's wrapper, only the wrapper is checked, and not the function that it wraps.
    """
    call_method = getattr(function, "__call__", None)  # noqa: B004  # for callable objects
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(call_method)


def wraps_coroutine_function(function: AnyFunction) -> bool:
    """Return whether the function, or any function that it wraps, is a coroutine function."""
    return any(is_coroutine_function(wrapped) for wrapped in _wrapper_chain(function))


def is_generator_function(function: AnyFunction) -> bool:
    """Return whether the callable is a generator function or an async generator function."""
    call_method = getattr(function, "__call__", None)  # noqa: B004
    kinds = (inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(kind(candidate) for kind in kinds for candidate in (function, call_method))


def summary_of(function: AnyFunction) -> str:
    """Return the first line of a function's docstring. For a `functools.partial`, use the function that it wraps."""
    return (inspect.getdoc(_without_partial(function)) or "").partition("\n")[0]


def code_of(function: AnyFunction) -> AnyFunction:
    """Return the plain function that is executed when a callable is called.

    For a `functools.partial`, that is the wrapped function. For a callable object, it is the `__call__` method.
    """
    function = _without_partial(function)
    if not hasattr(function, "__code__"):
        return type(function).__call__
    return function


def is_method(function: AnyFunction) -> bool:
    """Return whether a function is an unbound method: it is defined in a class, and takes `self` or `cls` first."""
    owner = getattr(function, "__qualname__", "").rpartition(".")[0]
    if not owner or owner.endswith("<locals>") or inspect.ismethod(function):
        return False
    first = parameters_of(function).parameters[:1]
    return _starts_positional(first) and first[0].name in _RECEIVERS


def _without_partial(function: AnyFunction) -> AnyFunction:
    while isinstance(function, functools.partial):
        function = function.func  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]  # of any function
    return function


def _wrapper_chain(function: AnyFunction) -> Iterator[AnyFunction]:
    """Yield the function, then the function that it wraps, and so on."""
    seen: set[int] = set()
    current: Any = function
    while current is not None and id(current) not in seen:
        seen.add(id(current))
        yield current
        current = getattr(current, "__wrapped__", None)


def _starts_positional(parameters: list[Parameter]) -> bool:
    return bool(parameters) and parameters[0].kind in POSITIONAL


# --- decorators that forward arguments --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _DecoratorEffect:
    """The effect of a decorator on the arguments that it forwards.

    Attributes:
        injected_count: The number of leading positional arguments that the decorator supplies.
        injected: Keyword arguments that the decorator always supplies.
        defaulted: Keyword arguments that the decorator may supply.
        consumed: Keyword arguments that the decorator reads.
        by_position: Whether the decorator reads arguments by position.
    """

    injected_count: int = 0
    injected: frozenset[str] = frozenset()
    defaulted: frozenset[str] = frozenset()
    consumed: frozenset[str] = frozenset()
    by_position: bool = False

    @classmethod
    def read(cls, function: AnyFunction, inner: AnyFunction) -> _DecoratorEffect:
        """Find out how a decorator's wrapper (`function`) changes the arguments that it passes to `inner`."""
        holder = code_of(function)
        code = getattr(holder, "__code__", None)
        if not isinstance(code, CodeType):
            return cls()
        try:
            source = inspect.getsource(code)
            tree = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source)
        # interactive code has no source, and a lambda's source may not parse
        except OSError, SyntaxError, ValueError:
            return cls()
        found = next(
            (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)), None
        )
        if found is None:
            return cls()
        return _WrapperAnalyzer(function, holder, inner, found).read()


class _WrapperAnalyzer:
    """An analyzer that finds out, from the syntax tree, how a decorator's wrapper function changes the arguments."""

    def __init__(
        self,
        function: AnyFunction,
        holder: AnyFunction,
        inner: AnyFunction,
        node: ast.FunctionDef | ast.AsyncFunctionDef,
    ) -> None:
        self._function = function
        self._inner = inner
        self._node = node
        self._args = "" if node.args.vararg is None else node.args.vararg.arg
        self._kwargs = "" if node.args.kwarg is None else node.args.kwarg.arg
        self._names: dict[str, Any] = {}
        if isinstance(holder, FunctionType):
            self._names = {**inspect.getclosurevars(holder).nonlocals}

    def read(self) -> _DecoratorEffect:
        injected_count = 0
        injected: set[str] = set()
        defaulted: set[str] = set()
        consumed: set[str] = set()
        by_position = False
        for node in ast.walk(self._node):
            if isinstance(node, ast.Call) and self._is_wrapped_function(node.func):
                starred = next(
                    (index for index, argument in enumerate(node.args) if isinstance(argument, ast.Starred)), 0
                )
                injected_count = max(injected_count, starred)
                injected |= {argument.arg for argument in node.keywords if argument.arg is not None}
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                if _is_name(node.func.value, self._kwargs):
                    if node.func.attr == "update":
                        defaulted |= {argument.arg for argument in node.keywords if argument.arg is not None}
                    else:
                        (defaulted if node.func.attr == "setdefault" else consumed).update(
                            _string_literals(node.args[:1])
                        )
            elif isinstance(node, ast.Subscript):
                if _is_name(node.value, self._kwargs):
                    (defaulted if isinstance(node.ctx, ast.Store) else consumed).update(_string_literals([node.slice]))
                by_position = by_position or _is_name(node.value, self._args)
        return _DecoratorEffect(
            injected_count, frozenset(injected), frozenset(defaulted), frozenset(consumed), by_position
        )

    def _is_wrapped_function(self, callee: ast.expr) -> bool:
        if isinstance(callee, ast.Name):
            return self._names.get(callee.id) is self._inner
        # A class-based decorator stores the function in an attribute.
        return isinstance(callee, ast.Attribute) and getattr(self._function, callee.attr, None) is self._inner


def _is_name(node: ast.expr, name: str) -> bool:
    return isinstance(node, ast.Name) and bool(name) and node.id == name


def _string_literals(nodes: list[ast.expr]) -> set[str]:
    return {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def _apply_decorator(
    wrapper_parameters: list[Parameter], decorator: _DecoratorEffect, inner: ParameterList
) -> ParameterList:
    named = [parameter for parameter in wrapper_parameters if parameter.kind not in VARIADIC]
    hidden = _injected_names(decorator, inner) | {parameter.name for parameter in named}
    only_by_position = all(parameter.kind is not Parameter.VAR_KEYWORD for parameter in wrapper_parameters)
    passed = [
        parameter.replace(default=None) if parameter.name in decorator.defaulted else parameter
        for parameter in (_positional(inner.parameters) if only_by_position else inner.parameters)
        if parameter.name not in hidden
    ]
    known = hidden | {parameter.name for parameter in passed}
    consumed = [Parameter(name, Parameter.KEYWORD_ONLY, default=None) for name in sorted(decorator.consumed - known)]
    keyword_only = [parameter for parameter in named if parameter.kind not in POSITIONAL]
    by_position = only_by_position or decorator.by_position or inner.by_position
    return ParameterList([*_positional(named), *passed, *keyword_only, *consumed], by_position)


def _injected_names(decorator: _DecoratorEffect, inner: ParameterList) -> set[str]:
    """Return the parameters of the inner function for which the decorator passes its own values."""
    return {
        parameter.name for parameter in _positional(inner.parameters)[: decorator.injected_count]
    } | decorator.injected


def _positional(parameters: list[Parameter]) -> list[Parameter]:
    return [parameter for parameter in parameters if parameter.kind in POSITIONAL]
