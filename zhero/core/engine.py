"""The engine: the interface between the pure core and the runtime that drives it.

The engine takes inputs (frames, calls, run reports and the time) and returns effects. It has no socket, clock, thread
or log. `components.py` and `api/context.py` build its parts, and `message_router.py` maps messages to their handlers.
This module decides in which order the parts work: `Engine.process_pending` for the cluster, and `JobPipeline` for jobs.

The runtime, which is the ZeroMQ driver or the simulator, must:

- pass the time to each input, in whole milliseconds that never decrease;
- call `tick` soon after `deadline_ms()`; early or repeated calls do no harm;
- perform all effects in order; a `Send` may be lost, but a `Reply` or a `Start` may not;
- call `handle_probe_result` once for each `Probe`, and deliver frames to the members named in `Connect`;
- start no run while `must_delay_starts` is true;
- call `handle_started` and later `handle_finished` for each run in a `Start`, or else `handle_returned`;
- call `handle_finished` soon after a `Stop`, or else `handle_cannot_stop`;
- call `handle_intake` soon after a caller has added a record to the intake;
- call `set_wall_clock_offset` whenever the wall clock is set, if there are cron tasks;
- call `set_capacity` whenever the number of jobs that the executor wants to hold changes;
- call `process_pending` or `tick` in the same loop iteration after any input with `more=True`.

`more=True` batches the inputs of one loop iteration: the engine processes them together and sends each peer one frame.
Answers that are already known are returned at once.

The path of a job:

1. `call(Enqueue)` appends a `Put` entry. When it is committed, the caller gets its answer. A job that is accepted
   locally arrives through `handle_intake` instead (see `api/intake.py`).
2. `process_pending` assigns the job to this node (a `Start` effect) or to another (an `AssignJobs` message).
3. The worker's engine receives `handle_started` and `handle_finished`, and reports both to the primary.
4. The primary appends `Done`. When that entry is replicated, the callers that wait get the result.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from random import Random
from typing import TypeVarTuple

from ..errors import Bug
from .api.calls import Calls
from .api.context import Context
from .api.history_port import HistoryPort
from .codec import NO_CODEC, Codec
from .components import Components
from .dispatch.primary.eviction import Eviction
from .dispatch.primary.expiry import Expiry
from .dispatch.shard_moves import ShardMoves
from .dispatch.workflows.runner import WorkflowRunner
from .jobs.shard import Shard
from .limits import PROFILES, Limits, Profile
from .membership.member_list import definition_of
from .membership.shutdown import Stage
from .message_router import MessageRouter
from .replication.backup import Replicas
from .replication.log import LocalShards, summarize
from .rules.definitions import parse_definition
from .schema.effects import Effect
from .schema.health import NodeHealth
from .schema.history import HistoryHooks
from .schema.ids import JobId, NodeId
from .schema.journal import DiskFault, DiskUsage, JournalContents
from .schema.losses import loss_of_damaged_journal
from .schema.members import Incarnation, MemberInfo, ProbeResult, ShardId, ShardName
from .schema.messages import Frame
from .schema.queues import ANY_QUEUE
from .schema.requests import Call, Enqueue, Leave, MemberStatus
from .schema.timestamps import earliest
from .schema.values import ProgressReport, RunReport, TaskSpec
from .schema.waits import Blocker

_Args = TypeVarTuple("_Args")


class Engine:
    """The protocol state machine of one node.

    Its methods take messages, calls and the time, and return the effects that the runtime must perform.
    """

    def __init__(
        self,
        me: MemberInfo,
        limits: Limits,
        now_ms: int,
        rng: Random,
        *,
        profile: Profile = PROFILES["lan"],
        seeds: Sequence[str] = (),
        has_older_local_node: bool = False,
        journal: bool = False,
        codec: Codec = NO_CODEC,
        pools: Sequence[str] = (ANY_QUEUE,),
    ) -> None:
        """Create the engine.

        Args:
            seeds: The addresses of nodes to join; see `Joining.start`.
            has_older_local_node: Whether an older node runs on this host; see `Joining.start`.
            journal: Whether the node has a journal. If so, nothing starts before `restore` is called.
            pools: The names of this node's slot pools (see `schema/queues.py`).
        """
        components = self._components = Components(
            lambda listener: Context(listener, me, limits, now_ms, rng, profile, codec, pools, journal), now_ms
        )
        context = self._context = components.context
        self._router = MessageRouter(components)
        self._pipeline = JobPipeline(context, components.calls)
        self._pending_work = context.effects.pending_work
        self.limits = limits
        self.pacing = context.effects.pacing
        self.foresee_refusal = components.calls.foresee_refusal
        """Returns the refusal that an enqueue call is certain to get, or None. Any thread may call it."""
        self.may_start = context.members.may_start_here
        """Returns whether the executor may start a job with this header now. Ask just before the task's code begins."""
        self.history = HistoryPort(context, components.calls.history, components.inspection.counters)
        self.intake = components.calls.intake
        self.has_more = False  # A call of `process_pending` must follow.
        self._pause_checked_at_ms = -1
        self._seeds, self._has_older_local_node = seeds, has_older_local_node
        if not journal:
            self._context.membership.joining.start(seeds, has_older_local_node, now_ms)

    # --- input ----------------------------------------------------------------------------------------------------

    @property
    def me(self) -> MemberInfo:
        """This node's identity. Its incarnation changes when the node rejoins."""
        return self._context.members.local.info

    @property
    def has_joined(self) -> bool:
        """Whether the node has joined the cluster. Until then, enqueue calls wait."""
        return self._context.membership.joining.is_member

    @property
    def is_stable(self) -> bool:
        """Whether this node is a member with a quorum, and no failover, handoff or shutdown is in progress on it."""
        return self.has_joined and self.has_quorum and self._has_stable_primaries()

    @property
    def has_quorum(self) -> bool:
        """Whether the node can reach a majority of the members, or needs none."""
        return self._context.majority.has_lease

    @property
    def owner(self) -> Incarnation | None:
        """The owner, or None while the owner is unknown."""
        return self._context.ownership.owner

    def members(self, now_ms: int) -> list[MemberStatus]:
        """Return the status of all members, as this node sees them."""
        return self._components.inspection.members(now_ms)

    @property
    def heartbeat_ms(self) -> int:
        return self._context.membership.heartbeat_ms

    def make_heartbeat(self, now_ms: int) -> Frame:
        """Return the heartbeat message that the runtime must publish every `heartbeat_ms`.

        The runtime adds the sequence number and the lag of the event loop.
        """
        context = self._context
        slots = context.members.local.slots if context.worker.capacity.accepts_jobs else 0
        local = context.members.local
        local.shards = summarize(context.shards)
        local.is_taking_over = self._pending_work.cluster and not context.placement.takeover.is_idle
        return context.membership.make_heartbeat(now_ms, slots, context.replicas.full_percent())

    @property
    def shards(self) -> LocalShards:
        """The shards for which this node is the primary; exposed for the simulator and the tests."""
        return self._context.shards

    @property
    def replicas(self) -> Replicas:
        """The replicas that this node keeps of other shards; exposed for the simulator and the tests."""
        return self._context.replicas

    @property
    def moves(self) -> ShardMoves:
        """The moves of shards that this node knows about; exposed for the simulator and the tests."""
        return self._context.moves

    def is_coordinated(self, task: str) -> bool:
        """Return whether all jobs of a task are stored in the delayed shard."""
        return task in self._context.shards.own.shard.queue.coordinated_tasks

    def backups_of(self, name: ShardName) -> list[Incarnation] | None:
        """Return the backups of one of this node's shards, or None if another node is the primary."""
        log = self._context.shards.of_kind(name)
        return None if log is None else [*log.backups]

    def shard_of_run(self, job: JobId) -> ShardId | None:
        """Return the shard that waits for the result of a job that runs on this node, or None."""
        return self._context.worker.assignments.shard_of(job)

    def is_for_other_code(self, call: Enqueue) -> bool:
        """Return whether the enqueued arguments suit only another member's version of the task.

        This is the case if the task's signature on another member accepts the arguments, but the signature on this node
        does not.
        """
        job = parse_definition(call.definition).called_with(b"".join([params for _, params in call.jobs]))
        definitions = {
            member.incarnation: definition_of(member.specs[call.task])
            for member in self._context.members
            if call.task in member.specs
        }
        candidates = [
            incarnation
            for incarnation, definition in definitions.items()
            if definition.has_signature and definition.accepts(job)
        ]
        return job.has_signature and bool(candidates) and self.me.incarnation not in candidates

    @property
    def is_failover_pending(self) -> bool:
        """Whether a shard is between two primaries, or this node has yet to confirm that a shard was lost."""
        return not self._context.placement.is_idle

    def set_drop_counts(self, counts: dict[str, int]) -> None:
        """Set the runtime's counts of rejected connections and dropped frames, by reason, for the statistics."""
        self._components.inspection.dropped = counts

    def set_history_hooks(self, hooks: HistoryHooks) -> None:
        """Connect the engine to the node's job history."""
        self.history.calls.hooks, self._context.reports.record_ending = hooks, hooks.record_ending
        self._context.reports.record_interruption = hooks.record_interruption

    def set_stack_source(self, stack_of: Callable[[JobId], str]) -> None:
        """Set the function that returns the stack trace of a running job, or "" if the job does not run here."""
        self._components.inspection.stack_of = stack_of

    def set_health_source(self, check_health: Callable[[str], NodeHealth]) -> None:
        """Set the function that takes this node's name, and returns the runtime's part of its status."""
        self._components.inspection.check_health = check_health

    def set_unreported_source(self, unreported_jobs: Callable[[], Collection[JobId]]) -> None:
        """Set the function that returns the jobs whose start or result the runtime has yet to pass to the engine."""
        self._context.worker.primary_changes.unreported_jobs = unreported_jobs

    def set_loop_lag_source(self, lags_ms: Sequence[int]) -> None:
        """Give the engine a reference to the runtime's recent measurements of event loop lag, for the statistics."""
        self._components.inspection.loop_lags_ms = lags_ms

    def set_duration_source(self, durations: Mapping[str, Sequence[float]]) -> None:
        """Give the engine a reference to the runtime's histograms of job durations, for the statistics.

        The histograms have the format that `MemberStats` describes, but the unit is seconds.
        """
        self._components.inspection.durations = durations

    @property
    def listening(self) -> bool:
        """Whether the engine emits routine job events, such as "started".

        These events are optional because creating them takes time, and often nothing subscribes to them.
        """
        return self._context.effects.listening

    @listening.setter
    def listening(self, listening: bool) -> None:
        self._context.effects.listening = listening

    def set_tasks(self, specs: Iterable[TaskSpec], now_ms: int) -> list[Effect]:
        """Set the tasks of this node, at startup or after a reload. Periodic tasks are scheduled."""
        return self._cluster_input(now_ms, self._components.task_tables.set_local_tasks, specs, now_ms)

    def call(self, ref: int, call: Call, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a call from the node's own process.

        The answer is a `Reply` effect with the same `ref`, now or later.
        """
        self._detect_pause(now_ms)
        if type(call) is Leave:
            self._components.draining.begin(ref, call, now_ms)
            self._pending_work.cluster = True
        else:
            self._components.calls.handle_call(ref, call, now_ms)
        # Two changes cannot wait for the end of the batch. Callers that wait for a skipped occurrence must be answered
        # before the next call can schedule it again. A change to one step of a workflow must reach the other steps
        # before the next call can query them.
        is_urgent = self._context.scheduler.skipped or (self._pending_work.cluster and self._pipeline.flows.has_changes)
        return self._defer_processing() if more and not is_urgent else self.process_pending(now_ms)

    def handle_intake(self, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Take the jobs that callers have accepted locally, and renew their grant."""
        return self._job_input(now_ms, more, self.intake.review, now_ms)

    def abandon_call(self, ref: int) -> None:
        """Record that the caller no longer waits for the reply to `ref`. The requested work continues."""
        self._components.calls.abandon(ref)

    def receive(self, frame: Frame, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a frame from another process. This method does not raise an exception if the frame is invalid."""
        self._detect_pause(now_ms)
        member_list, sender = self._context.members, frame.sender
        self._router.deliver(sender, self._context.membership.receive(frame, now_ms), now_ms)
        if not self._pending_work.cluster:
            return self._defer_processing() if more else self.process_pending(now_ms)
        if leavers := self._context.membership.leavers:
            # A leaving member's handoff may have arrived in the same frame.
            self._context.placement.offers.process_pending(now_ms, leavers=leavers)
            self._context.membership.process_leave_messages(now_ms)
        # Before the next frame, membership changes must be applied and a client's earlier calls must be processed.
        may_wait = sender in member_list.members and not (member_list.new_arrivals or member_list.new_departures)
        return self._defer_processing() if more and may_wait else self.process_pending(now_ms)

    def set_seeds(self, endpoints: Sequence[str], now_ms: int) -> list[Effect]:
        """Update the addresses of the nodes to join."""
        return self._cluster_input(now_ms, self._context.membership.joining.update_seeds, endpoints, now_ms)

    def handle_connection_lost(self, incarnation: Incarnation, now_ms: int) -> list[Effect]:
        """Handle a hint that an established connection to a member was lost."""
        return self._cluster_input(now_ms, self._context.membership.handle_connection_lost, incarnation, now_ms)

    def handle_probe_result(self, incarnation: Incarnation, result: ProbeResult, now_ms: int) -> list[Effect]:
        return self._cluster_input(now_ms, self._context.membership.handle_probe_result, incarnation, result, now_ms)

    def become_recovery_node(self) -> None:
        """Make this a temporary node that only recovers jobs from a journal. Call this before the node joins.

        Other members give such a node no shards or replicas.
        """
        self._components.draining.become_recovery_node()
        self._context.awaited_journals.are_shared = True

    def set_directory_id(self, directory_id: int) -> None:
        """Identify the directory in which this node keeps its journal and recovers those of dead nodes.

        Members with equal ids accept jobs locally (see `api/intake.py`). Set 0 if the journal is no longer in that
        directory.
        """
        self._context.members.local.directory_id = directory_id
        self.intake.withdraw()

    def shares_directory_with(self, peer: Incarnation) -> bool:
        """Return whether a peer is a member with the same directory id as this node; see `set_directory_id`."""
        members = self._context.members
        return (member := members.get(peer)) is not None and member.directory_id == members.local.directory_id != 0

    def set_blocker(self, blocker: Blocker, is_present: bool) -> None:
        """State a reason that only the runtime knows: a journal or the inbox of this host has jobs."""
        if is_present != (blocker in self._context.readiness):
            self._context.readiness.set(blocker, is_present)
            self.has_more = self._pending_work.cluster = True

    @property
    def absent_peers(self) -> Collection[NodeId]:
        """The former peers without which this node has continued. Held jobs may wait for their answers."""
        return self._context.placement.gate.absent

    def set_unrecovered_nodes(self, names: list[str]) -> None:
        """Set the dead members whose journals may have accepted jobs. Answers about jobs name them as unreachable."""
        self._components.calls.cluster.unrecovered_nodes = names

    def await_local_journals(self, *, are_shared: bool = True) -> None:
        """Start no jobs in a new cluster while other journals on this host may have newer state.

        Call this before the node joins, and call `handle_local_journals_open` later. `are_shared` states that the
        journal of a stopped node is always recovered at once, so that a restart need not await that node.
        """
        self._context.awaited_journals.await_local(are_shared=are_shared)

    @property
    def needs_local_journals(self) -> bool:
        """Whether jobs or calls wait for the other journals on this host."""
        has_work = self._context.shards.jobs_count > 0 or self._components.calls.owes_answers
        return has_work and Blocker.HOST_JOURNALS in self._context.readiness

    def handle_local_journals_open(self, now_ms: int) -> list[Effect]:
        """Record that every journal on this host has been recovered or belongs to a member."""
        return self._cluster_input(now_ms, lambda: self._context.awaited_journals.handle_all_open(now_ms))

    def restore(self, contents: JournalContents, now_ms: int, shards: list[Shard] | None = None) -> list[Effect]:
        """Restore the shards from the journal. `Recovery.restore` describes `shards`.

        Call this before any other input method, even if the journal is empty.
        """
        self._components.recovery.restore(contents, shards)
        self._context.members.pauses.merge(contents.metadata.pauses, now_ms)
        wall_ms = self._context.members.pauses.wall_clock_ms(now_ms)
        damage = [loss_of_damaged_journal(self._context.members.local.info, wall_ms)] if contents.is_damaged else []
        self._context.members.losses.merge([*contents.metadata.losses, *damage], wall_ms)
        self._components.task_tables.refresh(now_ms)
        self._context.membership.joining.start(self._seeds, self._has_older_local_node, now_ms)
        return self._process_all(now_ms)

    def handle_persisted(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that all journal writes up to the sequence number `ticket` have completed."""
        effects = self._job_input(now_ms, more, self._context.journal.handle_persisted, ticket)
        self.intake.update_stored()
        return effects

    def handle_preloaded(self, ticket: int, now_ms: int) -> list[Effect]:
        """Record that the `Preload` effect with the given ticket is complete."""
        return self._cluster_input(now_ms, self._context.effects.preloads.pop(ticket))

    def handle_persist_failed(self, fault: DiskFault, reason: str, now_ms: int) -> list[Effect]:
        """Handle a failed journal write. If the disk was full, the write is retried. Any other fault is permanent."""
        return self._cluster_input(now_ms, self._context.journal.handle_fault, fault, reason)

    def handle_disk_space(self, now_ms: int) -> list[Effect]:
        """Record that the journal can write again after its disk was full."""
        return self._cluster_input(now_ms, self._context.journal.handle_disk_space)

    def handle_disk_usage(self, usage: DiskUsage, now_ms: int) -> list[Effect]:
        """Record a measurement of the journal's disk, and remove outdated data from the journal if there is much."""
        return self._cluster_input(now_ms, self._context.journal.handle_disk_usage, usage)

    def report_missing_journal(self) -> None:
        """Record that this node runs without a journal, because it could not open one."""
        self._context.journal.is_abandoned = True

    def rewrite_journal(self, now_ms: int) -> list[Effect]:
        """Write the node's whole state again, because its journal was deleted or replaced."""
        return self._cluster_input(now_ms, self._context.journal.rewrite)

    def set_slow(self, is_slow: bool, task: str, now_ms: int) -> list[Effect]:
        """Set whether the application keeps this node from answering promptly, and the responsible task or "".

        Repeat the call about once a second while the node is slow.
        """
        local = self._context.members.local
        local.is_slow, local.slow_task = is_slow, task
        return self._cluster_input(now_ms, lambda: None)

    def set_cold(self, is_cold: bool) -> None:
        """Set whether this node would have to start a fork server for a job that runs in a child process."""
        self._context.members.local.is_cold = is_cold

    def set_capacity(
        self, count: int, now_ms: int, ahead: int = 0, waiting: int = 0, pool: str = ANY_QUEUE, *, more: bool = False
    ) -> list[Effect]:
        """Set how many unfinished jobs a slot pool of the executor accepts at once.

        Args:
            ahead: How many of the `count` jobs are prefetched. The executor accepts more jobs than it can run at once
                if it finishes jobs quickly.
            waiting: How many running jobs, in all pools, are waiting for another job's result.
        """
        return self._job_input(now_ms, more, self._components.set_capacity, count, ahead, waiting, pool)

    def handle_started(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the executor has started these jobs."""
        return self._job_input(now_ms, more, self._context.reports.handle_local_started, jobs, now_ms)

    def handle_progress(
        self, updates: Mapping[JobId, ProgressReport], now_ms: int, *, more: bool = False
    ) -> list[Effect]:
        """Record the progress of running jobs. Only the latest report counts, so the runtime can skip updates."""
        return self._job_input(now_ms, more, self._context.reports.handle_local_progress, updates, now_ms)

    def handle_finished(self, reports: Sequence[RunReport], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle the results of jobs that the executor has finished. The result of a job that is unknown is ignored."""
        return self._job_input(now_ms, more, self._context.reports.handle_local_finished, reports, now_ms)

    def must_delay_starts(self, now_ms: int) -> bool:
        """Return whether the executor must keep its jobs queued. Ask just before a task's code begins.

        After a stall, the executor may get to its next job before the engine gets any input.
        """
        paused_ms = self._context.membership.detector.pause_until(now_ms)
        return paused_ms >= self._context.profile.pause_ms or self._context.readiness.why_not_start is not None

    def can_return(self, job: JobId) -> bool:
        """Return whether a job that the executor has not started may go back to its primary now."""
        return self._context.worker.runs.can_return(job)

    def handle_returned(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Requeue prefetched jobs that the executor has dropped without starting them. `can_return` must allow each."""
        return self._job_input(now_ms, more, self._context.reports.handle_local_returned, jobs, now_ms)

    def handle_cannot_stop(self, job: JobId, now_ms: int) -> list[Effect]:
        """Record that the executor cannot stop this job, so the job will run until it finishes."""
        return self._cluster_input(now_ms, self._context.reports.handle_local_cannot_stop, job)

    def handle_history_reply(self, ticket: int, data: bytes, now_ms: int) -> list[Effect]:
        """Handle the reply of this node's history to a request from `HistoryHooks.serve`."""
        return self._cluster_input(now_ms, self.history.calls.handle_local_reply, ticket, data, now_ms)

    def handle_history_handed_over(self, now_ms: int) -> list[Effect]:
        """Continue the graceful shutdown, which `HistoryHooks.may_leave` has delayed."""
        return self._cluster_input(now_ms, lambda: None)

    def set_wall_clock_offset(self, offset_ms: int, now_ms: int) -> list[Effect]:
        """Set the wall clock minus the engine's clock, in milliseconds. The offset is 0 at startup."""
        return self._cluster_input(now_ms, self._components.handle_clock_change, offset_ms, now_ms)

    def tick(self, now_ms: int) -> list[Effect]:
        """Handle all timers that are due."""
        context = self._context
        self._detect_pause(now_ms)
        context.membership.tick(now_ms)
        context.replicas.expire(context.members, now_ms)
        context.journal.tick(now_ms)
        context.reports.check_assignments(now_ms)
        if context.effects.is_empty and not self._is_due(now_ms):
            return self.process_pending(now_ms)  # Only link or failure detector timers were due.
        self._components.apply_member_changes(now_ms)
        for log in context.shards:
            log.shard.results.expire(now_ms)
        self._components.admission.expire(now_ms)
        context.placement.imports.tick(now_ms)
        self._components.task_tables.tick(now_ms)
        context.scheduler.tick(now_ms, run_schedules=self._runs_schedules)
        self._components.calls.tick(now_ms)
        self._components.task_tables.may_have_missing_tasks = True
        return self._process_all(now_ms)

    @property
    def _runs_schedules(self) -> bool:
        return self._context.members.shutdown.stage is Stage.RUNNING and not self._context.readiness.why_not_assign

    def deadline_ms(self) -> int | None:
        """Return when `tick` must be called next, or None if no timer is set."""
        if self.has_more:
            return 0
        return earliest(
            self._job_deadline_ms(),
            self._context.membership.deadline_ms(),
            self._context.journal.deadline_ms(),
            self.pacing.deadline_ms(),
        )

    @property
    def has_postponed(self) -> bool:
        """Whether steady load has postponed work by a few milliseconds. `deadline_ms` includes that work."""
        return self.pacing.has_postponed

    def _is_due(self, now_ms: int) -> bool:
        """Return whether `tick` has any work to do. The timers of the membership protocol are not considered."""
        # Ready jobs count as work, because `tick` must report jobs whose task no member defines.
        if self._pending_work.cluster or any(log.shard.jobs.has_ready for log in self._context.shards.logs):
            return True
        deadline_ms = self._job_deadline_ms()
        return deadline_ms is not None and deadline_ms <= now_ms

    def _job_deadline_ms(self) -> int | None:
        """Return the earliest deadline of all components except membership and the journal."""
        context = self._context
        job_deadline_ms = earliest(
            context.scheduler.deadline_ms(run_schedules=self._runs_schedules),
            *[log.shard.results.deadline_ms() for log in context.shards],
            self._components.calls.deadline_ms(),
            self._components.calls.transfers.deadline_ms(),
            context.awaited_journals.deadline_ms(),
            self._components.task_tables.deadline_ms(),
            context.dispatcher.deadline_ms(),
            None if context.readiness.why_not_assign else self._pipeline.expiry.deadline_ms(),
            context.replication.deadline_ms(),
            self._pipeline.flows.resume_at_ms,
        )
        if not self._pending_work.cluster:
            return job_deadline_ms
        return earliest(
            job_deadline_ms,
            self._components.draining.deadline_ms(),
            context.placement.deadline_ms(),
            context.readiness.report_at_ms,
            self._components.recovery.deadline_ms(),
            context.reports.deadline_ms(),
        )

    def check(self) -> None:
        """Check the invariants of all components. Do not call this while `has_more` is set.

        Raises:
            Bug: An invariant does not hold.
        """
        context = self._context
        for log in context.shards:
            log.shard.check()
        context.membership.check()
        context.replication.check()
        context.worker.check()
        context.dispatcher.check()
        if context.ownership.is_local:
            context.scheduler.check()
        context.waiters.check()
        context.replicas.check()
        context.journal.check()
        if not (self._pending_work.cluster or self._is_steady()):
            raise Bug("members, primaries or replicas have changed, but `pending_work.cluster` is not set")

    # --- pending work -------------------------------------------------------------------------------------------------

    def _job_input(self, now_ms: int, more: bool, handler: Callable[[*_Args], None], *args: *_Args) -> list[Effect]:
        """Handle a frequent input. The handler sets the flags of the components that have work as a result."""
        self._detect_pause(now_ms)
        handler(*args)
        return self._defer_processing() if more else self.process_pending(now_ms)

    def _cluster_input(self, now_ms: int, handler: Callable[[*_Args], None], *args: *_Args) -> list[Effect]:
        """Handle a rare input, which may affect any component."""
        self._detect_pause(now_ms)
        handler(*args)
        return self._process_all(now_ms)

    def process_pending(self, now_ms: int) -> list[Effect]:
        """Run the components that have pending work until nothing changes, and return the effects."""
        context = self._context
        pending_work, effects, link = self._pending_work, context.effects, context.membership.link
        self.has_more = False
        context.dispatcher.now_ms = now_ms
        if pending_work.cluster:
            self._process_cluster(now_ms)
            self.intake.review(now_ms)  # A member with another disk or release must receive no entry from it.
        if pending_work.acks:
            context.replicas.process_pending()
        self._pipeline.process_pending(now_ms)
        if pending_work.cluster:
            self._process_queries(now_ms)
        if context.members.has_new_matches:
            context.members.has_new_matches = False
            self._components.named_queues.report_unserved()
        if context.worker.start_gate.waiting:
            context.worker.start_gate.process_pending()
        if pending_work.journal:
            context.journal.flush(context.ownership.delayed_shard_id, now_ms)
        pending_work.cluster = pending_work.cluster and not self._is_steady()
        if effects.reliable or effects.unreliable or link.active_peers:
            link.flush(now_ms)
        return effects.drain()

    def _process_all(self, now_ms: int) -> list[Effect]:
        """Run all components. This is needed after an event that can affect any component, such as a member's death."""
        self._pending_work.cluster = True
        return self.process_pending(now_ms)

    def _process_cluster(self, now_ms: int) -> None:
        """Update membership and the primaries of shards. This runs first, because job processing depends on it."""
        context = self._context
        pending_work = self._pending_work
        context.membership.process_pending(now_ms)
        self._components.apply_member_changes(now_ms)
        if context.majority.take_wait_ended():
            self._components.calls.resume_deferred(now_ms)
        context.replicas.process_pending()  # Send pending acks first, because a takeover may drop their replica.
        self._components.recovery.process_pending(now_ms)
        context.placement.process_pending(now_ms)
        if context.awaited_journals.process_pending(now_ms):
            self._components.calls.resume_deferred(now_ms)
        for log, refused in context.dispatcher.take_rejected():
            context.dispositions.handle_returned(log, self.me.incarnation, refused, now_ms)
        context.reports.retry_early_reports(now_ms)
        context.ownership.announce_if_new(now_ms)
        for log in context.shards.logs:
            context.learn_renames(log, now_ms)
        context.scheduler.process_pending(now_ms)
        # A node restores its journal before it defines its tasks.
        knows_all_tasks = context.members.has_local_tasks and not context.members.awaits_task_tables
        if knows_all_tasks and not context.readiness.why_not_assign:
            context.scheduler.withdraw_orphaned_runs()
        self._components.calls.routing.process_pending(now_ms)
        self._components.draining.decide_last_chance()
        pending_work.dispatch = pending_work.assignments = True

    def _process_queries(self, now_ms: int) -> None:
        """Emit warnings, answer queries and advance a graceful shutdown.

        This step runs last, because it needs the current state of the jobs.
        """
        self._context.replication.report_degraded(now_ms)
        if self._components.task_tables.may_have_missing_tasks:
            self._components.task_tables.report_missing()
            self._components.named_queues.report_unserved()
        self._components.draining.process_pending(now_ms)
        self._components.calls.cluster.process_pending(now_ms)
        self._context.readiness.report(now_ms)
        self._pending_work.journal = True

    def _has_stable_primaries(self) -> bool:
        """Return whether every shard has a primary, and no primary is about to change."""
        components = self._components
        return self._context.placement.is_idle and components.recovery.is_idle and not components.draining.is_active

    def _is_steady(self) -> bool:
        """Return whether the cluster is stable, so that job processing can skip the membership and failover steps."""
        context = self._context
        return (
            self._has_stable_primaries()
            and not context.majority.is_enabled  # This node could lose its majority at any time.
            and context.replication.is_steady
            and not (context.readiness.why_not_accept or context.readiness.why_not_assign)
            and not context.replicas.disk_is_full
            and context.reports.deadline_ms() is None
        )

    def _defer_processing(self) -> list[Effect]:
        """Return the effects collected so far, and leave the remaining work for the next `process_pending` call."""
        self.has_more = True
        return self._context.effects.drain()

    def _detect_pause(self, now_ms: int) -> None:
        """Check whether this process was suspended or stalled, and if so, notify the components that use timeouts.

        Every input begins with this check.
        """
        if now_ms == self._pause_checked_at_ms and not self._pending_work.cluster:
            return
        self._pause_checked_at_ms = now_ms
        # After a stall, this node has not read its peers' messages yet, so it must not suspect the peers of being dead.
        # The cluster might also have elected a new owner meanwhile.
        paused_ms = self._context.membership.detector.detect_pause(now_ms)
        if self._context.majority.is_enabled:
            self._context.majority.update_lease(now_ms)
        if paused_ms:
            self._pending_work.cluster = True
            self._components.draining.handle_process_pause(paused_ms, now_ms)
            if paused_ms >= self._context.profile.pause_ms:
                self._context.placement.stall.begin(paused_ms)
            if self._context.placement.handle_pause(paused_ms, now_ms):
                self._components.calls.routing.absence.expect_former_peers(now_ms)


class JobPipeline:
    """The steps that move the jobs of this node's shards forward after each input.

    Every job passes through these steps several times, so each step checks a flag before it calls a component.
    """

    def __init__(self, context: Context, calls: Calls) -> None:
        self._context = context
        self._pending_work = context.effects.pending_work
        self._pacing = context.effects.pacing
        self._transfers = calls.transfers
        self._eviction = Eviction(context.shards, context.limits, context.effects)
        self.expiry = Expiry(context.shards)
        self.flows = WorkflowRunner(
            *(context.members, context.shards, context.waiters, context.limits, context.codec.values),
            self._has_complete_workflows,
            calls.jobs.cancel_now,
        )

    def process_pending(self, now_ms: int) -> None:
        """Run the steps in order. A step returns True if it may have created work for an earlier step."""
        may_dispatch = self._decide_pace(now_ms)
        is_single = self._release_new_jobs(now_ms)
        must_repeat = True
        while must_repeat:
            must_repeat = self._follow_moves(now_ms)
            must_repeat |= self._maintain_shards(now_ms)
            self._dispatch(now_ms, may_dispatch, is_single)
            must_repeat |= self._announce_finished(now_ms)
            must_repeat |= self._replicate(now_ms)
        self._pacing.must_flush = False
        if self._pending_work.assignments:
            self._context.worker.process_pending(self._context.dispatcher.has_local_work)
        if self._context.scheduler.skipped:
            self._notify_skipped()

    def _decide_pace(self, now_ms: int) -> bool:
        """Decide whether steady load postpones work (see `pacing.py`). Return whether to assign jobs now."""
        pacing = self._pacing
        if pacing.has_waiters and not self._context.waiters.by_job:
            pacing.has_waiters = False
        pacing.has_postponed = not self._pending_work.cluster and pacing.is_steady(now_ms)
        return not pacing.has_postponed or pacing.is_dispatch_due(now_ms)

    def _release_new_jobs(self, now_ms: int) -> bool:
        """Queue the newly committed jobs, so that they are assigned with the rest.

        Return whether only one job is ready, and `Dispatcher.dispatch_single` has handled it.
        """
        pending_work, shards = self._pending_work, self._context.shards
        if pending_work.cluster and self._context.members.others:
            return False  # While the cluster changes, it is not known yet which backups count.
        is_single, is_busy = False, pending_work.dispatch or pending_work.cluster or self._pacing.has_postponed
        if shards.own.shard.queue.uncommitted.queues and not is_busy:
            is_single = self._context.dispatcher.dispatch_single(now_ms)
        for log in shards.logs:
            if log.commit_waiters or log.shard.queue.uncommitted.queues:
                log.release_committed()
        return is_single

    def _follow_moves(self, now_ms: int) -> bool:
        """Report local runs to the new primaries of their shards, and transfer misplaced jobs to the owner."""
        if self._pending_work.cluster:
            self._context.reports.repeat_local_reports(now_ms)
        elif not self._context.shards.own.shard.queue.misplaced:
            return False
        return self._transfers.process_pending(now_ms)

    def _maintain_shards(self, now_ms: int) -> bool:
        """Evict old data, merge duplicates, expire late jobs and advance workflows."""
        must_repeat = False
        for log in self._context.shards.logs:
            shard = log.shard
            if shard.jobs.headers.renames:
                self._context.learn_renames(log, now_ms)
            if shard.dead or shard.results.bytes:
                must_repeat |= self._eviction.process_pending(now_ms)
            if shard.unique.is_dirty:
                self._context.unique.process_pending(log, now_ms)
            if shard.queue.has_deadlines and not self._context.readiness.why_not_assign:
                self.expiry.process_pending(log, now_ms)
                if shard.unique.standby:  # The job for which they stand by may have expired.
                    self._context.unique.process_pending(log, now_ms)
            if shard.steps.changed or shard.steps.deferred:
                self.flows.process_pending(log, now_ms)
        return must_repeat

    def _dispatch(self, now_ms: int, may_dispatch: bool, is_single: bool) -> None:
        """Assign the ready jobs to workers."""
        for log in self._context.shards.logs:
            shard = log.shard
            has_work = shard.queue.has_queued or (shard.queue.uncommitted.queues and not is_single)
            # A finished job has freed a slot, which the backlog gets at once, even under steady load.
            if has_work and (may_dispatch or (shard.endings.finished and self._pacing.has_backlog)):
                self._pending_work.dispatch = True
        if self._pending_work.dispatch and self._context.readiness.why_not_assign:
            self._context.dispatcher.decline_offers()
        elif self._pending_work.dispatch:
            self._context.fanout.process_pending(now_ms)
            self._context.dispatcher.process_pending(now_ms)
            self._pacing.record_dispatch(now_ms, has_backlog=self._context.shards.has_queued)

    def _announce_finished(self, now_ms: int) -> bool:
        """Notify the callers, broadcasts and schedules that wait for jobs that have finished or moved."""
        must_repeat = False
        for log in self._context.shards.logs:
            if log.shard.endings.finished or log.shard.moved_jobs:
                must_repeat |= self._context.reports.process_pending(log, now_ms)
        return must_repeat

    def _replicate(self, now_ms: int) -> bool:
        """Send the new log entries to the backups and the journal, and queue the jobs that are committed already."""
        pending_work, logs = self._pending_work, self._context.shards.logs
        for log in logs:
            if log.shard.queue.requested_replica_counts != log.chosen_replica_counts:
                pending_work.cluster = True  # A job requests a new number of backups.
        if pending_work.cluster:
            return self._context.replication.process_pending(now_ms)
        must_repeat = False
        must_flush = self._pacing.must_flush or not self._pacing.has_postponed
        for log in logs:
            if must_flush and log.unsent_entries:
                self._context.replication.flush(log, now_ms)
            if must_flush and log.unjournaled_entries:
                pending_work.journal = True
            if log.shard.queue.uncommitted.queues:
                must_repeat |= log.release_committed()
        return must_repeat

    def _notify_skipped(self) -> None:
        """Answer the callers that are waiting for the result of a periodic task's run that was skipped.

        The answer is sent as soon as the log entry for the skipped run is replicated.
        """
        skipped = list(self._context.scheduler.skipped)
        self._context.scheduler.skipped.clear()  # The cron scheduler shares this list.
        delayed = self._context.shards.delayed
        if delayed is not None:
            for job in skipped:
                delayed.when_committed(self._context.limits.backups, partial(self._context.waiters.handle_skipped, job))

    def _has_complete_workflows(self) -> bool:
        """Return whether no takeover and no restore is adding jobs, so that no workflow lacks some of its steps."""
        delayed = self._context.shards.delayed
        return self._context.placement.imports.is_idle and (
            delayed is None or not delayed.shard.restores.committed_rows()
        )
