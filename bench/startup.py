"""Measure the time from the start of a process to its first job.

Each value comes from a new process. The clock starts before the process is created and stops when it writes one byte.

- `first job`: import zhero, start a node and run one job. Baseline: import asyncio and run the same coroutine.
- `import zhero`: only the import. Baseline: import `os`, which Python has already loaded.
- `first job, journal`: the node also creates a journal. The baseline also imports pyzmq, msgpack and sqlite3, which is
  the minimum for such a node.

The warm-up round compiles the modules into a temporary cache, as on a machine where zhero has run before.

    python -m bench.startup [--quick] [--json] [--repeats n] [--seconds s]
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run, run_rounds

PLAN = Plan(jobs=1, repeats=31, seconds=60)
QUICK = Plan(jobs=1, repeats=7, seconds=10)
CHILD_MAX_S = 60.0
"""Time limit for a child process, after which it is killed and the benchmark fails."""

MARK = b"!"
JOB = """
import os

async def first(to, number):
    os.write(1, b"!")
"""
NODE = f"""
import asyncio
import zhero
{JOB}
async def main(folder):
    task = zhero.task(first)
    async with zhero.Node([task], cluster="bench", runtime_dir=folder):
        job = await task.enqueue(to="ann@example.com", number=1)
        await job.result()

import sys
asyncio.run(main(sys.argv[1]))
"""
BARE_LOOP = f"""
import asyncio
{JOB}
asyncio.run(first(to="ann@example.com", number=1))
"""
JOURNAL = f"""
import os, sys
os.environ["ZHERO_DATA_DIR"] = os.path.join(sys.argv[1], "journal")
{NODE}"""
DEPENDENCIES = f"""
import msgpack, sqlite3, zmq
{BARE_LOOP}"""
IMPORT = """
import os
import zhero
os.write(1, b"!")
"""
BARE = """
import os
os.write(1, b"!")
"""


async def time_startup(name: str, program: str, cache: Path, report: Report) -> Sequence[float]:
    """Run `program` in a new process and return the milliseconds until it writes its mark.

    Args:
        cache: The directory for compiled modules.

    Raises:
        BenchmarkError: The process exited with an error.
    """
    environment = {**os.environ, "PYTHONPYCACHEPREFIX": str(cache), "PYTHONDONTWRITEBYTECODE": ""}
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        command = [sys.executable, "-c", program, folder]
        started_at = time.perf_counter()
        with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0, env=environment) as child:
            assert child.stdout is not None
            try:
                select.select([child.stdout], [], [], CHILD_MAX_S)
                elapsed_ms = (time.perf_counter() - started_at) * 1e3
                written, _ = child.communicate(timeout=CHILD_MAX_S)
            finally:
                child.kill()
    if child.returncode != 0:
        raise BenchmarkError(f"{name}: exit code {child.returncode}")
    report.count(name, 1, written.count(MARK))
    return [elapsed_ms]


async def measure_all(plan: Plan, cache: Path, report: Report) -> None:
    for name, program, against, bare in (
        ("first job", NODE, "bare loop", BARE_LOOP),
        ("import zhero", IMPORT, "bare python", BARE),
        ("first job, journal", JOURNAL, "dependencies", DEPENDENCIES),
    ):
        measure = column(name, against, "ms")
        report.measures.append(measure)
        subject = partial(time_startup, name, program, cache, report)
        await run_rounds(plan, [measure], subject, partial(time_startup, against, bare, cache, report))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    args = make_parser(__doc__, PLAN, QUICK).parse_args(argv)
    plan = plan_from_args(args)
    report = Report("startup: the time from process start to the first job", asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as cache:
        return run(measure_all(plan, Path(cache), report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
