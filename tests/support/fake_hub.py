"""A fake node that accepts every job, records every call, and returns configured replies."""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from zhero.core.schema.ids import JobId
from zhero.core.schema.requests import Accepted, Answer, AwaitResult, Call, Enqueue
from zhero.tasks.job import Channel


class FakeHub(Channel):
    """A fake `Channel`. `answers` maps a call type to its reply, where None means that no reply ever arrives."""

    def __init__(self) -> None:
        super().__init__()
        self.payload_max_bytes = 1000
        self.now_ms = 1_000_000.0
        self.calls: list[Call] = []
        self.answers: dict[type, Answer | None] = {}
        self.pending: list[concurrent.futures.Future[Answer]] = []
        self.logged: list[tuple[str, str]] = []
        self.waiting_count = 0
        self.ids = map(JobId, itertools.count(1))

    @property
    def enqueued(self) -> list[Enqueue]:
        return [call for call in self.calls if isinstance(call, Enqueue)]

    def log(self, message: str, severity: str = "info") -> None:
        self.logged.append((message, severity))

    async def ask(self, call: Call) -> Answer:
        self.calls.append(call)
        answer = self._answer(call)
        if answer is None:
            await asyncio.Event().wait()
            raise AssertionError("unreachable: the event is never set")
        return answer

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        self.calls.append(call)
        future: concurrent.futures.Future[Answer] = concurrent.futures.Future()
        answer = self._answer(call)
        if answer is None:
            self.pending.append(future)
        else:
            future.set_result(answer)
        return future

    def _answer(self, call: Call) -> Answer | None:
        if type(call) in self.answers:
            return self.answers[type(call)]
        if isinstance(call, Enqueue):
            return Accepted([job for job, _ in call.jobs])
        assert isinstance(call, AwaitResult), call
        return None

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        with self.waiting_sync():
            yield

    @contextmanager
    def waiting_sync(self) -> Iterator[None]:
        self.waiting_count += 1
        try:
            yield
        finally:
            self.waiting_count -= 1

    def wall_ms(self) -> float:
        return self.now_ms
