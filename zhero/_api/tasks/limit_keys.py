"""The key in `set_limit(..., key=)`, converted by the annotation of the parameter that has the limit."""

from collections.abc import Collection
from contextlib import suppress
from enum import Enum
from inspect import Parameter
from types import NoneType
from typing import Any, NamedTuple

from zhero._model.codec.adapter import dump_part, load_part
from zhero._model.codec.annotations import AnnotationScope, adapter_for, expand_union, field_hints
from zhero._model.codec.equality import literal_form
from zhero._model.codec.type_forms import is_literal
from zhero._model.codec.values import encode
from zhero._model.schema.constraints import LimitSpec
from zhero._model.views.redaction import safe_repr
from zhero._system.errors import ParamsInvalid

from .filter_values import convert, describe_mismatch
from .shell_values import guess_value, parse_as, refuses_strings
from .signature import Signature

_Hint = tuple[Any, AnnotationScope]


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
    """Convert a key like the value of a filter, and encode it.

    Raises:
        ParamsInvalid: No argument that follows the annotation can be equal to `key`.
    """
    if key.value is None and limit.default == encode_plain(None):
        return limit.default
    hints = _hints_at(signature, limit.by) or [(Any, AnnotationScope(None))]
    for hint in hints:
        with suppress(ValueError, ParamsInvalid, RecursionError):
            return encode_plain(_dump(hint, key))
    expected = " or ".join(dict.fromkeys(name for hint in hints for name in _type_names(hint)))
    shown = "this key" if is_sensitive else safe_repr(key.value if key.text is None else key.text)
    advice = "; make one call for each key" if type(key.value) in (list, tuple, set) else ""
    advice = "; omit `key` to change the limit for all keys" if key.value is None else advice
    raise ParamsInvalid(
        f"limit {limit.name}: its keys are the values of {limit.by}, so expected {expected}, but got {shown}{advice}"
    )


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


def _dump(hint: _Hint, key: Key) -> Any:
    """Convert a key to plain data, or raise `ValueError` if it does not fit the annotation."""
    value, text = key
    text = value if text is None and isinstance(value, str) and refuses_strings(*hint) else text
    value = convert(*hint, value if text is None else parse_as(*hint, text))
    takes_none = any(kind in (NoneType, Any, object, Parameter.empty) for kind, _ in expand_union(*hint))
    if describe_mismatch(*hint, value) or (value is None and not takes_none):
        raise ValueError("the key does not match the annotation")
    adapter = adapter_for(*hint)
    # The round trip validates the key, and completes a model that was given as a dict.
    return dump_part(adapter, load_part(adapter, dump_part(adapter, value, ""), ""), "")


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
