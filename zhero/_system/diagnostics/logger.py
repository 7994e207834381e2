"""The `zhero` logger, and helpers that make untrusted text safe to log.

`LOG` uses the level, handlers and filters of `logging.getLogger("zhero")`, but is a separate object that is not
registered with `logging`. The reason is that `logging.config.dictConfig`, by default, disables every registered logger
that the configuration does not mention. A registered logger would then stop reporting job failures.
"""

import json
import logging
import re

_CONTROL = re.compile(
    r"[\x00-\x08\x0a-\x1f\x7f-\x9f"  # the control characters, except the tab
    r"\u2028\u2029"  # other line breaks
    r"\u202a-\u202e\u2066-\u2069"  # bidirectional controls, which reorder the text that follows
    r"\ud800-\udfff]"  # surrogates, which cannot be encoded
)


def printable(text: str) -> str:
    """Return the text as one line in which only the characters that would control a terminal are escaped."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def printable_json(value: object, indent: int | None = None) -> str:
    """Return a value as JSON in which the characters that would control a terminal are escaped, and letters are not."""
    # `json` escapes only the C0 controls, so a line break that remains is part of the indentation.
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return _CONTROL.sub(lambda match: match[0] if match[0] == "\n" else json.dumps(match[0])[1:-1], text)


def indented(text: str) -> str:
    """Indent each line of the text and escape its control characters, so that no line looks like a new log record."""
    return "\n".join(f"  {printable(line)}" for line in text.split("\n"))


class ZheroLogger(logging.Logger):
    """A logger that uses the level, handlers and filters of `logging.getLogger(name)`.

    It keeps working even if the application's logging configuration has disabled that logger.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.parent = self._registered = logging.getLogger(name)

    def isEnabledFor(self, level: int) -> bool:
        """Return whether the log level is enabled."""
        # Do not cache the result. When a level changes, `logging` clears the caches of registered loggers only, and
        # this logger is not registered.
        return self.manager.disable < level >= self._registered.getEffectiveLevel()

    def filter(self, record: logging.LogRecord) -> bool | logging.LogRecord:
        """Apply the filters that the application has added to `logging.getLogger("zhero")`."""
        return self._registered.filter(record)

    def log_task_message(self, level: int, message: object, colour: str = "") -> None:
        """Log a message that a task passed to `api.log`. If logging is not configured, write the message to stderr."""
        first, _, rest = str(message).partition("\n")
        text = f"{printable(first)}\n{indented(rest)}" if rest else printable(first)
        extra = {"colour": colour}
        # Without configuration, Python shows only warnings and errors. But a user who writes `api.log("done")` expects
        # to see that message.
        is_unconfigured = not self.hasHandlers() and self._registered.level <= level and level >= logging.INFO
        if is_unconfigured and logging.lastResort is not None and self.manager.disable < level:
            logging.lastResort.handle(self.makeRecord(self.name, level, "", 0, text, (), None, extra=extra))
        else:
            self.log(level, "%s", text, extra=extra, stacklevel=3)


COLOURS = ("black", "red", "green", "yellow", "blue", "magenta", "cyan", "white", "grey", "gray", "bold")
"""The colour names that `Node.log` accepts instead of a severity."""

LOG = ZheroLogger("zhero")
