"""The key in `set_limit(..., key=)`, checked against the annotation of the parameter that has the limit."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from datetime import date, datetime, timedelta
from enum import Enum
from inspect import Parameter
from types import NoneType
from typing import Any, NamedTuple

from ..codec.adapter import dump_part, load_part
from ..codec.annotations import AnnotationScope, adapter_for, expand_union, field_hints
from ..codec.equality import literal_form
from ..codec.texts import text_of
from ..codec.type_forms import is_literal
from ..codec.values import encode
from ..core.schema.constraints import LimitSpec
from ..errors import ParamsInvalid
from ..views.redaction import safe_repr
from .filter_values import convert, describe_mismatch
from .shell_values import PARSERS, guess_value, parse_as
from .signature import Signature

_Hint = tuple[Any, AnnotationScope]
_CONTAINERS = (list, tuple, set, frozenset, dict)
_IMMUTABLE_TYPES: dict[Any, Any] = {list: tuple, set: frozenset}
"""Text is parsed as a list or a set, which has another encoding than the immutable type in an annotation."""


class Key(NamedTuple):
    """A key as the caller has given it.

    Attributes:
        text: The unparsed form of a key from the command line or the dashboard. `value` is then only a guess.
    """

    value: Any
    text: str | None = None

    @classmethod
    def from_text(cls, text: str) -> Key:
        return cls(guess_value(text), text)


def encode_plain(value: object) -> bytes:
    """Encode a key without checking it. The engine converts it like the argument of a job."""
    try:
        return encode(literal_form(value), "key")
    except RecursionError:
        raise ParamsInvalid("key: the value is nested too deeply") from None


def encode_key(signature: Signature, limit: LimitSpec, key: Key, *, is_sensitive: bool) -> bytes:
    """Return the encoding that `key` has in the jobs of a task.

    Raises:
        ParamsInvalid: No argument that follows the annotation can be equal to `key`.
    """
    if key.value is None and limit.default == encode_plain(None):
        return limit.default
    hints = _hints_at(signature, limit.by) or [(Any, AnnotationScope(None))]
    for hint in hints:
        with suppress(ValueError, ParamsInvalid, RecursionError):
            return encode_plain(_dump(hint, key.value if key.text is None else _parse(hint, key.text)))
    expected = " or ".join(dict.fromkeys(name for hint in hints for name in _type_names(hint)))
    shown = "this key" if is_sensitive else safe_repr(key.value if key.text is None else key.text)
    problem = f"limit {limit.name}: its keys are the values of {limit.by}, so expected {expected}, but got {shown}"
    raise ParamsInvalid(problem + ("" if key.text is not None else _advice(hints[0], key.value, is_sensitive)))


def _advice(hint: _Hint, value: object, is_sensitive: bool) -> str:
    if value is None:
        return "; omit `key` to change the limit for all keys"
    with suppress(ValueError, ParamsInvalid, RecursionError):
        similar = _parse(hint, text_of(value))
        _dump(hint, similar)
        if is_sensitive:
            return f"; convert it from {type(value).__name__} to {type(similar).__name__}"
        return f"; did you mean key={safe_repr(similar)}?"
    return "; make one call for each key" if isinstance(value, _CONTAINERS) else ""


def _hints_at(signature: Signature, path: str) -> list[_Hint]:
    """Return the annotations of the parameter or the field at a dotted path. A union of models can give several."""
    names = path.split(".")
    hints = [signature.adapter.dict_hint() if signature.takes_dict else signature.adapter.hints()[names.pop(0)]]
    for name in names:
        hints = [
            (fields[name], scope.for_module(kind.__module__))
            for hint, scope in hints
            for kind, parts in expand_union(hint, scope)
            if isinstance(kind, type) and name in (fields := field_hints(kind, parts))
        ]
    return hints


def _parse(hint: _Hint, text: str) -> Any:
    kinds = [kind for kind, _ in expand_union(*hint)]
    value: Any = convert(*hint, parse_as(*hint, text))
    for given, wanted in _IMMUTABLE_TYPES.items():
        if type(value) is given and wanted in kinds and given not in kinds:
            with suppress(TypeError):
                value = wanted(value)
    is_fitting = any(_fits(kind, parts, value) for kind, parts in expand_union(*hint))
    return value if is_fitting else text  # such as "1" for `Literal["1", "2"]`


def _dump(hint: _Hint, value: Any) -> Any:
    """Convert a key to plain data, or raise `ValueError` if it does not have the annotated type."""
    if not any(_fits(kind, parts, value) for kind, parts in expand_union(*hint)) or describe_mismatch(*hint, value):
        raise ValueError("the key does not match the annotation")
    adapter = adapter_for(*hint)
    # The round trip validates the key, and completes a model that was given as a dict.
    return dump_part(adapter, load_part(adapter, dump_part(adapter, value, ""), ""), "")


def _fits(kind: Any, parts: tuple[Any, ...], value: object) -> bool:
    """Return whether a value may have the encoding of a value of one alternative of an annotation."""
    if is_literal(kind):
        return any(encode_plain(plain_value(part)) == encode_plain(plain_value(value)) for part in parts)
    if kind in (int, float):  # 7 and 7.0 are one key, but True is another.
        is_number = isinstance(value, int | float) and not isinstance(value, bool)
        return is_number and (kind is float or not isinstance(value, float) or value.is_integer())
    if kind is date:
        return isinstance(value, date) and not isinstance(value, datetime)
    if kind in (*PARSERS, timedelta, *_CONTAINERS):
        return isinstance(value, kind)
    # The adapter of a model or an enum checks the value.
    return value is not None or not isinstance(kind, type) or kind in (Any, object, Parameter.empty)


def plain_value(value: object) -> object:
    """Return the value of an enum member, and any other value as it is."""
    return value.value if isinstance(value, Enum) else value


def _type_names(hint: _Hint) -> Collection[str]:
    names: list[str] = []
    for kind, parts in expand_union(*hint):
        if is_literal(kind):
            names += [repr(plain_value(part)) for part in parts]
        elif isinstance(kind, type) and issubclass(kind, Enum):
            names.append(f"{kind.__name__} ({', '.join(repr(member.value) for member in kind)})")
        else:
            names.append("None" if kind is NoneType else getattr(kind, "__name__", str(kind)))  # pyright: ignore[reportUnknownArgumentType]
    return names
