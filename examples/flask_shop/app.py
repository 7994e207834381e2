"""Flask under gunicorn: every order gets a receipt, even if the worker that took the order is killed.

In this folder:

    gunicorn --workers 3 app:app
    curl localhost:8000/orders --json '{"number": 17, "items": [{"name": "lamp", "cents": 1999}]}'
    kill -9 WORKER                      # as the answer says; another worker sends the receipt
    curl localhost:8000/receipts/ID     # any worker knows it
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass

from flask import Flask, request

import zhero
from zhero.flask import Zhero


@dataclass
class Item:
    name: str
    cents: int


@dataclass
class Order:
    number: int
    items: list[Item]


@dataclass
class Receipt:
    order: int
    cents: int
    attempt: int


@zhero.task(retries=5)
def send_receipt(order: Order) -> Receipt:
    time.sleep(1)  # mail takes its time
    return Receipt(order.number, sum(item.cents for item in order.items), zhero.current().attempt)


app = Flask(__name__)
node = Zhero(app, tasks=[send_receipt]).node


@app.post("/orders")
def pay() -> tuple[dict[str, object], int]:
    told = request.get_json()
    order = Order(told["number"], [Item(**item) for item in told["items"]])
    job = node.enqueue_sync(send_receipt, {"order": order})
    return {"id": job.id, "worker": os.getpid()}, 202


@app.get("/receipts/<job_id>")
def get_receipt(job_id: str) -> dict[str, object]:
    return {"receipt": node.result_sync(job_id, timeout=30)}
