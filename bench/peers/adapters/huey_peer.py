"""Adapter for Huey, with threads, blocking reads and no results. A job is removed from Redis before it runs."""

import os
import time
from collections.abc import Iterable

from common import PROCESSES, REDIS, SLOTS, TO, WORK_S, mark, mark_end, use_cpu
from huey import RedisHuey
from huey.storage import RedisStorage

REPLICA_TIMEOUT_MS = 10_000


class ReplicatedStorage(RedisStorage):
    """A storage whose enqueue returns once a replica has acknowledged the job. Both commands share a round trip."""

    def enqueue(self, data: bytes, priority: int | None = None) -> None:
        with self.conn.pipeline(transaction=False) as pipeline:
            _, replicas = pipeline.lpush(self.queue_key, data).wait(1, REPLICA_TIMEOUT_MS).execute()
        if replicas < 1:
            raise TimeoutError("the Redis replica did not acknowledge the job")


STORAGE = ReplicatedStorage if os.environ.get("BENCH_REPLICATED") == "1" else RedisStorage
huey = RedisHuey("bench", url=REDIS, results=False, storage_class=STORAGE)
WORKER = [
    *("-m", "huey.bin.huey_consumer", "huey_peer.huey", "--quiet"),
    *("-k", "process" if PROCESSES else "thread", "-w", str(PROCESSES or SLOTS)),
]


@huey.task()
def no_op(to: str, number: int) -> None:
    mark(number)


@huey.task()
def work(to: str, number: int) -> None:
    mark(number)
    time.sleep(WORK_S)
    mark_end(number)


@huey.task()
def compute(to: str, number: int) -> None:
    use_cpu()
    mark(number)


class Producer:
    """A producer that makes one round trip per job."""

    def open(self) -> None:
        huey.storage.conn.ping()

    def one(self, number: int, to: str = TO) -> None:
        no_op(to=to, number=number)

    def many(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            no_op(to=TO, number=number)

    def later(self, number: int, span_s: float) -> None:
        no_op.schedule(kwargs={"to": TO, "number": number}, delay=span_s)

    def work(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            work(to=TO, number=number)

    def compute(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            compute(to=TO, number=number)

    def close(self) -> None:
        huey.storage.conn.close()
