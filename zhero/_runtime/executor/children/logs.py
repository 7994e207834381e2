"""Forward the log records of a child process to the node's logging handlers.

Importing the program often gives the child the same handlers as the node. To log each line once, the node skips its
handlers on every logger on which the child has handled the record itself.

Only one process can rotate a file. A child therefore formats the lines for such a file, and the node writes them.
"""

import contextlib
import logging
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgpack import unpackb

from zhero._model.codec.records import pack_row
from zhero._system.diagnostics.logger import LOG

from .link import Link
from .protocol import Message

_FORMATTER = logging.Formatter()
_FORWARDED = "_zhero_forwarded"
_LOCAL_FIELDS = ("args", "exc_info", _FORWARDED)


class LogLevels(NamedTuple):
    """The part of the node's logging configuration that decides which records a child process creates.

    Attributes:
        levels: The level of each logger that has one, by name.
        disabled: The argument of `logging.disable`.
        has_root_handler: Whether the application has given the root logger a handler.
        rotating_files: The paths of the files that the node's handlers rotate.
    """

    levels: dict[str, int]
    disabled: int
    has_root_handler: bool
    rotating_files: list[str]


class _Placeholder(logging.NullHandler):
    """A handler that keeps functions such as `logging.info` from configuring the root logger implicitly."""


def current_levels() -> LogLevels:
    """Describe the logging configuration of this process."""
    root = logging.root
    loggers = [root, *[item for item in list(root.manager.loggerDict.values()) if isinstance(item, logging.Logger)]]
    levels = {logger.name: logger.level for logger in loggers if logger.level or logger is root}
    return LogLevels(levels, root.manager.disable, bool(root.handlers), [*_rotating_handlers()])


def adopt_levels(node_levels: LogLevels) -> None:
    """In a child process, copy the node's levels to the loggers that importing the program has not configured."""
    for name, level in node_levels.levels.items():
        logger = logging.getLogger(name)
        if logger.level == (logging.WARNING if logger is logging.root else logging.NOTSET):
            logger.setLevel(level)
    logging.disable(max(node_levels.disabled, logging.root.manager.disable))
    if node_levels.has_root_handler and not logging.root.handlers:
        logging.root.addHandler(_Placeholder())


def forward_records(link: Link) -> None:
    """In a child process, send every log record to the node."""
    # A handler on the root logger would miss loggers that do not propagate, and would disable `logging.basicConfig`.
    call_handlers = logging.Logger.callHandlers
    unseen_probes = [logging.makeLogRecord({"levelno": logging.NOTSET})]

    def call_handlers_and_forward(self: logging.Logger, record: logging.LogRecord) -> None:
        if record in unseen_probes:
            unseen_probes.clear()
            return
        handled = [logger.name for logger in _chain(self, {}) if _has_output(logger)]
        if link.is_inherited:
            logging.root.handlers = [item for item in logging.root.handlers if not isinstance(item, _Placeholder)]
            call_handlers(self, record)
            return
        vars(record)[_FORWARDED] = True
        call_handlers(self, record)
        link.send_log(_pack_record(record, handled, _assigned_parents(self)))

    if logging.lastResort is not None:  # if a record has no handler in either process, the node writes it to stderr
        logging.lastResort.addFilter(lambda record: _FORWARDED not in vars(record))
    logging.Logger.callHandlers = call_handlers_and_forward  # type: ignore[method-assign]
    # `callHandlers` is not documented, so check that logging still calls it.
    logging.Logger("probe").handle(unseen_probes[0])  # It must not have the application's handlers.
    if unseen_probes:
        _warn_in_node(link, "log records of child processes do not reach the node's handlers")


def share_rotating_files(node_levels: LogLevels, link: Link | None) -> None:
    """In a child process or the fork server, which has no `link`, leave the rotation of its files to the node."""
    if not node_levels.rotating_files:
        return
    # imported late: most programs do not need it
    from logging.handlers import BaseRotatingHandler, RotatingFileHandler, TimedRotatingFileHandler

    emit = getattr(BaseRotatingHandler.emit, "__wrapped__", BaseRotatingHandler.emit)

    def emit_in_node(self: BaseRotatingHandler, record: logging.LogRecord) -> None:
        try:
            if self.baseFilename not in node_levels.rotating_files:
                emit(self, record)
            elif link is not None and not link.is_inherited:
                link.send(Message(["line", self.baseFilename], self.format(record).encode(errors="backslashreplace")))
            else:  # the stream of this handler may belong to a file that the node has rotated since
                with open(self.baseFilename, "a", encoding=self.encoding, errors=self.errors) as file:
                    file.write(self.format(record) + self.terminator)
        except Exception:
            self.handleError(record)

    vars(emit_in_node)["__wrapped__"] = emit
    BaseRotatingHandler.emit = emit_in_node  # type: ignore[method-assign, assignment]
    methods: list[Any] = [RotatingFileHandler.emit, TimedRotatingFileHandler.emit]
    if link is not None and any(method is not emit_in_node for method in methods):
        _warn_in_node(link, "child processes may rotate the node's log files, which can lose lines")


def _warn_in_node(link: Link, effect: str) -> None:
    """Report that a patch of the logging module has no effect, without relying on that patch."""
    message = f"! {effect}, because this version of Python or a library has changed the logging module: upgrade zhero"
    record = logging.LogRecord(LOG.name, logging.WARNING, __file__, 0, message, None, None)
    link.send_log(_pack_record(record, [], {}))


def write_line(path: str, line: bytes) -> None:
    """In the node, write a line that a child process has formatted to a rotating file."""
    if (handler := _rotating_handlers().get(path)) is None:  # the node has changed its configuration since
        with contextlib.suppress(OSError), open(path, "ab") as file:
            file.write(line + b"\n")
        return
    handler.acquire()
    formatter, handler.formatter = handler.formatter, _FORMATTER
    try:
        handler.emit(logging.makeLogRecord({"msg": line.decode()}))
    finally:
        handler.formatter = formatter
        handler.release()


def flush_handlers() -> None:
    """Write the records that the handlers of this process have buffered."""
    for handler in reversed(_all_handlers()):  # a buffer is created after its target
        if getattr(handler, "flushOnClose", True):
            with contextlib.suppress(Exception):
                handler.flush()


def flush_streams() -> None:
    """Write the buffered output of `print`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # closed, or None
            stream.flush()


def _all_handlers() -> list[logging.Handler]:
    """Return all handlers, including those that belong to a buffer or a queue listener and not to a logger."""
    return [handler for reference in [*vars(logging)["_handlerList"]] if (handler := reference()) is not None]


def _rotating_handlers() -> dict[str, logging.Handler]:
    kind: Any = getattr(sys.modules.get("logging.handlers"), "BaseRotatingHandler", ())
    return {vars(item).get("baseFilename", ""): item for item in _all_handlers() if isinstance(item, kind)}


def _assigned_parents(first: logging.Logger) -> dict[str, str]:
    """Return the parents in a logger's chain that do not follow from the names, as after Celery's `get_task_logger`."""
    return {
        logger.name: parent.name
        for logger in _chain(first, {})
        if (parent := logger.parent)
        and parent is not logging.root
        and not f"{logger.name}.".startswith(f"{parent.name}.")
    }


def _pack_record(record: logging.LogRecord, handled: list[str], parents: dict[str, str]) -> bytes:
    fields = {str(name): _plain(value) for name, value in vars(record).items() if name not in _LOCAL_FIELDS}
    try:
        fields["msg"] = record.getMessage()
    except Exception as error:  # a mistake in a log call must not fail the job
        fields["msg"] = f"{fields['msg']} (the arguments of this message cannot be formatted: {type(error).__name__})"
    if record.exc_info and not record.exc_text:
        fields["exc_text"] = _FORMATTER.formatException(record.exc_info)
    return pack_row([fields, handled, parents])


def _plain(value: object) -> object:
    if value is None or type(value) in (str, bool, float) or (type(value) is int and abs(value) < 2**63):
        return value
    try:
        return str(value)
    except Exception:
        return f"unprintable {type(value).__name__}"


def handle_record(data: bytes) -> None:
    """In the node, pass a record from a child process to the handlers."""
    fields: dict[str, Any]
    fields, handled, parents = unpackb(data)
    record = logging.makeLogRecord(fields)
    origin = logging.getLogger(record.name)
    if not origin.filter(record):
        return
    has_handler = bool(handled)
    for logger in _chain(origin, {logging.getLogger(name): logging.getLogger(parents[name]) for name in parents}):
        for handler in logger.handlers:
            has_handler = True
            if record.levelno >= handler.level and logger.name not in handled:
                handler.handle(record)
    if not has_handler and logging.lastResort is not None and record.levelno >= logging.lastResort.level:
        logging.lastResort.handle(record)


def _chain(first: logging.Logger, parents: dict[logging.Logger, logging.Logger]) -> Iterator[logging.Logger]:
    """Yield a logger and the ancestors to which it propagates records. `parents` overrides those of this process."""
    logger: logging.Logger | None = first
    while logger is not None:
        yield logger
        # Each override applies once, so that the hierarchies of two processes cannot form a cycle.
        logger = parents.pop(logger, logger.parent) if logger.propagate else None


def _has_output(logger: logging.Logger) -> bool:
    return not all(isinstance(handler, logging.NullHandler) for handler in logger.handlers)
