"""Measure the minimum cost of moving and running a job, without zhero.

`bench.throughput` uses these costs as its baseline. Rows:

- `one process`: encode the arguments, store them under an id, dequeue them in order, decode them and await the
  function. Baseline: the function alone.
- `two processes`: a producer sends `BATCH` encoded jobs per frame over a DEALER socket. A worker stores and
  acknowledges them, runs them, and reports the finished jobs in one frame. At most `WINDOW` batches are in flight.
  Baseline: `one process`.
- `bytes alone`: the same frames in both directions, with no encoding, storing or running. Baseline: `two processes`.

This code gives no guarantees: it has no replication, retries, membership, fairness or reporting.

    python -m bench.baseline [--quick] [--json] [--jobs n] [--repeats n] [--seconds s]
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

import zmq
from msgpack import packb, unpackb

from . import jobs
from .jobs import TO, Marks
from .measure import Plan, Report, column, make_parser, plan_from_args, run, run_rounds
from .processes import Child, cpu_s, start, within

PLAN = Plan(jobs=50_000, repeats=9, seconds=15)
QUICK = Plan(jobs=10_000, repeats=3, seconds=3)
BATCH = 1_000
"""Number of jobs in one frame."""
WINDOW = 8
"""Maximum number of frames in flight."""
POLL_MS = 1
"""Time that the producer waits for a reply before it yields to its event loop."""


async def one_process(count: int) -> None:
    """Encode, store, dequeue, decode and run `count` jobs on the current event loop."""
    stored: dict[int, bytes] = {}
    queue: deque[int] = deque()
    for number in range(count):
        stored[number] = packb({"to": TO, "number": number})
        queue.append(number)
    while queue:
        await jobs.no_op(**unpackb(stored.pop(queue.popleft())))


class BareProducer:
    """The producer of the two-process baseline. It runs on the caller's event loop and blocks it only briefly."""

    def __init__(self) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._inbox = self._context.socket(zmq.ROUTER)
        self._out = self._context.socket(zmq.DEALER)
        self._out.setsockopt(zmq.LINGER, 0)
        self._child: Child | None = None
        self._id = 0

    async def open(self) -> None:
        """Start the worker."""
        port = self._inbox.bind_to_random_port("tcp://127.0.0.1")
        self._child = await start("bench.baseline", "--child", "worker", "--answer", f"tcp://127.0.0.1:{port}")
        reply = await within(self._child.receive(), "the bare worker did not start")
        self._out.connect(reply["endpoint"])

    async def close(self) -> None:
        """Stop the worker and close the sockets."""
        if self._child is not None:
            await self._child.end()
        self._context.destroy(0)

    async def cpu_s(self) -> float:
        """Return the CPU time that the worker has used so far."""
        assert self._child is not None
        reply = await self._child.ask("cpu")
        return float(reply["cpu_s"])

    async def marks(self) -> list[int]:
        """Return the numbers of the jobs that the worker has run since the last call."""
        assert self._child is not None
        return list((await self._child.ask("marks"))["marks"])

    async def move(self, count: int, *, run: bool = True) -> None:
        """Send `count` jobs to the worker and wait for them. If `run` is false, only transfer their bytes."""
        stored: dict[bytes, bytes] = {}
        sent = done = in_flight = 0
        poller = zmq.Poller()
        poller.register(self._inbox, zmq.POLLIN)
        ready = None if run else packb([0, [(bytes(16), packb({"to": TO, "number": 1_000_000}))] * BATCH])
        while done < count:
            while in_flight < WINDOW and sent < count:
                size = min(BATCH, count - sent)
                data = self._batch(stored, sent, size) if ready is None else ready
                await self._send(data)
                sent += size
                in_flight += 1
            if not poller.poll(POLL_MS):
                await asyncio.sleep(0)
                continue
            self._inbox.recv()
            kind, job_ids = unpackb(self._inbox.recv())
            if kind == 0:
                continue  # An acknowledgement. A real queue could now return from `enqueue`.
            in_flight -= 1
            done += len(job_ids) if ready is None else BATCH
            for job in job_ids:
                stored.pop(job, None)
            await asyncio.sleep(0)

    def _batch(self, stored: dict[bytes, bytes], first: int, size: int) -> bytes:
        batch: list[tuple[bytes, bytes]] = []
        for number in range(first, first + size):
            self._id += 1
            job = self._id.to_bytes(16)
            stored[job] = packb({"to": TO, "number": number})
            batch.append((job, stored[job]))
        data: bytes = packb([1, batch])
        return data

    async def _send(self, data: bytes) -> None:
        while True:
            try:
                self._out.send(data, zmq.NOBLOCK)
                return
            except zmq.Again:
                await asyncio.sleep(0.001)


async def run_worker(reply_endpoint: str) -> None:
    """Run the worker of the two-process baseline. It has its own process, so it may block its event loop."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    inbox, out = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
    out.setsockopt(zmq.LINGER, 0)
    port = inbox.bind_to_random_port("tcp://127.0.0.1")
    out.connect(reply_endpoint)
    Child.send_reply({"endpoint": f"tcp://127.0.0.1:{port}"})
    poller = zmq.Poller()
    poller.register(inbox, zmq.POLLIN)
    poller.register(sys.stdin, zmq.POLLIN)
    while True:
        ready = dict(poller.poll())
        if sys.stdin.fileno() in ready:
            command = sys.stdin.readline()
            if not command:
                break
            if command.startswith("marks"):
                Child.send_reply({"marks": jobs.marks})
                jobs.marks.clear()
            else:
                Child.send_reply({"cpu_s": cpu_s()})
        if inbox in ready:
            inbox.recv()
            kind, batch = unpackb(inbox.recv())
            out.send(packb([0, len(batch)]))
            if kind == 0:
                out.send(packb([1, [b""]]))
                continue
            stored = dict(batch)
            for params in stored.values():
                await jobs.no_op(**unpackb(params))
            out.send(packb([1, list(stored)]))
    context.destroy(0)


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, report: Report) -> None:
    count = plan.jobs
    alone = column("one process", "function alone", "us/job")
    both = column("two processes", "one process", "us/job")
    moved = column("bytes alone", "two processes", "us/job")
    report.measures += [alone, both, moved]
    bare = BareProducer()
    try:
        await bare.open()
        await run_rounds(
            plan, [alone], partial(_time_one_process, count, report), partial(_time_function, count, report)
        )
        await run_rounds(
            plan, [both], partial(_time_two_processes, bare, count, report), partial(_time_one_process, count, report)
        )
        await run_rounds(
            plan, [moved], partial(_time_bytes_only, bare, count), partial(_time_two_processes, bare, count, report)
        )
    finally:
        await bare.close()


async def _time_function(count: int, report: Report) -> list[float]:
    started_at = time.perf_counter()
    for number in range(count):
        await jobs.no_op(to=TO, number=number)
    elapsed = time.perf_counter() - started_at
    Marks(report, "function alone").verify(count)
    return [1e6 * elapsed / count]


async def _time_one_process(count: int, report: Report) -> list[float]:
    started_at = time.perf_counter()
    await one_process(count)
    elapsed = time.perf_counter() - started_at
    Marks(report, "one process").verify(count)
    return [1e6 * elapsed / count]


async def _time_two_processes(bare: BareProducer, count: int, report: Report) -> list[float]:
    started_at = time.perf_counter()
    await bare.move(count)
    elapsed = time.perf_counter() - started_at
    report.count("two processes", count, len(set(await bare.marks()) & set(range(count))))
    return [1e6 * elapsed / count]


async def _time_bytes_only(bare: BareProducer, count: int) -> list[float]:
    started_at = time.perf_counter()
    await bare.move(count, run=False)
    return [1e6 * (time.perf_counter() - started_at) / count]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--child", choices=["worker"], help="internal: run as the worker process")
    arg_parser.add_argument("--answer", help="internal: the endpoint to which the worker replies")
    args = arg_parser.parse_args(argv)
    if args.child is not None:
        asyncio.run(run_worker(args.answer))
        return 0
    plan = plan_from_args(args)
    options: dict[str, Any] = {**asdict(plan), "batch": BATCH, "window": WINDOW}
    report = Report("baseline: the minimum cost of moving and running a job, without zhero", options)
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
