"""Pause rules, which keep the queued jobs of a task from starting anywhere in the cluster.

Every member stores all pause rules and applies them to its own shards. There is no coordinator. When a user pauses or
resumes a task, the member that receives the request sends the rule to all other members.

Each heartbeat contains a hash of the sender's tasks and pause rules. If a member has missed a rule, it receives a hash
that it does not recognize. It then requests the sender's tasks and rules.

A member stores the latest rule for each task and filter (`selectors.py`), up to `PAUSES_MAX_COUNT` rules. A rule that
has expired or was lifted stays as a tombstone, because a member can return with an older rule after any time. Only a
full table drops tombstones, starting with the oldest.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from heapq import nsmallest

from zhero._model.rules.codec import NO_CODEC, Codec
from zhero._model.rules.matcher import Matcher
from zhero._model.rules.policies import Policies, work_of
from zhero._model.schema.limits import PAUSES_MAX_COUNT
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.queues import QUEUE_PAUSE_PREFIX
from zhero._model.schema.selectors import ANY_TASK, selector_of
from zhero._model.schema.stored_as_jobs import stores_records
from zhero._model.schema.values import Header, Pause, WorkKey

from ..effects.time import Time
from .renames import Renames


def _rank(pause: Pause) -> tuple[int, bool, bool, int]:
    """Return the sort key by which rules for the same jobs win. Of two simultaneous rules, the longer pause wins."""
    return pause.at_ms, not pause.is_lifted, not pause.until_ms, pause.until_ms


class Pauses:
    """The pause rules that this node knows. A pause rule keeps some or all jobs of a task from starting.

    Attributes:
        known: All stored rules, including the tombstones. The list is replaced whenever a rule changes.
        tasks: Names of the tasks that are paused completely, and of the paused queues with `QUEUE_PAUSE_PREFIX`. The
            set is updated in place, so callers may keep it.
        has_changed: Whether the active rules have changed. The caller resets this flag after handling the change.
    """

    def __init__(self, time: Time, codec: Codec = NO_CODEC, renames: Renames | None = None) -> None:
        self._time = time
        self._renames = renames or Renames()
        self._codec = codec
        self._active: dict[tuple[str, bytes], Pause] = {}
        self._tombstones: dict[tuple[str, bytes], Pause] = {}
        self.known: list[Pause] = []
        # The rules with a filter, by task and then by their first tag or None. Many tenants can be paused at once.
        self._partial: dict[str, dict[tuple[str, str] | None, list[tuple[Matcher, Pause]]]] = {}
        self.tasks: set[str] = set()
        self.has_changed = False

    @property
    def active(self) -> list[Pause]:
        """The pause rules that are in effect, sorted by task."""
        return [self._active[key] for key in sorted(self._active)]

    def is_paused(self, work: WorkKey) -> bool:
        """Return whether a rule pauses the whole task or the queue of these jobs."""
        return bool(self.tasks) and (work[0] in self.tasks or QUEUE_PAUSE_PREFIX + work[2] in self.tasks)

    def applies_to(self, header: Header, params: bytes, policies: Policies) -> bool:
        """Return whether any rule pauses a job."""
        if not self.known:
            return False
        return self.is_paused(work_of(header, policies)) or any(self.partial_rules(header, params, policies))

    def _latest(self, key: tuple[str, bytes]) -> Pause | None:
        return self._active.get(key) or self._tombstones.get(key)

    def lacks_capacity_for(self, pause: Pause) -> bool:
        """Return whether `pause` is a new rule that cannot be stored, because the table of rules is full."""
        return len(self._active) >= PAUSES_MAX_COUNT and (pause.task, pause.where) not in self._active

    def make_update(self, task: str, where: bytes, duration_ms: int, now_ms: int, *, lifted: bool) -> Pause:
        """Create a rule that pauses the jobs of `task` that match `where`, or resumes them if `lifted` is true.

        The rule's timestamp is later than that of every known rule for the same jobs, so the new rule takes precedence.
        """
        previous, wall_ms = self._latest((task, where)), self._time.wall_ms(now_ms)
        at_ms = wall_ms if previous is None else max(wall_ms, previous.at_ms + 1)
        return Pause(task, where, at_ms, wall_ms + duration_ms if duration_ms else 0, lifted)

    def merge(self, updates: Iterable[Pause], now_ms: int) -> None:
        """Store pause rules. Of two rules for the same task and filter, the rule with the later timestamp is kept.

        A rule for a renamed task is stored under each of its names, so it outlasts both the rename and a rollback.
        """
        wall_ms, is_stored, affects_jobs = self._time.wall_ms(now_ms), False, False
        rules = [*updates]
        rules += [replace(rule, task=name) for rule in rules for name in self._renames.other_names(rule.task)]
        for pause in rules:
            key = (pause.task, pause.where)
            previous = self._latest(key)
            if self.lacks_capacity_for(pause) or (previous is not None and _rank(previous) >= _rank(pause)):
                continue
            has_ended = pause.is_lifted or 0 < pause.until_ms <= wall_ms
            was_active = self._active.pop(key, None) is not None
            self._tombstones.pop(key, None)
            (self._tombstones if has_ended else self._active)[key] = pause
            is_stored, affects_jobs = True, affects_jobs or was_active or not has_ended
        if is_stored:
            self._evict_tombstones()
            self.known = [*self._active.values(), *self._tombstones.values()]
        if affects_jobs:
            self._rebuild_index()

    def _evict_tombstones(self) -> None:
        excess_count = len(self._active) + len(self._tombstones) - PAUSES_MAX_COUNT
        for pause in nsmallest(excess_count, self._tombstones.values(), key=_rank):
            del self._tombstones[pause.task, pause.where]

    def tick(self, now_ms: int) -> None:
        """Turn the pause rules that have expired into tombstones."""
        wall_ms = self._time.wall_ms(now_ms)
        self._move([key for key, it in self._active.items() if 0 < it.until_ms <= wall_ms], self._tombstones)

    def handle_clock_change(self, now_ms: int) -> None:
        """Follow a change of the wall clock. The rules that ended only because it was ahead apply again."""
        wall_ms = self._time.wall_ms(now_ms)
        ended = self._tombstones.items()
        self._move([key for key, it in ended if it.until_ms > wall_ms and not it.is_lifted], self._active)

    def _move(self, keys: list[tuple[str, bytes]], table: dict[tuple[str, bytes], Pause]) -> None:
        for key in keys:
            table[key] = (self._active if key in self._active else self._tombstones).pop(key)
        if keys:
            self._rebuild_index()

    def deadline_ms(self) -> int | None:
        """Return the time, on the engine's clock, at which the next pause rule expires, or None."""
        end_times_ms = [pause.until_ms for pause in self._active.values() if pause.until_ms]
        return min(end_times_ms) - self._time.wall_offset_ms if end_times_ms else None

    def _rebuild_index(self) -> None:
        self.has_changed = True
        self.tasks.clear()
        self._partial = {}
        for pause in self.active:
            if pause.where == NO_PARAMS:
                self.tasks.add(pause.task)
            else:
                matcher = Matcher(selector_of(pause), self._codec)
                first_tag = next(iter(matcher.tag_headers), None)
                self._partial.setdefault(pause.task, {}).setdefault(first_tag, []).append((matcher, pause))

    @property
    def partly_paused(self) -> set[str]:
        """The tasks that have a rule with a filter. This can include `ANY_TASK`."""
        return set(self._partial)

    def whole_rule(self, name: str) -> Pause | None:
        """Return the active rule that pauses all jobs of a task, or of a queue with `QUEUE_PAUSE_PREFIX`."""
        return self._active.get((name, NO_PARAMS))

    def partial_rules(self, header: Header, params: bytes, policies: Policies) -> Iterator[Pause]:
        """Yield the active rules with a filter that pause a job."""
        for task in header.task, ANY_TASK:
            by_tag = self._partial.get(task)
            # The jobs of built-in tasks keep schedules and workflows going. The jobs that they cause are paused.
            if by_tag is None or (task == ANY_TASK and stores_records(header.task)):
                continue
            for tag in (None, *header.carried):
                for matcher, pause in by_tag.get(tag, ()):
                    if matcher.matches_header(header, policies) and matcher.matches_params(params):
                        yield pause

    def are_equal(self, where: bytes, other: bytes) -> bool:
        """Return whether two filters have equal values for the same arguments."""
        return self._codec.matches(where, other) and self._codec.matches(other, where)
