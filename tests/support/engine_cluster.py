"""A cluster of engines in one process, for deterministic tests that involve a few messages.

Time advances in whole milliseconds, and a frame takes one millisecond to arrive. The network is reliable, and the test
injects each fault explicitly: it kills or stops a node, or cuts a link. (The simulator, by contrast, draws faults at
random.)

A peer has an executor only if the test sets its run duration (`Peer.run_duration_ms`). `Cluster.started_runs` records
every run.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TypeVar

from tests.sim.environment.disk import SimDisk
from zhero import __version__
from zhero._core.engine.engine import Engine
from zhero._model.codec.for_engine import CODEC
from zhero._model.rules.codec import NO_CODEC, NextCronTime
from zhero._model.schema.effects import (
    Connect,
    Disconnect,
    Effect,
    Emit,
    Persist,
    Probe,
    Reply,
    Scrub,
    Send,
    SendToEndpoint,
    Start,
    Stop,
)
from zhero._model.schema.events import EngineEvent, PeerMisbehaved
from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import PROFILES, Limits
from zhero._model.schema.members import Incarnation, MemberInfo, ProbeResult
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    AwaitResult,
    Call,
    Enqueue,
    JobResult,
)
from zhero._model.schema.values import (
    SUCCEEDED,
    Disposition,
    Outcome,
    Run,
    RunReport,
    Status,
    TaskSpec,
    interrupted_report,
)
from zhero._runtime.intake_queue import IntakeQueue

F = TypeVar("F")
WRITE_DURATION_MS = 2
"""The default duration of a journal write."""


@dataclass(frozen=True)
class StartedRun:
    """A run that a peer's executor has started."""

    peer: str
    run: Run
    at_ms: int


class Peer:
    """One engine with a fake runtime that performs and records its effects."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        seeds: list[str],
        boot: int,
        *,
        node: NodeId | None = None,
        limits: Limits | None = None,
        clock_offset_ms: int = 0,
        disk: SimDisk | None = None,
        has_older_local_node: bool = False,
        host: str | None = None,
        zone: str = "",
        durable_disk: bool = False,
        pools: Sequence[str] = (ANY_QUEUE,),
        version: str = __version__,
        pid: int | None = None,
    ) -> None:
        number = len(cluster.peers) + 1
        self.name = name
        self.endpoint = endpoint = f"tcp://{name}:1" if host is None else f"tcp://{host}:{name}"
        incarnation = Incarnation(node or NodeId(number.to_bytes(16)), boot, 0)
        member = MemberInfo(
            incarnation, name, endpoint, pid or number, version, f"tcp://{name}:2", zone=zone, durable_disk=durable_disk
        )
        limits = limits or Limits()
        self.cluster = cluster
        self.clock_offset_ms = clock_offset_ms  # The error of this peer's clock.
        self.disk = disk
        self.can_write = True  # If false, writes never complete.
        self.write_duration_ms = WRITE_DURATION_MS  # The duration of a write.
        self._disk_busy_until_ms = 0  # Writes complete one after another.
        self.engine = Engine(
            member,
            limits,
            self.clock_ms,
            Random(number),
            profile=PROFILES["lan"],
            seeds=seeds,
            has_older_local_node=has_older_local_node,
            journal=disk is not None,
            codec=replace(CODEC, calendar=cluster.calendar),
            pools=pools,
        )
        self.engine.intake.is_enabled = self.engine.witness.is_enabled = True
        self.intake_queue = IntakeQueue(self.engine.intake)
        self.reads_intake = True  # If false, the jobs that are accepted locally stay in the intake.
        self.events: list[EngineEvent] = []
        self.replies: dict[int, Answer] = {}
        self.runs: list[Run] = []
        self.links: dict[Incarnation, MemberInfo] = {}
        self.running = True
        self.stopped = False
        self.blocked_since_ms: int | None = None  # Set this to block the peer's event loop from that time on.
        self.heartbeat_count = 0
        self.next_heartbeat_ms = cluster.now_ms + 1
        self.inbox: deque[tuple[int, Frame]] = deque()
        self.run_duration_ms: int | None = None  # The duration of a run; None means that the peer has no executor.
        self.executing: dict[JobId, Run] = {}
        self.interrupted: list[JobId] = []
        self.last_ref = 0
        self._deadline_ms: int | None = None
        self.is_deadline_stale = True

    def deadline_ms(self) -> int | None:
        """Return the engine's deadline. It is cached, because computing it would take a quarter of a test's time."""
        if self.is_deadline_stale:
            self._deadline_ms, self.is_deadline_stale = self.engine.deadline_ms(), False
        return self._deadline_ms

    def do(self, action: Callable[[int], list[Effect]]) -> None:
        """Pass one input to the engine, perform its effects and check the invariants."""
        for effect in action(self.clock_ms):
            self._perform(effect)
        self.is_deadline_stale = True
        self.engine.check()

    def do_batch(self, actions: Sequence[Callable[[int], list[Effect]]]) -> None:
        """Pass a batch of inputs made with `more=True`, as the driver does in one loop iteration."""
        for action in actions:
            for effect in action(self.clock_ms):
                self._perform(effect)
        if self.engine.has_more:
            self.do(self.engine.process_pending)
        self.is_deadline_stale = True
        self.engine.check()

    def ask(self, call: Call) -> int:
        """Make a call and return its ref, without waiting for the answer."""
        self.last_ref += 1
        ref = self.last_ref
        if isinstance(call, Enqueue) and self._accept_locally(call):
            self.replies[ref] = Accepted([job for job, _ in call.jobs])
        else:
            self.do(partial(self.engine.call, ref, call))
        return ref

    def _accept_locally(self, call: Enqueue) -> bool:
        intake = self.engine.intake
        if self.reads_intake and intake.is_shared and intake.needs_review(call, self.clock_ms):
            self.do(self.engine.disk.handle_intake)
        admitted = intake.admit(call, self.clock_ms)
        # A test of the witness passes the records on itself.
        if (
            self.disk is None
            or admitted is None
            or admitted.grant.witness is not None
            or not self.intake_queue.add(admitted)
        ):
            return False
        self.disk.append_to_intake(admitted.grant.shard_id, admitted.puts, admitted.serial)
        if self.reads_intake:
            self.do(self.engine.disk.handle_intake)
        return True

    def put(self, task: str, count: int = 1, delay_ms: int = 0, *, params: bytes = NO_PARAMS) -> list[JobId]:
        """Enqueue `count` jobs and return their ids. `answer` later shows whether they were accepted."""
        jobs = [self.cluster.new_id() for _ in range(count)]
        self.ask(Enqueue(task, [(job, params) for job in jobs], delay_ms=delay_ms))
        return jobs

    @property
    def answer(self) -> Answer | None:
        """The answer to the last call, or None if it has not arrived."""
        return self.replies.get(self.last_ref)

    def ask_and_wait(self, call: Call, within_ms: int = 10_000) -> Answer:
        """Make a call and advance time until its answer arrives."""
        ref = self.ask(call)
        self.cluster.until(lambda: ref in self.replies, within_ms)
        return self.replies[ref]

    def outcomes(self, jobs: Iterable[JobId], within_ms: int = 10_000) -> Counter[str]:
        """Wait for the jobs to finish, and count their outcomes by status."""
        answers = [self.ask_and_wait(AwaitResult(job), within_ms) for job in jobs]
        return Counter(item.outcome.status_name if isinstance(item, JobResult) else repr(item) for item in answers)

    def report_connection_lost(self, incarnation: Incarnation) -> None:
        """Report to the engine that its connection to a member was lost."""
        self.do(partial(self.engine.network.handle_connection_lost, incarnation))

    def define(self, *specs: TaskSpec) -> None:
        self.do(partial(self.engine.process.set_tasks, specs))

    def events_of(self, kind: type[F]) -> list[F]:
        """Return the emitted events of one type."""
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def incarnation(self) -> Incarnation:
        return self.engine.status.me.incarnation

    @property
    def clock_ms(self) -> int:
        return self.cluster.now_ms + self.clock_offset_ms

    @property
    def is_responsive(self) -> bool:
        """Whether the peer's event loop is running."""
        return not self.stopped and self.blocked_since_ms is None

    @property
    def is_owner(self) -> bool:
        """Whether the peer considers itself the owner."""
        return self.engine.status.owner == self.incarnation

    @property
    def member_names(self) -> list[str]:
        """The names of the members that the peer sees, oldest first."""
        return [status.member.name for status in self.engine.status.members(self.clock_ms)]

    def _perform(self, effect: Effect) -> None:
        cluster = self.cluster
        match effect:
            case Send(to, frame):
                member = self.links.get(to)
                if member is not None:
                    cluster.deliver(self, member.endpoint, frame)
            case SendToEndpoint(endpoint, frame):
                cluster.deliver(self, endpoint, frame)
            case Connect(member):
                self.links[member.incarnation] = member
            case Disconnect(incarnation):
                self.links.pop(incarnation, None)
            case Probe(member):
                probe_result = cluster.probe(self, member.endpoint)
                cluster.later(
                    1,
                    lambda: self.do(partial(self.engine.network.handle_probe_result, member.incarnation, probe_result)),
                    self,
                )
            case Reply(ref, answer):
                self.replies[ref] = answer
            case Start(runs):
                self.runs += runs
                for run in runs if self.run_duration_ms is not None else ():
                    self._start_run(run)
            case Stop(job, requeue=True):
                if job in self.executing:
                    cluster.later(1, partial(self._interrupt, self.executing[job]), self)
            case Stop(job):
                if job in self.executing:
                    cluster.later(1, partial(self._finish_run, self.executing[job], Disposition.CANCELLED), self)
            case Emit(event):
                self.events.append(event)
                if isinstance(event, PeerMisbehaved):
                    cluster.check_misbehavior(event)
            case Persist():
                self._disk_busy_until_ms = max(cluster.now_ms + self.write_duration_ms, self._disk_busy_until_ms)
                cluster.later(self._disk_busy_until_ms - cluster.now_ms, partial(self._persist, effect), self)
            case Scrub():
                cluster.later(self.write_duration_ms, self._scrub, self)
            case _:
                pass

    def _scrub(self) -> None:
        if self.disk is not None and self.can_write:
            self.disk.remove_from_intake(self.engine.intake.stored_serial)
            self.disk.remove_from_intake(self.engine.witness.stored_serial, is_witnessed=True)
        self.do(partial(self.engine.disk.handle_scrubbed, self.can_write))

    def _persist(self, persist: Persist) -> None:
        assert self.disk is not None
        if self.can_write:
            self.disk.write([persist])
            self.do(partial(self.engine.disk.handle_persisted, persist.ticket))

    # --- executor -----------------------------------------------------------------------------------------------------

    def _start_run(self, run: Run) -> None:
        assert self.run_duration_ms is not None
        self.executing[run.job] = run
        self.cluster.started_runs.append(StartedRun(self.name, run, self.cluster.now_ms))
        self.cluster.later(1, partial(self.do, partial(self.engine.executor.handle_started, [run.job])), self)
        self.cluster.later(1 + self.run_duration_ms, partial(self._finish_run, run, Disposition.DONE), self)

    def _interrupt(self, run: Run) -> None:
        if self.executing.get(run.job) is run:
            del self.executing[run.job]
            self.interrupted.append(run.job)
            self.do(
                lambda now_ms: self.engine.executor.handle_finished([interrupted_report(run, has_started=True)], now_ms)
            )

    def _finish_run(self, run: Run, disposition: Disposition) -> None:
        if self.executing.get(run.job) is run:
            del self.executing[run.job]
            if disposition is Disposition.DONE:
                disposition, outcome = self.cluster.work(run)
            else:
                outcome = Outcome(Status.CANCELLED)
            self.do(
                partial(self.engine.executor.handle_finished, [RunReport(run.job, run.attempt, disposition, outcome)])
            )


class Cluster:
    """A set of peers with a shared virtual clock and a fake network."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.limits = limits
        self.now_ms = 1_000_000
        self.calendar: NextCronTime = NO_CODEC.calendar
        # Decides the result of each run.
        self.work: Callable[[Run], tuple[Disposition, Outcome]] = lambda run: (Disposition.DONE, SUCCEEDED)
        self.started_runs: list[StartedRun] = []
        self.peers: dict[str, Peer] = {}
        self.cuts: set[tuple[str, str]] = set()  # Cut links, as (sender, receiver).
        self.refused: set[tuple[str, str]] = set()  # Links on which a firewall refuses connections.
        self.is_one_host = True
        self.faulty: set[str] = set()  # The peers that are allowed to send invalid messages.
        self.latency_ms = 1  # The time that a frame takes to arrive.
        self.frames: list[Frame] = []  # All frames that were sent, except heartbeats.
        self._timers: list[tuple[int, Peer, Callable[[], None]]] = []
        self._ids = 77 << 64

    def check_misbehavior(self, event: PeerMisbehaved) -> None:
        """Fail the test if a correct peer is reported as misbehaving, because that indicates a bug in the engine."""
        correct = [peer.incarnation for name, peer in self.peers.items() if name not in self.faulty]
        assert event.peer not in correct, event

    def new_id(self) -> JobId:
        self._ids += 1
        return JobId(self._ids)

    def start(
        self,
        name: str,
        *seeds: str,
        slots: int = 4,
        clock_offset_ms: int = 0,
        disk: SimDisk | None = None,
        has_disk: bool = False,
        node: NodeId | None = None,
        has_older_local_node: bool = False,
        is_recovery_node: bool = False,
        awaits_local_journals: bool = False,
        host: str | None = None,
        zone: str = "",
        durable_disk: bool = True,
        queues: dict[str, int] | None = None,
        version: str = __version__,
        pid: int | None = None,
    ) -> Peer:
        """Start a peer.

        Args:
            seeds: The names of the peers to join.
            disk: The disk of an earlier process, to restart from.
            has_disk: Give the peer a new, empty disk.
            node: The node id to reuse, for a peer without a disk.
            is_recovery_node: See `DiskPort.become_recovery_node`.
            awaits_local_journals: See `DiskPort.await_local_journals`.
            host: The host, if the peer shares it with other peers.
            durable_disk: Whether the peer's disk, if it has one, outlives the peer.
            queues: The slots of each pool, in place of `slots`.
        """
        pools = queues or {ANY_QUEUE: slots}
        endpoints = [self.peers[seed].endpoint if seed in self.peers else f"tcp://{seed}:1" for seed in seeds]
        boot = self.now_ms + len(self.peers)
        if has_disk:
            disk = SimDisk(NodeId((len(self.peers) + 1).to_bytes(16)))
        node = node if disk is None else disk.node
        peer = Peer(
            self,
            name,
            endpoints,
            boot,
            node=node,
            limits=self.limits,
            clock_offset_ms=clock_offset_ms,
            disk=disk,
            has_older_local_node=has_older_local_node,
            host=host,
            zone=zone,
            durable_disk=durable_disk and disk is not None,
            pools=[*pools],
            version=version,
            pid=pid,
        )
        self.peers[name] = peer
        if awaits_local_journals:
            peer.engine.disk.await_local_journals()
        if is_recovery_node:
            peer.engine.disk.become_recovery_node()
        if disk is not None:
            peer.do(partial(peer.engine.disk.restore, disk.recover()))
        self._step(peer)
        for pool, count in pools.items():
            peer.do(partial(peer.engine.executor.set_capacity, count, pool=pool))
        return peer

    def runs_of(self, jobs: Iterable[JobId]) -> list[StartedRun]:
        """Return all runs of these jobs, in the order in which they started."""
        wanted = set(jobs)
        return [item for item in self.started_runs if item.run.job in wanted]

    def runs_by_peer(self, jobs: Iterable[JobId]) -> Counter[str]:
        """Count the runs of these jobs by peer name."""
        return Counter(item.peer for item in self.runs_of(jobs))

    def repeated_jobs(self, jobs: Iterable[JobId]) -> set[JobId]:
        """Return the jobs that have started more than once."""
        counts = Counter(item.run.job for item in self.runs_of(jobs))
        return {job for job, count in counts.items() if count > 1}

    def sent(self, kind: type[Message]) -> list[Message]:
        """Return all sent messages of one type, including retransmissions."""
        return [item for frame in self.frames for item in (*frame.messages, *frame.reliable) if isinstance(item, kind)]

    def restart(self, name: str, *seeds: str) -> Peer:
        """Replace a peer with a new process that has the same endpoints and disk."""
        old = self.peers.pop(name)
        self.peers[f"{name} of before"] = old
        old.running = False
        return self.start(
            name, *seeds, disk=old.disk, zone=old.engine.status.me.zone, durable_disk=old.engine.status.me.durable_disk
        )

    def kill(self, name: str) -> None:
        """Kill a peer. The peers that were connected to it notice the lost connection."""
        dead = self.peers[name]
        dead.running = False
        for peer in self._alive():
            if dead.incarnation in peer.links:
                self.later(1, partial(peer.report_connection_lost, dead.incarnation), peer)

    def cut(self, one: str, other: str, *, both: bool = True) -> None:
        self.cuts.add((one, other))
        if both:
            self.cuts.add((other, one))

    def heal(self) -> None:
        self.cuts.clear()

    def run(self, duration_ms: int) -> None:
        """Advance time by `duration_ms`, jumping from one scheduled event to the next."""
        until_ms = self.now_ms + duration_ms
        for peer in self.peers.values():
            peer.is_deadline_stale = True  # The test may have called an engine directly.
        while (next_ms := self._next_ms()) <= until_ms:
            self.now_ms = max(self.now_ms, next_ms)
            due = [item for item in self._timers if item[0] <= self.now_ms and item[1].is_responsive]
            self._timers = [item for item in self._timers if item[0] > self.now_ms or not item[1].is_responsive]
            for _, peer, action in due:
                if peer.running:
                    action()
            for peer in self._alive():
                self._step(peer)
        self.now_ms = until_ms

    def until(self, condition: Callable[[], bool], within_ms: int = 10_000) -> None:
        """Advance time until the condition is true. Fail the test after `within_ms`."""
        until_ms = self.now_ms + within_ms
        while not condition():
            assert self.now_ms < until_ms, f"the condition was not met within {within_ms} ms"
            self.run(min(10, until_ms - self.now_ms))

    def _next_ms(self) -> int:
        times_ms = [at_ms for at_ms, peer, _ in self._timers if peer.is_responsive]
        for peer in self._alive():
            if peer.stopped:
                continue
            times_ms.append(peer.next_heartbeat_ms)
            deadline_ms = peer.deadline_ms()
            if peer.blocked_since_ms is None:
                times_ms += [peer.inbox[0][0]] if peer.inbox else []
                times_ms += [] if deadline_ms is None else [deadline_ms - peer.clock_offset_ms]
        return min(times_ms, default=1 << 62)

    def later(self, duration_ms: int, action: Callable[[], None], peer: Peer) -> None:
        self._timers.append((self.now_ms + duration_ms, peer, action))

    def _alive(self) -> list[Peer]:
        return [peer for peer in self.peers.values() if peer.running]

    def _step(self, peer: Peer) -> None:
        if peer.stopped:
            return
        if self.now_ms >= peer.next_heartbeat_ms:
            peer.next_heartbeat_ms = self.now_ms + peer.engine.network.heartbeat_ms
            self._publish(peer)
        if peer.blocked_since_ms is not None:
            return
        frames = []
        while peer.inbox and peer.inbox[0][0] <= self.now_ms:
            frames.append(peer.inbox.popleft()[1])
        if frames:
            receive = peer.engine.receive
            peer.do_batch([partial(receive, frame, more=frame is not frames[-1]) for frame in frames])
        deadline_ms = peer.deadline_ms()
        if deadline_ms is not None and deadline_ms <= peer.clock_ms:
            peer.do(peer.engine.tick)

    def _publish(self, peer: Peer) -> None:
        peer.heartbeat_count += 1
        frame = peer.engine.network.make_heartbeat(peer.clock_ms)
        (heartbeat,) = frame.messages
        assert isinstance(heartbeat, Heartbeat)
        age_ms = 0 if peer.blocked_since_ms is None else self.now_ms - peer.blocked_since_ms
        frame = Frame(frame.sender, None, [replace(heartbeat, number=peer.heartbeat_count, age_ms=age_ms)])
        for other in self._alive():
            if peer.incarnation in other.links and (peer.name, other.name) not in self.cuts:
                other.inbox.append((self.now_ms + 1, frame))

    def deliver(self, sender: Peer, endpoint: str, frame: Frame) -> None:
        self.frames.append(frame)
        receiver = self._peer_at(endpoint)
        if receiver is not None and (sender.name, receiver.name) not in self.cuts:
            receiver.inbox.append((self.now_ms + self.latency_ms, frame))

    def probe(self, sender: Peer, endpoint: str) -> ProbeResult:
        name = _name_at(endpoint)
        if (sender.name, name) in self.refused:
            return ProbeResult.REFUSED
        if self._peer_at(endpoint) is not None or (sender.name, name) in self.cuts:
            return ProbeResult.UNKNOWN
        return ProbeResult.GONE if self.is_one_host else ProbeResult.REFUSED

    def _peer_at(self, endpoint: str) -> Peer | None:
        peer = self.peers.get(_name_at(endpoint))
        return peer if peer is not None and peer.running else None


def _name_at(endpoint: str) -> str:
    """Return the name of the peer at an endpoint. Peers that share a host have their names in place of a port."""
    host, _, port = endpoint.removeprefix("tcp://").partition(":")
    return host if port.isdigit() else port


T = TaskSpec("t", result_ttl_ms=3_600_000)
ONCE = TaskSpec("once", once=True)
ALL = TaskSpec("all", scope="all")
TICK = TaskSpec("tick", frequency_ms=1_000)


def form_cluster(
    *names: str,
    run_duration_ms: int | None = 5,
    limits: Limits | None = None,
    slots: int = 4,
    specs: tuple[TaskSpec, ...] = (),
    clock_offset_ms: dict[str, int] | None = None,
    disks: bool = False,
) -> Cluster:
    """Return a stable cluster of these peers, with an elected owner and in-sync replicas."""
    cluster = Cluster(limits)
    for name in names:
        peer = cluster.start(
            name,
            *(other for other in names if other != name),
            slots=slots,
            clock_offset_ms=(clock_offset_ms or {}).get(name, 0),
            has_disk=disks,
        )
        peer.run_duration_ms = run_duration_ms
        peer.define(T, ONCE, ALL, *specs)
    cluster.run(8_000)
    for peer in cluster.peers.values():
        assert len(peer.member_names) == len(names)
        assert peer.engine.status.owner is not None
    assert sum(peer.is_owner for peer in cluster.peers.values()) == 1
    return cluster


def owner_of(cluster: Cluster) -> Peer:
    return next(peer for peer in cluster.peers.values() if peer.running and peer.is_owner)
