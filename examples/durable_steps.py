"""Kill a job halfway, and let it continue without charging the customer twice.

    python examples/durable_steps.py

The example starts a copy of itself, which is killed after two of the job's three steps. A second node opens the same
journal. The job replays those two steps from its record, waits for a message, and runs only the third step.
"""

import asyncio
import os
import signal
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import zhero

IS_FIRST_PROCESS = len(sys.argv) > 1
packed = zhero.Message("packed", str)
steps_run_here: list[str] = []


@zhero.step
async def reserve(order: int) -> int:
    steps_run_here.append("reserve")
    return 700


@zhero.step(retries=3)
async def charge(order: int, cents: int) -> str:
    steps_run_here.append("charge")  # Give a real provider `zhero.current().step_key` as the idempotency key.
    return f"payment {cents}"


@zhero.step
async def ship(box: str, payment: str) -> str:
    steps_run_here.append("ship")
    return f"{box} for {payment}"


@zhero.task
async def fulfil(order: int) -> str:
    payment = await charge(order, await reserve(order))
    if IS_FIRST_PROCESS:
        print("first process:", ", ".join(steps_run_here), flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    box = await packed.receive(timeout=timedelta(days=2))
    return await ship(box, payment)


def create_node(folder: Path) -> zhero.Node:
    return zhero.Node(fulfil, cluster="steps", runtime_dir=folder / "run", data_dir=folder / "data")


async def run_and_crash(folder: Path) -> None:
    async with create_node(folder):
        job = await fulfil.options(id="order-7").enqueue(7)
        await job.result(timeout=10)


async def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "run").mkdir(mode=0o700)
        first = await asyncio.create_subprocess_exec(sys.executable, __file__, name)
        await first.wait()
        async with create_node(folder) as node:
            await packed.send("order-7", "parcel")
            result = await node.result("order-7", timeout=10)
        print("second process:", ", ".join(steps_run_here))
        print("result:", result)


if __name__ == "__main__":
    asyncio.run(run_and_crash(Path(sys.argv[1])) if IS_FIRST_PROCESS else main())
