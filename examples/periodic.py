"""Run a task at an interval, once per interval in the whole cluster.

    python examples/periodic.py

The first run is due one interval after the start, or immediately
with `run_on_start=True`. Each later run is due one interval after the previous run has finished. You cannot enqueue a
periodic task yourself, but you can stop and restart its schedule.
"""

import asyncio
import time

import zhero

finished_at_s: list[float] = []
"""The value of `time.monotonic()` at the end of each run."""
ran_three_times = asyncio.Event()


@zhero.task(frequency="200ms", announce=False)
async def tick() -> None:
    early = bool(finished_at_s) and time.monotonic() - finished_at_s[-1] < 0.2
    print(f"run {len(finished_at_s) + 1}: {'TOO EARLY' if early else 'not early'}")
    finished_at_s.append(time.monotonic())
    if len(finished_at_s) == 3:
        ran_three_times.set()


async def main() -> None:
    async with zhero.Node(tasks=[tick]) as node:
        try:
            await tick.enqueue()
        except zhero.AlreadyQueued as error:
            print("rejected:", error)

        await ran_three_times.wait()
        print("stopped:", await node.stop_task("tick"))
        (schedule,) = (await node.status()).plans
        print("schedule:", schedule.name, "stopped" if schedule.stopped else "running")


if __name__ == "__main__":
    asyncio.run(main())
