"""The rule that decides which values in plain data are sensitive.

A value is sensitive if it is stored under a sensitive key, at any depth. A key is sensitive if it is one of the job's
*marks* (`Header.sensitive`), or if it ends with one of `SECRET_NAMES`. The rule is applied when data is shown, so it
costs nothing at an enqueue.
"""

import re
from collections.abc import Collection, Mapping
from string import ascii_lowercase, ascii_uppercase
from typing import Any, cast

from .encodings import type_of
from .values import decode_dict

HIDDEN = "(hidden)"
"""The placeholder that lists print for a sensitive value."""
SECRET_NAMES = (
    *("password", "passwd", "passphrase", "secret", "credentials", "authorization"),
    *("apikey", "secretkey", "privatekey", "accesskey"),
    *("apitoken", "authtoken", "accesstoken", "refreshtoken"),
    *("cardnumber", "cvv"),
)
"""The endings that make a name sensitive, ignoring case, hyphens and underscores."""
RESULT = "return"
"""The mark of a task whose whole result is sensitive. No parameter can have this name."""
ALL_ARGUMENTS = "*"
"""The mark of a task whose arguments are all sensitive, whatever their names."""
OWN_MARKS = "_zhero_sensitive"
"""The argument in which an integration lists the marks of one job, if they differ between the jobs of a task."""

_WORDS = [*map(str.encode, SECRET_NAMES), b"zherosensitive"]
_ANY_WORD = re.compile(b"|".join(_WORDS))
_TO_LOWER = bytes.maketrans(ascii_uppercase.encode(), ascii_lowercase.encode())
_SHORT_BYTES = 256
_COPY_MAX_DEPTH = 20
"""The depth from which a container with a sensitive value is hidden as a whole."""
_SEQUENCES = (list, tuple)


def is_secret_name(name: object) -> bool:
    """Return whether a name, such as `db_password` or `X-Api-Key`, ends with one of `SECRET_NAMES`."""
    return isinstance(name, str) and name.lower().replace("_", "").replace("-", "").endswith(SECRET_NAMES)


def may_have_secret_names(data: bytes) -> bool:
    """Return False if encoded data certainly has no sensitive value without a mark. This decodes nothing."""
    folded = data.translate(_TO_LOWER, b"_-")
    # Several searches are much faster than a regular expression, unless the data is short.
    return bool(_ANY_WORD.search(folded)) if len(data) <= _SHORT_BYTES else any(map(folded.__contains__, _WORDS))


def is_sensitive_job(params: bytes, marks: Collection[str]) -> bool:
    """Return whether a job has marks, or an argument that is sensitive by its name."""
    return bool(marks or (may_have_secret_names(params) and sensitive_values(decode_dict(params), ())))


def sensitive_values(data: object, marks: Collection[str]) -> list[Any]:
    """Return the sensitive values in plain data, which may contain itself."""
    found: list[Any] = []
    pending, seen = [(data, marks)], set[int]()
    while pending:
        part, marks = pending.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, Mapping):
            mapping = cast("Mapping[object, object]", part)
            marks, items = _with_own_marks(mapping, marks), list[object]()
            for key, item in mapping.items():
                (found if _is_sensitive(key, item, marks) else items).append(item)
        else:
            items = cast("list[object]", part) if isinstance(part, _SEQUENCES) else []
        pending += [(item, marks) for item in items if isinstance(item, (dict, list, tuple))]
    return found


def hide(data: Any, marks: Collection[str], placeholder: object = HIDDEN) -> Any:
    """Return decoded data with a placeholder for each sensitive value. A part without any is not copied."""
    return _hide_part(data, marks, placeholder, 0)


def hide_in_result(result: object, marks: Collection[str]) -> Any:
    """Return the decoded result of a job or a step, with a placeholder for each sensitive value."""
    return HIDDEN if RESULT in marks else hide(result, [mark for mark in marks if mark != ALL_ARGUMENTS])


def _hide_part(part: Any, marks: Collection[str], placeholder: object, depth: int) -> Any:
    kind = type_of(part)
    if kind not in (dict, *_SEQUENCES) or not sensitive_values(part, marks):
        return part
    if depth == _COPY_MAX_DEPTH:
        return placeholder
    if kind is not dict:
        items = [_hide_part(item, marks, placeholder, depth + 1) for item in part]
        return items if kind is list else tuple(items)
    marks = _with_own_marks(part, marks)
    return {
        key: placeholder if _is_sensitive(key, item, marks) else _hide_part(item, marks, placeholder, depth + 1)
        for key, item in part.items()
    }


def _is_sensitive(key: object, value: object, marks: Collection[str]) -> bool:
    if isinstance(key, bytes):  # as in the headers of ASGI
        key = key.decode("latin-1")
    if key in marks or ALL_ARGUMENTS in marks:
        return True
    return value is not None and not isinstance(value, bool) and is_secret_name(key)  # `reset_password=True`


def _with_own_marks(mapping: Mapping[object, object], marks: Collection[str]) -> Collection[str]:
    own = mapping.get(OWN_MARKS)
    return [*marks, *cast("list[str]", own)] if isinstance(own, _SEQUENCES) else marks
