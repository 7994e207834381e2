"""The components below the API, which the handlers of calls, recovery and graceful shutdown share."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Protocol

from ..codec import Codec
from ..dispatch.primary.dispatcher import Dispatcher
from ..dispatch.primary.dispositions import Dispositions
from ..dispatch.primary.fanout import FanOut
from ..dispatch.primary.limit_pauses import LimitPauses
from ..dispatch.primary.results import ReportRouter
from ..dispatch.primary.unique import UniqueUpkeep
from ..dispatch.schedules.scheduler import Scheduler
from ..dispatch.shard_moves import ShardMoves
from ..dispatch.waiters import Waiters
from ..dispatch.worker.local_worker import LocalWorker
from ..effect_buffer import EffectBuffer
from ..failover.awaited_journals import AwaitedJournals
from ..failover.context import FailoverContext
from ..failover.placement import Placement
from ..jobs.shard import Shard
from ..journal.writer import JournalWriter
from ..limits import Limits, Profile
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..readiness import Readiness
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..schema.members import Incarnation, MemberInfo


class ClusterListener(Protocol):
    """The receiver of the changes that also concern the components above a `Context`."""

    def handle_joined(self, now_ms: int) -> None: ...
    def handle_rejoined(self, old_incarnation: Incarnation, now_ms: int) -> None: ...
    def handle_tasks_changed(self, now_ms: int) -> None: ...
    def handle_owner_changed(self, now_ms: int) -> None: ...
    def handle_shard_moved(self, log: ShardLog, now_ms: int) -> None: ...
    def handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None: ...


class Context:
    """The membership, replication, dispatch, failover and journal of one node, created in dependency order.

    A component that needs a later component gets a callback. `Engine` describes the arguments.
    """

    def __init__(
        self,
        listener: ClusterListener,
        me: MemberInfo,
        limits: Limits,
        now_ms: int,
        rng: Random,
        profile: Profile,
        codec: Codec,
        pools: Sequence[str],
        has_journal: bool,
    ) -> None:
        self._listener = listener
        self.limits = limits
        self.profile = profile
        self.codec = codec
        effects = self.effects = EffectBuffer(limits.warm_up_count)

        members = self.members = MemberList(me, codec.matches, pools)
        self.membership = Membership(
            *(members, profile, effects, rng, now_ms),
            *(listener.handle_joined, listener.handle_rejoined, listener.handle_tasks_changed),
            lambda: self.worker.assignments.in_flight_count,
            limits,
        )
        majority = self.majority = self.membership.majority

        shards = self.shards = LocalShards(ShardLog(Shard("own", me.incarnation, 1, limits)))
        self.replication = Replicator(
            *(members, shards, majority, limits, effects, self.membership.link.has_capacity),
            lambda: sum(map(len, self.placement.takeover.shards_without_primary())),
        )
        replicas = self.replicas = Replicas(shards, limits, effects)
        readiness = self.readiness = Readiness(members, majority, shards, effects)

        moves = self.moves = ShardMoves()
        worker = self.worker = LocalWorker(members, readiness, shards, replicas, moves, effects)
        self.unique = UniqueUpkeep(codec)
        self.scheduler = Scheduler(members, shards, effects, worker.assignments.last_occurrences, codec)
        self.dispatcher = Dispatcher(
            members, shards, readiness, worker, moves, effects, self.replication.flush, codec.read_param
        )
        self.fanout = FanOut(members, shards)
        self.waiters = Waiters(members, shards, limits, effects)
        self.limit_pauses = LimitPauses(shards, members.pauses, effects, codec.read_param)
        self.dispositions = Dispositions(members, self.waiters, self.limit_pauses, effects)
        self.reports = ReportRouter(
            *(members, shards, worker, self.dispositions, self.dispatcher),
            *(self.waiters, self.fanout, self.scheduler, effects, limits.backups),
        )

        self.placement = Placement(
            FailoverContext(
                *(members, self.membership.swim, majority, readiness, self.membership.departures, shards, replicas),
                *(
                    self.replication,
                    worker,
                    moves,
                    self.dispatcher,
                    self.dispositions,
                    limits,
                    effects,
                ),
            ),
            *(listener.handle_owner_changed, listener.handle_shard_moved, listener.handle_shard_resumed),
            self.membership.send_task_table,
        )
        self.ownership = self.placement.ownership
        self.awaited_journals = AwaitedJournals(members, shards, self.placement.loss_detection, readiness)
        self.journal = JournalWriter(
            *(members, shards, replicas, effects, moves.sources_of, limits.journal_wait_ms),
            is_enabled=has_journal,
        )

    def learn_renames(self, log: ShardLog, now_ms: int) -> None:
        """Apply the renames that the jobs of a shard have brought. Call this before jobs are compared or dispatched."""
        headers = log.shard.jobs.headers
        stored, headers.renames = headers.renames, {}
        if stored and self.members.renames.learn(stored):
            self._listener.handle_tasks_changed(now_ms)
