"""A simulated node: a real engine with a simulated executor, sockets, journal and heartbeat thread.

An *input* is anything that is passed to the engine, such as a frame, a call or a timer tick. Each input becomes a
`TraceStep`, which every checker inspects before its effects are executed. Inputs arrive as late and as irregularly as
the engine's contract allows: executor reports come in batches, and ticks come early, late or twice. The node's
`SimLoop` queues inputs while the process is stalled. The process can crash at any time, even between two effects of one
input.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Protocol

from zhero._core.engine.engine import Engine
from zhero._core.replication.log import ShardLog
from zhero._model.codec import for_engine
from zhero._model.rules.codec import NO_CODEC
from zhero._model.rules.merged_enqueues import answers_by_job, merge_calls
from zhero._model.schema.effects import (
    Caller,
    Connect,
    Disconnect,
    Effect,
    Emit,
    Persist,
    Preload,
    Probe,
    Reply,
    Scrub,
    Send,
    SendToEndpoint,
    Start,
    Sync,
)
from zhero._model.schema.entries import Entry, Imported
from zhero._model.schema.events import DiskFailed, IdentityTaken
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.members import Incarnation, MemberInfo, ProbeResult
from zhero._model.schema.messages import AssignJobs, Frame, IntakeAck, IntakeRecords
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    Answer,
    Call,
    ChangeSchedule,
    ClientRequest,
    ClientResponse,
    Enqueue,
    EnqueueResults,
    Leave,
    LeaveResult,
)
from zhero._model.schema.values import Run, RunReport, TaskSpec
from zhero._version import __version__

from ..environment.calendar import WALL_CLOCK_STEP_MS, next_cron_time
from ..environment.clock import SimClock
from ..environment.disk import SimDisk, SimJournalThread
from ..environment.network import SimNetwork, endpoint_of
from ..features import Feature
from ..model.invariants import (
    EngineChecker,
    FairnessChecker,
    QueryChecker,
    ReplicaChecker,
    ShutdownChecker,
    StepChecker,
)
from ..model.jobs import JobModel
from ..model.schedules import ScheduleModel
from ..scenario import Scenario
from ..tasks import SimTask
from ..trace import ACCEPTED_LOCALLY, CALLER_STEPS, SENT_TO_WITNESS, WITNESSED, InvariantViolation, TraceStep
from ..workload import SimOptions
from .executor import SimExecutor
from .heartbeat import SimHeartbeat
from .intake import SimIntake
from .loop import SimAlarm, SimLoop
from .observed import ObservedState
from .pools import SimPools
from .sockets import SimSockets
from .witness import SimWitnessCalls, store_records

STEPS_MAX_COUNT = 400_000
"""The maximum number of calls into the engines of all nodes in one simulation.

A simulation that needs more calls fails, because its nodes apparently never become idle.
"""
_STEPS_PER_PAIR = 300
"""The further steps for each pair of nodes, whose heartbeats continue while another node is paused for minutes."""
_SCRUB_POLL_US = 50_000
_EXIT_DELAY_MAX_US = 300_000
_CHECK_EVERY = 16
_MORE_SHARE = 0.25
_DISK_FAILURE_CALL_REF = 1 << 32
"""The id of the `Leave` call that a node sends to its own engine in order to shut down after a disk failure.

The calls of jobs have the following ids. Negative ids belong to the engine's own calls.
"""
_NETWORK_INPUTS = ("receive", "heartbeat", "peer_lost", "probed", "seeds")
CODEC = replace(for_engine.CODEC, calendar=next_cron_time, earlier_keys_of=NO_CODEC.earlier_keys_of)


class SimObserver(Protocol):
    """An observer of the activity of all nodes."""

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check one call into a node's engine, and the effects of that call."""
        ...

    def on_run(self, node: SimNode, run: Run, report: RunReport | None) -> None:
        """Handle a job that has started running (if `report` is None) or has finished running."""
        ...

    def on_written(self, node: SimNode, persists: list[Persist]) -> None:
        """Handle a completed write to a node's journal."""
        ...

    def on_exit(self, node: SimNode) -> None:
        """Handle the exit of a process."""
        ...


class SimEnvironment(Protocol):
    """The parts of a simulation that a node needs."""

    rng: Random
    disk_rng: Random
    options: SimOptions
    scenario: Scenario
    features: tuple[Feature, ...]
    now_us: int
    coverage: Counter[str]
    trace: list[TraceStep]
    network: SimNetwork
    observer: SimObserver

    @property
    def uses_model(self) -> bool:
        """Whether the reference model checks the node."""
        ...

    def call_later(self, delay_us: int, action: Callable[[], None]) -> None: ...

    def wall_clock_ms(self, address: str) -> int | None:
        """Return the wall clock time of the node at `address`, or None if wall clocks are not simulated."""
        ...


class SimNode:
    """One simulated process that runs an engine.

    Args:
        address: The name of the address, which is also the node's name.
        seeds: The endpoints of the nodes to contact at startup.
        disk: The disk that holds the journal, or None for a node without a journal.
        zone: The node's zone, or an empty string.
        durable_disk: Whether the node declares that its disk, if it has one, outlives it.
        has_older_node: Whether another node of the cluster was already running on this host. See `Engine`.
        pools: The node's slot pools. By default, one pool serves all queues.
        shared_host: See `SimAddress`.
        is_recovery_node: See `DiskPort.become_recovery_node`.
    """

    def __init__(
        self,
        simulation: SimEnvironment,
        address: str,
        clock: SimClock,
        sim_tasks: Sequence[SimTask],
        seeds: Sequence[str],
        *,
        node_id: NodeId,
        workers: int,
        advertised: bool = False,
        disk: SimDisk | None = None,
        zone: str = "",
        durable_disk: bool = True,
        machine_id: int = 0,
        has_older_node: bool = False,
        has_join: bool = False,
        pools: SimPools | None = None,
        shared_host: int | None = None,
        is_recovery_node: bool = False,
    ) -> None:
        rng, options = simulation.rng, simulation.options
        self.address = address
        self.clock = clock
        self.profile = PROFILES[simulation.scenario.profile]
        self.on_reply: Callable[[int, Answer], None] = _reject_unexpected_reply
        self.has_exited = False
        self.was_killed = False
        self.sent_count = 0  # frames sent, not counting heartbeats
        self.exited_at_us = 0
        self.started_at_us = simulation.now_us
        self.abandoned_calls: set[int] = set()  # references of the calls that their callers no longer wait for
        self.loop = SimLoop(simulation, self._tick)
        self._simulation = simulation
        endpoint = endpoint_of(address, shared_host)
        heartbeat_endpoint = endpoint_of(address, shared_host, is_heartbeat=True)
        pools = pools or SimPools()
        self.disk = disk
        self._job_calls: dict[int, Callable[[Answer], None]] = {}  # reference of a job's call -> receiver of the reply
        self._last_job_call_ref = _DISK_FAILURE_CALL_REF
        boot = clock.now_ms()
        if disk is not None:
            boot = disk.boot = max(boot, disk.boot + 1)
        incarnation = Incarnation(node_id, boot, 0)
        member = MemberInfo(
            incarnation,
            address,
            endpoint,
            4711,
            __version__,
            heartbeat_endpoint,
            advertised,
            zone=zone,
            durable_disk=durable_disk and disk is not None,
        )
        own_rng = Random(rng.getrandbits(64))
        has_journal = disk is not None
        # The checkers expect a node to work alone after `solo_after_ms`.
        limits = replace(options.limits, join_timeout_ms=options.limits.solo_after_ms) if has_join else options.limits
        if is_recovery_node:
            limits = replace(limits, keeps_ready_jobs=True)
        if disk is not None and disk.level == "auto":
            limits = replace(limits, requests_syncs=True)
        if "batching" in simulation.features:
            limits = replace(limits, warm_up_count=0, repeated_params_bytes=0)
        self.engine = Engine(
            member,
            limits,
            clock.now_ms(),
            own_rng,
            profile=self.profile,
            seeds=seeds,
            has_older_local_node=has_older_node,
            journal=has_journal,
            codec=CODEC,
            pools=pools.names,
        )
        self.engine.disk.set_machine_id(machine_id)
        self.is_recovery_node = is_recovery_node
        if is_recovery_node:
            self.engine.disk.become_recovery_node()
        self._wall_offset_ms = 0  # wall clock minus engine clock, as last reported to the engine
        self._journal_thread = self._open_journal(disk)
        self._intake = None if disk is None else SimIntake(self.engine.intake, disk, simulation)
        self.on_witnessed: Callable[[SimNode], None] | None = None  # called when only the intakes have an accepted job
        self.engine.witness.is_enabled = disk is None or disk.level != "power"
        self._witness_calls = SimWitnessCalls(
            self.engine.intake, simulation, clock.now_ms, self._send_records, self._in_thread
        )
        self.joined_at_us = simulation.now_us if self.engine.status.has_joined else -1
        self.had_seeds = bool(seeds)  # whether it knew any address to contact when it started
        self.is_founder = self.engine.status.has_joined  # whether it started a cluster instead of joining one
        by_name = {sim_task.spec.name: sim_task for sim_task in sim_tasks}
        self.executor = SimExecutor(
            rng,
            by_name,
            simulation.call_later,
            self._wake,
            workers,
            options.window,
            self._on_run,
            self.ask,
            pools,
            simulation.coverage,
        )
        self.executor.may_start = self.engine.executor.may_start
        self.executor.must_wait = lambda: self.engine.executor.must_delay_starts(self.clock.now_ms())
        self.observed = ObservedState(simulation.coverage)
        self.job_model = JobModel(self.engine, options.limits, simulation.coverage, self.profile.answer_ms)
        self.shutdown_checker = ShutdownChecker(self.job_model, simulation.coverage)
        self.schedule_model = ScheduleModel(self.engine, self.job_model, simulation.coverage)
        self._engine_checker = EngineChecker(self.engine)
        self._replica_checker = ReplicaChecker(self.engine, options.limits)
        self.checkers: list[StepChecker] = [
            self.observed,
            self._engine_checker,
            self._replica_checker,
        ]
        self._uses_model = simulation.uses_model
        if self._uses_model:  # only a single node has a model; a cluster is checked by the observer
            query_checker = QueryChecker(self.job_model, self.schedule_model)
            self.checkers += [
                self.job_model,
                self.schedule_model,
                FairnessChecker(self.job_model, self.shutdown_checker),
                self.shutdown_checker,
                query_checker,
            ]
        self._sockets = SimSockets(simulation.network, self, endpoint, heartbeat_endpoint)
        self._heartbeat = SimHeartbeat(self, rng, simulation.call_later, simulation.coverage)
        self._network_steps_count = 0  # network steps that involve no job
        self._step: TraceStep | None = None
        self._effects_left: int | None = None  # if set, the process crashes after executing this many more effects
        self._deferred_calls: list[tuple[Caller, Call | AbandonRequest]] = []
        self._queued_calls_count = 0  # calls that wait for the loop, and that no later job may overtake
        self._capacity = -1
        self._returns_jobs = options.returns_jobs
        self.prefetch_count = options.window if options.limits.majority else 0
        self._report_is_due = False
        self._alarm = SimAlarm(simulation, clock, self.loop.submit, self._tick)
        for log in self.engine.status.shards:
            self._tap(log)
        self.engine.status.shards.on_new = self._on_new_shard

    def _on_new_shard(self, log: ShardLog) -> None:
        """Start tracking a shard for which this node has become primary."""
        self._replica_checker.add_shard(log)
        self._tap(log)

    def _tap(self, log: ShardLog) -> None:
        last = log.last_index

        def record_entry(number: int, entry: Entry) -> None:
            nonlocal last
            if self._step is None or number != last + 1:
                raise InvariantViolation(
                    f"shard {log.name} appended a log entry out of order or outside a simulation step: entry {number} "
                    f"follows entry {last} (step: {self._step})"
                )
            last = number
            self._step.entries.append((log.name, entry))
            self._replica_checker.record_entry(log, entry)

        log.on_append = record_entry

    @property
    def incarnation(self) -> Incarnation:
        return self.engine.status.me.incarnation

    # --- journal ------------------------------------------------------------------------------------------------------

    def _open_journal(self, disk: SimDisk | None) -> SimJournalThread | None:
        if disk is None:
            return None
        simulation = self._simulation
        return SimJournalThread(
            disk,
            simulation.disk_rng,
            simulation.call_later,
            lambda: simulation.now_us,
            self._on_written,
            lambda ticket: self._submit_input("synced", ticket, partial(self.engine.disk.handle_synced, ticket)),
            lambda fault, reason: self.loop.submit(lambda: self._on_disk_fault(fault, reason)),
            lambda: self._submit_input("disk_has_room", None, self.engine.disk.handle_disk_space),
            self.rewrite_journal,
        )

    @property
    def is_disk_failing(self) -> bool:
        """Whether the journal has failed, and has not been written again."""
        return self._journal_thread is not None and self._journal_thread.is_broken

    def _on_written(self, persists: list[Persist]) -> None:
        ticket = persists[-1].ticket
        self._simulation.observer.on_written(self, persists)
        if self._intake is not None:
            self._intake.on_written(persists)
        self._remove_witnessed(is_rewrite=any(persist.is_rewrite for persist in persists))
        self._submit_input(
            "persisted",
            ticket,
            lambda now_ms: self.engine.disk.handle_persisted(ticket, now_ms, more=self._report_is_due),
        )

    def _remove_witnessed(self, *, is_rewrite: bool) -> None:
        """Remove the witnessed records that the journal has, after a random tenth of the writes."""
        assert self.disk is not None
        witness = self.engine.witness
        if is_rewrite:
            witness.forget_files()
        if self.disk.has_intake and self._simulation.rng.random() < 0.1:
            self.disk.remove_from_intake(witness.stored_serial, is_witnessed=True)
            self._submit_input("review_witness", None, self.engine.disk.review_witness)

    def _scrub(self, serials: tuple[int, int] | None = None) -> None:
        """Remove the records that the intake and the witness have now, once the journal has stored them."""
        engine, disk = self.engine, self.disk
        if self.has_exited:
            return
        is_clean = disk is None or not (disk.fails or self.is_disk_failing)
        if disk is not None and is_clean:
            serials = serials or (engine.intake.taken_serial, engine.witness.serial)
            if disk.has_intake and (
                engine.intake.stored_serial < serials[0] or engine.witness.stored_serial < serials[1]
            ):
                self._submit_input("review_witness", None, engine.disk.review_witness)
                self._simulation.call_later(_SCRUB_POLL_US, partial(self._scrub, serials))
                return
            disk.sync()
            disk.remove_from_intake(engine.intake.stored_serial)
            disk.remove_from_intake(engine.witness.stored_serial, is_witnessed=True)
        self._simulation.coverage["scrub"] += 1
        self._submit_input("scrubbed", is_clean, partial(engine.disk.handle_scrubbed, is_clean))

    def _on_disk_fault(self, fault: DiskFault, reason: str) -> None:
        self._simulation.coverage[f"disk {fault.value}"] += 1
        self._run_step(
            "persist_failed", fault, lambda now_ms: self.engine.disk.handle_persist_failed(fault, reason, now_ms)
        )

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self, specs: list[TaskSpec]) -> None:
        self._heartbeat.start()
        if self.disk is not None:
            found = self.disk.recover()
            self._run_step("recovered", found, lambda now_ms: self.engine.disk.restore(found, now_ms))
        self._sync_wall_clock()
        self.define(specs)
        self._wake()

    def wall_clock_ms(self) -> int:
        """Return the node's wall clock, in milliseconds since the epoch."""
        wall_ms = self._simulation.wall_clock_ms(self.address)
        return self.clock.now_ms() if wall_ms is None else wall_ms

    def _sync_wall_clock(self) -> None:
        """Notify the engine if the offset between the wall clock and the engine's own clock has changed."""
        wall_ms = self._simulation.wall_clock_ms(self.address)
        if wall_ms is not None and abs(wall_ms - self.clock.now_ms() - self._wall_offset_ms) >= WALL_CLOCK_STEP_MS:
            self._wall_offset_ms = wall_offset_ms = wall_ms - self.clock.now_ms()
            self._run_step(
                "time_of_day",
                wall_offset_ms,
                lambda now_ms: self.engine.process.set_wall_clock_offset(wall_offset_ms, now_ms),
            )

    def define(self, specs: list[TaskSpec]) -> None:
        """Replace the node's task definitions."""
        self._submit_input("define", specs, lambda now_ms: self.engine.process.set_tasks(specs, now_ms))

    def call(self, ref: int, call: Call) -> None:
        """Submit a call from code in the node's own process."""
        calls: list[tuple[Caller, Call | AbandonRequest]] = [(ref, call)]
        # The caller has its own thread, so it can continue while the loop is blocked.
        intake = None if self.has_exited or self.is_paused or self._queued_calls_count else self._intake
        if isinstance(call, Enqueue) and intake is not None:
            reply = Reply(ref, Accepted([job for job, _ in call.jobs]))
            if self._accept(intake, ref, call, reply, lambda: self._submit_call(ref, call, [])):
                return
        self._submit_call(ref, call, calls)

    def _accept(
        self, intake: SimIntake, caller: Caller, call: Enqueue, reply: Effect, repeat: Callable[[], None]
    ) -> bool:
        """Store a call in the intake if possible. `repeat` passes it to the engine, but not to the checkers."""
        if (queued := intake.accept(call, self.clock.now_ms(), self._read_intake)) is None:
            return False
        if queued.unconfirmed is None:
            self._run_step(ACCEPTED_LOCALLY, call, lambda now_ms: [reply], [(caller, call)])
        else:
            self._run_step(SENT_TO_WITNESS, call, lambda now_ms: [], [(caller, call)])
            self._witness_calls.confirm(queued, lambda: self._reply_after_witness(call, reply), repeat)
        return True

    def _reply_after_witness(self, call: Enqueue, reply: Effect) -> None:
        self._run_step(WITNESSED, call, lambda now_ms: [reply])
        if self.on_witnessed is not None and self.engine.intake.waiting and not self.has_exited:
            self.on_witnessed(self)

    def _receive_request(self, frame: Frame) -> None:
        """Pass a frame of a client to the intake, or else to the engine."""

        def receive(now_ms: int) -> list[Effect]:
            return self.engine.receive(frame, now_ms)

        if self._intake is not None and (request := self.engine.network.enqueue_of_client(frame, self.clock.now_ms())):
            (ref, call), client = request, frame.sender
            response = ClientResponse(ref, Accepted([job for job, _ in call.jobs]))
            reply = Send(client, Frame(self.incarnation, client, [response]))
            if self._accept(
                self._intake, (client, ref), call, reply, lambda: self._submit_input("call", call, receive)
            ):
                self._simulation.coverage["call of a client stored in the intake"] += 1
                return
        self._run_step("receive", frame, receive)

    def _submit_call(self, ref: int, call: Call, calls: list[tuple[Caller, Call | AbandonRequest]]) -> None:
        self._queued_calls_count += 1
        self._submit_input("call", call, lambda now_ms: self._call(ref, call, now_ms), calls)

    def _send_records(self, frame: Frame) -> None:
        assert frame.to is not None
        self._sockets.send(frame.to, frame)

    def _in_thread(self, action: Callable[[], None]) -> None:
        if self.is_paused:
            self.loop.submit(action)
        elif not self.has_exited:
            action()

    def _store_records(self, frame: Frame) -> list[Effect]:
        if self._intake is not None and self._intake.rewrites_count:
            return []
        return store_records(self.engine.witness, self.disk, frame, self._simulation)

    def _read_intake(self) -> None:
        self._submit_input("intake", None, self.engine.disk.handle_intake)

    def _call(self, ref: int, call: Call, now_ms: int) -> list[Effect]:
        self._queued_calls_count -= 1
        # A merged call must behave like the call that it contains, so the checkers see only that call.
        if isinstance(call, Enqueue) and len(call.jobs) == 1 and call.jobs[0][0] % 2 and _can_merge(call):
            call = merge_calls([call], [call.delay_ms] if call.delay_ms else [])
        if isinstance(call, Leave) or self._simulation.rng.random() < 0.5:
            return self.engine.call(ref, call, now_ms)
        return self.engine.call(ref, call, now_ms, more=True) + self.engine.process_pending(now_ms)

    def ask(self, call: Call, on_answer: Callable[[Answer], None]) -> Callable[[], None]:
        """Make a call whose reply goes to `on_answer`. Return a function that abandons the call."""
        self._last_job_call_ref = ref = self._last_job_call_ref + 1
        self._job_calls[ref] = on_answer
        self.call(ref, call)
        return lambda: self.abandon_call(ref)

    def abandon_call(self, ref: int) -> None:
        """Notify the engine that a local caller no longer waits for the reply to a call."""

        def action(now_ms: int) -> list[Effect]:
            self.engine.abandon_call(ref)
            self.abandoned_calls.add(ref)
            return []

        self._submit_input("give_up", ref, action)

    def receive(self, frame: Frame) -> None:
        """Pass an incoming frame to the engine."""
        if frame.messages and type(frame.messages[0]) is IntakeRecords:
            self._submit_input("records", frame, lambda now_ms: self._store_records(frame))
            return
        if frame.messages and type(frame.messages[0]) is IntakeAck:
            self._witness_calls.receive(frame)
            return
        if frame.messages and type(frame.messages[0]) is ClientRequest:
            self.loop.submit(lambda: self._receive_request(frame))
            return
        if any(type(message) is AssignJobs and message.omits_params for message in frame.reliable):
            self._simulation.coverage["assignment without arguments"] += 1
        # To test the engine's batching, sometimes indicate that more frames will follow.
        more = bool(frame.reliable) and not frame.messages and self._simulation.rng.random() < _MORE_SHARE
        self._submit_input("receive", frame, lambda now_ms: self.engine.receive(frame, now_ms, more=more))

    def receive_heartbeat(self, frame: Frame) -> None:
        """Pass an incoming heartbeat to the engine, or queue the heartbeat if the event loop is stalled.

        The size of that queue is limited.
        """
        if self.loop.is_running:
            more = self._simulation.rng.random() < _MORE_SHARE
            self._run_step("heartbeat", frame, lambda now_ms: self.engine.receive(frame, now_ms, more=more))
        else:
            self.loop.defer_heartbeat(
                lambda: self._run_step("heartbeat", frame, lambda now_ms: self.engine.receive(frame, now_ms))
            )

    def peer_lost(self, incarnation: Incarnation) -> None:
        """Report to the engine that the connection to a peer appears to be broken."""
        self._submit_input(
            "peer_lost", incarnation, lambda now_ms: self.engine.network.handle_connection_lost(incarnation, now_ms)
        )

    def update_seeds(self, endpoints: list[str]) -> None:
        """Pass newly discovered endpoints to the engine."""
        self._submit_input("seeds", endpoints, lambda now_ms: self.engine.network.set_seeds(endpoints, now_ms))

    def _on_probe_result(self, incarnation: Incarnation, found: ProbeResult) -> None:
        self._submit_input(
            "probed",
            (incarnation, found),
            lambda now_ms: self.engine.network.handle_probe_result(incarnation, found, now_ms),
        )

    # --- faults -------------------------------------------------------------------------------------------------------

    def wake_up(self) -> None:
        """Resume the process if it is suspended or blocked, and cancel a crash that is about to be injected."""
        self._effects_left = None
        self.loop.wake_up()

    def set_slow(self, *, is_slow: bool) -> None:
        """Report to the engine whether the application keeps the node from answering promptly."""
        self._submit_input("slow", is_slow, lambda now_ms: self.engine.process.set_slow(is_slow, "", now_ms))

    def rewrite_journal(self) -> None:
        """Replace the journal with a new one, as after a disk failure or the deletion of its directory."""
        if self._intake is not None:
            self._intake.rewrites_count += 1
        self._submit_input("rewrite_journal", None, self.engine.disk.rewrite_journal)

    def suspend(self) -> None:
        """Suspend the process for a moment, during which the simulation can skip any amount of time."""
        self.loop.pause(1)
        self.loop.submit(self._sync_wall_clock)

    def crash(self, effects_count: int | None = None) -> None:
        """Kill the process, either now or after it has executed `effects_count` more effects of its engine."""
        if effects_count is None:
            self.exit(killed=True)
        else:
            self._effects_left = effects_count

    def exit(self, *, killed: bool) -> None:
        """End the process, and close its loop, journal and sockets."""
        if not self.has_exited:
            self.has_exited, self.was_killed = True, killed
            self.exited_at_us = self._simulation.now_us
            self.loop.close()
            if killed and self._intake is not None and self._intake.has_witnessed_jobs:
                self._simulation.coverage["primary killed before it took a witnessed job"] += 1
            if self._journal_thread is not None and self._journal_thread.close(killed=killed):
                self._simulation.coverage["torn journal write"] += 1
            self._sockets.close(killed=killed)
            self._simulation.observer.on_exit(self)

    @property
    def has_exited_with_full_disk(self) -> bool:
        """Whether the process has exited, and a full or failed disk has refused its last writes."""
        return self._journal_thread is not None and self._journal_thread.has_refused_writes

    @property
    def is_paused(self) -> bool:
        """Whether the whole process is suspended, so that even its connections and heartbeats are inactive."""
        return self.loop.is_paused

    # --- heartbeats ---------------------------------------------------------------------------------------------------

    @property
    def heartbeat_interval_us(self) -> int:
        """The time between two heartbeats, measured in simulation time instead of on the node's drifting clock."""
        return self.engine.network.heartbeat_ms * 1_000_000_000 // (1_000_000 + self.clock.drift_ppm)

    def snapshot(self) -> tuple[Frame, int]:
        """Return the heartbeat frame to publish, and the milliseconds since the last loop iteration."""
        age_us = self.loop.age_us()
        return self.engine.network.make_heartbeat(self.clock.now_ms() - age_us // 1000), age_us // 1000

    def publish(self, frame: Frame) -> None:
        """Send a heartbeat to all subscribers."""
        self._sockets.publish(frame)

    # --- loop iterations ----------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if not self._report_is_due:
            self._report_is_due = True
            rng = self._simulation.rng
            delay_us = rng.randint(0, 40_000) if rng.random() < 0.05 else rng.randint(0, 1_500)
            self._simulation.call_later(delay_us, lambda: self.loop.submit(self._report_to_engine))

    def _report_to_engine(self) -> None:
        """Let the engine do its pending work, and then report the executor's state to the engine.

        The report covers the jobs that have started, the jobs that have finished, and the executor's capacity.
        """
        self._report_is_due = False
        if self.engine.has_more:
            self._run_step("settle", None, self.engine.process_pending)
        started = self.executor.take_started()
        if started:
            self._run_step("started", started, lambda now_ms: self.engine.executor.handle_started(started, now_ms))
        finished = self.executor.take_finished()
        if finished:
            self._run_step("finished", finished, lambda now_ms: self.engine.executor.handle_finished(finished, now_ms))
        capacity = self.executor.capacity
        if capacity != self._capacity:
            self._capacity = capacity
            self._run_step("capacity", capacity, self._set_capacities)
        if self._returns_jobs and self._simulation.rng.random() < 0.2:
            self._return_queued_jobs()

    def _return_queued_jobs(self) -> None:
        """Give the prefetched jobs back to their primaries, as a real executor does if they wait for too long."""
        returned = self.executor.take_queued(self.engine.executor.can_return)
        if returned:
            self._simulation.coverage["prefetched job returned"] += 1
            self._run_step("returned", returned, lambda now_ms: self.engine.executor.handle_returned(returned, now_ms))

    def _set_capacities(self, now_ms: int) -> list[Effect]:
        effects: list[Effect] = []
        names = self.executor.pools.names
        for pool in names:
            capacity = self.executor.capacity_of(pool)
            prefetch_count = min(capacity, self.prefetch_count)
            effects += self.engine.executor.set_capacity(
                capacity, now_ms, prefetch_count, pool=pool, more=pool != names[-1]
            )
        return effects

    def _tick(self) -> None:
        """Call the engine's `tick` method until the engine has processed all timeouts that are due.

        Raises:
            InvariantViolation: A timeout is still due after three calls that merged no shard.
        """
        deadline_ms: int | None = None
        self._sync_wall_clock()
        # Three calls must be enough. The worst case is a node that restarts alone: it first recovers its own shard,
        # then the replicas of other shards, and then the jobs that are due. Takeovers complete one after
        # another, and a node can have any number of them, so a call that completes one is not counted.
        calls_count = 0
        while calls_count < 3:
            self._run_step("tick", None, self.engine.tick)
            deadline_ms = self.engine.deadline_ms()
            if deadline_ms is None or deadline_ms > self.clock.now_ms() or self.has_exited:
                return
            entries = [entry for _, entry in self._simulation.trace[-1].entries]
            calls_count += not any(isinstance(entry, Imported) and entry.source.term for entry in entries)
        raise InvariantViolation(
            f"the engine's next deadline ({deadline_ms}) is still in the past after three calls of `tick`"
        )

    # --- one input ------------------------------------------------------------------------------------------------

    def _submit_input(
        self,
        method: str,
        argument: object,
        action: Callable[[int], list[Effect]],
        calls: list[tuple[Caller, Call | AbandonRequest]] | None = None,
    ) -> None:
        """Schedule a call into the engine on the simulated event loop. If the loop is stalled, the call waits."""
        self.loop.submit(lambda: self._run_step(method, argument, action, calls))

    def _run_step(
        self,
        method: str,
        argument: object,
        action: Callable[[int], list[Effect]],
        calls: list[tuple[Caller, Call | AbandonRequest]] | None = None,
    ) -> None:
        """Run one step: call the engine, run the checkers, and then execute the effects."""
        simulation = self._simulation
        if self.has_exited:
            return
        if len(simulation.trace) >= STEPS_MAX_COUNT + _STEPS_PER_PAIR * simulation.scenario.nodes**2:
            raise InvariantViolation(f"the nodes are still not idle after {len(simulation.trace)} steps")
        now_ms = self.clock.now_ms()
        calls = calls or (self._calls_of(argument) if isinstance(argument, Frame) else [])
        step = TraceStep(
            simulation.now_us, self.clock.elapsed_us(), now_ms, self.address, method, argument, calls, [], []
        )
        joined = self.engine.status.has_joined
        simulation.trace.append(step)
        self._step = step
        try:
            step.effects = [*map(_without_merging, action(now_ms))]
        except InvariantViolation:
            raise
        except Exception as error:
            raise InvariantViolation(f"the engine raised {type(error).__name__}: {error}") from error
        self._step = None
        step.has_more = self.engine.has_more
        simulation.coverage["work postponed under steady load"] += self.engine.status.pacing.has_postponed
        step.has_joined = self.engine.status.has_joined
        step.joins_now = step.has_joined and not joined
        if step.joins_now:
            self.joined_at_us = simulation.now_us
            self.is_founder = any(
                status.is_self and status.join_number == 1 for status in self.engine.status.members(now_ms)
            )
        if method not in CALLER_STEPS:
            self.loop.last_run_at_us = simulation.now_us
        if not joined and self._uses_model:
            self._defer_enqueues(step)
        if not self._uses_model:
            step.executed_count = self._effects_left
        step.classify()
        self._run_checkers(step)
        for effect in step.effects:
            if self._effects_left is not None:
                self._effects_left -= 1
                if self._effects_left < 0:
                    simulation.coverage["crash between two effects"] += 1
                    self.exit(killed=True)
            if self.has_exited:
                return
            self._execute_effect(effect)
        if step.has_more:
            self._wake()
        else:
            self._alarm.set(self.engine.deadline_ms())

    def _calls_of(self, frame: Frame) -> list[tuple[Caller, Call | AbandonRequest]]:
        """Return the client calls in a frame that is addressed to this node."""
        if frame.to not in (None, self.incarnation):
            return []
        calls: list[tuple[Caller, Call | AbandonRequest]] = []
        for message in frame.messages:
            if isinstance(message, ClientRequest) and not isinstance(message.call, Leave):
                calls.append(((frame.sender, message.ref), message.call))
            elif isinstance(message, AbandonRequest):
                calls.append(((frame.sender, message.ref), message))
        return calls

    def _defer_enqueues(self, step: TraceStep) -> None:
        """Move enqueue calls that arrive before the node has joined the cluster to a later step of the trace.

        The engine handles such calls only when the node joins or starts to shut down, so the checkers must see them in
        that later step.
        """
        leaves = any(isinstance(call, Leave) for _, call in step.calls)
        if not step.joins_now and not leaves:
            self._deferred_calls += [
                (caller, call) for caller, call in step.calls if isinstance(call, Enqueue | ChangeSchedule)
            ]
            step.calls = [
                (caller, call) for caller, call in step.calls if not isinstance(call, Enqueue | ChangeSchedule)
            ]
            self._simulation.coverage["enqueue before joining"] += not step.has_joined and len(self._deferred_calls) > 0
            return
        step.calls = [*self._deferred_calls, *step.calls] if step.joins_now else [*step.calls, *self._deferred_calls]
        self._deferred_calls = []

    def _run_checkers(self, step: TraceStep) -> None:
        """Run the checkers on one call into the engine."""
        # To save time, usually skip the per-node checkers for network events that involve no job.
        if step.method not in _NETWORK_INPUTS or step.is_about_jobs:
            for checker in self.checkers:
                checker.after_step(step)
        else:
            self._network_steps_count += 1
            if self._network_steps_count % _CHECK_EVERY == 0:
                self._engine_checker.after_step(step)
        self._simulation.observer.after_step(self, step)

    def _on_run(self, run: Run, report: RunReport | None) -> None:
        if not self.has_exited:
            self._simulation.observer.on_run(self, run, report)

    def _execute_effect(self, effect: Effect) -> None:
        simulation, sockets = self._simulation, self._sockets
        if isinstance(effect, Start):
            self.executor.submit(effect.runs)
        elif isinstance(effect, Reply) and effect.ref in self._job_calls:
            self._job_calls.pop(effect.ref)(effect.answer)
        elif isinstance(effect, Reply):
            self.on_reply(effect.ref, effect.answer)
            if isinstance(effect.answer, LeaveResult):
                self.executor.stop_starting()
                simulation.call_later(simulation.rng.randint(0, _EXIT_DELAY_MAX_US), lambda: self.exit(killed=False))
        elif isinstance(effect, Send):
            self.sent_count += 1
            sockets.send(effect.to, effect.frame)
        elif isinstance(effect, SendToEndpoint):
            self.sent_count += 1
            sockets.send_join_request(effect.endpoint, effect.frame)
        elif isinstance(effect, Connect):
            sockets.connect(effect.member)
        elif isinstance(effect, Disconnect):
            sockets.disconnect(effect.incarnation)
        elif isinstance(effect, Probe):
            incarnation = effect.member.incarnation
            sockets.probe(effect.member, lambda found: self._on_probe_result(incarnation, found))
        elif isinstance(effect, Emit):
            if isinstance(effect.event, IdentityTaken):
                simulation.call_later(simulation.rng.randint(0, _EXIT_DELAY_MAX_US), lambda: self.exit(killed=False))
            elif isinstance(effect.event, DiskFailed) and self.is_recovery_node:
                simulation.call_later(
                    simulation.disk_rng.randint(0, _EXIT_DELAY_MAX_US),
                    lambda: self.call(_DISK_FAILURE_CALL_REF, Leave(0)),
                )
        elif isinstance(effect, Persist | Sync):
            if self._journal_thread is None:
                raise InvariantViolation("the engine requested a journal write, but the node has no journal")
            if isinstance(effect, Sync):
                simulation.coverage["sync requested"] += 1
                self._journal_thread.request_sync(effect.ticket)
            else:
                self._journal_thread.append(effect)
        elif isinstance(effect, Scrub):
            self._scrub()
        elif isinstance(effect, Preload):
            ticket = effect.ticket
            self._submit_input("preloaded", ticket, lambda now_ms: self.engine.network.handle_preloaded(ticket, now_ms))
        elif not self.executor.stop(effect.job, requeue=effect.requeue):
            job = effect.job
            self._run_step("cannot_stop", job, lambda now_ms: self.engine.executor.handle_cannot_stop(job, now_ms))


def _can_merge(call: Enqueue) -> bool:
    return not (call.steps or call.delay_ms < 0 or (call.key and not call.keyed))


def _without_merging(effect: Effect) -> Effect:
    """Replace the reply to a merged call for one job with the reply for that job."""
    if type(effect) is not Reply or type(effect.answer) is not EnqueueResults:
        return effect
    answers = answers_by_job(effect.answer.jobs, effect.answer)
    assert answers is not None
    return Reply(effect.ref, answers[0])


def _reject_unexpected_reply(ref: int, answer: Answer) -> None:
    raise InvariantViolation(f"the engine replied to local call {ref}, but the node has no local caller")
