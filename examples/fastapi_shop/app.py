"""FastAPI under uvicorn: every order gets a receipt, even if the worker that took the order is killed.

Run these commands in `examples/fastapi_shop`:

    uvicorn --workers 3 app:app
    curl localhost:8000/orders --json '{"number": 17, "items": [{"name": "lamp", "cents": 1999}]}'
    kill -9 WORKER                      # use the process id from the response; another worker takes over
    curl localhost:8000/receipts/ID     # any worker can return the result
"""

import asyncio
import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

import zhero
from zhero.fastapi import Node, lifespan


class Item(BaseModel):
    name: str
    cents: int


class Order(BaseModel):
    number: int
    items: list[Item]


class Receipt(BaseModel):
    order: int
    cents: int
    attempt: int


@zhero.task(retries=5)
async def send_receipt(order: Order) -> Receipt:
    await asyncio.sleep(1)  # simulates sending an email
    cents = sum(item.cents for item in order.items)
    return Receipt(order=order.number, cents=cents, attempt=zhero.current().attempt)


app = FastAPI(lifespan=lifespan(tasks=[send_receipt]))


@app.post("/orders", status_code=202)
async def pay(order: Order) -> dict[str, str | int]:
    job = await send_receipt.enqueue(order)
    return {"id": job.id, "worker": os.getpid()}


@app.get("/receipts/{job_id}")
async def get_receipt(job_id: str, node: Node) -> dict[str, Receipt]:
    try:
        return {"receipt": await node.result(job_id, timeout=30)}
    except zhero.JobNotFound:
        raise HTTPException(404, "unknown or expired job") from None
