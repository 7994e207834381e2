"""Restore jobs from the journal after a process is killed.

    python examples/survives_a_crash.py

The example starts a copy of itself, which enqueues eight jobs and is killed while it runs them. A second node then
opens the same journal and runs the remaining jobs. Jobs that were recorded as finished do not run again.
"""

import asyncio
import os
import signal
import sys
import tempfile
from pathlib import Path

import zhero


@zhero.task
async def resize(picture: int) -> str:
    print(f"resizing {picture}", flush=True)
    await asyncio.sleep(0.05)
    return f"{picture}.jpg"


def create_node(folder: Path) -> zhero.Node:
    # The default durability survives a killed process. To survive a power failure too, set durability="power".
    return zhero.Node(resize, workers=2, cluster="survives", runtime_dir=folder / "run", data_dir=folder / "data")


async def run_and_crash(folder: Path) -> None:
    async with create_node(folder) as node:
        jobs = await node.enqueue_many(resize, [{"picture": n} for n in range(8)])
        await jobs[2].result(timeout=10)
        print("\n".join(["killed", *(job.id for job in jobs)]), flush=True)
        os.kill(os.getpid(), signal.SIGKILL)


async def recover(folder: Path, ids: list[str]) -> None:
    async with create_node(folder) as node:
        results = [await node.result(job_id, timeout=10) for job_id in ids]
        print("results:", results)


async def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run").mkdir(mode=0o700)
        child = await asyncio.create_subprocess_exec(sys.executable, __file__, name, stdout=asyncio.subprocess.PIPE)
        output, _ = await child.communicate()
        before, _, ids = output.decode().partition("killed\n")
        print("before the crash:", sorted(set(before.split()) - {"resizing"}), flush=True)
        await recover(folder, ids.split())


if __name__ == "__main__":
    asyncio.run(run_and_crash(Path(sys.argv[1])) if sys.argv[1:] else main())
