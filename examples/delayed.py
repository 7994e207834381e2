"""Delay jobs by a duration or until a given time, and cancel one before it is due.

    python examples/delayed.py

A delayed job waits in the queue "delayed". It never starts early, but it starts late if all worker slots are busy.
"""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import zhero


@zhero.task
async def remind(text: str, not_before: float) -> str:
    """Report whether the job started before `not_before`, a value of `time.monotonic()`."""
    early = time.monotonic() < not_before
    return f"{text}: {'TOO EARLY' if early else 'not early'}"


async def main() -> None:
    async with zhero.Node(tasks=[remind]) as node:
        now = time.monotonic()
        due_at = datetime.now(UTC) + timedelta(seconds=0.6)
        jobs = [
            await remind.options(run_in=0.3).enqueue("run_in", now + 0.3),
            await remind.options(run_at=due_at).enqueue("run_at", now + 0.6),
            await remind.enqueue("at once", now),
        ]
        unwanted = await remind.options(run_in=timedelta(hours=1)).enqueue("in an hour", 0)

        print("delayed:", (await node.status()).queues["delayed"])
        print("cancelled:", await unwanted.cancel())
        for job in jobs:
            print(await job.result(timeout=10))
        print("delayed:", (await node.status()).queues["delayed"])


if __name__ == "__main__":
    asyncio.run(main())
