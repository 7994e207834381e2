"""Redaction of sensitive values (see `codec/sensitive.py`) and of zhero's secret keys in text that people can see.

`redact_params` hides sensitive arguments in job views and command output. A `Redactor` hides their values wherever they
occur in errors, tracing spans and Sentry events. `redact_keys` hides secret keys in error messages.

When a task raises an exception, the worker converts the exception to text and redacts that text once. Logs, events,
failed jobs and waiting callers all receive the redacted text, so they need no redaction of their own.

Redaction affects only what is displayed. The job itself still contains the real argument values. The names of the
arguments are never hidden.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, Literal, cast
from urllib.parse import quote, quote_plus

from ..codec.sensitive import HIDDEN as HIDDEN
from ..codec.sensitive import hide, may_have_secret_names, sensitive_values
from ..codec.step_record import EntryOutcome, is_step_record, read_entries
from ..codec.texts import scalars
from ..codec.values import decode

SUBSTRING_MIN_LENGTH = 4
"""The minimum length at which a sensitive value is redacted even where it is part of a longer word.

A shorter value is redacted only where it is a whole word. Otherwise, the value `1` would hide every digit 1 in a text.
"""
FRAGMENT_MIN_LENGTH = 16
"""The minimum length at which a part of a sensitive value is redacted.

Many exceptions quote only the start or the end of a long value, such as those of `int` and pydantic.
"""
LEAVES_MAX_COUNT = 1_000
"""The maximum number of scalar values that a `Redactor` searches for in a text.

If the sensitive arguments contain more values, the whole text is hidden.
"""
VALUES_MAX_LENGTH = 64 * 1024
"""The maximum total length of the strings and bytes that a `Redactor` searches for in a text.

If the sensitive arguments are longer, the whole text is hidden. Preparing a search for megabytes takes minutes.
"""
DATA_MAX_DEPTH = 10
"""The maximum depth to which nested data is searched for sensitive values. Anything deeper is hidden entirely."""


_SECRET_KEY_PATTERN = re.compile(r"(zhero-(?:key|node)-)[A-Za-z0-9_=-]{16,}")  # A shorter match may be a file name.


def redact_keys(text: str) -> str:
    """Replace every secret key from `zhero keygen` in the text with `HIDDEN`.

    Any string that has the prefix and format of a key is hidden. This includes a key that an error message quotes
    because the user passed it in the wrong setting.
    """
    return _SECRET_KEY_PATTERN.sub(rf"\g<1>{HIDDEN}", text)


def safe_repr(value: object) -> str:
    """Return `repr(value)`, or a fallback text if the value is too large or too deeply nested for `repr`."""
    try:
        return repr(value)
    except ValueError, RecursionError:
        return hex(value) if isinstance(value, int) else f"(a {type(value).__name__} that is too large to be shown)"


def redact_params(params: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return a copy of the job arguments with `HIDDEN` for each sensitive value. `names` are the job's marks."""
    return cast("dict[str, Any]", hide(dict(params), names))


class Redactor:
    """A filter that hides the values of sensitive arguments in text.

    The filter searches for every scalar value in those arguments, including dict keys. It also recognizes common
    encodings of each value, such as JSON and URL encoding, and long parts of it. It cannot recognize a value that the
    task has computed from a sensitive value.

    Args:
        params: The arguments of a job.
        names: The job's marks.
    """

    def __init__(self, params: Mapping[str, Any], names: Collection[str]) -> None:
        texts: set[str] = set()
        self._long_texts: list[str] = []
        self._hide_all, length = False, 0
        for count, leaf in enumerate(_leaves(sensitive_values(params, names))):
            length += len(leaf) if isinstance(leaf, str | bytes) else 0
            if count >= LEAVES_MAX_COUNT or length > VALUES_MAX_LENGTH:
                self._hide_all = True
                break
            texts.update(_text_forms(leaf))
            if isinstance(leaf, str | bytes) and len(leaf) > FRAGMENT_MIN_LENGTH:
                self._long_texts += {leaf, repr(leaf)[1:-1]} if isinstance(leaf, str) else [repr(leaf)[2:-1]]
        texts.discard("")
        self._texts = sorted(texts, key=lambda text: (-len(text), text))

    def redact(self, text: str, truncated_at: Literal["", "begin", "end"] = "") -> str:
        """Return the text with every sensitive value replaced by `HIDDEN`.

        Args:
            truncated_at: "begin" or "end" if the text may have been cut off at that side. The cut can leave only a part
                of a sensitive value in the text, and that part is hidden too.
        """
        if self._hide_all:
            return HIDDEN
        if not self._texts:
            return text
        # Compiling a pattern for hundreds of values would block the event loop, and few of them occur in one text.
        pattern = re.compile("|".join([_pattern(value) for value in self._texts if value in text]) or "(?!)")
        if not truncated_at:
            return self._redact_fragments(pattern.sub(HIDDEN, text))
        partial_length = max(_partial_match_length(text, value, truncated_at) for value in self._texts)
        ranges = [match.span() for match in pattern.finditer(text)]
        ranges.append((0, partial_length) if truncated_at == "begin" else (len(text) - partial_length, len(text)))
        return self._redact_fragments(_replace_ranges(text, sorted(ranges)))

    def _redact_fragments(self, text: str) -> str:
        if len(text) < FRAGMENT_MIN_LENGTH or not self._long_texts:
            return text
        found = [begin for begin, fragment in enumerate(_fragments_of(text)) if fragment in self._fragments]
        return _replace_ranges(text, [(begin, begin + FRAGMENT_MIN_LENGTH) for begin in found])

    @cached_property
    def _fragments(self) -> frozenset[str]:
        # Indentation and separator lines occur in many texts, and reveal nothing.
        fragments = {fragment for text in self._long_texts for fragment in _fragments_of(text)}
        return frozenset(fragment for fragment in fragments if fragment.strip(" -=_^~"))

    def redact_data(self, value: object, depth: int = DATA_MAX_DEPTH) -> Any:
        """Return a copy of nested data in which sensitive values are hidden.

        If the `repr` of an object contains a sensitive value, the object is replaced by its redacted `repr`.
        """
        if isinstance(value, str):
            return self.redact(value)
        if not depth:
            return HIDDEN
        if isinstance(value, Mapping):
            items = cast("Mapping[object, object]", value).items()
            return {self.redact(str(key)): self.redact_data(item, depth - 1) for key, item in items}
        if isinstance(value, list | tuple | set | frozenset):
            return [self.redact_data(item, depth - 1) for item in cast("list[object]", value)]
        try:
            text = repr(value)
        except Exception:  # An object without a `repr` cannot be checked.
            return HIDDEN
        redacted = self.redact(text)
        return value if redacted == text else redacted


def _fragments_of(text: str) -> Iterator[str]:
    return (text[begin : begin + FRAGMENT_MIN_LENGTH] for begin in range(len(text) - FRAGMENT_MIN_LENGTH + 1))


def _pattern(text: str) -> str:
    whole_word = rf"(?<!\w){re.escape(text)}(?!\w)"
    return whole_word if len(text) < SUBSTRING_MIN_LENGTH else re.escape(text)


def _replace_ranges(text: str, ranges: list[tuple[int, int]]) -> str:
    """Replace each range of the text with `HIDDEN`. The ranges must be sorted, and may overlap."""
    result, position = "", 0
    for begin, end in ranges:
        if end > max(position, begin):
            result += text[position:begin] + HIDDEN if begin > position or not result else ""
            position = end
    return result + text[position:]


def _partial_match_length(text: str, value: str, end: str) -> int:
    """Return the length of the fragment of `value` that is left at the edge of a truncated text, or 0 if there is none.

    If `end` is "begin", look for a suffix of `value` at the start of `text`. If `end` is "end", look for a prefix of
    `value` at the end of `text`.
    """
    for length in range(min(len(value) - 1, len(text)), 0, -1):
        if text.startswith(value[-length:]) if end == "begin" else text.endswith(value[:length]):
            return length
    return 0


def _text_forms(leaf: object) -> Iterator[str]:
    """Yield the ways in which a scalar value may be written in a text, such as its `repr` or its URL-encoded form.

    Nothing is yielded for booleans and None, because they reveal no secret.
    """
    if isinstance(leaf, bytes):
        yield leaf.decode(errors="backslashreplace")
        yield repr(leaf)[2:-1]
        yield leaf.hex()
    elif isinstance(leaf, str):
        yield leaf
        yield repr(leaf)[1:-1]
        yield from leaf.splitlines()
        yield json.dumps(leaf)[1:-1]
        # HTTP clients put URLs into their errors and breadcrumbs.
        data = leaf.encode(errors="replace")
        yield from (quote(data), quote(data, safe=""), quote_plus(data))
        yield repr(data)[2:-1]
    elif isinstance(leaf, int):
        if not isinstance(leaf, bool):
            yield safe_repr(leaf)
    elif leaf is not None:
        yield str(leaf)
        yield repr(leaf)


def _leaves(value: object) -> Iterator[object]:
    """Yield every scalar in a nested value, including dict keys."""
    # No check for cycles is needed, because the value was decoded from bytes and so cannot refer to itself.
    stack = [value]
    while stack:
        item = stack.pop()
        if isinstance(item, Mapping):
            mapping = cast("Mapping[object, object]", item)
            stack.extend(mapping)
            stack.extend(mapping.values())
        elif isinstance(item, list | tuple | set | frozenset):
            stack.extend(cast("list[object]", item))
        else:
            yield item


# --- step secrets -----------------------------------------------------------------------------------------------------
# Hide the sensitive values that a job has saved wherever else they appear, as sensitive arguments are hidden.

INHERITED_MIN_LENGTH = 8
"""The minimum length of a string that is redacted from other texts only because a sensitive job has saved it.

Hiding every saved number and short word, such as a page number or "done", would leave no error readable.
"""


def redactor_of_steps(checkpoint: bytes, is_job_sensitive: bool = False) -> Redactor | None:
    """Return a filter for the sensitive values in a step record or a plain checkpoint, or None if it has none."""
    values: list[object] = []
    with suppress(Exception):  # The steps of a damaged record are not replayed either.
        if not is_step_record(checkpoint):
            values += _secrets_in(checkpoint, False, is_job_sensitive)
        else:
            for entry in read_entries(checkpoint):
                if entry.is_sensitive or entry.outcome is EntryOutcome.RETURNED:
                    values += _secrets_in(entry.data, entry.is_sensitive, is_job_sensitive)
    return Redactor({"saved": values}, ["saved"]) if values else None


def _secrets_in(data: bytes, is_sensitive: bool, is_job_sensitive: bool) -> list[object]:
    if is_sensitive or is_job_sensitive or may_have_secret_names(data):
        with suppress(Exception):  # This process may lack one of the value's types.
            value = decode(data)
            if is_sensitive:
                return [value]
            texts = [text for text in scalars([value]) if isinstance(text, str)] if is_job_sensitive else []
            return [*sensitive_values(value, ()), *[text for text in texts if len(text) >= INHERITED_MIN_LENGTH]]
    return []
