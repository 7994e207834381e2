"""Run a node's engine in a real process, with an event loop, a clock, sockets, a journal and an executor.

Calls from this process go to the engine immediately (see `callers.py`). Reports of started and finished jobs are
collected, and go to the engine in the next *step*. A step is an event loop callback, which `Driver.wake` schedules.

Waiting for a step adds latency, so an idle node avoids the wait in two ways. It processes a call at once if the caller
is waiting. It also lets an idle worker run the step directly (see `InlineStep`).

The driver also passes snapshots of the node's state to the heartbeat thread, which publishes them even while the event
loop is blocked.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import threading
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from ..cluster.identity import new_id
from ..codec.matching import earlier_unique_keys, matches, read_param, unique_key
from ..codec.restores import decode_part
from ..codec.schedules import SCHEDULES
from ..codec.splicing import VALUES
from ..core.engine import Engine
from ..core.limits import LARGE_BYTES
from ..core.schema.effects import Effect, Emit, Persist, Preload, Reply, Send, Start, Stop
from ..core.schema.events import EngineEvent
from ..core.schema.gossip import Heartbeat
from ..core.schema.ids import NodeId
from ..core.schema.journal import DiskFault, JournalContents
from ..core.schema.members import Incarnation, MemberState, ProbeResult
from ..core.schema.messages import Frame, Message
from ..core.schema.requests import (
    AbandonRequest,
    Answer,
    Call,
    ClientRequest,
    ClientResponse,
    Enqueue,
    Leave,
    LeaveResult,
    MemberStatus,
    Refusal,
    Refused,
)
from ..core.schema.timestamps import earliest
from ..core.schema.values import RunReport, TaskSpec
from ..errors import ConfigError, DataDirInvalid, NotRunning, ParamsInvalid
from ..history.service import HistoryConfig, HistoryService
from . import cron
from .alarm import Alarm
from .blocking import in_thread
from .callers import Callers
from .clock import Clock
from .driver_setup import CallWithParams, DriverSetup
from .execution.caller_thread import CallerThread
from .execution.executor import Executor
from .execution.handlers import Handler
from .log_limit import EventLogger
from .lookups import LOOKUPS, HeldLookups
from .network.heartbeat_thread import HeartbeatConfig, HeartbeatThread
from .network.network import Network
from .payload_registry import PayloadRegistry
from .preloader import Preloader

if TYPE_CHECKING:
    from .journal.journal import Journal

SNAPSHOT_INTERVAL_MS = 20
"""Minimum time between updates of the node state that the heartbeat thread publishes."""
SNAPSHOT_DELAY_MS = 200
"""Maximum time for which a change of the node state is not passed to the heartbeat thread."""

LATE_MS = 50
"""Delay of the timeout timer from which the node assumes that its own event loop was too busy to read heartbeats.

The node then reads the waiting heartbeats before it handles timeouts, so that it does not suspect healthy members.
"""
YIELD_MS = 1
"""Pause between two parts of a long engine operation. During the pause, the application can use the event loop."""
SHARED_WAKE_UP_MS = 3
"""A timeout that is due at most this long before the next heartbeat tick waits for that tick."""

WALL_CHECK_INTERVAL_S = 10.0
"""Maximum time between two checks of whether the system's wall clock has been changed."""
WALL_STEP_MIN_MS = 3
"""Smallest jump of the wall clock that is reported to the engine. Smaller jumps do not matter to cron schedules."""


class Driver:
    """The component that runs one node's engine on an asyncio event loop, and performs the engine's I/O."""

    def __init__(self, setup: DriverSetup, handlers: Mapping[str, Handler], logger: logging.Logger) -> None:
        self.clock = setup.clock or Clock()
        self._setup = setup
        self._handlers = handlers
        self._log = logger
        self.lookups = HeldLookups()
        self._callers = Callers(self._submit, self.wake, self._abandon, self._not_running_error, self.clock.now_ms)
        self.ask = self._callers.ask
        """A coroutine function that submits a call to the engine. Use it only on the driver's loop."""
        self.ask_soon = self._callers.mailbox.put
        """The thread-safe form of `ask`. It returns a future, and cancelling that future abandons the call."""
        self.thread_calls = self._callers.mailbox.incoming
        """The calls from `ask_soon` that the loop has not collected yet. Do not change this queue."""
        self._step_handle: asyncio.Handle | None = None
        self._has_delayed_reports = False
        self._is_idle = False  # the engine has no pending calls, and no effect is being applied
        self._tick_at_ms = 0  # the next call of `_on_heartbeat_tick`
        self._wall_timer: asyncio.TimerHandle | None = None
        self._wall_offset_ms = 0  # wall clock minus node clock, as last passed to the engine
        self._running = False
        self._capacities: list[tuple[str, int, int]] = []
        self._snapshot_at_ms = 0
        self._published_state: object = None  # the part of the last snapshot whose changes are published at once
        self._rng = random.Random()
        self._event_logger = EventLogger(logger)
        self._journal: Journal | None = None
        self._unwritten: list[Persist] = []
        self.before_leaving: Callable[[], None] = lambda: None
        """A hook that is called when this node is asked to leave."""

    # --- start and stop -----------------------------------------------------------------------------------------------

    async def open(self, stack: AsyncExitStack) -> None:
        """Open the journal and the sockets, and register the node so that other nodes on this host can find it.

        The cleanup callbacks are pushed onto `stack`. Call `start` next.

        Raises:
            BindFailed: The node cannot listen on its address.
            RuntimeDirInvalid: The runtime directory cannot be used.
        """
        setup, config = self._setup, self._setup.network_config
        self.loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._alarm = Alarm(self.clock, partial(self._step, check_deadline=True))
        stack.callback(self._event_logger.close)
        incarnation = Incarnation(new_id(config.cluster.id_prefix), self.clock.now_ms(), 0)
        if setup.open_journal is not None:
            stack.push_async_callback(self._close_journal)
            try:
                journal = await in_thread(
                    "zhero-journal", partial(self._open_journal, setup.open_journal, incarnation.boot)
                )
            except (DataDirInvalid, ConfigError) as error:
                if not setup.is_journal_optional:
                    raise
                self._log.warning("! running without a journal node=%s: %s", config.name, error)
            else:
                incarnation = Incarnation(journal.node, journal.boot, 0)
        self._payloads = PayloadRegistry() if self._journal is None else self._journal.payloads
        self._network = Network(config, incarnation, self, self._log, self._rng, self._payloads)
        member, seeds = await self._network.open(stack)
        self._engine = Engine(
            replace(member, zone=setup.zone, durable_disk=setup.durable_disk and self._journal is not None),
            setup.limits,
            self.clock.now_ms(),
            self._rng,
            profile=setup.profile,
            seeds=seeds,
            has_older_local_node=self._network.has_older_local_node,
            journal=self._journal is not None,
            calendar=cron.next_occurrence_ms,
            matches=matches,
            read_param=read_param,
            key_of=unique_key,
            earlier_keys_of=earlier_unique_keys,
            values=VALUES,
            schedules=SCHEDULES,
            decode_part=decode_part,
            pools=[*setup.pools],
        )
        history = setup.history or HistoryConfig()
        self._history = HistoryService(
            history._replace(folder=None) if self._journal is None else history,
            *(self._engine, self.clock, self.ask, self._apply_and_wake),
        )
        stack.push_async_callback(self._history.close)
        self._executor = Executor(
            setup.pools,
            self._handlers,
            self._on_reports,
            step_driver=self._step_for_worker,
            delay_start_report=partial(self._delay_reports, frees_slots=False),
            node=setup.node,
            rng=self._rng,
            logger=self._log,
            result_max_bytes=setup.limits.payload_max_bytes,
        )
        self.running_jobs = self._executor.active.keys()
        """A live view of the ids of the jobs that run on this node."""
        self._engine.set_duration_source(self._executor.runner.run_times)
        self._engine.set_stack_source(self._executor.stack)
        self._engine.set_unreported_source(self._executor.reports.unreported_jobs)
        write = None if self._journal is None else self._journal.preload
        submit = partial(self._submit, is_preloaded=True)
        self._preloader = Preloader(self._engine, self._network, write, submit, self._report, self._on_preloaded)
        stack.push_async_callback(self._preloader.close)
        stack.callback(self._log_dropped_frames)
        stack.callback(self._callers.fail_pending)
        stack.push_async_callback(self._executor.close)
        heartbeat_config = HeartbeatConfig(
            self._network.publisher, self._on_heartbeat_tick, setup.stuck_after_ms, self._network.gate, setup.on_failure
        )
        self._heartbeat_thread = HeartbeatThread(
            self.loop, self._log, self._executor.describe_current_job, config=heartbeat_config
        )
        stack.callback(self._heartbeat_thread.stop)
        self._heartbeat_thread.start()
        self._engine.set_loop_lag_source(self._heartbeat_thread.lags_ms)
        stack.callback(self._stop_stepping)
        stack.callback(self._network.leave)
        self._log.info(
            "· node %s at=%s cluster=%s workers=%d seeds=%d journal=%s",
            *(config.name, member.endpoint, self._network.cluster.name, sum(setup.pools.values()), len(seeds)),
            "none" if self._journal is None else self._journal.folder,
        )

    def start_as_recovery_node(self) -> None:
        """Start a temporary node that hands the jobs in a stopped node's journal over to other members.

        The temporary node notifies its peers that it will leave the cluster soon.
        """
        self._engine.become_recovery_node()
        self._start([])

    def start(self, specs: list[TaskSpec], *, awaits_local_journals: bool = False) -> None:
        """Start the node with these task definitions. Call this in the same loop iteration in which `open` returned.

        With `awaits_local_journals`, the caller must later call `handle_local_journals_open`.
        """
        if awaits_local_journals:
            self._engine.await_local_journals()
        self._history.start()
        self._executor.runner.record_attempt = self._history.recorder.record_attempt
        self._start(specs)

    def _start(self, specs: list[TaskSpec]) -> None:
        self._running = True
        self._callers.open()
        self._network.listen()
        if self._journal is not None:
            self._recover_from_journal(self._journal)
        self.define(specs)
        self._on_wall_timer()
        self._step(check_deadline=True)  # so that the engine knows the executor's capacity before the first call

    def _open_journal(self, open_journal: Callable[[int], Journal], now_ms: int) -> Journal:
        """Open the journal and return it. This method runs in a thread."""
        # Store the journal here, so that it is closed later even if `open` is cancelled before this thread returns.
        self._journal = journal = open_journal(now_ms)
        return journal

    async def _close_journal(self) -> None:
        if self._journal is not None:
            await in_thread("zhero-journal", self._journal.close)

    def _recover_from_journal(self, journal: Journal) -> None:
        def on_loop(callback: Callable[..., None]) -> Callable[..., None]:
            def schedule(*args: object) -> None:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self.loop.call_soon_threadsafe(callback, *args)

            return schedule

        for text in journal.damage:
            self._log.error("! journal is damaged path=%s: %s", journal.folder, text)
        callbacks = on_loop(self._on_written), on_loop(self._on_disk_fault), on_loop(self._on_disk_space_available)
        journal.start(*callbacks, is_optional=self._setup.is_journal_optional)
        contents, journal.contents = journal.contents, JournalContents()
        self._apply_effects(self._engine.restore(contents, self.clock.now_ms()))

    def _on_written(self, ticket: int) -> None:
        """Notify the engine that the journal has completed all writes up to the write with the number `ticket`."""
        # Do not schedule `_step` here. For most writes, the job is already running or no caller waits for the write.
        if self._running:
            now_ms, more = self.clock.now_ms(), self._step_handle is not None
            if not self._apply_effects(self._engine.handle_persisted(ticket, now_ms, more=more)):
                self._alarm.check_soon(now_ms)
            self._is_idle = not more

    def _on_preloaded(self, ticket: int) -> None:
        if self._running:
            self._apply_and_wake(self._engine.handle_preloaded(ticket, self.clock.now_ms()))

    def _report(self, reports: list[RunReport]) -> None:
        """Pass results to the engine that were held back while they were preloaded."""
        if self._running:
            self._apply_and_wake(self._engine.handle_finished(reports, self.clock.now_ms(), more=True))

    def _on_disk_fault(self, fault: DiskFault, reason: str) -> None:
        if self._running:
            self._apply_and_wake(self._engine.handle_persist_failed(fault, reason, self.clock.now_ms()))

    def _on_disk_space_available(self) -> None:
        if self._running:
            self._apply_and_wake(self._engine.handle_disk_space(self.clock.now_ms()))

    def define(self, specs: list[TaskSpec]) -> None:
        """Replace the node's tasks. Running jobs keep their old code."""
        self.update_listening()
        self._executor.restart_children()
        self._history.sample()
        self._apply_effects(self._engine.set_tasks(specs, self.clock.now_ms()))
        self.wake()

    def leave(self, drain_s: float) -> asyncio.Future[Answer]:
        """Start a graceful shutdown that takes at most `drain_s` seconds. A second call replaces the deadline.

        After the shutdown, the caller must still close the `AsyncExitStack` that it passed to `open`.

        Returns:
            A future that resolves to a `LeaveResult` once the node has left the cluster.
        """
        self.before_leaving()
        self._history.begin_leaving()
        self._executor.runner.processes.stop_within(drain_s)
        if self._journal is not None:
            self._executor.finish_within(drain_s)
        return self._callers.ask_nowait(Leave(max(0, round(drain_s * 1000))))

    def _stop_stepping(self) -> None:
        self._running = False
        self._callers.close()
        self._history.stop()
        self.lookups.pending.clear()
        self._alarm.close()
        for handle in (self._step_handle, self._wall_timer):
            if handle is not None:
                handle.cancel()

    def _log_dropped_frames(self) -> None:
        dropped = self._network.dropped()
        if dropped:
            counts = " ".join(f"{reason!r}={count}" for reason, count in dropped.items())
            self._log.info("· network messages dropped (no job was lost); counts by reason: %s", counts)

    def close_in_child(self) -> None:
        """Close the peer connections that a forked child has inherited."""
        self._network.gate.close_in_child()

    def _not_running_error(self) -> NotRunning:
        return NotRunning(f"node {self._setup.network_config.name} is not running")

    # --- calls ----------------------------------------------------------------------------------------------------

    @property
    def is_on_loop(self) -> bool:
        """Whether the node's event loop is running, and the calling code is in that loop's thread."""
        return threading.get_ident() == self._thread and self.loop.is_running()

    @property
    def is_in_job(self) -> bool:
        """Whether the calling code runs inside a job on this node. Such code must not wait for the node to stop."""
        return self._executor.waits.current_run() is not None

    @property
    def incarnation(self) -> Incarnation:
        """This node's current incarnation. Read it only on the loop."""
        return self._engine.me.incarnation

    @property
    def endpoint(self) -> str:
        """The endpoint at which peers reach this node."""
        return self._engine.me.endpoint

    @property
    def is_settled(self) -> bool:
        """Whether the node has joined the cluster and finished recovering the shards in its journal.

        A shard is recovered when this node has resumed it or handed it to another node. Read this property only on the
        node's event loop.
        """
        return self._engine.is_stable

    def members(self) -> list[MemberStatus]:
        """Return this node's view of the member list. Call this only on the loop.

        Raises:
            NotRunning: The node has stopped.
        """
        if not self._running:
            raise self._not_running_error()
        return self._engine.members(self.clock.now_ms())

    def foresee_refusal(self, call: Enqueue) -> Refused | None:
        """Return the refusal that an enqueue call is certain to get, or None. Safe to call from any thread.

        Raises:
            NotRunning: The node has stopped.
        """
        if not self._running:
            raise self._not_running_error()
        return self._engine.foresee_refusal(call)

    def _submit(self, ref: int, call: Call, *, is_preloaded: bool = False) -> None:
        """Pass a call from this process to the engine. `ref` is the number that identifies the engine's reply."""
        if not is_preloaded:
            # These cheap tests spare the most common calls the preloader's own check.
            may_be_large = type(call) is Enqueue and (
                call.steps or len(call.jobs) > 1 or (call.jobs and len(call.jobs[0][1]) > LARGE_BYTES)
            )
            if (may_be_large or self._preloader.calls or type(call) is Leave) and self._preloader.hold(ref, call):
                return
        elif not self._running:
            return
        engine, now_ms = self._engine, self.clock.now_ms()
        if self._has_delayed_reports and type(call) is not Enqueue:  # The caller may be asking for one of them.
            self.wake()
        if (self.lookups.is_recovering is not None or self.lookups.expects_jobs) and type(call) in LOOKUPS:
            self.lookups.on_call(ref, call, partial(self._submit, ref, call))
        was_idle, self._is_idle = self._is_idle, False
        effects = engine.call(ref, call, now_ms, more=type(call) is not Leave)
        # If the caller has to wait and the node was idle, do the follow-up work (such as starting jobs) now. If the
        # engine has already answered, postpone that work, so that the caller can submit more calls first.
        if was_idle and engine.has_more and not (effects and type(effects[-1]) is Reply):
            if not self._apply_effects(effects + engine.process_pending(now_ms)):
                self._alarm.check_soon(now_ms)
            return
        if effects:
            self._apply_effects(effects)
        if not (
            self._executor.inline_step.is_owed
            or (was_idle and type(call) is Enqueue and self._executor.inline_step.offer(self._executor.pools))
        ):
            self.wake()

    def _abandon(self, ref: int) -> None:
        self._preloader.abandon(ref)
        self.lookups.forget(ref)
        self._engine.abandon_call(ref)

    def waiting(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager that frees the current job's worker slot while it awaits another job."""
        return self._executor.waits.waiting()

    def waiting_sync(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that frees the current job's worker slot while its thread waits for another job."""
        return self._executor.waits.waiting_sync()

    # --- test support -------------------------------------------------------------------------------------------------

    def idle_until_ms(self) -> int | None:
        """Return the time on the node's clock at which the node next has work to do, or None if it has work now."""
        is_busy = (
            self._step_handle is not None
            or self._callers.has_batches
            or self._engine.has_more
            or self._engine.has_postponed
            or self._executor.is_busy
            or self._preloader.is_busy
        )
        return None if is_busy else self._engine.deadline_ms() or 1 << 62

    def run_threads_in(self, caller: CallerThread) -> None:
        """Run thread-mode jobs in the test's own thread. See `Executor.run_threads_in`."""
        self._executor.run_threads_in(caller)

    def skip(self, ms: int) -> None:
        """Move the clock forward by `ms` milliseconds and process what has become due."""
        self._history.sample()
        self.clock.skip(ms)
        self._history.sample()
        self._alarm.set(None, 0)  # the timer was set before the clock jumped
        self._step(check_deadline=True)

    # --- steps --------------------------------------------------------------------------------------------------------

    # Invariant: after each call into the engine, a step is scheduled, a worker is about to report, or the alarm will
    # fire soon. The engine's next deadline is computed afterwards (see `alarm.py`).
    def wake(self) -> None:
        """Schedule `_step`, which passes pending work to the engine, unless it is already scheduled."""
        if self._step_handle is None and self._running:
            self._step_handle = self.loop.call_soon(self._step)
            self._is_idle = False

    def _on_reports(self) -> None:
        if not self._delay_reports():
            self.wake()

    def _step_for_worker(self) -> None:
        if self._engine.has_more or self._engine.pacing.has_waiters or not self._delay_reports():
            self._step()

    def _delay_reports(self, *, frees_slots: bool = True) -> bool:
        """Under steady load, leave the executor's reports to the next journal write or the alarm, and return True."""
        engine, now_ms = self._engine, self.clock.now_ms()
        if not self._running or engine.has_more or not engine.may_delay_reports(now_ms, frees_slots=frees_slots):
            return False
        if (
            frees_slots and self._executor.pools.has_queued
        ):  # That job could block the event loop, and with it the reports.
            return False
        self._has_delayed_reports = True
        self._alarm.check_soon(now_ms)
        return True

    def _step(self, *, check_deadline: bool = False) -> None:
        """Pass pending calls and job reports to the engine, and perform the I/O that the engine requests.

        If `check_deadline` is true, also process the timeouts that are due, and set the timer for the next timeout.
        """
        if not self._running:  # a worker may run a step after the driver has stopped
            return
        self._is_idle = False
        self._callers.on_loop_iteration()  # first, so that submitting the batches schedules no further step
        self._step_handle = None
        self._heartbeat_thread.mark()
        engine, now_ms = self._engine, self.clock.now_ms()
        has_reports = bool(self._executor.reports.started or self._executor.reports.finished)
        effects = self._collect_reports(now_ms)
        self._is_idle = True
        starts_job = engine.has_more and self._apply_effects(effects + engine.process_pending(now_ms))
        if check_deadline:
            self._check_deadline()
        elif has_reports or not starts_job:  # the check was left to this step, and every later step may start a job too
            self._alarm.check_soon(now_ms)

    def _collect_reports(self, now_ms: int) -> list[Effect]:
        """Pass the executor's reports and capacities to the engine. `Engine.process_pending` must follow."""
        engine, executor = self._engine, self._executor
        self._has_delayed_reports = False
        effects: list[Effect] = []
        if executor.reports.started:
            self.update_listening()
            effects += engine.handle_started(executor.reports.take_started(), now_ms, more=True)
        if executor.reports.has_progress:
            effects += engine.handle_progress(executor.reports.take_progress(), now_ms, more=True)
        if executor.reports.finished:
            reports = self._preloader.filter_reports(executor.reports.take_finished())
            effects += engine.handle_finished(reports, now_ms, more=True)
        capacities = executor.pools.capacities(executor.reports.oldest_at)
        executor.reports.oldest_at = 0.0
        if capacities != self._capacities:
            self._capacities = capacities
            for pool, capacity, ahead in capacities:
                effects += engine.set_capacity(capacity, now_ms, ahead, executor.pools.waiting_count, pool, more=True)
        if executor.pools.congested:
            effects += engine.handle_returned(executor.pools.take_surplus(engine.can_return), now_ms, more=True)
        return effects

    def _check_deadline(self) -> None:
        """Process due timeouts, set the timer for the next deadline, and update the heartbeat's contents."""
        engine, now_ms = self._engine, self.clock.now_ms()
        if engine.has_more:
            self._apply_effects(engine.process_pending(now_ms))
        deadline_ms = engine.deadline_ms()
        if deadline_ms is not None and deadline_ms <= now_ms:
            if deadline_ms + LATE_MS <= now_ms:
                self._network.catch_up()
            self._sync_wall_clock(now_ms)
            self._apply_effects(engine.tick(now_ms))
            deadline_ms = engine.deadline_ms()
            if deadline_ms is not None and deadline_ms <= now_ms:
                deadline_ms = now_ms + YIELD_MS
        if now_ms - self._snapshot_at_ms >= SNAPSHOT_INTERVAL_MS:
            self._update_heartbeat()
        else:
            deadline_ms = earliest(deadline_ms, self._snapshot_at_ms + SNAPSHOT_DELAY_MS)
        if deadline_ms is not None and now_ms < self._tick_at_ms - SHARED_WAKE_UP_MS <= deadline_ms:
            deadline_ms = None
        self._alarm.set(deadline_ms, now_ms)

    def _on_heartbeat_tick(self, next_in_s: float) -> None:
        """Read the heartbeats and check the members. This is all that an idle node does in a heartbeat interval."""
        if not self._running:
            return
        self._network.catch_up(next_in_s)
        now_ms = self.clock.now_ms()
        self._tick_at_ms = now_ms + round(next_in_s * 1000)
        self._sync_wall_clock(now_ms)
        # The failure detector's next deadline is one interval after a tick, so it now coincides with the next call.
        self._apply_effects(self._engine.tick(now_ms))
        if self._step_handle is not None:
            self._step_handle.cancel()
        self._step(check_deadline=True)

    def _on_wall_timer(self) -> None:
        self._payloads.sweep()
        self._sync_wall_clock(self.clock.now_ms())
        self._wall_timer = self.loop.call_later(WALL_CHECK_INTERVAL_S, self._on_wall_timer)

    def _sync_wall_clock(self, now_ms: int) -> None:
        """Notify the engine if the system's wall clock has been changed, so that cron tasks follow the new time."""
        wall_offset_ms = self.clock.wall_offset_ms()
        if wall_offset_ms is not None and abs(wall_offset_ms - self._wall_offset_ms) >= WALL_STEP_MIN_MS:
            self._wall_offset_ms = wall_offset_ms
            self._apply_and_wake(self._engine.set_wall_clock_offset(wall_offset_ms, now_ms))

    def _update_heartbeat(self) -> None:
        """Pass a new snapshot of this node's state to the heartbeat thread."""
        self._snapshot_at_ms = now_ms = self.clock.now_ms()
        self._engine.set_drop_counts(self._network.dropped())
        snapshot = self._engine.make_heartbeat(now_ms)
        state = (
            snapshot.sender,
            [
                (heartbeat.join_number, heartbeat.tasks_hash)
                for heartbeat in snapshot.messages
                if isinstance(heartbeat, Heartbeat)
            ],
        )
        self._heartbeat_thread.set_snapshot(
            snapshot, self._engine.heartbeat_ms, is_urgent=state != self._published_state
        )
        self._published_state = state

    # --- network events -----------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, more: bool) -> None:
        """Pass a network frame from a member or a client to the engine. Task arguments from clients are validated
        first.

        Args:
            more: True if more frames follow immediately. The engine then processes all of these frames together.
        """
        if not self._running:
            return
        if frame.messages and any(isinstance(message, ClientRequest | AbandonRequest) for message in frame.messages):
            self._track_lookups(frame)
            frame = self._validate_requests(frame)
        now_ms = self.clock.now_ms()
        effects = self._engine.receive(frame, now_ms, more=more)
        self._is_idle = True
        starts_job = self._apply_effects(effects)
        if more:
            self.wake()
        elif not starts_job:
            self._alarm.check_soon(now_ms)

    def peer_lost(self, incarnation: Incarnation) -> None:
        """Handle the loss of an established connection to a peer."""
        if self._running:
            self._apply_and_wake(self._engine.handle_connection_lost(incarnation, self.clock.now_ms()))

    def probed(self, incarnation: Incarnation, result: ProbeResult) -> None:
        """Handle the result of a check of whether a peer still accepts connections at its endpoint."""
        if self._running:
            self._apply_and_wake(self._engine.handle_probe_result(incarnation, result, self.clock.now_ms()))

    def seeds(self, endpoints: list[str]) -> None:
        """Give the engine the current seed endpoints, which are the addresses at which it looks for other nodes."""
        if self._running:
            self._apply_and_wake(self._engine.set_seeds(endpoints, self.clock.now_ms()))

    def handle_local_journals_open(self) -> None:
        """Inform the engine that every journal on this host has been recovered or belongs to a member."""
        if self._running:
            self._apply_and_wake(self._engine.handle_local_journals_open(self.clock.now_ms()))

    def rejected(self, endpoint: str, reason: str) -> None:
        """Log that the node at `endpoint` has rejected this node."""
        self._event_logger.warn(
            f"! rejected by peer endpoint={endpoint} cluster={self._network.cluster.name}: {reason}"
        )

    def known(self) -> set[tuple[NodeId, int]]:
        """Return the node id and boot time of each member that is alive or suspected."""
        incarnations = [
            status.member.incarnation
            for status in self.members()
            if status.state in (MemberState.ALIVE, MemberState.SUSPECT)
        ]
        return {(incarnation.node, incarnation.boot) for incarnation in incarnations}

    def _apply_and_wake(self, effects: list[Effect]) -> None:
        self._apply_effects(effects)
        self.wake()

    def _track_lookups(self, frame: Frame) -> None:
        for message in frame.messages:
            if isinstance(message, AbandonRequest):
                self.lookups.forget((frame.sender, message.ref))
            elif isinstance(message, ClientRequest) and type(message.call) in LOOKUPS:
                repeat = partial(self.receive, replace(frame, messages=[message]), False)
                self.lookups.on_call((frame.sender, message.ref), message.call, repeat)

    def _without_held_answers(self, send: Send) -> Send:
        frame = send.frame
        remaining = [
            message
            for message in frame.messages
            if not (isinstance(message, ClientResponse) and self.lookups.holds((frame.to, message.ref), message.answer))
        ]
        return (
            send if len(remaining) == len(frame.messages) else replace(send, frame=replace(frame, messages=remaining))
        )

    def _validate_requests(self, frame: Frame) -> Frame:
        """Refuse the requests whose task arguments are invalid, and return a copy of the frame without them."""
        accepted: list[Message] = []
        for message in frame.messages:
            if not isinstance(message, ClientRequest) or not isinstance(message.call, CallWithParams):
                accepted.append(message)
                continue
            try:
                accepted.append(replace(message, call=self._setup.validate_client_call(message.call)))
            except ParamsInvalid as error:
                if isinstance(message.call, Enqueue) and self._engine.is_for_other_code(message.call):
                    accepted.append(message)  # in a deploy, the client can be newer than this node
                    continue
                response = ClientResponse(message.ref, Refused(Refusal.PARAMS_INVALID, str(error)))
                self._network.execute(Send(frame.sender, Frame(self.incarnation, frame.sender, [response])))
        return replace(frame, messages=accepted)

    def _apply_effects(self, effects: list[Effect]) -> bool:
        """Perform the effects (I/O operations) that the engine has requested, in order.

        Return True if one of the effects starts a job now.
        """
        # A job that starts always triggers `_step` later, so the caller does not have to set the alarm in that case.
        starts_job = False
        was_idle, self._is_idle = self._is_idle, False  # or the effects of a nested call would overtake these
        for effect in effects:
            match effect:
                case Send():
                    self._network.execute(self._without_held_answers(effect) if self.lookups.pending else effect)
                case Reply():
                    if self.lookups.pending and self.lookups.holds(effect.ref, effect.answer):
                        continue
                    self._callers.on_reply(effect)
                    if type(effect.answer) is LeaveResult:
                        self._executor.pools.clear()  # now, because the caller of `leave` resumes only later
                case Start():
                    if self._has_delayed_reports:  # Send them first, because a job may block the event loop.
                        self.wake()
                    starts_job |= self._executor.submit(effect.runs)
                case Persist():
                    self._unwritten.append(effect)
                case Preload():
                    self._preloader.execute(effect)
                case Emit():
                    self._emit(effect.event)
                case Stop():
                    stop = self._executor.interrupt if effect.requeue else self._executor.cancel
                    if not stop(effect.job):
                        self._apply_effects(self._engine.handle_cannot_stop(effect.job, self.clock.now_ms()))
                case _:
                    self._network.execute(effect)
        if self._unwritten:  # last, so that the backups store the entries while this node does
            starts_job |= self._write_journal()
        self._is_idle = was_idle and self._step_handle is None
        return starts_job

    def _write_journal(self) -> bool:
        """Perform the pending `Persist` effects. Return True if a completed write starts a job now."""
        assert self._journal is not None
        writes, self._unwritten, written = self._unwritten, [], 0
        for persist in writes:
            if self._journal.write(persist):
                written = persist.ticket
        if not written:
            return False
        engine, now_ms, more = self._engine, self.clock.now_ms(), self._engine.has_more
        effects = self._collect_reports(now_ms) if self._has_delayed_reports else []
        return self._apply_effects(effects + engine.handle_persisted(written, now_ms, more=more))

    def _emit(self, event: EngineEvent) -> None:
        self._event_logger.log(event)
        self._setup.on_event(event)

    def update_listening(self) -> None:
        """Turn the engine's routine job events on or off, depending on whether the log or a listener would use them."""
        self._engine.listening = self._log.isEnabledFor(logging.INFO) or self._setup.has_job_listeners()
