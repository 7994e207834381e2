"""The marks of one Celery message: which of its arguments must not be shown. See `_model/codec/sensitive.py`."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from zhero._model.codec.sensitive import may_have_secret_names, sensitive_values

from .contract import saferepr
from .messages import MESSAGE, TaskMessage, name_arguments, to_plain

_WORD = re.compile(r"\w+")


def marks_of_call(
    app: Any, task: Any, message: TaskMessage, args: Sequence[Any], kwargs: Mapping[str, Any], canvas: Any
) -> list[str]:
    """Return the names of the job's arguments to hide, including its message, or nothing for an ordinary call."""
    headers, marks = message.headers, list[str]()
    if _is_masked(headers.get("argsrepr"), tuple(args), app.amqp.argsrepr_maxsize, app):
        marks += name_arguments(task, args, {})
    if _is_masked(headers.get("kwargsrepr"), kwargs, app.amqp.kwargsrepr_maxsize, app):
        marks += kwargs
    body = message.body.encode(errors="replace") if isinstance(message.body, str) else message.body
    if not isinstance(body, bytes) or headers.get("compression") or b"argsrepr" in body or may_have_secret_names(body):
        # A summary may be a shortened text, in which no key can be recognized. The message has the later steps.
        for name, value in {**name_arguments(task, args, kwargs), MESSAGE: canvas}.items():
            if any(sensitive_values({name: value}, ("argsrepr", "kwargsrepr"))):
                marks.append(name)
    return [*dict.fromkeys([*map(str, marks), MESSAGE])] if marks else []


def _is_masked(text: object, arguments: Any, max_length: int, app: Any) -> bool:
    """Return whether the caller has replaced Celery's text of the arguments by one that omits a value."""
    if text is None or not arguments:
        return False
    default = saferepr(arguments, max_length, maxlevels=getattr(app.conf, "task_repr_maxlevels", 3))
    if text == default:
        return False
    # Celery has made its text before the serializer turned tuples into lists and enums into their values.
    omitted = {*_WORD.findall(default)}.difference(_WORD.findall(str(text)))
    return bool(omitted) and not omitted.isdisjoint(_WORD.findall(repr(to_plain(arguments))))
