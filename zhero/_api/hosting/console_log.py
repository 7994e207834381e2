"""The log of a command that runs a node. The application's own configuration always comes first.

The console is installed as `logging.lastResort`, so it receives only the records for which the application has no
handler. Each line is therefore written once, whenever the application configures its logging.
"""

import argparse
import contextlib
import logging
import sys
from collections.abc import Generator

from zhero._system.diagnostics.logger import COLOURS
from zhero._system.os.terminals import enable_escapes

LEVELS = ("debug", "info", "warning", "error", "critical")

_CODE_BY_LEVEL = {logging.DEBUG: "2", logging.WARNING: "33", logging.ERROR: "31", logging.CRITICAL: "31;1"}
_CODE_BY_COLOUR = {
    **{colour: str(code) for code, colour in enumerate(COLOURS[:8], 30)},
    **dict.fromkeys(("grey", "gray"), "90"),
    "bold": "1",
}
"""The ANSI code of each colour that a task can pass to `api.log(message, colour)`."""


class ConsoleFormatter(logging.Formatter):
    """A log formatter that prints `HH:MM:SS.mmm message`, optionally in colour.

    It uses the colour that was passed to `Node.log`, or else the colour of the record's level.
    """

    def __init__(self, *, colours: bool) -> None:
        super().__init__("%(asctime)s.%(msecs)03d %(message)s", "%H:%M:%S")
        self._colours = colours

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        colour = _CODE_BY_COLOUR.get(getattr(record, "colour", ""), _CODE_BY_LEVEL.get(record.levelno))
        return f"\x1b[{colour}m{text}\x1b[0m" if self._colours and colour else text


def add_level_option(parser: argparse._ActionsContainer) -> None:  # pyright: ignore[reportPrivateUsage]
    """Add `--loglevel` to a command."""
    text = f"the level of zhero's logger and of the root logger: {', '.join(LEVELS)}"
    parser.add_argument("--loglevel", "-l", type=str.lower, choices=LEVELS, metavar="LEVEL", help=text)


def level_number(name: str | None) -> int | None:
    """Convert the value of `--loglevel`."""
    return None if name is None else logging.getLevelNamesMapping()[name.upper()]


@contextlib.contextmanager
def console_log() -> Generator[None]:
    """Inside the `with` block, write the records that have no handler to stderr."""
    handler, previous = logging.StreamHandler(), logging.lastResort
    handler.setFormatter(ConsoleFormatter(colours=enable_escapes(sys.stderr)))
    # Some libraries lower the level of their own logger, and rely on Python to show only their warnings.
    handler.addFilter(
        lambda record: record.name == "zhero" or record.levelno >= min(logging.root.level, logging.WARNING)
    )
    logging.lastResort = handler
    try:
        yield
    finally:
        logging.lastResort = previous


def set_levels(level: int | None, *, own_level: int | None = None) -> None:
    """Apply the command's options. Call this when the application has been loaded, and has configured its logging.

    Args:
        level: The level of all loggers that have none of their own, and of zhero's.
        own_level: The level of zhero's logger only. Without either, it is INFO unless the application has configured a
            level or a handler for it.
    """
    logger = logging.getLogger("zhero")
    if level is not None:
        logging.root.setLevel(level)
    if (chosen := own_level or level) is not None:
        logger.setLevel(chosen)
    elif not logger.level and logging.root.level == logging.WARNING and not logger.hasHandlers():
        logger.setLevel(logging.INFO)
