"""Flask under gunicorn: every order gets a receipt, even if the worker that took the order is killed.

Run these commands in `examples/flask_shop`:

    gunicorn --workers 3 app:app
    curl localhost:8000/orders --json '{"number": 17, "items": [{"name": "lamp", "cents": 1999}]}'
    kill -9 WORKER                      # use the process id from the response; another worker takes over
    curl localhost:8000/receipts/ID     # any worker can return the result
"""

import os
import time
from dataclasses import dataclass

from flask import Flask, abort, request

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
    time.sleep(1)  # simulates sending an email
    return Receipt(order.number, sum(item.cents for item in order.items), zhero.current().attempt)


app = Flask(__name__)
node = Zhero(app, tasks=[send_receipt]).node


@app.post("/orders")
def pay() -> tuple[dict[str, object], int]:
    body = request.get_json()
    order = Order(body["number"], [Item(**item) for item in body["items"]])
    job = node.enqueue_sync(send_receipt, {"order": order})
    return {"id": job.id, "worker": os.getpid()}, 202


@app.get("/receipts/<job_id>")
def get_receipt(job_id: str) -> dict[str, object]:
    try:
        return {"receipt": node.result_sync(job_id, timeout=30)}
    except zhero.JobNotFound:
        abort(404, "unknown or expired job")
