"""What a task marks as `sensitive`: params that people are not shown.

    where                                   what is done
    a view of a job, the command line       `veiled`: the value is replaced by `HIDDEN`
    what a run raised, as text              `Veil.over`: each place where the text has a value of such a param
    why params can't be sent                `Veil.over`
    spans, Sentry events                    `Veil.over` and `Veil.over_data`, from `Running.veil`

An exception leaves its process only as text, and that text goes everywhere: into the log, events, dead letters, to
whoever waits. So it is gone over where a run becomes a verdict (`Handler.verdict`), and nothing after that has to think
of it. The value itself travels with the job, to whoever runs it; so do names of params, which are no secrets.

What is looked for are the leaves of a value, keys of dicts included, as `str` and as `repr` show them; of one with
several lines also each line. Where the text was cut, so may be the value at that end. One that is short
(`WHOLE_LENGTH`) counts only as a word of its own: the digits of a PIN must go, but not each `1` of a text. True, False
and None say nothing. A task that computes something from a secret and raises *that* shows it.

Keys of zhero's own are known by what they begin with, so that one that was put where a path belongs, or typed, is in no
error (`without_keys`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal, cast
from urllib.parse import quote, quote_plus

HIDDEN = "(hidden)"
"""What stands in the place of a value."""
WHOLE_LENGTH = 4
"""A text that is shorter is looked for as a whole word only."""
LEAVES_MAX_COUNT = 1_000
"""Leaves of a value that are looked for; of a value with more, all of the text is hidden."""
DATA_MAX_LEVELS = 10
"""Depth to which nested data is searched; anything deeper is hidden."""


_KEYS = re.compile(r"(zhero-(?:key|node)-)[A-Za-z0-9_=-]{16,}")  # a shorter one may be the name of a file


def without_keys(text: str) -> str:
    """The text with `HIDDEN` for all secret keys of `zhero keygen` in it."""
    return _KEYS.sub(rf"\g<1>{HIDDEN}", text)


def text_of(value: object) -> str:
    """The `repr` of what came through the codec, also where Python makes none: it writes no number of thousands of
    digits, and nothing that is nested too deeply."""
    try:
        return repr(value)
    except (ValueError, RecursionError):
        return hex(value) if isinstance(value, int) else f"(a {type(value).__name__} that is too large to be shown)"


def veiled(params: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """The params, with `HIDDEN` for those of these names."""
    return {key: HIDDEN if key in names else value for key, value in params.items()}


class Veil:
    """Hides the values of some params in texts.

    Args:
        params: of a run.
        names: of those to hide.
    """

    def __init__(self, params: Mapping[str, Any], names: Collection[str]) -> None:
        texts: set[str] = set()
        self._all = False
        for count, leaf in enumerate(_leaves([params[name] for name in names if name in params])):
            if count >= LEAVES_MAX_COUNT:
                self._all = True
                break
            texts.update(_shown(leaf))
        texts.discard("")
        self._texts = sorted(texts, key=lambda text: (-len(text), text))
        self._pattern = re.compile("|".join(map(_pattern, self._texts))) if texts else None

    def over(self, text: str, cut: Literal["", "begin", "end"] = "") -> str:
        """The text without these values.

        Args:
            cut: where more of it may have been.
        """
        if self._all:
            return HIDDEN
        if self._pattern is None:
            return text
        if not cut:
            return self._pattern.sub(HIDDEN, text)
        rest = max(_part_at(text, one, cut) for one in self._texts)
        found = [it.span() for it in self._pattern.finditer(text)]
        found.append((0, rest) if cut == "begin" else (len(text) - rest, len(text)))
        return _without(text, sorted(found))

    def over_data(self, value: object, levels: int = DATA_MAX_LEVELS) -> Any:
        """Return a redacted copy of nested data. An object whose text shows a value is replaced by redacted text."""
        if isinstance(value, str):
            return self.over(value)
        if not levels:
            return HIDDEN
        if isinstance(value, Mapping):
            items = cast("Mapping[object, object]", value).items()
            return {self.over(str(key)): self.over_data(item, levels - 1) for key, item in items}
        if isinstance(value, list | tuple | set | frozenset):
            return [self.over_data(item, levels - 1) for item in cast("list[object]", value)]
        try:
            text = repr(value)
        except Exception:  # it cannot be checked
            return HIDDEN
        redacted = self.over(text)
        return value if redacted == text else redacted


def _pattern(text: str) -> str:
    whole = rf"(?<!\w){re.escape(text)}(?!\w)"
    return whole if len(text) < WHOLE_LENGTH else re.escape(text)


def _without(text: str, spans: list[tuple[int, int]]) -> str:
    """The text with `HIDDEN` for each of these parts, which are in order and may overlap."""
    kept, at = "", 0
    for begin, end in spans:
        if end > max(at, begin):
            kept += text[at:begin] + HIDDEN if begin > at or not kept else ""
            at = end
    return kept + text[at:]


def _part_at(text: str, value: str, end: str) -> int:
    """How many characters at that end of the text are a part of the value, which was cut."""
    for length in range(min(len(value) - 1, len(text)), 0, -1):
        if text.startswith(value[-length:]) if end == "begin" else text.endswith(value[:length]):
            return length
    return 0


def _shown(leaf: object) -> Iterator[str]:
    """How texts show a leaf."""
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
            yield text_of(leaf)
    elif leaf is not None:
        yield str(leaf)
        yield repr(leaf)


def _leaves(value: object) -> Iterator[object]:
    """All that is in a value and holds nothing itself. A value that came through the codec does not contain itself."""
    waiting = [value]
    while waiting:
        one = waiting.pop()
        if isinstance(one, Mapping):
            held = cast("Mapping[object, object]", one)
            waiting.extend(held)
            waiting.extend(held.values())
        elif isinstance(one, list | tuple | set | frozenset):
            waiting.extend(cast("list[object]", one))
        else:
            yield one
