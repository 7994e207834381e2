"""Inspection of encoded job arguments on behalf of the engine, which treats them as opaque bytes.

The engine needs this to match jobs against pause rules, to apply per-argument limits, and to detect duplicate jobs.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import chain, combinations, islice
from typing import Any

from zhero._system.errors import ParamsInvalid

from ..schema.constraints import UniqueRule
from .equality import Shape, canonical, is_same, literal_form, shape_of_part
from .values import decode, decode_dict, encode

EARLIER_KEYS_MAX_COUNT = 32
"""How many earlier signatures of a task the `per` window of a finished job is compared with.

A job that matches only a further one is not a duplicate.
"""
_NOT_COMPARABLE = (ParamsInvalid, TypeError, RecursionError)
"""The errors for arguments that are not a dict, or are nested too deeply."""


def matches(params: bytes, where: bytes) -> bool:
    """Return whether the encoded dict `params` has every item of `where`, or False if either cannot be decoded."""
    wanted, values = _decode_dict(where), decode_dict(params) or {}
    return bool(wanted) and all(item in values and is_same(values[item], wanted[item]) for item in wanted)


@lru_cache(maxsize=1000)
def _decode_dict(where: bytes) -> dict[str, Any]:
    return decode_dict(where) or {}


def _comparable(value: object, shape: bytes | None, path: Iterable[str] = ()) -> Any:
    """Return the canonical form of the value at `path` in a job's arguments. `TaskPolicy.shape` describes `shape`."""
    if shape is None:
        return literal_form(value)
    part: Shape = _decode_shape(shape)
    for key in path:
        part = shape_of_part(part, int(key) if key.isdigit() and type(part) is list else key)
    return canonical(value, part)


@lru_cache(maxsize=1000)
def _decode_shape(shape: bytes) -> Shape:
    try:
        return decode(shape) if shape else None
    except ParamsInvalid:
        return None


def read_param(params: bytes, path: str, shape: bytes | None = b"") -> bytes | None:
    """Return the encoded value of an argument or of one of its fields, or None if it is absent or cannot be decoded.

    `path` is the argument's name, followed by any field names or tuple indexes, separated by dots. Equal values have
    the same encoding.
    """
    try:
        value: Any = decode(params)
        keys = path.split(".")
        for key in keys:
            value = value[int(key) if key.isdigit() and type(value) in (list, tuple) else key]
        return encode(_comparable(value, shape, keys), path)
    except (*_NOT_COMPARABLE, LookupError):
        return None


def convert_key(key: bytes, path: str, shape: bytes | None) -> bytes:
    """Return what `read_param` returns for a job that has the encoded value `key` at `path`."""
    try:
        return encode(_comparable(decode(key), shape, path.split(".")), path)
    except _NOT_COMPARABLE:
        return key


def unique_key(task: str, params: bytes, rule: UniqueRule, shape: bytes | None = b"") -> bytes:
    """Return the deduplication key of a job: a hash of the task name and the arguments that the rule compares.

    Omitted arguments take their default values.
    """
    try:
        decoded: Any = {**_decode_dict(rule.defaults), **decode(params)}
        values = [_comparable(decoded.get(name), shape, [name]) for name in rule.by] or _comparable(decoded, shape)
        compared = encode(values, "params")
    except _NOT_COMPARABLE:
        compared = params
    return _hash_key(task, rule, compared)


def earlier_unique_keys(task: str, params: bytes, rule: UniqueRule, shape: bytes | None = b"") -> Iterator[bytes]:
    """Yield the other keys that a finished job with equal arguments can have, because it was enqueued earlier."""
    yield from _keys_without_defaults(task, params, rule, shape)
    if shape is not None:
        yield unique_key(task, params, rule, None)
        yield from _keys_without_defaults(task, params, rule, None)


def _keys_without_defaults(task: str, params: bytes, rule: UniqueRule, shape: bytes | None) -> Iterator[bytes]:
    """Yield the keys that a job had before its task got some of its parameters with defaults.

    The most likely keys come first: those without the last parameters, and then those without a few others.
    """
    if rule.by or not (given := _decode_dict(rule.defaults)):  # Such a key does not depend on the other parameters.
        return
    try:
        defaults = _comparable(given, shape)
        values: dict[str, Any] = _comparable({**given, **decode(params)}, shape)
        names = [name for name in given if encode(values[name], name) == encode(defaults[name], name)][::-1]
        counts = range(1, len(names) + 1)
        last = [tuple(names[:count]) for count in counts]
        others = (added for count in counts for added in combinations(names, count) if added not in last)
        for added in islice(chain(last, others), EARLIER_KEYS_MAX_COUNT):
            yield _hash_key(task, rule, encode({name: values[name] for name in values if name not in added}, "params"))
    except _NOT_COMPARABLE:
        return


def _hash_key(task: str, rule: UniqueRule, compared: bytes) -> bytes:
    hashed = blake2b(task.encode("utf-8", "surrogatepass"), digest_size=16)
    hashed.update("\0".join(("", *rule.by, "")).encode("utf-8", "surrogatepass"))
    hashed.update(compared)
    return hashed.digest()
