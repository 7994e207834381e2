"""The hash of a step's arguments, which tells its calls apart. The arguments themselves are never stored."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from hashlib import blake2b
from pathlib import PurePath
from typing import Any

from ..codec.matching import canonical
from ..codec.models import attributes_of, is_record
from ..codec.values import encode
from ..errors import ParamsInvalid

_DIGEST_BYTES = 8
_RECEIVERS = ("self", "cls")


class ArgumentHasher:
    """Hashes the calls of one step. Stored records depend on the result, so it must never change.

    Args:
        key: The names of the parameters that identify a call, or None for all.

    Raises:
        ValueError: `key` names an unknown parameter.
    """

    def __init__(self, step: str, function: Callable[..., Any], key: tuple[str, ...] | None) -> None:
        self._step = step
        self._signature = inspect.signature(function)
        names = [*self._signature.parameters]
        if unknown := [name for name in key or () if name not in names]:
            raise ValueError(f"the function has no parameter {unknown[0]!r}; it has: {', '.join(names) or 'none'}")
        self._compared = key if key is not None else names[1:] if names and names[0] in _RECEIVERS else names

    def digest(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Return the hash of a call. An argument that equals its default value counts as omitted.

        Raises:
            TypeError: The arguments do not fit the function.
            ParamsInvalid: An argument cannot be hashed.
        """
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"step {self._step}: {error}") from None
        hashed = blake2b(digest_size=_DIGEST_BYTES)
        for name in sorted(given.keys() & self._compared):
            default = self._signature.parameters[name].default
            if given[name] is not default and not _is_default(data := self._encode(name, given[name]), default):
                hashed.update(encode(name, name) + data)
        return hashed.digest()

    def _encode(self, name: str, value: object) -> bytes:
        try:
            return _encode(value, name)
        except (ParamsInvalid, RecursionError):
            others = tuple([other for other in self._compared if other != name])
            effect = "" if others else ", which tells calls apart only by their order"
            raise ParamsInvalid(
                f"step {self._step}: the argument {name} ({type(value).__name__}) cannot be hashed: pass plain data "
                f"such as its id, or leave it out with `@zhero.step(key={others!r})`{effect}"
            ) from None


def _is_default(data: bytes, default: object) -> bool:
    try:
        return default is not inspect.Parameter.empty and data == _encode(default, "default")
    except ParamsInvalid:
        return False


@lru_cache(maxsize=1_000)
def _defaults_of(model: type[Any]) -> dict[str, object]:
    parameters = inspect.signature(model).parameters.items()
    return {name: item.default for name, item in parameters if item.default is not item.empty}


def _is_omitted(value: object, defaults: dict[str, object], name: str) -> bool:
    # The value of a default factory is unknown, but is usually an empty container.
    is_empty = type(value) in (list, dict, set) and not value
    return name in defaults and (is_empty or _is_default(_encode(value, name), defaults[name]))


def _encode(value: object, name: str) -> bytes:
    return encode(canonical(_plain(value)), name)


def _plain(value: Any) -> Any:
    """Replace models with their fields. Renaming a class, or adding a field with a default, changes no hash."""
    kind: type[Any] = type(value)  # pyright: ignore[reportUnknownVariableType]
    untyped: Any = value  # Prevent type checkers from narrowing the value.
    if kind in (str, int, bytes, float, bool):
        return value
    if isinstance(value, Enum):
        return _plain(value.value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, Mapping):
        return {_encode(key, "key"): _plain(item) for key, item in untyped.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, untyped)]
    if isinstance(value, set | frozenset):
        return sorted([_encode(item, "item") for item in untyped])
    if is_record(kind):
        fields = {name: getattr(value, attribute) for name, attribute in attributes_of(kind).items()}
        return _plain(
            {
                name: item
                for name, item in fields.items()
                if not _is_omitted(item, _defaults_of(untyped.__class__), name)
            }
        )
    if hasattr(kind, "__pydantic_validator__"):
        return _plain(value.model_dump(mode="python", exclude_defaults=True))
    if hasattr(value, "get_secret_value"):
        return _plain(value.get_secret_value())
    return str(value) if kind.__module__.startswith(("pydantic", "ipaddress")) else value
