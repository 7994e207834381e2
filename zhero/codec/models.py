"""Classes that consist of fields: dataclasses, those of attrs and msgspec, and pydantic models.

The first three are sent as a dict of what their constructor takes, and built by it again: defaults fill in what a
sender of another version did not know, and a field that is missing or unknown is named. Pydantic's validate themselves.

Nothing is imported here: where an application has a model its library is there, and where it has none it isn't needed.
"""

from __future__ import annotations

import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any, cast

from ..spelling import nearest
from .adapter import Adapter, Misfit, dumped, loaded, named
from .values import supported_type

_type_of: Callable[[object], type[object]] = type  # so that checkers know what `type` of an `Any` is

_MISTAKES_SHOWN = 3
"""Of those that pydantic finds, so many are told."""


def is_record(kind: type[Any]) -> bool:
    """Whether it is built of fields by its constructor."""
    return dataclasses.is_dataclass(kind) or hasattr(kind, "__attrs_attrs__") or hasattr(kind, "__struct_fields__")


def _attributes_of(kind: type[Any]) -> dict[str, str]:
    """What the constructor takes -> the attribute that holds it."""
    if hasattr(kind, "__attrs_attrs__"):
        return {getattr(it, "alias", None) or it.name.lstrip("_"): it.name for it in kind.__attrs_attrs__ if it.init}
    if hasattr(kind, "__struct_fields__"):
        return {name: name for name in kind.__struct_fields__}
    return {it.name: it.name for it in dataclasses.fields(kind) if it.init}


def arrives_as(value: object, other: str) -> str:
    """What is wrong where plain data does not tell two types apart."""
    return (
        f"this {named(value)} would arrive as a {other}: annotate it with {named(value)}; "
        f"if it is one type of a union, give each a field of its own, such as kind: Literal['{named(value).lower()}']"
    )


class RecordAdapter:
    """Of a dataclass, or of a class of attrs or msgspec.

    Args:
        find_parts: attribute -> its adapter; called at the first use, as a class may hold itself.
    """

    def __init__(self, kind: type[Any], find_parts: Callable[[], dict[str, Adapter]]) -> None:
        self._kind = kind
        self._find_parts = find_parts
        self._parts: dict[str, Adapter] | None = None
        self._attributes = _attributes_of(kind)
        takes = list(inspect.signature(kind).parameters.values())
        self._required = [it.name for it in takes if it.default is it.empty and it.kind is not it.VAR_KEYWORD]
        self._or_none = {it.name for it in takes if it.default is None}  # whatever their annotation says

    def owns(self, value: object) -> bool:
        return isinstance(value, self._kind)

    def dump(self, value: Any) -> dict[str, Any]:
        value = self.load(value)
        if type(value) is not self._kind:
            raise Misfit(arrives_as(value, self._kind.__name__))
        unheld = next((name for name in self._required if name not in self._attributes), None)
        if unheld is not None:
            raise Misfit(
                f"a {named(value)} can't be built again: it does not keep {unheld!r}, which its constructor needs"
            )
        return {name: self._part(dumped, name, getattr(value, held)) for name, held in self._attributes.items()}

    def load(self, value: Any) -> Any:
        if isinstance(value, self._kind):
            return value
        name = self._kind.__name__
        if not isinstance(value, Mapping):
            raise Misfit(f"give a {name}, or a dict of its fields, not a {named(value)}")
        given = cast("Mapping[str, object]", value)
        for key in given:
            if key not in self._attributes:
                near = nearest(str(key), self._attributes)
                raise Misfit(f"{name} has no field {key!r}{f'; did you mean {near!r}?' if near else ''}")
        missing = next((key for key in self._required if key not in given), None)
        if missing is not None:
            raise Misfit(f"{name} needs the field {missing!r}")
        fields = {key: self._part(loaded, key, one) for key, one in given.items()}
        try:
            return self._kind(**fields)
        except Exception as error:  # its own checks
            raise Misfit(f"{name} refuses these fields: {type(error).__name__}: {error}") from error

    def _part(self, work: Callable[[Adapter | None, Any, str], Any], name: str, value: Any) -> Any:
        if self._parts is None:
            self._parts = self._find_parts()
        if value is None and name in self._or_none:
            return None
        return work(self._parts.get(self._attributes[name]), value, f".{name}")


# --- pydantic -----------------------------------------------------------------------------------------------------


def has_pydantic(hint: Any) -> bool:
    """Whether a model of pydantic's is in an annotation."""
    if "pydantic" not in sys.modules:
        return False
    if isinstance(hint, type) and hasattr(hint, "__pydantic_validator__"):
        return True
    return any(has_pydantic(part) for part in typing.get_args(hint))


def pydantic_adapter(hint: Any) -> Adapter:
    """Of an annotation with a model of pydantic's in it."""
    return _PydanticAdapter(hint)


class _PydanticAdapter:
    def __init__(self, hint: Any) -> None:
        self._pydantic = sys.modules["pydantic"]
        self._adapter = self._pydantic.TypeAdapter(hint)
        # Fields are sent by name; aliases are for those who give plain data. Before version 2.11 only one is possible.
        takes_names = "by_name" in inspect.signature(self._adapter.validate_python).parameters
        self._reading = {"by_name": True, "by_alias": True} if takes_names else {}
        self._writing = {"by_alias": not takes_names}

    def owns(self, value: object) -> bool:
        return value is not None  # unions are pydantic's own, but for what a default of None adds

    def dump(self, value: Any) -> Any:
        value = self.load(value)
        plain = _plain(self._adapter.dump_python(value, round_trip=True, warnings=False, **self._writing))
        wrong = _other_type(value, self.load(plain))
        if wrong:
            raise Misfit(wrong)
        return plain

    def load(self, value: Any) -> Any:
        try:
            return self._adapter.validate_python(value, strict=False, **self._reading)
        except self._pydantic.ValidationError as error:
            mistakes = error.errors(include_url=False, include_context=False, include_input=False)
            told = [f"{'.'.join(map(str, it['loc']))}: {it['msg']}" if it["loc"] else it["msg"] for it in mistakes]
            more = f"; and {len(told) - _MISTAKES_SHOWN} more" if len(told) > _MISTAKES_SHOWN else ""
            raise Misfit("; ".join(told[:_MISTAKES_SHOWN]) + more) from None


def _plain(value: Any) -> Any:
    """What pydantic has left as it was, as plain data: it reads all of that again."""
    if isinstance(value, Enum):
        return _plain(value.value)
    if isinstance(value, dict):
        return {_plain(key): _plain(one) for key, one in cast("dict[object, object]", value).items()}
    if isinstance(value, list | tuple | set | frozenset):
        parts = cast("list[Any]", value)
        return (tuple if isinstance(value, tuple) else list)(_plain(one) for one in parts)
    if supported_type(_type_of(value)) is not None:
        return value
    if hasattr(value, "get_secret_value"):
        return _plain(value.get_secret_value())
    return str(value) if isinstance(value, PurePath) else sys.modules["pydantic_core"].to_jsonable_python(value)


def _other_type(sent: Any, received: Any) -> str:
    """Where one model would arrive as another, as it derives from it or has the same fields; empty: nowhere."""
    if hasattr(_type_of(sent), "__pydantic_validator__") and _type_of(sent) is not _type_of(received):
        return arrives_as(sent, named(received))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        sent, received = (
            cast("Mapping[object, object]", sent).values(),
            cast("Mapping[object, object]", received).values(),
        )
    elif not isinstance(sent, list | tuple):
        return ""
    pairs = zip(cast("list[Any]", sent), cast("list[Any]", received), strict=False)
    return next(filter(None, (_other_type(one, other) for one, other in pairs)), "")
