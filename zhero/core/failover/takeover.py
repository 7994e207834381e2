"""Takeover: the backup with the best replica takes over the shard of a departed primary.

A takeover has three steps:

1. Election. The backups exchange the positions of their replicas. The longest replica wins; in a tie, the lowest
   incarnation wins.
2. Recovery query. The winner asks all members which jobs of the shard they hold (see `recovery_query.py`). So no job
   that is still running starts again, and only the runs on the dead primary itself can be repeated.
3. Import. The winner merges the replica into its own shard (see `reconcile.py`). For the delayed shard it becomes the
   owner, with the next term. It then broadcasts `ShardMoved`, and the other backups drop their replicas.

A large replica is imported one chunk per loop iteration, so that the event loop stays responsive and the first jobs
start early. Assigned jobs and schedules come first, then waiting jobs in order of due time, and finally stored results.
Any other operation on the two shards calls `finish_imports` first, so it never sees a partial import.

A takeover is dropped if the query shows that the shard already has another primary, or if the old primary rejoins and
verifies the shard itself (see `rejoin.py`). If the primary restarts, the backup keeps its replica until the primary
resumes, and sends it back if it is longer than the primary's journal (see `returns.py`).

In majority mode an isolated primary may work until its quorum lease expires. So a member delays its reply while it
still counts that primary as alive, a majority must reply, and the import waits for the lease to expire (see
`majority.py`). An import that has started continues without a lease, but none of its jobs start.

There is at most one takeover per replica, and one deferred query per member and shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import field
from functools import partial
from itertools import chain

from ..dispatch.loans import Assignments
from ..jobs.shard import Shard
from ..jobs.snapshot import export_all, export_jobs, export_memory, export_plans, move_out
from ..lazy_dataclass import dataclass
from ..membership.majority import Majority
from ..membership.roster import Gone, Roster
from ..replication.backup import Replicas
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.facts import JobsInDoubt, TakeoverCompleted
from ..schema.messages import QueryAssignments, ReplicaPosition, ShardMoved
from ..schema.records import Chunk, JobRecord
from ..schema.validation import misbehavior_event
from ..schema.values import Incarnation, JobId, JobState, MemberState, NodeId, RunReport, ShardId, earliest
from .census import GIVE_UP_MS, Census, Censuses
from .doubts import doubtful
from .phases import Phase
from .reconcile import adopt, follow, merge, orphan, pinned
from .returns import offer

AGREE_MS = 500
"""Time to wait for the other backups to report the positions of their replicas."""
AGAIN_MS = 2_500
"""Time after which the backups repeat the election if the winner has not taken over."""
RETURN_MS = 10_000
"""Time that a restarted primary has to resume before the takeover starts again.

A primary of an earlier release does not understand a returned replica, and never resumes from it.
"""
PIECE_FACTOR = 4
"""Size of a chunk of jobs relative to other chunks. Importing one takes a few milliseconds."""
PATIENCE_MS = 50
"""Maximum time to wait for a chunk of stored results to be replicated before the next one is imported.

The wait keeps other entries from queueing up behind the results.
"""
REPORT = Callable[[ShardLog, Incarnation, list[RunReport], int], None]


@dataclass(slots=True)
class _Case:
    """The progress of one takeover.

    Attributes:
        since_ms: When the current step began.
        is_superseding: Whether the primary is alive but its event loop is blocked.
        positions: The next index and the completeness of each backup's replica. The highest value wins.
        elected: The other backup that won the election.
        returned_to: The restarted primary that is expected to resume the shard.
        sent_to: The restarted primary to which the replica has been sent back.
        query_result: The finished recovery query, while the import has to wait.
        import_at_ms: The earliest time at which the import may start.
    """

    since_ms: int
    supersedes: bool = False
    said: dict[Incarnation, tuple[int, bool]] = field(default_factory=dict[Incarnation, tuple[int, bool]])
    waits_for: Incarnation | None = None
    returned_to: Incarnation | None = None
    sent_to: Incarnation | None = None
    known: Census | None = None
    take_at_ms: int = 0


@dataclass(slots=True)
class _Import:
    """A replica that is being merged into a local shard, chunk by chunk.

    Attributes:
        clock_offset_ms: Local clock minus the old primary's clock.
        job_count: Number of unfinished jobs imported so far.
        awaited_index: The next chunk is merged as soon as this entry is committed. If 0, only `next_at_ms` applies.
        next_at_ms: The time at which the next chunk is merged at the latest.
        is_fully_merged: Whether all chunks are merged, so that only their replication is outstanding.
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
    """Takes over the shards of departed primaries, and answers the recovery queries of other nodes.

    Args:
        become_owner: Makes this node the owner with the given term, and returns its new or existing delayed shard.
        on_reports: Applies a worker's run reports to a local shard.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        replicas: Replicas,
        loans: Assignments,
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
        self._lent: dict[ShardId, dict[Incarnation, list[JobId]]] = {}  # kept for members that reply late
        self._again_ms = AGAIN_MS + (GIVE_UP_MS + majority.takeover_ms if majority.is_on else 0)
        self._asked: list[tuple[Incarnation, QueryAssignments]] = []
        self.closed = False  # this node is leaving
        self.rests = False  # this node is leaving, and its journal keeps the replicas of members that left
        self._damaged: dict[ShardId, None] = {}  # imported from a damaged replica; at most one per journal segment
        self.expected: dict[ShardId, None] = {}  # replicas from the journal whose primaries may return

    @property
    def is_busy(self) -> bool:
        """Whether a takeover is in progress, so that this node may hold the only copy of a shard."""
        return bool(self._cases)

    @property
    def is_at_rest(self) -> bool:
        """Whether no replica waits for a primary, no query is deferred, and this node is not leaving."""
        return not (self._cases or self._imports or self._asked or self.expected or self.closed)

    def knows(self, job: JobId) -> bool:
        """Return whether the job is in a local replica whose takeover, by any node, has not finished."""
        return any(
            (replica := self._replicas.get(shard_id)) is not None and job in replica.shard
            for shard_id in (*self._cases, *self.expected)
        )

    def coming(self) -> list[Shard]:
        """Return the replicas that are being imported. Their job ids must not be reused in the meantime."""
        found = [self._replicas.get(shard_id) for shard_id in self._imports] if self._imports else ()
        return [replica.shard for replica in found if replica is not None]

    def is_open(self, name: str) -> bool:
        """Return whether a replica of a shard with this name is waiting for a primary."""
        return any(shard_id.name == name for shard_id in (*self._cases, *self.expected))

    def homeless(self) -> Iterator[Shard]:
        """Yield the replicas without a primary whose jobs this node must include in listings and counts.

        Only one backup reports each shard: the one that is importing it or, before that, the lowest incarnation. Jobs
        that are already imported have been removed from the replica.
        """
        for shard_id in dict.fromkeys((*self._cases, *self.expected)):
            replica = self._replicas.get(shard_id)
            if replica is None or shard_id.primary in self._roster:
                continue
            if shard_id in self._imports or self._speaks_for(shard_id):
                yield replica.shard

    def _speaks_for(self, shard_id: ShardId) -> bool:
        case = self._cases.get(shard_id)
        if case is None:
            return (
                self._roster.of_node(shard_id.primary.node) is None
            )  # a primary that has returned reports its own shard
        if shard_id in self._loans.moves.partial and self._loans.moves.resolve(shard_id).primary in self._roster:
            return False
        nothing: tuple[int, bool] = (0, False)
        others = [life for life in self._peers(shard_id) if case.said.get(life) != nothing]
        return all(self._roster.mine.life < life for life in others)

    def lacking(self) -> int:
        """Count the jobs that have one copy fewer because their primary is gone."""
        return sum(map(len, self.homeless()))

    # --- election -----------------------------------------------------------------------------------------------------

    def on_gone(self, gone: Gone, now_ms: int) -> None:
        """Start takeovers for the shards of a departed member."""
        life = gone.member.incarnation
        # A leaving node still takes over, because it may have the only replica. The exception is a primary that left
        # without finding a successor: then all nodes are stopping, and a takeover would put its jobs into several
        # journals.
        if not (self.rests and gone.standing is MemberState.LEFT):
            for shard_id in self._replicas.of(life):
                self.begin(shard_id, now_ms)
        for case in self._cases.values():
            case.said.pop(life, None)

    def begin(self, shard_id: ShardId, now_ms: int) -> None:
        """Start the election for a shard whose primary is gone or blocked."""
        if shard_id in self._cases:
            return
        replica = self._replicas.get(shard_id)
        if replica is None:  # no usable replica
            self._replicas.drop(shard_id)
            return
        self._cases[shard_id] = _Case(now_ms, shard_id.primary in self._roster)
        for life in self._peers(shard_id):
            self._outbox.send_reliable(life, self._replicas.reach(shard_id))

    def _peers(self, shard_id: ShardId) -> list[Incarnation]:
        replica = self._replicas.get(shard_id)
        mine = self._roster.mine.life
        return [] if replica is None else [it for it in replica.followers if it != mine and it in self._roster]

    def on_replica_reach(self, sender: Incarnation, message: ReplicaPosition, now_ms: int) -> None:
        case = self._cases.get(message.shard_id)
        if case is not None:
            case.said[sender] = _reach(message)
        elif message.next_index:  # do not answer a message that is itself the reply of a node without a replica
            self._outbox.send_reliable(sender, self._replicas.reach(message.shard_id))

    def settle(self, now_ms: int) -> None:
        """Import the next chunks, retry deferred queries, and advance each takeover as far as possible."""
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
            home = self._roster.get(shard_id.primary)
            if home is not None and not home.lagging and case.known is None:
                if case.supersedes:
                    self._step_back(shard_id)
                else:
                    self.drop(shard_id, now_ms)  # the replica came from the journal, and its primary is now a member
                continue
            heir, kept = self._heir(shard_id, infers=True)
            if kept or (heir is not None and heir.primary == self._roster.mine.life):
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
                    shard_id, self._take, self.hear_late, now_ms, self._replicas.reach(shard_id).next_index
                )
            else:
                case.waits_for = best

    def _must_wait(self, shard_id: ShardId) -> bool:
        """Return whether the import must wait although the recovery query has finished."""
        row = self._roster.of_node(shard_id.primary.node)
        if self._majority.is_on and row is not None and row.life.boot == shard_id.primary.boot:
            return True  # the primary has rejoined and will verify the shard; a new process might not
        into = self._shards.own if shard_id.name == "own" else self._shards.delayed
        # A frozen target may be about to move, and jobs imported into it now would be lost.
        return into is not None and into.frozen

    def phase(self, shard_id: ShardId) -> Phase | None:
        """Return the takeover phase of a local replica, or None if its primary is alive."""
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
        """Return the nodes whose shards this node has to import but cannot import yet."""
        return [it.primary.node for it, case in self._cases.items() if case.known is not None and self._must_wait(it)]

    def _is_at_it(self, shard_id: ShardId, case: _Case) -> bool:
        """Return whether the winner of the election has started to import the shard."""
        return shard_id in self._loans.moves.partial and self._loans.moves.resolve(shard_id).primary == case.waits_for

    # --- import -------------------------------------------------------------------------------------------------------

    def _take(self, census: Census, now_ms: int) -> None:
        """Act on a finished recovery query: import the shard now, or once the old primary must have stopped."""
        case = self._cases.get(census.shard_id)
        is_on = self._majority.is_on
        if case is not None and census.into == census.shard_id:  # the restarted primary has claimed the shard
            home = self._roster.of_node(census.shard_id.primary.node)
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
        """Drop a takeover and its replica. If the primary is alive, direct the members to follow it again."""
        self._cases.pop(shard_id, None)
        self._replicas.drop(shard_id)
        if shard_id.primary in self._roster:
            self.tell_all(ShardMoved(shard_id, shard_id))

    def _step_back(self, shard_id: ShardId) -> None:
        """Cancel the takeover from a primary whose event loop runs again, and keep the replica."""
        home = self._roster.get(shard_id.primary)
        if home is not None:
            home.age_ms = 0  # its next heartbeat will confirm this
        if self._cases.pop(shard_id, None) is not None:
            self._censuses.cancel(shard_id)
            self.tell_all(ShardMoved(shard_id, shard_id))

    def _import(self, census: Census, now_ms: int) -> None:
        """Start importing a replica. A small one is imported completely in this call."""
        shard_id = census.shard_id
        replica = self._replicas.get(shard_id)
        if replica is None or census.into is not None:
            self._give_up(shard_id)
            return
        target = self._shards.own if shard_id.name == "own" else self._begin_delayed(shard_id.term + 1)
        behind_ms = self._roster.behind_ms(shard_id.primary)
        shard, here = replica.shard, target.shard
        told = {loan.run.job for loans in census.loans.values() for loan in loans}
        first = {job for job in chain(shard.rounds, told) if job in shard} | shard.common(here)
        first.update([job for job in shard.dead if job in here])
        lent: dict[Incarnation, list[JobId]] = {}
        for record in shard.records.values():
            if record.worker is not None:
                lent.setdefault(record.worker, []).append(record.job)
            elif not _only_waits(record):
                first.add(record.job)
        first.update(*lent.values())
        limits = shard.limits
        is_small = len(shard) - len(first) + len(shard.memory) <= limits.at_once_count
        # Import at-most-once jobs in one step. If this node died during a gradual import, another backup would take
        # over jobs that had already started here.
        is_small = is_small or any(header.once for header in shard.headers.from_number(0))
        it = _Import(shard_id, target, replica.behind_ms if behind_ms is None else behind_ms, iter(()))
        chunks: Iterable[Chunk] = chain(export_all(shard), (export_plans(shard),))
        if not is_small:
            ended = [job for job in here.live() if job in shard.memory]
            chunks = [*export_jobs(shard, first), *export_memory(shard, ended), export_plans(shard)]
            shard.leave_out(first)
            it.pieces = chain(
                move_out(shard, PIECE_FACTOR * limits.chunk_bytes),
                export_memory(shard, shard.memory.jobs(), limits.chunk_bytes),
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
        """Return whether the shard's backups will receive an import before its announcement.

        This is not the case while a backup is loading a snapshot, or is about to load a large one.
        """
        followers = [it for life, it in log.followers.items() if life in self._roster]
        if followers:
            return all(it.loading is None for it in followers)
        return not self._roster.peers or len(log.shard) <= log.shard.limits.at_once_count

    def _put_in(self, it: _Import, chunk: Chunk, now_ms: int) -> None:
        try:
            # If the primary only became unreachable, it may still start its at-most-once jobs, so they are in doubt.
            surely = self._roster.ended_in_sight(it.shard_id.primary)
            it.count += merge(it.target, chunk.shifted(it.behind_ms), it.shard_id, now_ms, surely=surely)
        except Exception as error:  # one invalid chunk must not stop the import of the others
            self._outbox.emit(misbehavior_event(it.shard_id.primary, chunk, error))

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
        """Merge the next chunk. After the last one, announce the import as soon as it is committed."""
        if not self._put_in_next(it, now_ms):
            it.is_in = True
            # The other backups drop their replicas on the announcement, so it must wait for the new replicas.
            it.target.when_committed(it.target.shard.limits.backups, partial(self._tell_end, it))

    def _tell_end(self, it: _Import) -> None:
        if self._imports.get(it.shard_id) is it:
            took = ShardMoved(it.shard_id, it.target.id)
            self.tell_all(took)
            self._loans.handle_shard_moved(took)
            self._end(it)

    def _end(self, it: _Import) -> None:
        del self._imports[it.shard_id]
        self._cases.pop(it.shard_id, None)
        self._replicas.drop(it.shard_id)
        if it.count:
            self._outbox.emit(TakeoverCompleted(self._roster.name_of(it.shard_id.primary), it.count))
        doubted = doubtful(it.target.shard, it.shard_id.primary.node)
        if doubted:
            self._outbox.emit(JobsInDoubt(self._roster.name_of(it.shard_id.primary), len(doubted)))

    def finish(self, now_ms: int, shard_id: ShardId | None = None) -> None:
        """Finish all running imports at once, or only the import of `shard_id` if it is given."""
        for its, it in list(self._imports.items()):
            if shard_id in (None, its):
                while self._put_in_next(it, now_ms):
                    pass
                self._tell_end(it)

    def knows_all(self, shard_id: ShardId) -> bool:
        """Return whether the recovery query for the shard has finished and the import is waiting to start."""
        case = self._cases.get(shard_id)
        return case is not None and case.known is not None

    def take_in(self, shard_id: ShardId, now_ms: int) -> None:
        """Start an import that was waiting for the local shard to resume."""
        case = self._cases.get(shard_id)
        if case is not None and case.known is not None:
            self._import(case.known, now_ms)

    def is_to_take(self, shard_id: ShardId) -> bool:
        """Return whether this node has a replica of the shard and its primary is gone."""
        return (shard_id in self._cases or shard_id in self.expected) and shard_id.primary not in self._roster

    def take_loans(
        self, target: ShardLog, census: Census, lent: dict[Incarnation, list[JobId]], now_ms: int, *, more: bool = False
    ) -> None:
        """Announce that a shard is now part of `target`, and apply the results of its recovery query.

        Reported jobs stay with their workers. Jobs that no live worker reported are requeued or finished.

        Args:
            assigned_by_worker: The jobs that the shard shows as assigned to each worker.
            more: Whether unassigned jobs remain to be imported.
        """
        shard_id = census.shard_id
        took = ShardMoved(shard_id, target.id, more)
        self.tell_all(took)
        for source in self._loans.moves.destinations:
            if source.primary in self._roster and self._loans.moves.resolve(source) == shard_id:
                # its first successor may not have notified it
                self._outbox.send_reliable(source.primary, ShardMoved(source, target.id, more))
        latest: dict[JobId, int] = {}
        for loans in census.loans.values():
            for it in loans:
                latest[it.run.job] = max(it.run.attempt, latest.get(it.run.job, 0))
        for life, loans in census.loans.items():
            newest = [it for it in loans if it.run.attempt == latest[it.run.job]]
            adopt(target, life, newest, lent.get(life, []), shard_id, now_ms)
        self.orphans(target, now_ms)
        if took.into == shard_id:
            self._loans.resume_shard(shard_id)
        else:
            self._loans.handle_shard_moved(took)
        for life, loans in census.loans.items():
            reports = [it.report for it in loans if it.report is not None]
            if reports:
                self._on_reports(target, life, reports, now_ms)
        if census.open:
            self._lent[shard_id] = lent

    def tell_all(self, took: ShardMoved) -> None:
        """Send the new location of a shard to all other members."""
        for row in self._roster.others:
            self._outbox.send_reliable(row.life, took)

    def orphans(self, target: ShardLog, now_ms: int, *, of: NodeId | None = None) -> None:
        """Requeue or finish the jobs in a shard that are assigned or pinned to departed members.

        Reports that those members sent while the shard was frozen are applied first, so finished jobs do not run again.

        Args:
            only_node: If given, handle only the incarnations of this node.
        """
        held_back, target.held_back = target.held_back, {}
        for executor, report in held_back.values():
            if report is not None and executor not in self._roster:  # live workers send their reports again
                self._on_reports(target, executor, [report], now_ms)
        members = pinned(target.shard) | target.shard.lent.keys()
        for life in sorted(it for it in members if it not in self._roster and of in (None, it.node)):
            now = self._roster.now(life)
            if now is None:
                orphan(target, life, now_ms, ended=self._roster.how_ended(life), unseen=True)
            else:
                follow(target, life, now)

    def hear_late(self, census: Census, sender: Incarnation, now_ms: int) -> None:
        """Apply a reply to a recovery query that arrived after the shard got its new primary."""
        self.finish(now_ms, census.shard_id)
        target = self._shards.get(self._loans.moves.resolve(census.shard_id))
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

    # --- queries from other nodes -------------------------------------------------------------------------------------

    def on_ask_loans(self, sender: Incarnation, message: QueryAssignments, now_ms: int) -> None:
        """Reply to a node that is taking over a shard or verifying its own, or defer the reply."""
        self.finish(now_ms, message.shard_id)
        home = self._roster.get(message.shard_id.primary)
        if sender == message.shard_id.primary:
            self._step_back(message.shard_id)
        elif sender.node == message.shard_id.primary.node:
            further = self._further(sender, message)
            if further is not None:
                self._return(further, sender, now_ms)
                self._loans.answer_recovery_query(sender, message.ref, message.shard_id, further, has_replica=True)
                return
            self.drop(message.shard_id, now_ms)
            if self.is_to_take(self._loans.moves.resolve(message.shard_id)):
                self._asked.append((sender, message))  # reply when the successor shard has a new primary
                return
        elif self._majority.is_on and home is not None and not home.lagging:
            self._asked.append((sender, message))  # reply when the primary no longer counts as alive here
            return
        heir, kept = self._heir(message.shard_id, infers=sender.node != message.shard_id.primary.node)
        if heir is not None and heir.primary == self._roster.mine.life and self._shards.get(heir) is None:
            # This node has returned too, and has not yet verified the successor shard.
            before = self._shards.own if heir.name == "own" else self._shards.delayed
            heir, kept = (heir, False) if before is None else (before.id, True)
        self._loans.answer_recovery_query(sender, message.ref, message.shard_id, heir, has_replica=kept)

    def _return(self, shard_id: ShardId, home: Incarnation, now_ms: int) -> None:
        """Send the replica, once, to a restarted primary whose journal has fewer entries."""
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

    def _further(self, sender: Incarnation, message: QueryAssignments) -> ShardId | None:
        """Return the id of a local replica that is ahead of the restarted primary's journal, or None.

        The replica may belong to a later incarnation of the shard, which the primary's journal does not know.
        """
        shard_id = (
            message.shard_id
            if message.shard_id in self._loans.moves.partial
            else self._loans.moves.resolve(message.shard_id)
        )
        replica = self._replicas.get(shard_id)
        if replica is None or not replica.number or not message.next_index:
            return None
        if shard_id == message.shard_id:
            is_further = message.next_index <= replica.number
        else:
            is_further = shard_id.primary.node == sender.node and shard_id.primary not in self._roster
        if not is_further:
            return None
        if shard_id in self.expected:
            # The backups listed in a replica from the journal may be gone, so include all members in the election.
            replica.followers = [row.life for row in self._roster.others]
        return shard_id

    def _heir(self, shard_id: ShardId, *, infers: bool) -> tuple[ShardId | None, bool]:
        """Return the shard into which a shard has been merged, or None, and whether it is an orphaned local replica.

        A node finishes with an earlier incarnation of its shard before it starts a later one. A complete replica of the
        later one therefore replaces the earlier one, unless it comes from a damaged journal.

        Args:
            infer: Whether a later incarnation of the shard counts as its successor. False if its primary is asking.
        """
        into = None if shard_id in self._loans.moves.partial else self._loans.moves.resolve(shard_id)
        if not infers or into is None or (into != shard_id and into.primary in self._roster):
            return (None if into == shard_id else into), False
        for name, replica in self._replicas:
            is_later = name == into != shard_id or _is_later(name, into)
            if is_later and replica.is_whole and replica.number and name.primary not in self._roster:
                return name, True
        for name in self._loans.moves.destinations:
            latest = self._loans.moves.resolve(name)
            if _is_later(name, into) and latest.primary == self._roster.mine.life and name not in self._damaged:
                return latest, False
        return (None if into == shard_id else into), False

    def drop(self, shard_id: ShardId, now_ms: int) -> None:
        """Drop the replica and the takeover of a shard that has another primary now."""
        self.finish(now_ms, shard_id)
        self._replicas.drop(shard_id)
        self._cases.pop(shard_id, None)
        self.expected.pop(shard_id, None)
        self._censuses.cancel(shard_id)

    def be_reborn(self) -> None:
        """Restart all takeovers and drop the replicas of live primaries, because the links have restarted."""
        self._asked.clear()
        for case in self._cases.values():
            case.waits_for = case.known = case.returned_to = case.sent_to = None
        for shard_id, _ in list(self._replicas):
            if shard_id.primary in self._roster:
                self._replicas.drop(shard_id)

    # --- time -----------------------------------------------------------------------------------------------------

    def deadline_ms(self) -> int | None:
        """Return the time of the next election timeout or import step, or None."""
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


def _only_waits(record: JobRecord) -> bool:
    """Return whether the job is waiting, is not pinned to a member, and has no parent job."""
    return record.state in (JobState.READY, JobState.DELAYED) and record.target is None and not record.parent


def _is_later(one: ShardId, other: ShardId) -> bool:
    """Return whether the first shard is a later incarnation or term of the other shard, on the same node."""
    same = (one.name, one.primary.node) == (other.name, other.primary.node)
    return same and (one.primary, one.term) > (other.primary, other.term)


def _reach(have: ReplicaPosition) -> tuple[int, bool]:
    return have.next_index, have.complete
