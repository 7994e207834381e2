"""Waiting for the next change of an unfinished job, which its primary announces."""

import asyncio
import time
from typing import Any

from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import AwaitResult
from zhero._model.schema.values import JobInfo
from zhero._runtime.channel import Channel
from zhero._system.errors import NotReached

PAUSE_MAX_S = 0.25
"""The longest time between two lookups of a job whose changes no primary announces, as during a failover or upgrade."""


class Changes:
    """Paces the lookups of a caller that follows one job.

    Args:
        ended: A future that is done when the job has finished. It ends each wait.
        interval_s: The shortest time between two lookups.
    """

    def __init__(self, channel: Channel, job: JobId, ended: asyncio.Future[Any], interval_s: float) -> None:
        self._channel = channel
        self._job = job
        self._ended = ended
        self._interval_s = self._pause_s = interval_s
        self._mark = 0

    async def wait(self, seen: JobInfo | None) -> None:
        """Wait until the job differs from `seen`. Without it, only pause, for twice as long each time."""
        mark = 0 if seen is None else seen.mark
        # A wait that has shown no change has ended for another reason, such as a refusal, which may be repeated.
        self._pause_s = min(2 * self._pause_s, PAUSE_MAX_S) if mark == self._mark else self._interval_s
        self._mark, next_at = mark, time.monotonic() + self._pause_s
        if mark and not self._ended.done():
            changed = asyncio.ensure_future(self._channel.ask(AwaitResult(self._job, seen=mark)))
            try:
                await asyncio.wait([changed, self._ended], return_when=asyncio.FIRST_COMPLETED)
            finally:
                changed.cancel()
                (answer,) = await asyncio.gather(changed, return_exceptions=True)
            if isinstance(answer, Exception) and not isinstance(answer, NotReached):
                raise answer
        if (rest_s := next_at - time.monotonic()) > 0:
            await asyncio.wait([self._ended], timeout=rest_s)
