"""An executor for tasks that run in threads, whose runs a test starts and observes."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Any, Self

from tests.support.waiting import until
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Header, Run, RunReport
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.handlers import Handler

TIMEOUT_S = 10.0
Function = Callable[[dict[str, Any]], Any]


def task(call: Function, *, timeout_ms: int | None = None, retries: int = 0) -> Handler:
    return Handler(call.__name__, "thread", call, timeout_ms, retries, Backoff(), None)


class Harness:
    """An executor that is open inside `async with`, and a record of its reports."""

    def __init__(self, *handlers: Handler, workers: int = 2) -> None:
        self.started: list[int] = []
        self.finished_jobs: dict[int, RunReport] = {}
        self._run_count = 0
        self.executor = Executor(
            {"": workers},
            {handler.name: handler for handler in handlers},
            lambda: asyncio.get_running_loop().call_soon(self._take) and None,
            node="the node",
            rng=random.Random(1),
            logger=logging.getLogger("zhero.test"),
        )
        self.executor.threads.clearance.must_wait = lambda: False

    def _take(self) -> None:
        self.started += self.executor.reports.take_started()
        for finished in self.executor.reports.take_finished():
            assert finished.job not in self.finished_jobs, "reported twice"
            self.finished_jobs[finished.job] = finished

    def make_run(self, call: Function, **params: Any) -> Run:
        self._run_count += 1
        return Run(JobId(self._run_count), Header(call.__name__), encode(params, "params"), 1, 1, 0, 0)

    def submit(self, call: Function, **params: Any) -> JobId:
        run = self.make_run(call, **params)
        self.executor.submit([run])
        return run.job

    async def wait_finished(self, job: JobId) -> RunReport:
        await until(lambda: job in self.finished_jobs)
        return self.finished_jobs[job]

    async def run(self, call: Function, **params: Any) -> RunReport:
        return await self.wait_finished(self.submit(call, **params))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.executor.close()
