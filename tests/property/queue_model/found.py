"""Examples in which a long search has found a difference between the node and the model."""

from __future__ import annotations

from .examples import Example
from .reference import Definition, Limit, Unique
from .regressions import NEW, OLD, ONE_AT_A_TIME, PLAIN, TOGGLE_PAUSE

SLOW, FAST = (Definition(limits=(Limit("task", interval_ms=interval_ms),)) for interval_ms in (1000, 200))
ORDERED = Definition(retries=1, unique=Unique(True, "again"), limits=(Limit("task", in_order=True),))
SHARED = Limit("shared", running=2)
OTHER = ("enqueue", "a", 2, "other")

FOUND = {
    "a rate that a deploy has raised holds after a restart": Example(
        (SLOW, PLAIN), [TOGGLE_PAUSE, OLD, NEW, ("deploy", "a", FAST), TOGGLE_PAUSE, ("restart",)], has_journal=True
    ),
    "a retry with new arguments keeps its turn after a restart": Example(
        (ORDERED, PLAIN),
        [OLD, OTHER, ("pause_or_resume", "a", 1), ("finish", 0, "bug"), ("advance", 300), NEW, ("restart",)],
        has_journal=True,
    ),
    "a rate that a deploy has added holds after a restart": Example(
        (ONE_AT_A_TIME, PLAIN),
        [TOGGLE_PAUSE, OLD, NEW, ("deploy", "a", SLOW), TOGGLE_PAUSE, ("restart",)],
        has_journal=True,
    ),
    "a lowered rate counts from the last start of an idle limit": Example(
        (FAST, PLAIN), [OLD, ("finish", 0, "return"), ("advance", 300), ("deploy", "a", SLOW), NEW]
    ),
    "a lowered rate counts from the last start before a restart": Example(
        (FAST, PLAIN),
        [OLD, ("finish", 0, "return"), ("restart",), ("advance", 300), ("deploy", "a", SLOW), NEW],
        has_journal=True,
    ),
    "a discarded job is a failed job again if its retry expires": Example(
        (Definition(unique=Unique(True, "replace"), expires_ms=33), PLAIN),
        [OLD, ("finish", 0, "discard"), TOGGLE_PAUSE, ("retry", 0), NEW, ("advance", 100)],
    ),
    "a retry begins after its assignment is journaled": Example(
        (PLAIN, PLAIN),
        [(*OLD, 0, 9), ("finish", 0, "bug"), TOGGLE_PAUSE, ("retry", 0), NEW, TOGGLE_PAUSE],
        has_journal=True,
    ),
    "a job that fails again without a run calls its handler again": Example(
        (Definition(unique=Unique(True, "replace"), expires_ms=33, has_handler=True), PLAIN),
        [OLD, ("finish", 0, "bug"), TOGGLE_PAUSE, ("retry", 0), NEW, ("advance", 100)],
        has_queues=True,
    ),
    "jobs in other slots do not count towards the turn of a lower priority": Example(
        (PLAIN, Definition(queue="video")),
        [*[("enqueue", "b", 1, "video"), ("finish", 0, "return")] * 14, OTHER, OLD, (*NEW, 0, 9)],
        workers=1,
        has_queues=True,
    ),
    "a reservation does not put a job ahead of a higher priority in its queue": Example(
        (Definition(limits=(SHARED,)), Definition(priority=5, limits=(Limit("task", 1), SHARED), queue="video")),
        [
            ("enqueue_several", [("a", 1), ("a", 1), ("b", 1), ("b", 1)]),
            ("enqueue", "b", 1, "less urgent", 0, 0),
            ("enqueue_several", [("a", 1)] * 4 + [("b", 1)] * 2),
        ],
        has_queues=True,
    ),
    "a superseded job keeps the successor that has started": Example(
        (Definition(retries=1, unique=Unique(True, "replace")), PLAIN),
        [OLD, NEW, ("enqueue", "a", 1, "cancelled", 405), ("cancel", 2), ("finish", 0, "bug")],
    ),
    "an interrupted retry keeps its last error": Example(
        (Definition(retries=1, unique=Unique(True, "replace"), expires_ms=153), PLAIN),
        [OLD, ("finish", 0, "bug"), ("advance", 100), TOGGLE_PAUSE, ("restart",), NEW, ("advance", 300)],
        has_journal=True,
    ),
    "calls from the same millisecond keep their order": Example(
        (Definition(retries=1, unique=Unique(False, "again")), PLAIN),
        [
            ("enqueue_while_stopped", [("a", 1, 0, 0), ("a", 1, 55, 0)]),
            ("finish", 0, "bug"),
            ("deploy", "a", Definition(retries=1, unique=Unique(True, "again"))),
            ("advance", 100),
        ],
        has_journal=True,
    ),
    "an urgent job becomes due in the moment in which a rate opens": Example(
        (Definition(limits=(Limit("key", in_order=True), *FAST.limits)), PLAIN),
        [(*NEW, 405, 9), ("advance", 180), ("enqueue_while_stopped", [("a", 1, 0, 0)]), ("advance", 300)],
        has_journal=True,
    ),
    "an urgent job becomes due in the moment in which a rate opens, and a deploy came between": Example(
        (Definition(limits=(Limit("key", in_order=True), *FAST.limits)), PLAIN),
        [
            (*NEW, 405, 9),
            ("advance", 180),
            ("enqueue_while_stopped", [("a", 1, 0, 0)]),
            ("deploy", "b", ONE_AT_A_TIME),
            ("advance", 300),
        ],
        has_journal=True,
    ),
    "jobs keep their order when their limit is paused": Example(
        (Definition(limits=(Limit("task", running=4),)), ONE_AT_A_TIME),
        [
            ("enqueue_several", [("a", 1)] * 4 + [("b", 1)] * 2),
            ("finish", 0, "too many"),
            ("finish", 0, "return"),
            ("advance", 300),
        ],
        workers=1,
    ),
    "a duplicate of two successful jobs gets the later one": Example(
        (Definition(in_thread=True, unique=Unique(True, "keep", per_ms=2005)), PLAIN),
        [OLD, ("cancel", 0), NEW, ("finish_several", 0, ["return", "return"]), OLD],
    ),
    "an older job that succeeds last does not shorten the window": Example(
        (Definition(in_thread=True, unique=Unique(True, "keep", per_ms=2005)), PLAIN),
        [OLD, ("cancel", 0), ("advance", 1100), NEW, ("finish_several", 1, ["return"] * 2), ("advance", 1100), OLD],
    ),
}
