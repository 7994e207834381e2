"""Limit calls to an API to ten per second, and process each customer's orders in sequence.

    python examples/limits.py

The limits apply to the whole cluster. If you start this program twice, both processes share them.
"""

import asyncio
import time
from typing import Annotated

import zhero

api_limit = zhero.Limit("api", rate="10/s")
STARTED_AT_S = time.monotonic()


@zhero.task(limits=[api_limit])
async def order(customer: Annotated[str, zhero.Limit(in_order=True)], number: int) -> str:
    await asyncio.sleep(0.05)
    return f"{customer} {number}: after {time.monotonic() - STARTED_AT_S:.1f} s"


async def main() -> None:
    async with zhero.Node(tasks=[order]):
        jobs = [await order.enqueue(customer, number) for number in range(4) for customer in ("ann", "bob", "cleo")]
        for job in jobs:
            print(await job.result())


if __name__ == "__main__":
    asyncio.run(main())
