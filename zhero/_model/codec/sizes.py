"""A quick check whether a value is too large to send, which does not encode or copy the value.

The check counts a lower bound of the encoded size, and stops as soon as that exceeds the limit. Its time and memory
therefore depend on the limit, and not on the size of the value.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, compress
from operator import length_hint
from typing import Any

from .values import CONTAINER_MAX_DEPTH

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_SIZED: tuple[type, ...] = (str, bytes, bytearray, dict, list, tuple, set, frozenset)
_CONTAINERS: tuple[type, ...] = (dict, list, tuple, set, frozenset)
_FEW_COUNT = 1_000
_RECURSION_DEPTH = 100


def is_larger_than(params: Mapping[str, Any], max_bytes: int) -> bool:
    """Return True if the encoded arguments are certainly larger than `max_bytes`."""
    # Examine one level of nesting at a time, so that C code does the work for each item.
    level: list[Any] = [*params.values()]
    for _ in range(CONTAINER_MAX_DEPTH):
        kinds: set[type] = {*map(type, level)}
        if kinds <= _SCALARS:
            return sum(map(length_hint, level)) > max_bytes
        # Do not ask any other object for its length: a lazy query would run.
        sized: set[type] = {kind for kind in kinds if issubclass(kind, _SIZED)}
        max_bytes -= sum(map(len, compress(level, map(sized.__contains__, map(type, level)))))
        if max_bytes < 0:
            return True
        nested: set[type] = {kind for kind in sized if issubclass(kind, _CONTAINERS)}
        containers: list[Any] = [*compress(level, map(nested.__contains__, map(type, level)))]
        if len(containers) > _FEW_COUNT and 2 * len({*map(id, containers)}) <= len(containers):
            sizes: dict[int, int] = {}  # Shared containers could make the next levels grow exponentially.
            return sum([_size(item, sizes, _RECURSION_DEPTH) - len(item) for item in containers]) > max_bytes
        dicts: list[Any] = [item for item in containers if isinstance(item, dict)]
        level = [*chain.from_iterable(containers), *chain.from_iterable([item.values() for item in dicts])]
    return False  # The encoder reports that the value is nested too deeply or contains itself.


def _size(value: Any, sizes: dict[int, int], depth: int) -> int:
    """Return a lower bound of the encoded size of a value. `sizes` caches the result for each container by `id()`."""
    if not issubclass(type(value), _CONTAINERS):
        return len(value) if issubclass(type(value), _SIZED) else 0
    key = id(value)
    if key not in sizes:
        sizes[key] = len(value)
        items: Any = chain(value, value.values()) if issubclass(type(value), dict) else value
        sizes[key] += sum([_size(item, sizes, depth - 1) for item in items]) if depth else 0
    return sizes[key]


def any_larger_than(batch: Sequence[Mapping[str, Any]], max_bytes: int) -> bool:
    """Return True if the encoded arguments of any job in `batch` are certainly larger than `max_bytes`."""
    for params in batch:
        for value in params.values():
            # Numbers and short texts are the common case, and need no estimate of their size.
            if type(value) not in _SCALARS or length_hint(value) > max_bytes:
                if is_larger_than(params, max_bytes):
                    return True
                break
    return False
