"""Inspection of encoded job arguments on behalf of the engine, which treats them as opaque bytes.

The engine needs this to match jobs against pause rules, to apply per-argument limits, and to detect duplicate jobs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from functools import lru_cache
from hashlib import blake2b
from itertools import chain, combinations, islice
from typing import Any, cast
from uuid import UUID

from ..core.schema.constraints import UniqueRule
from ..errors import ParamsInvalid
from .texts import canonical_text, canonical_texts
from .values import decode, decode_dict, encode

EARLIER_KEYS_MAX_COUNT = 32
"""How many earlier signatures of a task the `per` window of a finished job is compared with.

A job that matches only a further one is not a duplicate.
"""
_NOT_COMPARABLE = (ParamsInvalid, TypeError, RecursionError)
"""The errors for arguments that are not a dict, or are nested too deeply."""

_WRITTEN_AS_TEXT = (int, float, Decimal, UUID, date, time)
_CANONICAL_TYPES = frozenset((int, str, bytes, bool, type(None)))


def matches(params: bytes, where: bytes) -> bool:
    """Return whether the encoded dict `params` has every item of `where`, or False if either cannot be decoded."""
    wanted, values = _decode_dict(where), decode_dict(params) or {}
    return bool(wanted) and all(item in values and is_same(values[item], wanted[item]) for item in wanted)


def is_same(value: object, wanted: object) -> bool:
    """Return whether a job's argument has the value that a filter asks for."""
    if value == wanted:
        return True
    if type(value) is type(wanted) and type(value) in _CANONICAL_TYPES:
        return False
    # A parameter may have no annotation, and a caller may not have the task, so either side can be unconverted text.
    if type(value) is str or type(wanted) is str:
        text, other = (value, wanted) if type(value) is str else (wanted, value)
        return isinstance(other, _WRITTEN_AS_TEXT) and canonical_text(other) in canonical_texts(text)
    # A filter is converted to the annotated type, but the arguments of a job are stored as they were given.
    items: Any = value
    if type(wanted) in (set, frozenset) and type(value) in (list, tuple):
        return {*map(canonical_text, items)} == {*map(canonical_text, cast("Iterable[object]", wanted))}
    if isinstance(wanted, timedelta) and value == wanted.total_seconds():
        return True
    return canonical_text(value) == canonical_text(wanted)


@lru_cache(maxsize=1000)
def _decode_dict(where: bytes) -> dict[str, Any]:
    return decode_dict(where) or {}


def read_param(params: bytes, path: str) -> bytes | None:
    """Return the encoded value of an argument or of one of its fields, or None if it is absent or cannot be decoded.

    `path` is the argument's name, followed by any field names or tuple indexes, separated by dots. Values that are
    equal for deduplication have the same encoding.
    """
    try:
        value: Any = decode(params)
        for key in path.split("."):
            value = value[int(key) if key.isdigit() and type(value) in (list, tuple) else key]
        return encode(canonical(value), path)
    except (ParamsInvalid, LookupError, TypeError, RecursionError):
        return None


def unique_key(task: str, params: bytes, rule: UniqueRule) -> bytes:
    """Return the deduplication key of a job: a hash of the task name and the arguments that the rule compares.

    Omitted arguments take their default values. The order of dict keys does not matter, and equal numbers such as `1`
    and `1.0` give the same key.
    """
    try:
        decoded: Any = {**_decode_dict(rule.defaults), **decode(params)}
        compared = encode(
            [canonical(decoded.get(name)) for name in rule.by] if rule.by else canonical(decoded), "params"
        )
    except _NOT_COMPARABLE:
        compared = params
    return _hash_key(task, rule, compared)


def earlier_unique_keys(task: str, params: bytes, rule: UniqueRule) -> Iterator[bytes]:
    """Yield the keys that a job with equal arguments had before its task got some of its parameters with defaults.

    The most likely keys come first: those without the last parameters, and then those without a few others.
    """
    if rule.by:  # Such a key does not depend on the other parameters.
        return
    try:
        defaults = {name: canonical(value) for name, value in _decode_dict(rule.defaults).items()}
        values: dict[str, Any] = canonical({**defaults, **decode(params)})
        names = [name for name in defaults if encode(values[name], name) == encode(defaults[name], name)][::-1]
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


def canonical(value: Any) -> Any:
    """Return the form of a decoded value that is the same for all values that count as equal."""
    if type(value) in _CANONICAL_TYPES:
        return value
    untyped: Any = value  # Prevent type checkers from narrowing the value.
    if isinstance(value, dict):
        return {key: canonical(untyped[key]) for key in sorted(untyped, key=lambda key: encode(key, "key"))}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(canonical, untyped))
    return int(value) if isinstance(value, float) and value.is_integer() else value
