"""Pauses: rules that keep accepted jobs from starting anywhere in the cluster.

Every member stores all pauses and applies them to its own shards, so pauses need no coordinator and no failover. A
member that is asked to pause or resume a task sends the update to all others at once. Pauses travel with the task table
and are part of its hash, so the heartbeats of a member reveal that it has missed an update.

The store holds the latest update for each task and argument filter, up to `PAUSES_MAX_COUNT`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..limits import PAUSES_MAX_COUNT, TOMBSTONE_MS
from ..schema.values import NO_PARAMS, Pause

Matches = Callable[[bytes, bytes], bool]
"""A function that returns whether a job's encoded arguments contain all the names and values of a pause's filter."""


def never(params: bytes, where: bytes) -> bool:
    """Match no job. This is the default for an engine that cannot decode arguments."""
    return False


class Pauses:
    """The pauses that this node knows.

    Attributes:
        tasks: Names of the tasks that are paused completely. The set is updated in place, so callers may keep it.
        wall_clock_offset_ms: Wall clock minus engine clock.
        has_changed: Whether the active pauses have changed. The caller resets it after handling the change.
    """

    def __init__(self, matches: Matches = never) -> None:
        self._matches = matches
        self._known: dict[tuple[str, bytes], Pause] = {}
        self._some: dict[str, list[bytes]] = {}  # task -> argument filters of its partial pauses
        self.tasks: set[str] = set()
        self.ahead_ms = 0
        self.has_changed = False

    @property
    def known(self) -> list[Pause]:
        """All stored pauses, including lifted ones, for sending to other members."""
        return list(self._known.values())

    @property
    def active(self) -> list[Pause]:
        """The pauses that are in effect, sorted by task."""
        return sorted((it for it in self._known.values() if not it.is_lifted), key=lambda it: (it.task, it.where))

    def now(self, now_ms: int) -> int:
        """Convert engine time to wall-clock time."""
        return now_ms + self.ahead_ms

    def is_full(self, pause: Pause) -> bool:
        """Return whether the pause is new and the store is full."""
        return len(self._known) >= PAUSES_MAX_COUNT and (pause.task, pause.where) not in self._known

    def word(self, task: str, where: bytes, for_ms: int, now_ms: int, *, lifted: bool) -> Pause:
        """Create an update that pauses or resumes jobs, with a timestamp later than all earlier updates for them."""
        before, now = self._known.get((task, where)), self.now(now_ms)
        at_ms = now if before is None else max(now, before.at_ms + 1)
        return Pause(task, where, at_ms, now + for_ms if for_ms else 0, lifted)

    def learn(self, told: Iterable[Pause], now_ms: int) -> None:
        """Merge pause updates into the store. For the same task and filter, the later wall-clock timestamp wins."""
        now = self.now(now_ms)
        for pause in told:
            before = self._known.get((pause.task, pause.where))
            is_over = 0 < pause.until_ms <= now or (pause.is_lifted and pause.at_ms + TOMBSTONE_MS <= now)
            if is_over or self.is_full(pause) or (before is not None and before.at_ms >= pause.at_ms):
                continue
            self._known[pause.task, pause.where] = pause
            if not (pause.is_lifted and (before is None or before.is_lifted)):
                self._change()

    def tick(self, now_ms: int) -> None:
        """Remove pauses that have expired, and pauses that were lifted long ago."""
        now = self.now(now_ms)
        for key, pause in list(self._known.items()):
            # A lifted pause is kept for a day. Otherwise a member that was away could bring the pause back.
            if pause.is_lifted and pause.at_ms + TOMBSTONE_MS <= now:
                del self._known[key]
            elif not pause.is_lifted and 0 < pause.until_ms <= now:
                del self._known[key]
                self._change()

    def deadline_ms(self) -> int | None:
        """Return the engine time at which the next pause expires, or None."""
        ends = [it.until_ms for it in self._known.values() if it.until_ms and not it.is_lifted]
        return min(ends) - self.ahead_ms if ends else None

    def _change(self) -> None:
        self.has_changed = True
        self.tasks.clear()
        self._some.clear()
        for pause in self.active:
            if pause.where == NO_PARAMS:
                self.tasks.add(pause.task)
            else:
                self._some.setdefault(pause.task, []).append(pause.where)

    @property
    def some(self) -> tuple[Callable[[str, bytes], bool] | None, set[str]]:
        """The pauses that affect only jobs with certain arguments.

        The value is a pair: a function of task name and arguments that returns whether a job is paused (None if there
        are no such pauses), and the names of the affected tasks.
        """
        return (self._holds if self._some else None), set(self._some)

    def _holds(self, task: str, params: bytes) -> bool:
        return any(self._matches(params, where) for where in self._some.get(task, ()))
