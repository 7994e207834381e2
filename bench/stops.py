"""Measure how long a web server with two workers and default settings takes to stop, with and without a backlog.

All slots run jobs of half a second when SIGTERM arrives. The baseline has no further jobs. The servers are gunicorn
with Flask, and uvicorn with FastAPI. The benchmark fails unless the journals keep every job that has not run.

    python -m bench.stops [--quick] [--json] [--jobs n] [--repeats n]
"""

import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path

from .measure import Plan, Report, column, make_parser, plan_from_args, run
from .processes import within

PLAN = Plan(jobs=10_000, repeats=5, seconds=600)
QUICK = Plan(jobs=200, repeats=1, seconds=60)
SLOTS = 16
TASKS = """
import os, time, zhero

@zhero.task
def fetch(number: int) -> None:
    with open("runs", "a") as file:
        print(number, file=file)
    if not os.path.exists("restarted"):
        while zhero.current().node.state == "running":
            time.sleep(0.01)
        time.sleep(0.5)
"""
SERVERS = {
    "gunicorn": (
        "--bind unix:socket",
        "import flask, zhero.flask\nzhero.flask.Zhero(app := flask.Flask('a'), [fetch])",
    ),
    "uvicorn": (
        "--uds socket",
        "import fastapi, zhero.fastapi\napp = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan([fetch]))",
    ),
}
ENQUEUE = """
import sys, time, zhero
while True:
    try:
        with zhero.Client() as client:
            if len(client.status_sync().members) == 2:
                client.enqueue_many_sync("fetch", [{"number": number} for number in range(int(sys.argv[1]))])
                break
    except zhero.NotReached:
        time.sleep(0.1)
"""


async def start_python(folder: Path, *arguments: str) -> asyncio.subprocess.Process:
    variables = os.environ | {"ZHERO_CLUSTER": "bench-stops", "ZHERO_RUNTIME_DIR": str(folder / "run")}
    del variables["ZHERO_DATA_DIR"]  # The other benchmarks turn the default journal off.
    quiet = asyncio.subprocess.DEVNULL
    return await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=folder, env=variables, stderr=quiet)


async def wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.1)


async def stop_ms(server: str, waiting: int, report: Report) -> float:
    """Return the time from SIGTERM to the server's exit. Then run the waiting jobs in a new server."""
    address, application = SERVERS[server]
    command = ("-m", server, "--workers", "2", *address.split(), "app:app")
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as name:
        folder, count = Path(name), SLOTS + waiting
        (folder / "app.py").write_text(TASKS + application)
        (runs := folder / "runs").touch()
        process = await start_python(folder, *command)
        try:
            await within((await start_python(folder, "-c", ENQUEUE, str(count))).wait(), "the jobs were not accepted")
            await within(wait_until(lambda: len(runs.read_text().split()) == SLOTS), "the slots were not filled")
            await asyncio.sleep(1)  # Let the nodes finish copying the jobs.
        finally:
            started_at = time.perf_counter()
            process.terminate()
            await process.wait()
        elapsed_ms = (time.perf_counter() - started_at) * 1e3
        (folder / "restarted").touch()
        process = await start_python(folder, *command)
        try:
            await within(wait_until(lambda: len(set(runs.read_text().split())) == count), "jobs were lost")
            await asyncio.sleep(1)  # A job that is repeated gets time to start.
        finally:
            process.terminate()
            await process.wait()
        report.count("runs", count, len(runs.read_text().split()))
    return elapsed_ms


async def measure_all(plan: Plan, report: Report) -> None:
    for server in SERVERS:
        measure = column(f"{server}, {plan.jobs:,} waiting", "none waiting", "ms")
        report.measures.append(measure)
        for _ in range(plan.repeats):
            measure.baseline.append(await stop_ms(server, 0, report))
            measure.subject.append(await stop_ms(server, plan.jobs, report))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("stops: a web server's stop with a backlog", asdict(plan))
    return run(measure_all(plan, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
