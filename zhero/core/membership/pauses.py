"""Pause rules, which keep the queued jobs of a task from starting anywhere in the cluster.

Every member stores all pause rules and applies them to its own shards. There is no coordinator. When a user pauses or
resumes a task, the member that receives the request sends the rule to all other members.

Each heartbeat contains a hash of the sender's tasks and pause rules. If a member has missed a rule, it receives a hash
that it does not recognize. It then requests the sender's tasks and rules.

A member stores the latest rule for each task and argument filter, up to `PAUSES_MAX_COUNT` rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..limits import PAUSES_MAX_COUNT, TOMBSTONE_MS
from ..schema.payloads import NO_PARAMS
from ..schema.values import Pause

ParamsMatcher = Callable[[bytes, bytes], bool]
"""A function `(params, where)` that returns whether a job matches the argument filter of a pause rule.

The job matches if its encoded arguments, `params`, contain every name and value in `where`.
"""


def never_matches(params: bytes, where: bytes) -> bool:
    """Return False for every job. This is the default `ParamsMatcher` of an engine that cannot decode arguments."""
    return False


class Pauses:
    """The pause rules that this node knows. A pause rule keeps some or all jobs of a task from starting.

    Attributes:
        tasks: Names of the tasks that are paused completely. The set is updated in place, so callers may keep it.
        wall_clock_offset_ms: Wall clock minus engine clock.
        has_changed: Whether the active rules have changed. The caller resets this flag after handling the change.
    """

    def __init__(self, matches: ParamsMatcher = never_matches) -> None:
        self._matches = matches
        self._latest: dict[tuple[str, bytes], Pause] = {}
        self._filters_by_task: dict[str, list[bytes]] = {}  # task -> argument filters of its partial pauses
        self.tasks: set[str] = set()
        self.wall_clock_offset_ms = 0
        self.has_changed = False

    @property
    def known(self) -> list[Pause]:
        """All stored pause rules, including the rules whose jobs have been resumed."""
        return list(self._latest.values())

    @property
    def active(self) -> list[Pause]:
        """The pause rules that are in effect, sorted by task."""
        return sorted(
            (pause for pause in self._latest.values() if not pause.is_lifted),
            key=lambda pause: (pause.task, pause.where),
        )

    def wall_clock_ms(self, now_ms: int) -> int:
        """Convert engine time to wall-clock time."""
        return now_ms + self.wall_clock_offset_ms

    def lacks_capacity_for(self, pause: Pause) -> bool:
        """Return whether `pause` is a new rule that cannot be stored, because the table of rules is full."""
        return len(self._latest) >= PAUSES_MAX_COUNT and (pause.task, pause.where) not in self._latest

    def make_update(self, task: str, where: bytes, duration_ms: int, now_ms: int, *, lifted: bool) -> Pause:
        """Create a rule that pauses the jobs of `task` that match `where`, or resumes them if `lifted` is true.

        The rule's timestamp is later than that of every known rule for the same jobs, so the new rule takes precedence.
        """
        previous, wall_ms = self._latest.get((task, where)), self.wall_clock_ms(now_ms)
        at_ms = wall_ms if previous is None else max(wall_ms, previous.at_ms + 1)
        return Pause(task, where, at_ms, wall_ms + duration_ms if duration_ms else 0, lifted)

    def merge(self, updates: Iterable[Pause], now_ms: int) -> None:
        """Store pause rules. Of two rules for the same task and filter, the rule with the later timestamp is kept."""
        wall_ms = self.wall_clock_ms(now_ms)
        for pause in updates:
            previous = self._latest.get((pause.task, pause.where))
            is_expired = 0 < pause.until_ms <= wall_ms or (pause.is_lifted and pause.at_ms + TOMBSTONE_MS <= wall_ms)
            if is_expired or self.lacks_capacity_for(pause) or (previous is not None and previous.at_ms >= pause.at_ms):
                continue
            self._latest[pause.task, pause.where] = pause
            if not (pause.is_lifted and (previous is None or previous.is_lifted)):
                self._rebuild_index()

    def tick(self, now_ms: int) -> None:
        """Remove the pause rules that have expired, and the rules whose jobs were resumed more than a day ago."""
        wall_ms = self.wall_clock_ms(now_ms)
        for key, pause in list(self._latest.items()):
            # A lifted pause is kept for a day. Otherwise a member that was away could bring the pause back.
            if pause.is_lifted and pause.at_ms + TOMBSTONE_MS <= wall_ms:
                del self._latest[key]
            elif not pause.is_lifted and 0 < pause.until_ms <= wall_ms:
                del self._latest[key]
                self._rebuild_index()

    def deadline_ms(self) -> int | None:
        """Return the time, on the engine's clock, at which the next pause rule expires, or None."""
        end_times_ms = [pause.until_ms for pause in self._latest.values() if pause.until_ms and not pause.is_lifted]
        return min(end_times_ms) - self.wall_clock_offset_ms if end_times_ms else None

    def _rebuild_index(self) -> None:
        self.has_changed = True
        self.tasks.clear()
        self._filters_by_task.clear()
        for pause in self.active:
            if pause.where == NO_PARAMS:
                self.tasks.add(pause.task)
            else:
                self._filters_by_task.setdefault(pause.task, []).append(pause.where)

    @property
    def partial_pauses(self) -> tuple[Callable[[str, bytes], bool] | None, set[str]]:
        """The pause rules that affect only jobs with certain arguments, as a pair `(is_paused, task_names)`.

        `is_paused(task, params)` returns whether a job with these encoded arguments is paused. `task_names` is the set
        of tasks that have such a rule. If there are no such rules, `is_paused` is None.
        """
        return (self._is_job_paused if self._filters_by_task else None), set(self._filters_by_task)

    def _is_job_paused(self, task: str, params: bytes) -> bool:
        return any(self._matches(params, where) for where in self._filters_by_task.get(task, ()))
