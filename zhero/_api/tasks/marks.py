"""The marks of a task: its option `sensitive`, and what the names and annotations of its function imply."""

from collections.abc import Callable
from typing import Any

from zhero._model.codec.function_adapter import scope_of
from zhero._model.codec.secret_types import marks_of
from zhero._model.codec.sensitive import ALL_ARGUMENTS, RESULT, is_secret_name
from zhero._model.codec.type_forms import signature_of
from zhero._model.schema.limits import SENSITIVE_MAX_COUNT
from zhero._model.schema.values import TaskSpec

from .signature import Signature


def marks_of_task(spec: TaskSpec, signature: Signature, function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names of the parameters and fields whose values are redacted. The declared ones come first."""
    adapter = signature.adapter
    by_parameter = {
        name: marks_of(name, *hint, spec.sensitive)
        for name, hint in adapter.hints().items()
        if name not in signature.dependencies.names
    }
    marks = marks_of(RESULT, signature_of(function).return_annotation, scope_of(function), spec.sensitive)
    marks.update(*by_parameter.values())
    if signature.takes_dict:
        marks |= marks_of(ALL_ARGUMENTS, *adapter.dict_hint(), spec.sensitive)
    elif adapter.kwargs_name in marks:  # These arguments are stored under the names that the caller has chosen.
        marks.add(ALL_ARGUMENTS)
    for limit in spec.limits:
        # The engine does not look into the key of a limit. It hides the key only if its whole parameter has a mark.
        name, *path = limit.by.split(".")
        is_named = any(part in marks or is_secret_name(part) for part in (name, *path))
        if name and (is_named or ALL_ARGUMENTS in marks or (by_parameter.get(name) and not path)):
            marks.add(name)
    implied = sorted(marks.difference(spec.sensitive))
    if len(spec.sensitive) + len(implied) > SENSITIVE_MAX_COUNT:
        return (ALL_ARGUMENTS, RESULT, *spec.sensitive, *implied)[:SENSITIVE_MAX_COUNT]
    return (*spec.sensitive, *implied)
