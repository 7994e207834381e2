"""Profile where the CPU time of a job is spent.

One process enqueues jobs; another runs them and is their backup. `cProfile` profiles both event loops. For each
process, the output gives the CPU time per job and the share of the loop's time in each part:

- `core`: the protocol (queues, replication, assignment).
- `runtime`: sockets, loop iterations and the executor.
- `wire`: encoding and decoding frames.
- `params`: encoding and decoding arguments and results.
- `calls`: the public API.
- `asyncio`, `zmq`, `python`: code outside zhero. `python` is built-in functions.

The profiler exaggerates small functions and slows everything by half or more. Compare the shares with each other, not
with the other benchmarks.

    python -m bench.cpu_profile [--seconds s] [--only mode]... [--functions]
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import pstats
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import zhero

from .measure import BenchmarkError, machine, machine_line
from .processes import Child, start

MODES = ("many", "clients", "one")
"""The enqueue modes: `enqueue_many` with 1,000 jobs, 500 callers that each await `enqueue`, and a single caller."""
CALLERS = {"many": 2, "clients": 500, "one": 1}
BATCH = 1_000
WORKERS = 64
WARM_UP_S = 1.0
TIMEOUT_S = 30.0
FUNCTIONS_COUNT = 40
_PARTS = {"encodings.py": "wire", "records.py": "wire", "frames.py": "wire", "values.py": "params"}


@zhero.task
async def nothing(number: int) -> None:
    pass


async def profiled(seconds: float, functions: bool) -> tuple[float, dict[str, float]]:
    """Profile the event loop for `seconds`. Return the CPU seconds of the process and the loop's seconds by part."""
    profile, started_at = cProfile.Profile(), time.process_time()
    profile.enable()
    await asyncio.sleep(seconds)
    profile.disable()
    if functions:
        pstats.Stats(profile, stream=sys.stderr).sort_stats("tottime").print_stats(FUNCTIONS_COUNT)
    spent: dict[str, float] = defaultdict(float)
    stats: dict[tuple[str, int, str], tuple[int, int, float, float, Any]] = vars(pstats.Stats(profile))["stats"]
    for (file, _, name), (_, _, own_s, _, _) in stats.items():
        if "poll" not in name:  # Time in poll is idle time.
            spent[part_of(file)] += own_s
    return time.process_time() - started_at, dict(spent)


def part_of(file: str) -> str:
    """Return the part to which a source file belongs."""
    path = Path(file)
    if "zhero" in path.parts:
        inside = path.parts[path.parts.index("zhero") + 1 :]
        return inside[0] if inside[0] in ("core", "runtime") else _PARTS.get(inside[-1], "calls")
    return next((item for item in ("asyncio", "zmq") if item in path.parts), "python")


async def run_child(folder: str, functions: bool) -> None:
    """Run the worker node. Each line on stdin gives a number of seconds to profile."""
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline()))
    async with zhero.Node([nothing], workers=WORKERS, cluster="bench", runtime_dir=folder):
        while line := await commands.get():
            cpu_s, spent = await profiled(float(line), functions)
            Child.send_reply({"cpu_s": cpu_s, "spent": spent})


async def measure(mode: str, seconds: float, functions: bool) -> None:
    """Profile one enqueue mode and print a line for the producer and one for the worker."""
    done = 0

    async def many(node: zhero.Node) -> None:
        nonlocal done
        jobs = await node.enqueue_many(nothing, [{"number": number} for number in range(BATCH)])
        await jobs[-1].result()
        done += BATCH

    async def one(node: zhero.Node) -> None:
        nonlocal done
        await nothing.on(node).enqueue(number=done)
        done += 1

    async def repeat_forever(enqueue: Callable[[zhero.Node], Awaitable[None]]) -> None:
        while True:
            await enqueue(node)

    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        async with zhero.Node([nothing], workers=0, cluster="bench", runtime_dir=folder) as node:
            worker = await start("bench.cpu_profile", "--child", folder, *(["--functions"] if functions else []))
            callers: list[asyncio.Task[None]] = []
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    while len(node.members()) < 2:
                        await asyncio.sleep(0.01)
                callers += [
                    asyncio.create_task(repeat_forever(many if mode == "many" else one)) for _ in range(CALLERS[mode])
                ]
                await asyncio.sleep(WARM_UP_S)
                before = done
                reply, (cpu_s, spent) = await asyncio.gather(worker.ask(str(seconds)), profiled(seconds, functions))
                if done == before:
                    raise BenchmarkError(f"{mode}: no job was accepted in {seconds:g} s")
                print_row(f"{mode}, producer", done - before, cpu_s, spent)
                print_row(f"{mode}, worker", done - before, reply["cpu_s"], reply["spent"])
            finally:
                for caller in callers:
                    caller.cancel()
                await asyncio.gather(*callers, return_exceptions=True)
                await worker.kill()


def print_row(label: str, jobs: int, cpu_s: float, spent: dict[str, float]) -> None:
    """Print the CPU time per job and the share of each part."""
    total_s = sum(spent.values())
    shares = ", ".join(
        f"{part} {own_s / total_s:.0%}" for part, own_s in sorted(spent.items(), key=lambda item: -item[1])
    )
    print(f"{label:<22}{cpu_s / jobs * 1e6:>7,.0f} us of cpu/job   {shares}", flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    arg_parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arg_parser.add_argument("--seconds", type=float, default=4.0, help="profiling time per mode; default: 4")
    arg_parser.add_argument(
        "--only", action="append", choices=MODES, help="run only this mode (repeatable); default: all"
    )
    arg_parser.add_argument("--functions", action="store_true", help="also print the most expensive functions")
    arg_parser.add_argument("--child", metavar="FOLDER", help="internal: run as the worker node")
    args = arg_parser.parse_args(argv)
    if args.child is not None:
        asyncio.run(run_child(args.child, args.functions))
        return 0
    print(machine_line(machine()))
    for mode in args.only or MODES:
        asyncio.run(measure(mode, args.seconds, args.functions))
    return 0


if __name__ == "__main__":
    sys.exit(main())
