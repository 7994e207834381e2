"""The definition of a batch task. To callers and to the cluster, it is a task with the single parameter `item`."""

import ast
import collections.abc
import inspect
import types
import typing
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from inspect import Parameter
from typing import Any, NoReturn, cast

from zhero._model.codec.adapter import ParamsUnfit
from zhero._model.codec.annotations import AnnotationScope, aliased_type, classes_of, expand_union, field_hints
from zhero._model.codec.function_adapter import scope_of
from zhero._model.codec.type_forms import signature_of
from zhero._model.codec.values import decode
from zhero._model.schema.values import TaskSpec
from zhero._runtime.executor.batch_calls import CALLED_ITEMS, ITEM, refuse_in_batch
from zhero._runtime.executor.batch_results import ItemResults
from zhero._runtime.executor.batches import COLLECTED_MAX_COUNT
from zhero._runtime.executor.handlers import BatchHandler, Handler
from zhero._runtime.executor.results import Raised, result_from_exception
from zhero._runtime.executor.step_scope import with_step_scope
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import ParamsInvalid, Signal, TaskInvalid

from .batch_options import BatchOptions, check_call_limits, limits_for_executor
from .definition import TaskDefinition
from .dependencies import Dependencies
from .failures import classify_error, with_retry_policy
from .injection import snapshot_result
from .limits import Limit
from .middleware import MiddlewareLike, with_middleware
from .options import ParsedOptions
from .signature import Signature


class BatchDefinition(TaskDefinition):
    """A batch task's function and options. `signature` describes one job, and not the function."""

    def __init__(self, options: ParsedOptions, batch: BatchOptions, function: Callable[..., Any], label: str) -> None:
        self._key = batch.key
        self.call_limits = batch.call_limits
        try:
            self._call_signature = Signature(function)
            self._items_name = self._find_items_parameter()
        except ValueError as error:
            raise TaskInvalid(f"{label}: {error}") from None
        sensitive = tuple([ITEM if name == self._items_name else name for name in options.spec.sensitive])
        spec = replace(options.spec, sensitive=sensitive, batch_size=batch.size, batch_wait_ms=batch.wait_ms)
        if batch.call_limits:  # With a key, many incomplete calls collect items at once.
            spec = replace(spec, batch_waiting_count=max(2 * batch.size, COLLECTED_MAX_COUNT if batch.key else 0))
        super().__init__(replace(options, spec=spec), function, function, label)
        self._check_key(label)
        check_call_limits(batch.call_limits, self.options.spec, label)
        for limit in self._without_order(spec).limits:
            if 0 < limit.running < batch.size:
                LOG.warning(
                    "! %s: a limit counts jobs and not calls, so no call has more than %d of its %d jobs: raise the "
                    "limit, or lower `size`",
                    *(label, limit.running, batch.size),
                )

    def _find_items_parameter(self) -> str:
        signature = self._call_signature
        if signature.takes_api or not signature.first:
            raise ValueError(
                "the first parameter of a batch task receives a list of items, as in `documents: list[str]`"
            )
        try:
            signature.check("", {signature.first: None})
        except ParamsInvalid as error:
            raise ValueError(
                f"a job of a batch task has only its item, so the function's {str(error).partition(': ')[2]}: put the "
                "value into the item, or give the parameter a default"
            ) from None
        return signature.first

    def _read_signature(self, function: Callable[..., Any]) -> Signature:
        return Signature(item_function(function, self._call_signature.adapter.hints()[self._items_name][0]))

    @property
    def _dependencies(self) -> Dependencies:
        return self._call_signature.dependencies

    def _check_key(self, label: str) -> None:
        classes = classes_of(*self.signature.adapter.hints()[ITEM])
        if isinstance(self._key, str) and len(classes) == 1 and (fields := field_hints(classes[0])):
            name = self._key.partition(".")[0]
            if name not in fields and not hasattr(classes[0], name):
                hint = f"; did you mean {match!r}?" if (match := closest_match(name, fields)) else ""
                raise TaskInvalid(f"{label}: key={self._key!r}: {classes[0].__name__} has no field {name!r}{hint}")

    @property
    def spec(self) -> TaskSpec:
        return self._without_order(super().spec)

    def _without_order(self, spec: TaskSpec) -> TaskSpec:
        """Return `spec`, or raise `TaskInvalid` if one of its limits has `in_order`."""
        if ordered := next((limit for limit in spec.limits if limit.in_order), None):
            raise TaskInvalid(
                f"task {self.name}: in_order=True of the limit {ordered.name!r} cannot work for a batch task, because "
                "it runs one job at a time: remove it"
            )
        return spec

    @cached_property
    def _excluded_types(self) -> frozenset[type]:
        return excluded_types(*self.signature.adapter.hints()[ITEM])

    def _describe_wrong_type(self, item: object) -> str:
        hint = inspect.formatannotation(self.signature.adapter.hints()[ITEM][0])
        advice = "; pass a list of items to `enqueue_many`" if type(item) in (list, tuple) else ""
        return f"an item must have the type {hint}, and not {type(item).__name__}{advice}"

    def dump(self, params: Mapping[str, Any], *, is_partial: bool = False, is_sent: bool = True) -> dict[str, Any]:
        if not is_partial and ITEM in params and type(params[ITEM]) in self._excluded_types:
            raise ParamsInvalid(f"task {self.name}: {self._describe_wrong_type(params[ITEM])}")
        return super().dump(params, is_partial=is_partial, is_sent=is_sent)

    def _check_unnamed_task(self) -> NoReturn:
        raise TaskInvalid(
            f"task {self.name}: executor='process': a child process cannot import this task: assign it to a name at "
            "the top level of its module"
        )

    # --- running ------------------------------------------------------------------------------------------------------

    def call(self, params: dict[str, Any], api: Any) -> Any:
        """Call the function with one item. Return the value for that item, or raise its exception."""

        def only_value(returned: object) -> Any:
            (value,) = self._values_of(returned, 1)
            if isinstance(value, BaseException):
                raise value
            return value

        self.signature.adapter.read_annotations()
        call = self._call_signature.make_converting_caller(self.function, only_value)
        return call({self._items_name: [self._load(params[ITEM])]})

    def runner(self, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Callable[[dict[str, Any]], Any]:
        """Return the function that runs one call. Middleware wraps the call, and not each of its jobs."""
        self.signature.adapter.read_annotations()
        run = with_step_scope(self._run_call, lambda arguments: cast("NoReturn", refuse_in_batch("Continue")))
        return with_retry_policy(with_middleware(run, (*middleware, *self.options.middleware)), self.options)

    def stub(self, value: object) -> Callable[[dict[str, Any]], Any]:
        result = super().stub(value)({})

        def run(params: dict[str, Any]) -> ItemResults:
            results = ItemResults(len(params[ITEM]))
            results[:] = [result] * len(results)
            return results

        return run

    def _run_call(self, params: dict[str, Any]) -> ItemResults | Awaitable[ItemResults]:
        results, items, positions = ItemResults(len(params[ITEM])), list[Any](), list[int]()
        for position, item in enumerate(params[ITEM]):
            try:
                items.append(self._load(item))
                positions.append(position)
            except (Exception, Signal) as error:  # The other jobs run without this one.
                results[position], results.returned[position] = self._failure_of(error), error
        CALLED_ITEMS.set(positions)
        adapter, has_cleanups = self.signature.adapter, bool(self._dependencies.names)

        def add_values(returned: object) -> ItemResults:
            for position, value in zip(positions, self._values_of(returned, len(positions)), strict=True):
                results.returned[position] = value
                if isinstance(value, BaseException):
                    results[position] = self._failure_of(value)
                elif value is not None:
                    value = value if adapter.is_result_plain else adapter.dump_result(value)
                    results[position] = snapshot_result(value) if has_cleanups else value
            return results

        if not items:
            return results
        call = self._call_signature.make_converting_caller(self.function, add_values)
        return cast("ItemResults | Awaitable[ItemResults]", call({self._items_name: items}))

    def _load(self, item: Any) -> Any:
        if type(item) in self._excluded_types:
            raise ParamsUnfit(self._describe_wrong_type(item))
        adapter = self.signature.adapter
        return item if adapter.is_plain else adapter.load_params({ITEM: item})[ITEM]

    def _failure_of(self, error: BaseException) -> Raised:
        return result_from_exception(classify_error(error, self.options) if isinstance(error, Exception) else error)

    def _values_of(self, returned: object, item_count: int) -> Sequence[Any]:
        """Return what the function has returned for each item, or raise `TaskInvalid`."""
        if returned is None:
            return [None] * item_count
        expected = "return a list with one value or exception for each item, in their order, or None"
        if not isinstance(returned, list | tuple):
            raise TaskInvalid(f"task {self.name} returned a value of the type {type(returned).__name__}: {expected}")
        values = cast("Sequence[Any]", returned)
        if len(values) != item_count:
            raise TaskInvalid(f"task {self.name} returned a list of {len(values)} for {item_count} items: {expected}")
        # As in `raise ValueError`, a class stands for an instance.
        return [item() if isinstance(item, type) and issubclass(item, BaseException) else item for item in values]

    def handler(self, task: object, api: Any, middleware: Sequence[MiddlewareLike] = ()) -> Handler:
        limits = limits_for_executor(self.name, self.call_limits, api) if self.call_limits else None
        batch = BatchHandler(None if self._key is None else self._key_of, limits)
        return replace(super().handler(task, api, middleware), batch=batch)

    def _key_of(self, argument: bytes) -> Hashable:
        """Return the key of an encoded item. This runs the application's code, and so can raise any exception."""
        key = self._load(decode(argument))
        if callable(self._key):
            key = self._key(key)
        for name in self._key.split(".") if isinstance(self._key, str) else ():
            key = cast("Mapping[str, Any]", key)[name] if isinstance(key, Mapping) else getattr(key, name)
        try:
            hash(key)
        except TypeError:
            raise TaskInvalid(
                f"task {self.name}: the key of an item has the type {type(key).__name__}, which is not hashable: use a "
                "string, a number or a tuple"
            ) from None
        return cast("Hashable", key)


# --- item signature ---------------------------------------------------------------------------------------------------
# The signature of one job of a batch task, which is derived from that of the task's function.
#
# `(documents: list[Document]) -> list[int | Exception]` becomes `(item: Document) -> int`.

_LISTS = (list, collections.abc.Sequence, collections.abc.Collection, collections.abc.Iterable)
_ACCEPTED: dict[type, tuple[type, ...]] = {
    **{kind: (kind,) for kind in (bool, str, bytes, dict, type(None))},
    int: (int, bool),
    float: (float, int, bool),
    list: (list, tuple),
    tuple: (list, tuple),
}
"""For each built-in type, the types of the values that fit it."""


def item_function(function: Callable[..., Any], items_hint: Any) -> Callable[..., Any]:
    """Return a function that has the signature of one job, for `Signature`. It is never called.

    Raises:
        ValueError: `items_hint`, the annotation of the parameter that receives the items, is not that of a list.
    """
    scope, returned = scope_of(function), signature_of(function).return_annotation
    item_hint = _element_of(items_hint, scope)
    if item_hint is None:
        shown = inspect.formatannotation(items_hint)
        raise ValueError(f"the first parameter receives a list of items, so write `list[...]` in place of {shown}")
    result_hint = _element_of(returned, scope) or Parameter.empty

    def one_job(item: Any) -> Any: ...

    parameter = Parameter(ITEM, Parameter.POSITIONAL_OR_KEYWORD, annotation=item_hint)
    signature = inspect.Signature([parameter], return_annotation=_without_exceptions(result_hint))
    one_job.__dict__["__signature__"], one_job.__module__ = signature, scope.module or ""
    return one_job


def excluded_types(hint: Any, scope: AnnotationScope) -> frozenset[type]:
    """Return the built-in types that an item with this annotation cannot have.

    Other tasks do not check such types, but one wrong item would fail all jobs of its call.
    """
    kinds = [type(None) if kind is None else kind for kind, _ in expand_union(hint, scope)]
    if not kinds or not all(isinstance(kind, type) and kind in _ACCEPTED for kind in kinds):
        return frozenset()  # The adapter of any other type checks its values.
    return frozenset(_ACCEPTED).difference(*[_ACCEPTED[kind] for kind in kinds])


def _element_of(hint: Any, scope: AnnotationScope) -> Any:
    """Return the annotation of a list's elements, `Parameter.empty` if it is unknown, or None if there is no list."""
    try:
        hint = scope.evaluate(scope.evaluate(hint))  # A quoted annotation is quoted again if annotations are postponed.
    except Exception:  # It uses a name that is defined further down, so the result must remain a text.
        return _element_in_text(hint) if isinstance(hint, str) else Parameter.empty
    origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
    if origin is typing.Union or origin is types.UnionType:
        elements: list[Any] = [_element_of(part, scope) for part in parts]
        return next((element for element in elements if element is not None), None)
    if origin is typing.Annotated:
        if any(isinstance(part, Limit) for part in parts):
            raise ValueError("a job has one item, so its limit belongs inside the list: `list[Annotated[..., Limit]]`")
        return _element_of(parts[0], scope)
    if (aliased := aliased_type(origin)) is not None:
        return Parameter.empty if parts else _element_of(aliased, scope)
    if origin in _LISTS and parts:
        return type(None) if parts[0] is None else parts[0]
    return Parameter.empty if origin in (*_LISTS, Parameter.empty, Any, object) else None


def _element_in_text(hint: str) -> Any:
    for node in _alternatives(hint):
        if isinstance(node, ast.Subscript):
            element = ast.unparse(node.slice)
            return _element_in_text(element) if ast.unparse(node.value).endswith("Optional") else element
    return Parameter.empty


def _alternatives(hint: str) -> list[ast.expr]:
    """Parse an annotation, and split it if it is a union."""
    try:
        node = ast.parse(hint, mode="eval").body
    except SyntaxError:
        return []
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return _alternatives(node.value)
    if isinstance(node, ast.BinOp):
        return [*_alternatives(ast.unparse(node.left)), node.right]
    return [node]


def _without_exceptions(hint: Any) -> Any:
    """Remove the exception classes from a union. An exception fails its job, and so is never a result."""
    if isinstance(hint, str):
        names = [name for name in map(ast.unparse, _alternatives(hint)) if not name.endswith(("Exception", "Error"))]
        return " | ".join(names) or Parameter.empty
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    parts = typing.get_args(hint) if is_union else (hint,)
    kept: list[Any] = [part for part in parts if not (isinstance(part, type) and issubclass(part, BaseException))]
    if len(kept) == len(parts):
        return hint
    union: Any = typing.Union
    return union[tuple(kept)] if kept else Parameter.empty
