"""The hash of a step's arguments, which tells its calls apart. The arguments themselves are never stored."""

import copyreg
import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from hashlib import blake2b
from inspect import Parameter
from operator import attrgetter
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from zhero._model.codec.encodings import type_of
from zhero._model.codec.equality import literal_form
from zhero._model.codec.models import attributes_of, is_record
from zhero._model.codec.type_forms import signature_of
from zhero._model.codec.values import encode
from zhero._runtime.executor.lost_context import calling_scope
from zhero._system.errors import ParamsInvalid

from ..tasks.functions import POSITIONAL, VARIADIC, parameters_of
from ..tasks.template import TaskBase

_DIGEST_BYTES = 8
_RECEIVERS = ("self", "cls")
_SCALARS = (str, int, bytes, float, bool)


class Arguments(NamedTuple):
    """The arguments of one call.

    Attributes:
        digest: Their hash. An argument that equals its default value counts as omitted.
        earlier_digest: The hash under which zhero 0.4.0 has saved the call, if that differs.
    """

    digest: bytes
    earlier_digest: bytes | None


class ArgumentHasher:
    """Hashes the calls of one step. Stored records depend on the result, so it must never change.

    Args:
        key: The names of the parameters, variables and attributes that identify a call, or None for all.

    Raises:
        ValueError: `key` names an unknown parameter.
    """

    def __init__(self, step: str, function: Callable[..., Any], key: tuple[str, ...] | None) -> None:
        self._step, self._key = step, key
        self._declared = signature_of(function)  # This includes what a decorator supplies.
        self._accepted = {item.name: item for item in parameters_of(function).parameters}
        self._is_decorated = hasattr(function, "__wrapped__")
        self._function = function
        captured = captured_values(function)
        names = [*{**self._accepted, **self._declared.parameters, **dict.fromkeys(filter(str.isidentifier, captured))}]
        if unknown := [name for name in key or () if name.partition(".")[0] not in names]:
            raise ValueError(f"the function has no parameter {unknown[0]!r}; it has: {', '.join(names) or 'none'}")
        first = next(iter(self._declared.parameters), None)
        self._receiver = first if first in _RECEIVERS else None
        # What changes after a step was defined outside a job is like a global variable, and differs between processes.
        self._fixed_state: bytes | str | None = None
        if calling_scope() is None:
            try:
                self._fixed_state = self._encode_state(captured)
            except ParamsInvalid as error:  # The jobs of zhero 0.5.0 can still call the step.
                self._fixed_state = str(error)

    def read(self, args: tuple[Any, ...], kwargs: dict[str, Any], *, is_old: bool = False) -> Arguments:
        """Bind and hash the arguments of a call. `is_old` selects the hash for a record of version 1.

        Raises:
            TypeError: The arguments do not fit the function.
            ParamsInvalid: An argument cannot be hashed.
        """
        declared, earlier = None, None
        try:
            declared = self._declared.bind(*args, **kwargs).arguments
        except TypeError as error:
            if not self._is_decorated:
                raise TypeError(f"step {self._step}: {error}") from None
        # Without `key`, all arguments count, and their names only have to be the same as in zhero 0.4.0.
        if declared is not None and not (self._is_decorated and self._key):
            return Arguments(self._hash(declared, self._declared.parameters, is_old=is_old), None)
        if declared is not None and is_old:
            with suppress(ParamsInvalid):
                earlier = self._hash(declared, self._declared.parameters, is_old=True)
        digest = self._hash(self._bind_decorated(args, kwargs), self._accepted, is_old=is_old)
        return Arguments(digest, None if earlier == digest else earlier)

    def _bind_decorated(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Name the arguments of a call without checking them, because a decorator can supply or consume any of them."""
        positional = [name for name, item in self._accepted.items() if item.kind in POSITIONAL]
        by_kind = {item.kind: name for name, item in self._accepted.items()}
        given = dict(zip(positional, args, strict=False))
        named = {name for name, item in self._accepted.items() if item.kind not in VARIADIC} - given.keys()
        given |= {name: value for name, value in kwargs.items() if name in named}
        if more_args := args[len(positional) :]:
            given[by_kind.get(Parameter.VAR_POSITIONAL, "*")] = more_args
        if more_kwargs := {name: value for name, value in kwargs.items() if name not in named}:
            given[by_kind.get(Parameter.VAR_KEYWORD, "**")] = more_kwargs
        for name in named.intersection(self._key or ()) - given.keys():
            if self._accepted[name].default is Parameter.empty:
                raise ParamsInvalid(f"step {self._step}: `key` lists {name}, which the call lacks: pass it by name")
        return given

    def _hash(self, given: dict[str, Any], parameters: Mapping[str, Parameter], *, is_old: bool) -> bytes:
        hashed = blake2b(digest_size=_DIGEST_BYTES)
        for name in sorted(filter(self._is_compared, given)):
            value, default = given[name], parameters[name].default if name in parameters else Parameter.empty
            if name == self._receiver and not is_old:
                continue
            if value is not default and not _is_default(data := self._encode(name, value), default):
                hashed.update(encode(name, name) + data)
                if not is_old and (unsent := _unsent_state(value)):
                    hashed.update(self._encode(name, unsent))
        if not is_old:
            hashed.update(self._captured_state())
            hashed.update(self._encode_state(given, self._receiver))
        return hashed.digest()

    def _is_compared(self, name: str) -> bool:
        return name != self._receiver if self._key is None else name in self._key

    def _captured_state(self) -> bytes:
        if isinstance(self._fixed_state, str):
            raise ParamsInvalid(self._fixed_state)
        return self._encode_state(captured_values(self._function)) if self._fixed_state is None else self._fixed_state

    def _encode_state(self, values: Mapping[str, object], *only: str | None) -> bytes:
        """Encode the objects that identify a call, and the attributes that `key` lists. `only` restricts the former."""
        parts: list[bytes] = []
        for path in sorted(values if self._key is None else self._key):
            name, _, attribute = path.partition(".")
            if name in values and (attribute or not only or name in only):
                try:
                    value = attrgetter(attribute)(values[name]) if attribute else values[name]
                except AttributeError as error:
                    raise ParamsInvalid(f"step {self._step}: `key` lists {path}, but {error}") from None
                try:
                    parts.append(self._encode(path, [value, _unsent_state(value)]))
                except ParamsInvalid:
                    parts.append(self._encode(path, comparable(value), value))
        return b"".join(parts)

    def _encode(self, name: str, value: object, original: object = None) -> bytes:
        try:
            return encode_plain(value, name)
        except ParamsInvalid, RecursionError:
            others = tuple([other for other in self._accepted if other != name and self._is_compared(other)])
            effect = "" if others else ", which tells calls apart only by their order"
            kind = type(value if original is None else original).__name__
            subject = f"the argument {name}" if name in self._accepted else f"the variable {name.removesuffix('=')}"
            raise ParamsInvalid(
                f"step {self._step}: {subject} ({kind}) cannot be compared between runs: pass plain data such as its "
                f"id. Or leave it out with `@zhero.step(key={others!r})`{effect}. If it identifies the call, add an "
                f"attribute of it there, as in {f'{name}.id'!r}"
            ) from None


def _unsent_state(value: Any) -> list[object]:
    """Return what `encode_plain` omits of the models in a value: their classes, and excluded and private fields."""
    kind: Any = type_of(value)
    if kind in _SCALARS:
        return []
    own: list[object] = [kind.__name__]
    if kind in (list, tuple, dict):
        own, parts = [], [value[key] for key in sorted(value, key=repr)] if kind is dict else value
    elif hasattr(kind, "model_fields") and hasattr(kind, "__pydantic_validator__"):
        excluded = {name: getattr(value, name) for name, item in kind.model_fields.items() if item.exclude}
        own += [excluded, value.__pydantic_private__]
        parts = [getattr(value, name) for name in sorted(value.model_fields_set)]
    elif is_record(kind):
        parts = [getattr(value, attribute) for attribute in attributes_of(kind).values()]
    else:
        return own if isinstance(value, Enum) or hasattr(kind, "_fields") else []
    return own + [state for part in parts if (state := _unsent_state(part))]


def _is_default(data: bytes, default: object) -> bool:
    try:
        return default is not inspect.Parameter.empty and data == encode_plain(default, "default")
    except ParamsInvalid:
        return False


@lru_cache(maxsize=1_000)
def _defaults_of(model: type[Any]) -> dict[str, object]:
    parameters = signature_of(model).parameters.items()
    return {name: item.default for name, item in parameters if item.default is not item.empty}


def _is_omitted(value: object, defaults: dict[str, object], name: str) -> bool:
    # The value of a default factory is unknown, but is usually an empty container.
    is_empty = type(value) in (list, dict, set) and not value
    return name in defaults and (is_empty or _is_default(encode_plain(value, name), defaults[name]))


def encode_plain(value: object, name: str) -> bytes:
    """Encode a value so that equal values have equal bytes in every process."""
    return encode(literal_form(_plain(value)), name)


def _plain(value: Any) -> Any:
    """Replace models with their fields. Adding a field with a default changes no hash."""
    kind: type[Any] = type(value)  # pyright: ignore[reportUnknownVariableType]
    untyped: Any = value  # Prevent type checkers from narrowing the value.
    if kind in _SCALARS:
        return value
    if isinstance(value, Enum):
        return _plain(value.value)
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, Mapping):
        return {encode_plain(key, "key"): _plain(item) for key, item in untyped.items()}
    if isinstance(value, list | tuple):
        return [*map(_plain, untyped)]
    if isinstance(value, set | frozenset):
        return sorted([encode_plain(item, "item") for item in untyped])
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


# --- captured ---------------------------------------------------------------------------------------------------------
# The values that a step gets besides its arguments: the variables of a closure, and the object of a bound method.
#
# They identify a call as its arguments do. Otherwise, the call of one closure could get the result of another.


def captured_values(function: Callable[..., Any]) -> dict[str, object]:
    """Return the present values that a function adds to its arguments, by name. Code and classes are left out."""
    values: dict[str, object] = {}
    if isinstance(function, partial):
        values = {f"args[{index}]": value for index, value in enumerate(function.args)} | function.keywords
        return captured_values(function.func) | values  # pyright: ignore[reportUnknownArgumentType, reportUnknownMemberType]
    if inspect.isfunction(inner := inspect.unwrap(getattr(function, "__func__", function))):
        if "<locals>" in inner.__qualname__:  # A loop can bind its variable as a default value.
            parameters = inspect.signature(inner).parameters.values()
            values = {f"{item.name}=": item.default for item in parameters if item.default is not item.empty}
        for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
            with suppress(ValueError):  # The variable has no value yet.
                values[name] = cell.cell_contents
    values = {name: value for name, value in values.items() if not _is_code(value)}
    receiver = getattr(function, "__self__", None) if inspect.isroutine(function) else function
    return values if receiver is None or isinstance(receiver, ModuleType) else {**values, "self": receiver}


def _is_code(value: object) -> bool:
    return issubclass(type_of(value), type | ModuleType | TaskBase | FunctionType)


def comparable(value: Any) -> object:
    """Replace a class with its name, and an ordinary object with its class and its attributes."""
    if isinstance(value, type):
        return value.__name__
    # An object that pickles in any other way has state that its attributes do not show.
    with suppress(Exception):
        create, (kind,), state, items, pairs = value.__reduce_ex__(2)
        if create is vars(copyreg)["__newobj__"] and items is pairs is None:
            return [kind.__name__, state]
    return value
