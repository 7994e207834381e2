"""A simulated node: a real engine with a simulated executor, sockets, journal and heartbeat thread.

Each input to the engine becomes a `TraceStep`, which every checker inspects before its effects are executed. Inputs
arrive as late and as irregularly as the engine's contract allows: executor reports come in batches, and ticks come
early, late or twice. The node's `SimLoop` holds inputs back while the process is stalled. The process can crash at any
time, even between two effects of one input.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Protocol

from ...codec.matching import matches, read_param, unique_key
from ...codec.splicing import VALUES
from ...core.engine import Engine
from ...core.limits import PROFILES
from ...core.replication.log import ShardLog
from ...core.schema.effects import (
    Caller,
    Connect,
    Disconnect,
    Effect,
    Emit,
    Persist,
    Probe,
    Reply,
    Send,
    SendToEndpoint,
    Start,
)
from ...core.schema.entries import Entry
from ...core.schema.facts import DiskFailed, IdentityTaken
from ...core.schema.journal import DiskFault
from ...core.schema.messages import Frame
from ...core.schema.requests import AbandonRequest, Answer, Call, ClientRequest, Enqueue, Leave, LeaveResult
from ...core.schema.values import Incarnation, MemberInfo, NodeId, ProbeResult, Run, RunReport, TaskSpec
from ..model.invariants import Checker, Draining, Fairness, Invariants, Phases, Questions, Replica
from ..model.ledger import Ledger
from ..model.schedules import Schedules
from ..scene import Scene
from ..story import BrokenPromise, Step
from ..surroundings.calendar import STEP_MS, following
from ..surroundings.clock import Clock
from ..surroundings.disk import Disk, Drive
from ..surroundings.network import Network
from ..workload import Kind, Options
from .alarm import Alarm
from .executor import Executor
from .heart import Heart
from .loop import Loop
from .notes import Notes
from .sockets import Sockets

STEPS_MAX_COUNT = 400_000
"""The maximum number of steps in a simulation. More steps mean that the nodes never become idle."""
_GOES_US = 300_000
_LOOKS_EVERY = 16
_MORE_SHARE = 0.25
_STOPS = -1
"""The reference of the `Leave` call that a node makes when its disk has failed."""
_NETWORK_INPUTS = ("receive", "heartbeat", "peer_lost", "probed", "seeds")


class Witness(Protocol):
    """An observer of the activity of all nodes."""

    def after(self, node: Node, step: Step) -> None:
        """Check one step of a node."""
        ...

    def ran(self, node: Node, run: Run, report: RunReport | None) -> None:
        """Handle the start of a run if `report` is None, or else its end."""
        ...

    def written(self, node: Node, persists: list[Persist]) -> None:
        """Handle a completed write to a node's journal."""
        ...

    def ended(self, node: Node) -> None:
        """Handle the exit of a process."""
        ...


class Surroundings(Protocol):
    """The parts of a simulation that a node needs."""

    rng: Random
    disk_rng: Random
    options: Options
    scene: Scene
    now_us: int
    seen: Counter[str]
    story: list[Step]
    network: Network
    witness: Witness

    @property
    def is_modelled(self) -> bool:
        """Whether the simulation has one node without a disk, whose every step a model can predict."""
        ...

    def later(self, delay_us: int, act: Callable[[], None]) -> None: ...

    def time_of_day_ms(self, place: str) -> int | None:
        """Return the wall clock at an address in ms since the epoch, or None if no task needs wall clocks."""
        ...


class Node:
    """One simulated process that runs an engine.

    Args:
        address: The name of the address, which is also the node's name.
        seeds: The endpoints of the nodes to contact at startup.
        disk: The disk that holds the journal, or None for a node without a journal.
        has_older_node: Whether discovery found an older local node. See `Engine`.
    """

    def __init__(
        self,
        world: Surroundings,
        place: str,
        clock: Clock,
        kinds: Sequence[Kind],
        seeds: Sequence[str],
        *,
        node_id: NodeId,
        workers: int,
        advertised: bool = False,
        disk: Disk | None = None,
        has_elder: bool = False,
    ) -> None:
        rng, options = world.rng, world.options
        self.place = place
        self.clock = clock
        self.profile = PROFILES[world.scene.profile]
        self.on_reply: Callable[[int, Answer], None] = _nobody_asked
        self.is_over = False
        self.was_killed = False
        self.said_count = 0  # frames sent, not counting heartbeats
        self.ended_us = 0
        self.began_us = world.now_us
        self.given_up: set[int] = set()  # references of the calls that their callers no longer wait for
        self.loop = Loop(world, self._tick)
        self._world = world
        endpoint, beats = f"tcp://{place}:7040", f"tcp://{place}:7041"
        self.disk = disk
        self.lost_its_disk = False
        boot = clock.ms()
        if disk is not None:
            boot = disk.boot = max(boot, disk.boot + 1)
        life = Incarnation(node_id, boot, 0)
        member = MemberInfo(life, place, endpoint, 4711, "0", beats, advertised)
        own_rng = Random(rng.getrandbits(64))
        has_journal = disk is not None
        self.engine = Engine(
            member,
            options.limits,
            clock.ms(),
            own_rng,
            profile=self.profile,
            set_seeds=seeds,
            has_older_local_node=has_elder,
            journal=has_journal,
            calendar=following,
            matches=matches,
            read_param=read_param,
            key_of=unique_key,
            values=VALUES,
        )
        self._ahead_ms = 0  # wall clock minus engine clock, as last reported to the engine
        self._drive = self._open(disk)
        self.joined_us = world.now_us if self.engine.has_joined else -1
        by_name = {kind.spec.name: kind for kind in kinds}
        self.executor = Executor(rng, by_name, world.later, self._wake, workers, options.window, self._ran)
        self.notes = Notes(world.seen)
        self.ledger = Ledger(self.engine, options.limits, world.seen, self.profile.answer_ms)
        self.leaving = Draining(self.ledger, world.seen)
        self.plans = Schedules(self.engine, self.ledger, world.seen)
        self._invariants = Invariants(self.engine)
        self._replica = Replica(self.engine, options.limits)
        self.checkers: list[Checker] = [self.notes, self._invariants, Phases(self.engine), self._replica]
        self._is_alone = world.is_modelled
        if self._is_alone:  # only a single node has a model; a cluster is checked by the observer
            questions = Questions(self.ledger, self.plans)
            self.checkers += [self.ledger, self.plans, Fairness(self.ledger, self.leaving), self.leaving, questions]
        self._sockets = Sockets(world.network, self, endpoint, beats)
        self._heart = Heart(self, rng, world.later, world.seen)
        self._others_count = 0  # network steps that involve no job
        self._step: Step | None = None
        self._effects_left: int | None = None  # if set, the process crashes after executing this many more effects
        self._held: list[tuple[Caller, Call | AbandonRequest]] = []
        self._capacity = -1
        self._ahead = options.window if options.limits.majority else 0
        self._turn_is_due = False
        self._alarm = Alarm(world, clock, self.loop.do, self._tick)
        for log in self.engine.shards:
            self._tap(log)
        self.engine.shards.on_new = self._begin

    def _begin(self, log: ShardLog) -> None:
        """Start tracking a shard for which this node has become primary."""
        self._replica.begin(log)
        self._tap(log)

    def _tap(self, log: ShardLog) -> None:
        last = log.last_index

        def hear(number: int, entry: Entry) -> None:
            nonlocal last
            if self._step is None or number != last + 1:
                raise BrokenPromise(
                    f"entry {number} of shard {log.name} unexpectedly follows {last}, in step {self._step}"
                )
            last = number
            self._step.entries.append((log.name, entry))
            self._replica.hear(log, entry)

        log.on_append = hear

    @property
    def life(self) -> Incarnation:
        """The node's current incarnation."""
        return self.engine.me.incarnation

    # --- journal ------------------------------------------------------------------------------------------------------

    def _open(self, disk: Disk | None) -> Drive | None:
        if disk is None:
            return None
        world = self._world
        return Drive(
            *(disk, world.disk_rng, world.later, lambda: world.now_us),
            self._written,
            lambda fault, why: self.loop.do(lambda: self._disk_fault(fault, why)),
            lambda: self._take("disk_has_room", None, self.engine.handle_disk_space),
        )

    @property
    def loses_disk(self) -> bool:
        """Whether the journal has failed permanently, so that the node is about to shut itself down."""
        return self._drive is not None and self._drive.is_broken

    def _written(self, persists: list[Persist]) -> None:
        ticket = persists[-1].ticket
        self._world.witness.written(self, persists)
        self._take(
            "persisted", ticket, lambda now_ms: self.engine.handle_persisted(ticket, now_ms, more=self._turn_is_due)
        )

    def _disk_fault(self, fault: DiskFault, why: str) -> None:
        self._world.seen[f"disk {fault.value}"] += 1
        self._input("persist_failed", fault, lambda now_ms: self.engine.handle_persist_failed(fault, why, now_ms))

    # --- inputs -------------------------------------------------------------------------------------------------------

    def start(self, specs: list[TaskSpec]) -> None:
        """Start the node with the given task definitions."""
        self._heart.start()
        if self.disk is not None:
            found = self.disk.take_found()
            self._input("recovered", found, lambda now_ms: self.engine.restore(found, now_ms))
        self._follow_wall()
        self.define(specs)
        self._wake()

    def time_of_day_ms(self) -> int:
        """Return the node's wall clock, in milliseconds since the epoch."""
        wall_ms = self._world.time_of_day_ms(self.place)
        return self.clock.ms() if wall_ms is None else wall_ms

    def _follow_wall(self) -> None:
        """Report the wall clock offset to the engine if the offset has changed."""
        wall_ms = self._world.time_of_day_ms(self.place)
        if wall_ms is not None and abs(wall_ms - self.clock.ms() - self._ahead_ms) >= STEP_MS:
            self._ahead_ms = ahead_ms = wall_ms - self.clock.ms()
            self._input("time_of_day", ahead_ms, lambda now_ms: self.engine.set_wall_clock_offset(ahead_ms, now_ms))

    def define(self, specs: list[TaskSpec]) -> None:
        """Replace the node's task definitions."""
        self._take("define", specs, lambda now_ms: self.engine.set_tasks(specs, now_ms))

    def call(self, ref: int, call: Call) -> None:
        """Submit a call from code in the node's own process."""
        calls: list[tuple[Caller, Call | AbandonRequest]] = [(ref, call)]
        self._take("call", call, lambda now_ms: self._call(ref, call, now_ms), calls)

    def _call(self, ref: int, call: Call, now_ms: int) -> list[Effect]:
        if isinstance(call, Leave) or self._world.rng.random() < 0.5:
            return self.engine.call(ref, call, now_ms)
        return self.engine.call(ref, call, now_ms, more=True) + self.engine.process_pending(now_ms)

    def give_up(self, ref: int) -> None:
        """Notify the engine that a local caller no longer waits for the reply to a call."""

        def act(now_ms: int) -> list[Effect]:
            self.engine.give_up(ref)
            self.given_up.add(ref)
            return []

        self._take("give_up", ref, act)

    def receive(self, frame: Frame) -> None:
        """Handle an incoming frame. Sometimes announce more input, so that the engine batches its work."""
        more = bool(frame.reliable) and not frame.messages and self._world.rng.random() < _MORE_SHARE
        self._take("receive", frame, lambda now_ms: self.engine.receive(frame, now_ms, more=more))

    def hear(self, frame: Frame) -> None:
        """Handle an incoming heartbeat. While the loop is stalled, only a limited number are queued."""
        if self.loop.turns:
            more = self._world.rng.random() < _MORE_SHARE
            self._input("heartbeat", frame, lambda now_ms: self.engine.receive(frame, now_ms, more=more))
        else:
            self.loop.put_off_beat(
                lambda: self._input("heartbeat", frame, lambda now_ms: self.engine.receive(frame, now_ms))
            )

    def peer_lost(self, life: Incarnation) -> None:
        """Report to the engine that the connection to a peer appears to be broken."""
        self._take("peer_lost", life, lambda now_ms: self.engine.handle_connection_lost(life, now_ms))

    def seeds(self, endpoints: list[str]) -> None:
        """Pass newly discovered endpoints to the engine."""
        self._take("seeds", endpoints, lambda now_ms: self.engine.set_seeds(endpoints, now_ms))

    def _probed(self, life: Incarnation, found: ProbeResult) -> None:
        self._take("probed", (life, found), lambda now_ms: self.engine.handle_probe_result(life, found, now_ms))

    # --- faults -------------------------------------------------------------------------------------------------------

    def wake_up(self) -> None:
        """End any pause or blocked loop, and cancel a pending crash."""
        self._effects_left = None
        self.loop.wake_up()

    def crash(self, effects_count: int | None = None) -> None:
        """Kill the process now or, if `effects_count` is given, after it has executed that many more effects."""
        if effects_count is None:
            self.end(killed=True)
        else:
            self._effects_left = effects_count

    def end(self, *, killed: bool) -> None:
        """End the process, and close its loop, journal and sockets."""
        if not self.is_over:
            self.is_over, self.was_killed = True, killed
            self.ended_us = self._world.now_us
            self.loop.end()
            if self._drive is not None and self._drive.end(killed=killed):
                self._world.seen["torn journal write"] += 1
            self._sockets.close(killed=killed)
            self._world.witness.ended(self)

    @property
    def is_stopped(self) -> bool:
        """Whether the process is paused, so that even its connections and heartbeats are inactive."""
        return self.loop.is_stopped

    # --- heartbeats ---------------------------------------------------------------------------------------------------

    @property
    def beat_us(self) -> int:
        """The interval between heartbeats, in true time."""
        return self.engine.heartbeat_ms * 1_000_000_000 // (1_000_000 + self.clock.drift_ppm)

    def snapshot(self) -> tuple[Frame, int]:
        """Return the heartbeat frame to publish, and the milliseconds since the last loop iteration."""
        age_us = self.loop.age_us()
        return self.engine.make_heartbeat(self.clock.ms() - age_us // 1000), age_us // 1000

    def publish(self, frame: Frame) -> None:
        """Send a heartbeat to all subscribers."""
        self._sockets.publish(frame)

    # --- loop iterations ----------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if not self._turn_is_due:
            self._turn_is_due = True
            rng = self._world.rng
            delay_us = rng.randint(0, 40_000) if rng.random() < 0.05 else rng.randint(0, 1_500)
            self._world.later(delay_us, lambda: self.loop.do(self._turn))

    def _turn(self) -> None:
        """Run the engine's pending work, then report the executor's starts, ends and capacity to it."""
        self._turn_is_due = False
        if self.engine.has_more:
            self._input("settle", None, self.engine.process_pending)
        started = self.executor.take_started()
        if started:
            self._input("started", started, lambda now_ms: self.engine.handle_started(started, now_ms))
        finished = self.executor.take_finished()
        if finished:
            self._input("finished", finished, lambda now_ms: self.engine.handle_finished(finished, now_ms))
        capacity = self.executor.capacity
        if capacity != self._capacity:
            self._capacity = capacity
            ahead = min(capacity, self._ahead)
            self._input("capacity", capacity, lambda now_ms: self.engine.set_capacity(capacity, now_ms, ahead))

    def _tick(self) -> None:
        """Tick the engine, and tick again while its next deadline is already due.

        Three ticks must be enough. In the worst case a node restarts alone and recovers its own shard, then the
        replicas of other shards, and then the jobs that are due.
        """
        deadline_ms: int | None = None
        self._follow_wall()
        for _ in range(3):
            self._input("tick", None, self.engine.tick)
            deadline_ms = self.engine.deadline_ms()
            if deadline_ms is None or deadline_ms > self.clock.ms() or self.is_over:
                return
        raise BrokenPromise(f"the deadline is still in the past after a tick: {deadline_ms}")

    # --- one input ------------------------------------------------------------------------------------------------

    def _take(
        self,
        what: str,
        given: object,
        act: Callable[[int], list[Effect]],
        calls: list[tuple[Caller, Call | AbandonRequest]] | None = None,
    ) -> None:
        """Queue an external input, which becomes a step when the event loop runs."""
        self.loop.do(lambda: self._input(what, given, act, calls))

    def _input(
        self,
        what: str,
        given: object,
        act: Callable[[int], list[Effect]],
        calls: list[tuple[Caller, Call | AbandonRequest]] | None = None,
    ) -> None:
        """Run one step: call the engine, run the checkers, and then execute the effects."""
        world = self._world
        if self.is_over:
            return
        if len(world.story) >= STEPS_MAX_COUNT:
            raise BrokenPromise(f"the nodes are still not idle after {STEPS_MAX_COUNT} steps")
        now_ms = self.clock.ms()
        calls = calls or (self._calls_of(given) if isinstance(given, Frame) else [])
        step = Step(world.now_us, self.clock.us(), now_ms, self.place, what, given, calls, [], [])
        joined = self.engine.has_joined
        world.story.append(step)
        self._step = step
        try:
            step.effects = act(now_ms)
        except BrokenPromise:
            raise
        except Exception as error:
            raise BrokenPromise(f"the engine raised {type(error).__name__}: {error}") from error
        self._step = None
        step.more = self.engine.has_more
        step.joined = self.engine.has_joined
        step.joins = step.joined and not joined
        if step.joins:
            self.joined_us = world.now_us
        self.loop.turned_us = world.now_us
        if not joined and self._is_alone:
            self._hold(step)
        if not self._is_alone:
            step.done_count = self._effects_left
        step.sum_up()
        self._judge(step)
        for effect in step.effects:
            if self._effects_left is not None:
                self._effects_left -= 1
                if self._effects_left < 0:
                    world.seen["crash between two effects"] += 1
                    self.end(killed=True)
            if self.is_over:
                return
            self._carry_out(effect)
        if step.more:
            self._wake()
        else:
            self._alarm.set(self.engine.deadline_ms())

    def _calls_of(self, frame: Frame) -> list[tuple[Caller, Call | AbandonRequest]]:
        """Return the client calls in a frame that is addressed to this node."""
        if frame.to not in (None, self.life):
            return []
        calls: list[tuple[Caller, Call | AbandonRequest]] = []
        for message in frame.messages:
            if isinstance(message, ClientRequest) and not isinstance(message.call, Leave):
                calls.append(((frame.sender, message.ref), message.call))
            elif isinstance(message, AbandonRequest):
                calls.append(((frame.sender, message.ref), message))
        return calls

    def _hold(self, step: Step) -> None:
        """Move enqueue calls made before the node joined to the step in which it joins or starts to leave."""
        leaves = any(isinstance(call, Leave) for _, call in step.calls)
        if not step.joins and not leaves:
            self._held += [(asker, call) for asker, call in step.calls if isinstance(call, Enqueue)]
            step.calls = [(asker, call) for asker, call in step.calls if not isinstance(call, Enqueue)]
            self._world.seen["enqueue before joining"] += not step.joined and len(self._held) > 0
            return
        step.calls = [*self._held, *step.calls] if step.joins else [*step.calls, *self._held]
        self._held = []

    def _judge(self, step: Step) -> None:
        """Run the checkers on a step. Most network steps that involve no job skip the per-node checkers."""
        if step.what not in _NETWORK_INPUTS or step.is_about_jobs:
            for checker in self.checkers:
                checker.after(step)
        else:
            self._others_count += 1
            if self._others_count % _LOOKS_EVERY == 0:
                self._invariants.after(step)
        self._world.witness.after(self, step)

    def _ran(self, run: Run, report: RunReport | None) -> None:
        if not self.is_over:
            self._world.witness.ran(self, run, report)

    def _carry_out(self, effect: Effect) -> None:
        world, sockets = self._world, self._sockets
        if isinstance(effect, Start):
            self.executor.submit(effect.runs)
        elif isinstance(effect, Reply):
            self.on_reply(effect.ref, effect.answer)
            if isinstance(effect.answer, LeaveResult):
                self.executor.begin_no_more()
                world.later(world.rng.randint(0, _GOES_US), lambda: self.end(killed=False))
        elif isinstance(effect, Send):
            self.said_count += 1
            sockets.send(effect.to, effect.frame)
        elif isinstance(effect, SendToEndpoint):
            self.said_count += 1
            sockets.knock(effect.endpoint, effect.frame)
        elif isinstance(effect, Connect):
            sockets.connect(effect.member)
        elif isinstance(effect, Disconnect):
            sockets.disconnect(effect.incarnation)
        elif isinstance(effect, Probe):
            life = effect.member.incarnation
            sockets.probe(effect.member, lambda found: self._probed(life, found))
        elif isinstance(effect, Emit):
            if isinstance(effect.event, IdentityTaken):
                world.later(world.rng.randint(0, _GOES_US), lambda: self.end(killed=False))
            elif isinstance(effect.event, DiskFailed):
                self.lost_its_disk = True
                world.later(world.disk_rng.randint(0, _GOES_US), lambda: self.call(_STOPS, Leave(0)))
        elif isinstance(effect, Persist):
            if self._drive is None:
                raise BrokenPromise("the engine requested a journal write, but the node has no journal")
            self._drive.append(effect)
        elif not self.executor.stop(effect.job, requeue=effect.requeue):
            job = effect.job
            self._input("cannot_stop", job, lambda now_ms: self.engine.handle_cannot_stop(job, now_ms))


def _nobody_asked(ref: int, answer: Answer) -> None:
    raise BrokenPromise(f"received a reply to call {ref}, but the node has no local caller")
