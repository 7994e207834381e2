"""Output of the command line: tables, JSON and notices.

Results go to stdout and everything else to stderr, so that a pipe receives only results. Control characters in
arguments, errors and names are escaped, so that a job cannot control the operator's terminal.
"""

import codecs
import json
import sys
import unicodedata
from collections.abc import Iterable, Sequence
from datetime import datetime

from zhero._model.views.local_times import format_time
from zhero._system.diagnostics.logger import printable, printable_json
lazy from zhero._model.views.models import to_json_value
lazy from zhero._model.views.redaction import redact_keys

CELL_MAX_LENGTH = 60
"""The maximum number of characters in a table cell. Longer values are truncated."""

ID_HEADERS = ("ID", "EXAMPLE")
"""The headers of the columns that contain job ids. Ids often differ only at the end, so they are never cut off."""


class Untruncated(str):
    """The text of a table cell that is shown in full, however long it is."""

    __slots__ = ()

    @classmethod
    def of(cls, value: object) -> Untruncated | None:
        """Return the text of a value, or None if the value is None."""
        return None if value is None else cls(value)


def show_json(value: object, indent: int | None = 2) -> None:
    """Print a value as one JSON document, on a single line if `indent` is None."""
    # JSON is UTF-8. Its own escapes are right in any other encoding too, such as the code page of a pipe on Windows.
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    plain = to_json_value(value)
    print(printable_json(plain, indent) if is_utf8 else json.dumps(plain, indent=indent), flush=indent is None)


def show_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table. A value of None is shown as "-"."""
    for line in format_table(headers, rows):
        print(line)


def format_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    cells = [headers, *(_format_row(headers, row) for row in rows)]
    widths = [max(map(_width, column)) for column in zip(*cells, strict=True)]
    padded = ([cell + " " * (width - _width(cell)) for cell, width in zip(row, widths, strict=True)] for row in cells)
    return ["  ".join(row).rstrip() for row in padded]


def _width(text: str) -> int:
    """Return the number of columns that a text fills in a terminal."""
    if text.isascii():
        return len(text)
    visible = (character for character in text if unicodedata.category(character) not in ("Mn", "Me", "Cf"))
    return sum(2 if unicodedata.east_asian_width(character) in ("W", "F") else 1 for character in visible)


def show_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print one aligned line for each name and value. Values of None are omitted."""
    present = [(name, value) for name, value in fields if value is not None]
    width = max((len(name) for name, _ in present), default=0)
    for name, value in present:
        text = format_time(value) if isinstance(value, datetime) else printable(str(value))
        print(f"{name.ljust(width)}  {text}")


def printable_lines(text: str) -> str:
    """Escape the control characters in multi-line text, but keep its line breaks."""
    return "\n".join(map(printable, text.splitlines()))


def can_print(text: str) -> bool:
    """Return whether the encoding of the standard output has all characters of `text`."""
    encoding = sys.stdout.encoding or "utf-8"
    return text.encode(encoding, "ignore").decode(encoding) == text


def print_notice(text: str) -> None:
    """Print a one-line notice on stderr, with secret keys redacted."""
    print(f"zhero: {printable(redact_keys(text))}", file=sys.stderr)


def warn_unresponsive(names: Sequence[str]) -> None:
    """Warn that the output is incomplete, if any members did not reply."""
    if names:
        print_notice(f"no reply from {', '.join(names)}: their jobs are not counted")


def report_if_failed(succeeded: bool, message: str) -> bool:
    """Print `message` as a notice unless the command has succeeded, and return `succeeded`."""
    if not succeeded:
        print_notice(message)
    return succeeded


COUNTERS_NOTE = (
    "totals since the cluster started, without the counts of killed members: FAILED includes the jobs that were later "
    "retried or discarded"
)
"""Tells the counter of failures from the number of jobs that are in the list of failed jobs now."""


def counter_header(counter: str) -> str:
    """Return the header of a job counter's column. The released name of the counter of failed jobs is "dead"."""
    return "FAILED" if counter == "dead" else counter.upper()


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun, such as "2 jobs"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _format_row(headers: Sequence[str], row: Sequence[object]) -> list[str]:
    cells = zip(headers, row, strict=True)
    return [_format_cell(Untruncated.of(value) if header in ID_HEADERS else value) for header, value in cells]


def _format_cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, datetime):
        return format_time(value)
    text = printable(str(value)).expandtabs(4)  # A tab would move the columns that follow.
    is_whole = len(text) <= CELL_MAX_LENGTH or isinstance(value, Untruncated)
    return text if is_whole else text[: CELL_MAX_LENGTH - 3] + "..."
