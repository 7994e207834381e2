"""Detects two states that no single node can see: a deadlock among primaries, and a job with two primaries.

Each step toward such a state looks correct on its own node, and the consequences may appear minutes later or never.
This checker therefore inspects all nodes together, four times per second, and looks for:

- A *wait cycle*: restarted primaries each wait for the next one before they resume.
- A *duplicate primary*: a job is live in two active shards whose primaries know each other.

Either state may exist briefly while messages are in flight. It is a violation if it lasts for `TOLERATED_US` while no
route is cut.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...core.schema.values import JobId, NodeId
from ..processes.node import Node
from ..story import BrokenPromise
from ..surroundings.wires import Ways

LASTS_US = 3_000_000
LOOK_US = 250_000


class Placement:
    """A checker that detects deadlocked primaries and jobs with two primaries."""

    def __init__(self, ways: Ways) -> None:
        self._ways = ways
        self._look_us = 0
        self._since_us: dict[tuple[str, ...], int] = {}

    def check(self, processes: Iterable[Node], now_us: int) -> None:
        """Inspect all nodes, unless the last inspection was less than `CHECK_INTERVAL_US` ago.

        Raises:
            InvariantViolation: A wait cycle or a duplicate primary has lasted too long.
        """
        if now_us < self._look_us:
            return
        self._look_us = now_us + LOOK_US
        living = [node for node in processes if not node.is_over and node.loop.turns]
        if self._ways.cuts or len(living) < 2:
            self._since_us.clear()
            return
        found: dict[tuple[str, ...], JobId | None] = {}
        circle = _circle(living)
        if circle:
            found["P6: primaries wait for each other:", *circle] = None
        found |= _doubles(living)
        self._since_us = {what: self._since_us.get(what, now_us) for what in found}
        for what, since_us in self._since_us.items():
            if now_us - since_us >= LASTS_US:
                jobs = [job for job in (found[what],) if job is not None]
                raise BrokenPromise(f"{' '.join(what)}, since {since_us / 1000:.0f} ms", *jobs)


def _circle(living: list[Node]) -> list[str]:
    """Return the addresses of primaries that wait for each other in a cycle, or an empty list."""
    places = {node.life.node: node.place for node in living}
    waits: dict[NodeId, list[NodeId]] = {}
    for node in living:
        for one, other in node.engine.wait_edges():
            if one in places and other in places and one != other:
                waits.setdefault(one, []).append(other)
    for first in waits:
        path = [first]
        while (after := waits.get(path[-1])) is not None:
            if after[0] in path:
                return sorted(places[it] for it in path[path.index(after[0]) :])
            path.append(after[0])
    return []


def _doubles(living: list[Node]) -> dict[tuple[str, ...], JobId | None]:
    """Return each pair of nodes that are both primary for one job, with an example of such a job."""
    homes: dict[JobId, Node] = {}
    found: dict[tuple[str, ...], JobId | None] = {}
    for node in living:
        for log in node.engine.shards:
            for job in () if log.is_frozen else log.shard.live():
                other = homes.setdefault(job, node)
                if other is not node and _know_one_another(node, other):
                    found["P2: a job has two primaries:", *sorted((node.place, other.place))] = job
    return found


def _know_one_another(one: Node, other: Node) -> bool:
    return all(
        after.life in {status.member.incarnation for status in before.engine.members(before.clock.ms())}
        for before, after in ((one, other), (other, one))
    )
