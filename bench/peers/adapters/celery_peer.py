"""Adapter for Celery: prefork pool, late acks, and no results, events or gossip. It prefetches only short jobs."""

import time
from collections.abc import Iterable

from celery import Celery
from common import LONG, PROCESSES, REDIS, SLOTS, TO, WORK_S, mark, mark_end, use_cpu

app = Celery("bench", broker=REDIS)
app.conf.update(
    task_acks_late=True,
    task_ignore_result=True,
    worker_prefetch_multiplier=1 if LONG else 4 if PROCESSES else 64,
    worker_send_task_events=False,
    worker_enable_remote_control=False,
    broker_connection_retry_on_startup=True,
)
WORKER = [
    *("-m", "celery", "-A", "celery_peer", "worker", "--pool=prefork"),
    f"--concurrency={PROCESSES or (SLOTS if LONG else 1)}",
    *("--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=ERROR"),
]


@app.task
def no_op(to: str, number: int) -> None:
    mark(number)


@app.task
def work(to: str, number: int) -> None:
    mark(number)
    time.sleep(WORK_S)
    mark_end(number)


@app.task
def compute(to: str, number: int) -> None:
    use_cpu()
    mark(number)


class Producer:
    """A producer that makes one round trip per job, because Celery has no bulk call for Redis.

    Bulk and delayed enqueues reuse one Celery producer.
    """

    def open(self) -> None:
        self._producer = app.amqp.producer_pool.acquire(block=True)

    def one(self, number: int, to: str = TO) -> None:
        no_op.apply_async(kwargs={"to": to, "number": number})

    def many(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            no_op.apply_async(kwargs={"to": TO, "number": number}, producer=self._producer)

    def later(self, number: int, span_s: float) -> None:
        no_op.apply_async(kwargs={"to": TO, "number": number}, countdown=span_s, producer=self._producer)

    def work(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            work.apply_async(kwargs={"to": TO, "number": number}, producer=self._producer)

    def compute(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            compute.apply_async(kwargs={"to": TO, "number": number}, producer=self._producer)

    def close(self) -> None:
        self._producer.release()
