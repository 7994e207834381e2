"""The values of a filter, as in `pause(task, where)`, compared with the annotations of the task's parameters.

An enqueue call sends most values unchecked. A filter is stricter, because a value of the wrong type would silently
select nothing.
"""

from collections.abc import Collection, Iterable, Mapping, Set
from contextlib import suppress
from datetime import datetime, timedelta
from enum import Enum
from typing import Any, cast

from zhero._model.codec.annotations import AnnotationScope, expand_union
from zhero._model.codec.equality import is_same
from zhero._model.codec.texts import canonical_text
from zhero._model.codec.type_forms import is_literal

from .shell_values import PARSERS, guess_value

_SEQUENCES = (list, tuple, set, frozenset)
_DATE_LENGTH = len("2030-01-01")


def convert(hint: Any, scope: AnnotationScope, value: Any) -> Any:
    """Turn a list into the set, and seconds into the `timedelta`, that the annotation `hint` requires."""
    kinds = [kind for kind, _ in expand_union(hint, scope) if kind is not type(None)]
    with suppress(TypeError, ValueError, OverflowError):
        if kinds == [timedelta]:
            return timedelta(seconds=guess_value(value) if isinstance(value, str) else value)
        if type(value) in (list, tuple) and kinds and all(issubclass(kind, Set) for kind in kinds):
            return set(value)
    return value


def describe_mismatch(hint: Any, scope: AnnotationScope, value: Any) -> str | None:
    """Return why no argument with the annotation `hint` can be equal to `value`, or None if one can."""
    reasons = [_mismatch(kind, parts, scope, value) for kind, parts in expand_union(hint, scope)]
    return reasons[0] if value is not None and all(reasons) else None


def _mismatch(kind: Any, parts: tuple[Any, ...], scope: AnnotationScope, value: Any) -> str | None:
    given = f"this {type(value).__name__}"
    if is_literal(kind):
        choices = [part.value if isinstance(part, Enum) else part for part in parts]
        plain = value.value if isinstance(value, Enum) else value
        is_choice = any(is_same(choice, plain) for choice in choices)
        return None if is_choice else f"takes one of {', '.join(map(repr, choices))}, so {given} cannot match"
    if not isinstance(kind, type):
        return None
    if kind in PARSERS or kind is timedelta:
        if type(value) in (*_SEQUENCES, dict):
            return f"takes a single value, so a {type(value).__name__} cannot match: make one call for each value"
        if isinstance(value, kind):
            return None
        with suppress(ValueError, KeyError, ArithmeticError):
            PARSERS[kind](canonical_text(value))
            return None
    elif kind not in (*_SEQUENCES, dict) and kind.__module__ != Collection.__module__:
        return None  # The adapter of a model or an enum checks the value.
    elif isinstance(value, _SEQUENCES) and not issubclass(kind, Mapping):
        items = cast("Iterable[Any]", value) if len(parts) == 1 else ()
        reason = next(filter(None, (describe_mismatch(parts[0], scope, item) for item in items)), None)
        return reason and f"has items, each of which {reason}"
    elif isinstance(value, kind):
        return None
    return f"takes a value of type {kind.__name__}, so {given} cannot match"


def describe_naive_times(where: Mapping[str, Any]) -> str | None:
    """Return a warning about a time without a time zone. An annotation does not show whether the jobs have one."""
    for name, value in where.items():
        time = value
        if isinstance(value, str) and value[_DATE_LENGTH:].startswith(("T", " ")):
            with suppress(ValueError):
                time = datetime.fromisoformat(value)
        if isinstance(time, datetime) and time.utcoffset() is None:
            return f"argument {name!r} has no time zone, so it cannot match a time that has one"
    return None
