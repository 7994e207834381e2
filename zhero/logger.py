"""The log `zhero`, which says what a node does, and what fails.

It is `logging.getLogger("zhero")` as far as levels, handlers and filters go. But `logging.config.dictConfig` disables,
by default, every logger that exists by then and that it does not name, and so it would silence failures in any program
that sets up its logging after its imports. So what is written comes from a logger of its own below that one, which no
configuration knows.
"""

from __future__ import annotations

import logging


def printable(text: str) -> str:
    """Return the text as one line, with escapes for every character that a terminal would act on."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "surrogatepass").decode() for c in text)


def indented(text: str) -> str:
    """Return the lines of the text, printable and indented so that none looks like a new log record."""
    return "\n".join(f"  {printable(line)}" for line in text.split("\n"))


class Log(logging.Logger):
    """Writes as the logger of that name does, also where that was disabled."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.parent = self._named = logging.getLogger(name)

    def isEnabledFor(self, level: int) -> bool:
        """Whether it would be written; asked anew each time, as only registered loggers are told of new levels."""
        return self.manager.disable < level >= self._named.getEffectiveLevel()

    def filter(self, record: logging.LogRecord) -> bool:
        """Filters of the logger hold here."""
        return self._named.filter(record)

    def say(self, level: int, message: object, colour: str = "") -> None:
        """Write what a task has to say to people: on stderr where nobody has set up any logging.

        Python shows only warnings then, and whoever writes `api.log("done")` wants to see it.
        """
        first, _, rest = str(message).partition("\n")
        text = f"{printable(first)}\n{indented(rest)}" if rest else printable(first)
        extra = {"colour": colour}
        unseen = not self.hasHandlers() and self._named.level <= level and level >= logging.INFO
        if unseen and logging.lastResort is not None and self.manager.disable < level:
            logging.lastResort.handle(self.makeRecord(self.name, level, "", 0, text, (), None, extra=extra))
        else:
            self.log(level, "%s", text, extra=extra, stacklevel=3)


LOG = Log("zhero")
