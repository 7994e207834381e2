"""The components of an engine, and how they are connected.

This is the only module that knows all components. Each of them receives the ones that it uses.
"""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Protocol

from zhero._model.rules.codec import Codec
from zhero._model.rules.releases import needs_current
from zhero._model.schema.limits import Limits, Profile
from zhero._model.schema.members import Incarnation, MemberInfo

from ..calls.absence import Absence
from ..calls.admission import Admission
from ..calls.call_order import CallOrder
from ..calls.calls import Calls
from ..calls.cluster_calls import ClusterCalls
from ..calls.courier import Courier
from ..calls.deferred_calls import DeferredCalls
from ..calls.enqueue_calls import EnqueueCalls
from ..calls.erasure import Eraser
from ..calls.exports import Exports
from ..calls.gather import Gather
from ..calls.handlers import CallHandlers
from ..calls.history_calls import HistoryCalls
from ..calls.inspection import Inspection
from ..calls.intake import Intake
from ..calls.job_calls import JobCalls
from ..calls.likely_primaries import LikelyPrimaries
from ..calls.local_calls import LocalCalls
from ..calls.lookup import JobLookup
from ..calls.mail_calls import ChildCalls, MailCalls
from ..calls.named_queues import NamedQueues
from ..calls.override_calls import OverrideCalls
from ..calls.override_upkeep import OverrideUpkeep
from ..calls.replies import Replies
from ..calls.reported_shards import ReportedShards
from ..calls.restores import Restores
from ..calls.routing import Routing
from ..calls.schedule_calls import DynamicScheduleCalls, ScheduleCalls
from ..calls.tasks import TaskTables
from ..calls.transfers import Transfers
from ..calls.wait_reasons import WaitExplainer
from ..calls.witness import Witness
from ..dispatch.primary.assignment_checks import AssignmentChecks, StrayRuns
from ..dispatch.primary.assignments import AssignmentSender
from ..dispatch.primary.dispatcher import Dispatcher
from ..dispatch.primary.dispositions import Dispositions
from ..dispatch.primary.eviction import Eviction
from ..dispatch.primary.expiry import Expiry
from ..dispatch.primary.fanout import FanOut
from ..dispatch.primary.finished import FinishedJobs
from ..dispatch.primary.limit_pauses import LimitPauses
from ..dispatch.primary.reruns import Reruns
from ..dispatch.primary.results import ReportRouter
from ..dispatch.primary.unique import UniqueUpkeep
from ..dispatch.primary.workers import Workers
from ..dispatch.schedules.scheduler import Scheduler
from ..dispatch.shard_moves import ShardMoves
from ..dispatch.waiters import Waiters, Watches
from ..dispatch.worker.local_worker import LocalWorker
from ..dispatch.workflows.runner import WorkflowRunner
from ..draining.clients import ClientNotices
from ..draining.departure import Departure, LossCounter
from ..draining.draining import Draining
from ..draining.reasons_to_stay import ReasonsToStay
from ..draining.remaining_jobs import Deadlines, RemainingJobs, Successors
from ..effects.buffer import EffectBuffer
from ..effects.runtime_probes import RuntimeProbes
from ..failover.awaited_journals import AwaitedJournals
from ..failover.context import FailoverContext
from ..failover.placement import Placement
from ..journal.writer import JournalWriter
from ..membership.member_list import MemberList
from ..membership.membership import Membership
from ..replication.backup import Replicas
from ..replication.log import LocalShards, ShardLog
from ..replication.primary import Replicator
from ..replication.readiness import Readiness
from ..shard.shard import Shard
from .recovery import Recovery


class ClusterListener(Protocol):
    """The receiver of the changes that concern several components; see `cluster_changes.py`."""

    def handle_joined(self, now_ms: int) -> None: ...
    def handle_rejoined(self, old_incarnation: Incarnation, now_ms: int) -> None: ...
    def handle_tasks_changed(self, now_ms: int) -> None: ...
    def handle_owner_changed(self, now_ms: int) -> None: ...
    def handle_shard_moved(self, log: ShardLog, now_ms: int) -> None: ...
    def handle_shard_resumed(self, log: ShardLog, now_ms: int) -> None: ...


class Components:
    """All components of one engine, created in the order of their dependencies.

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
        self.effects = EffectBuffer(limits.warm_up_count)
        self.probes = RuntimeProbes()
        self.members = MemberList(me, codec, pools)
        self._create_membership(rng, now_ms)
        self._create_replication()
        self._create_dispatch()
        self._create_failover()
        self._create_journal(is_enabled=has_journal)
        self._create_admission()
        self._create_queries(now_ms)
        self._create_routing()
        self._create_calls()
        self._create_workflows()
        self.recovery = Recovery(
            self.members,
            self.membership.founding,
            self.membership.departures,
            self.majority,
            self.shards,
            self.replicas,
            self.ownership,
            self.placement.gate,
            self.placement.rejoin,
            self.placement.responder,
            self.placement.takeover,
            self.awaited_journals,
            self.journal,
            self.limits,
            self.effects,
            self.absence,
            self.intake,
            self.codec.external_ids,
        )
        self._create_draining()

    def _create_membership(self, rng: Random, now_ms: int) -> None:
        self.membership = Membership(
            self.members,
            self.profile,
            self.effects,
            rng,
            now_ms,
            self._listener.handle_joined,
            self._listener.handle_rejoined,
            self._listener.handle_tasks_changed,
            lambda: self.worker.assignments.in_flight_count,
            self.limits,
        )
        self.majority = self.membership.majority

    def _create_replication(self) -> None:
        self.shards = LocalShards(
            ShardLog(Shard("own", self.members.local.incarnation, 1, self.limits, self.codec.external_ids))
        )
        self.shards.own.pack_output = self.codec.pack_output
        self.replication = Replicator(
            self.members,
            self.shards,
            self.majority,
            self.limits,
            self.effects,
            self.membership.link.has_capacity,
            lambda: sum(map(len, self.placement.takeover.shards_without_primary())),
        )
        self.replicas = Replicas(self.shards, self.limits, self.effects, self.codec.external_ids)
        self.readiness = Readiness(self.members, self.majority, self.membership.silent_seeds, self.shards, self.effects)

    def _create_dispatch(self) -> None:
        members, shards, effects, codec = self.members, self.shards, self.effects, self.codec
        self.moves = ShardMoves()
        self.worker = LocalWorker(members, self.readiness, shards, self.replicas, self.moves, effects)
        self.unique = UniqueUpkeep(codec)
        self.scheduler = Scheduler(members, shards, effects, self.worker.assignments.last_occurrences, codec)
        workers = self.workers = Workers(members, shards, self.worker, effects)
        flush = self.replication.flush
        self.sender = AssignmentSender(members, self.readiness, self.worker, workers, effects, flush)
        self.assignment_checks = AssignmentChecks(members, shards, self.worker, self.sender, effects)
        self.reruns = Reruns(members, shards, self.moves, effects.pending_work, workers.free_pool)
        self.dispatcher = Dispatcher(
            members, shards, self.readiness, workers, self.sender, self.reruns, effects, flush, codec.read_param
        )
        self.fanout = FanOut(members, shards)
        self.waiters = Waiters(members, shards, self.limits, effects)
        self.limit_pauses = LimitPauses(shards, members.time, effects, codec.read_param)
        self.dispositions = Dispositions(members, self.waiters, self.limit_pauses, codec, effects)
        self.finished = FinishedJobs(
            members, shards, self.waiters, self.fanout, self.scheduler, effects, self.limits.backups
        )
        self.results = ReportRouter(
            members, shards, self.worker, self.dispositions, workers, self.assignment_checks, self.waiters, effects
        )
        self.stray_runs = StrayRuns(members, shards, self.worker.assignments, effects)
        self.eviction = Eviction(shards, self.limits, effects)
        self.expiry = Expiry(shards)

    def _create_failover(self) -> None:
        context = FailoverContext(
            self.members,
            self.membership.swim,
            self.majority,
            self.readiness,
            self.membership.departures,
            self.shards,
            self.replicas,
            self.replication,
            self.worker.assignments,
            self.worker.fences,
            self.worker.primary_changes,
            self.moves,
            self.workers,
            self.sender,
            self.reruns,
            self.dispositions,
            self.codec.external_ids,
            self.limits,
            self.effects,
        )
        self.placement = Placement(
            context,
            self._listener.handle_owner_changed,
            self._listener.handle_shard_moved,
            self._listener.handle_shard_resumed,
            self.membership.send_task_table,
        )
        self.ownership = self.placement.ownership
        self.awaited_journals = AwaitedJournals(
            self.members, self.shards, self.placement.loss_detection, self.readiness
        )

    def _create_journal(self, *, is_enabled: bool) -> None:
        self.journal = JournalWriter(
            self.members,
            self.shards,
            self.replicas,
            self.effects,
            self.moves.sources_of,
            lambda: self.placement.imports.has_unmerged_chunks,
            is_enabled=is_enabled,
            requests_syncs=self.limits.requests_syncs,
        )

    def _create_admission(self) -> None:
        self.admission = Admission(
            self.members,
            self.majority,
            self.shards,
            self.replicas,
            self.replication,
            self.readiness,
            self.unique,
            self.placement.imports,
            self.journal,
            self.codec,
            self.limits,
            self.effects,
        )

    def _create_queries(self, now_ms: int) -> None:
        self.reported = ReportedShards(
            self.members,
            self.shards,
            self.replicas,
            self.moves,
            self.ownership,
            self.placement,
            self.placement.imports,
            self.placement.takeover,
        )
        self.named_queues = NamedQueues(
            self.members, self.shards, self.worker.assignments, self.effects, self.admission
        )
        self.overrides = OverrideUpkeep(
            self.members, self.membership.override_sync, self.shards, self.effects, self.codec
        )
        new_explainer = self._new_explainer = partial(WaitExplainer, self.members, self.shards, self.readiness)
        self.lookup = JobLookup(
            self.members,
            self.shards,
            self.scheduler,
            self.ownership,
            self.codec,
            self.limits,
            self.reported,
            new_explainer,
            self.probes,
        )
        self.inspection = Inspection(
            self.members,
            self.membership,
            self.membership.reachability,
            self.shards,
            self.replicas,
            self.replication,
            self.scheduler,
            self.sender.wait_times,
            self.waiters,
            self.limit_pauses,
            self.overrides,
            self.ownership,
            self.placement.imports,
            self.journal,
            self.reported,
            self.named_queues,
            new_explainer,
            self.probes,
            now_ms,
        )
        self.task_tables = TaskTables(
            self.members,
            self.membership,
            self.shards,
            self.scheduler,
            self.ownership,
            self.codec,
            self.effects,
            self.admission,
            self.inspection,
            self.overrides,
        )
        self.exports = Exports(
            self.members,
            self.shards,
            self.readiness,
            self.placement.offers,
            self.placement.takeover,
            lambda: not self.recovery.is_idle,
        )

    def _create_routing(self) -> None:
        self.replies = Replies(
            self.members, self.limits, self.effects, lambda caller, answer: self.routing.correct_refusal(caller, answer)
        )
        self.call_order = CallOrder(self.members, self.shards, self.ownership, self.effects)
        self.transfers = Transfers(
            self.members,
            self.shards,
            self.waiters,
            self.ownership,
            self.placement,
            self.awaited_journals,
            self.effects,
            lambda caller, job, cancel, now_ms: self.calls.reroute(caller, job, cancel, now_ms),
        )
        self.absence = Absence(self.members, self.readiness, self.moves, self.ownership, self.placement, self.journal)
        likely_primaries = LikelyPrimaries(self.members, self.ownership)
        self.routing = Routing(
            self.members,
            self.worker.assignments,
            self.ownership,
            self.placement,
            self.limits,
            self.effects,
            self.absence,
            likely_primaries,
            lambda caller, call, to_owner, now_ms: self._local_calls.try_handle(caller, call, to_owner, now_ms),
            lambda job: self._local_calls.has_job(job),
            self.replies.send,
        )
        self.gather = Gather(
            self.members,
            self.profile,
            self.effects,
            self.absence,
            likely_primaries,
            self.lookup.find,
            self.inspection.counters,
        )

    def _create_calls(self) -> None:
        admission, routing, replies = self.admission, self.routing, self.replies
        self.intake = Intake(
            self.members,
            self.membership.detector,
            self.shards,
            self.readiness,
            self.waiters,
            self.journal,
            self.profile,
            self.limits,
            self.effects,
            admission,
        )
        self.witness = Witness(self.members, self.replicas, self.moves, self.journal, self.effects)
        self.watches = Watches(self.shards, self.scheduler.next_occurrence, self.limits, self.effects)
        self.job_calls = JobCalls(
            self.members,
            self.shards,
            self.worker.start_gate,
            self.scheduler,
            self.waiters,
            self.watches,
            self.placement.loss_detection,
            self.codec,
            self.limits,
            self.effects,
            routing,
            replies,
        )
        mail = MailCalls(self.members, self.shards, self.codec, self.limits, self.effects, admission, replies)
        self.courier = Courier(
            self.members,
            self.shards,
            self.readiness,
            self.ownership,
            self.codec,
            self.effects,
            mail,
            routing,
            self.absence,
            self._has_all_jobs,
        )
        self.membership.release_gate.has_new_formats = self._has_new_formats
        self.eraser = Eraser(
            self.members,
            self.shards,
            self.replicas,
            self.readiness,
            admission.erasure_guard,
            self.worker,
            self.journal,
            self.effects,
            self._has_all_jobs,
        )
        self.cluster_calls = ClusterCalls(
            self.members,
            self.shards,
            self.limit_pauses,
            self.limits,
            self.effects,
            self.lookup,
            self.inspection,
            self.gather,
            self.absence,
            self.exports,
            self.task_tables,
            routing,
            replies,
            self.transfers,
            self.journal,
            self.eraser,
        )
        self.history_calls = HistoryCalls(self.members, self.gather)
        handlers = CallHandlers(
            enqueues=EnqueueCalls(
                self.members,
                self.shards,
                self.scheduler,
                self.waiters,
                self.ownership,
                self.learn_renames,
                self.limits,
                self.effects,
                admission,
                self.intake,
                self.call_order,
                routing,
                replies,
            ),
            jobs=self.job_calls,
            schedules=ScheduleCalls(self.members, self.shards, self.scheduler, replies),
            dynamic_schedules=DynamicScheduleCalls(
                self.members,
                self.majority,
                self.shards,
                self.readiness,
                self.scheduler.dynamic,
                self.ownership,
                self.limits,
                admission,
                routing,
                replies,
            ),
            cluster=self.cluster_calls,
            overrides=OverrideCalls(
                self.members,
                self.shards,
                self.ownership,
                self.overrides,
                self.cluster_calls,
                replies,
                self.effects,
                self._new_explainer,
            ),
            history=self.history_calls,
            restores=Restores(
                self.members,
                self.shards,
                self.unique,
                self.placement.imports,
                self.codec,
                self.effects,
                admission,
                replies,
                self.task_tables,
                self.overrides,
            ),
            mail=mail,
            children=ChildCalls(self.shards, self.job_calls, mail, replies, self._has_all_jobs),
        )
        self._local_calls = LocalCalls(
            self.members,
            self.shards,
            self.readiness,
            self.scheduler,
            self.ownership,
            self.effects,
            handlers,
            self.reported,
            self.absence,
            self.transfers,
            replies,
            self.courier.process_pending,
        )
        deferred = DeferredCalls(
            self.members, self.majority, self.shards, self.readiness, self.limits, admission, replies
        )
        self.calls = Calls(
            self.members,
            self.membership.founding,
            self.shards,
            self.waiters,
            self.watches,
            self.effects,
            handlers,
            self._local_calls,
            deferred,
            self.intake,
            routing,
            replies,
            self.exports,
        )

    def _create_workflows(self) -> None:
        self.workflows = WorkflowRunner(
            self.members,
            self.shards,
            self.waiters,
            self.limits,
            self.codec.values,
            self._has_all_jobs,
            self.job_calls.cancel_now,
        )

    def _create_draining(self) -> None:
        deadlines, clients = Deadlines(), ClientNotices(self.effects)
        jobs = self.remaining_jobs = RemainingJobs(
            self.members, self.shards, self.readiness, self.placement.handoffs, self.journal, self.limits, deadlines
        )
        losses = LossCounter(self.members, self.shards, self.replicas, self.moves)
        successors = Successors(
            self.members,
            self.shards,
            self.replication,
            self.placement.handoffs,
            self.journal,
            self.limits,
            deadlines,
            jobs,
        )
        reasons = ReasonsToStay(
            self.members,
            self.membership.link,
            self.shards,
            self.replicas,
            self.worker.assignments,
            self.worker.capacity,
            self.ownership,
            self.placement,
            self.placement.gate,
            self.placement.takeover,
            self.journal,
            self.calls,
            self.history_calls,
            clients,
            deadlines,
            jobs,
        )
        departure = Departure(
            self.members,
            self.membership,
            self.membership.departures,
            self.shards,
            self.replicas,
            self.replication,
            self.worker,
            self.sender,
            self.finished,
            self.placement,
            self.journal,
            self.effects,
            self.calls,
            self.transfers,
            jobs,
            losses,
        )
        self.draining = Draining(
            self.members,
            self.shards,
            self.replicas,
            self.worker.assignments,
            self.worker.capacity,
            self.worker.runs,
            self.assignment_checks,
            self.placement,
            self.placement.handoffs,
            self.journal,
            self.limits,
            self.effects,
            self.calls,
            clients,
            deadlines,
            jobs,
            successors,
            reasons,
            losses,
            departure,
        )

    def _has_new_formats(self) -> bool:
        stores = [*[log.shard.jobs for log in self.shards], *[replica.shard.jobs for _, replica in self.replicas]]
        tables = [table for store in stores for table in (store.stored_records, store.dead)]
        if self.members.overrides.erasures or any(it.carried for store in stores for it in store.headers.by_number):
            return True
        return any(needs_current(record) for table in tables for record in table.values())

    def _has_all_jobs(self) -> bool:
        """Return whether no takeover and no restore is adding jobs, so that no workflow or parent lacks a part."""
        delayed = self.shards.delayed
        return self.placement.imports.is_idle and (delayed is None or not delayed.shard.restores.committed_rows())

    def learn_renames(self, log: ShardLog, now_ms: int) -> None:
        """Apply the renames that the jobs of a shard have brought. Call this before jobs are compared or dispatched."""
        headers = log.shard.jobs.headers
        stored, headers.renames = headers.renames, {}
        if stored and self.members.renames.learn(stored):
            self._listener.handle_tasks_changed(now_ms)
