"""Adapters for lists, sets, tuples and dicts whose elements need conversion."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, cast

from .adapter import Adapter, AnnotationMismatch, dump_part, load_part, type_name
from .values import to_subclass

_SEQUENCES = (list, tuple, set, frozenset)


class ElementsAdapter:
    """The adapter for a list, a set, or a tuple of variable length."""

    def __init__(self, origin: type[Any], element: Adapter | None) -> None:
        self._type = origin
        self._element = element

    def is_instance(self, value: object) -> bool:
        return isinstance(value, _SEQUENCES)

    def dump(self, value: Any) -> Any:
        return self._convert(
            value, dump_part, next((origin for origin in _SEQUENCES if isinstance(value, origin)), list)
        )

    def load(self, value: Any) -> Any:
        received_type = next((origin for origin in _SEQUENCES if isinstance(value, origin)), list)
        return self._convert(value, load_part, self._type if self._type in _SEQUENCES else received_type)

    def _convert(self, value: Any, convert: Callable[[Adapter | None, Any, str], Any], origin: type[Any]) -> Any:
        if not isinstance(value, _SEQUENCES):
            raise AnnotationMismatch(f"expected a list, got {type_name(value)}")
        parts = [convert(self._element, part, f"[{index}]") for index, part in enumerate(cast("Iterable[Any]", value))]
        try:
            return origin(parts)
        except TypeError:  # The set's elements have become dicts, which are unhashable.
            return parts


class TupleAdapter:
    """The adapter for a tuple of fixed length."""

    def __init__(self, parts: list[Adapter | None]) -> None:
        self._parts = parts

    def is_instance(self, value: object) -> bool:
        return isinstance(value, tuple)

    def dump(self, value: Any) -> tuple[Any, ...]:
        return tuple(dump_part(part, item, f"[{index}]") for index, (part, item) in enumerate(self._pairs(value)))

    def load(self, value: Any) -> tuple[Any, ...]:
        return tuple(load_part(part, item, f"[{index}]") for index, (part, item) in enumerate(self._pairs(value)))

    def _pairs(self, value: Any) -> Iterator[tuple[Adapter | None, Any]]:
        if not isinstance(value, tuple | list) or len(cast("list[Any]", value)) != len(self._parts):
            raise AnnotationMismatch(f"expected a tuple of length {len(self._parts)}")
        return zip(self._parts, cast("list[Any]", value), strict=True)


class NamedTupleAdapter:
    """The adapter for a `NamedTuple`. Its creator fills in `parts` afterwards, because the class may be recursive."""

    def __init__(self, origin: type[Any]) -> None:
        self._type = origin
        self.parts: dict[str, Adapter | None] = dict.fromkeys(origin._fields)

    def is_instance(self, value: object) -> bool:
        return isinstance(value, self._type)

    def dump(self, value: Any) -> tuple[Any, ...]:
        return tuple(
            dump_part(part, item, f".{name}")
            for (name, part), item in zip(self.parts.items(), self.load(value), strict=True)
        )

    def load(self, value: Any) -> Any:
        if isinstance(value, self._type):
            return value
        if isinstance(value, Mapping):
            values = dict(cast("Mapping[str, Any]", value))
        elif isinstance(value, tuple | list) and len(cast("list[Any]", value)) <= len(self.parts):
            values = dict(zip(self.parts, cast("list[Any]", value), strict=False))
        else:
            raise AnnotationMismatch(f"expected a {self._type.__name__}, or a list of its {len(self.parts)} values")
        parts = {name: load_part(self.parts.get(name), item, f".{name}") for name, item in values.items()}
        try:
            return self._type(**parts)
        except TypeError as error:
            raise AnnotationMismatch(str(error)) from None


class DictAdapter:
    """The adapter for a mapping."""

    def __init__(self, origin: type[Any], key_adapter: Adapter | None, value_adapter: Adapter | None) -> None:
        self._type = origin
        self._key_adapter = key_adapter
        self._value_adapter = value_adapter

    def is_instance(self, value: object) -> bool:
        return isinstance(value, Mapping)

    def dump(self, value: Any) -> dict[Any, Any]:
        return self._convert(value, dump_part)

    def load(self, value: Any) -> Any:
        return to_subclass(self._type, self._convert(value, load_part))

    def _convert(self, value: Any, convert: Callable[[Adapter | None, Any, str], Any]) -> dict[Any, Any]:
        if not isinstance(value, Mapping):
            raise AnnotationMismatch(f"expected a dict, got {type_name(value)}")
        items = cast("Mapping[object, object]", value).items()
        try:
            return {
                convert(self._key_adapter, key, " (a key)"): convert(self._value_adapter, item, f"[{key!r}]")
                for key, item in items
            }
        except TypeError:
            raise AnnotationMismatch(
                "a key of this dict would itself be sent as a dict, which is unhashable: use another key type"
            ) from None


class TypedDictAdapter:
    """The adapter for a `TypedDict`. Its creator fills in `parts` afterwards, because the class may be recursive."""

    def __init__(self) -> None:
        self.parts: dict[str, Adapter] = {}

    def is_instance(self, value: object) -> bool:
        return isinstance(value, dict)

    def dump(self, value: Any) -> Any:
        return self._convert(value, dump_part)

    def load(self, value: Any) -> Any:
        return self._convert(value, load_part)

    def _convert(self, value: Any, convert: Callable[[Adapter | None, Any, str], Any]) -> dict[str, Any]:
        if not isinstance(value, Mapping):
            raise AnnotationMismatch(f"expected a dict, got {type_name(value)}")
        items = cast("Mapping[str, Any]", value).items()
        return {name: convert(self.parts.get(name), item, f"[{name!r}]") for name, item in items}
