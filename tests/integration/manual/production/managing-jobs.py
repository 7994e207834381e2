import asyncio
import logging

from support import list_attempts, list_invoice_jobs

import zhero


@zhero.task(retries=3, backoff="10ms")
async def send_invoice(customer: int) -> str:
    if zhero.current().attempt == 1:
        logging.getLogger("shop").warning("no route to the mail server")
        raise ConnectionError("the mail server is down")
    return "sent"


async def main() -> None:
    async with zhero.Node(tasks=[send_invoice]) as node:
        job = await send_invoice.enqueue(7)
        await job.result()
        assert await list_invoice_jobs(7, node) == [{"id": job.id, "state": "succeeded", "result": "sent"}]
        first, _ = await list_attempts(job.id, node)
        assert first["error"] == "ConnectionError: the mail server is down"
        assert first["log"][-1] == "WARNING shop: no route to the mail server"


asyncio.run(main())
