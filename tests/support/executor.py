"""An executor whose runs a test starts and observes."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from typing import Any, Self

from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Disposition, Header, Run, RunReport
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.handlers import Handler

TIMEOUT_S = 10.0
Function = Callable[[dict[str, Any]], Any]


def task(
    name: str, call: Function, *, timeout_ms: int | None = None, retries: int = 0, backoff: Backoff | None = None
) -> Handler:
    return Handler(name, "async", call, timeout_ms, retries, backoff or Backoff(), None)


class Harness:
    """An executor that is open inside `async with`, and a record of its reports."""

    def __init__(self, *handlers: Handler, workers: int = 2, result_max_bytes: int = 1000) -> None:
        self.started: list[int] = []
        self.finished_jobs: dict[int, RunReport] = {}
        self.order: list[int] = []
        self.handlers = {handler.name: handler for handler in handlers}
        self._has_reports = asyncio.Event()
        self._run_count = 0
        self.executor = Executor(
            {"": workers},
            self.handlers,
            lambda: asyncio.get_running_loop().call_soon(self._take) and None,
            node="the node",
            rng=random.Random(1),
            logger=logging.getLogger("zhero.test"),
            result_max_bytes=result_max_bytes,
        )

    def _take(self) -> None:
        self.started += self.executor.reports.take_started()
        for finished in self.executor.reports.take_finished():
            assert finished.job not in self.finished_jobs, "reported twice"
            if finished.disposition is Disposition.DONE and finished.job not in self.started:
                self.started.append(finished.job)  # a job that succeeds without suspending has no start report
            self.finished_jobs[finished.job] = finished
            self.order.append(finished.job)
        self._has_reports.set()

    def slot_count(self) -> int:
        """Return the executor's capacity without the jobs that it prefetches."""
        ((_, capacity, ahead),) = self.executor.pools.capacities()
        return capacity - ahead

    def make_run(self, name: str, *, tries: int = 1, data: bytes | None = None, **params: Any) -> Run:
        self._run_count += 1
        data = encode(params, "params") if data is None else data
        return Run(JobId(self._run_count), Header(name), data, attempt=tries, tries=tries, epoch=7, enqueued_at_ms=5)

    def submit(self, name: str, *, tries: int = 1, data: bytes | None = None, **params: Any) -> JobId:
        run = self.make_run(name, tries=tries, data=data, **params)
        self.executor.submit([run])
        return run.job

    async def wait_finished(self, job: int) -> RunReport:
        async with asyncio.timeout(TIMEOUT_S):
            while job not in self.finished_jobs:
                self._has_reports.clear()
                await self._has_reports.wait()
        return self.finished_jobs[job]

    async def run(self, name: str, *, tries: int = 1, data: bytes | None = None, **params: Any) -> RunReport:
        return await self.wait_finished(self.submit(name, tries=tries, data=data, **params))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        others = asyncio.all_tasks()
        await self.executor.close()
        workers = {item for item in asyncio.all_tasks() if item.get_name() == "zhero-worker" or item not in others}
        assert not workers, "close left workers behind"


async def nothing(params: dict[str, Any]) -> None:
    pass
