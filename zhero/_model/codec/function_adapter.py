"""Conversion of a task function's arguments and result according to its annotations."""

import inspect
from collections.abc import Callable, Collection, Sequence
from functools import partial
from inspect import Parameter
from typing import Any, cast

from zhero._system.errors import ParamsInvalid

from .adapter import Adapter, AnnotationMismatch, ParamsUnfit, dump_part, load_part
from .annotations import AnnotationScope, adapter_for, list_of, optional, unserializable_type_name
from .type_forms import signature_of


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
        "_by_name",
        "_dict_adapter",
        "_function",
        "_kwargs_adapter",
        "_parameters",
        "_result_adapter",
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
        self._by_name: dict[str, Adapter | None] | None = None  # None until the annotations are read.
        self._dict_adapter: Adapter | None = None  # Used if `takes_dict` is set.
        self._kwargs_adapter: Adapter | None = None  # Used for `**kwargs`.
        self._result_adapter: Adapter | None = None

    @property
    def kwargs_name(self) -> str:
        """The name of the parameter `**kwargs`, or "" if the function has none."""
        return next((parameter.name for parameter in self._parameters if parameter.kind is parameter.VAR_KEYWORD), "")

    def read_annotations(self) -> None:
        """Build the adapters from the function's annotations, unless that is already done."""
        if self._by_name is not None:
            return
        scope = scope_of(self._function)
        by_name: dict[str, Adapter | None] = {
            parameter.name: adapter
            for parameter in self._parameters
            if (adapter := _adapter_for_parameter(parameter, scope)) is not None
        }
        if self._takes_dict:
            self._dict_adapter = by_name.get(self._parameters[0].name)
            by_name = {}
        self._kwargs_adapter = by_name.pop(self.kwargs_name, None)
        if self._kwargs_adapter is not None:  # It must not convert the other parameters that need no conversion.
            by_name = {each.name: by_name.get(each.name) for each in self._parameters if each.name != self.kwargs_name}
        returned = signature_of(self._function).return_annotation
        result = None if returned is Parameter.empty else adapter_for(returned, scope)
        self._result_adapter = None if result is None else optional(result)
        self._by_name = by_name
        self.is_plain = not (by_name or self._dict_adapter or self._kwargs_adapter)
        self.is_result_plain = self._result_adapter is None

    def dump_default(self, name: str, value: object) -> dict[str, Any]:
        """Convert one argument without caching the adapters, because the module may not have defined every name yet."""
        return FunctionAdapter(self._function, self._parameters, self._takes_dict).dump_params("", {name: value})

    def unserializable_result_type(self) -> str | None:
        """Return the name of the function's return type if zhero cannot serialize that type, and otherwise None."""
        # This method can run while the function's module is still being imported. Some names in the annotations may not
        # be defined yet, so nothing is cached.
        module = getattr(inspect.unwrap(self._function), "__module__", None)
        return unserializable_type_name(signature_of(self._function).return_annotation, AnnotationScope(module))

    def hints(self) -> dict[str, tuple[Any, AnnotationScope]]:
        """Return a dict that maps each parameter name to `(annotation, scope for evaluating the annotation)`."""
        scope = scope_of(self._function)
        return (
            {}
            if self._takes_dict
            else {parameter.name: (parameter.annotation, scope) for parameter in self._parameters}
        )

    def dict_hint(self) -> tuple[Any, AnnotationScope]:
        """Return the annotation of the parameter that receives all arguments as one dict, and its scope."""
        return self._parameters[0].annotation, scope_of(self._function)

    def describe_params(self) -> dict[str, tuple[str, str | None]]:
        """Return the annotation and the default of each parameter as text. A required one has the default None."""
        return {
            parameter.name: (
                "" if parameter.annotation is parameter.empty else inspect.formatannotation(parameter.annotation),
                None if parameter.default is parameter.empty else repr(parameter.default),
            )
            for parameter in self._parameters
            if not self._takes_dict and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        }

    def dump_params(self, task: str, params: dict[str, Any]) -> dict[str, Any]:
        """Convert arguments to plain data, and check that a worker can convert them back.

        Raises:
            ParamsInvalid: An argument does not match its annotation.
        """
        self.read_annotations()
        if self.is_plain:
            return params
        try:
            plain = self._convert(params, dump_part)
            self._convert(plain, load_part)
        except ParamsInvalid as error:
            raise ParamsInvalid(f"task {task}: {error}") from None
        return plain

    def load_params(self, params: dict[str, Any], *, is_step: bool = False) -> dict[str, Any]:
        """Convert received job arguments to the types that the function's annotations name.

        Args:
            is_step: Whether the job is a workflow step, which receives None as the result of a skipped step.

        Raises:
            ParamsUnfit: An argument does not match its annotation. The process that enqueued the job may have used
                another version of the task, or only the task's name.
        """
        return self._convert(params, _load_unless_skipped if is_step else load_part)

    def dump_result(self, value: Any) -> Any:
        """Convert a result to plain data. A result that does not match its annotation is returned unchanged."""
        try:
            return dump_part(self._result_adapter, value, "")
        except AnnotationMismatch:
            return value

    def result_loader(self) -> Callable[[Any], Any] | None:
        """Return a function that converts a received result to the return type, or None if none is needed."""
        self.read_annotations()
        return None if self._result_adapter is None else self._load_result

    def _load_result(self, value: Any) -> Any:
        """Convert a received job result to the function's annotated return type.

        Raises:
            ParamsInvalid: The result does not match the annotation. This can happen if another version of the task
                produced the result.
        """
        try:
            return load_part(self._result_adapter, value, "")
        except AnnotationMismatch as mismatch:
            reason = mismatch.describe("result")
            raise ParamsInvalid(f"{reason} (`await node.result(job.id)` returns the unconverted result)") from None

    def _convert(self, params: dict[str, Any], convert: Callable[[Adapter | None, Any, str], Any]) -> dict[str, Any]:
        by_name, converted, name = self._by_name or {}, params.copy(), ""
        try:
            if self._dict_adapter is not None:
                return cast("dict[str, Any]", convert(self._dict_adapter, converted, ""))
            for name, value in params.items():
                converted[name] = convert(by_name.get(name, self._kwargs_adapter), value, f"[{name!r}]")
        except AnnotationMismatch as mismatch:
            # A model's own validation may put the value into its message, so omit the message entirely.
            if name in self.sensitive or (self._dict_adapter is not None and self.sensitive):
                raise ParamsUnfit(f"params[{name!r}] does not match its annotation") from None
            raise ParamsUnfit(mismatch.describe("params")) from None
        return converted


def scope_of(function: Callable[..., Any]) -> AnnotationScope:
    """Return the scope in which to evaluate a function's annotations."""
    inner: Any = function
    while isinstance(inner, partial):
        inner = inner.func  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]  # any function
    return AnnotationScope(getattr(inner, "__module__", None))


def _load_unless_skipped(adapter: Adapter | None, value: Any, path: str) -> Any:
    """Convert an argument, but keep None as the argument or as an item of its list, whatever the annotation says."""
    items: Any = value  # Prevent type checkers from narrowing the value.
    try:
        return load_part(adapter, value, path)
    except AnnotationMismatch:
        if value is None:
            return None
        if type(value) is not list or None not in items:
            raise
    loaded = load_part(adapter, [item for item in items if item is not None], path)
    if not isinstance(loaded, list | tuple):
        return loaded
    remaining = iter(cast("Sequence[Any]", loaded))
    restored = [None if item is None else next(remaining) for item in items]
    return restored if isinstance(loaded, list) else tuple(restored)


def _adapter_for_parameter(parameter: Parameter, scope: AnnotationScope) -> Adapter | None:
    """Return the adapter for a parameter. If its default is None, it accepts None whatever its annotation."""
    adapter = None if parameter.annotation is Parameter.empty else adapter_for(parameter.annotation, scope)
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return list_of(adapter)
    return adapter if adapter is None or parameter.default is not None else optional(adapter)
