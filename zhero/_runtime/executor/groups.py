"""Exception groups that a task raises, for example from an `asyncio.TaskGroup`."""

from collections.abc import Iterator
from typing import cast

from zhero._system.errors import Discard, Signal, Snooze, TooMany
from zhero._system.units import parse_duration

from .step_scope import Continuing

_PRECEDENCE: tuple[type[Signal], ...] = (Signal, Snooze, TooMany, Discard)
"""The kinds of signals, from the weakest to the strongest."""


def walk(error: BaseException) -> Iterator[BaseException]:
    """Yield `error` and, if it is a group, all exceptions and groups inside it."""
    pending = [error]
    while pending:
        item = pending.pop()
        if isinstance(item, BaseExceptionGroup):
            group = cast("BaseExceptionGroup[BaseException]", item)
            pending += reversed(group.exceptions)
        yield item


def matches(error: BaseException, classes: tuple[type[BaseException], ...]) -> bool:
    """Return whether `error`, or any exception inside it, is an instance of one of `classes`."""
    return any(isinstance(item, classes) for item in walk(error))


def find_signal(error: BaseException) -> Signal | None:
    """Return the signal that decides what happens to a job that raised `error`, or None if there is no signal.

    If a group has several signals, the strongest kind wins, and then the longest delay. `Continue` counts only if the
    group has nothing else.
    """
    signals = [item for item in walk(error) if isinstance(item, Signal)]
    # After a fresh start, the branch that has raised anything else would never run again.
    if not all(isinstance(item, Continuing | BaseExceptionGroup) for item in walk(error)):
        signals = [item for item in signals if not isinstance(item, Continuing)]
    return max(signals, key=_strength, default=None)


def has_only_signals(error: BaseException) -> bool:
    """Return whether `error` is a signal, or a group that contains nothing but signals."""
    return all(isinstance(item, Signal | BaseExceptionGroup) for item in walk(error))


def _strength(signal: Signal) -> tuple[int, float]:
    rank = max(position for position, kind in enumerate(_PRECEDENCE) if isinstance(signal, kind))
    return rank, parse_duration(getattr(signal, "run_in", None)) or 0
