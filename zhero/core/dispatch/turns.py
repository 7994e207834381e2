"""Load balancing between workers, by stride scheduling.

Each worker has a *virtual time*. An assignment advances it by `STRIDE / slots`, and the worker with the lowest virtual
time is next. Jobs are therefore shared in proportion to slots, whatever the order in which results return. A worker
without free capacity keeps its turn.

A node completes local jobs faster than remote ones, so it would run almost all of a burst of short jobs itself. To
prevent this, no worker may lead a responsive worker by more than `LEAD_MAX_COUNT` jobs per slot. The dispatcher does
not wait for a worker that stays busy for longer than `RESPONSIVE_MS`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from ..lazy_dataclass import dataclass
from ..schema.values import Incarnation

STRIDE = 1_000_000
"""The virtual time that one assignment costs a worker with one slot."""
QUICK_MS = 50
"""Time after an assignment or a reply during which a worker counts as responsive, so that others wait for it."""
LEAD_COUNT = 4


@dataclass(slots=True)
class Account:
    """The primary's view of one worker.

    Attributes:
        virtual_time: The work assigned so far, relative to the worker's slots. The lowest value is served next.
        window: How many jobs the worker accepts from this primary at once, or None for as many as it has slots.
        is_notified: Whether `WorkAvailable` was sent to the worker since its last window update.
        has_offered: Whether the worker has offered slots and is waiting for a reply.
        responsive_until_ms: The time until which the worker counts as responsive.
        reverses_shards: Whether the worker's next jobs are taken from the delayed shard first.
    """

    turn: int
    window: int | None = None
    asked: bool = False
    offered: bool = False
    quick_until_ms: int = 0
    last_first: bool = False


class Accounts(dict[Incarnation, Account]):
    """The state of each worker. Looking up an unknown worker adds it with the lowest current virtual time."""

    def __missing__(self, life: Incarnation) -> Account:
        account = self[life] = Account(min((it.turn for it in self.values()), default=0))
        return account

    def next(self, lives: Iterable[Incarnation]) -> Incarnation:
        """Return the candidate with the lowest virtual time. There must be at least one candidate."""
        first, *others = lives
        for life in others:
            if (self[life].turn, life) < (self[first].turn, first):
                first = life
        return first

    def left_behind(self, life: Incarnation, with_room: Container[Incarnation], now_ms: int) -> list[Incarnation]:
        """Return the responsive workers without free capacity that are too far behind `worker`."""
        least = self[life].turn - LEAD_COUNT * STRIDE
        behind: list[Incarnation] = []
        for other, account in self.items():
            if account.turn < least and account.quick_until_ms > now_ms and other not in with_room:
                behind.append(other)
        return behind

    def forgive(self) -> None:
        """Cap how far any worker is behind, so that one that was busy for long does not get all the turns it missed."""
        accounts, most = self.values(), 0
        for account in accounts:
            if account.turn > most:
                most = account.turn
        least = most - 2 * LEAD_COUNT * STRIDE
        for account in accounts:
            if account.turn < least:
                account.turn = least
