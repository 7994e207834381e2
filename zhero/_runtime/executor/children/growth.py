"""Decide whether a job gets a new child process or waits for a busy one.

More children than cores cost memory and start time, and do not run brief CPU-bound jobs any faster. Such a job
therefore waits if each core has one already. Jobs that block or run for long get a child each, up to the worker slots.
"""

import asyncio
import math
from collections import deque
from typing import Protocol

from zhero._system.os.cpus import core_count

from .connection import Child

BRIEF_S = 0.1
"""A job that has had its child for longer than this does not make other jobs wait."""


class Job(Protocol):
    """A job of the pool. `child` is None until the task's code has begun."""

    child: Child | None


class Growth:
    """The queue of the jobs that wait for a child."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._core_count = core_count()
        self._slow_tasks: set[str] = set()  # the tasks whose latest jobs have blocked or run for long
        self._blocked_streaks: dict[str, int] = {}  # how many consecutive jobs of each task have blocked
        # The admitted jobs that are expected to be brief, each with its task and the time at which it got its child.
        self._brief: dict[Job, tuple[str, float]] = {}
        self._waiting: deque[tuple[Job, str, asyncio.Future[Child | None]]] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def must_wait(self, task: str) -> bool:
        """Return whether a job for which no child is idle must call `wait`."""
        return len(self._brief) >= self._core_count and task not in self._slow_tasks

    def wait(self, job: Job, task: str) -> asyncio.Future[Child | None]:
        """Return a future of the child that another job has released, or of None if the job may start a child."""
        future: asyncio.Future[Child | None] = self._loop.create_future()
        self._waiting.append((job, task, future))
        if self._timer is None:
            self._check_running()
        return future

    def admit(self, job: Job, task: str, *, has_child: bool) -> None:
        """Record that a job has a child, or is about to start one."""
        if task not in self._slow_tasks:
            self._brief[job] = task, self._loop.time() if has_child else math.inf

    def pass_on(self, child: Child) -> bool:
        """Give a child to the job that has waited longest. Return False if no job is waiting."""
        while self._waiting:
            job, task, future = self._waiting.popleft()
            if not future.done():
                self.admit(job, task, has_child=True)
                future.set_result(child)
                return True
        return False

    def record_run(self, task: str, *, has_blocked: bool, is_long: bool) -> None:
        """Record how the latest job of a task has used its child."""
        # The first job in each child often blocks, for example in an import, and says little about the others.
        streak = self._blocked_streaks[task] = self._blocked_streaks.get(task, 0) + 1 if has_blocked else 0
        if not (is_long or streak > self._core_count):
            self._slow_tasks.discard(task)
        elif task not in self._slow_tasks:
            self._slow_tasks.add(task)
            self._admit_waiting()

    def remove(self, job: Job) -> None:
        if self._brief.pop(job, None) is not None and len(self._brief) < self._core_count:
            self._admit_waiting()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _admit_waiting(self) -> None:
        waiting, self._waiting = self._waiting, deque()
        for job, task, future in waiting:
            if future.done():
                continue
            if self.must_wait(task):
                self._waiting.append((job, task, future))
            else:
                self.admit(job, task, has_child=False)
                future.set_result(None)

    def _check_running(self) -> None:
        """Let jobs start their own children if the jobs that they wait for are not brief."""
        now = self._loop.time()
        for job, (task, since) in list(self._brief.items()):
            if now - since >= BRIEF_S:
                del self._brief[job]
                if job.child is not None:  # A slow start of the child says nothing about the task.
                    self._slow_tasks.add(task)
        self._admit_waiting()
        next_at = min([since for _, since in self._brief.values()] + [now]) + BRIEF_S
        self._timer = self._loop.call_at(next_at, self._check_running) if self._waiting else None
