"""The users of the application. They send each kind of request at the interval that the application names.

All instances share one machine, and a deploy can need more CPU time than it has. At a fixed rate, the owner's backlog
would then grow until requests time out, so the verdict would depend on the speed of the machine. Intervals therefore
grow when a thread gets too little done, because the cores are slow or shared among many threads. They do not depend on
the replies, so a stalled cluster still gets the full rate.
"""

import itertools
import math
import threading
import time

from .cpu_load import benchmark_ms, runnable_per_core
from .waiting import wait_for

FULL_RATE_BENCHMARK_MS = 5
"""The load has its full rate while a thread's share of a core would run the benchmark in this time.

At twice the time, the load has half its rate. With a limit of about 12 ms, the owner falls behind in `rolling`.
"""
STEP_S = 0.25
"""The part of an interval for which one sample of the run queue applies."""


def stretched_steps(interval_s):
    """Yield the times to wait for one interval. Each part is stretched by the machine's overload at its start."""
    count = math.ceil(interval_s / STEP_S)
    for _ in range(count):
        yield interval_s / count * max(1, benchmark_ms() * runnable_per_core() / FULL_RATE_BENCHMARK_MS)


class Load:
    def __init__(self, cluster, without):
        self._cluster = cluster
        self._without = without
        self._ended = threading.Event()
        self._repeated = set()
        self._threads = []

    def begin(self):
        traffic = wait_for("the list of requests", lambda: self._cluster.ask("traffic"))
        self._cluster.record("begin")
        for index, (name, every_s) in enumerate(traffic.items(), 1):
            if name not in self._without:
                keys = itertools.count(index * 10_000)
                if every_s:
                    self._repeated.add(name)
                    self._spawn(self._repeat, name, every_s, keys)
                else:
                    self._send(name, next(keys))

    def end(self):
        """Send no more requests, and wait for those whose instance can still reply."""
        # This request restores a schedule that a known loss has removed. On a busy machine, it may not have been due
        # since the new instances became ready.
        if "repeat_plans" in self._repeated:
            self._spawn(self._send, "repeat_plans", 0)
        self._ended.set()

        def is_idle():
            hanging = {
                thread
                for instance in self._cluster.instances
                if instance.retired
                for thread in instance.requests.copy()
            }
            return not any(thread.is_alive() and thread not in hanging for thread in self._threads)

        wait_for("the last requests", is_idle)

    def _spawn(self, function, *arguments):
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _repeat(self, name, every_s, keys):
        # Each request has its own thread, so that one that hangs at a lost pod does not hold up the others.
        while True:
            self._spawn(self._send, name, next(keys))
            if any(map(self._ended.wait, stretched_steps(every_s))):
                return

    def _send(self, name, argument, after_s=0.0, avoid=None):
        self._ended.wait(after_s)
        instance = self._cluster.pick(avoid)
        if instance is None:
            return
        sent = time.monotonic()
        try:
            reply = instance.get(f"/{name}/{argument}")
        except TimeoutError:
            if not instance.retired:
                self._cluster.record("error", request=name, error=f"no reply after {time.monotonic() - sent:.0f} s")
            return
        except OSError:  # servers close connections when they stop; the job, if any, is recorded by the application
            return
        if reply and "then" in reply:
            self._send(*reply["then"], avoid=instance)
