"""Introspection of task functions: whether they are coroutine functions, and which parameters they take.

Other decorators may be applied between `@zhero.task` and the function. Most of them forward `*args, **kwargs`
unchanged. But some inject an argument, such as a database session, and some consume one. Python does not expose this,
yet the arguments of a job must be checked before it is queued. This module therefore searches the decorator's source
code for these patterns:

    function(session, *args, **kwargs)          injects the first argument; callers cannot pass it
    function(*args, session=session, **kwargs)  injects `session`; callers cannot pass it
    kwargs["session"] = ...                     supplies `session`; callers may also pass it
    kwargs.pop("tenant")                        consumes `tenant`; callers may pass it
    args[0]                                     needs arguments to be passed by position where possible

A decorator that has no source code, or uses another pattern, is assumed to forward all arguments unchanged.
"""

from __future__ import annotations

import ast
import asyncio
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from inspect import Parameter
from types import CodeType, FunctionType
from typing import Any

from ..core.lazy_dataclass import dataclass

_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_RECEIVERS = frozenset({"self", "cls", "_self", "_cls", "this", "_"})
"""Names that identify the first parameter of a method as its receiver."""

AnyFunction = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class Form:
    """The parameters that a function accepts, taking its decorators into account.

    Attributes:
        parameters: The parameters that a caller can pass, in positional order.
        by_position: Whether arguments must be passed by position where possible.
    """

    parameters: list[Parameter]
    by_position: bool = False


def form_of(function: AnyFunction) -> Form:
    """Return the parameters that a function accepts, taking its decorators into account.

    Raises:
        TypeError, ValueError: `inspect` cannot determine the signature.
    """
    if inspect.ismethod(function):
        form = form_of(function.__func__)
        return Form(form.parameters[1:] if _takes_positions(form.parameters[:1]) else form.parameters, form.by_position)
    inner = getattr(function, "__wrapped__", None)
    if inner is None or hasattr(function, "__signature__"):
        return Form(list(inspect.signature(function).parameters.values()))
    try:
        own = list(inspect.signature(function, follow_wrapped=False).parameters.values())
    except ValueError:  # a wrapper written in C, such as that of functools.cache
        return form_of(inner)
    if not {it.kind for it in own} & {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}:
        return Form(own)
    return _through(own, _Decorator.read(function, inner), form_of(inner))


def is_coroutine_function(function: AnyFunction) -> bool:
    """Return whether the outermost callable is declared or marked as a coroutine function."""
    called = getattr(function, "__call__", None)  # noqa: B004  # for callable objects
    return _is_marked(function) or _is_marked(called)


def wraps_coroutine_function(function: AnyFunction) -> bool:
    """Return whether the function, or any function that it wraps, is a coroutine function."""
    return any(is_coroutine_function(it) for it in _chain(function))


def is_generator_function(function: AnyFunction) -> bool:
    """Return whether the callable is a generator function or an async generator function."""
    called = getattr(function, "__call__", None)  # noqa: B004
    kinds = (inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    return any(kind(it) for kind in kinds for it in (function, called))


def summary_of(function: AnyFunction) -> str:
    """Return the first line of the docstring. For a `partial`, use the docstring of its function."""
    return (inspect.getdoc(_without_partial(function)) or "").partition("\n")[0]


def code_of(function: AnyFunction) -> AnyFunction:
    """Return the function whose code a call runs: the function of a `partial`, or the `__call__` of an object."""
    function = _without_partial(function)
    if not hasattr(function, "__code__"):
        return type(function).__call__
    return function


def is_method(function: AnyFunction) -> bool:
    """Return whether the function is an unbound method: defined in a class, with a receiver as its first parameter."""
    place = getattr(function, "__qualname__", "").rpartition(".")[0]
    if not place or place.endswith("<locals>") or inspect.ismethod(function):
        return False
    first = form_of(function).parameters[:1]
    return _takes_positions(first) and first[0].name in _RECEIVERS


def _without_partial(function: AnyFunction) -> AnyFunction:
    while isinstance(function, functools.partial):
        function = function.func  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]  # of any function
    return function


def _is_marked(function: Any) -> bool:
    if sys.version_info < (3, 12):  # before `inspect.markcoroutinefunction`, only asyncio recognized marked functions
        return asyncio.iscoroutinefunction(function)  # pyright: ignore[reportDeprecated]  # since 3.14
    return inspect.iscoroutinefunction(function)


def _chain(function: AnyFunction) -> Iterator[AnyFunction]:
    """Yield the function, then the function that it wraps, and so on."""
    seen: set[int] = set()
    following: Any = function
    while following is not None and id(following) not in seen:
        seen.add(id(following))
        yield following
        following = getattr(following, "__wrapped__", None)


def _takes_positions(parameters: list[Parameter]) -> bool:
    return bool(parameters) and parameters[0].kind in _POSITIONAL


# --- decorators that forward arguments --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Decorator:
    """The effect of a decorator on the arguments that it forwards.

    Attributes:
        injected_count: The number of leading positional arguments that the decorator supplies.
        injected: Keyword arguments that the decorator always supplies.
        defaulted: Keyword arguments that the decorator may supply.
        consumed: Keyword arguments that the decorator reads.
        by_position: Whether the decorator reads arguments by position.
    """

    first_count: int = 0
    fixed: frozenset[str] = frozenset()
    offered: frozenset[str] = frozenset()
    taken: frozenset[str] = frozenset()
    by_position: bool = False

    @classmethod
    def read(cls, function: AnyFunction, inner: AnyFunction) -> _Decorator:
        """Analyze the source code of `function`, a decorator's wrapper around `inner`."""
        holder = code_of(function)
        code = getattr(holder, "__code__", None)
        if not isinstance(code, CodeType):
            return cls()
        try:
            source = inspect.getsource(code)
            tree = ast.parse(f"if True:\n{source}" if source[:1].isspace() else source)
        # interactive code has no source, and a lambda's source may not parse
        except (OSError, SyntaxError, ValueError):
            return cls()
        found = next((it for it in ast.walk(tree) if isinstance(it, ast.FunctionDef | ast.AsyncFunctionDef)), None)
        if found is None:
            return cls()
        return _Reader(function, holder, inner, found).read()


class _Reader:
    """An analyzer of the syntax tree of a decorator's wrapper function."""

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

    def read(self) -> _Decorator:
        first_count = 0
        fixed: set[str] = set()
        offered: set[str] = set()
        taken: set[str] = set()
        by_position = False
        for node in ast.walk(self._node):
            if isinstance(node, ast.Call) and self._is_inner(node.func):
                starred = next((at for at, it in enumerate(node.args) if isinstance(it, ast.Starred)), 0)
                first_count = max(first_count, starred)
                fixed |= {it.arg for it in node.keywords if it.arg is not None}
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
                if _is_name(node.func.value, self._kwargs):
                    if node.func.attr == "update":
                        offered |= {it.arg for it in node.keywords if it.arg is not None}
                    else:
                        (offered if node.func.attr == "setdefault" else taken).update(_texts(node.args[:1]))
            elif isinstance(node, ast.Subscript):
                if _is_name(node.value, self._kwargs):
                    (offered if isinstance(node.ctx, ast.Store) else taken).update(_texts([node.slice]))
                by_position = by_position or _is_name(node.value, self._args)
        return _Decorator(first_count, frozenset(fixed), frozenset(offered), frozenset(taken), by_position)

    def _is_inner(self, called: ast.expr) -> bool:
        if isinstance(called, ast.Name):
            return self._names.get(called.id) is self._inner
        # A class-based decorator stores the function in an attribute.
        return isinstance(called, ast.Attribute) and getattr(self._function, called.attr, None) is self._inner


def _is_name(node: ast.expr, name: str) -> bool:
    return isinstance(node, ast.Name) and bool(name) and node.id == name


def _texts(nodes: list[ast.expr]) -> set[str]:
    return {it.value for it in nodes if isinstance(it, ast.Constant) and isinstance(it.value, str)}


def _through(own: list[Parameter], decorator: _Decorator, inner: Form) -> Form:
    """Return the parameters that callers can pass to a wrapper that forwards its other arguments to `inner`."""
    kinds = {it.kind for it in own}
    named = [it for it in own if it.kind not in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)]
    names = {it.name for it in named}
    positional = [it for it in inner.parameters if it.kind in _POSITIONAL]
    gone = {it.name for it in positional[: decorator.first_count]} | decorator.fixed | names
    passed = [it for it in inner.parameters if it.name not in gone]
    only_by_position = Parameter.VAR_KEYWORD not in kinds
    if only_by_position:
        passed = [it for it in passed if it.kind in _POSITIONAL]
    passed = [it.replace(default=None) if it.name in decorator.offered else it for it in passed]
    known = names | gone | {it.name for it in passed}
    taken = [Parameter(it, Parameter.KEYWORD_ONLY, default=None) for it in sorted(decorator.taken - known)]
    first = [it for it in named if it.kind in _POSITIONAL]
    rest = [it for it in named if it.kind not in _POSITIONAL]
    return Form([*first, *passed, *rest, *taken], only_by_position or decorator.by_position or inner.by_position)
