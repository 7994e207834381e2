"""Adapter for Dramatiq, with one multi-threaded worker process. Jobs are acknowledged after they run."""

import time
from collections.abc import Iterable

import dramatiq
from common import PROCESSES, REDIS, SLOTS, TO, WORK_S, mark, mark_end, use_cpu
from dramatiq.brokers.redis import RedisBroker

broker = RedisBroker(url=REDIS)
dramatiq.set_broker(broker)
WORKER = [
    *("-m", "dramatiq", "dramatiq_peer", "--skip-logging"),
    *("--processes", str(PROCESSES or 1), "--threads", str(SLOTS)),
]


@dramatiq.actor
def no_op(to: str, number: int) -> None:
    mark(number)


@dramatiq.actor
def work(to: str, number: int) -> None:
    mark(number)
    time.sleep(WORK_S)
    mark_end(number)


@dramatiq.actor
def compute(to: str, number: int) -> None:
    use_cpu()
    mark(number)


class Producer:
    """A producer that makes one round trip per job. A Dramatiq group also sends its messages one by one."""

    def open(self) -> None:
        broker.client.ping()

    def one(self, number: int, to: str = TO) -> None:
        no_op.send(to=to, number=number)

    def many(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            no_op.send(to=TO, number=number)

    def later(self, number: int, span_s: float) -> None:
        no_op.send_with_options(kwargs={"to": TO, "number": number}, delay=round(span_s * 1000))

    def work(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            work.send(to=TO, number=number)

    def compute(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            compute.send(to=TO, number=number)

    def close(self) -> None:
        broker.close()
