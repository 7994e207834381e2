"""Run a node's engine in a real process, with an event loop, a clock, sockets, a journal and an executor.

The driver opens, connects and closes these parts, and is their interface to the node and to the network.
`stepper.py` passes inputs to the engine and performs its effects, and `timers.py` passes the time.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from zhero._core.draining.reasons_to_stay import Stay
from zhero._core.engine.engine import Engine
from zhero._core.engine.recovery import rebuild_shards
from zhero._core.shard.shard import Shard
from zhero._model.codec.for_engine import CODEC
from zhero._model.codec.packed_calls import unpacked_request
from zhero._model.rules.erasures import Erasures
from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Send
from zhero._model.schema.ids import NodeId
from zhero._model.schema.journal import JournalContents
from zhero._model.schema.members import Incarnation, MemberState, ProbeResult
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.requests import (
    Answer,
    ClientRequest,
    ClientResponse,
    Enqueue,
    Leave,
    MemberStatus,
    Refusal,
    Refused,
)
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import Header, Run, TaskSpec
from zhero._model.schema.waits import Blocker
from zhero._system.concurrency.blocking import in_thread
from zhero._system.concurrency.loops import call_on_loop
from zhero._system.errors import ParamsInvalid
from zhero._system.os.identity import machine_id

from ..clock import Clock
from ..discovery.identity import new_id
from ..executor.caller_thread import CallerThread
from ..executor.django_connections import TestConnections
from ..executor.handlers import Handler
from ..network.heartbeat_thread import HeartbeatThread
from ..network.network import Network
from .driver_setup import CallWithParams, DriverSetup
from .health import check_health
from .mailbox import ThreadCall
from .stepper import Stepper

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal

_JOB_POLL_S = 0.1


class Driver:
    """The runtime of one node. Call `open` and then `start` before you use it.

    Attributes:
        ask: A coroutine function that submits a call to the engine. Use it only on the driver's loop.
        ask_soon: The thread-safe form of `ask`. It returns a future, and cancelling that future abandons the call.
        acceptance: Accepts jobs in the caller's thread. It is None without a journal.
        running_jobs: A live view of the ids of the jobs that run on this node.
        before_leaving: The functions to call when this node is asked to leave.
    """

    def __init__(self, setup: DriverSetup, handlers: Mapping[str, Handler], logger: logging.Logger) -> None:
        self.clock = setup.clock or Clock()
        self.before_leaving: list[Callable[[], None]] = []
        self._setup = setup
        self._handlers = handlers
        self._log = logger
        self._journal: Journal | None = None
        self._stored_shards: list[Shard] = []  # until the engine has them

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
        journal, rng = await self._open_journal(stack), random.Random()
        if journal is None:
            incarnation, payloads = Incarnation(new_id(config.cluster.id_prefix), self.clock.now_ms(), 0), None
        else:
            incarnation, payloads = Incarnation(journal.node, journal.boot, 0), journal.payloads
        self._network = Network(config, incarnation, self, self._log, rng, payloads)
        member, seeds = await self._network.open(stack)
        self._engine = Engine(
            replace(member, zone=setup.zone, durable_disk=setup.durable_disk and journal is not None),
            setup.limits,
            self.clock.now_ms(),
            rng,
            profile=setup.profile,
            seeds=seeds,
            has_older_local_node=self._network.has_older_local_node,
            journal=journal is not None,
            codec=CODEC,
            pools=[*setup.pools],
        )
        self._engine.disk.set_machine_id(machine_id())
        self._engine.process.set_cluster_name(self._network.cluster.name)
        self._connect_parts(stack)
        self._log.info(
            "· node %s at=%s cluster=%s workers=%d seeds=%d journal=%s",
            config.name,
            member.endpoint,
            self._network.cluster.name,
            sum(setup.pools.values()),
            len(seeds),
            "none" if journal is None else journal.folder,
        )

    async def _open_journal(self, stack: AsyncExitStack) -> Journal | None:
        def open_in_thread(open_journal: Callable[[int], Journal]) -> None:
            # Store the journal here, so that it is closed later even if `open` is cancelled before the thread returns.
            self._journal = open_journal(self.clock.now_ms())
            self._stored_shards = rebuild_shards(self._journal.contents, setup.limits, CODEC.external_ids)

        setup = self._setup
        if setup.open_journal is not None:
            stack.push_async_callback(self._close_journal)
            await in_thread("zhero-journal", partial(open_in_thread, setup.open_journal))
        return self._journal

    async def _close_journal(self) -> None:
        if self._journal is not None:
            await in_thread("zhero-journal", self._journal.close)

    def _connect_parts(self, stack: AsyncExitStack) -> None:
        engine, network, setup = self._engine, self._network, self._setup
        self._stepper = stepper = Stepper(engine, network, self._journal, self.clock, setup, self._handlers, self._log)
        self._executor = executor = stepper.executor
        self.ask, self.ask_soon = stepper.callers.ask, stepper.callers.mailbox.put
        self.acceptance = stepper.acceptance
        self.running_jobs = executor.active.keys()
        self._history = setup.open_history(engine, self.clock, self.ask, stepper.feed, self._journal is not None)
        stepper.scrubber.erase_history = self._history.erase
        engine.process.probes.durations = executor.runner.run_times
        engine.process.probes.stack_of = executor.stack
        engine.process.probes.check_health = partial(check_health, executor, has_journal=self._journal is not None)
        engine.executor.set_unreported_source(executor.unreported_jobs)
        engine.process.probes.loop_lags_ms = stepper.timers.heartbeat_thread.lags_ms
        # The parts close in the reverse of this order.
        stack.callback(stepper.events.limited_log.close)
        stack.push_async_callback(self._history.close)
        stack.push_async_callback(stepper.scrubber.close)
        stack.push_async_callback(stepper.preloader.close)
        stack.callback(network.log_dropped)
        stack.callback(stepper.callers.fail_pending)
        stack.push_async_callback(executor.close)
        stack.callback(stepper.stop)
        stack.callback(network.leave)
        stepper.timers.heartbeat_thread.start()

    def set_directory_id(self, directory_id: int) -> None:
        """See `DiskPort.set_directory_id`. Call this between `open` and `start`."""
        self._engine.disk.set_directory_id(directory_id if self._journal is not None else 0)

    def start_as_recovery_node(self) -> None:
        """Start a temporary node that hands the jobs in a stopped node's journal over to other members.

        The temporary node notifies its peers that it will leave the cluster soon.
        """
        self._engine.disk.become_recovery_node()
        self._start([])

    def await_local_journals(self, *, are_shared: bool) -> None:
        """See `DiskPort.await_local_journals`. Call this between `open` and `start`."""
        self._engine.disk.await_local_journals(are_shared=are_shared)

    def start(self, specs: list[TaskSpec]) -> None:
        """Start the node with these task definitions. Call this in the same loop iteration in which `open` returned."""
        self._history.start(self._executor.runner)
        self._start(specs)

    def _start(self, specs: list[TaskSpec]) -> None:
        self._stepper.start()
        if self._journal is not None:
            self._recover_from_journal(self._journal)
        self.define(specs)
        self._stepper.timers.start_periodic_checks()
        self._stepper.step(check_deadline=True)  # The engine must know the executor's capacity before the first call.

    def _recover_from_journal(self, journal: Journal) -> None:
        engine, feed, watch = self._engine, self._stepper.feed, self._stepper.journal_watch
        assert watch is not None

        def on_rewritten() -> None:
            watch.on_rewritten()
            self._stepper.witness.on_rewritten()

        for text in journal.damage:
            self._log.error("! journal is damaged path=%s: %s", journal.folder, text)
        journal.start(
            lambda ticket: call_on_loop(self.loop, self._stepper.on_written, ticket),
            lambda fault, reason: call_on_loop(
                self.loop, lambda: feed(engine.disk.handle_persist_failed, fault, reason)
            ),
            lambda: call_on_loop(self.loop, lambda: feed(engine.disk.handle_disk_space)),
            lambda usage: call_on_loop(self.loop, lambda: feed(engine.disk.handle_disk_usage, usage)),
            location=self._setup.journal_location,
            on_synced=lambda ticket: call_on_loop(self.loop, self._stepper.on_synced, ticket),
            on_rewritten=lambda: call_on_loop(self.loop, on_rewritten),
            on_disk_working=lambda: call_on_loop(self.loop, lambda: feed(engine.disk.rewrite_journal)),
        )
        contents, journal.contents = journal.contents, JournalContents()
        shards, self._stored_shards = self._stored_shards, []
        feed(lambda now_ms: engine.disk.restore(contents, now_ms, shards))

    def handle_local_journals_open(self, *, has_all_peers: bool) -> None:
        """See `DiskPort.handle_local_journals_open`."""
        self._stepper.feed(partial(self._engine.disk.handle_local_journals_open, has_all_peers=has_all_peers))

    def set_unrecovered_nodes(self, names: list[str]) -> None:
        """Set the dead members whose journals may have jobs that the cluster lacks."""
        self._engine.disk.set_unrecovered_nodes(names)

    def set_blocker(self, blocker: Blocker, is_present: bool) -> None:
        """See `DiskPort.set_blocker`."""
        self._engine.disk.set_blocker(blocker, is_present)
        if self._engine.has_more:
            self._stepper.wake()

    def define(self, specs: list[TaskSpec]) -> None:
        """Replace the node's tasks. Running jobs keep their old code."""
        self.update_listening()
        self._executor.restart_children()
        self._executor.runner.unset_carried_variables()
        self._history.sample()
        self._stepper.feed(self._engine.process.set_tasks, specs)

    async def start_fork_server(self) -> None:
        """See `ProcessPool.start_server`."""
        await self._executor.runner.processes.start_server()

    def update_listening(self) -> None:
        """Turn the engine's routine job events on or off, depending on whether the log or a listener would use them."""
        self._stepper.events.update_listening()

    def leave(self, drain_s: float, *, will_restart: bool = False, awaits_runs: bool = False) -> asyncio.Future[Answer]:
        """Start a graceful shutdown that takes at most `drain_s` seconds. A second call replaces the deadline.

        With `awaits_runs`, the shutdown lasts longer while a job is running that could not start again.
        After the shutdown, the caller must still close the `AsyncExitStack` that it passed to `open`.

        Returns:
            A future that resolves to a `LeaveResult` once the node has left the cluster.
        """
        self._executor.threads.stop_taking_jobs()
        self._executor.batches.stop_waiting(drain_s)
        for function in self.before_leaving:
            function()
        self._stepper.check_journal()
        self._history.begin_leaving()
        self._executor.runner.processes.stop_within(
            drain_s, self._engine.executor.cannot_restart if awaits_runs else None
        )
        self._executor.memory_waits.stop_within(drain_s)
        if self._journal is not None:
            self._executor.finish_within(drain_s)
        return self._stepper.callers.ask_nowait(Leave(max(0, round(drain_s * 1000)), will_restart, awaits_runs))

    @property
    def stays_for_threads(self) -> bool:
        """Whether the shutdown deadline has passed, and the node stays only because jobs are running in threads."""
        return self._engine.status.reason_to_stay is Stay.THREADS

    def abandon_threads(self) -> None:
        self._executor.threads.abandon_all()

    def hold_jobs(self, is_held: Callable[[], bool]) -> None:
        """Start no job while `is_held` returns True. Call this before `start`."""
        # Threads need no rule, because they take only the jobs of tasks that the loop has started before.
        runner, must_wait_anyway = self._executor.runner, self._executor.runner.must_wait
        runner.must_wait = lambda header: is_held() or must_wait_anyway(header)

    def withhold_uninterruptible_jobs(self, duration_s: float) -> None:
        """Until `leave`, start only the jobs that a stopping node would start. Any thread may call this method."""
        until, may_start = time.monotonic() + duration_s, self._engine.executor.may_start
        must_wait_anyway = self._executor.runner.must_wait

        def must_wait(header: Header) -> bool:
            # The two results are equal once the shutdown has begun.
            is_withheld = time.monotonic() < until and may_start(header) != may_start(header, stops_soon=True)
            return is_withheld or must_wait_anyway(header)

        self._executor.runner.must_wait = must_wait
        self._executor.threads.clearance.suspend(duration_s)

    @property
    def heartbeats(self) -> HeartbeatThread:
        """The thread that observes this node's event loop."""
        return self._stepper.timers.heartbeat_thread

    def timeout_on_loop_ms(self) -> int | None:
        """Return the time limit of the job that occupies the event loop, if any. Any thread may call this method."""
        return self._executor.current_timeout_ms()

    def running_at_most_once_task(self) -> str | None:
        """Return the task of an at-most-once job that is running here, or None. Any thread may call this method."""
        headers = [active.run.header for active in [*self._executor.active.values()]]
        return next((header.task for header in headers if header.once), None)

    def after_at_most_once_jobs(self, callback: Callable[[], object]) -> None:
        """Call `callback` on the node's loop once no at-most-once job runs here. Any thread may call this method."""

        def check() -> None:
            if self.running_at_most_once_task() is None:
                callback()
            else:
                self.loop.call_later(_JOB_POLL_S, check)

        call_on_loop(self.loop, check)

    def close_in_child(self) -> None:
        """Close the peer connections that a forked child has inherited."""
        self._network.authenticator.close_in_child()

    # --- calls ----------------------------------------------------------------------------------------------------

    @property
    def absent_peers(self) -> set[NodeId]:
        """See `EngineStatus.absent_peers`. Read it only on the node's event loop."""
        return {*self._engine.status.absent_peers}

    @property
    def erasures(self) -> Erasures:
        """The erasures that this node knows. Any thread may read them."""
        return self._engine.status.erasures

    @property
    def may_lack_erasures(self) -> bool:
        """See `DiskPort.may_lack_erasures`. Read it only on the node's event loop."""
        return self._engine.disk.may_lack_erasures

    @property
    def thread_calls(self) -> deque[ThreadCall]:
        """The calls from `ask_soon` that the loop has not collected yet. Do not change this queue."""
        return self._stepper.callers.mailbox.incoming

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
        return self._engine.status.me.incarnation

    @property
    def endpoint(self) -> str:
        """The endpoint at which peers reach this node."""
        return self._engine.status.me.endpoint

    @property
    def needs_local_journals(self) -> bool:
        """Whether jobs or calls wait for the other journals on this host. Read it only on the node's event loop."""
        return self._engine.status.needs_local_journals

    @property
    def is_settled(self) -> bool:
        """Whether the node has joined the cluster and finished recovering the shards in its journal.

        A shard is recovered when this node has resumed it or handed it to another node. Read this property only on the
        node's event loop.
        """
        return self._engine.status.is_stable

    @property
    def has_quorum(self) -> bool:
        """See `EngineStatus.has_quorum`. Read this property only on the node's event loop."""
        return self._engine.status.has_quorum

    def require_running(self) -> None:
        """Raise `NotRunning` if the node has stopped. Safe to call from any thread."""
        if not self._stepper.is_running:
            raise self._setup.not_running_error()

    def members(self) -> list[MemberStatus]:
        """Return this node's view of the member list. Call this only on the loop.

        Raises:
            NotRunning: The node has stopped.
        """
        self.require_running()
        return self._engine.status.members(self.clock.now_ms())

    def alive_members(self) -> list[MemberStatus]:
        return [status for status in self.members() if status.state in (MemberState.ALIVE, MemberState.SUSPECT)]

    def lacks(self, feature: Feature) -> bool:
        """Return whether a member runs a release without this feature. Safe to call from any thread."""
        return self._engine.status.lacks(feature)

    def foresee_refusal(self, call: Enqueue) -> Refused | None:
        """Return the refusal that an enqueue call is certain to get, or None. Safe to call from any thread.

        Raises:
            NotRunning: The node has stopped.
        """
        self.require_running()
        return self._engine.status.foresee_refusal(call)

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
            self._stepper.is_step_scheduled
            or self._stepper.callers.has_batches
            or self.thread_calls
            or self._engine.intake.waiting
            or self._engine.has_more
            or self._engine.status.pacing.has_postponed
            or self._executor.is_busy
            or self._stepper.preloader.is_busy
            or self._stepper.scrubber.is_busy
        )
        call_at_ms = self._executor.batches.deadline_ms()
        if is_busy or (call_at_ms is not None and call_at_ms <= self.clock.now_ms()):
            return None
        return earliest(self._engine.deadline_ms(), self._executor.memory_waits.deadline_ms(), call_at_ms) or 1 << 62

    def runs_outside_memory_waits(self) -> list[Run]:
        """Return the runs in progress on this node, except those that wait in memory."""
        return [active.run for active in self._executor.active.values() if active not in self._executor.memory_waits]

    def check_memory_waits(self) -> bool:
        """See `MemoryWaits.check_all`."""
        return self._executor.memory_waits.check_all()

    def use_test_connections(self, connections: TestConnections) -> None:
        self._executor.runner.test_connections = connections

    def run_threads_in(self, caller: CallerThread) -> None:
        """Run thread-mode jobs in the test's own thread. See `Executor.run_threads_in`."""
        self._executor.run_threads_in(caller)

    def skip(self, ms: int) -> None:
        """Move the clock forward by `ms` milliseconds and process what has become due."""
        self._history.sample()
        self.clock.skip(ms)
        self._history.sample()
        self._stepper.timers.alarm.set(None, 0)  # the timer was set before the clock jumped
        self.check_memory_waits()
        self._executor.batches.check()
        self._stepper.step(check_deadline=True)

    # --- network events -----------------------------------------------------------------------------------------------

    def receive(self, frame: Frame, more: bool) -> None:
        """Pass a frame from a member or a client to the engine. Task arguments from clients are validated first."""
        if not self._stepper.is_running:
            return
        if frame.messages and any(isinstance(message, ClientRequest) for message in frame.messages):
            self._stepper.receive_requests(self._validate_requests(frame), more)
        else:
            self._stepper.receive(frame, more)

    def _validate_requests(self, frame: Frame) -> Frame:
        """Refuse the requests whose task arguments are invalid, and return a copy of the frame without them."""
        accepted: list[Message] = []
        for received in frame.messages:
            message = unpacked_request(received) if type(received) is ClientRequest and received.packed else received
            if not isinstance(message, ClientRequest) or not isinstance(message.call, CallWithParams):
                accepted.append(message)
                continue
            try:
                accepted.append(replace(message, call=self._setup.validate_client_call(message.call)))
            except ParamsInvalid as error:
                if isinstance(message.call, Enqueue) and self._engine.status.is_for_other_code(message.call):
                    accepted.append(message)  # in a deploy, the client can be newer than this node
                    continue
                response = ClientResponse(message.ref, Refused(Refusal.PARAMS_INVALID, str(error)))
                self._network.execute(Send(frame.sender, Frame(self.incarnation, frame.sender, [response])))
        return replace(frame, messages=accepted)

    def peer_lost(self, incarnation: Incarnation) -> None:
        """Handle the loss of an established connection to a peer."""
        self._stepper.feed(self._engine.network.handle_connection_lost, incarnation)

    def probed(self, incarnation: Incarnation, result: ProbeResult) -> None:
        """Handle the result of a check of whether a peer still accepts connections at its endpoint."""
        self._stepper.feed(self._engine.network.handle_probe_result, incarnation, result)

    def seeds(self, endpoints: list[str]) -> None:
        """Give the engine the current seed endpoints, which are the addresses at which it looks for other nodes."""
        self._stepper.feed(self._engine.network.set_seeds, endpoints)

    def rejected(self, endpoint: str, reason: str) -> None:
        """Log that the node at `endpoint` has rejected this node."""
        self._stepper.events.limited_log.warn(
            f"! rejected by peer endpoint={endpoint} cluster={self._network.cluster.name}: {reason}"
        )

    def known(self) -> set[tuple[NodeId, int]]:
        """Return the node id and boot time of each member that is alive or suspected."""
        return {(status.member.incarnation.node, status.member.incarnation.boot) for status in self.alive_members()}
