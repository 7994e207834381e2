"""Count the function calls that a single job causes, by stage.

After an idle period the CPU caches are cold, and a call costs several times as much as in a tight loop. The number of
calls therefore determines how soon a job starts, and it is the same on every machine.

Built-in functions count, as in `cProfile`. A stage includes the calls made by zhero's own code; calls made inside
asyncio and pyzmq count as `others`. The result is the lower quartile of many jobs, because heartbeats and timers add
calls to some jobs and save a few others some work.

Both nodes run in this process. The journal's thread is not counted. Nor are the alarm and the check for a pause, which
run every few milliseconds regardless of the number of jobs. Counting makes a job so slow that the alarm would fire
during most jobs and do a part of their work, so timers are paused while jobs run back to back.

    python -m bench.calls [--json] [--functions]
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import AsyncExitStack
from types import FrameType
from typing import Any, NamedTuple

import zhero

from .measure import machine, machine_line
from .peers.tables import format_table

JOBS_COUNT = 60
TIMEOUT_S = 60.0
PAUSE_S = 0.07
"""Pause between jobs, long enough for all acks of the previous job to arrive."""
OTHERS = "others"
STAGES = {
    "Task.enqueue": "enqueue",
    "Job.result": "result",
    "Driver._submit": "driver",
    "Driver._step": "driver",
    "Driver._on_written": "driver",
    "Driver.receive": "driver",
    "Engine.call": "accept",
    "Engine.process_pending": "pending work",
    "Dispatcher.dispatch_single": "assign",
    "Dispatcher.process_pending": "assign",
    "JournalWriter.flush": "journal",
    "Driver._write_journal": "journal",
    "Engine.handle_persisted": "journal",
    "Network.execute": "encode, send",
    "WatchedSocket.drain": "read, decode",
    "Engine.receive": "receive",
    "Executor._work": "run",
    "Engine.handle_finished": "finish",
}
"""The stage of each entry function. Nested calls belong to that stage until another listed function is entered."""


class CallPath(NamedTuple):
    """A setup in which calls are counted.

    Attributes:
        nodes: Number of nodes.
        journal: Whether the nodes have a journal.
        to_start: If true, pause before each job and count until it starts. If false, run the jobs back to back and
            count until each result arrives.
    """

    nodes: int
    journal: bool
    to_start: bool


CALL_PATHS = {
    "round trip": CallPath(1, journal=False, to_start=False),
    "start, journal": CallPath(1, journal=True, to_start=True),
    "start, two nodes": CallPath(2, journal=False, to_start=True),
}
_PERIODIC_FUNCTIONS = ("Alarm._reschedule", "Alarm._on_timer", "FailureDetector.detect_pause")
Calls = dict[str, Counter[str]]
"""Call counts by stage and function name."""


class PausableLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers can be paused."""

    paused_at = 0.0

    def time(self) -> float:
        now = time.monotonic()  # The same number of calls as in the standard loop.
        return self.paused_at or now


@zhero.task
async def nothing(to: str, stops: bool) -> None:
    if stops:
        sys.setprofile(None)


def _is_zhero_frame(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__", "").startswith("zhero.")


def _stage_of(frame: FrameType | None, in_zhero: bool) -> str:
    """Return the stage of a call made in `frame`, or an empty string if the call is not counted."""
    stage = ""
    while frame is not None:
        if frame.f_code.co_qualname in _PERIODIC_FUNCTIONS:
            return ""
        stage, frame = stage or STAGES.get(frame.f_code.co_qualname, ""), frame.f_back
    return stage if stage and in_zhero else OTHERS


async def count_job_calls(node: zhero.Node, path: CallPath) -> Calls:
    """Enqueue one job and return the calls that it causes."""
    calls: Calls = defaultdict(Counter)

    def record_call(frame: FrameType, event: str, called: Any) -> None:
        if event == "call":
            calls[_stage_of(frame, _is_zhero_frame(frame) or _is_zhero_frame(frame.f_back))][
                frame.f_code.co_qualname
            ] += 1
        elif event == "c_call":
            calls[_stage_of(frame, _is_zhero_frame(frame))][called.__name__] += 1

    task = nothing.on(node) if path.nodes > 1 else nothing
    if path.to_start:
        await asyncio.sleep(PAUSE_S)
    sys.setprofile(record_call)
    try:
        job = await task.enqueue(to="ann@example.com", stops=path.to_start)
        await job.result()
    finally:
        sys.setprofile(None)
    return calls


async def typical_calls(path: CallPath, loop: PausableLoop) -> Calls:
    """Return, for each stage, the calls of a job that no timer or heartbeat disturbed in that stage."""
    async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="zhero-bench-"))
        nodes: list[zhero.Node] = []
        for workers in (0, 8)[-path.nodes :]:
            data_dir = f"{folder}/{workers}" if path.journal else "none"
            node = zhero.Node([nothing], workers=workers, cluster="bench", runtime_dir=folder, data_dir=data_dir)
            nodes.append(await stack.enter_async_context(node))
        loop.paused_at = 0.0 if path.to_start else loop.time()
        try:
            jobs = [await count_job_calls(nodes[0], path) for _ in range(JOBS_COUNT)]
        finally:
            loop.paused_at = 0.0
    # Prefer jobs during which the alarm did not fire, because its loop iteration may have done part of the work.
    quiet = [counts for counts in jobs if not counts[""]["Alarm._on_timer"]]
    jobs = quiet if len(quiet) >= JOBS_COUNT // 2 else jobs
    return {
        stage: sorted([counts[stage] for counts in jobs], key=lambda counts: counts.total())[len(jobs) // 4]
        for stage in (*STAGES.values(), OTHERS)
    }


def count_calls(path: CallPath) -> Calls:
    """Return the calls of a typical job, counted on a new event loop."""
    loop = PausableLoop()
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(typical_calls(path, loop))


def main(argv: Sequence[str] | None = None) -> int:
    """Count the calls, print the result and return the exit code."""
    arg_parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arg_parser.add_argument(
        "--json", action="store_true", help="print call counts as JSON, by path, stage and function"
    )
    arg_parser.add_argument("--functions", action="store_true", help="also print the functions of each stage")
    args = arg_parser.parse_args(argv)
    found = {name: count_calls(path) for name, path in CALL_PATHS.items()}
    if args.json:
        print(json.dumps(found, indent=2))
        return 0
    stages = dict.fromkeys((*STAGES.values(), OTHERS))
    rows = [[stage, *[str(counts[stage].total() or "") for counts in found.values()]] for stage in stages]
    totals = ["all", *[str(sum(calls.total() for calls in counts.values())) for counts in found.values()]]
    print(machine_line(machine()), format_table([["calls", *found], *rows, totals], 1), sep="\n")
    for name, by_stage in found.items() if args.functions else ():
        for stage, calls in by_stage.items():
            if calls:
                print(
                    f"\n{name}; {stage}:", ", ".join(f"{count} {function}" for function, count in calls.most_common())
                )
    return 0


if __name__ == "__main__":
    sys.exit(main())
