"""Retry, postpone and discard jobs.

    python examples/retries.py

The exception that a task raises decides what happens to its job:

    any ordinary exception    retry with exponential backoff, up to `retries` times
    Retry(run_in=...)         retry after the given delay
    Snooze(run_in=...)        run again after the given delay, without using a retry
    Discard("reason")         fail without a retry

A job that has failed permanently is a failed job. It is kept, with its traceback, until you retry or discard it.
"""

import asyncio

import zhero

shop = {"open": False, "calls": 0, "stock": 0}
"""The state of a simulated, unreliable service."""


@zhero.task(retries=3, backoff=0.05)  # seconds
async def call_shop() -> str:
    shop["calls"] += 1
    if shop["calls"] == 1:
        raise ConnectionError("no response")
    if shop["calls"] == 2:
        raise zhero.Retry("the shop is busy", run_in=0.05)
    return f"succeeded on try {zhero.current().tries}"


@zhero.task  # Snooze works even without retries
async def buy(item: str) -> str:
    if not shop["open"]:
        shop["open"] = True
        raise zhero.Snooze(run_in=0.05)
    if item == "moon":
        raise zhero.Discard("not for sale")
    if not shop["stock"]:
        raise LookupError("out of stock")
    return f"bought a {item}"


async def main() -> None:
    async with zhero.Node(tasks=[call_shop, buy]) as node:
        job = await call_shop.enqueue()
        print("call_shop:", await job.result(timeout=10))

        for item in ("lamp", "moon"):
            job = await buy.enqueue(item)
            try:
                await job.result(timeout=10)
            except zhero.JobDiscarded as error:
                print("discarded:", error)
            except zhero.JobFailed as error:
                print("failed:", error)

        for job_id, failed in (await node.failed_jobs("buy")).items():
            print("failed job:", failed.params["item"], "-", failed.error)
            if failed.status == "failed":
                shop["stock"] = 1
                await node.retry(job_id)
                print("retried:", await node.result(job_id, timeout=10))


if __name__ == "__main__":
    asyncio.run(main())
