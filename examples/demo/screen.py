"""The demo's output: a live display on a terminal if rich is installed, and plain lines otherwise.

Plain lines contain no control codes and are flushed one by one, so a pipe or a log shows them immediately. Paths and
error messages are untrusted text, so their control characters are escaped.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Protocol

from zhero._system.diagnostics.logger import printable

from .snapshot import MEMBER_COLUMNS, DemoSnapshot

if TYPE_CHECKING:
    from rich.console import RenderableType

Advance = Callable[[], None]
Show = Callable[[DemoSnapshot], None]

PLAIN_EVERY_S = 1.0
"""The interval between status lines in plain output."""
CELL_MAX_LENGTH = 90
"""The maximum number of characters in a cell of a plain table. Longer text is truncated."""


class DemoScreen(Protocol):
    """The interface through which the demo prints its output."""

    def print_line(self, text: str) -> None: ...

    def bar(self, title: str, total: int) -> AbstractContextManager[Advance]:
        """Return a context manager that shows a progress bar and yields a function that advances it by one."""
        ...

    def live(self) -> AbstractContextManager[Show]:
        """Return a context manager for a live display of the cluster. It yields a function that updates the display."""
        ...

    def print_table(self, title: str, headers: Sequence[str], rows: Iterable[Sequence[str]]) -> None: ...


def choose_screen(*, plain: bool) -> DemoScreen:
    """Return a live display if stdout is a terminal, `rich` is installed and `plain` is false."""
    if plain or not sys.stdout.isatty() or importlib.util.find_spec("rich") is None:
        return PlainScreen()
    return RichScreen()


class PlainScreen:
    """A screen that prints plain lines and has no progress bar."""

    def print_line(self, text: str) -> None:
        print(printable(text), flush=True)

    @contextmanager
    def bar(self, title: str, total: int) -> Generator[Advance]:
        self.print_line(f"{title}: {total} files")
        yield lambda: None

    @contextmanager
    def live(self) -> Generator[Show]:
        next_s = 0.0

        def show(snapshot: DemoSnapshot) -> None:
            nonlocal next_s
            if snapshot.elapsed_s >= next_s:
                next_s = snapshot.elapsed_s + PLAIN_EVERY_S
                self.print_line(snapshot.format_line())

        yield show

    def print_table(self, title: str, headers: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        cells = [list(headers), *([_truncate(text) for text in row] for row in rows)]
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        self.print_line("")
        self.print_line(title)
        for row in cells:
            self.print_line("  " + "  ".join(map(str.ljust, row, widths, strict=False)).rstrip())


class RichScreen:
    """A screen that draws on a terminal with the rich library."""

    def __init__(self) -> None:
        from rich.console import Console

        self._console = Console(highlight=False)

    def print_line(self, text: str) -> None:
        from rich.text import Text

        self._console.print(Text(printable(text)), soft_wrap=True)

    @contextmanager
    def bar(self, title: str, total: int) -> Generator[Advance]:
        from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

        columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
        with Progress(*columns, console=self._console) as progress:
            shown = progress.add_task(title, total=total)
            yield lambda: progress.advance(shown)

    @contextmanager
    def live(self) -> Generator[Show]:
        from rich.live import Live

        with Live(console=self._console, refresh_per_second=8, transient=True) as live:
            yield lambda snapshot: live.update(_render(snapshot))

    def print_table(self, title: str, headers: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        from rich.table import Table
        from rich.text import Text

        rich_table = Table(*headers, title=title, title_justify="left", header_style="bold")
        for row in rows:
            rich_table.add_row(*(Text(printable(text)) for text in row))
        self._console.print()
        self._console.print(rich_table)


def _render(snapshot: DemoSnapshot) -> RenderableType:
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    members_table = Table(*MEMBER_COLUMNS, header_style="bold")
    for row in snapshot.rows():
        style = "red" if row[1].startswith(("killed", "dead")) else "green" if row[2] else ""
        members_table.add_row(*(Text(printable(text)) for text in row), style=style)
    done = Table.grid(padding=(0, 1))
    done.add_row(
        ProgressBar(total=snapshot.total or 1, completed=snapshot.finished, width=40),
        f"{snapshot.finished}/{snapshot.total} files",
        f"{snapshot.elapsed_s:.1f} s",
    )
    return Group(members_table, Text(printable(f"queues: {snapshot.format_queues()}")), done)


def _truncate(text: str) -> str:
    text = printable(text)
    return text if len(text) <= CELL_MAX_LENGTH else text[: CELL_MAX_LENGTH - 3] + "..."
