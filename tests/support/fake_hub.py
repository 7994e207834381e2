"""A fake node that accepts every job, records every call, and returns configured replies."""

from __future__ import annotations

import asyncio
import concurrent.futures
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from zhero._api.tasks.enqueue import prepare, submit, submit_soon
from zhero._api.tasks.template import HubBase, JobTemplate, definition_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, Answer, AwaitResult, Call, Enqueue
from zhero._runtime.channel import Channel

PAYLOAD_MAX_BYTES = 1000


class FakeHub(Channel, HubBase):
    """A hub that is its own channel. `answers` maps a call type to its reply; with None, no reply ever arrives."""

    def __init__(self) -> None:
        super().__init__()
        self._payload_max_bytes = PAYLOAD_MAX_BYTES
        self.known_tasks = {}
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

    @property
    def _channel(self):
        return self

    def _find_task(self, name):
        return self.known_tasks.get(name)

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


class FunctionChannel(Channel):
    """A channel that answers each call with a function."""

    def __init__(self, answer_to):
        super().__init__()
        self._answer_to = answer_to

    def ask_soon(self, call):
        future = concurrent.futures.Future()
        future.set_result(self._answer_to(call))
        return future


async def enqueue_all(hub, name, batch, **options):
    """Enqueue jobs as a process does that has only the name of their task."""
    return await submit(hub, prepare(hub, JobTemplate(name).with_options(options), batch))


def enqueue_soon(hub, name, params):
    return submit_soon(hub, prepare(hub, JobTemplate(name), [params]))


def handler_of(task, node=None):
    return definition_of(task).handler(task, node)
