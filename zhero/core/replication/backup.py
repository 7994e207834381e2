"""The copies that this node keeps of shards of others, so that these survive their homes.

A home that has chosen this node sends a snapshot, piece by piece, and then every entry, over the link, in order; so a
copy is whole once the last piece has come, and the receipt for entry n stands for all up to n. There is one receipt in
a turn. Where much is remembered of jobs that have ended that follows between the entries: a copy that has all of it is
*complete*, and of two that reach equally far it takes over. How homes choose and wait is in `home.py`.

What does not fit into a copy makes it worthless: it is dropped, and its home begins a new one, not at once every time,
or two that do not understand one another would do nothing else.

State: the copies, and receipts that are owed. Bound: `COPIES_MAX_COUNT` for each member.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import field

from ...errors import Bug
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..limits import Limits
from ..membership.roster import Roster
from ..schema.effects import Outbox
from ..schema.entries import Entry, Put
from ..schema.messages import NO_COPY, Copied, Entries, Follow, Followers, Received, ReplicaReach, Unfollow
from ..schema.records import Chunk
from ..schema.validation import is_number, is_valid_chunk, is_valid_entry, misbehaved
from ..schema.values import Header, Life, ShardId
from .log import Shards

COPIES_MAX_COUNT = 8
"""Copies of one home: of its two shards, and of those that they were before."""
MISFIT_MS = 250
MISFIT_MAX_MS = 60_000
"""A home whose entries did not fit hears so after `MISFIT_MS`, then each time after twice as long, up to this."""


@dataclass(slots=True)
class Replica:
    """What this node has of another's shard.

    `is_whole`: all pieces of the snapshot have come. `is_complete`: so has all that was remembered of ended jobs.
    `behind_ms`: what the clock of its home lacks to this node's, or a little more, as the first message showed.
    `is_still`: it is being taken over, and does not change any more. `is_spare`: its home can do without it.
    """

    shard: Shard
    number: int
    behind_ms: int
    is_whole: bool = False
    is_complete: bool = True
    is_still: bool = False
    is_spare: bool = False
    followers: list[Life] = field(default_factory=list[Life])
    written: int = -1  # up to which entry the journal has it, if there is one
    pieces: list[Chunk] = field(default_factory=list[Chunk])  # not yet given to it
    kept_entries: list[Entry] = field(default_factory=list[Entry])  # the same


@dataclass(slots=True)
class _Misfit:
    """A copy that was dropped, for what its home said of it made no sense.

    `times`: how often; `tell_at_ms`: when its home is to hear so; None: it has. `is_open`: it has not begun anew yet.
    """

    times: int = 0
    tell_at_ms: int | None = None
    is_open: bool = True


class Replicas:
    """The copies that this node keeps for others."""

    def __init__(self, shards: Shards, limits: Limits, outbox: Outbox) -> None:
        self._shards = shards
        self._limits = limits
        self._outbox = outbox
        self._agenda = outbox.agenda
        self._copies: dict[ShardId, Replica] = {}
        self._owed: dict[ShardId, None] = {}  # receipts to say
        self._misfits: dict[ShardId, _Misfit] = {}
        self.keeps_entries = False  # there is a journal, and a receipt says no more than what it has
        self._disk_is_full = self._journal_is_late = False
        self._leaves = False
        self._valid_header: Header | None = None  # of the last put, and most likely of the next

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._copies

    def __iter__(self) -> Iterator[tuple[ShardId, Replica]]:
        return iter(self._copies.items())

    def get(self, shard_id: ShardId) -> Replica | None:
        """A whole copy of that shard."""
        replica = self._copies.get(shard_id)
        return replica if replica is not None and replica.is_whole else None

    def leave(self) -> None:
        """This node will soon be gone: tell the homes of its copies."""
        self._leaves = True
        self._owe_all()

    def _owe(self, shard_id: ShardId) -> None:
        """Its home is to get a receipt."""
        self._owed[shard_id] = None
        self._agenda.receipts = True

    def _owe_all(self) -> None:
        for shard_id, replica in self._copies.items():
            if replica.is_whole:
                self._owe(shard_id)

    def are_needed(self, roster: Roster) -> bool:
        """Whether a home that lives relies on a copy here."""
        return any(not replica.is_spare and shard_id.home in roster for shard_id, replica in self._copies.items())

    @property
    def disk_is_full(self) -> bool:
        """Whether the journal can't write for now."""
        return self._disk_is_full

    @disk_is_full.setter
    def disk_is_full(self, is_full: bool) -> None:
        self._disk_is_full = is_full
        self._owe_all()

    @property
    def journal_is_late(self) -> bool:
        """Whether the journal lacks something, and nobody waits for it."""
        return self._journal_is_late

    @journal_is_late.setter
    def journal_is_late(self, is_late: bool) -> None:
        self._journal_is_late = is_late
        self._owe_all()

    def keep_no_more(self) -> None:
        """There is no journal any more."""
        self.keeps_entries = False
        for replica in self._copies.values():
            replica.pieces, replica.kept_entries = [], []
        self.journal_is_late = False

    @property
    def _says_memory(self) -> bool:
        """Whether receipts say what is in memory: what runs elsewhere must not wait for room on a disk here."""
        return self._disk_is_full or self._journal_is_late or not self.keeps_entries

    def full(self) -> int:
        """How much of what it may hold this node does, in percent: its own jobs, and the copies.

        A copy that is taken in piece by piece comes to count as own jobs, not as both. With a full disk it is all.
        """
        if self._disk_is_full:
            return 100
        copies = (replica.shard for replica in self._copies.values() if not replica.is_still)
        kept = [*(log.shard for log in self._shards), *copies]
        jobs, size = sum(map(len, kept)), sum(it.bytes for it in kept)
        return max(100 * jobs // self._limits.jobs_max, 100 * size // self._limits.jobs_max_bytes)

    def _changing(self, shard_id: ShardId) -> Replica | None:
        replica = self._copies.get(shard_id)
        return None if replica is None or replica.is_still else replica

    def of(self, home: Life) -> list[ShardId]:
        """What that member was home of."""
        return [shard_id for shard_id in self._copies if shard_id.home == home]

    def drop(self, shard_id: ShardId) -> None:
        """It is needed no more, or no good."""
        self._copies.pop(shard_id, None)
        self._owed.pop(shard_id, None)

    def on_follow(self, sender: Life, message: Follow, now_ms: int) -> None:
        shard_id = message.shard_id
        if shard_id.home != sender:
            return
        if not is_number(message.number, message.at_ms, shard_id.term):
            raise ValueError("no shard has such numbers")
        others = [it for it in self.of(sender) if it != shard_id]
        if len(others) >= COPIES_MAX_COUNT:
            self.drop(others[0])
        if shard_id in self._misfits:
            self._misfits[shard_id].is_open = False
        self._owed.pop(shard_id, None)  # that there was none
        shard = Shard(shard_id.name, sender, 0, self._limits, is_claimed=False)
        self._copies[shard_id] = Replica(shard, message.number, now_ms - message.at_ms)

    def on_copied(self, sender: Life, message: Copied, now_ms: int) -> None:
        replica = self._changing(message.shard_id)
        if replica is None or message.shard_id.home != sender:
            return
        try:
            self._take_in(replica, message)
        except Exception as error:  # whatever its home says
            self._drop_misfit(sender, message, error, now_ms)

    def _drop_misfit(self, sender: Life, message: Copied | Entries, error: Exception, now_ms: int) -> None:
        self.drop(message.shard_id)
        self._agenda.cluster = True
        self._outbox.tell(misbehaved(sender, message, error))
        misfit = self._misfits.setdefault(message.shard_id, _Misfit())
        misfit.tell_at_ms = now_ms + min(MISFIT_MAX_MS, MISFIT_MS << min(misfit.times, 20))
        misfit.times, misfit.is_open = misfit.times + 1, True

    def _take_in(self, replica: Replica, message: Copied) -> None:
        if not is_valid_chunk(message.chunk):
            raise ValueError("no shard has such a piece")
        if replica.is_whole:
            replica.shard.memory.take_in(message.chunk.ended, message.chunk.ids, message.chunk.tombs)
        else:
            replica.shard.epoch = max(replica.shard.epoch, message.chunk.epoch)
            replica.shard.take_in(message.chunk)
            if message.last:
                replica.is_whole = True
                replica.shard.last = replica.number
        replica.is_complete = not message.more
        if self.keeps_entries:
            replica.pieces.append(message.chunk)
        if replica.is_whole and (self._journal_is_late or not self.keeps_entries):
            self._owe(message.shard_id)

    def on_entries(self, sender: Life, message: Entries, now_ms: int) -> None:
        if message.shard_id.home != sender:
            return
        replica = self._changing(message.shard_id)
        if replica is None and ((misfit := self._misfits.get(message.shard_id)) is None or not misfit.is_open):
            self._owe(message.shard_id)  # else it would wait for receipts for ever
        if replica is None or not replica.is_whole:
            return
        try:
            self._apply(replica, message)
        except Exception as error:  # whatever its home says
            self._drop_misfit(sender, message, error, now_ms)

    def _apply(self, replica: Replica, message: Entries) -> None:
        if message.first != replica.number + 1:
            raise ValueError(f"entries from {message.first} on, after {replica.number}")
        for entry in message.entries:
            is_seen = type(entry) is Put and entry.header is self._valid_header
            if not (is_seen or is_valid_entry(entry)):
                raise ValueError(f"no shard has such a {type(entry).__name__}")
            if type(entry) is Put:
                self._valid_header = entry.header
            replica.shard.apply(entry)
        replica.shard.endings.clear()
        replica.number += len(message.entries)
        if self.keeps_entries:
            replica.kept_entries += message.entries
            self._agenda.journal = True
        if self._says_memory:
            self._owe(message.shard_id)

    def put(self, shard_id: ShardId, replica: Replica) -> None:
        """It was recovered."""
        self._copies[shard_id] = replica

    def on_written(self, replica: Replica, number: int) -> None:
        """The journal has that copy up to there."""
        replica.written = number
        for shard_id, kept in self._copies.items():
            if kept is replica:
                self._owe(shard_id)
                break

    def receipt_reaches(self, shard_id: ShardId, number: int) -> bool:
        """Whether the receipt for that shard reaches that entry, which has come; True also where none will any more."""
        replica = self._changing(shard_id) if self.keeps_entries else None
        if replica is None or not replica.is_whole or self._says_memory:
            return True
        return replica.written >= min(number, replica.number)

    def on_followers(self, sender: Life, message: Followers) -> None:
        replica = self._copies.get(message.shard_id)
        if replica is not None and message.shard_id.home == sender:
            replica.followers, replica.is_spare = message.followers, message.is_spare

    def on_unfollow(self, sender: Life, message: Unfollow) -> None:
        if message.shard_id.home == sender:
            self.drop(message.shard_id)

    def settle(self) -> None:
        """Say what has been received."""
        for shard_id in self._owed:
            replica = self._changing(shard_id)
            if replica is None:
                number = NO_COPY
            elif self._says_memory:
                number = replica.number
            elif replica.written >= 0:
                number = replica.written
            else:
                continue
            self._outbox.post(shard_id.home, Received(shard_id, number, self._leaves))
        self._owed = {}
        self._agenda.receipts = False

    def check(self) -> None:
        """Raises:
        Bug: a receipt is owed, and would not be said.
        """
        if self._owed and not self._agenda.receipts:
            raise Bug("receipts are owed, and not on the agenda")

    def forget(self, roster: Roster, now_ms: int) -> None:
        """What whose time is over, by the clocks of their homes. A home whose entries did not fit hears so."""
        for shard_id, misfit in list(self._misfits.items()):
            if shard_id.home not in roster:
                del self._misfits[shard_id]
            elif misfit.tell_at_ms is not None and now_ms >= misfit.tell_at_ms:
                misfit.tell_at_ms = None
                self._outbox.post(shard_id.home, Received(shard_id, NO_COPY, self._leaves))
        for shard_id, replica in self._copies.items():
            if replica.is_still:
                continue
            behind_ms = roster.behind_ms(shard_id.home)
            replica.shard.memory.forget(now_ms - (replica.behind_ms if behind_ms is None else behind_ms))

    def reach(self, shard_id: ShardId) -> ReplicaReach:
        """How far the copy of that shard reaches."""
        replica = self.get(shard_id)
        return (
            ReplicaReach(shard_id, 0)
            if replica is None
            else ReplicaReach(shard_id, replica.number + 1, replica.is_complete)
        )
