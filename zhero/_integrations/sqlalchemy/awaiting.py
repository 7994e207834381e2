"""Await from the synchronous code that SQLAlchemy runs for an async session, such as a listener."""

from collections.abc import Callable
from typing import Any

from sqlalchemy import util
from sqlalchemy.exc import MissingGreenlet

await_: Callable[[Any], Any] = getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1


def can_await() -> bool:
    """Return whether the caller runs in SQLAlchemy's greenlet, which awaits for it."""
    coroutine = _do_nothing()
    try:
        await_(coroutine)
    except MissingGreenlet, ImportError, ValueError:  # The last two mean that greenlet is not installed.
        coroutine.close()
        return False
    return True


async def _do_nothing() -> None:
    """Return without giving control to the event loop."""
