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

from .measure import Wrong, machine, machine_line
from .processes import Child, start

WAYS = ("many", "clients", "one")
"""The enqueue modes: `enqueue_many` with 1,000 jobs, 500 callers that each await `enqueue`, and a single caller."""
CALLERS = {"many": 2, "clients": 500, "one": 1}
BATCH = 1_000
WORKERS = 64
WARM_UP_S = 1.0
PATIENCE_S = 30.0
FUNCTIONS_COUNT = 40
_PARTS = {"encodings.py": "wire", "records.py": "wire", "frames.py": "wire", "values.py": "params"}


@zhero.task
async def nothing(number: int) -> None:
    pass


async def profiled(seconds: float, functions: bool) -> tuple[float, dict[str, float]]:
    """Profile the event loop for `seconds`. Return the CPU seconds of the process and the loop's seconds by part."""
    profile, began = cProfile.Profile(), time.process_time()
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
    return time.process_time() - began, dict(spent)


def part_of(file: str) -> str:
    """Return the part to which a source file belongs."""
    path = Path(file)
    if "zhero" in path.parts:
        inside = path.parts[path.parts.index("zhero") + 1 :]
        return inside[0] if inside[0] in ("core", "runtime") else _PARTS.get(inside[-1], "calls")
    return next((it for it in ("asyncio", "zmq") if it in path.parts), "python")


async def be(folder: str, functions: bool) -> None:
    """Run the worker node. Each line on stdin gives a number of seconds to profile."""
    loop, asked = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: asked.put_nowait(sys.stdin.readline()))
    async with zhero.Node([nothing], workers=WORKERS, cluster="bench", runtime_dir=folder):
        while line := await asked.get():
            cpu_s, spent = await profiled(float(line), functions)
            Child.tell({"cpu_s": cpu_s, "spent": spent})


async def measure(way: str, seconds: float, functions: bool) -> None:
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

    async def on_and_on(act: Callable[[zhero.Node], Awaitable[None]]) -> None:
        while True:
            await act(node)

    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        async with zhero.Node([nothing], workers=0, cluster="bench", runtime_dir=folder) as node:
            worker = await start("bench.shares", "--child", folder, *(["--functions"] if functions else []))
            callers: list[asyncio.Task[None]] = []
            try:
                async with asyncio.timeout(PATIENCE_S):
                    while len(node.members()) < 2:
                        await asyncio.sleep(0.01)
                callers += [asyncio.create_task(on_and_on(many if way == "many" else one)) for _ in range(CALLERS[way])]
                await asyncio.sleep(WARM_UP_S)
                before = done
                told, (cpu_s, spent) = await asyncio.gather(worker.ask(str(seconds)), profiled(seconds, functions))
                if done == before:
                    raise Wrong(f"{way}: no job was accepted in {seconds:g} s")
                tell(f"{way}, producer", done - before, cpu_s, spent)
                tell(f"{way}, worker", done - before, told["cpu_s"], told["spent"])
            finally:
                for caller in callers:
                    caller.cancel()
                await asyncio.gather(*callers, return_exceptions=True)
                await worker.kill()


def tell(who: str, jobs: int, cpu_s: float, spent: dict[str, float]) -> None:
    """Print the CPU time per job and the share of each part."""
    whole = sum(spent.values())
    shares = ", ".join(f"{part} {own_s / whole:.0%}" for part, own_s in sorted(spent.items(), key=lambda it: -it[1]))
    print(f"{who:<22}{cpu_s / jobs * 1e6:>7,.0f} us of cpu/job   {shares}", flush=True)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--seconds", type=float, default=4.0, help="profiling time per mode; default: 4")
    made.add_argument("--only", action="append", choices=WAYS, help="run only this mode (repeatable); default: all")
    made.add_argument("--functions", action="store_true", help="also print the most expensive functions")
    made.add_argument("--child", metavar="FOLDER", help="internal: run as the worker node")
    args = made.parse_args(argv)
    if args.child is not None:
        asyncio.run(be(args.child, args.functions))
        return 0
    print(machine_line(machine()))
    for way in args.only or WAYS:
        asyncio.run(measure(way, args.seconds, args.functions))
    return 0


if __name__ == "__main__":
    sys.exit(main())
