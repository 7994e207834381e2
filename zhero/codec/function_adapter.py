"""Conversion of a task function's arguments and result according to its annotations."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Sequence
from functools import partial
from inspect import Parameter
from typing import Any, cast

from ..errors import ParamsInvalid
from .adapter import Adapter, Misfit, ParamsUnfit, dumped, loaded
from .annotations import Scope, adapter_of, list_of, never_data, optional


class FunctionAdapter:
    """A converter between plain data and the arguments and result of one function.

    The annotations are read on first use, because they may refer to names that are defined below the function.

    Args:
        function: The task function, which may be decorated.
        parameters: The parameters that receive the job's arguments.
        takes_dict: Whether the first parameter receives all arguments as one dict.

    Attributes:
        is_plain: Whether the arguments need no conversion, as is usual. False until the annotations are read.
        is_result_plain: Whether the result needs no conversion. False until the annotations are read.
        sensitive: The names of arguments whose values must not appear in errors.
    """

    __slots__ = (
        "_all",
        "_function",
        "_named",
        "_others",
        "_parameters",
        "_result",
        "_takes_dict",
        "is_plain",
        "is_result_plain",
        "sensitive",
    )

    def __init__(self, function: Callable[..., Any], parameters: Sequence[Parameter], takes_dict: bool) -> None:
        self.is_plain = self.is_result_plain = False
        self.sensitive: Collection[str] = ()
        self._function = function
        self._parameters = parameters
        self._takes_dict = takes_dict
        self._named: dict[str, Adapter] | None = None  # None until the annotations are read.
        self._all: Adapter | None = None  # Used if `takes_dict` is set.
        self._others: Adapter | None = None  # Used for `**kwargs`.
        self._result: Adapter | None = None

    def read(self) -> None:
        """Build the adapters from the function's annotations, unless that is already done."""
        if self._named is not None:
            return
        scope = scope_of(self._function)
        named = {it.name: adapter for it in self._parameters if (adapter := _adapter_of(it, scope)) is not None}
        if self._takes_dict:
            self._all = named.get(self._parameters[0].name)
            named = {}
        others = next((it.name for it in self._parameters if it.kind is it.VAR_KEYWORD), "")
        self._others = named.pop(others, None)
        returned = inspect.signature(self._function).return_annotation
        result = None if returned is Parameter.empty else adapter_of(returned, scope)
        self._result = None if result is None else optional(result)
        self._named = named
        self.is_plain = not (named or self._all or self._others)
        self.is_result_plain = self._result is None

    def result_never_sent(self) -> str | None:
        """Return the name of the annotated return type if it can never be sent, and otherwise None.

        This method caches nothing, so it is safe to call while the function's module is still being imported.
        """
        module = getattr(inspect.unwrap(self._function), "__module__", None)
        return never_data(inspect.signature(self._function).return_annotation, Scope(module))

    def hints(self) -> dict[str, tuple[Any, Scope]]:
        """Return each parameter's annotation and the scope in which to evaluate it, by parameter name."""
        scope = scope_of(self._function)
        return {} if self._takes_dict else {it.name: (it.annotation, scope) for it in self._parameters}

    def described(self) -> dict[str, tuple[str, str | None]]:
        """Return each parameter's annotation and default as display text. The default is None if it is required."""
        return {
            it.name: (
                "" if it.annotation is it.empty else inspect.formatannotation(it.annotation),
                None if it.default is it.empty else repr(it.default),
            )
            for it in self._parameters
            if not self._takes_dict and it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)
        }

    def dumped(self, task: str, params: dict[str, Any]) -> dict[str, Any]:
        """Convert arguments to plain data, and check that a worker can convert them back.

        Args:
            task: The name of the task, for error messages.
            params: The arguments, by name.

        Raises:
            ParamsInvalid: An argument does not match its annotation.
        """
        self.read()
        if self.is_plain:
            return params
        try:
            plain = self._made(params, dumped)
            self._made(plain, loaded)
        except ParamsInvalid as error:
            raise ParamsInvalid(f"task {task}: {error}") from None
        return plain

    def loaded(self, params: dict[str, Any]) -> dict[str, Any]:
        """Convert received arguments to the types that the function expects.

        Raises:
            ParamsUnfit: An argument does not match its annotation, because the sender had a different one or none.
        """
        return self._made(params, loaded)

    def result_dumped(self, value: Any) -> Any:
        """Convert a result to plain data. A result that does not match its annotation is returned unchanged."""
        try:
            return dumped(self._result, value, "")
        except Misfit:
            return value

    def result_loader(self) -> Callable[[Any], Any] | None:
        """Return a function that converts a received result to its annotated type, or None if none is needed."""
        self.read()
        return None if self._result is None else self._result_loaded

    def _result_loaded(self, value: Any) -> Any:
        """Convert a received result to its annotated type.

        Raises:
            ParamsInvalid: The result does not match the annotation, as when another version of the task returned it.
        """
        try:
            return loaded(self._result, value, "")
        except Misfit as misfit:
            why = misfit.told("result")
            raise ParamsInvalid(f"{why} (`await node.result(job.id)` returns the unconverted result)") from None

    def _made(self, params: dict[str, Any], work: Callable[[Adapter | None, Any, str], Any]) -> dict[str, Any]:
        named, made, name = self._named or {}, params.copy(), ""
        try:
            if self._all is not None:
                return cast("dict[str, Any]", work(self._all, made, ""))
            for name, value in params.items():
                made[name] = work(named.get(name, self._others), value, f"[{name!r}]")
        except Misfit as misfit:
            # A model's own validation may put the value into its message, so omit the message entirely.
            if name in self.sensitive or (self._all is not None and self.sensitive):
                raise ParamsUnfit(f"params[{name!r}] does not match its annotation") from None
            raise ParamsUnfit(misfit.told("params")) from None
        return made


def scope_of(function: Callable[..., Any]) -> Scope:
    """Return the scope in which to evaluate a function's annotations."""
    written: Any = function
    while isinstance(written, partial):
        written = written.func  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]  # any function
    return Scope(getattr(written, "__module__", None))


def _adapter_of(parameter: Parameter, scope: Scope) -> Adapter | None:
    """Return the adapter for a parameter. A default of None allows None, whatever the annotation says."""
    adapter = None if parameter.annotation is Parameter.empty else adapter_of(parameter.annotation, scope)
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return list_of(adapter)
    return adapter if adapter is None or parameter.default is not None else optional(adapter)
