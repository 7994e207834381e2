"""Conversion of a value that a job saves once and loads in every later run: a step's result or a received message.

Every load must give an equal value. Therefore:

- The value is validated when it is saved. At a load, its structure must still fit the annotation, but `FutureDatetime`
  and the application's validators cannot reject it (see `lenient_schemas`).
- The values of default factories are saved even for fields that are not otherwise sent.
- A load runs validators and converters again. The fields that they change get their saved values back, from
  *corrections* that are stored beside the data.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from typing import Any, NamedTuple, cast
from uuid import UUID

from .adapter import CLASS_TAG, Adapter, treating_as_saved, type_name
from .changes import find_change
from .differences import Pair, pair_parts, replace_part
from .encodings import type_of
from .models import declared_fields
from .traversal import is_model, parts_of
from .values import decode, encode, supported_type

_TIMES_AND_NUMBERS = (date, time, timedelta, UUID, int, float, Decimal)


class Saved(NamedTuple):
    """The stored form of a value.

    Attributes:
        corrections: Empty, or the class tags by the number of their dict, and the arguments of each `replace_part`.
            They repeat for each model of a list, and are therefore compressed. Only zhero 0.5.0 has stored tags here.
        difference: The path of a part that still loads as another value, such as ".price", or None.
    """

    data: bytes
    corrections: bytes = b""
    difference: str | None = None


def dump_saved(adapter: Adapter | None, value: Any, name: str, *, allows_dict: bool = False) -> Saved:
    """Validate and encode a value, which may be given as plain data.

    Args:
        name: The name of the value in error messages.
        allows_dict: Whether the annotation names `dict`, so that a dict is not meant to become a model.

    Raises:
        AnnotationMismatch: The value does not match the annotation.
        ParamsInvalid: A part of the value cannot be encoded.
    """
    typed = plain = value
    if adapter is not None:
        if not _consists_of_models(value):  # A model was validated when it was created, and may have expired since.
            typed = adapter.load(value)
        with treating_as_saved(True):
            plain = adapter.dump(typed)
    saved = Saved(encode(plain, name))
    with suppress(Exception):  # The value must be saved even if the application's code fails. Its load reports that.
        loaded = load_saved(adapter, saved.data)
        pairs = filter(_needs_correction, pair_parts(typed, loaded) if adapter else ())
        parts = [(pair.path, type_name(pair.loaded), pair.original) for pair in pairs]
        for part in parts:
            loaded = replace_part(loaded, *part)
        difference = find_change(typed, loaded)
        if allows_dict and type_of(value) is dict and is_model(loaded):
            difference = ""
        return Saved(saved.data, _pack(parts), difference)
    return saved._replace(difference="")


def load_saved(adapter: Adapter | None, data: bytes, corrections: bytes = b"") -> Any:
    """Convert the output of `dump_saved`, or a value that an earlier release has saved, to its annotated type.

    Raises:
        AnnotationMismatch: The structure of the data does not fit the annotation.
    """
    plain = decode(data)
    if adapter is None:
        return plain
    tags, parts = _unpack(corrections)
    for number, fields in enumerate(_dicts_in(plain) if tags else ()):
        if number in tags:
            fields[CLASS_TAG] = tags[number]
    with treating_as_saved(True):
        value = adapter.load(plain)
    for part in parts:
        value = replace_part(value, *part)
    return value


def advice_for(adapter: Adapter | None, result: Any) -> str:
    """Return the sentence to append to the error about a result that cannot be encoded, or ""."""
    with suppress(Exception), treating_as_saved(True):
        result = result if adapter is None else adapter.dump(result)
    pending, seen = [result], set[int]()
    while pending:
        kind = type_of(part := pending.pop())
        if supported_type(kind) is None:
            if is_model(part) or issubclass(kind, Enum | PurePath):
                return f". Name {kind.__name__} in the return annotation; `Any` or a type variable is not enough"
            if issubclass(kind, Iterable):
                return ". Return a list"
            return ". Return plain data, or the id of an object of an ORM"
        if id(part) not in seen:
            seen.add(id(part))
            pending += reversed(parts_of(part).values())
    return ""


def _pack(parts: list[Any]) -> bytes:
    if not parts:
        return b""
    import zlib  # A node without a journal does not otherwise need it.

    return zlib.compress(encode([dict[int, str](), parts], "corrections"))


def _unpack(corrections: bytes) -> Any:
    if not corrections:
        return (), ()
    import zlib

    return decode(zlib.decompress(corrections))


def _dicts_in(plain: Any) -> Iterator[dict[Any, Any]]:
    if isinstance(plain, dict):
        yield plain
    for part in parts_of(cast("object", plain)).values():
        yield from _dicts_in(part)


def _needs_correction(pair: Pair) -> bool:
    if not pair.fields:
        return False
    model, name = pair.fields[-1]
    if pair.differs() and not any(field in _hidden_fields(outer.__class__) for outer, field in pair.fields):
        return _is_plain(pair.original) and not _is_converted(pair.original, pair.loaded)
    # A factory such as `date.today` gives an equal value now, and another one later.
    kinds = _generated_fields(model.__class__).get(name, ())
    return pair.path[-1] == name and isinstance(pair.original, kinds) and _is_plain(pair.original)


def _is_plain(value: Any) -> bool:
    kind = type_of(value)
    keys = [*value] if kind is dict else []
    return supported_type(kind) is kind and all(map(_is_plain, [*keys, *parts_of(value).values()]))


def _is_converted(original: Any, loaded: Any) -> bool:
    """Return whether a load has given a part or its elements their annotated type, as a date in place of a text."""
    if type_of(original) is not type_of(loaded):
        return original is not None and loaded is not None
    has_elements = type_of(original) in (list, tuple, dict, set, frozenset) and len(original) > 0
    return not _is_plain(loaded) or (has_elements and not {*map(type_of, loaded)} <= {*map(type_of, original)})


def _consists_of_models(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_consists_of_models, parts_of(cast("object", value)).values()))
    return is_model(value)


@lru_cache(maxsize=256)
def _generated_fields(model: Any) -> dict[str, tuple[type, ...]]:
    """Map each field that has a default factory, and that the model's dict omits, to the types that are saved."""
    if fields := declared_fields(model):
        names = [field.name for field in fields if not field.init and _has_factory(field)]
        return dict.fromkeys(names, (*_TIMES_AND_NUMBERS, str, bytes))
    # A text that the application keeps out of serialized data may be a secret.
    return {name: _TIMES_AND_NUMBERS for name, field in _hidden_fields(model).items() if _has_factory(field)}


@lru_cache(maxsize=256)
def _hidden_fields(model: Any) -> dict[str, Any]:
    """Return the fields that a pydantic model keeps out of serialized data."""
    excluded = {name: field for name, field in getattr(model, "model_fields", {}).items() if field.exclude}
    return {**excluded, **getattr(model, "__private_attributes__", {})}


def _has_factory(field: Any) -> bool:
    return callable(getattr(field, "default_factory", None)) or hasattr(field.default, "factory")
