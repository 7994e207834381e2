"""The tasks of `test_job_entrances.py` and `test_job_endings.py`, once for each executor."""

import asyncio
import os
import time
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import zhero

EXECUTORS = ("async", "thread", "process")
FORMS = (*EXECUTORS, *[f"{executor} batch" for executor in EXECUTORS])
tenant = ContextVar("tenant", default="public")


def for_each_executor(function, suffix="", **options):
    """Return a task by executor, and give each a name in this module, by which a child process imports it."""

    async def coroutine(key: str = "", action: str = ""):
        if action == "hang":
            Path(key).touch()
            await asyncio.Event().wait()
        if action == "time out":
            zhero.current().set_timeout(0.001)
            await asyncio.Event().wait()
        return function(key, action)

    tasks = {}
    for executor in EXECUTORS:
        name = f"{function.__name__}_{executor}{suffix}"
        own = {option: value[executor] if isinstance(value, dict) else value for option, value in options.items()}
        decorate = zhero.task(name=name, executor=executor, **own)
        tasks[executor] = globals()[name] = decorate(coroutine if executor == "async" else function)
    return tasks


def as_batch_tasks(function, **options):
    """Like `for_each_executor`, for batch tasks. An item has the arguments of `function`."""

    def call_each(items):
        values = []
        for item, job in zip(items, zhero.current().batch, strict=True):
            try:
                values.append(function(*item, job=job))
            except Exception as error:
                values.append(error)
        return values

    async def coroutine(items):
        if ["key", "time out"] in items:
            zhero.current().set_timeout(0.001)
            await asyncio.Event().wait()
        return call_each(items)

    tasks = {}
    for executor in EXECUTORS:
        name = f"{function.__name__}_{executor}_batch"
        own = {option: value[executor] if isinstance(value, dict) else value for option, value in options.items()}
        decorate = zhero.batch(name=name, executor=executor, wait=0.001, **own)
        call_each.__qualname__ = coroutine.__qualname__ = name
        tasks[f"{executor} batch"] = globals()[name] = decorate(coroutine if executor == "async" else call_each)
    return tasks


def arguments(task, key="", action=""):
    """Return the arguments of a job of any of these tasks, by name."""
    return {"item": [key, action]} if isinstance(task, zhero.BatchTask) else {"key": key, "action": action}


def alert(key: str = "", action: str = "", job=None):
    return [tenant.get(), zhero.current().headers.get("region")]


def work(key: str = "", action: str = "", job=None):
    job = job or zhero.current()
    if action == "enqueue":
        task = globals()[job.task]
        return task.options(headers={"region": "eu"}).enqueue_soon(**arguments(task, f"{key} child")).id
    if action == "fail once" and job.attempt == 1:
        raise ConnectionError("down")
    if action == "discard once" and job.attempt == 1:
        raise zhero.Discard("down")
    return alert()


def edit(key: str = "", action: str = ""):
    return [tenant.get(), action]


def end(key: str = "", action: str = "", job=None):
    if action == "hang":  # until the test deletes the file
        Path(key).touch()
        while Path(key).exists():
            time.sleep(0.005)
    if action == "time out":
        zhero.current().set_timeout(0.001)
        while not zhero.current().cancelled:
            time.sleep(0.005)
        raise SystemExit  # An `Exception` would be the result of one item of a batch.
    if action == "crash":
        os._exit(1)
    errors = {
        "fail": ConnectionError("down"),
        "retry late": zhero.Retry("down", run_in=650),
        "discard": zhero.Discard("down"),
        "skip": zhero.Skip("unsubscribed"),
        "skip as expired": zhero.Skip("too late", expired=True),
    }
    if action in errors:
        raise errors[action]
    return key


@dataclass
class Receipt:
    name: str


def collect(one: Receipt | None, many: list[Receipt | None]):
    return [receipt and receipt.name for receipt in (one, *many)]


collect_thread = zhero.task(name="collect_thread")(collect)
collect_process = zhero.task(name="collect_process", executor="process")(collect)


@zhero.task
async def report(job_id: str): ...


END = for_each_executor(end, retries=1, backoff=0.001, on_failure=report)
END |= as_batch_tasks(end, retries=1, backoff=0.001, on_failure=report)
END_ONCE = for_each_executor(end, "_once", delivery="at_most_once", on_failure=report)
ALERT = for_each_executor(alert)
ALERT_BATCH = as_batch_tasks(alert)
EDIT = for_each_executor(edit, unique=zhero.Unique("key", then="replace"))
WORK = for_each_executor(work, unique="key", retries=1, backoff=0.001, on_failure=ALERT)
WORK |= as_batch_tasks(work, unique=True, retries=1, backoff=0.001, on_failure=ALERT)
