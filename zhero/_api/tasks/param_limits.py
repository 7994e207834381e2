"""Per-key limits, which a task declares in the annotations of its parameters.

A `Limit` in an annotation applies separately to each value of the annotated parameter or field. It may be inside a
union, a type alias or a model. A field is identified by its dotted path, such as `order.customer`.
"""

import types
import typing
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from zhero._model.codec.annotations import AnnotationScope, aliased_type, field_hints
from zhero._model.codec.function_adapter import FunctionAdapter
from zhero._model.codec.matching import read_param
from zhero._model.codec.type_forms import is_literal, is_wrapper
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.limits import LIMITS_MAX_COUNT, NAME_MAX_LENGTH, PAUSE_PARAMS_MAX_BYTES
from zhero._model.schema.values import TaskSpec
from zhero._system.errors import ParamsInvalid, TaskInvalid

from .limits import Limit, limit_spec
from .signature import Signature

_ELEMENT = "[]"
"""The part of a path that stands for the elements of a container. A job has no single value there."""


class _Declaration(NamedTuple):
    """A `Limit` in an annotation.

    Attributes:
        path: The names of the parameter and the fields that lead to the annotated value.
        is_nested: Whether the limit is anywhere else than in the outermost `Annotated` of a parameter.
    """

    path: tuple[str, ...]
    limit: Limit
    is_nested: bool = True


def with_param_limits(spec: TaskSpec, signature: Signature, *, is_final: bool = True) -> TaskSpec:
    """Return a copy of `spec` with the limits from the parameter annotations of the task's function added.

    Args:
        is_final: Whether the task's module has finished loading. If False, an annotation that cannot be evaluated yet
            is skipped.

    Raises:
        TaskInvalid: An annotation cannot be evaluated, or its limit is not allowed for this task.
    """
    limits = [*spec.limits]
    paths: list[str] = []
    for found in sorted(_declarations(spec.name, signature, is_final), key=lambda found: found.is_nested):
        path = ".".join(found.path)
        paths.append(path)
        name = f"{spec.name}({path})" if paths.count(path) == 1 else f"{spec.name}({path}, {paths.count(path)})"
        limit = limit_spec(found.limit, name, path, _encode_default(found.path, signature))
        if problem := _find_problem(spec, limits, limit, found.path):
            raise TaskInvalid(f"task {spec.name}: the limit on {path}: {problem}")
        limits.append(limit)
    return spec if len(limits) == len(spec.limits) else replace(spec, limits=tuple(limits))


def _find_problem(spec: TaskSpec, limits: list[LimitSpec], limit: LimitSpec, path: tuple[str, ...]) -> str:
    """Return why a task that already has `limits` cannot also have `limit`, or an empty string if it can."""
    if spec.scope == "all":
        return (
            "a limit cannot be combined with scope='all' (a broadcast task, which runs on every node): remove one of "
            "them"
        )
    if _ELEMENT in path:
        return "a limit needs one value per job: enqueue a job for each element, or pass the key as its own argument"
    if any(other.name == limit.name for other in limits):
        return f"the limit {limit.name!r} is declared twice: remove one"
    if len(limits) == LIMITS_MAX_COUNT:
        return f"the task has more than {LIMITS_MAX_COUNT} limits, which is the maximum"
    if len(limit.by) > NAME_MAX_LENGTH:
        return f"the path to the value has more than {NAME_MAX_LENGTH} characters: pass the key as its own argument"
    return ""


def _declarations(task: str, signature: Signature, is_final: bool) -> Iterator[_Declaration]:
    """Yield the limits in the annotations and default values of a task's parameters."""
    adapter: FunctionAdapter | None = getattr(signature, "adapter", None)  # an unbound method has no adapter
    if adapter is None:
        return
    search = _Search()
    for name, (hint, scope) in adapter.hints().items():
        if isinstance(default := signature.defaults.get(name), Limit):
            yield _Declaration((name,), default)
        try:
            annotation = scope.evaluate(hint)
        except Exception:  # the annotation uses a name that exists only for type checkers, or is defined later
            if is_final and isinstance(hint, str) and "Limit(" in hint:
                raise TaskInvalid(
                    f"task {task}: the annotation of {name} cannot be evaluated, so its `zhero.Limit` cannot be "
                    f"read; the annotation is {hint}"
                ) from None
            continue
        outermost = _limits_of(annotation)
        for path, limit in search.find(annotation, scope):
            yield _Declaration((name, *path), limit, bool(path) or limit not in outermost)
    if signature.takes_dict:  # the fields of the dict are the job's arguments
        yield from [_Declaration(path, limit) for path, limit in search.find(*adapter.dict_hint()) if path]


def _limits_of(annotation: Any) -> list[Limit]:
    """Return the limits in the metadata of an `Annotated` type."""
    return [item for item in getattr(annotation, "__metadata__", ()) if isinstance(item, Limit)]


class _Search:
    """A search for the limits in annotations. It visits each class and alias once, because types can be recursive."""

    def __init__(self) -> None:
        self._found: dict[object, list[tuple[tuple[str, ...], Limit]]] = {}  # by class or alias

    def find(self, hint: Any, scope: AnnotationScope) -> list[tuple[tuple[str, ...], Limit]]:
        """Return each limit in `hint`, with the path from the annotated value to the field that has the limit."""
        try:
            hint = scope.evaluate(hint)
        except Exception:  # the annotation uses a name that exists only for type checkers
            return []
        origin, parts = typing.get_origin(hint) or hint, typing.get_args(hint)
        if is_wrapper(origin):
            return [*[((), limit) for limit in _limits_of(hint)], *self.find(parts[0], scope)]
        if origin is typing.Union or origin is types.UnionType:
            # Several alternatives may declare the same limit on the same field.
            return list({(item[0], repr(item[1])): item for part in parts for item in self.find(part, scope)}.values())
        if is_literal(origin):
            return []
        aliased, fields = aliased_type(origin), field_hints(origin) if isinstance(origin, type) else {}
        if aliased is None and not fields:
            return [((_ELEMENT, *path), limit) for part in parts for path, limit in self.find(part, scope)]
        if origin not in self._found:
            self._found[origin] = []
            own_scope = scope.for_module(origin.__module__)
            self._found[origin] = [
                *(() if aliased is None else self.find(aliased, own_scope)),
                *[((key, *path), limit) for key in fields for path, limit in self.find(fields[key], own_scope)],
            ]
        return self._found[origin]


def _encode_default(path: tuple[str, ...], signature: Signature) -> bytes:
    """Return the encoded value at `path` for a job that omits the parameter.

    Return empty bytes if the parameter has no default, or if the default cannot be encoded or is too large.
    """
    name = path[0]
    if name not in signature.defaults:
        return b""
    try:
        params = encode(signature.adapter.dump_default(name, signature.defaults[name]), "params")
    except ParamsInvalid:  # no job can pass this value explicitly
        return b""
    encoded = read_param(params, ".".join(path), None) or b""  # The engine converts it.
    return encoded if len(encoded) <= PAUSE_PARAMS_MAX_BYTES else b""
