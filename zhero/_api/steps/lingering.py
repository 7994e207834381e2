"""A run that expects a letter soon *lingers*: it waits briefly without its slot, because a replay would cost more."""

import threading
from collections.abc import Callable

from zhero._system.concurrency.bell import Bell
from zhero._system.concurrency.blocking import running_loop

from .state import RunState

LINGER_MIN_S, LINGER_MAX_S = 0.1, 3.0
LINGER_S_PER_ENTRY = 0.001
"""A run lingers for several times as long as its replay would take, so replays use only a small part of the time."""
_CHECK_S = 0.05
# Each lingering job can keep a database connection, so further ones are suspended at once.
_coroutines, _threads = threading.Semaphore(32), threading.Semaphore(8)


def linger_s(state: RunState) -> float:
    """Return for how long after its last wait has begun or ended a run may linger."""
    running, loop = state.running, running_loop()
    can_free_slot = running.node is not None and (loop is None or loop is state.channel.loop)
    # A child may need its parent's permit, and a step that is running needs the slot.
    is_harmful = running.run.header.limits or state.running_tries or running.must_yield
    if state.settings.is_test or is_harmful or not can_free_slot:
        return 0
    return min(max(LINGER_MIN_S, LINGER_S_PER_ENTRY * state.entry_count), LINGER_MAX_S)


async def linger(state: RunState, bell: Bell, may_go_on: Callable[[], bool]) -> bool:
    """Wait without a slot until the bell rings, or for as long as allowed. Return False if too many jobs do so."""

    async def nap() -> None:
        while not bell.is_rung and state.is_open() and may_go_on():
            await bell.nap(_CHECK_S)

    places = _threads if running_loop() is None else _coroutines
    if not places.acquire(blocking=False):
        return False
    try:
        if places is _threads:
            with state.channel.waiting_sync():
                await nap()
        else:
            async with state.channel.waiting():
                await nap()
    finally:
        places.release()
    return True
