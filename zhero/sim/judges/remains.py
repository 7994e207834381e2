"""What must still be known after everything has stopped: which disks have lost what, and what they make up for.

Where each node has a journal, deaths excuse little: what a disk has comes back with it. Only what is gone from disks
can be lost. A disk loses *all* if it is damaged, or if nobody ever starts from it again; it loses its *end* if power
fails where nothing is synced, or a sync fails. An end takes with it what was accepted since it began, and what moved
there.

A *blackout* is the end of all processes at one moment. It is *clean* if nothing else was wrong then: no disk lost
anything, and all had their copies. After a clean one everything has to go on as if nothing had been.

State: losses; when there were blackouts, and who ended in one.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ..processes.node import Node
from .accounts import Account


@dataclass(slots=True)
class Loss:
    """A disk lost what was written since then. Instants in true microseconds; since 0: all of it."""

    place: str
    at_us: int
    since_us: int


@dataclass(slots=True)
class Remains:
    """Of one world.

    Attributes:
        everywhere: each node has a journal.
        clean: processes that ended in a clean blackout.
        blackouts_us: when these were.
        took_over_us: when somebody last took over what another was home of.
        late: place -> from when to when its journal was late, each time.
    """

    everywhere: bool = False
    losses: list[Loss] = field(default_factory=list[Loss])
    clean: set[Node] = field(default_factory=set[Node])
    blackouts_us: list[int] = field(default_factory=list[int])
    took_over_us: int = -1
    late: dict[str, list[tuple[int, int]]] = field(default_factory=dict[str, list[tuple[int, int]]])

    def lose(self, place: str, at_us: int, since_us: int = 0) -> None:
        """A disk lost something. What a late journal wrote then was accepted earlier (seed 91290051)."""
        for from_us, to_us in self.late.get(place, ()):
            if from_us < since_us <= to_us:
                since_us = from_us
        self.losses.append(Loss(place, at_us, since_us))

    def gone(self, account: Account) -> set[str]:
        """Places whose disks may have lost the job."""
        since_us = account.accepted_us
        later = [loss for loss in self.losses if loss.at_us >= since_us]
        hard = any(not loss.since_us for loss in later)
        moved = account.moved_count > 0 or hard
        return {loss.place for loss in later if not loss.since_us or moved or since_us >= loss.since_us}

    def lost_since(self, at_us: int) -> bool:
        """Whether any disk has lost anything since then."""
        return any(loss.at_us >= at_us for loss in self.losses)
