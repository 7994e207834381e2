"""The tasks of `test_job_entrances.py` and `test_job_endings.py`, once for each executor."""

from contextvars import ContextVar

import zhero

EXECUTORS = ("async", "thread", "process")
tenant = ContextVar("tenant", default="public")


def for_each_executor(function, **options):
    """Return a task by executor, and give each a name in this module, by which a child process imports it."""

    async def coroutine(key: str = "", action: str = ""):
        return function(key, action)

    tasks = {}
    for executor in EXECUTORS:
        name = f"{function.__name__}_{executor}"
        own = {option: value[executor] if isinstance(value, dict) else value for option, value in options.items()}
        decorate = zhero.task(name=name, executor=executor, **own)
        tasks[executor] = globals()[name] = decorate(coroutine if executor == "async" else function)
    return tasks


def alert(key: str = "", action: str = ""):
    return [tenant.get(), zhero.current().headers.get("region")]


def work(key: str = "", action: str = ""):
    job = zhero.current()
    if action == "enqueue":
        return globals()[job.task].options(headers={"region": "eu"}).enqueue_soon(f"{key} child").id
    if action == "fail once" and job.attempt == 1:
        raise ConnectionError("down")
    if action == "discard once" and job.attempt == 1:
        raise zhero.Discard("down")
    return alert()


ALERT = for_each_executor(alert)
WORK = for_each_executor(work, unique="key", retries=1, backoff=0.001, on_failure=ALERT)
