"""Answer questions about the asyncio tasks of a job, at a moment when none of them is running."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from typing import Any

from zhero._runtime.executor.step_scope import StepScope
from zhero._system.concurrency.blocking import result_of, running_loop
from zhero._system.diagnostics.logger import LOG

from . import asyncio_internals
from .branches import JobTasks

_IS_READABLE: dict[type, bool] = {}
"""The result of the self-check, by the class of the event loop."""


class Inspector:
    """The questions of one run. Those of one iteration of the event loop share a `JobTasks`. Any thread may ask."""

    def __init__(self, scope: StepScope) -> None:
        self._scope = scope
        self._lock = threading.Lock()
        self._questions: dict[object, list[Callable[[JobTasks], None]]] = {}  # by event loop
        self._check: concurrent.futures.Future[None] | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        main = self._scope.main
        return main.get_loop() if isinstance(main, asyncio.Task) else running_loop()

    async def is_reliable(self) -> bool:
        """Return whether this version of Python and the job's event loop pass the self-check, which runs once."""
        if (loop := self.loop) is None:
            return False
        if type(loop) not in _IS_READABLE:
            if self._check is None or self._check.done():
                self._check = Context().run(asyncio.run_coroutine_threadsafe, _check(), loop)
            await (asyncio.wait([asyncio.wrap_future(self._check)]) if running_loop() else result_of(self._check))
        return _IS_READABLE.get(type(loop), False)

    async def ask[T](self, question: Callable[[JobTasks], T], unknown: T, *, is_cancelled: bool = False) -> T:
        """Call a function with the job's tasks. Return `unknown` if there is no event loop, or it cannot be read.

        Args:
            is_cancelled: Whether the caller is handling its cancellation, which AnyIO repeats at every `await`.
        """
        if (loop := self.loop) is None or not _IS_READABLE.get(type(loop), True):
            return unknown
        answer = self._submit(loop, question, unknown)
        if loop is not running_loop():
            return await result_of(answer)
        while not answer.done():
            with suppress(*[asyncio.CancelledError] * is_cancelled):
                await asyncio.sleep(0)
        return answer.result()

    def _submit[T](
        self, loop: asyncio.AbstractEventLoop, question: Callable[[JobTasks], T], unknown: T
    ) -> concurrent.futures.Future[T]:
        answer: concurrent.futures.Future[T] = concurrent.futures.Future()
        answer.set_running_or_notify_cancel()

        def reply(tasks: JobTasks) -> None:
            try:
                answer.set_result(question(tasks))
            except Exception as error:
                warn_once(f"{type(error).__name__}: {error}")
                answer.set_result(unknown)

        with self._lock:
            if loop not in self._questions:
                loop.call_soon_threadsafe(self._reply_to_all, loop)
            self._questions.setdefault(loop, []).append(reply)
        return answer

    def _reply_to_all(self, loop: Any) -> None:
        with self._lock:
            replies = self._questions.pop(loop)
        tasks = JobTasks(self._scope)
        for reply in replies:
            reply(tasks)


async def _check() -> None:
    kind = type(asyncio.get_running_loop())
    try:
        await asyncio_internals.check()
    except Exception as error:
        _IS_READABLE[kind] = False
        warn_once(f"{type(error).__name__}: {error}")
    else:
        _IS_READABLE[kind] = True


@lru_cache(maxsize=100)
def warn_once(problem: str) -> None:
    LOG.warning(
        "! zhero cannot inspect the asyncio tasks of a job (%s), so such jobs wait in memory and are not suspended. "
        "A newer release of zhero may support this version of Python, of AnyIO or of the event loop",
        problem,
    )
