"""The branches of a run, which are its asyncio tasks and threads, and a consistent view of what they wait for."""

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from functools import cached_property
from typing import Any, NamedTuple

from zhero._runtime.executor.context import CURRENT_STEP
from zhero._runtime.executor.step_scope import SCOPE, StepScope
from zhero._system.concurrency.blocking import running_loop, sleep

from .asyncio_internals import Stack, Timeout, Timer, timers_of

SETTLE_S = 0.02
SETTLE_ITERATIONS = 20
_LEVELS_MAX_COUNT = 100
"""The most nested tasks, and the most timeouts in one task, that are searched. Each number is saved as a byte."""


class Branch(NamedTuple):
    """An asyncio task or the id of a thread, with the id under which it saves its calls."""

    owner: object
    id: bytes
    is_cleanup: bool = False
    """Whether it has begun after the job's cancellation."""


BRANCH: ContextVar[Branch] = ContextVar("zhero_branch")
"""The parallel branch that has last made a call in this context."""


async def settle(seconds: float = SETTLE_S) -> None:
    """Give the other branches some time, and then some iterations of a busy event loop, to reach their next call."""
    await sleep(seconds)
    for _ in range(SETTLE_ITERATIONS if running_loop() else 0):
        await asyncio.sleep(0)


def current_branch() -> object:
    """Return the calling asyncio task, or else the id of the calling thread."""
    return (running_loop() and asyncio.current_task()) or threading.get_ident()


def shield_from_anyio() -> AbstractContextManager[object]:
    """Keep an expired cancel scope from cancelling the caller again in every iteration of the event loop."""
    return sys.modules["anyio"].CancelScope(shield=True) if "anyio" in sys.modules else nullcontext()


class JobTasks:
    """The asyncio tasks of a job at one moment. It is valid only until the next task runs."""

    def __init__(self, scope: StepScope) -> None:
        self._scope = scope
        self._stacks: dict[object, Stack] = {}

    def owns(self, context: Context) -> bool:
        """Return whether a context is the job's and outside its steps, in which a library may start lasting work."""
        return context.get(SCOPE) is self._scope and CURRENT_STEP not in context

    def has(self, task: Any) -> bool:
        return task is self._scope.main or (isinstance(task, asyncio.Task) and self.owns(task.get_context()))

    @cached_property
    def all(self) -> set[asyncio.Task[Any]]:
        return {*filter(self.has, asyncio.all_tasks())}

    @cached_property
    def timers(self) -> list[Timer]:
        """The timers that the job's own code has set, except those of `asyncio.sleep`."""
        timers = timers_of(asyncio.get_running_loop(), self.owns)
        return [timer for timer in timers if not timer.function.module.startswith("zhero.")]

    @cached_property
    def contended(self) -> list[tuple[Any, list[object]]]:
        """Each lock or semaphore that a task waits for, with the tasks of the job that are inside its block."""
        stacks = {task: self.stack_of(task) for task in self.all}
        locks = {id(stack.lock): stack.lock for stack in stacks.values() if stack.lock is not None}
        return [
            (lock, [task for task, stack in stacks.items() if key in map(id, stack.managers)])
            for key, lock in locks.items()
        ]

    def stack_of(self, task: object) -> Stack:
        if task not in self._stacks:
            self._stacks[task] = Stack(task, self.awaitable_of(task))
        return self._stacks[task]

    def awaitable_of(self, task: object) -> object:
        """Return the task's function for the main task, which also runs other jobs, and otherwise None."""
        return self._scope.awaitable if task is self._scope.main else None

    def threads_of(self, task: object) -> list[Branch]:
        """Return the branches in threads that a task has started and awaits, as with `asyncio.to_thread`."""
        branches = [context[BRANCH] for context in self.stack_of(task).contexts if BRANCH in context]
        return [branch for branch in branches if isinstance(branch.owner, int)]

    def timeouts_around(self, task: object) -> dict[bytes, Timeout]:
        """Return the timeouts that would cancel a task, outermost first, by their locations.

        A location is the number of tasks between the timeout and `task`, and the timeout's position in its own task.
        """
        return {} if isinstance(task, int) else dict(reversed([*self._timeouts_from(task)]))

    def own_timeouts(self, task: object) -> dict[bytes, Timeout]:
        """Like `timeouts_around`, but only those that the task has entered itself, for which no other task is read."""
        return dict(reversed([*self._timeouts_from(task, 1)]))

    def _timeouts_from(self, task: object, level_count: int = _LEVELS_MAX_COUNT) -> Iterator[tuple[bytes, Timeout]]:
        count = _LEVELS_MAX_COUNT
        for level in range(level_count):
            stack = self.stack_of(task)
            sources = [timeout.source for timeout in stack.timeouts]
            # The locations in records of zhero 0.4.0 count only the direct timeouts, so those come first.
            numbered = [*dict.fromkeys([item for item in stack.direct_timeouts if item in sources] + sources)]
            for timeout in reversed(stack.timeouts[:count]):
                yield bytes((level, numbered.index(timeout.source))), timeout
            if task is self._scope.main or level + 1 == level_count or task not in self._parents:
                return
            task, count = self._parents[task]

    @cached_property
    def _parents(self) -> dict[object, tuple[object, int]]:
        return {child: (task, count) for task in self.all for child, count in self.stack_of(task).children.items()}
