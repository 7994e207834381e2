"""A Celery application for the tests. It uses nothing of zhero but the broker URL and the attribute `zhero`."""

import json
import os
import signal
import time
from functools import partial
from pathlib import Path
from typing import Annotated

from celery import Celery, signals
from celery.backends.database import DatabaseBackend
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue

import zhero

FOLDER = Path(os.environ["SHOP_FOLDER"])

app = Celery("shop", broker="zhero://", backend=f"db+sqlite:///{FOLDER}/results.db")
app.conf.update(
    accept_content=["json", "pickle"],
    task_queues=[Queue("celery"), Queue("mail"), Queue("video", Exchange("media", "topic"), "video.#")],
    task_routes={"shop.where": {"queue": "mail"}},
    result_chord_retry_interval=0.1,
    **json.loads(os.environ.get("SHOP_SETTINGS", "{}")),
)


# A shared task would also be added to the applications of later tests.
task = partial(app.task, shared=False)


def note(event, *values):
    with (FOLDER / "events").open("a") as file:
        file.write(json.dumps([event, *values]) + "\n")


def wait_for(name):
    while not (FOLDER / name).exists():
        time.sleep(0.02)


@task
def add(x, y=0):
    note("add", x, y)
    return x + y


@task
def delegate(x):
    return add.delay(x).id


@task
def total(numbers):
    note("total", numbers)
    return sum(numbers)


@task(bind=True)
def where(self):
    request = self.request
    info = request.delivery_info
    return {"key": info["routing_key"], "priority": info["priority"], "headers": request.headers, "pid": os.getpid()}


@task(serializer="pickle")
def type_of(value):
    return type(value).__name__


@task
def fail(text):
    raise ValueError(text)


@task(bind=True, max_retries=2, zhero={"unique": "key"})
def flaky(self, key, failures, **options):
    note("flaky", key, self.request.retries)
    if self.request.retries < failures:
        raise self.retry(exc=ConnectionError("down"), **{"countdown": 0.05, **options})
    return self.request.retries


@task(soft_time_limit=0.1, time_limit=60)
def catches_soft_limit():
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@task(time_limit=0.2)
def sleep(seconds):
    time.sleep(seconds)
    return "slept"


@task(bind=True)
def bad_cleanup(self, name, action):
    note("bad_cleanup", name)
    try:
        time.sleep(600)
    except BaseException:
        if action == "retry":
            self.retry(countdown=0)
        if action == "exit":
            raise SystemExit(1) from None
        if action == "raise":
            raise ConnectionError("the rollback has failed") from None
    return "swallowed"


@task
def errback(request, error, traceback):
    note("errback", request.id, type(error).__name__)


@task(bind=True, acks_late=True)
def reject(self, requeue):
    if not self.request.delivery_info["redelivered"]:
        raise Reject("no", requeue=requeue)
    return "redelivered"


@task(bind=True)
def ignore(self):
    self.update_state(state="CUSTOM")
    raise Ignore


def crash_once(name):
    note("crash", name)
    if not (FOLDER / name).exists():
        (FOLDER / name).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


crash = task(name="shop.crash")(crash_once)
crash_late = task(name="shop.crash_late", acks_late=True, reject_on_worker_lost=True)(crash_once)


@task
def hold(name):
    note("hold", name)
    wait_for(name)
    return name


@task(acks_late=True)
def hold_late(name):
    return hold(name)


@task(bind=True)
def abort(self, ids):
    app.control.revoke([self.request.id, *ids], terminate=True)


@task(rate_limit="1/h")
def rare():
    return "ran"


@task(zhero={"unique": "name", "sensitive": ["token"]})
def hold_once(name, token=""):
    return hold(name)


@task
def per_customer(customer: Annotated[int, zhero.Limit(running=1)], name):
    return hold(name)


class FailingBackend(DatabaseBackend):
    def ResultSession(self, *args, **kwargs):
        if (FOLDER / "outage").exists():
            raise ConnectionError("the result backend is down")
        return super().ResultSession(*args, **kwargs)


@task(bind=True, _backend=FailingBackend(app=app, url=f"sqlite:///{FOLDER}/results.db", max_retries=0))
def in_outage(self, action):
    if self.request.retries:
        (FOLDER / "outage").unlink()
        return "retried"
    (FOLDER / "outage").touch()
    if action == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    raise self.retry(countdown=0)


@task
def leak(mib):
    globals()["leaked"] = b"x" * (mib << 20)
    return os.getpid()


def record_signal(signal, sender=None, request=None, task_id=None, headers=None, **_):
    request = request or (sender.request if signal is signals.task_success else None)
    if signal is signals.after_task_publish and sender == "shop.total" and (FOLDER / "hang").exists():
        (FOLDER / "hang").unlink()  # `celery.chord_unlock` has sent the body of a chord, and has not finished.
        time.sleep(600)
    note(signal.name, task_id or getattr(request, "id", None) or (headers or {}).get("id"))


for name in (
    *("before_task_publish", "after_task_publish", "task_received", "task_prerun", "task_postrun", "task_retry"),
    "task_success",
    *("task_failure", "task_revoked", "worker_init", "worker_process_init", "worker_ready", "worker_shutdown"),
):
    getattr(signals, name).connect(record_signal)
