"""Which function and which object a call of a step has used. Steps with equal names and arguments can differ in that.

Stored records depend on these hashes, so they must never change.
"""

import dataclasses
import inspect
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from hashlib import blake2b
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from uuid import UUID

from ..codec.encodings import type_of
from ..codec.models import is_record
from ..codec.type_forms import signature_of
from ..tasks.function_names import function_name, identify_code

_SCALARS = (str, bytes, int, float, Decimal, UUID, Enum, PurePath, date, time, timedelta)
_URL_SUFFIXES = ("URL", "Url", "Dsn")
_URL_PACKAGES = ("httpx", "yarl", "pydantic", "sqlalchemy")
_DEPTH_MAX = 2
_ITEMS_MAX_COUNT = 64
"""A larger container is data and not a part of an object's identity."""
_PART_BYTES = 3
_STATE_BYTES = 8
_VALUE_BYTES = 4

_FUNCTIONS: dict[str, weakref.WeakSet[StepFunction]] = {}
"""The steps that this process has defined, by name."""


class Callee(NamedTuple):
    """Hashes that describe the function and the object of a call. An empty one is unknown or does not apply.

    Attributes:
        module: The module of the function.
        code: The code of the function, by which it is recognized in another module.
        value: What cannot change about the object: its subclass, a row's key, and a frozen model's required fields.
        state: The attributes of the object, the variables of a closure, and the classes and hidden fields of model
            arguments. It begins with `outline`.
    """

    module: bytes = b""
    code: bytes = b""
    value: bytes = b""
    state: bytes = b""

    @property
    def outline(self) -> bytes:
        """The hash of the state without the object's lists and sets, which often only collect results."""
        return self.state[: _STATE_BYTES // 2]

    def pack(self) -> bytes:
        return self.module + self.code + self.state + self.value  # An object with a value always has a state.

    @classmethod
    def unpack(cls, data: bytes) -> Callee:
        rest = data[2 * _PART_BYTES :]
        return cls(data[:_PART_BYTES], data[_PART_BYTES : 2 * _PART_BYTES], rest[_STATE_BYTES:], rest[:_STATE_BYTES])


class Description(NamedTuple):
    """The texts that describe an object when a run first sees it. `subject` keeps the object's id from being reused."""

    subject: object
    outline: str
    contents: str = ""
    row_key: str = ""


class StepFunction:
    """The function of a step.

    Args:
        is_named: Whether the step has the option `name`, which states that it continues any step with that name.
        has_key: Whether the step has the option `key`, which states that the object may differ between runs.
    """

    def __init__(self, name: str, function: Callable[..., Any], *, is_named: bool, has_key: bool) -> None:
        self.name = name
        self.has_key = has_key
        self._function = function
        self._is_named = is_named
        _FUNCTIONS.setdefault(name, weakref.WeakSet()).add(self)

    @cached_property
    def _module(self) -> bytes:
        function = self._function
        while isinstance(function, partial):
            function = function.func  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]
        return _hash(function_name(function).partition(":")[0], _PART_BYTES)

    @cached_property
    def _code(self) -> bytes:
        return _hash(identify_code(self._function)[1], _PART_BYTES)

    def is_other_step(self, module: bytes) -> bool:
        """Return whether another module has its own step with this name."""
        if self._is_named or module == self._module:
            return False
        return any(item._module == module for item in _FUNCTIONS[self.name].copy())

    def could_have_saved(self, saved: Callee, callee: Callee) -> bool:
        """Return whether a saved call may be that of this function and of the object that `callee` describes."""
        if not saved.module:  # zhero 0.4.0 has saved it.
            return True
        if saved.value and callee.value and saved.value != callee.value:
            return False
        if saved.module == self._module:
            return True
        return (self._is_named or saved.code == self._code) and not self.is_other_step(saved.module)  # It has moved.

    def describe(self, receiver: object, arguments: Sequence[object], seen: dict[int, Description]) -> Callee:
        """Describe a call.

        Args:
            receiver: The argument `self` or `cls`, or None.
            seen: The objects of the run with their first descriptions, because a replayed step does not change them.
        """
        if receiver is None and inspect.ismethod(self._function):
            receiver = self._function.__self__
        if id(self) not in seen:
            seen[id(self)] = Description(self, _describe(_bound_values(self._function), 1))
        if (described := seen.get(id(receiver))) is None:
            texts = _describe(receiver, _DEPTH_MAX), _describe(receiver, _DEPTH_MAX, (tuple, list, set, frozenset))
            described = seen[id(receiver)] = Description(receiver, *texts, _row_key(receiver))
        models = sorted([type(item).__name__ for item in arguments if _is_model(type(item))])
        models += [_hidden_fields(item, _DEPTH_MAX + 1) for item in arguments]
        value = "" if self.has_key or receiver is None else self._value_of(receiver) + described.row_key
        outline = "".join([seen[id(self)].outline, described.outline, *models, value])
        texts = f"({outline})", f"({described.contents})"
        state = b"".join([_hash(text, _STATE_BYTES // 2) for text in texts]) if outline or described.contents else b""
        return Callee(self._module, self._code, _hash(value, _VALUE_BYTES), state)

    def _value_of(self, receiver: object) -> str:
        kind = receiver if isinstance(receiver, type) else type(receiver)
        # The step's name covers the defining class, so that `name` lets a deploy rename it.
        is_defining = getattr(self._function, "__qualname__", "").startswith(f"{kind.__qualname__}.")
        fields: object = receiver.name if isinstance(receiver, Enum) else None
        if receiver is not kind and _is_frozen(kind):
            required = [name for name, item in signature_of(kind).parameters.items() if item.default is item.empty]
            fields = {name: getattr(receiver, name, None) for name in required}
        return f"{'' if is_defining else kind.__name__}({_describe(fields, 1)})"


def _hash(text: str, size: int) -> bytes:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=size).digest() if text else b""


def _is_model(kind: type[Any]) -> bool:
    return is_record(kind) or issubclass(kind, Enum) or hasattr(kind, "__pydantic_validator__")


def _hidden_fields(value: Any, depth: int) -> str:
    """Describe the excluded and private fields of the pydantic models in an argument, which its hash leaves out."""
    if not depth:
        return ""
    kind, text = type_of(value), ""
    fields: dict[str, Any] = getattr(kind, "model_fields", {}) if hasattr(kind, "__pydantic_validator__") else {}
    parts: Iterable[object]
    if fields:
        stored: dict[str, object] = value.__dict__
        hidden = {name: stored.get(name) for name, item in fields.items() if item.exclude}
        text = _describe(hidden | (value.__pydantic_private__ or {}), _DEPTH_MAX, (tuple, list, set, frozenset))
        parts = stored.values()
    elif is_record(kind):
        parts = _attributes(value).values()
    else:
        parts = value.values() if kind is dict else value if kind in (list, tuple) else ()
    return text + "".join([_hidden_fields(part, depth - 1) for part in islice(parts, _ITEMS_MAX_COUNT)])


def _row_key(value: Any) -> str:
    """Return the primary key of a stored row of Django or SQLAlchemy, or else ""."""
    kind, django, sqlalchemy = type_of(value), sys.modules.get("django.db.models"), sys.modules.get("sqlalchemy")
    if django is not None and issubclass(kind, django.Model):
        return "" if value._state.adding else str(value.pk)
    if sqlalchemy is not None and hasattr(kind, "__mapper__"):
        return _describe(sqlalchemy.inspect(value).identity, 1)
    return ""


def _is_frozen(kind: Any) -> bool:
    if dataclasses.is_dataclass(kind):
        return bool(kind.__dataclass_params__.frozen)  # type: ignore[union-attr]
    if hasattr(kind, "__pydantic_validator__"):
        return bool(kind.model_config.get("frozen"))
    return hasattr(kind, "_fields") and issubclass(kind, tuple)


def _bound_values(function: Any) -> dict[object, object]:
    """Return the values that a closure, a `functools.partial` or a callable object adds to its arguments."""
    if isinstance(function, partial):
        return {**dict(enumerate(function.args)), **function.keywords}  # type: ignore[dict-item]
    if not inspect.isroutine(function := inspect.unwrap(function)):
        return _attributes(function)
    values: dict[object, object] = {}
    if inspect.isfunction(function):
        if "<locals>" in function.__qualname__:  # A loop binds its variable as a default value.
            values.update([*enumerate(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).items()])
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                values[name] = cell.cell_contents
    return values


def _attributes(value: object) -> dict[object, object]:
    """Return the stored attributes of an object. This runs no property, which could make a query or resolve a proxy."""
    attributes: dict[object, object] = {}
    for kind in type(value).__mro__:
        for name, item in [*vars(kind).items()]:
            if inspect.ismemberdescriptor(item) or (name == "__dict__" and inspect.isgetsetdescriptor(item)):
                with suppress(AttributeError):  # The slot is empty.
                    stored = item.__get__(value, kind)
                    attributes |= stored if name == "__dict__" else {name: stored}
    return attributes


def _describe(value: Any, depth: int, containers: tuple[type, ...] = (tuple,)) -> str:
    """Return a text with the plain values in an object, which is equal in every process."""
    kind = type_of(value)
    if issubclass(kind, _SCALARS) or (
        kind.__name__.endswith(_URL_SUFFIXES) and kind.__module__.startswith(_URL_PACKAGES)
    ):
        with suppress(Exception):  # The call must not fail because of an attribute that it may not even use.
            return repr(str(value))
        return ""
    if issubclass(kind, type):
        return str(value.__name__)
    if not depth or issubclass(kind, FunctionType | MethodType | ModuleType):
        return ""
    items: dict[Any, Any] = value.copy() if kind is dict else _attributes(value)
    if issubclass(kind, containers) and len(value) <= _ITEMS_MAX_COUNT:
        texts = [_describe(item, depth - 1, containers) for item in [*value]]
        return ",".join(filter(None, sorted(texts) if issubclass(kind, set | frozenset) else texts))
    if len(items) > _ITEMS_MAX_COUNT:
        return ""
    parts = [
        f"{_describe(key, 0)}={text}" for key, item in items.items() if (text := _describe(item, depth - 1, containers))
    ]
    return f"({','.join(sorted(parts))})" if parts else ""
