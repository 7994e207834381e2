"""The names of steps, sleeps and messages, and the keys of messages: their rule, and their words in errors."""

from zhero._model.codec.step_record import CallId, CallKind

from .replay import Request

STEP_NAME_MAX_LENGTH = 200
"""The maximum length of such a name or key. Every entry of the record repeats it."""


def check_name(value: object, *, may_be_empty: bool = False) -> str:
    """Return a valid name, or raise `ValueError`."""
    if not isinstance(value, str) or not value.isprintable() or len(value) > STEP_NAME_MAX_LENGTH:
        raise ValueError(f"expected a text of at most {STEP_NAME_MAX_LENGTH} printable characters")
    if not (value or may_be_empty):
        raise ValueError("expected a text that is not empty")
    return value


def describe(call: CallId | Request) -> str:
    """Return the words for a call in an error."""
    kind = {CallKind.QUEUED: "message", CallKind.CHILD: "call"}.get(call.kind, call.kind.name.lower())
    return f"the {kind} {call.name}" if call.name else f"a {kind}"
