"""Pass inputs to a node's engine, and perform the effects that it returns.

Calls from this process go to the intake or to the engine immediately (see `callers.py`). Reports of started and
finished jobs are collected, and go to the engine in the next *step*. A step is an event loop callback, which
`Stepper.wake` schedules.

An idle node does not wait for a step before it sends or starts a job from the intake.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from zhero._core.engine.engine import Engine
from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Effect, Emit, Persist, Preload, Reply, Scrub, Send, Start, Stop, Sync
from zhero._model.schema.events import EngineEvent, TaskPaused
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import Accepted, Call, ClientResponse, Enqueue, Leave, LeaveResult
from zhero._model.schema.waits import FullTasks

from ..clock import Clock
from ..executor.executor import Executor
from ..executor.handlers import Handler
from ..network.heartbeat_thread import HeartbeatThread
from ..network.network import Network
from ..storage.journal.watch import JournalWatch
from .callers import Callers
from .driver_setup import DriverSetup
from .intake import LocalAcceptance, Storage
from .log_limit import EventLogger
from .preloader import Preloader
from .scrubber import Scrubber
from .shared_payloads import SharedPayloads
from .slowness import CpuUsage, Slowness
from .timers import Alarm, Timers
from .witness import WitnessStore

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal


class EventSink:
    """The receivers of the engine's events: the log and the node's listeners."""

    def __init__(self, engine: Engine, setup: DriverSetup, logger: logging.Logger) -> None:
        self.limited_log = EventLogger(logger)
        self._engine = engine
        self._setup = setup
        self._log = logger

    def emit(self, event: EngineEvent) -> None:
        self.limited_log.log(event)
        self._setup.on_event(event)

    def update_listening(self) -> None:
        """Turn the engine's routine job events on or off, depending on whether the log or a listener would use them."""
        self._engine.process.listening = self._log.isEnabledFor(logging.INFO) or self._setup.has_job_listeners()


class Stepper:
    """The component that runs the engine between `start` and `stop`. Use it only on the node's event loop."""

    def __init__(
        self,
        engine: Engine,
        network: Network,
        journal: Journal | None,
        clock: Clock,
        setup: DriverSetup,
        handlers: Mapping[str, Handler],
        logger: logging.Logger,
    ) -> None:
        self._engine = engine
        self._network = network
        self._journal = journal
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self.is_running = False
        self._step_handle: asyncio.Handle | None = None
        self._is_idle = False  # the engine has no pending calls, and no effect is being applied
        self._capacities: list[tuple[str, int, int]] = []
        self._full_tasks: FullTasks = {}
        self._unwritten: list[Persist | Sync] = []
        self._slowness, self._cpu_usage = Slowness(), CpuUsage()
        self._task_on_loop = ""  # the task that the heartbeat thread has last seen running on the loop
        self.events = EventSink(engine, setup, logger)
        warn = self.events.limited_log.warn
        self.journal_watch = None if journal is None else JournalWatch(engine, journal, setup.journal_location, warn)
        self.acceptance = (
            None if journal is None else LocalAcceptance(engine, journal, network.transport, clock, self._read_intake)
        )
        self.witness = WitnessStore(engine.witness, journal)
        network.transport.on_records = self.witness.handle
        self.scrubber = Scrubber(engine, journal, setup.network_config.cluster.data_dir, self.feed, warn)
        merges_carried = partial(engine.status.supports, Feature.COLUMNS)
        self.callers = Callers(
            self._submit, self.wake, self._abandon, setup.not_running_error, clock.now_ms, merges_carried
        )
        self.executor = Executor(
            setup.pools,
            handlers,
            self.wake,
            node=setup.node,
            rng=random.Random(),
            logger=logger,
            result_max_bytes=setup.limits.payload_max_bytes,
            now_ms=clock.now_ms,
        )
        self.executor.runner.may_start = engine.executor.may_start
        self.executor.is_paused = engine.executor.is_paused
        self.executor.may_return_full = engine.executor.may_return_full
        self.executor.runner.must_wait = lambda header: engine.executor.must_delay_starts(clock.now_ms())
        self.executor.threads.clearance.must_wait = lambda: engine.executor.must_delay_starts(clock.now_ms())
        self.executor.runner.stopper.is_development = setup.limits.is_development
        write = None if journal is None else journal.preload
        self.preloader = Preloader(engine, network.transport, write, self._call_engine, self.feed)
        network.transport.exchange.directory = None if journal is None else SharedPayloads(engine, journal)
        thread = HeartbeatThread(
            network.publisher,
            network.authenticator,
            logger,
            describe_running=self.executor.describe_current_job,
            on_mark=self._on_heartbeat_tick,
            on_check=self._note_task_on_loop,
            on_failure=setup.on_failure,
            stuck_after_ms=setup.stuck_after_ms,
        )
        alarm = Alarm(clock, partial(self.step, check_deadline=True))
        self.timers = Timers(engine, network, clock, alarm, thread, self._apply_effects, self.wake)

    def start(self) -> None:
        self.is_running = True
        self.callers.open()
        self._network.listen()

    def stop(self) -> None:
        self.is_running = False
        self.callers.close()
        if self.acceptance is not None:
            self.acceptance.close()
        self.witness.close()
        if self._step_handle is not None:
            self._step_handle.cancel()
        self.timers.close()

    @property
    def is_step_scheduled(self) -> bool:
        return self._step_handle is not None

    # --- inputs -------------------------------------------------------------------------------------------------------

    def feed[*Ts](self, handle: Callable[[*Ts, int], list[Effect]], /, *arguments: *Ts) -> None:
        """Call a method of the engine with the arguments and the time, perform its effects, and schedule a step."""
        if self.is_running:
            self._apply_effects(handle(*arguments, self._clock.now_ms()))
            self.wake()

    def _submit(self, ref: int, call: Call) -> None:
        """Pass a call from this process to the engine. `ref` is the number that identifies the engine's reply."""
        if type(call) is Enqueue and self.acceptance is not None:
            self.acceptance.accept_on_loop(call, partial(self._finish_enqueue, ref, call))
        elif not self.preloader.hold(ref, call):
            self._call_engine(ref, call)

    def _finish_enqueue(self, ref: int, call: Enqueue, storage: Storage) -> None:
        if storage is Storage.COMPLETE:
            self.callers.on_reply(Reply(ref, Accepted([job for job, _ in call.jobs])))
        elif not self.preloader.hold(ref, call):
            self._call_engine(ref, call)

    def _read_intake(self) -> None:
        if not self.is_running:
            return
        now_ms = self._clock.now_ms()
        if not self._is_idle:
            self._apply_effects(self._engine.disk.handle_intake(now_ms, more=True))
            self.wake()
        elif not self._apply_effects(self._engine.disk.handle_intake(now_ms)):
            self.timers.alarm.check_soon(now_ms)

    def _call_engine(self, ref: int, call: Call) -> None:
        if not self.is_running:  # a preload can end after the node has stopped
            return
        self._is_idle = False
        if effects := self._engine.call(ref, call, self._clock.now_ms(), more=type(call) is not Leave):
            self._apply_effects(effects)
        self.wake()

    def _abandon(self, ref: int) -> None:
        self.preloader.abandon(ref)
        self._engine.abandon_call(ref)

    def receive_requests(self, frame: Frame, more: bool) -> None:
        """Like `receive`, for a frame with valid requests of a client. A single enqueue may go to the intake."""
        # The requests of a backlog share a round, which is cheaper than a record for each.
        request = None if more else self._engine.network.enqueue_of_client(frame, self._clock.now_ms())
        if request is None or self.acceptance is None:
            self.receive(frame, more)
        else:
            self.acceptance.accept_on_loop(request[1], partial(self._finish_request, frame, *request))

    def _finish_request(self, frame: Frame, ref: int, call: Enqueue, storage: Storage) -> None:
        if storage is Storage.COMPLETE:
            response = ClientResponse(ref, Accepted([job for job, _ in call.jobs]))
            self._network.execute(
                Send(frame.sender, Frame(self._engine.status.me.incarnation, frame.sender, [response]))
            )
        elif self.is_running:
            self.receive(frame, False)

    def receive(self, frame: Frame, more: bool) -> None:
        """Pass a frame to the engine. With `more`, further frames follow, and the engine processes them together."""
        now_ms = self._clock.now_ms()
        effects = self._engine.receive(frame, now_ms, more=more)
        self._is_idle = True
        starts_job = self._apply_effects(effects)
        if more:
            self.wake()
        elif not starts_job:
            self.timers.alarm.check_soon(now_ms)

    def on_written(self, ticket: int) -> None:
        """Notify the engine that the journal has completed all writes up to the write with the number `ticket`."""
        self._report_progress(self._engine.disk.handle_persisted, ticket)

    def on_synced(self, ticket: int) -> None:
        """Like `on_written`, for a sync."""
        self._report_progress(self._engine.disk.handle_synced, ticket)

    def _report_progress(self, handle: Callable[..., list[Effect]], ticket: int) -> None:
        # Do not schedule `step` here. For most writes, the job is already running or no caller waits for the write.
        if self.is_running:
            now_ms, more = self._clock.now_ms(), self._step_handle is not None
            if not self._apply_effects(handle(ticket, now_ms, more=more)):
                self.timers.alarm.check_soon(now_ms)
            self._is_idle = not more

    def check_journal(self) -> None:
        """Write the journal again if it was deleted or replaced."""
        watch = self.journal_watch if self.is_running else None
        if watch is not None and (effects := watch.check(self._clock.now_ms())):
            self._apply_effects(effects)
            self.wake()

    def _on_heartbeat_tick(self, next_in_s: float) -> None:
        if not self.is_running:
            return
        self._engine.executor.set_cold(not self.executor.runner.processes.is_warm)
        self.timers.on_heartbeat_tick(next_in_s)
        self._sample_slowness()
        self.check_journal()
        if self._engine.intake.grant or self._engine.intake.waiting:  # A member may have changed its directory.
            self._read_intake()
        if self.witness.has_files:
            self._apply_effects(self._engine.disk.review_witness(self._clock.now_ms()))
            self.witness.remove_stored()
        if self._step_handle is not None:
            self._step_handle.cancel()
        self.step(check_deadline=True)

    def _sample_slowness(self) -> None:
        slowness, thread = self._slowness, self.timers.heartbeat_thread
        was_slow = slowness.is_slow
        are_threads_busy, task = self._cpu_usage.sample(self.executor.tasks_by_thread())
        lag_ms = thread.lags_ms[-1] - (0 if are_threads_busy else self._cpu_usage.starved_ms())
        slowness.add_sample(lag_ms, are_threads_busy, task or self._task_on_loop)
        if slowness.is_slow or was_slow:
            self._apply_effects(self._engine.process.set_slow(slowness.is_slow, slowness.task, self._clock.now_ms()))

    def _note_task_on_loop(self) -> None:
        run = self.executor.runner.coroutines.current_run
        self._task_on_loop = "" if run is None else run.header.task

    # --- steps --------------------------------------------------------------------------------------------------------

    # Invariant: after each call into the engine, a step is scheduled, a worker is about to report, or the alarm will
    # fire soon. The engine's next deadline is computed afterwards (see `timers.py`).
    def wake(self) -> None:
        """Schedule `step`, which passes pending work to the engine, unless it is already scheduled."""
        if self._step_handle is None and self.is_running:
            self._step_handle = self._loop.call_soon(self.step)
            self._is_idle = False

    def step(self, *, check_deadline: bool = False) -> None:
        """Pass pending calls and job reports to the engine, and perform the I/O that the engine requests.

        If `check_deadline` is true, also process the timeouts that are due, and set the timer for the next timeout.
        """
        if not self.is_running:  # a worker may run a step after the driver has stopped
            return
        self._is_idle = False
        self.callers.on_loop_iteration()  # first, so that submitting the batches schedules no further step
        self._step_handle = None
        self.timers.heartbeat_thread.mark()
        engine, now_ms = self._engine, self._clock.now_ms()
        has_reports = bool(self.executor.reports.started or self.executor.reports.finished)
        effects = self._collect_reports(now_ms)
        self._is_idle = True
        starts_job = engine.has_more and self._apply_effects(effects + engine.process_pending(now_ms))
        if check_deadline:
            self.timers.check_deadline()
        elif has_reports or not starts_job:  # the check was left to this step, and every later step may start a job too
            self.timers.alarm.check_soon(now_ms)

    def _collect_reports(self, now_ms: int) -> list[Effect]:
        """Pass the executor's reports and capacities to the engine. `Engine.process_pending` must follow."""
        engine, reports, pools = self._engine, self.executor.reports, self.executor.pools
        effects: list[Effect] = []
        if reports.started:
            self.events.update_listening()
            effects += engine.executor.handle_started(reports.take_started(), now_ms, more=True)
        if reports.has_progress:
            effects += engine.executor.handle_progress(reports.take_progress(), now_ms, more=True)
            if pools.waiting_count:  # A wait in memory can change `awaiting_count` without changing a capacity.
                self._capacities = []
        if (full_tasks := self.executor.memory_waits.full_tasks) != self._full_tasks:  # before the jobs are returned
            self._full_tasks = full_tasks
            effects += engine.executor.set_full_tasks(full_tasks, now_ms, more=True)
        if reports.returned:
            effects += self._return_jobs(more=True)
        if reports.finished:
            finished = self.preloader.filter_reports(reports.take_finished())
            effects += engine.executor.handle_finished(finished, now_ms, more=True)
        capacities, batches = pools.capacities(reports.oldest_at), self.executor.batches
        if batches.calls:
            batches.apply_policies(engine.executor.policies)
            capacities = batches.correct(capacities)
        reports.oldest_at = 0.0
        if capacities != self._capacities:
            self._capacities = capacities
            for pool, capacity, ahead in capacities:
                effects += engine.executor.set_capacity(
                    capacity, now_ms, ahead, self.executor.awaiting_count, pool, more=True
                )
        if pools.congested:
            effects += engine.executor.handle_returned(
                batches.take_surplus(engine.executor.can_return), now_ms, more=True
            )
        return effects

    def _return_jobs(self, *, more: bool) -> list[Effect]:
        port = self._engine.executor
        return port.handle_returned(
            self.executor.reports.take_returned(port.can_return), self._clock.now_ms(), more=more
        )

    # --- effects ------------------------------------------------------------------------------------------------------

    def _apply_effects(self, effects: list[Effect]) -> bool:
        """Perform the effects (I/O operations) that the engine has requested, in order.

        Return True if one of the effects starts a job now.
        """
        # A job that starts always triggers `step` later, so the caller does not have to set the alarm in that case.
        starts_job = is_paused = False
        self.executor.threads.clearance.check()
        was_idle, self._is_idle = self._is_idle, False  # or the effects of a nested call would overtake these
        for effect in effects:
            match effect:
                case Send():
                    self._network.execute(effect)
                case Reply():
                    self.callers.on_reply(effect)
                    if type(effect.answer) is LeaveResult:
                        self.executor.batches.clear()
                        self.executor.pools.clear()  # now, because the caller of `leave` resumes only later
                case Start():
                    starts_job |= self.executor.submit(effect.runs)
                case Persist() | Sync():
                    self._unwritten.append(effect)
                case Scrub():
                    self.scrubber.start()
                case Preload():
                    self.preloader.execute(effect)
                case Emit():
                    self.events.emit(effect.event)
                    is_paused = is_paused or type(effect.event) is TaskPaused
                case Stop():
                    stop = self.executor.interrupt if effect.requeue else self.executor.cancel
                    if not stop(effect.job):
                        self._apply_effects(self._engine.executor.handle_cannot_stop(effect.job, self._clock.now_ms()))
                    if effect.is_erased and effect.job in self.executor.active:
                        self.executor.runner.processes.kill(self.executor.active[effect.job])
                case _:
                    self._network.execute(effect)
        if self._unwritten:  # last, so that the backups store the entries while this node does
            starts_job |= self._write_journal()
        if is_paused and self.executor.return_paused():  # now, because the caller of `pause` may cancel the jobs next
            starts_job |= self._apply_effects(self._return_jobs(more=False))
        self._is_idle = was_idle and self._step_handle is None
        return starts_job

    def _write_journal(self) -> bool:
        """Perform the pending writes and syncs. Return True if a completed write starts a job now."""
        assert self._journal is not None
        writes, self._unwritten, written = self._unwritten, [], 0
        for write in writes:
            if isinstance(write, Sync):
                self._journal.request_sync(write.ticket)
            elif self._journal.write(write):
                written = write.ticket
        if not written:
            return False
        effects = self._engine.disk.handle_persisted(written, self._clock.now_ms(), more=self._engine.has_more)
        return self._apply_effects(effects)
