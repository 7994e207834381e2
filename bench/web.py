"""Measure what enqueueing adds to a web request, and check that a reload under load loses no job.

FastAPI under `uvicorn --workers 3` receives 200 requests per second. Each uses a new connection and is sent on
schedule, however long the others take. Every second request enqueues a job; the others are the baseline. As in any
application, a job is stored on two workers and in the journal before the response is sent. The run is divided into
rounds, and the server is reloaded (SIGHUP) halfway through.

The benchmark fails if an accepted job never runs. When the server stops a worker, it may reset connections whose
request it has not read. The report gives the number of unanswered requests and the reasons.

    python -m bench.web [--quick] [--json] [--jobs requests-per-second] [--repeats n] [--seconds s]
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from .measure import BenchmarkError, Measure, Plan, Report, column, make_parser, percentile, plan_from_args, run
from .processes import within

PLAN = Plan(jobs=200, repeats=12, seconds=60)
QUICK = Plan(jobs=100, repeats=2, seconds=6)
"""Here `jobs` is the number of requests per second."""
WORKERS = 3
START_S = 60.0
REQUEST_S = 30.0
POLL_S = 0.1
ROOT = Path(__file__).parents[1]


class WebServer:
    """The uvicorn server under test, with a minimal HTTP client."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.marks = folder / "marks"
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port: int = free.getsockname()[1]

    async def __aenter__(self) -> WebServer:
        self.marks.touch()
        (self._folder / "zhero.toml").touch()
        (self._folder / "run").mkdir(mode=0o700)
        variables = {
            "PYTHONPATH": str(ROOT),
            "BENCH_MARKS": str(self.marks),
            "ZHERO_RUNTIME_DIR": str(self._folder / "run"),
        }
        server = ("uvicorn", "--workers", str(WORKERS), "--port", str(self._port), "--log-level", "warning")
        # A new worker starts slowly on a busy machine.
        healthcheck = (
            "--timeout-worker-healthcheck",
            str(round(START_S)),
        )
        with (self._folder / "log").open("w") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", *server, *healthcheck, "bench.web_app:app"),
                cwd=self._folder,
                env={**os.environ, **variables},
                stdout=log,
                stderr=log,
            )
        try:
            await within(self._wait_for_cluster(), "the workers did not form a cluster", START_S)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._process.returncode is None:
            self._process.terminate()
        await within(self._process.wait(), "the server did not exit", START_S)

    def reload(self) -> None:
        """Begin to replace all workers."""
        self._process.send_signal(signal.SIGHUP)

    async def ask(self, path: str) -> dict[str, int]:
        """Send a GET request and return the JSON response.

        Raises:
            OSError, ValueError, asyncio.IncompleteReadError: The request failed.
        """
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            writer.write(f"GET /{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
            head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        finally:
            writer.close()
        if b" 200 " not in head.partition(b"\r\n")[0]:
            raise ValueError(f"unexpected response {head[:80]!r}")
        answer: dict[str, int] = json.loads(body)
        return answer

    async def member_counts(self) -> dict[int, int]:
        """Return the number of live members that each responding worker sees, by process id."""
        replies = [await self.ask("members") for _ in range(4 * WORKERS)]
        return {item["pid"]: item["number"] for item in replies}

    async def workers(self) -> set[int]:
        """Return the process ids of the responding workers if each sees a full cluster, or else an empty set."""
        try:
            member_counts = await self.member_counts()
        except (OSError, ValueError):
            return set()
        return set(member_counts) if set(member_counts.values()) == {WORKERS} else set()

    @property
    def log_tail(self) -> str:
        """The end of the server's log."""
        return (self._folder / "log").read_text(errors="replace")[-2000:]

    async def _wait_for_cluster(self) -> None:
        while not await self.workers():
            if self._process.returncode is not None:
                raise BenchmarkError(f"the server exited: {self.log_tail}")
            await asyncio.sleep(POLL_S)


class Load:
    """A load generator that sends requests at a fixed rate without waiting for responses."""

    def __init__(self, web_server: WebServer, per_second: int) -> None:
        self._site = web_server
        self._pause_s = 1 / per_second
        self._request_count = 0
        self.accepted: set[int] = set()
        self.failed: list[str] = []
        self._latencies_ms: dict[str, list[float]] = {"enqueue": [], "plain": []}

    async def run_for(self, seconds: float) -> list[float]:
        """Send requests for `seconds`. Return the median milliseconds with an enqueue and without one."""
        self._latencies_ms = {"enqueue": [], "plain": []}
        next_s = time.perf_counter()
        until_s = next_s + seconds
        async with asyncio.TaskGroup() as users:
            while next_s < until_s:
                await asyncio.sleep(max(0.0, next_s - time.perf_counter()))
                users.create_task(self._request(("enqueue", "plain")[self._request_count % 2], self._request_count))
                self._request_count += 1
                next_s += self._pause_s
        if not all(self._latencies_ms.values()):
            raise BenchmarkError(f"no request was answered: {self.failed[-1:]}")
        return [percentile(elapsed, 0.5) for elapsed in self._latencies_ms.values()]

    async def _request(self, route: str, number: int) -> None:
        started_at = time.perf_counter()
        try:
            async with asyncio.timeout(REQUEST_S):
                await self._site.ask(f"{route}/{number}")
        except (OSError, ValueError) as error:
            self.failed.append(f"{type(error).__name__}: {error}")
            return
        self._latencies_ms[route].append((time.perf_counter() - started_at) * 1e3)
        if route == "enqueue":
            self.accepted.add(number)

    @property
    def request_count(self) -> int:
        """The number of requests sent so far."""
        return self._request_count


async def measure_all(plan: Plan, folder: Path, report: Report) -> None:
    """Run all rounds and reload the server halfway through."""
    measure: Measure = column("request, p50", "without a job", "ms")
    report.measures.append(measure)
    async with WebServer(folder) as web_server:
        load = Load(web_server, plan.jobs)
        await load.run_for(plan.seconds / plan.repeats)  # Warm-up round.
        before = await web_server.workers()
        for number in range(plan.repeats):
            if number == plan.repeats // 2:
                web_server.reload()
            enqueues, others = await load.run_for(plan.seconds / plan.repeats)
            measure.subject.append(enqueues)
            measure.baseline.append(others)
        try:
            await within(_until_replaced(web_server, before), "the workers were not replaced", START_S)
        except BenchmarkError as error:
            raise BenchmarkError(
                f"{error}: before {before}, now {await web_server.member_counts()}\n{web_server.log_tail}"
            ) from None
        await within(_until_run(web_server, load), "accepted jobs have not run", START_S)
    report.question += f"; {len(load.failed)} of {load.request_count:,} requests got no answer"
    for reason in sorted(set(load.failed)):
        report.question += f", {load.failed.count(reason)} for {reason}"
    report.count("accepted jobs", len(load.accepted), len(load.accepted & set(_marks(web_server))))


async def _until_replaced(web_server: WebServer, before: set[int]) -> None:
    while not (now := await web_server.workers()) or now & before:
        await asyncio.sleep(POLL_S)


async def _until_run(web_server: WebServer, load: Load) -> None:
    while not load.accepted <= set(_marks(web_server)):
        await asyncio.sleep(POLL_S)


def _marks(web_server: WebServer) -> list[int]:
    return [int(line) for line in web_server.marks.read_text().split()]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("web: requests with and without an enqueue, across a reload", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure_all(plan, Path(folder), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
