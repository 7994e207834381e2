"""The spellings of cron expressions that other schedulers accept, and their translation to the syntax of `cronsim`.

A term that `cronsim` accepts is never rewritten, so an expression keeps its text from one release to the next. The
result is plain `cronsim` syntax.
"""

import re
from typing import NamedTuple

_MONTHS = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
]
_DAYS = ["sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday"]
_ZONE_PREFIX = re.compile(r"\s*(?:CRON_)?TZ=(\S*)", re.IGNORECASE)
_RANGE = re.compile(r"(\w+)-(\w+)(?:/([0-9]{1,4}))?")
_STEP = re.compile(r"\*/([0-9]{1,9})")


class _Field(NamedTuple):
    """One of the five fields. `names` has the full name of each value, starting with the value `first`."""

    label: str
    first: int
    size: int
    names: tuple[str, ...] = ()

    def value_of(self, text: str) -> int | None:
        """Return the value of a number or a short name, or None if the text is not a value of this field."""
        short_names = [name[:3] for name in self.names]
        if text in short_names:
            return self.first + short_names.index(text)
        last = 7 if self is _DAY_OF_WEEK else self.first + self.size - 1
        return int(text) if re.fullmatch("[0-9]{1,4}", text) and self.first <= int(text) <= last else None


_DAY_OF_MONTH = _Field("day of the month", 1, 31)
_DAY_OF_WEEK = _Field("day of the week", 0, 7, tuple(_DAYS))
_FIELDS = (
    _Field("minute", 0, 60),
    _Field("hour", 0, 24),
    _DAY_OF_MONTH,
    _Field("month", 1, 12, tuple(_MONTHS)),
    _DAY_OF_WEEK,
)


def split_zone_prefix(text: str) -> tuple[str, str | None]:
    """Split `CRON_TZ=Asia/Tokyo 0 9 * * *` into the expression and the zone, which is None if there is no prefix."""
    found = _ZONE_PREFIX.match(text)
    return (text, None) if found is None else (text[found.end() :], found[1])


def translate(fields: list[str]) -> list[str]:
    """Translate the five lowercase fields of an expression. Invalid terms are left for `cronsim` to refuse.

    Raises:
        ValueError: A term has a meaning that `cronsim` cannot express.
    """
    return [
        ",".join(_translate_term(term, field) for term in text.split(","))
        for text, field in zip(fields, _FIELDS, strict=True)
    ]


def _translate_term(term: str, field: _Field) -> str:
    for name in field.names:
        term = term.replace(name, name[:3])
    if term == "?" and field in (_DAY_OF_MONTH, _DAY_OF_WEEK):
        return "*"
    if field is _DAY_OF_MONTH and re.fullmatch("[0-9]+w", term):
        raise ValueError(f"{term.upper()} (the nearest weekday) is not supported; only LW, the last weekday, is")
    is_last_weekday = field is _DAY_OF_WEEK and term.count("l") == 1 and not term[0].isdigit()  # `L5` or `friL`
    if is_last_weekday and (day := field.value_of(term.strip("l"))) is not None:
        return f"{day}l"
    if (found := _RANGE.fullmatch(term)) is None:
        return term
    start, end, step = field.value_of(found[1]), field.value_of(found[2]), int(found[3] or 1)
    if start is None or end is None or start <= end or not step:
        return term
    # The range wraps around, as in `22-2` or `sat-sun`.
    values = [
        field.first + (start - field.first + offset) % field.size for offset in range((end - start) % field.size + 1)
    ]
    return ",".join(map(str, values[::step]))


def without_oversized_steps(expression: str) -> str:
    """Replace each step that is longer than its field, such as `*/90` minutes, with the only value that it matches."""
    fields = expression.split()
    for index, field in _oversized_steps(fields):
        fields[index] = str(field.first)
    return " ".join(fields)


def oversized_step_notes(expression: str) -> list[str]:
    """Explain each step that is longer than its field, and so does not mean "every N"."""
    fields = expression.split()
    return [
        f"{fields[index]} matches only {field.label} {field.first}, because a step cannot exceed its field"
        for index, field in _oversized_steps(fields)
    ]


def _oversized_steps(fields: list[str]) -> list[tuple[int, _Field]]:
    return [
        (index, field)
        for index, (text, field) in enumerate(zip(fields, _FIELDS, strict=False))
        if (found := _STEP.fullmatch(text)) is not None and int(found[1]) > field.size
    ]
