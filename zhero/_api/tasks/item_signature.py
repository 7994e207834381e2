"""The signature of one job of a batch task, which is derived from that of the task's function.

`(documents: list[Document]) -> list[int | Exception]` becomes `(item: Document) -> int`.
"""

import ast
import collections.abc
import inspect
import types
import typing
from collections.abc import Callable
from inspect import Parameter
from typing import Any

from zhero._model.codec.annotations import AnnotationScope, aliased_type, expand_union
from zhero._model.codec.function_adapter import scope_of
from zhero._model.codec.type_forms import signature_of
from zhero._runtime.executor.batch_calls import ITEM

from .limits import Limit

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
