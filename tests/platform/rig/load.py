"""The users of the application. They send each kind of request at the interval that the application names."""

import itertools
import threading
import time

from .pace import STEP_S, Pace
from .waiting import wait_for


class Load:
    def __init__(self, cluster, without):
        self._cluster = cluster
        self._without = without
        self._ended = threading.Event()
        self._repeated = set()
        self._threads = []
        self._pace = Pace(cluster.starved_s)

    def begin(self):
        traffic = wait_for("the list of requests", lambda: self._cluster.ask("traffic"))
        self._cluster.record("begin")
        self._spawn(self._measure_pace)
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

    def _measure_pace(self):
        while not self._ended.wait(STEP_S):
            self._pace.measure()

    def _repeat(self, name, every_s, keys):
        # Each request has its own thread, so that one that hangs at a lost pod does not hold up the others.
        while True:
            self._spawn(self._send, name, next(keys))
            if any(map(self._ended.wait, self._pace.steps(every_s))):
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
