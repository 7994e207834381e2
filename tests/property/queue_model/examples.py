"""Examples for the model test: their generation from a seed, their replay, and their reduction after a failure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any

from .application import ENDINGS
from .machine import QueueMachine
from .reference import Definition, Limit, Override, Unique

STEP_COUNT = 20
TASKS, KEYS, POSITIONS = "ab", (1, 2), range(12)
EITHER, RARELY = (False, True), (False, False, False, True)
LIMIT_VALUES = [{"running": 1}, {"in_order": True}, {"interval_ms": 200}, {"running": 2}, {"interval_ms": 1000}]
OVERRIDES = [None, Override(1), Override(3), Override(interval_ms=200), Override(1, for_ms=257), Override(3, 200, 257)]
UNIQUE_RULES = [
    Unique(by_key, then, **durations)
    for by_key in (True, False)
    for then, durations in [
        ("replace", {}),
        ("again", {}),
        ("keep", {}),
        ("replace", {"max_wait_ms": 255}),
        ("again", {"max_wait_ms": 255}),
        ("keep", {"per_ms": 2005}),
        ("raise", {"per_ms": 505}),
    ]
]

Call = tuple[Any, ...]
"""The name of a rule of `QueueMachine`, and its arguments."""


@dataclass
class Example:
    """The tasks "a" and "b", the calls and the node's settings. The `repr` of an example can be pasted into a test."""

    tasks: tuple[Definition, Definition]
    calls: list[Call] = field(default_factory=list)
    workers: int = 8
    max_running: int = 0
    has_journal: bool = False
    has_queues: bool = False

    def run(self, choose_calls: Callable[[QueueMachine], Iterator[Call]] | None = None) -> None:
        """Make the calls, or those that `choose_calls` yields, and then let all jobs finish."""
        with closing(QueueMachine()) as machine:
            tasks = dict(zip(TASKS, self.tasks, strict=True))
            machine.begin(tasks, self.workers, self.max_running, self.has_journal, self.has_queues)
            for rule, *arguments in self.calls if choose_calls is None else choose_calls(machine):
                assert machine.allows(rule), f"the example is invalid: {rule} is not possible now"
                getattr(machine, rule)(*arguments)
            machine.end()

    def reduced(self, error: Exception) -> tuple[Example, Exception]:
        """Return the example without the calls that an error of this kind does not need, and its error."""
        example, kind = self, str(error).partition(":")[0]
        for index in reversed(range(len(self.calls))):
            shorter = replace(example, calls=example.calls[:index] + example.calls[index + 1 :])
            try:
                shorter.run()
            except Exception as other:
                if str(other).partition(":")[0] == kind:
                    example, error = shorter, other
        return example, error


class RandomExample:
    """The choices of one seed. `example` has the calls that were made so far."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        workers, max_running, has_journal, has_queues = self._draw((1, 2, 8), (0, 0, 0, 0, 0, 1, 2), RARELY, EITHER)
        self._shared, self._cluster = self._limit("shared", 4), Limit("cluster", max_running) if max_running else None
        # A handler would compete with the jobs of the model for a slot, or for a permit of the whole cluster.
        self._allows_handlers = has_queues and not max_running
        tasks = self._definition(), self._definition()
        self.example = Example(tasks, [], workers, max_running, has_journal, has_queues)

    def run(self) -> None:
        self.example.run(self._choose_calls)

    def _choose_calls(self, machine: QueueMachine) -> Iterator[Call]:
        rules = self._rules()
        # Each seed favours other rules, because many faults need several calls of one kind and none of another.
        weights = {rule: self._random.choice((1, 10, 30)) for rule in rules}
        for _ in range(STEP_COUNT):
            allowed = [rule for rule in rules if machine.allows(rule)]
            (rule,) = self._random.choices(allowed, [weights[rule] for rule in allowed])
            self.example.calls.append((rule, *rules[rule]()))
            yield self.example.calls[-1]

    def _rules(self) -> dict[str, Callable[[], tuple[Any, ...]]]:
        """Return, for each rule, the function that chooses its arguments."""
        draw, choice, choices, count = self._draw, self._random.choice, self._random.choices, self._random.randint
        delays_ms, priorities, queues = (
            (0, 0, 0, 55, 405),
            (None, None, None, 0, 9),
            (None, None, None, "video", "mail"),
        )
        return {
            "enqueue": lambda: draw(TASKS, KEYS, ("old", "new"), delays_ms, priorities, EITHER, queues),
            "enqueue_several": lambda: ([draw(TASKS, KEYS) for _ in range(count(2, 6))],),
            "enqueue_flow": lambda: (choices(TASKS, k=3), *draw(KEYS, ("", "ended", "failed"))),
            "finish": lambda: draw(POSITIONS, list(ENDINGS)),
            "finish_several": lambda: (choice(POSITIONS), choices(("return", "connection error"), k=count(1, 5))),
            "advance": lambda: draw((100, 300, 1100)),
            "cancel": lambda: draw(POSITIONS, POSITIONS),
            "retry": lambda: draw(POSITIONS, POSITIONS),
            "pause_or_resume": lambda: draw(TASKS, (None, None, 1)),
            "lift_limit_pauses": lambda: draw(TASKS),
            "override": lambda: draw(POSITIONS, (0, *KEYS), OVERRIDES),
            "redefine": lambda: draw(POSITIONS, (None, self._definition())),
            "restart": tuple,
            "enqueue_while_stopped": lambda: (
                [draw(TASKS, KEYS, (0, 0, 55), (0, 0, 33, 603)) for _ in range(count(1, 4))],
                choice((0, 40, 200)),
            ),
        }

    def _draw(self, *options: Any) -> tuple[Any, ...]:
        return tuple(map(self._random.choice, options))

    def _limit(self, scope: str, absent_count: int) -> Limit | None:
        limits = [Limit(scope, **values) for values in LIMIT_VALUES]
        per_host = [Limit(scope, running, per="host") for running in (1, 2) if scope == "shared"]
        return self._random.choice([None] * absent_count + limits + per_host)

    def _definition(self) -> Definition:
        choice = self._random.choice
        retries, at_most_once = choice([(0, False), (1, False), (2, False), (1, False), (0, True)])
        limits = self._limit("key", 12), self._limit("task", 8), None if choice(RARELY) else self._shared, self._cluster
        return Definition(
            in_thread=choice(RARELY),
            priority=choice([0, 0, 0, 5]),
            retries=retries,
            has_retry_on=retries > 0 and choice(RARELY),
            times_out=choice([False] * 6 + [True]),
            at_most_once=at_most_once,
            is_sensitive=choice(RARELY),
            unique=choice([None] * 12 + UNIQUE_RULES[:2] * 2 + UNIQUE_RULES),
            limits=tuple(filter(None, limits)),
            queue=choice(["default", "default", "video"]),
            expires_ms=choice([0, 0, 0, 33, 153]),
            has_handler=self._allows_handlers and choice(EITHER),
        )
