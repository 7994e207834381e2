"""The durable waits of one run, and the decision to suspend it."""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import NamedTuple, NoReturn

from ..concurrency.blocking import sleep
from ..core.limits import DURATION_MAX_MS
from ..diagnostics.logger import LOG
from ..runtime.execution.slots import describe_job
from .branches import SETTLE_S, current_branch, find_working_tasks, settle
from .state import JobSleeping, JobWaiting, RunState

LIVE_WAIT_MS = 1_000
"""A wait of at most this length keeps the job running, because a suspension would cost more."""
POLL_MAX_S = 1.0
"""The longest interval at which a waiting branch checks whether it can go on, or whether the run can be suspended."""
WARN_AFTER_S = 30.0
"""How long other asyncio tasks may keep a waiting job from being suspended before that is logged."""


class Wait(NamedTuple):
    """The reason why a branch waits. `until_ms` is None if the wait has no limit."""

    until_ms: int | None
    text: str
    is_for_message: bool = False


class Waits:
    """The branches of a run that wait. Each of them checks whether the whole run is idle."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._waits: list[tuple[object, Wait]] = []  # each with its branch
        self._inspect_at = self._ask_node_at = 0.0
        self._warn_at: float | None = None

    async def wait(self, wait: Wait, is_over: Callable[[], Awaitable[bool]] | None = None) -> None:
        """Return at the end of a wait, or as soon as `is_over` is true. If no branch works, suspend the run instead."""
        interval_s, live_ms = SETTLE_S, 0 if self._state.settings.is_test else LIVE_WAIT_MS
        with self._waiting(wait):
            while (left_ms := DURATION_MAX_MS if wait.until_ms is None else wait.until_ms - self._state.now_ms()) > 0:
                if left_ms <= live_ms:
                    with self._state.busy():
                        await sleep(min(left_ms / 1000, SETTLE_S * 5))
                else:
                    await self._suspend_if_idle()
                    await sleep(min(left_ms / 1000, interval_s))
                    interval_s = min(2 * interval_s, POLL_MAX_S)
                self._state.require_open()
                if is_over is not None and await is_over():
                    return

    async def restart(self, text: str) -> NoReturn:
        """End the run as soon as no branch works, so that the job continues at once in a new run."""
        with self._waiting(Wait(self._state.now_ms(), text)):
            while True:
                await self._suspend_if_idle(is_forced=True)
                await sleep(SETTLE_S)
                self._state.require_open()

    async def leave_if_stopping(self) -> None:
        if self._state.running.must_yield:
            await self.restart("continuing on another node")

    @contextmanager
    def _waiting(self, wait: Wait) -> Generator[None]:
        entry = current_branch(), wait
        self._waits.append(entry)
        try:
            yield
        finally:
            self._waits.remove(entry)
            self._state.activity += 1

    async def _suspend_if_idle(self, *, is_forced: bool = False) -> None:
        """Suspend the run unless a branch works. With `is_forced`, only steps count as work."""
        if self._state.busy_count:
            return
        activity = self._state.activity
        await settle()
        self._state.require_open()
        is_working = self._state.activity == activity and not is_forced and await self._must_stay()
        self._state.require_open()
        if self._state.busy_count or self._state.activity != activity or is_working:
            return
        if self._state.deferred:
            await self._state.save_deferred()
            return
        waits = [wait for _, wait in self._waits.copy()]
        now_ms = self._state.now_ms()
        delay_ms = min([DURATION_MAX_MS, *[wait.until_ms - now_ms for wait in waits if wait.until_ms is not None]])
        kind = JobWaiting if any(wait.is_for_message for wait in waits) else JobSleeping
        self._state.suspend(kind(_describe(waits), run_in=max(0, delay_ms) / 1000))

    async def working_tasks(self) -> list[str]:
        """Return the functions of the job's other asyncio tasks that wait for anything but zhero and each other."""
        waiting = {current_branch(), *[branch for branch, _ in self._waits.copy()]}
        return await find_working_tasks(self._state.scope, waiting)

    async def _must_stay(self) -> bool:
        """Return whether asyncio tasks keep the waiting job from being suspended. On a stopping node, they do not."""
        if (now := time.monotonic()) < self._inspect_at:  # Another branch has just looked.
            return True
        self._inspect_at = now + SETTLE_S
        if not (names := await self.working_tasks()):
            return False
        if now >= self._ask_node_at:
            self._ask_node_at = now + POLL_MAX_S
            await self._state.save()  # The reply shows whether the node is stopping.
        await self.leave_if_stopping()
        self._warn_at = self._warn_at or now + WARN_AFTER_S
        if now >= self._warn_at:
            self._warn_at = math.inf
            LOG.warning(
                "! %s waits but cannot be suspended, because %s awaits something outside a step or has a timeout of "
                "asyncio: move that work into a step, and use the `timeout` of `receive`",
                describe_job(self._state.running.run),
                names[0],
            )
        return True


def _describe(waits: list[Wait], max_count: int = 3) -> str:
    texts = [*dict.fromkeys(wait.text for wait in sorted(waits, key=lambda wait: not wait.is_for_message))]
    return ", ".join(texts[:max_count]) + (f" and {len(texts) - max_count} more" if len(texts) > max_count else "")
