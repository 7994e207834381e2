"""Measure the CPU time of each feature at a small size and at ten times that size, on one node and on three.

A row has the time for one item, unless its name begins with "One". Its ratio is that of the large size to the small
one, so 1 is linear, and less shows a fixed cost. The time covers all nodes and commands, but no database server. Each
size gets new processes with default settings, and follows a warm-up. The output is a table in Markdown.

    python -m bench.features [SCENARIO]... [--nodes N]... [--url POSTGRESQL_URL] [--scale FACTOR] [--repeats N]
"""

import argparse
import asyncio
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path

import zhero
from bench.measure import format_number, machine, machine_line
from bench.processes import Child, start

from . import durable, integrations, jobs, operations
from .rig import SCENARIOS, Rig, until
from .tasks import TASKS

MODULES = (jobs, durable, operations, integrations)
WARM_UP_COUNT = 3
SCENARIO_MAX_S = 600


async def serve() -> None:
    """Be another node, until stdin closes."""
    async with zhero.Node(TASKS):
        while await asyncio.to_thread(sys.stdin.readline):
            Child.send_reply({"cpu_s": time.process_time()})
        os._exit(0)


async def run_scenario(name: str, count: int, nodes_count: int, url: str) -> None:
    """Run a scenario in this process, and print its costs."""
    scenario = SCENARIOS[name]
    async with AsyncExitStack() as stack:
        peers: list[Child] = []
        if scenario.has_cluster:
            node = await stack.enter_async_context(zhero.Node(TASKS))
            peers = [await start("bench.features", "--serve") for _ in range(nodes_count - 1)]

            async def is_formed() -> bool:
                return sum("ship" in member.tasks for member in (await node.status()).members) == nodes_count

            await until(is_formed)
        await scenario.body(Rig(WARM_UP_COUNT, url, peers))
        await scenario.body(rig := Rig(count, url, peers))
        Child.send_reply(rig.costs_s)
        for peer in peers:
            await peer.end()
        os._exit(0)  # The jobs that still wait need no handoff.


def measure(name: str, count: int, nodes_count: int, url: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        Path(folder, "pyproject.toml").touch()
        path = os.pathsep.join([str(Path(__file__).parents[2]), *filter(None, [os.environ.get("PYTHONPATH")])])
        environment = os.environ | {"PYTHONPATH": path, "ZHERO_CLUSTER": "bench", "ZHERO_RUNTIME_DIR": f"{folder}/run"}
        command = [
            sys.executable,
            "-m",
            "bench.features",
            name,
            f"--run={count}",
            f"--nodes={nodes_count}",
            "--url",
            url,
        ]
        output = subprocess.check_output(command, cwd=folder, env=environment, timeout=SCENARIO_MAX_S)
    costs_s: dict[str, float] = json.loads(output)
    return costs_s


def print_rows(name: str, args: argparse.Namespace) -> None:
    scenario = SCENARIOS[name]
    count, cells = max(1, round(scenario.count * args.scale)), defaultdict[str, list[str]](list)
    for nodes_count in args.nodes if scenario.has_cluster else [1]:
        runs = [
            [measure(name, size, nodes_count, args.url) for size in (count, 10 * count)] for _ in range(args.repeats)
        ]
        for row in runs[0][0]:
            small_s, large_s = [min(run[index][row] for run in runs) for index in (0, 1)]
            cells[row] += [format_number(1000 * large_s), f"{large_s / small_s:.1f}"]
    for row, values in cells.items():
        print(
            "|",
            " | ".join([row, f"{10 * count:,}", *values, *[""] * (2 * len(args.nodes) - len(values))]),
            "|",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", choices=[*SCENARIOS], metavar="SCENARIO", help=", ".join(SCENARIOS))
    parser.add_argument("--nodes", type=int, action="append", help="the size of a cluster; default 1 and 3")
    parser.add_argument("--url", default="", help="SQLAlchemy's URL of a database, in which `zhero_outbox` is dropped")
    parser.add_argument("--scale", type=float, default=1, help="a factor for all sizes")
    parser.add_argument("--repeats", type=int, default=1, help="runs of each size, of which the fastest counts")
    parser.add_argument("--run", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.nodes = args.nodes or [1, 3]
    logging.disable()
    if args.serve:
        asyncio.run(serve())
    elif args.run:
        asyncio.run(run_scenario(args.scenarios[0], args.run, args.nodes[0], args.url))
    else:
        columns = [title for count in args.nodes for title in (f"ms, {count} node{'s' * (count > 1)}", "Ratio")]
        print(machine_line(machine()), end="\n\n")
        print("| Row | Large size |", " | ".join(columns), "|\n|---|--:|" + "--:|" * len(columns))
        for name in args.scenarios or SCENARIOS:
            print_rows(name, args)


if __name__ == "__main__":
    main()
