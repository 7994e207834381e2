"""Whose turn it is to be lent a job.

A turn moves a member on by 1 / slots, so shares follow slots whatever the order in which results come back; a member
that had no room keeps its turn.

A node is quicker with its own jobs than with those it sends, so of a burst of short ones it would run nearly all. While
a member that has no room answers quickly (`QUICK_MS`) no other runs ahead of it by more than `LEAD_COUNT` jobs for each
of its slots; one that is busy for longer is not waited for, and what it has missed is forgiven.

State: member -> its account. Bound: the roster.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from ..lazy_dataclass import dataclass
from ..schema.values import Life

STRIDE = 1_000_000
"""How far a lend moves the turn of a member with one slot."""
QUICK_MS = 50
"""A member that was lent to, or answered, within so long is waited for."""
LEAD_COUNT = 4


@dataclass(slots=True)
class Account:
    """What a home knows of one member. `window`: None: as many as its slots.

    `asked`: it was told that jobs wait here; `offered`: it has room and waits for an answer. `last_first`: which shard
    it is served from first the next time.
    """

    turn: int
    window: int | None = None
    asked: bool = False
    offered: bool = False
    quick_until_ms: int = 0
    last_first: bool = False


class Accounts(dict[Life, Account]):
    """Member -> its account. One that has none gets one when it is looked up, and the next turn."""

    def __missing__(self, life: Life) -> Account:
        account = self[life] = Account(min((it.turn for it in self.values()), default=0))
        return account

    def next(self, lives: Iterable[Life]) -> Life:
        """Whose turn it is, of these; there is one at least."""
        first, *others = lives
        for life in others:
            if (self[life].turn, life) < (self[first].turn, first):
                first = life
        return first

    def left_behind(self, life: Life, with_room: Container[Life], now_ms: int) -> list[Life]:
        """Members that answer quickly and have no room, of which that one is too far ahead."""
        least = self[life].turn - LEAD_COUNT * STRIDE
        behind: list[Life] = []
        for other, account in self.items():
            if account.turn < least and account.quick_until_ms > now_ms and other not in with_room:
                behind.append(other)
        return behind

    def forgive(self) -> None:
        """Whoever had no room for long does not get all that it has missed."""
        accounts, most = self.values(), 0
        for account in accounts:
            if account.turn > most:
                most = account.turn
        least = most - 2 * LEAD_COUNT * STRIDE
        for account in accounts:
            if account.turn < least:
                account.turn = least
