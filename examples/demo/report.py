"""Formats the merged counts as table rows for the screen and as a Markdown report."""

from collections.abc import Sequence

from .analysis import TotalCounts

TableRow = tuple[str, ...]

TOTALS = ("ITEM", "COUNT")
MOST_BRANCHING = ("BRANCHES", "FUNCTION", "WHERE")
NOT_PARSED = ("FILE", "ERROR")


def totals(figures: TotalCounts) -> list[TableRow]:
    """Return the rows for the `TOTALS` table."""
    parsed = figures["files"] - len(figures["not_parsed"])
    counted = (
        ("files", figures["files"]),
        ("files parsed", parsed),
        ("bytes", figures["bytes"]),
        ("lines", figures["lines"]),
        ("functions", figures["functions"]),
        ("classes", figures["classes"]),
        ("branches", figures["branches"]),
    )
    return [(name, f"{count:,}") for name, count in counted]


def most_branching(figures: TotalCounts) -> list[TableRow]:
    """Return the rows for the `MOST_BRANCHING` table."""
    return [(str(branches), name, f"{path}:{line}") for branches, path, name, line in figures["most_branching"]]


def as_markdown(figures: TotalCounts, python: str) -> str:
    """Return the report on the standard library of the Python version `python`."""
    parts = [f"# The standard library of Python {python}"]
    parts += ["## All files", _table(TOTALS, totals(figures))]
    parts += ["## Functions with the most branches", _table(MOST_BRANCHING, most_branching(figures))]
    if figures["not_parsed"]:
        parts += ["## Files that do not parse", _table(NOT_PARSED, figures["not_parsed"])]
    return "\n\n".join(parts) + "\n"


def _table(headers: Sequence[str], rows: Sequence[TableRow]) -> str:
    lines = [headers, ["---"] * len(headers), *rows]
    return "\n".join(f"| {' | '.join(_cell(text) for text in line)} |" for line in lines)


def _cell(text: str) -> str:
    return " ".join(text.replace("|", "\\|").split())
