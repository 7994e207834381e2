"""Injects disk faults and cluster-wide outages, as the simulation's `DiskScenario` specifies.

A *blackout* kills every process at the same time. A *power cut* also discards unsynced writes. The processes restart in
random order, and occasionally one stays down until all faults are healed, or forever.

A disk can be slow, be full for a while, or fail permanently, in which case its node shuts itself down. A journal can
also be damaged between two processes. All of these are drawn from a separate random generator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from ...core.schema.values import NodeId
from ..judges.outside import Outside
from ..judges.remains import Remains
from ..processes.node import Node
from ..processes.place import Place
from ..scene import Disks
from ..surroundings.disk import Disk

STOPS_MAX_US = 60_000_000
"""The maximum time that a node with a failed disk takes to exit, even if its loop is blocked."""


class Stage(Protocol):
    """The parts of a simulation that the outage injector needs."""

    disk_rng: Random
    disks: Disks | None
    remains: Remains
    outside: Outside | None
    now_us: int
    seen: Counter[str]
    places: list[Place]

    def later(self, delay_us: int, act: Callable[[], None]) -> None: ...

    def start_at(self, place: Place) -> Node:
        """Start a new process at an address and return it."""
        ...

    def run_until(self, at_us: int, enough: Callable[[], bool] | None = None) -> None:
        """Run all events up to `at_us`, or stop earlier once `stop_when` returns true."""
        ...


class Outages:
    """An injector of blackouts, power cuts and disk faults at random times."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._rng = stage.disk_rng
        self._seen = stage.seen
        self._active = False
        self._healed = False
        self._kinds: dict[str, Callable[[], None]] = {
            "blackout": self._blackout,
            "power cut": self._power_cut,
            "power cut of a host": self._power_cut_of_host,
            "slow disk": self._slow,
            "full disk": self._full,
            "failing sync": self._fail,
            "damage": self._damage,
        }

    def start(self) -> None:
        """Start injecting outages."""
        self._active = True
        if self._stage.disks is not None:
            self._seen["world with disks"] += 1
            for kind, mean_ms in self._stage.disks.outages.items():
                self._wait(kind, mean_ms)

    def stop(self) -> None:
        """Stop injecting new outages."""
        self._active = False

    def heal(self) -> None:
        """Repair all disks, and restart most of the exited processes that have one."""
        stage = self._stage
        self._active, self._healed = False, True
        for place in stage.places:
            node = place.living
            if node is not None and node.loses_disk:
                stage.run_until(stage.now_us + STOPS_MAX_US, lambda node=node: node.is_over)  # type: ignore[misc]
                self._lose_end(place)
            disk = place.disk
            if disk is None:
                continue
            disk.is_full = disk.is_slow = disk.fails = False
            if place.node is None or not place.node.is_over:
                continue
            if stage.disks is not None and self._rng.random() < stage.disks.returns:
                self._seen["restart from a journal"] += 1
                stage.start_at(place)
            else:
                self._seen["node never restarted"] += 1
                stage.remains.lose(place.name, place.node.ended_us)

    def last_blackout(self) -> None:
        """Kill every process of a healthy cluster, and restart all of them in random order."""
        self._seen["blackout"] += 1
        struck = self._strike_all(self._living())
        most_ms = self._rng.choice((50, 1_000, 8_000))
        for place in struck:
            self._later_ms(self._rng.randint(1, most_ms), lambda place=place: self._begin(place))  # type: ignore[misc]

    # --- scheduling ---------------------------------------------------------------------------------------------------

    def _wait(self, kind: str, mean_ms: int) -> None:
        self._later_ms(self._rng.expovariate(1) * mean_ms, lambda: self._strike(kind, mean_ms))

    def _strike(self, kind: str, mean_ms: int) -> None:
        if self._active:
            self._kinds[kind]()
            self._wait(kind, mean_ms)

    def _later_ms(self, span_ms: float, act: Callable[[], None]) -> None:
        self._stage.later(int(span_ms * 1000), act)

    def _living(self) -> list[tuple[Place, Node]]:
        return [(place, node) for place in self._stage.places if (node := place.living) is not None]

    def _some_with_disk(self) -> Place | None:
        places = [place for place, _ in self._living() if place.disk is not None]
        return self._rng.choice(places) if places else None

    # --- power ----------------------------------------------------------------------------------------------------

    def _blackout(self) -> None:
        """Kill every process. Written data survives."""
        self._seen["blackout"] += 1
        self._kill(self._living())

    def _power_cut(self) -> None:
        self._seen["power cut"] += 1
        self._kill(self._living(), power=True)

    def _power_cut_of_host(self) -> None:
        living = self._living()
        if living:
            host = self._rng.choice(living)[0].host
            self._seen["power cut of a host"] += 1
            self._kill([(place, node) for place, node in living if place.host == host], power=True)

    def _kill(self, struck: list[tuple[Place, Node]], *, power: bool = False) -> None:
        """Kill the processes at the same time, and restart them in random order."""
        rng = self._rng
        if not struck:
            return
        for place in self._strike_all(struck):
            if power and place.disk is not None:
                self._lose_end(place)
        most_ms = rng.choice((50, 1_000, 8_000))
        away = rng.choice(struck)[0] if len(struck) > 1 and rng.random() < 0.3 else None
        for place, _ in struck:
            if place is away:
                self._seen["node stayed down"] += 1
                continue
            self._later_ms(rng.randint(1, most_ms), lambda place=place: self._start_again(place))  # type: ignore[misc]

    def _strike_all(self, struck: list[tuple[Place, Node]]) -> list[Place]:
        outside = self._stage.outside
        if len(struck) == len(self._living()) and outside is not None:
            self._seen["clean blackout"] += outside.blackout([node for _, node in struck])
        for _, node in struck:
            node.end(killed=True)
        return [place for place, _ in struck]

    def _lose_end(self, place: Place) -> None:
        """Discard a random tail of the unsynced writes on an address's disk."""
        disk = place.disk
        assert disk is not None
        since_us = disk.lose(self._rng.randint(0, disk.unsynced_count))
        disk.sync()
        if since_us is not None and disk.level == "process":
            self._seen["unsynced writes lost"] += 1
            self._stage.remains.lose(place.name, self._stage.now_us, since_us)

    def _start_again(self, place: Place) -> None:
        if not self._healed:
            self._begin(place)

    def _begin(self, place: Place) -> None:
        if place.living is not None:
            return
        self._seen["restart from a journal"] += place.disk is not None
        self._stage.start_at(place)

    # --- disks ----------------------------------------------------------------------------------------------------

    def _slow(self) -> None:
        place = self._some_with_disk()
        if place is not None and place.disk is not None:
            disk = place.disk
            disk.is_slow = True
            self._seen["disk slow"] += 1
            self._later_ms(self._rng.randint(500, 9_000), lambda: setattr(disk, "is_slow", False))

    def _full(self) -> None:
        place = self._some_with_disk()
        if place is not None and place.disk is not None:
            disk = place.disk
            disk.is_full = True
            disk.reserve = min(disk.reserve, self._rng.choice((0, 5, 200)))
            self._later_ms(self._rng.randint(500, 9_000), lambda: setattr(disk, "is_full", False))

    def _fail(self) -> None:
        """Make a disk's next sync fail. Its unsynced data may be lost, and its node shuts itself down."""
        place = self._some_with_disk()
        if place is not None and place.disk is not None and not place.disk.fails:
            place.disk.fails = True
            self._look_if_unused(place, place.disk)

    def _look_if_unused(self, place: Place, disk: Disk) -> None:
        """Wait until no process uses a failed disk, then repair the disk and restart the node.

        A process may exit before it notices the failure. Its replacement then writes to the disk, and those writes must
        not be discarded while it runs.
        """
        if self._healed:
            return
        if place.living is not None:
            self._later_ms(100, lambda: self._look_if_unused(place, disk))
            return
        disk.fails = False
        self._lose_end(place)
        self._later_ms(self._rng.randint(10, 5_000), lambda: self._start_again(place))

    def _damage(self) -> None:
        """Kill a process and make a part of its journal unreadable."""
        place = self._some_with_disk()
        if place is None or place.disk is None or place.living is None:
            return
        place.living.end(killed=True)
        self._seen["journal damaged"] += 1
        place.disk.spoil(self._rng, NodeId(self._rng.randbytes(16)))
        self._stage.remains.lose(place.name, self._stage.now_us)
        self._later_ms(self._rng.randint(1, 3_000), lambda: self._start_again(place))
