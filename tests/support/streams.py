"""A reader of a stream that obeys `reset`, as a page in a browser does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import zhero
from tests.support.waiting import PATIENCE_S, until


class Page:
    """Reads a stream in the background.

    Attributes:
        values: The values since the last reset.
        withdrawn: The values that each reset has removed.
    """

    def __init__(self, stream: AsyncIterator[zhero.Part]) -> None:
        self.values: list[Any] = []
        self.withdrawn: list[list[Any]] = []
        self.cursor = ""
        self._task = asyncio.create_task(self._read(stream))

    async def _read(self, stream: AsyncIterator[zhero.Part]) -> None:
        async for part in stream:
            self.cursor = part.cursor
            if part.reset:
                self.withdrawn.append(self.values)
                self.values = []
            else:
                self.values.append(part.value)

    @property
    def reset_count(self) -> int:
        return len(self.withdrawn)

    async def shows(self, *values: object) -> None:
        """Wait until the page has exactly these values."""
        await until(lambda: self.values == [*values] or self._task.done(), f"the page does not show {values}")
        assert self.values == [*values], self._task

    async def end(self) -> list[Any]:
        """Wait for the end of the stream. Return the values, or raise the stream's error."""
        await asyncio.wait_for(self._task, PATIENCE_S)
        return self.values

    async def leave(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


async def values_of(stream: AsyncIterator[zhero.Part]) -> list[Any]:
    return await Page(stream).end()
