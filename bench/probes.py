"""Callers that keep enqueueing single jobs while a benchmark does something else, and record their longest wait."""

import asyncio
import time
import uuid

import zhero

PAUSE_S = 0.01
KINDS = ("enqueue", "enqueue at the owner")
"""A plain job goes to the node's own shard. A job with a custom id must reach the owner."""


@zhero.task
async def probe() -> None:
    """Do nothing."""


class EnqueueProbes:
    """One caller for each of `KINDS`. They run from the creation of this object until `stop`."""

    def __init__(self, node: zhero.Node) -> None:
        self._node = node
        self._is_stopping = False
        self.begin()
        self._callers = [asyncio.create_task(self._call(kind)) for kind in KINDS]

    def begin(self) -> None:
        """Reset the longest waits."""
        self._longest_s: dict[str, float] = dict.fromkeys(KINDS, 0.0)
        self._started_at = dict[str, float]()

    def longest_ms(self) -> dict[str, float]:
        """Return the longest call of each kind since `begin`, including the calls that have not returned."""
        now = time.perf_counter()
        return {kind: 1e3 * max(self._longest_s[kind], now - self._started_at.get(kind, now)) for kind in KINDS}

    async def stop(self) -> None:
        """Wait for the current calls. Raise the error of a call that has failed."""
        self._is_stopping = True
        await asyncio.gather(*self._callers)

    async def _call(self, kind: str) -> None:
        while not self._is_stopping:
            self._started_at[kind] = time.perf_counter()
            await self._node.enqueue(probe, id=None if kind == KINDS[0] else uuid.uuid4().hex)
            now = time.perf_counter()
            self._longest_s[kind] = max(self._longest_s[kind], now - self._started_at.pop(kind, now))
            await asyncio.sleep(PAUSE_S)
