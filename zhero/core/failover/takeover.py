"""What was the home of a member that is gone gets another one: the member with the best copy.

Those that have a copy tell one another how far it reaches, and the longest takes over (of equals, the lowest life); one
that does not answer is waited for `AGREE_MS`. The winner asks everybody what they hold of the shard (`census.py`),
and only then takes the jobs into a shard of its own: so nothing that runs somewhere is begun a second time, and what
the dead home itself ran is the only thing that may be repeated. A delayed shard is taken over as it is, by an owner of
the next term.

First comes in what somebody holds or has held, and the schedules; then all are told where the loans belong. What waits
follows piece by piece, one in each turn, and what is due first first: so the first of many jobs start when their piece
has its copies, and the loop turns meanwhile. Last comes what is remembered of jobs that have ended. Until then an id
that was there is known from the copy (`coming`), so that nobody uses it again. When all is in, and has its copies, that
is said, and only then other copies are dropped. Whatever else concerns the shard, or the one that takes it in, has the
rest come in first (`finish`): nobody ever meets half a takeover.

What may run at most once and waited there is begun here only if its home has surely not: it has left, or died while it
was heard. One that fell silent may go on with it, on its side of a split: then the job is doubtful (`reconcile.py`).

A shard that has another home already, since its old one left or was taken over by somebody else, is dropped here: who
is asked says so. A member that comes back under a new life takes up its own shard by the same steps, if nobody else
has: whoever has a copy steps back. If somebody has, it brings what it has there (`transfer.py`).

A home that is back from a restart, and has all that a copy has, says so: then the copy is kept until it goes on, and
nobody takes it over. Where the copy reaches further it is sent back to its home (`returns.py`), and kept in the same
way. If that home dies, or does not go on within `RETURN_MS`, all is asked anew.

Members that were away may come back with copies of earlier lives of a member's shard. It had decided what became of
an earlier one before a later one began, so a whole copy of the later one has all that the earlier one lacks: whoever
has that says so when it is asked, and the earlier copy is dropped. One from a damaged journal does not count.

Where only a majority works, a home that is cut off may still be at it until its licence ends. So a member does not
answer as long as it counts that home itself, a majority has to have answered, and the jobs are taken in when what these
had vouched for is over (`majority.py`). What has begun to come in goes on coming in without a licence: nothing of it
starts.

What is to take it in may be frozen, as it is about to have another home itself: what came in now would be in neither.
So it waits until that is over. A node that leaves takes over all the same, and hands on what it has taken in: nobody
else may have a copy. Not so from one that has left before it: that one has found nobody to hand over to, so all are
leaving. What they took in would be in the journals of several when they come back; so copies stay copies.

State: shard -> how far this has come, and what is still to come in. Bound: one per copy; questions that are not
answered yet: one per member and shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import field
from functools import partial
from itertools import chain

from ..dispatch.loans import Loans
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_jobs, export_memory, export_plans, move_out
from ..lazy_dataclass import dataclass
from ..membership.majority import Majority
from ..membership.roster import Gone, Roster
from ..replication.backup import Replicas
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.facts import Doubted, TookOver
from ..schema.messages import AskLoans, ReplicaReach, ShardMoved
from ..schema.records import Chunk, Record
from ..schema.validation import misbehaved
from ..schema.values import Finished, JobId, Life, NodeId, ShardId, Standing, State, earliest
from .census import GIVE_UP_MS, Census, Censuses
from .doubts import doubtful
from .phases import Phase
from .reconcile import adopt, follow, merge, orphan, pinned
from .returns import offer

AGREE_MS = 500
"""A member that has a copy as well is waited for so long."""
AGAIN_MS = 2_500
"""Who was to take over has not: the others agree anew."""
RETURN_MS = 10_000
"""A home that is back goes on within that time; one of an earlier version does not know what it is sent."""
PIECE_FACTOR = 4
"""Pieces with jobs are so many times as large as others: a few ms of work."""
PATIENCE_MS = 50
"""What is remembered comes in as fast as it is copied, so that nothing else waits behind it; after so long anyway."""
REPORT = Callable[[ShardLog, Life, list[Finished], int], None]


@dataclass(slots=True)
class _Case:
    """`supersedes`: the home lives, and its loop does not turn."""

    since_ms: int
    supersedes: bool = False
    said: dict[Life, tuple[int, bool]] = field(default_factory=dict[Life, tuple[int, bool]])  # the higher the better
    waits_for: Life | None = None  # the member that is to take over
    returned_to: Life | None = None  # its home, which is back, and is about to go on with it
    sent_to: Life | None = None  # its home, which had less and has been sent all of it
    known: Census | None = None  # all is known, and what there is to wait for is waited for
    take_at_ms: int = 0


@dataclass(slots=True)
class _Import:
    """A shard that comes in piece by piece. `count`: live jobs that have. `is_in`: it only lacks copies.

    `after`: the next piece waits until so many entries have their copies, or for `until_ms`; 0: for that alone.
    """

    shard_id: ShardId
    target: ShardLog
    behind_ms: int
    pieces: Iterator[Chunk]
    count: int = 0
    after: int = 0
    until_ms: int = 0
    is_in: bool = False


class Takeover:
    """Takes over from those that are gone.

    Args:
        begin_delayed: makes this node the owner, with that term: an empty shard, or the one it has.
        on_reports: hears how runs ended, as the home of the shard.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        replicas: Replicas,
        loans: Loans,
        censuses: Censuses,
        outbox: Outbox,
        begin_delayed: Callable[[int], ShardLog],
        on_reports: REPORT,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._majority = majority
        self._replicas = replicas
        self._loans = loans
        self._censuses = censuses
        self._outbox = outbox
        self._begin_delayed = begin_delayed
        self._on_reports = on_reports
        self._cases: dict[ShardId, _Case] = {}
        self._imports: dict[ShardId, _Import] = {}
        self._lent: dict[ShardId, dict[Life, list[JobId]]] = {}  # as imported, for those that answer late
        self._again_ms = AGAIN_MS + (GIVE_UP_MS + majority.takeover_ms if majority.is_on else 0)
        self._asked: list[tuple[Life, AskLoans]] = []
        self.closed = False  # the node leaves
        self.rests = False  # so it does, and its journal keeps copies of those that have left, too
        self._damaged: dict[ShardId, None] = {}  # of them a damaged copy was taken over; bound: shelves of a journal
        self.expected: dict[ShardId, None] = {}  # copies from a journal, whose homes may come back

    @property
    def is_busy(self) -> bool:
        """Whether the only copy of something may be the one here, and its home is gone."""
        return bool(self._cases)

    @property
    def is_at_rest(self) -> bool:
        """Whether nobody's jobs wait for a home, and none are asked after."""
        return not (self._cases or self._imports or self._asked or self.expected or self.closed)

    def knows(self, job: JobId) -> bool:
        """Whether a job is in a copy that is about to be taken over, here or by another, or not all of it is yet."""
        return any(
            (replica := self._replicas.get(shard_id)) is not None and job in replica.shard
            for shard_id in (*self._cases, *self.expected)
        )

    def coming(self) -> list[Shard]:
        """What is coming in here piece by piece."""
        found = [self._replicas.get(shard_id) for shard_id in self._imports] if self._imports else ()
        return [replica.shard for replica in found if replica is not None]

    def is_open(self, name: str) -> bool:
        """Whether a shard of that name is about to be taken over here."""
        return any(shard_id.name == name for shard_id in (*self._cases, *self.expected))

    def homeless(self) -> Iterator[Shard]:
        """Shards whose home is gone and that nobody has wholly taken over: to people their jobs are there all the same.

        Of those that have copies of one, whoever takes it over speaks for it, and before that the lowest life; so where
        all is known each is said once. What has come in somewhere has left the copy.
        """
        for shard_id in dict.fromkeys((*self._cases, *self.expected)):
            replica = self._replicas.get(shard_id)
            if replica is None or shard_id.home in self._roster:
                continue
            if shard_id in self._imports or self._speaks_for(shard_id):
                yield replica.shard

    def _speaks_for(self, shard_id: ShardId) -> bool:
        case = self._cases.get(shard_id)
        if case is None:
            return self._roster.of_node(shard_id.home.node) is None  # else it is back and speaks for itself
        if shard_id in self._loans.moving and self._loans.latest(shard_id).home in self._roster:
            return False
        nothing: tuple[int, bool] = (0, False)
        others = [life for life in self._peers(shard_id) if case.said.get(life) != nothing]
        return all(self._roster.mine.life < life for life in others)

    def lacking(self) -> int:
        """Jobs that have one copy less, as their home is gone."""
        return sum(map(len, self.homeless()))

    # --- who ------------------------------------------------------------------------------------------------------

    def on_gone(self, gone: Gone, now_ms: int) -> None:
        """That life is over."""
        life = gone.member.life
        if not (self.rests and gone.standing is Standing.LEFT):
            for shard_id in self._replicas.of(life):
                self.begin(shard_id, now_ms)
        for case in self._cases.values():
            case.said.pop(life, None)

    def begin(self, shard_id: ShardId, now_ms: int) -> None:
        """The home of that shard is gone, or does not turn any more."""
        if shard_id in self._cases:
            return
        replica = self._replicas.get(shard_id)
        if replica is None:  # no good to anybody
            self._replicas.drop(shard_id)
            return
        self._cases[shard_id] = _Case(now_ms, shard_id.home in self._roster)
        for life in self._peers(shard_id):
            self._outbox.post(life, self._replicas.reach(shard_id))

    def _peers(self, shard_id: ShardId) -> list[Life]:
        replica = self._replicas.get(shard_id)
        mine = self._roster.mine.life
        return [] if replica is None else [it for it in replica.followers if it != mine and it in self._roster]

    def on_replica_reach(self, sender: Life, message: ReplicaReach, now_ms: int) -> None:
        case = self._cases.get(message.shard_id)
        if case is not None:
            case.said[sender] = _reach(message)
        elif message.number:  # else it is an answer
            self._outbox.post(sender, self._replicas.reach(message.shard_id))

    def settle(self, now_ms: int) -> None:
        """Decide where all is known that can be, and take in a piece of what is to come in."""
        if self.closed:
            self.finish(now_ms)
        for it in [it for it in self._imports.values() if not it.is_in]:
            if now_ms >= it.until_ms or 0 < it.after <= it.target.committed(it.target.shard.limits.backups):
                self._step(it, now_ms)
        asked, self._asked = self._asked, []
        for sender, message in asked:
            if sender in self._roster:
                self.on_ask_loans(sender, message, now_ms)
        if not self._majority.holds:
            return
        for shard_id, case in list(self._cases.items()):
            if self._censuses.is_open(shard_id) or shard_id in self._imports:
                continue
            if shard_id not in self._replicas:
                self._give_up(shard_id)
                continue
            if case.returned_to is not None:
                if case.returned_to in self._roster and now_ms < case.since_ms + RETURN_MS:
                    continue
                case.returned_to, case.since_ms = None, now_ms
            home = self._roster.get(shard_id.home)
            if home is not None and not home.lagging and case.known is None:
                if case.supersedes:
                    self._step_back(shard_id)
                else:
                    self.drop(shard_id, now_ms)  # it has come: its copy was from a journal, and they had not met
                continue
            heir, kept = self._heir(shard_id, infers=True)
            if kept or (heir is not None and heir.home == self._roster.mine.life):
                self.drop(shard_id, now_ms)
                continue
            if case.known is not None:
                if now_ms >= case.take_at_ms and not self._must_wait(shard_id):
                    self._import(case.known, now_ms)
                continue
            if case.waits_for is not None:
                is_in_time = now_ms < case.since_ms + self._again_ms or self._is_at_it(shard_id, case)
                if case.waits_for in self._roster and is_in_time:
                    continue
                case.said.pop(case.waits_for, None)
                case.since_ms, case.waits_for = now_ms, None
            missing = [life for life in self._peers(shard_id) if life not in case.said]
            if missing and now_ms < case.since_ms + AGREE_MS:
                continue
            case.said[self._roster.mine.life] = _reach(self._replicas.reach(shard_id))
            here = {life: reach for life, reach in case.said.items() if life in self._roster}
            furthest = max(here.values())
            best = min(life for life, reach in here.items() if reach == furthest)
            if best == self._roster.mine.life:
                self._censuses.begin(
                    shard_id, self._take, self.hear_late, now_ms, self._replicas.reach(shard_id).number
                )
            else:
                case.waits_for = best

    def _must_wait(self, shard_id: ShardId) -> bool:
        """Whether all is known, and it can't come in yet."""
        row = self._roster.of_node(shard_id.home.node)
        if self._majority.is_on and row is not None and row.life.boot == shard_id.home.boot:
            return True  # its home is back, and asks whose it is; another process in its place may have nothing to ask
        into = self._shards.own if shard_id.name == "own" else self._shards.delayed
        return into is not None and into.frozen

    def phase(self, shard_id: ShardId) -> Phase | None:
        """Where the replica here of that shard is on its way to a new home; None: its home lives."""
        case = self._cases.get(shard_id)
        if shard_id in self._imports:
            return Phase.ABSORBING
        if case is None:
            return Phase.EXPECTING if shard_id in self.expected else None
        if case.returned_to is not None or case.sent_to is not None:
            return Phase.RETURNED
        if case.known is not None:
            return Phase.FENCED
        if self._censuses.is_open(shard_id):
            return Phase.ASKING
        return Phase.AGREEING if case.waits_for is None else Phase.DEFERRING

    def holds_up(self) -> list[NodeId]:
        """Members whose shards are to be taken over here, and can't be yet."""
        return [it.home.node for it, case in self._cases.items() if case.known is not None and self._must_wait(it)]

    def _is_at_it(self, shard_id: ShardId, case: _Case) -> bool:
        """Whether the member that is to take over has begun to."""
        return shard_id in self._loans.moving and self._loans.latest(shard_id).home == case.waits_for

    # --- taking over ----------------------------------------------------------------------------------------------

    def _take(self, census: Census, now_ms: int) -> None:
        """All have said what they hold: take the shard over, now or when the old home has surely stopped."""
        case = self._cases.get(census.shard_id)
        is_on = self._majority.is_on
        if case is not None and census.into == census.shard_id:  # says its home
            home = self._roster.of_node(census.shard_id.home.node)
            case.returned_to, case.since_ms = None if home is None else home.life, now_ms
            return
        if case is None or census.into is not None or not (is_on or self._must_wait(census.shard_id)):
            self._import(census, now_ms)
        elif not is_on or self._majority.is_enough(census.loans):
            case.known, case.take_at_ms = census, now_ms + (self._majority.takeover_ms if is_on else 0)
        else:
            case.said.clear()
            case.since_ms = now_ms

    def _give_up(self, shard_id: ShardId) -> None:
        """It is not taken over here. If its home lives, those who were asked must listen to it again."""
        self._cases.pop(shard_id, None)
        self._replicas.drop(shard_id)
        if shard_id.home in self._roster:
            self.tell_all(ShardMoved(shard_id, shard_id))

    def _step_back(self, shard_id: ShardId) -> None:
        """The loop of its home turns again: the copy here stays a copy."""
        home = self._roster.get(shard_id.home)
        if home is not None:
            home.age_ms = 0  # its next beat says so, too
        if self._cases.pop(shard_id, None) is not None:
            self._censuses.cancel(shard_id)
            self.tell_all(ShardMoved(shard_id, shard_id))

    def _import(self, census: Census, now_ms: int) -> None:
        """Begin to take it in, and be through with it at once if it is small."""
        shard_id = census.shard_id
        replica = self._replicas.get(shard_id)
        if replica is None or census.into is not None:
            self._give_up(shard_id)
            return
        target = self._shards.own if shard_id.name == "own" else self._begin_delayed(shard_id.term + 1)
        behind_ms = self._roster.behind_ms(shard_id.home)
        shard, here = replica.shard, target.shard
        told = {loan.run.job for loans in census.loans.values() for loan in loans}
        first = {job for job in chain(shard.rounds, told) if job in shard} | shard.common(here)
        first.update([job for job in shard.dead if job in here])
        lent: dict[Life, list[JobId]] = {}
        for record in shard.records.values():
            if record.executor is not None:
                lent.setdefault(record.executor, []).append(record.job)
            elif not _only_waits(record):
                first.add(record.job)
        first.update(*lent.values())
        limits = shard.limits
        is_small = len(shard) - len(first) + len(shard.memory) <= limits.at_once_count
        # If this node dies on the way, others take over what it has begun already.
        is_small = is_small or any(header.once for header in shard.headers.from_number(0))
        it = _Import(shard_id, target, replica.behind_ms if behind_ms is None else behind_ms, iter(()))
        chunks: Iterable[Chunk] = chain(export_all(shard), (export_plans(shard),))
        if not is_small:
            ended = [job for job in here.live() if job in shard.memory]
            chunks = [*export_jobs(shard, first), *export_memory(shard, ended), export_plans(shard)]
            shard.leave_out(first)
            it.pieces = chain(
                move_out(shard, PIECE_FACTOR * limits.piece_bytes),
                export_memory(shard, shard.memory.jobs(), limits.piece_bytes),
            )
        replica.is_still, self._imports[shard_id], it.until_ms = True, it, now_ms + 1
        if not replica.number:
            self._damaged[shard_id] = None
        for chunk in chunks:
            self._put_in(it, chunk, now_ms)
        is_over = is_small and self._is_copied_soon(target)
        self.take_loans(target, census, lent, now_ms, more=not is_over)
        if is_over:
            self._end(it)
        elif is_small:
            shard.leave_out([*shard.live(), *shard.dead])

    def _is_copied_soon(self, log: ShardLog) -> bool:
        """Whether its backups have what it takes in before they can hear that it has: none lacks, or will lack, much of
        the copy that it begins with."""
        followers = [it for life, it in log.followers.items() if life in self._roster]
        if followers:
            return all(it.loading is None for it in followers)
        return not self._roster.peers or len(log.shard) <= log.shard.limits.at_once_count

    def _put_in(self, it: _Import, chunk: Chunk, now_ms: int) -> None:
        try:
            surely = self._roster.ended_in_sight(it.shard_id.home)
            it.count += merge(it.target, chunk.shifted(it.behind_ms), it.shard_id, now_ms, surely=surely)
        except Exception as error:  # whatever its home has said: the other pieces come in
            self._outbox.tell(misbehaved(it.shard_id.home, chunk, error))

    def _put_in_next(self, it: _Import, now_ms: int) -> bool:
        chunk = next(it.pieces, None)
        if chunk is None:
            return False
        if chunk != Chunk(epoch=chunk.epoch):
            self._put_in(it, chunk, now_ms)
        it.after, it.until_ms = 0, now_ms + 1
        if not chunk.jobs:
            it.after, it.until_ms = it.target.last, now_ms + PATIENCE_MS
        return True

    def _step(self, it: _Import, now_ms: int) -> None:
        """Take in the next piece. If there is none, say so as soon as all has its copies: others drop theirs then."""
        if not self._put_in_next(it, now_ms):
            it.is_in = True
            it.target.when_committed(it.target.shard.limits.backups, partial(self._tell_end, it))

    def _tell_end(self, it: _Import) -> None:
        if self._imports.get(it.shard_id) is it:
            took = ShardMoved(it.shard_id, it.target.id)
            self.tell_all(took)
            self._loans.on_shard_moved(took)
            self._end(it)

    def _end(self, it: _Import) -> None:
        del self._imports[it.shard_id]
        self._cases.pop(it.shard_id, None)
        self._replicas.drop(it.shard_id)
        if it.count:
            self._outbox.tell(TookOver(self._roster.name_of(it.shard_id.home), it.count))
        doubted = doubtful(it.target.shard, it.shard_id.home.node)
        if doubted:
            self._outbox.tell(Doubted(self._roster.name_of(it.shard_id.home), len(doubted)))

    def finish(self, now_ms: int, shard_id: ShardId | None = None) -> None:
        """What has begun to come in comes in now, all of it. `shard`: only that one."""
        for its, it in list(self._imports.items()):
            if shard_id in (None, its):
                while self._put_in_next(it, now_ms):
                    pass
                self._tell_end(it)

    def knows_all(self, shard_id: ShardId) -> bool:
        """Whether all have said what they hold of it, so that it only waits for the shard here."""
        case = self._cases.get(shard_id)
        return case is not None and case.known is not None

    def take_in(self, shard_id: ShardId, now_ms: int) -> None:
        """Now that the shard here goes on."""
        case = self._cases.get(shard_id)
        if case is not None and case.known is not None:
            self._import(case.known, now_ms)

    def is_to_take(self, shard_id: ShardId) -> bool:
        """Whether there is a copy of it here, and its home is gone."""
        return (shard_id in self._cases or shard_id in self.expected) and shard_id.home not in self._roster

    def take_loans(
        self, target: ShardLog, census: Census, lent: dict[Life, list[JobId]], now_ms: int, *, more: bool = False
    ) -> None:
        """All is known of a shard that is part of `target` now: whose its loans are, and who has died with them.

        Args:
            more: what nobody holds is still to come in.
        """
        shard_id = census.shard_id
        took = ShardMoved(shard_id, target.id, more)
        self.tell_all(took)
        for source in self._loans.moved:
            if source.home in self._roster and self._loans.latest(source) == shard_id:
                self._outbox.post(source.home, ShardMoved(source, target.id, more))  # whoever was to tell it is gone
        latest: dict[JobId, int] = {}
        for loans in census.loans.values():
            for it in loans:
                latest[it.run.job] = max(it.run.attempt, latest.get(it.run.job, 0))
        for life, loans in census.loans.items():
            newest = [it for it in loans if it.run.attempt == latest[it.run.job]]
            adopt(target, life, newest, lent.get(life, []), shard_id, now_ms)
        self.orphans(target, now_ms)
        if took.into == shard_id:
            self._loans.thaw(shard_id)
        else:
            self._loans.on_shard_moved(took)
        for life, loans in census.loans.items():
            reports = [it.report for it in loans if it.report is not None]
            if reports:
                self._on_reports(target, life, reports, now_ms)
        if census.open:
            self._lent[shard_id] = lent

    def tell_all(self, took: ShardMoved) -> None:
        """Each member hears whose a shard is."""
        for row in self._roster.others:
            self._outbox.post(row.life, took)

    def orphans(self, target: ShardLog, now_ms: int, *, of: NodeId | None = None) -> None:
        """What came into a shard as held by somebody who is gone, or for that one alone, is held by nobody.

        But for what has ended: it may have said so before it left, while the home here was not sure that it is one.

        Args:
            of: only what lives of that node held.
        """
        held_back, target.held_back = target.held_back, {}
        for executor, report in held_back.values():
            if report is not None and executor not in self._roster:  # the others say it again
                self._on_reports(target, executor, [report], now_ms)
        members = pinned(target.shard) | target.shard.lent.keys()
        for life in sorted(it for it in members if it not in self._roster and of in (None, it.node)):
            now = self._roster.now(life)
            if now is None:
                orphan(target, life, now_ms, ended=self._roster.how_ended(life), unseen=True)
            else:
                follow(target, life, now)

    def hear_late(self, census: Census, sender: Life, now_ms: int) -> None:
        """A member was lagging or suspect, and tells what it holds when the shard has its new home."""
        self.finish(now_ms, census.shard_id)
        target = self._shards.get(self._loans.latest(census.shard_id))
        if target is None or target.frozen:
            return
        loans = census.loans.get(sender, [])
        lent = self._lent.get(census.shard_id, {}).get(sender, [])
        adopt(target, sender, loans, lent, census.shard_id, now_ms)
        reports = [it.report for it in loans if it.report is not None]
        if reports:
            self._on_reports(target, sender, reports, now_ms)
        if not census.open:
            self._lent.pop(census.shard_id, None)

    # --- others take over -----------------------------------------------------------------------------------------

    def on_ask_loans(self, sender: Life, message: AskLoans, now_ms: int) -> None:
        """Somebody takes that shard over, or up again."""
        self.finish(now_ms, message.shard_id)
        home = self._roster.get(message.shard_id.home)
        if sender == message.shard_id.home:
            self._step_back(message.shard_id)
        elif sender.node == message.shard_id.home.node:
            further = self._further(sender, message)
            if further is not None:
                self._return(further, sender, now_ms)
                self._loans.answer_loans(sender, message.ref, message.shard_id, further, kept=True)
                return
            self.drop(message.shard_id, now_ms)
            if self.is_to_take(self._loans.latest(message.shard_id)):
                self._asked.append((sender, message))  # what has taken it in gets a home soon: that is the answer
                return
        elif self._majority.is_on and home is not None and not home.lagging:
            self._asked.append((sender, message))  # this node counts that home: it answers when it does not any more
            return
        heir, kept = self._heir(message.shard_id, infers=sender.node != message.shard_id.home.node)
        if heir is not None and heir.home == self._roster.mine.life and self._shards.get(heir) is None:
            # This node has come back itself, and does not know yet whether it goes on with that one.
            before = self._shards.own if heir.name == "own" else self._shards.delayed
            heir, kept = (heir, False) if before is None else (before.id, True)
        self._loans.answer_loans(sender, message.ref, message.shard_id, heir, kept=kept)

    def _return(self, shard_id: ShardId, home: Life, now_ms: int) -> None:
        """Its home is back and has less: it gets the copy, once, and goes on from that."""
        self.begin(shard_id, now_ms)
        case, replica = self._cases[shard_id], self._replicas.get(shard_id)
        if case.sent_to == home or replica is None:
            return
        if case.known is not None or self._censuses.is_open(shard_id):
            self._censuses.cancel(shard_id)
            self.tell_all(ShardMoved(shard_id, shard_id))
        case.known = case.waits_for = None
        case.returned_to = case.sent_to = home
        case.since_ms = now_ms
        offer(self._outbox, home, shard_id, replica.shard, now_ms, replica.number)

    def _further(self, sender: Life, message: AskLoans) -> ShardId | None:
        """What of it nobody has taken over, where its home has come back with less than the copy here.

        That may have another name: of a later life, of which the journal of its home knows nothing.
        A copy from a journal may be of members that are gone as well: whoever else has one is asked, too.
        """
        shard_id = message.shard_id if message.shard_id in self._loans.moving else self._loans.latest(message.shard_id)
        replica = self._replicas.get(shard_id)
        if replica is None or not replica.number or not message.number:
            return None
        if shard_id == message.shard_id:
            is_further = message.number <= replica.number
        else:
            is_further = shard_id.home.node == sender.node and shard_id.home not in self._roster
        if not is_further:
            return None
        if shard_id in self.expected:
            replica.followers = [row.life for row in self._roster.others]
        return shard_id

    def _heir(self, shard_id: ShardId, *, infers: bool) -> tuple[ShardId | None, bool]:
        """What that shard is part of by now; whether the home of that is gone as well, and a copy of it is here.

        Args:
            infers: also from later lives of the same member; not where that member itself asks.
        """
        into = None if shard_id in self._loans.moving else self._loans.latest(shard_id)
        if not infers or into is None or (into != shard_id and into.home in self._roster):
            return (None if into == shard_id else into), False
        for name, replica in self._replicas:
            is_later = name == into != shard_id or _is_later(name, into)
            if is_later and replica.is_whole and replica.number and name.home not in self._roster:
                return name, True
        for name in self._loans.moved:
            latest = self._loans.latest(name)
            if _is_later(name, into) and latest.home == self._roster.mine.life and name not in self._damaged:
                return latest, False
        return (None if into == shard_id else into), False

    def drop(self, shard_id: ShardId, now_ms: int) -> None:
        """It has another home."""
        self.finish(now_ms, shard_id)
        self._replicas.drop(shard_id)
        self._cases.pop(shard_id, None)
        self.expected.pop(shard_id, None)
        self._censuses.cancel(shard_id)

    def be_reborn(self) -> None:
        """All links begin anew."""
        self._asked.clear()
        for case in self._cases.values():
            case.waits_for = case.known = case.returned_to = case.sent_to = None
        for shard_id, _ in list(self._replicas):
            if shard_id.home in self._roster:
                self._replicas.drop(shard_id)

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """When to stop waiting for others that have a copy; at once where more is to come in."""
        least = min((it.until_ms for it in self._imports.values() if not it.is_in), default=None)
        for shard_id, case in self._cases.items():
            if self._censuses.is_open(shard_id) or shard_id in self._imports or not self._majority.holds:
                continue
            if case.returned_to is not None:
                least = earliest(least, case.since_ms + RETURN_MS)
                continue
            if case.known is not None and self._must_wait(shard_id):
                continue
            if case.known is not None:
                at_ms = case.take_at_ms
                least = at_ms if least is None else min(least, at_ms)
                continue
            if self._is_at_it(shard_id, case):
                continue
            at_ms = case.since_ms + (AGREE_MS if case.waits_for is None else self._again_ms)
            if least is None or at_ms < least:
                least = at_ms
        return least


def _only_waits(record: Record) -> bool:
    """Whether nobody holds it, and it is nobody's alone."""
    return record.state in (State.READY, State.DELAYED) and record.target is None and not record.parent


def _is_later(one: ShardId, other: ShardId) -> bool:
    """Whether one member had both, that one in a later life, or later in the same."""
    same = (one.name, one.home.node) == (other.name, other.home.node)
    return same and (one.home, one.term) > (other.home, other.term)


def _reach(have: ReplicaReach) -> tuple[int, bool]:
    return have.number, have.complete
