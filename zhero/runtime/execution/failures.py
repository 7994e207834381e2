"""Convert an exception that task code raised into a `Failure`, which holds only text.

The message and the traceback are truncated, and lone surrogates are escaped, so a `Failure` can always be encoded.
"""

from __future__ import annotations

import traceback
from types import TracebackType

from ...core.schema.values import (
    Failure,
)
from ...errors import Signal

TRACEBACK_MAX_BYTES = 16 * 1024
"""Maximum size of a stored traceback. Only the end of a longer traceback is kept, because the end shows the error."""
MESSAGE_MAX_LENGTH = 4 * 1024
"""Maximum length of an exception message, in characters. A longer message is cut off at the end."""

_PACKAGE_PREFIX = f"{__name__.partition('.')[0]}."


def failure_from_exception(error: BaseException) -> Failure:
    """Convert an exception into its type name, message and traceback, even if its `__str__` raises."""
    try:
        message = str(error)
    except Exception:
        message = f"unprintable {type(error).__name__}: its __str__ raised an exception"
    # A signal such as `Retry` is intentional and needs no traceback, unless another exception caused it.
    is_plain_signal = isinstance(error, Signal) and error.__cause__ is None and error.__context__ is None
    trace = "" if is_plain_signal else _traceback_text(error)
    return Failure(type(error).__name__, escape_surrogates(message[:MESSAGE_MAX_LENGTH]), trace)


def _traceback_text(error: BaseException) -> str:
    try:
        lines = traceback.format_exception(type(error), error, _skip_own_frames(error.__traceback__))
    except Exception as format_error:  # formatting runs the exception's own code
        return f"(no traceback: formatting it raised {type(format_error).__name__})"
    data = "".join(lines).encode(errors="backslashreplace")
    return data[-TRACEBACK_MAX_BYTES:].decode(errors="ignore")


def _skip_own_frames(trace: TracebackType | None) -> TracebackType | None:
    """Return the traceback without zhero's own frames at its start.

    If all frames belong to zhero, return the traceback unchanged.
    """
    foreign = trace
    while foreign is not None and foreign.tb_frame.f_globals.get("__name__", "").startswith(_PACKAGE_PREFIX):
        foreign = foreign.tb_next
    return foreign or trace


def escape_surrogates(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
