"""The engine: the interface between the pure core and the runtime that drives it.

The engine takes inputs (frames, calls, run reports and the time) and returns effects. It has no socket, clock, thread
or log. `components.py` builds its parts, `message_router.py` maps messages to their handlers, and this module decides
in which order the parts work.

The runtime, which is the ZeroMQ driver or the simulator, must:

- pass the time to each input, in whole milliseconds that never decrease;
- call `tick` soon after `deadline_ms()`; early or repeated calls do no harm;
- perform all effects in order; a `Send` may be lost, but a `Reply` or a `Start` may not;
- call `handle_probe_result` once for each `Probe`, and deliver frames to the members named in `Connect`;
- call `handle_started` and later `handle_finished` for each run in a `Start`, or else `handle_returned`;
- call `handle_finished` soon after a `Stop`, or else `handle_cannot_stop`;
- call `set_wall_clock_offset` whenever the wall clock is set, if there are cron tasks;
- call `set_capacity` whenever the number of jobs that the executor wants to hold changes;
- call `process_pending` or `tick` in the same loop iteration after any input with `more=True`.

`more=True` batches the inputs of one loop iteration: the engine processes them together and sends each peer one frame.
Answers that are already known are returned at once.

The path of a job:

1. `call(Enqueue)` appends a `Put` entry. When the backups have acknowledged it, the caller gets its answer.
2. `process_pending` assigns the job to this node (a `Start` effect) or to another (an `AssignJobs` message).
3. The worker's engine receives `handle_started` and `handle_finished`, and reports both to the primary.
4. The primary appends `Done`. When that entry is replicated, the callers that wait get the result.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from random import Random

from ..errors import Bug
from .api.history_port import HistoryPort
from .components import Components
from .dispatch.calendar import NextCronTime, no_cron_times
from .dispatch.shard_moves import ShardMoves
from .dispatch.step_inputs import NO_VALUE_CODEC, ValueCodec
from .dispatch.unique import EarlierKeysOf, KeyFunctions, KeyOf, key_of_bytes, no_earlier_keys
from .jobs.permits import ReadParam, read_no_param
from .limits import PROFILES, Limits, Profile
from .membership.lifecycle import Stage
from .membership.member_list import definition_of
from .membership.pauses import ParamsMatcher
from .membership.pauses import never_matches as matches_never
from .message_router import MessageRouter
from .replication.backup import Replicas
from .replication.log import LocalShards
from .replication.roles import Role
from .replication.summaries import summarize
from .schema.definitions import parse_definition
from .schema.effects import Effect
from .schema.events import ReportIgnored
from .schema.exports import DecodePart, decodes_no_part
from .schema.history import HistoryHooks
from .schema.ids import JobId, NodeId
from .schema.journal import DiskFault, JournalContents
from .schema.members import Incarnation, MemberInfo, ProbeResult, ShardId, ShardName
from .schema.messages import Frame
from .schema.pacing import GAP_MS
from .schema.queues import ANY_QUEUE
from .schema.requests import Call, Enqueue, Leave, MemberStatus
from .schema.schedule_records import NO_SCHEDULE_CODEC, ScheduleCodec
from .schema.timestamps import earliest
from .schema.validation import misbehavior_event
from .schema.values import Progress, RunReport, TaskSpec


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
        calendar: NextCronTime = no_cron_times,
        matches: ParamsMatcher = matches_never,
        read_param: ReadParam = read_no_param,
        key_of: KeyOf = key_of_bytes,
        earlier_keys_of: EarlierKeysOf = no_earlier_keys,
        values: ValueCodec = NO_VALUE_CODEC,
        schedules: ScheduleCodec = NO_SCHEDULE_CODEC,
        decode_part: DecodePart = decodes_no_part,
        pools: Sequence[str] = (ANY_QUEUE,),
    ) -> None:
        """Create the engine.

        Args:
            seeds: The addresses of nodes to join; see `Joining.start`.
            has_older_local_node: Whether an older node runs on this host; see `Joining.start`.
            journal: Whether the node has a journal. If so, nothing starts before `restore` is called.
            calendar: Computes the run times of cron tasks.
            matches: Decides whether a pause rule applies to a job's arguments.
            read_param: Reads the value of a limit's `by` argument from a job's encoded arguments.
            key_of: Computes the deduplication key of a job.
            earlier_keys_of: Yields the keys that the job had before its task got parameters with default values.
            values: Passes the results of workflow steps to later steps.
            schedules: Reads and writes the records of runtime schedules.
            decode_part: Decodes the parts of an export that is being imported.
            pools: The names of this node's slot pools (see `schema/queues.py`).
        """
        self.limits = limits
        components = self._components = Components(
            me,
            limits,
            now_ms,
            rng,
            profile=profile,
            journal=journal,
            calendar=calendar,
            matches=matches,
            read_param=read_param,
            keys=KeyFunctions(key_of, earlier_keys_of),
            values=values,
            schedules=schedules,
            decode_part=decode_part,
            pools=pools,
        )
        self._router = MessageRouter(components, limits)
        self._pending_work = components.outbox.pending_work
        self.pacing = components.outbox.pacing
        self._outbox = components.outbox
        self._member_list = components.member_list
        self._membership = components.membership
        self._majority = components.majority
        self._shards = components.shards
        self._replication = components.replication
        self._replicas = components.replicas
        self._admission = components.admission
        self._starts = components.starts
        self._assignments = components.assignments
        self._scheduler = components.scheduler
        self._dispatcher = components.dispatcher
        self._fanout = components.fanout
        self._waiters = components.waiters
        self._inspection = components.inspection
        self._dispositions = components.dispositions
        self._placement = components.placement
        self._ownership = components.ownership
        self._task_tables = components.task_tables
        self._calls = components.calls
        self.foresee_refusal = self._calls.foresee_refusal
        """Returns the refusal that an enqueue call is certain to get, or None. Any thread may call it."""
        self._transfers = components.transfers
        self._awaited_journals = components.awaited_journals
        self._flows = components.flows
        self._eviction = components.eviction
        self._expiry = components.expiry
        self._unique = components.unique
        self._reports = components.reports
        self._journal = components.journal
        self._recovery = components.recovery
        self._draining = components.draining
        self.history = HistoryPort(
            self._member_list, self._calls.history, self._inspection.counters, self._inspection.waits
        )
        self.has_more = False  # A call of `process_pending` must follow.
        self._pause_checked_at_ms = -1
        self._seeds, self._has_older_local_node = seeds, has_older_local_node
        if not journal:
            self._membership.start(seeds, has_older_local_node, now_ms)

    # --- input ----------------------------------------------------------------------------------------------------

    @property
    def me(self) -> MemberInfo:
        """This node's identity. Its incarnation changes when the node rejoins."""
        return self._member_list.local.info

    @property
    def has_joined(self) -> bool:
        """Whether the node has joined the cluster. Until then, enqueue calls wait."""
        return self._member_list.local.join_number > 0

    @property
    def is_stable(self) -> bool:
        """Whether this node has joined the cluster, and no failover, shard handoff or shutdown is in progress on it.

        The value is always False with `partition="majority"`.
        """
        return self.has_joined and self._has_stable_primaries()

    @property
    def owner(self) -> Incarnation | None:
        """The elected leader, which manages the delayed queue, or None while the leader is unknown."""
        return self._ownership.owner

    def members(self, now_ms: int) -> list[MemberStatus]:
        """Return the status of all members, as this node sees them."""
        return self._membership.statuses(self._ownership.owner, self._replication.degraded_count(), now_ms)

    @property
    def heartbeat_ms(self) -> int:
        """The interval between heartbeats."""
        return self._membership.heartbeat_ms

    def make_heartbeat(self, now_ms: int) -> Frame:
        """Return the heartbeat message that the runtime must publish every `heartbeat_ms`.

        The runtime adds the sequence number and the lag of the event loop.
        """
        self._inspection.minutes.advance(now_ms)
        slots = self._member_list.local.slots if self._assignments.accepts_jobs else 0
        local = self._member_list.local
        local.shards = summarize(self._shards)
        local.is_taking_over = self._pending_work.cluster and not self._placement.takeover.is_idle
        return self._membership.make_heartbeat(now_ms, slots, self._replicas.full_percent())

    @property
    def shards(self) -> LocalShards:
        """The shards for which this node is the primary; exposed for the simulator and the tests."""
        return self._shards

    @property
    def replicas(self) -> Replicas:
        """The replicas that this node keeps of other shards; exposed for the simulator and the tests."""
        return self._replicas

    @property
    def moves(self) -> ShardMoves:
        """The moves of shards that this node knows about; exposed for the simulator and the tests."""
        return self._assignments.moves

    def is_coordinated(self, task: str) -> bool:
        """Return whether all jobs of a task are stored in the delayed shard."""
        return task in self._shards.own.shard.coordinated_tasks

    def backups_of(self, name: ShardName) -> list[Incarnation] | None:
        """Return the backups of one of this node's shards, or None if another node is the primary."""
        log = self._shards.of_kind(name)
        return None if log is None else [*log.backups]

    def shard_of_run(self, job: JobId) -> ShardId | None:
        """Return the shard that waits for the result of a job that runs on this node, or None."""
        return self._assignments.shard_of(job)

    def is_for_other_code(self, call: Enqueue) -> bool:
        """Return whether the enqueued arguments suit only another member's version of the task.

        This is the case if the task's signature on another member accepts the arguments, but the signature on this node
        does not.
        """
        job = parse_definition(call.definition).called_with(b"".join([params for _, params in call.jobs]))
        definitions = {
            member.incarnation: definition_of(member.specs[call.task])
            for member in self._member_list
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
        return not self._placement.is_idle

    def wait_edges(self) -> list[tuple[NodeId, NodeId]]:
        """Return a `(waiting node, awaited node)` pair for each shard whose failover waits for another node."""
        return self._placement.wait_edges()

    def set_drop_counts(self, counts: dict[str, int]) -> None:
        """Set the runtime's counts of rejected connections and dropped frames, by reason, for the statistics."""
        self._inspection.dropped = counts

    def set_history_hooks(self, hooks: HistoryHooks) -> None:
        """Connect the engine to the node's job history."""
        self._calls.history.hooks, self._reports.record_ending = hooks, hooks.record_ending

    def set_stack_source(self, stack_of: Callable[[JobId], str]) -> None:
        """Set the function that returns the stack trace of a running job, or "" if the job does not run here."""
        self._inspection.stack_of = stack_of

    def set_unreported_source(self, unreported_jobs: Callable[[], Collection[JobId]]) -> None:
        """Set the function that returns the jobs whose start or result the runtime has yet to pass to the engine."""
        self._assignments.unreported_jobs = unreported_jobs

    def set_loop_lag_source(self, lags_ms: Sequence[int]) -> None:
        """Give the engine a reference to the runtime's recent measurements of event loop lag, for the statistics."""
        self._inspection.loop_lags_ms = lags_ms

    def set_duration_source(self, durations: Mapping[str, Sequence[float]]) -> None:
        """Give the engine a reference to the runtime's histograms of job durations, for the statistics.

        The histograms have the format that `MemberStats` describes, but the unit is seconds.
        """
        self._inspection.durations = durations

    @property
    def listening(self) -> bool:
        """Whether the engine emits routine job events, such as "started".

        These events are optional because creating them takes time, and often nothing subscribes to them.
        """
        return self._outbox.listening

    @listening.setter
    def listening(self, listening: bool) -> None:
        self._outbox.listening = listening

    def set_tasks(self, specs: Iterable[TaskSpec], now_ms: int) -> list[Effect]:
        """Set the tasks of this node, at startup or after a reload. Periodic tasks are scheduled."""
        self._detect_pause(now_ms)
        self._task_tables.set_local_tasks(specs, now_ms)
        for member in self._member_list.others:
            self._membership.send_task_table(member.incarnation)
        return self._process_all(now_ms)

    def call(self, ref: int, call: Call, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a call from the node's own process.

        The answer is a `Reply` effect with the same `ref`, now or later.
        """
        self._detect_pause(now_ms)
        if type(call) is Leave:
            self._draining.begin(ref, call, now_ms)
            self._pending_work.cluster = True
        else:
            self._calls.handle_call(ref, call, now_ms)
        # Two changes cannot wait for the end of the batch. Callers that wait for a skipped occurrence must be answered
        # before the next call can schedule it again. A change to one step of a workflow must reach the other steps
        # before the next call can query them.
        is_urgent = self._scheduler.skipped or (self._pending_work.cluster and self._flows.has_changes)
        return self._defer_processing() if more and not is_urgent else self.process_pending(now_ms)

    def abandon_call(self, ref: int) -> None:
        """Record that the caller no longer waits for the reply to `ref`. The requested work continues."""
        self._calls.abandon(ref)

    def receive(self, frame: Frame, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle a frame from another process. This method does not raise an exception if the frame is invalid."""
        self._detect_pause(now_ms)
        member_list, router, sender = self._member_list, self._router, frame.sender
        for message in self._membership.receive(frame, now_ms):
            if member_list.new_arrivals or member_list.new_departures:
                self._components.apply_member_changes(now_ms)
            if sender in member_list.members:
                handler = router.handlers.get(type(message), router.handle_unexpected)
            else:
                handler = router.handle_client_message
            try:
                handler(sender, message, now_ms)
            except Exception as error:  # Continue with the other messages of the frame, which will not be sent again.
                self._outbox.emit(misbehavior_event(sender, message, error))
                self._pending_work.cluster = True
        if not self._pending_work.cluster:
            return self._defer_processing() if more else self.process_pending(now_ms)
        if self._membership.has_leave_messages:
            # A leaving member's handoff may have arrived in the same frame.
            self._placement.offers.process_pending(now_ms, may_wait=False)
            self._membership.process_leave_messages(now_ms)
        # Before the next frame, membership changes must be applied and a client's earlier calls must be processed.
        may_wait = sender in member_list.members and not (member_list.new_arrivals or member_list.new_departures)
        return self._defer_processing() if more and may_wait else self.process_pending(now_ms)

    def set_seeds(self, endpoints: Sequence[str], now_ms: int) -> list[Effect]:
        """Update the addresses of the nodes to join."""
        self._detect_pause(now_ms)
        self._membership.update_seeds(endpoints, now_ms)
        return self._process_all(now_ms)

    def handle_connection_lost(self, incarnation: Incarnation, now_ms: int) -> list[Effect]:
        """Handle a hint that an established connection to a member was lost."""
        self._detect_pause(now_ms)
        self._membership.handle_connection_lost(incarnation, now_ms)
        return self._process_all(now_ms)

    def handle_probe_result(self, incarnation: Incarnation, result: ProbeResult, now_ms: int) -> list[Effect]:
        """Handle the result of a `Probe`."""
        self._detect_pause(now_ms)
        self._membership.handle_probe_result(incarnation, result, now_ms)
        return self._process_all(now_ms)

    def become_recovery_node(self) -> None:
        """Make this a temporary node that only recovers jobs from a journal. Call this before the node joins.

        Other members give such a node no shards or replicas.
        """
        self._draining.become_recovery_node()

    def await_local_journals(self) -> None:
        """Hold back the jobs with `in_order` limits while other journals on this host may have older jobs.

        Call this before the node joins, and call `handle_local_journals_open` later.
        """
        self._awaited_journals.is_waiting = True

    def handle_local_journals_open(self, now_ms: int) -> list[Effect]:
        """Record that every journal on this host has been recovered or belongs to a member."""
        self._detect_pause(now_ms)
        self._awaited_journals.are_open = True
        return self._process_all(now_ms)

    def restore(self, contents: JournalContents, now_ms: int) -> list[Effect]:
        """Restore the shards from the journal.

        Call this before any other input method, even if the journal is empty.
        """
        self._recovery.restore(contents)
        self._member_list.pauses.merge(contents.metadata.pauses, now_ms)
        self._task_tables.refresh(now_ms)
        self._membership.start(self._seeds, self._has_older_local_node, now_ms)
        return self._process_all(now_ms)

    def handle_persisted(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that all journal writes up to the sequence number `ticket` have completed."""
        self._detect_pause(now_ms)
        self._journal.handle_persisted(ticket)
        return self._defer_processing() if more else self.process_pending(now_ms)

    def handle_preloaded(self, ticket: int, now_ms: int) -> list[Effect]:
        """Record that the `Preload` effect with the given ticket is complete."""
        self._detect_pause(now_ms)
        self._outbox.preloads.pop(ticket)()
        return self._process_all(now_ms)

    def handle_persist_failed(self, fault: DiskFault, reason: str, now_ms: int) -> list[Effect]:
        """Handle a failed journal write. If the disk was full, the write is retried. Any other fault is permanent."""
        self._detect_pause(now_ms)
        self._journal.handle_fault(fault, reason)
        return self._process_all(now_ms)

    def handle_disk_space(self, now_ms: int) -> list[Effect]:
        """Record that the journal can write again after its disk was full."""
        self._detect_pause(now_ms)
        self._journal.handle_disk_space()
        return self._process_all(now_ms)

    def set_capacity(
        self, count: int, now_ms: int, ahead: int = 0, waiting: int = 0, pool: str = ANY_QUEUE, *, more: bool = False
    ) -> list[Effect]:
        """Set how many unfinished jobs a slot pool of the executor accepts at once.

        Args:
            ahead: How many of the `count` jobs are prefetched. The executor accepts more jobs than it can run at once
                if it finishes jobs quickly.
            waiting: How many running jobs, in all pools, are waiting for another job's result.
        """
        self._detect_pause(now_ms)
        self._draining.has_waiting_jobs = waiting > 0
        local = self._member_list.local
        had_workers, slot_pool = local.has_workers, local.pools[pool]
        local.slots += count - ahead - slot_pool.slots
        slot_pool.slots = count - ahead
        # No prefetching in majority mode: a prefetched job could start after the quorum lease has expired.
        slot_pool.capacity = slot_pool.slots if self._majority.is_enabled else count
        self._components.named_queues.handle_local_slots()
        if local.has_workers != had_workers:
            self._member_list.clear_matches()
            self._pending_work.cluster = True
        return self._defer_processing() if more else self.process_pending(now_ms)

    def handle_started(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the executor has started these jobs."""
        self._detect_pause(now_ms)
        own = self._assignments.handle_started(jobs, now_ms)
        if own:
            self._reports.handle_local_started(own, now_ms)
        return self._defer_processing() if more else self.process_pending(now_ms)

    def handle_progress(self, updates: Mapping[JobId, Progress], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record the progress of running jobs. Progress is only shown to users, so the runtime can skip updates."""
        self._detect_pause(now_ms)
        self._reports.handle_local_progress(self._assignments.handle_progress(updates))
        return self._defer_processing() if more else self.process_pending(now_ms)

    def handle_finished(self, reports: Sequence[RunReport], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle the results of jobs that the executor has finished. The result of a job that is unknown is ignored."""
        self._detect_pause(now_ms)
        own, unknown = self._assignments.handle_finished(reports)
        if own:
            self._reports.handle_local_reports(own, now_ms)
        for report in unknown:
            self._outbox.emit(ReportIgnored(report.job, report.attempt))
        return self._defer_processing() if more else self.process_pending(now_ms)

    def can_return(self, job: JobId) -> bool:
        """Return whether a job that the executor has not started may go back to its primary now."""
        return self._assignments.can_return(job)

    def handle_returned(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Requeue prefetched jobs that the executor has dropped without starting them. `can_return` must allow each."""
        self._detect_pause(now_ms)
        for log, own in self._assignments.return_unstarted(jobs):
            self._dispositions.handle_returned(log, self.me.incarnation, own, now_ms)
        return self._defer_processing() if more else self.process_pending(now_ms)

    def handle_cannot_stop(self, job: JobId, now_ms: int) -> list[Effect]:
        """Record that the executor cannot stop this job, so the job will run until it finishes."""
        self._detect_pause(now_ms)
        if self._assignments.handle_cannot_stop(job):
            self._waiters.handle_cannot_cancel(job)
        return self._process_all(now_ms)

    def handle_history_reply(self, ticket: int, data: bytes, now_ms: int) -> list[Effect]:
        """Handle the reply of this node's history to a request from `HistoryHooks.serve`."""
        self._detect_pause(now_ms)
        self._calls.history.handle_local_reply(ticket, data)
        return self._process_all(now_ms)

    def handle_history_handed_over(self, now_ms: int) -> list[Effect]:
        """Continue the graceful shutdown, which `HistoryHooks.may_leave` has delayed."""
        self._detect_pause(now_ms)
        return self._process_all(now_ms)

    def set_wall_clock_offset(self, offset_ms: int, now_ms: int) -> list[Effect]:
        """Set the difference between the wall clock and the engine's clock (wall clock minus engine clock).

        The offset is in milliseconds, and is 0 at startup.
        """
        self._detect_pause(now_ms)
        self._member_list.pauses.wall_clock_offset_ms = offset_ms
        self._scheduler.handle_clock_change(offset_ms, now_ms)
        return self._process_all(now_ms)

    def tick(self, now_ms: int) -> list[Effect]:
        """Handle all timers that are due."""
        self._detect_pause(now_ms)
        self._membership.tick(now_ms)
        self._replicas.expire(self._member_list, now_ms)
        self._journal.tick(now_ms)
        for log, lost in self._dispatcher.tick(now_ms):
            self._dispositions.handle_returned(log, self.me.incarnation, self._assignments.take_rejected(lost), now_ms)
            self._dispositions.handle_missing(log, self.me.incarnation, lost, now_ms)
        if self._outbox.is_empty and not self._is_due(now_ms):
            return self.process_pending(now_ms)  # Only link or failure detector timers were due.
        self._components.apply_member_changes(now_ms)
        for log in self._shards:
            log.shard.results.expire(now_ms)
        self._admission.expire(now_ms)
        self._task_tables.tick(now_ms)
        self._scheduler.tick(now_ms, run_schedules=self._runs_schedules)
        self._calls.tick(now_ms)
        self._task_tables.may_have_missing_tasks = True
        return self._process_all(now_ms)

    @property
    def _runs_schedules(self) -> bool:
        is_waiting = self._pending_work.cluster and self._placement.isolation.must_wait
        return self._member_list.lifecycle.stage is Stage.RUNNING and self._majority.has_lease and not is_waiting

    def deadline_ms(self) -> int | None:
        """Return when `tick` must be called next, or None if no timer is set."""
        if self.has_more:
            return 0
        return earliest(
            self._job_deadline_ms(),
            self._membership.deadline_ms(),
            self._journal.deadline_ms(),
            self.pacing.deadline_ms(),
        )

    @property
    def has_postponed(self) -> bool:
        """Whether steady load has postponed work by a few milliseconds. `deadline_ms` includes that work."""
        return self.pacing.has_postponed

    def may_delay_reports(self, now_ms: int, *, frees_slots: bool) -> bool:
        """Return whether the executor's reports may wait a few milliseconds (see `schema/pacing.py`).

        Args:
            frees_slots: Whether the reports are for `handle_finished`, and not only for `handle_started`.
        """
        pending_work = self._pending_work
        if pending_work.cluster or (frees_slots and pending_work.assignments):  # A primary may be waiting for a slot.
            return False
        return self.pacing.may_delay_reports(now_ms, frees_slots=frees_slots)

    def _is_due(self, now_ms: int) -> bool:
        """Return whether `tick` has any work to do. The timers of the membership protocol are not considered."""
        # Ready jobs count as work, because `tick` must report jobs whose task no member defines.
        if self._pending_work.cluster or any(log.shard.has_ready for log in self._shards.logs):
            return True
        deadline_ms = self._job_deadline_ms()
        return deadline_ms is not None and deadline_ms <= now_ms

    def _job_deadline_ms(self) -> int | None:
        """Return the earliest deadline of all components except membership and the journal."""
        job_deadline_ms = earliest(
            self._scheduler.deadline_ms(run_schedules=self._runs_schedules),
            *[log.shard.results.deadline_ms() for log in self._shards],
            self._calls.deadline_ms(),
            self._transfers.deadline_ms(),
            self._awaited_journals.deadline_ms(),
            self._task_tables.deadline_ms(),
            self._dispatcher.deadline_ms(),
            None if self._dispatcher.is_unconfirmed else self._expiry.deadline_ms(),
            self._replication.deadline_ms(),
            self._flows.resume_at_ms,
        )
        if not self._pending_work.cluster:
            return job_deadline_ms
        return earliest(
            job_deadline_ms,
            self._draining.deadline_ms(),
            self._placement.deadline_ms(),
            self._recovery.deadline_ms(),
            self._reports.deadline_ms(),
        )

    def check(self) -> None:
        """Check the invariants of all components. Do not call this while `has_more` is set.

        Raises:
            Bug: An invariant does not hold.
        """
        for log in self._shards:
            log.shard.check()
        self._membership.check()
        self._replication.check()
        self._assignments.check()
        self._dispatcher.check()
        if self._ownership.is_local:
            self._scheduler.check()
        self._waiters.check()
        self._replicas.check()
        self._journal.check()
        if not (self._pending_work.cluster or self._is_steady()):
            raise Bug("members, primaries or replicas have changed, but `pending_work.cluster` is not set")

    # --- pending work -------------------------------------------------------------------------------------------------

    def process_pending(self, now_ms: int) -> list[Effect]:
        """Run the components that have pending work until nothing changes, and return the effects."""
        pending_work, outbox, link = self._pending_work, self._outbox, self._membership.link
        self.has_more = False
        self._dispatcher.now_ms = now_ms
        if pending_work.cluster:
            self._process_cluster(now_ms)
        if pending_work.acks:
            self._replicas.process_pending()
        self._process_jobs(now_ms)
        if pending_work.cluster:
            self._process_queries(now_ms)
        if self._member_list.has_new_matches:
            self._member_list.has_new_matches = False
            self._components.named_queues.report_unserved()
        if self._starts.waiting and not self._dispatcher.is_unconfirmed:
            self._starts.process_pending()
        if pending_work.journal:
            self._journal.flush(self._ownership.delayed_shard_id, now_ms)
        pending_work.cluster = pending_work.cluster and not self._is_steady()
        if outbox.reliable or outbox.unreliable or link.active_peers:
            link.flush(now_ms)
        return outbox.drain()

    def _process_all(self, now_ms: int) -> list[Effect]:
        """Run all components. This is needed after an event that can affect any component, such as a member's death."""
        self._pending_work.cluster = True
        return self.process_pending(now_ms)

    def _process_cluster(self, now_ms: int) -> None:
        """Update membership and the primaries of shards. This runs first, because job processing depends on it."""
        pending_work = self._pending_work
        self._membership.process_pending(now_ms)
        self._components.apply_member_changes(now_ms)
        if self._majority.take_wait_ended():
            self._calls.resume_deferred(now_ms)
        self._replicas.process_pending()  # Send pending acks first, because a takeover may drop their replica.
        self._recovery.process_pending(now_ms)
        self._awaited_journals.process_pending(now_ms)
        self._placement.process_pending(now_ms)
        for log, refused in self._dispatcher.take_rejected():
            self._dispositions.handle_returned(log, self.me.incarnation, refused, now_ms)
        self._reports.retry_early_reports(now_ms)
        self._ownership.announce_if_new(now_ms)
        self._scheduler.process_pending(now_ms)
        self._calls.routing.process_pending(now_ms)
        self._dispatcher.is_unconfirmed = self._membership.is_unconfirmed or self._placement.isolation.must_wait
        pending_work.dispatch = pending_work.assignments = True

    def _process_jobs(self, now_ms: int) -> None:
        """Assign jobs, process job results and replicate log entries, and repeat until nothing changes."""
        pending_work, shards, dispatcher = self._pending_work, self._shards, self._dispatcher
        pacing = self.pacing
        if pacing.has_waiters and not self._waiters.by_job:
            pacing.has_waiters = False
        is_steady = pacing.has_postponed = (
            pacing.is_warm and not pending_work.cluster and pacing.is_steady(now_ms, GAP_MS)
        )
        is_single, may_dispatch = False, not is_steady or pacing.is_dispatch_due(now_ms)
        # While the cluster changes, it is not known yet which backups count.
        if not (pending_work.cluster and self._member_list.others):
            if shards.own.shard.uncommitted.queues and not (pending_work.dispatch or pending_work.cluster or is_steady):
                is_single = dispatcher.dispatch_single(now_ms)
            for log in shards.logs:
                if log.commit_waiters or log.shard.uncommitted.queues:
                    log.release_committed()  # Commit first, so that newly committed jobs are assigned with the rest.
        has_progressed = True
        while has_progressed:
            has_progressed = False
            if pending_work.cluster:
                for report in self._assignments.send_repeated_starts(now_ms):
                    self._reports.handle_started(self._member_list.local.incarnation, report, now_ms)
                self._reports.handle_local_reports(self._assignments.take_local_reports(), now_ms)
            if pending_work.cluster or shards.own.shard.misplaced:
                has_progressed = self._transfers.process_pending(now_ms)
            for log in shards.logs:
                shard = log.shard
                if shard.dead or shard.results.bytes:
                    has_progressed |= self._eviction.process_pending(now_ms)
                if shard.unique.is_dirty:
                    self._unique.process_pending(log, now_ms)
                if shard.has_deadlines and not dispatcher.is_unconfirmed:
                    self._expiry.process_pending(log, now_ms)
                if shard.steps.changed or shard.steps.deferred:
                    self._flows.process_pending(log, now_ms)
                has_work = shard.has_queued or (shard.uncommitted.queues and not is_single)
                if has_work and (may_dispatch or (shard.finished and pacing.has_backlog)):
                    pending_work.dispatch = True
            if pending_work.dispatch and not dispatcher.is_unconfirmed:
                self._fanout.process_pending(now_ms)
                dispatcher.process_pending(now_ms)
                pacing.record_dispatch(now_ms, has_backlog=shards.has_queued)
            for log in shards.logs:
                if log.shard.finished or log.shard.moved_jobs:
                    has_progressed |= self._reports.process_pending(log, now_ms)
                # A job requests a new number of backups.
                if log.shard.requested_replica_counts != log.chosen_replica_counts:
                    pending_work.cluster = True
            if pending_work.cluster:
                has_progressed |= self._replication.process_pending(now_ms)
                continue
            for log in shards.logs:
                if pacing.must_flush or not is_steady:
                    if log.unsent_entries:
                        self._replication.flush(log, now_ms)
                    if log.unjournaled_entries:
                        pending_work.journal = True
                if log.shard.uncommitted.queues:
                    has_progressed |= log.release_committed()
        pacing.must_flush = False
        if pending_work.assignments:
            self._assignments.process_pending(dispatcher.has_local_work)
        if self._scheduler.skipped:
            self._notify_skipped()

    def _process_queries(self, now_ms: int) -> None:
        """Emit warnings, answer queries and advance a graceful shutdown.

        This step runs last, because it needs the current state of the jobs.
        """
        self._replication.report_degraded(now_ms)
        if self._task_tables.may_have_missing_tasks:
            self._task_tables.report_missing()
            self._components.named_queues.report_unserved()
        self._draining.process_pending(now_ms)
        self._calls.process_pending(now_ms)
        self._pending_work.journal = True

    def _has_stable_primaries(self) -> bool:
        """Return whether every shard has a primary, and no primary is about to change."""
        # With `partition="majority"` the result is always False: this node can lose its majority at any time, and must
        # then stop serving its shards.
        return (
            self._placement.is_idle
            and self._recovery.is_idle
            and not (self._draining.is_active or self._majority.is_enabled)
        )

    def _is_steady(self) -> bool:
        """Return whether the cluster is stable, so that job processing can skip the membership and failover steps."""
        return (
            self._has_stable_primaries()
            and self._membership.is_member
            and self._replication.is_steady
            and not (
                self._membership.is_unconfirmed
                or self._dispatcher.is_unconfirmed
                or self._shards.own.role is not Role.SERVING
            )
            and not self._replicas.disk_is_full
            and self._reports.deadline_ms() is None
        )

    def _notify_skipped(self) -> None:
        """Answer the callers that are waiting for the result of a periodic task's run that was skipped.

        The answer is sent as soon as the log entry for the skipped run is replicated.
        """
        skipped = list(self._scheduler.skipped)
        self._scheduler.skipped.clear()  # The cron scheduler shares this list.
        delayed = self._shards.delayed
        if delayed is not None:
            for job in skipped:
                delayed.when_committed(self.limits.backups, partial(self._waiters.handle_skipped, job))

    def _defer_processing(self) -> list[Effect]:
        """Return the effects collected so far, and leave the remaining work for the next `process_pending` call."""
        self.has_more = True
        return self._outbox.drain()

    def _detect_pause(self, now_ms: int) -> None:
        """Check whether this process was suspended or stalled, and if so, notify the components that use timeouts.

        Every method that handles an input calls this method first.
        """
        if now_ms == self._pause_checked_at_ms and not self._pending_work.cluster:
            return
        self._pause_checked_at_ms = now_ms
        # After a stall, this node has not read its peers' messages yet, so it must not suspect the peers of being dead.
        # The cluster might also have elected a new leader meanwhile.
        paused_ms = self._membership.detector.detect_pause(now_ms)
        if self._majority.is_enabled:
            self._majority.update_lease(now_ms)
        if paused_ms:
            self._pending_work.cluster = True
            self._draining.handle_process_pause(paused_ms, now_ms)
            if self._placement.handle_pause(paused_ms, now_ms):
                self._calls.routing.expect_returning_member(now_ms)
