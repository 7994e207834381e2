"""The tasks of `test_batches.py`, once for each executor."""

from __future__ import annotations

import logging
import os
import time
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import zhero

EXECUTORS = ("async", "thread", "process")
tenant = ContextVar("tenant", default="public")
GATE = "BATCH_TASKS_GATE"
"""Names a file. While it exists, a child process cannot finish importing this module."""
while os.path.exists(os.environ.get(GATE, "")):
    time.sleep(0.005)


def for_each_executor(function, suffix="", **options):
    """Return a task by executor, and give each a name in this module, by which a child process imports it."""

    async def coroutine(items):
        return function(items)

    coroutine.__annotations__ = dict(zip(("items", "return"), function.__annotations__.values(), strict=True))
    tasks = {}
    for executor in EXECUTORS:
        name = f"{function.__name__}_{executor}{suffix}"
        decorate = zhero.batch(name=name, executor=executor, **{"size": 4, "wait": "1h", **options})
        tasks[executor] = globals()[name] = decorate(coroutine if executor == "async" else function)
    return tasks


def index(documents: list[Document]) -> list[Receipt | Exception]:
    names, jobs = [document.name for document in documents], zhero.current().batch
    logging.getLogger("application").warning("indexing %s", names)
    if "raise" in names and jobs[0].attempt == 1:
        raise ConnectionError(f"down for {names}")
    if "crash" in names:
        os._exit(1)
    if "short" in names:
        return []
    while any(name.startswith("/") and Path(name).exists() for name in names):
        time.sleep(0.005)
    errors = {"fail": KeyError(*names), "discard": zhero.Discard("no"), "skip": zhero.Skip("no"), "bad": ValueError}
    once = {"flaky": ConnectionError(), "snooze": zhero.Snooze("later", run_in=1)}
    return [
        errors.get(name) or (job.attempt == 1 and once.get(name)) or Receipt(job.job_id, job.tries, names, tenant.get())
        for name, job in zip(names, jobs, strict=True)
    ]


INDEX = for_each_executor(index, retries=1, backoff=1, discard_on=ValueError)
ONCE = for_each_executor(index, "_once")
BY_SHOP = for_each_executor(index, "_by_shop", key="shop")
PACED = for_each_executor(index, "_paced", size=2, wait=0.01, rate="50/s")["process"]
SECRET = for_each_executor(index, "_secret", sensitive=["item"])


# The classes follow the tasks, so that the annotations cannot be evaluated when the tasks are defined.
@dataclass
class Document:
    name: str
    shop: int = 0


@dataclass
class Receipt:
    job_id: str
    tries: int
    call: list[str]
    tenant: str
