"""A shard changes its home while both homes live: one leaves, or two that had been apart meet.

The giver freezes the shard (nothing of it is lent or decided any more), sends it piece by piece, and forgets it when
the receiver says that it has taken all in and that copies exist; until then its own copies stay. A backup that has all
of it is promoted in place of that: with the last entry it needs no piece. The receiver takes in a whole or nothing, by
the rules of `reconcile.py`, and tells everybody where the loans belong. If either dies in between the other has all.

A long delayed queue comes to a node that has none. So it is built beside the shards there, a piece in each turn, and
begins when it is whole: nobody meets half of it, and it can be dropped until then.

Two that did not see one another may both have taken in the shard of a third: one from its copy, the other as a gift or
from a copy of its own. Whoever takes in tells all members, and those that arrive later; so one of the two hears of it.
Then the lower life gives its own shard to the other, all of it, and begins a new one: the rules of `reconcile.py`
compare record by record, and no account is needed of which job has come from where.

State: what is being given, the pieces that have come, and shards that another has taken in as well. Bound: two shards;
the pieces of one shard per giver; `DOUBLES_MAX_COUNT`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import field
from itertools import chain

from ..dispatch.loans import Loans
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_plans
from ..lazy_dataclass import dataclass
from ..membership.roster import Roster
from ..replication.backup import Replicas
from ..replication.home import Replication
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.messages import Offer, OfferRefused, OfferTaken, ShardMoved
from ..schema.records import Chunk, Record
from ..schema.validation import is_valid_chunk, misbehaved
from ..schema.values import JobId, Life, ShardId, earliest
from .doubts import end_doubts
from .reconcile import merge
from .returns import offer
from .takeover import Takeover

DOUBLES_MAX_COUNT = 1_000
ARRIVES_MS = 1_000
"""A member that holds jobs of a shard which another gives, and that is not known here, is waited for so long."""
TOLD_MAX_COUNT = 100
"""A member that arrives is told of so many shards that were taken in here, the latest."""


@dataclass(slots=True)
class _Gift:
    """`ended`: called with the new shard, or None: it was not taken."""

    log: ShardLog
    to: Life
    ended: Callable[[ShardId | None, int], None]


@dataclass(slots=True)
class _Double:
    """A shard that is part of the own one here, and of another one. `tried`: that one was offered all, in vain."""

    into: ShardId
    tried: ShardId | None = None


@dataclass(slots=True)
class _Coming:
    """A shard that another home gives. `copy`: the replica here that is all of it, on a clock `behind_ms` behind.

    `log`: what is built of it, of the first of its pieces; `rest`: the others; `at_ms`: when the next one is put in.
    """

    pieces: list[Chunk] = field(default_factory=list[Chunk])
    copy: Shard | None = None
    behind_ms: int = 0
    log: ShardLog | None = None
    rest: Iterator[Chunk] = iter(())
    at_ms: int = 0

    def __iter__(self) -> Iterator[Chunk]:
        """All of it in pieces, on the clock of this node."""
        if self.copy is None:
            return iter(self.pieces)
        return (it.shifted(self.behind_ms) for it in chain(export_all(self.copy), (export_plans(self.copy),)))

    def __len__(self) -> int:
        """Live jobs."""
        return sum(len(it.jobs) for it in self.pieces) if self.copy is None else len(self.copy)

    def records(self) -> Iterator[Record]:
        """Jobs that were claimed."""
        if self.copy is not None:
            return iter(self.copy.records.values())
        return (record for chunk in self.pieces for record in chunk.records)

    def knows(self, job: JobId) -> bool:
        """Whether it says anything of that job."""
        if self.copy is not None:
            return job in self.copy or job in self.copy.memory
        return any(it.knows(job) for it in self.pieces)


class Transfer:
    """Gives shards away and takes them.

    Args:
        target: the shard that takes in what was that shard, maybe one that was prepared; or None: this node can't.
        prepare: makes a delayed queue of that term, which is none of this node's yet.
        before_given: told of each shard that is about to be frozen for that.
        on_given: told of each shard that has another home now, and of its jobs.
        on_kept: told of each shard that was not taken, and goes on here.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        loans: Loans,
        replication: Replication,
        replicas: Replicas,
        takeover: Takeover,
        outbox: Outbox,
        target: Callable[[ShardId, ShardLog | None], ShardLog | None],
        prepare: Callable[[int], ShardLog],
        before_given: Callable[[ShardLog, int], None],
        on_given: Callable[[ShardLog, int], None],
        on_kept: Callable[[ShardLog, int], None],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._loans = loans
        self._replication = replication
        self._replicas = replicas
        self._takeover = takeover
        self._outbox = outbox
        self._target = target
        self._prepare = prepare
        self._before_given = before_given
        self._on_given = on_given
        self._on_kept = on_kept
        self._gifts: dict[ShardId, _Gift] = {}
        self._coming: dict[ShardId, _Coming] = {}
        self._whole: list[tuple[Life, ShardId, int]] = []  # all pieces are here since then
        self._look_at_ms: int | None = None
        self._doubles: dict[ShardId, _Double] = {}
        self.closed = False  # nothing is taken: the node leaves

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is given or taken."""
        return not (self._gifts or self._coming or self._whole or self._doubles)

    @property
    def is_giving(self) -> bool:
        return bool(self._gifts)

    def gives(self, shard_id: ShardId) -> bool:
        """Whether that shard of this node is on its way to another home."""
        return shard_id in self._gifts

    @property
    def receiving(self) -> Collection[ShardId]:
        """Shards of others of which pieces have come."""
        return self._coming.keys()

    def knows(self, job: JobId) -> bool:
        """Whether a job is on its way into a shard here, or maybe out of it: whoever asks for it is to ask again."""
        coming = self._coming.values()
        frozen = (log.shard for log in self._shards if log.frozen)
        return any(job in it for it in frozen) or any(it.knows(job) for it in coming) or self._takeover.knows(job)

    # --- giving ---------------------------------------------------------------------------------------------------

    def give(self, log: ShardLog, to: Life, ended: Callable[[ShardId | None, int], None], now_ms: int) -> None:
        """Send it there, all of it."""
        self._takeover.finish(now_ms)
        self._before_given(log, now_ms)
        log.frozen = True
        self._gifts[log.id] = _Gift(log, to, ended)
        if to not in self._roster:  # it has gone meanwhile, or there never was such a one: nobody would answer
            self._fail(log.id, now_ms)
            return
        row = self._roster.get(to)
        if row is not None and row.protocol and self._replication.has_all(log, to):
            self._replication.flush(log, now_ms)
            self._outbox.post(to, Offer(log.id, Chunk(), True, now_ms, copy=log.last))
        else:
            offer(self._outbox, to, log.id, log.shard, now_ms)

    def on_taken(self, sender: Life, message: OfferTaken, now_ms: int) -> None:
        gift = self._gifts.get(message.shard_id)
        if gift is None or gift.to != sender:
            return
        del self._gifts[message.shard_id]
        self._replication.retire(gift.log)
        self._loans.on_shard_moved(ShardMoved(message.shard_id, message.into))
        self._on_given(gift.log, now_ms)
        gift.ended(message.into, now_ms)

    def on_refused(self, sender: Life, message: OfferRefused, now_ms: int) -> None:
        gift = self._gifts.get(message.shard_id)
        if gift is None or gift.to != sender:
            return
        if message.lacks:
            offer(self._outbox, sender, message.shard_id, gift.log.shard, now_ms)
        else:
            self._fail(message.shard_id, now_ms)

    def _fail(self, shard_id: ShardId, now_ms: int) -> None:
        gift = self._gifts.pop(shard_id)
        gift.log.frozen = False
        into = self._loans.latest(shard_id)
        if into != shard_id and into.home in self._roster and into.home not in (gift.to, self._roster.mine.life):
            self.give(gift.log, into.home, gift.ended, now_ms)  # whoever was to have it has handed it on meanwhile
            return
        gift.ended(None, now_ms)
        if not gift.log.frozen:  # else it is asked again whose it is
            self._loans.thaw(gift.log.id)
            self.rename(gift.log)
            self._on_kept(gift.log, now_ms)

    def rename(self, log: ShardLog) -> None:
        """Others may believe that it is part of one which is gone: from now on it is another one, if so."""
        before = log.id
        into = self._loans.latest(before)
        if into == before:
            return
        self._replication.renew(log)
        log.term = (max(log.term, into.term) if log.name == "delayed" else log.term) + 1
        took = ShardMoved(before, log.id)
        for row in self._roster.others:
            self._outbox.post(row.life, took)
        self._loans.on_shard_moved(took)

    # --- taking ---------------------------------------------------------------------------------------------------

    def on_offer(self, sender: Life, message: Offer, now_ms: int) -> None:
        if message.shard_id.home.node != sender.node:
            return
        if not is_valid_chunk(message.chunk):
            raise ValueError("no shard has such a piece")
        # Never too little, or something would run too early: the message was on its way for a while.
        behind_ms = now_ms - message.at_ms
        said_ms = self._roster.behind_ms(sender)
        if said_ms is not None:
            behind_ms = min(behind_ms, said_ms)
        if message.copy:
            replica = self._replicas.get(message.shard_id)
            if replica is None or replica.number != message.copy or not replica.is_complete:
                self._outbox.post(sender, OfferRefused(message.shard_id, lacks=True))
                return
            replica.is_still = True  # should its home go on with it after all, it begins a new copy
            self._coming[message.shard_id] = _Coming(copy=replica.shard, behind_ms=behind_ms)
        else:
            # One offset for all chunks keeps their timestamps in order.
            coming = self._coming.setdefault(message.shard_id, _Coming(behind_ms=behind_ms))
            coming.pieces.append(message.chunk.shifted(coming.behind_ms))
        if message.last:
            self._whole.append((sender, message.shard_id, now_ms))

    def settle(self, now_ms: int, *, waits: bool = True) -> None:
        """Take in what is whole, unless what takes it in is about to move itself; refuse it where this node leaves.

        Args:
            waits: for those who hold jobs of it.
        """
        whole, self._whole, self._look_at_ms = self._whole, [], None
        for sender, shard_id, since_ms in whole:
            into = self._shards.own if shard_id.name == "own" else self._shards.delayed
            if into is not None and into.frozen and not self.closed:
                if self._crosses(into, sender):
                    del self._coming[shard_id]
                    self._outbox.post(sender, OfferRefused(shard_id))
                else:
                    self._whole.append((sender, shard_id, since_ms))
            elif waits and not self.closed and now_ms < since_ms + ARRIVES_MS and self._lacks_executor(shard_id):
                self._whole.append((sender, shard_id, since_ms))
                self._look_at_ms = earliest(self._look_at_ms, since_ms + ARRIVES_MS)
            elif waits and self._builds(sender, shard_id, now_ms):
                self._whole.append((sender, shard_id, since_ms))
            else:
                self._take(sender, shard_id, now_ms)
        self._settle_doubles(now_ms)

    def _lacks_executor(self, shard_id: ShardId) -> bool:
        """Whether a member that runs some of it has still to arrive: it was on the same side of a split as its home."""
        it = self._coming.get(shard_id)
        if it is None or it.log is not None:
            return False
        return any(one.executor is not None and self._roster.now(one.executor) is None for one in it.records())

    def _builds(self, sender: Life, shard_id: ShardId, now_ms: int) -> bool:
        """Put the next piece into a long queue that this node is to own; False: there is none, or it is whole."""
        it = self._coming.get(shard_id)
        is_for_here = shard_id.name == "delayed" and self._shards.delayed is None and sender in self._roster
        if it is None or self.closed or not is_for_here:
            return False
        if it.log is None:
            if len(it) <= self._shards.own.shard.limits.at_once_count:
                return False
            it.log, it.rest = self._prepare(shard_id.term + 1), iter(it)
        if now_ms >= it.at_ms:
            chunk = next(it.rest, None)
            if chunk is None or not self._merge(it.log, [chunk], sender, shard_id, now_ms):
                return False
            it.at_ms = now_ms + 1
        self._look_at_ms = earliest(self._look_at_ms, it.at_ms)
        return True

    def deadline_ms(self) -> int | None:
        """When to wait no longer for those who hold jobs of what is to be taken in."""
        return self._look_at_ms

    def _crosses(self, log: ShardLog, sender: Life) -> bool:
        """Whether givers may wait for one another in a ring, and it is here that one is refused.

        Two see that they do. More that leave at once, each giving to its backup, see only their neighbours; but in each
        ring somebody is given to by a lower life.
        """
        gift = self._gifts.get(log.id)
        if gift is None or self._roster.mine.life <= sender:
            return False
        neighbours = self._roster.get(sender), self._roster.get(gift.to)
        return gift.to == sender or all(row is not None and row.leaves for row in neighbours)

    def _take(self, sender: Life, shard_id: ShardId, now_ms: int) -> None:
        it = self._coming.pop(shard_id, None)
        if it is None or sender not in self._roster:
            return
        target = None if self.closed else self._target(shard_id, it.log)
        if target is None:
            self._outbox.post(sender, OfferRefused(shard_id))
            return
        self._takeover.drop(shard_id, now_ms)
        self._takeover.finish(now_ms)
        if not self._merge(target, it.rest if target is it.log else it, sender, shard_id, now_ms):
            return
        end_doubts(target, sender.node, now_ms)
        into = target.id
        for row in self._roster.others:
            self._outbox.post(row.life, ShardMoved(shard_id, into))
        self._takeover.orphans(target, now_ms)
        self._loans.on_shard_moved(ShardMoved(shard_id, into))
        staying = sum(not row.leaves for row in self._roster.peers)  # whoever gives may be the last of the others
        copies = min(target.shard.limits.backups, staying)
        target.when_committed(copies, lambda: self._confirm(sender, shard_id, into))

    def _merge(self, target: ShardLog, chunks: Iterable[Chunk], sender: Life, shard_id: ShardId, now_ms: int) -> bool:
        """Put these in. Whatever makes no sense its home keeps, with all the rest."""
        try:
            for chunk in chunks:
                merge(target, chunk, shard_id, now_ms)
        except Exception as error:
            self._coming.pop(shard_id, None)
            self._outbox.tell(misbehaved(sender, Offer(shard_id, Chunk(), True), error))
            self._outbox.post(sender, OfferRefused(shard_id))
            return False
        return True

    def _confirm(self, sender: Life, shard_id: ShardId, into: ShardId) -> None:
        if sender in self._roster:
            self._outbox.post(sender, OfferTaken(shard_id, into))

    # --- two that took in the same --------------------------------------------------------------------------------

    def tell_taken(self, to: Life) -> None:
        """A member arrives, maybe from the other side of a split: this is part of the own shard here.

        It may also be one that has just come back, and has not heard then what became of this node's own earlier ones.
        And who has come while owners met may take for the owner one whose queue was taken in here before.
        """
        own, latest = self._shards.own, self._loans.latest
        known = [it for it in self._loans.moved if it.name == "own"]
        taken = [it for it in known if it.home.node == own.home.node or (latest(it) == own.id and not own.frozen)]
        taken = [it for it in taken if it not in self._loans.moving]
        mine = self._roster.mine.life
        queues = [it for it, into in self._loans.moved.items() if it.name == "delayed" and into.home == mine]
        queue = self._shards.delayed
        if queue is not None and queue.frozen:
            queues = []  # it is not known yet under which name it goes on, if at all
        for shard_id in (*taken[-TOLD_MAX_COUNT:], *queues[-TOLD_MAX_COUNT:]):
            self._outbox.post(to, ShardMoved(shard_id, latest(shard_id)))

    def is_double(self, sender: Life, message: ShardMoved) -> bool:
        """Whether what has another home is part of the own shard here too. Then loans stay as they are for now."""
        shard_id, into, own = message.shard_id, message.into, self._shards.own.id
        latest = self._loans.latest(shard_id)
        comes = latest.name == "own" and latest != shard_id and self._takeover.is_to_take(latest)
        if shard_id in (own, into) or not (comes or latest == own) or self._loans.latest(into) == own:
            return False
        if not comes and self._roster.mine.life > into.home:
            self._outbox.post(sender, ShardMoved(shard_id, own))  # it is the one that gives
        elif shard_id not in self._doubles:
            self._doubles[shard_id] = _Double(into)
            if len(self._doubles) > DOUBLES_MAX_COUNT:
                del self._doubles[next(iter(self._doubles))]
        return True

    def _settle_doubles(self, now_ms: int) -> None:
        """Give the own shard to whoever has taken in a part of it as well."""
        for shard_id, double in list(self._doubles.items()):
            own, into, latest = self._shards.own, self._loans.latest(double.into), self._loans.latest(shard_id)
            if self._takeover.is_to_take(latest):
                continue  # it is part of one that comes in here soon
            if latest != own.id or into == own.id:
                del self._doubles[shard_id]
            elif into.home in self._roster and self._roster.mine.life > into.home:
                self._outbox.post(into.home, ShardMoved(shard_id, own.id))
                del self._doubles[shard_id]
            elif into != double.tried and into.home in self._roster and not own.frozen and not self.closed:
                double.tried = into
                self.give(own, into.home, lambda into, at_ms: None, now_ms)

    # --- lives ----------------------------------------------------------------------------------------------------

    def on_gone(self, life: Life, now_ms: int) -> None:
        """That life is over: what was given to it is not, what it was giving others take over."""
        now = self._roster.now(life)
        for shard_id, gift in list(self._gifts.items()):
            if gift.to == life and now is not None:
                del self._gifts[shard_id]  # it goes on, maybe with what it was given: nobody else may have that
                self.give(gift.log, now, gift.ended, now_ms)
            elif gift.to == life:
                self._fail(shard_id, now_ms)
        self._whole = [it for it in self._whole if it[0] != life]
        for shard_id in [it for it in self._coming if it.home == life]:
            del self._coming[shard_id]

    def be_reborn(self, now_ms: int) -> None:
        """All links begin anew."""
        self._coming.clear()
        self._whole.clear()
        gifts, self._gifts = self._gifts, {}
        for gift in gifts.values():
            gift.log.frozen = False
