"""Formatting of the engine's events as log lines, for both the node and the simulator.

A line begins with `·` for a routine event, and with `!` for an event that needs an operator's attention.
"""

import logging

from zhero._system.diagnostics.logger import indented, printable

from ..schema.events import EngineEvent, JobFinished
from .event_table import TEXTS, Description

UNTRUSTED_MAX_LENGTH = 200
"""The maximum number of characters of untrusted text in a log line."""


def sanitize_untrusted(text: str) -> str:
    """Escape and truncate text from an untrusted source, so that it is safe to log."""
    escaped = printable(text[:UNTRUSTED_MAX_LENGTH])
    is_whole = max(len(text), len(escaped)) <= UNTRUSTED_MAX_LENGTH
    return escaped if is_whole else escaped[:UNTRUSTED_MAX_LENGTH] + "..."


def format_event(event: EngineEvent) -> tuple[int, str] | None:
    """Return the `logging` level and the log text for an event, or None if the event is not logged.

    The text is one line in which control characters are escaped. For a failed job, an indented traceback may follow.
    """
    description = Description(event)
    level = description.entry.level
    is_routine = level < logging.WARNING
    if is_routine and not getattr(event, "announce", True):  # Such a task logs only failures and retries.
        return None
    text = ("· " if is_routine else "! ") + printable(TEXTS[description.entry].format_map(description))
    if not is_routine and isinstance(event, JobFinished) and event.failure is not None and event.failure.traceback:
        # Indent the traceback, so that none of its lines can be mistaken for a separate log line.
        text += "\n" + indented(event.failure.traceback.rstrip())
    return level, text
