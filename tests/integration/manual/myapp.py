"""Stand-ins for the reader's own code, which the examples in the manual import, and helpers for their drivers."""

import time
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

mailer = MagicMock()
cache = MagicMock()
database = MagicMock()

mail = AsyncMock()
images = AsyncMock()
payments = AsyncMock()
crm = AsyncMock()
search = AsyncMock()
storage = AsyncMock()


class OrderDeleted(Exception):
    pass


def convert(source: Path, target: Path) -> None:
    """Convert a video. This is a real function, because a child process does not share mocks with its driver."""
    target.write_text("converted")
    if source.stem == "endless":
        source.with_suffix(".started").touch()
        time.sleep(600)


def wait_until(condition) -> None:
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
