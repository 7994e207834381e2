"""The replicated state of a shard's limits, with which a new primary keeps the rates and pauses of the old one."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ..schema.constraints import LimitHistory, PoolKey, RateLimiterState

STATES_MAX_COUNT = 10_000
"""The maximum number of permit pools whose state is stored. The state that changed least recently is dropped first."""
PRUNE_ABOVE_COUNT = 1_000
"""The number of stored states above which the expired ones are removed."""


def merge_histories(first: LimitHistory, second: LimitHistory) -> LimitHistory:
    """Merge two histories of one permit pool. The later start wins, and the pause with the higher version."""
    pauses = [history.pause for history in (first, second) if history.pause is not None]
    return replace(first, started_at_ms=max(first.started_at_ms, second.started_at_ms), pause=max(pauses, default=None))


class LimiterStates:
    """The stored state of each permit pool that has a slow rate limit or has been paused.

    Attributes:
        until_ms: The time until which each pool was used up, according to the rate at that time.
        histories: The last start and the last pause of each pool. A journal of zhero 0.2.0 has none.
    """

    def __init__(self) -> None:
        self.until_ms: dict[PoolKey, int] = {}
        self.histories: dict[PoolKey, LimitHistory] = {}
        self._prune_count = PRUNE_ABOVE_COUNT

    def add(self, states: Iterable[RateLimiterState], started_at_ms: int = 0) -> None:
        """Store the states of rate limits. `started_at_ms` is the time of the start that caused them, if any."""
        for name, value, until_ms in states:
            self.until_ms[name, value] = max(until_ms, self.until_ms.pop((name, value), 0))
            if len(self.until_ms) > STATES_MAX_COUNT:
                del self.until_ms[next(iter(self.until_ms))]
            if started_at_ms:
                self.merge([LimitHistory(name, value, started_at_ms)])

    def merge(self, histories: Iterable[LimitHistory]) -> None:
        """Merge `histories` into the stored ones."""
        for history in histories:
            key = history.name, history.value
            self.histories[key] = merge_histories(history, self.histories.pop(key, history))
            if len(self.histories) > STATES_MAX_COUNT:
                del self.histories[next(iter(self.histories))]

    def export(self) -> list[RateLimiterState]:
        """Return `until_ms` in the form that is sent and stored."""
        return [RateLimiterState(name, value, until_ms) for (name, value), until_ms in self.until_ms.items()]

    def prune(self, now_ms: int) -> None:
        """Remove the states that no longer delay any job, if there are many states."""
        if len(self.until_ms) > self._prune_count:
            for key in [key for key, until_ms in self.until_ms.items() if until_ms <= now_ms]:
                del self.until_ms[key]
                self.histories.pop(key, None)
            self._prune_count = PRUNE_ABOVE_COUNT + 2 * len(self.until_ms)
