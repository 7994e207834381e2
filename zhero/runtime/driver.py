"""Runs an engine for real: its loop, clock, sockets and executor, and the turns in which they meet.

Calls of the own process go into the engine at once (`callers.py`). What the executor reports goes through the engine
once per turn, all of it together, and a turn is one callback of the loop, asked for by whoever has something (`wake`).

That is right for many jobs, but one alone would spend its time waiting for turns. So where the node is idle, a call
whose caller has to wait is acted on at once; and a worker without a job takes the turn before and after its run itself
(`Executor.offer_turn`). When time matters next is seen afterwards (`alarm.py`).

What others are to know of this node is left with the heart (`_show`), which publishes it also while the loop is
blocked; each turn leaves a mark there.

Invariant: after each input a turn is asked for, a worker is about to report, or the alarm will ring soon.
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
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..cluster.cluster import Cluster
from ..cluster.identity import new_id
from ..codec.matching import matches, read_param, unique_key
from ..codec.splicing import VALUES
from ..core.engine import Engine
from ..core.lazy_dataclass import dataclass
from ..core.limits import Limits, Profile
from ..core.schema.effects import Effect, Persist, Reply, Send, Start, Stop, Tell
from ..core.schema.facts import Fact
from ..core.schema.gossip import Heartbeat
from ..core.schema.journal import DiskFault, Found
from ..core.schema.messages import Frame, Message
from ..core.schema.requests import (
    Answer,
    Call,
    Enqueue,
    GiveUp,
    Leave,
    Left,
    MemberStatus,
    PauseJobs,
    Refusal,
    Refused,
    Request,
    Response,
)
from ..core.schema.values import Life, Listener, NodeId, Standing, TaskSpec
from ..errors import ConfigError, DataDirInvalid, NotRunning, ParamsInvalid
from . import cron
from .alarm import Alarm
from .blocking import in_thread
from .callers import Callers
from .clock import Clock
from .execution.caller_thread import CallerThread
from .execution.executor import Executor
from .execution.handlers import Handler
from .log_limit import Telling
from .lookups import LOOKUPS, HeldLookups
from .network.heart import Heart, Pulse
from .network.network import Network, Site

if TYPE_CHECKING:
    from .journal.journal import Journal

SHOW_EVERY_MS = 20
"""At most so often the heart is given a new snapshot, however many turns there are."""

LATE_MS = 50
"""Where time is looked at so late the loop is busy, and beats wait to be read: nobody is silent for that."""
REST_MS = 1
"""Where there is more to do than fits into a turn, the program has so long for itself before the next one."""
BEATS_TURN_S = 0.2
"""How long after a beat a turn follows, if it was without effect; a deadline it brought nearer is late by so much.

Each turn wakes the process once more, which costs an idle node of a large cluster more than all that the turn does.
"""

WALL_EVERY_S = 10.0
"""How often it is looked whether the wall clock was set, where nothing else is due."""
WALL_STEP_MS = 3
"""A smaller step counts for nothing: rounds are due later after their instant than that."""

FromClient = Enqueue | PauseJobs
"""What has params that somebody else has made."""


@dataclass(frozen=True, slots=True)
class Setup:
    """What a driver is given.

    Attributes:
        boundary: makes of what comes from clients what is taken in, or raises `ParamsInvalid`.
        on_fact: called on the loop with all that the engine tells.
        on_failure: called from a thread if the heart ends by itself: this node has to end, too.
        heard: whether anybody wants to know of single jobs, besides the log.
        journal: opens it, with the clock's time; None: nothing is kept.
        is_journal_optional: nobody has asked for it: the node works without one where it can't be had.
        clock: None: one that begins with the time of day as it is.
    """

    site: Site
    workers: int
    limits: Limits
    profile: Profile
    stuck_after_ms: int
    node: Any
    boundary: Callable[[FromClient], FromClient]
    on_fact: Callable[[Fact], None]
    on_failure: Callable[[], None]
    heard: Callable[[], bool]
    journal: Callable[[int], Journal] | None = None
    is_journal_optional: bool = False
    clock: Clock | None = None


def journal_in(folder: Path, cluster: Cluster, durability: str, now_ms: int) -> Journal:
    """Opens the journal in that folder; `durability`: what it is for, "process" or "power"."""
    try:
        from .journal.journal import Journal  # here, as a node without one need not wait for a database
    except ModuleNotFoundError as error:
        if error.name not in ("sqlite3", "_sqlite3"):
            raise
        raise ConfigError(
            "this Python was built without sqlite3, in which the journal is kept: install one that has it, or do "
            'without a journal (`zhero run --no-data`, data_dir = "none")'
        ) from error

    return Journal(folder, cluster.name, durability, now_ms, cluster.id_prefix, cluster.was_named)


class Driver:
    """One node at work on one asyncio loop."""

    def __init__(self, setup: Setup, handlers: Mapping[str, Handler], logger: logging.Logger) -> None:
        self.clock = setup.clock or Clock()
        self._setup = setup
        self._log = logger
        self.lookups = HeldLookups()
        self._callers = Callers(self._put, self.wake, self._give_up, self._not_running)
        self.ask = self._callers.ask
        """Puts a call to the engine; on the driver's loop only."""
        self.ask_soon = self._callers.mailbox.put
        """The same from any thread; the future has the answer, and cancelling it is giving up."""
        self._turn_handle: asyncio.Handle | None = None
        self._is_idle = False  # no call has come since the engine has settled, and no effect is being carried out
        self._beats_timer: asyncio.TimerHandle | None = None
        self._wall_timer: asyncio.TimerHandle | None = None
        self._ahead_ms = 0  # what the time of day has more than the clock, as the engine knows it
        self._running = False
        self._capacity = -1
        self._shown_at_ms = 0
        self._shown: object = None  # what others are to know at once, as the heart has it
        self._rng = random.Random()
        self._telling = Telling(logger)
        self._journal: Journal | None = None
        self.before_leaving: Callable[[], None] = lambda: None
        """Called when this node is told to leave."""
        self._executor = Executor(
            setup.workers,
            handlers,
            self.wake,
            take_turn=self._turn,
            node=setup.node,
            rng=self._rng,
            logger=logger,
            result_max_bytes=setup.limits.payload_max_bytes,
        )

    # --- life -----------------------------------------------------------------------------------------------------

    async def open(self, stack: AsyncExitStack) -> None:
        """Listen, show this node to its neighbours, and be ready for `begin`. What ends all that is left on `stack`.

        Raises:
            BindFailed, RuntimeDirInvalid: and how to mend it.
        """
        setup, site = self._setup, self._setup.site
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        self._alarm = Alarm(self.clock, partial(self._turn, looks=True))
        stack.callback(self._telling.close)
        life = Life(new_id(site.cluster.id_prefix), self.clock.now_ms(), 0)
        if setup.journal is not None:
            stack.push_async_callback(self._close_journal)
            try:
                journal = await in_thread("zhero-journal", partial(self._open_journal, setup.journal, life.boot))
            except (DataDirInvalid, ConfigError) as error:
                if not setup.is_journal_optional:
                    raise
                self._log.warning("! node %s works without a journal: %s", site.name, error)
            else:
                life = Life(journal.node, journal.boot, 0)
        self._network = Network(site, life, self, self._log, self._rng)
        member, seeds = await self._network.open(stack)
        self._engine = Engine(
            member,
            setup.limits,
            self.clock.now_ms(),
            self._rng,
            profile=setup.profile,
            seeds=seeds,
            has_elder=self._network.has_elder,
            journal=self._journal is not None,
            calendar=cron.following,
            matches=matches,
            read_param=read_param,
            key_of=unique_key,
            values=VALUES,
        )
        self._engine.counts_spans_in(self._executor.spans)
        self._engine.sees_stacks_by(self._executor.stack)
        stack.callback(self._tell_dropped)
        self._executor.open()
        stack.callback(self._callers.refuse_all)
        stack.push_async_callback(self._executor.close)
        pulse = Pulse(self._network.publisher, self._show, setup.stuck_after_ms, self._network.gate, setup.on_failure)
        self._heart = Heart(self._loop, self._log, self._executor.who, pulse=pulse)
        stack.callback(self._heart.stop)
        self._heart.start()
        self._engine.reads_loop_lags_from(self._heart.lags_ms)
        stack.callback(self._rest)
        stack.callback(self._network.leave)
        self._log.info(
            "· node %s at=%s cluster=%s workers=%d seeds=%d journal=%s",
            *(site.name, member.endpoint, self._network.cluster.name, setup.workers, len(seeds)),
            "none" if self._journal is None else self._journal.folder,
        )

    def visit(self) -> None:
        """The same as `begin` for a node without tasks that is about to leave, and says so."""
        self._engine.visit()
        self.begin([])

    def begin(self, specs: list[TaskSpec]) -> None:
        """Work, with these tasks; in the same turn of the loop in which `open` has returned."""
        self._running = True
        self._callers.open()
        self._network.listen()
        if self._journal is not None:
            self._read_journal(self._journal)
        self.define(specs)
        self._on_wall_timer()
        self._turn(looks=True)  # the engine knows the executor's room before the first call comes

    def _open_journal(self, open_it: Callable[[int], Journal], now_ms: int) -> Journal:
        """In a thread: whoever waits for it may have given up, and has it closed all the same."""
        self._journal = journal = open_it(now_ms)
        return journal

    async def _close_journal(self) -> None:
        if self._journal is not None:
            await in_thread("zhero-journal", self._journal.close)

    def _read_journal(self, journal: Journal) -> None:
        def on_loop(act: Callable[..., None]) -> Callable[..., None]:
            def soon(*given: object) -> None:
                with contextlib.suppress(RuntimeError):  # the loop is closed: nobody wants to know
                    self._loop.call_soon_threadsafe(act, *given)

            return soon

        for text in journal.damage:
            self._log.error("! the journal in %s is damaged: %s", journal.folder, text)
        told = on_loop(self._on_written), on_loop(self._on_disk_fault), on_loop(self._on_room)
        journal.begin(*told, is_optional=self._setup.is_journal_optional)
        found, journal.found = journal.found, Found()
        self._carry_out(self._engine.recovered(found, self.clock.now_ms()))

    def _on_written(self, ticket: int) -> None:
        """Most writes are of jobs that run already, or of what nobody waits for, and need no turn of their own."""
        if self._running:
            now_ms, more = self.clock.now_ms(), self._turn_handle is not None
            if not self._carry_out(self._engine.persisted(ticket, now_ms, more=more)):
                self._alarm.soon(now_ms)
            self._is_idle = not more

    def _on_disk_fault(self, fault: DiskFault, why: str) -> None:
        if self._running:
            self._take_in(self._engine.persist_failed(fault, why, self.clock.now_ms()))

    def _on_room(self) -> None:
        if self._running:
            self._take_in(self._engine.disk_has_room(self.clock.now_ms()))

    def define(self, specs: list[TaskSpec]) -> None:
        """These are the tasks from now on; running jobs keep the code they have."""
        self.listen()
        self._executor.renew_children()
        self._callers.define(specs)
        self._carry_out(self._engine.define(specs, self.clock.now_ms()))
        self.wake()

    def leave(self, drain_s: float) -> asyncio.Future[Answer]:
        """Drain for at most `drain_s` seconds. Calling it again sets a new deadline.

        Returns:
            Has a `Left` once this node has no part in the cluster any more. What is open here is the caller's to close.
        """
        self.before_leaving()
        if self._journal is not None:
            self._executor.finish_within(drain_s)
        return self._callers.ask_nowait(Leave(max(0, round(drain_s * 1000))))

    def _rest(self) -> None:
        """No more turns."""
        self._running = False
        self._callers.close()
        self.lookups.pending.clear()
        self._alarm.close()
        for handle in (self._turn_handle, self._beats_timer, self._wall_timer):
            if handle is not None:
                handle.cancel()

    def _tell_dropped(self) -> None:
        dropped = self._network.dropped()
        if dropped:
            self._log.info("· dropped %s", " ".join(f"{why!r}={count}" for why, count in dropped.items()))

    def let_go(self) -> None:
        """In a child that was forked: close what it has inherited of the connections to others."""
        self._network.gate.let_go()

    def _not_running(self) -> NotRunning:
        return NotRunning(f"node {self._setup.site.name} is not running")

    # --- calls ----------------------------------------------------------------------------------------------------

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    @property
    def is_here(self) -> bool:
        """Whether the caller is on the thread of the loop, while that turns."""
        return threading.get_ident() == self._thread and self._loop.is_running()

    @property
    def is_in_job(self) -> bool:
        """Whether the caller is a job that runs here: the node can't end before it."""
        return self._executor.is_in_job

    @property
    def me(self) -> Life:
        """This node, in its present life; on the loop."""
        return self._engine.me.life

    @property
    def endpoint(self) -> str:
        """Where others reach this node."""
        return self._engine.me.endpoint

    @property
    def is_settled(self) -> bool:
        """Whether it has found the others, and what its journal had is theirs or its own again; on the loop."""
        return self._engine.is_settled

    def members(self) -> list[MemberStatus]:
        """Who is here, as this node believes; on the loop.

        Raises:
            NotRunning: the node has stopped.
        """
        if not self._running:
            raise self._not_running()
        return self._engine.members(self.clock.now_ms())

    def _put(self, ref: int, call: Call) -> None:
        """Who is answered at once may ask for more before anything begins; who has to wait, waits for no turn."""
        engine, now_ms = self._engine, self.clock.now_ms()
        if self.lookups.is_recovering is not None and type(call) in LOOKUPS:
            self.lookups.on_call(ref, call, partial(self._put, ref, call))
        was_idle, self._is_idle = self._is_idle, False
        effects = engine.call(ref, call, now_ms, more=type(call) is not Leave)
        if was_idle and engine.has_more and not (effects and type(effects[-1]) is Reply):
            if not self._carry_out(effects + engine.settle(now_ms)):
                self._alarm.soon(now_ms)
            return
        if effects:
            self._carry_out(effects)
        if not (self._executor.owes_turn or (was_idle and type(call) is Enqueue and self._executor.offer_turn())):
            self.wake()

    def _give_up(self, ref: int) -> None:
        self.lookups.forget(ref)
        self._engine.give_up(ref)

    def waiting(self) -> contextlib.AbstractAsyncContextManager[None]:
        """While a job awaits another, its slot is another's."""
        return self._executor.waiting()

    def waiting_sync(self) -> contextlib.AbstractContextManager[None]:
        """The same, for a job in a thread."""
        return self._executor.waiting_sync()

    # --- time, as tests have it -------------------------------------------------------------------------------------

    def rests_until_ms(self) -> int | None:
        """When there is something to do next, on the node's clock; None: there is now."""
        acts = (
            self._turn_handle is not None or self._callers.needs_turn or self._engine.has_more or self._executor.is_busy
        )
        return None if acts else self._engine.deadline_ms() or 1 << 62

    def run_threads_in(self, caller: CallerThread) -> None:
        """See `Executor.run_threads_in`."""
        self._executor.run_threads_in(caller)

    def skip(self, ms: int) -> None:
        """Let so much time pass at once."""
        self.clock.skip(ms)
        self._alarm.set(None, 0)  # it was set before that
        self._turn(looks=True)

    # --- turns ----------------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Have a turn soon."""
        if self._turn_handle is None and self._running:
            self._turn_handle = self._loop.call_soon(self._turn)
            self._is_idle = False

    def _turn(self, *, looks: bool = False) -> None:
        """Hand on what callers and the executor have, and let the engine act; `looks`: time matters now."""
        if not self._running:  # a worker may have its turn after the end
            return
        self._is_idle = False
        self._callers.on_turn()  # first, so that what they put asks for no further turn
        self._turn_handle = None
        self._heart.mark()
        engine, executor, now_ms = self._engine, self._executor, self.clock.now_ms()
        effects: list[Effect] = []
        has_reports = bool(executor.started or executor.finished)
        if executor.started:
            self.listen()
            effects += engine.started(executor.take_started(), now_ms, more=True)
        if executor.has_progress:
            effects += engine.progressed(executor.take_progress(), now_ms, more=True)
        if executor.finished:
            effects += engine.finished(executor.take_finished(), now_ms, more=True)
        capacity = executor.capacity()
        if capacity != self._capacity:
            self._capacity = capacity
            effects += engine.capacity(capacity, now_ms, executor.ahead(), executor.waiting_count, more=True)
        self._is_idle = True
        begins = engine.has_more and self._carry_out(effects + engine.settle(now_ms))
        if looks:
            self._look_ahead()
        elif has_reports or not begins:  # it was left to this turn, and each of the next may begin a job, too
            self._alarm.soon(now_ms)

    def _look_ahead(self) -> None:
        """Let time pass, see when it matters next, and leave the heart what has changed."""
        engine, now_ms = self._engine, self.clock.now_ms()
        if engine.has_more:
            self._carry_out(engine.settle(now_ms))
        deadline_ms = engine.deadline_ms()
        if deadline_ms is not None and deadline_ms <= now_ms:
            if deadline_ms + LATE_MS <= now_ms:
                self._network.catch_up()
            self._follow_wall(now_ms)
            self._carry_out(engine.tick(now_ms))
            deadline_ms = engine.deadline_ms()
            if deadline_ms is not None and deadline_ms <= now_ms:
                deadline_ms = now_ms + REST_MS
        self._alarm.set(deadline_ms, now_ms)
        if now_ms - self._shown_at_ms >= SHOW_EVERY_MS:
            self._show()

    def _on_wall_timer(self) -> None:
        self._follow_wall(self.clock.now_ms())
        self._wall_timer = self._loop.call_later(WALL_EVERY_S, self._on_wall_timer)

    def _follow_wall(self, now_ms: int) -> None:
        """The wall clock may have been set: what runs at times of day follows it."""
        ahead_ms = self.clock.ahead_ms()
        if ahead_ms is not None and abs(ahead_ms - self._ahead_ms) >= WALL_STEP_MS:
            self._ahead_ms = ahead_ms
            self._take_in(self._engine.time_of_day(ahead_ms, now_ms))

    def _show(self) -> None:
        """Leave the heart what it is to publish."""
        self._shown_at_ms = now_ms = self.clock.now_ms()
        self._engine.dropped(self._network.dropped())
        snapshot = self._engine.beat(now_ms)
        told = (snapshot.sender, [(it.joined, it.tasks) for it in snapshot.messages if isinstance(it, Heartbeat)])
        self._heart.show(snapshot, self._engine.beat_ms, news=told != self._shown)
        self._shown = told

    # --- what the network brings ----------------------------------------------------------------------------------

    def receive(self, frame: Frame, more: bool) -> None:
        """A frame from a member or a client; params of unknown origin are checked before anything is queued.

        `more`: others follow at once, and are acted on together with it.
        """
        if not self._running:
            return
        if frame.messages and any(isinstance(message, Request | GiveUp) for message in frame.messages):
            self._track_lookups(frame)
            frame = self._checked(frame)
        now_ms = self.clock.now_ms()
        effects = self._engine.receive(frame, now_ms, more=more)
        self._is_idle = True
        begins = self._carry_out(effects)
        if more:
            self.wake()
        elif effects or frame.to is not None:
            if not begins:
                self._alarm.soon(now_ms)
        elif self._beats_timer is None:  # a beat that changes nothing; its turn is that of those that come soon after
            self._beats_timer = self._loop.call_later(BEATS_TURN_S, self._after_beats)

    def _after_beats(self) -> None:
        self._beats_timer = None
        self._turn(looks=True)

    def peer_lost(self, life: Life) -> None:
        """A connection to that life was up, and is lost."""
        if self._running:
            self._take_in(self._engine.peer_lost(life, self.clock.now_ms()))

    def probed(self, life: Life, found: Listener) -> None:
        """A connect to the inbox of that life was tried."""
        if self._running:
            self._take_in(self._engine.probed(life, found, self.clock.now_ms()))

    def seeds(self, endpoints: list[str]) -> None:
        """Where others may be found, as it is known now."""
        if self._running:
            self._take_in(self._engine.seeds(endpoints, self.clock.now_ms()))

    def rejected(self, endpoint: str, why: str) -> None:
        """Who listens there wants nothing to do with this node."""
        self._telling.warn(f"! {endpoint} is no neighbour of cluster {self._network.cluster.name}: it says {why}")

    def known(self) -> set[tuple[NodeId, int]]:
        """Node and boot of each member that is alive."""
        lives = [it.member.life for it in self.members() if it.standing in (Standing.ALIVE, Standing.SUSPECT)]
        return {(life.node, life.boot) for life in lives}

    def _take_in(self, effects: list[Effect]) -> None:
        self._carry_out(effects)
        self.wake()

    def _track_lookups(self, frame: Frame) -> None:
        for message in frame.messages:
            if isinstance(message, GiveUp):
                self.lookups.forget((frame.sender, message.ref))
            elif isinstance(message, Request) and type(message.call) in LOOKUPS:
                repeat = partial(self.receive, replace(frame, messages=[message]), False)
                self.lookups.on_call((frame.sender, message.ref), message.call, repeat)

    def _without_held_answers(self, send: Send) -> Send:
        frame = send.frame
        kept = [
            it
            for it in frame.messages
            if not (isinstance(it, Response) and self.lookups.holds((frame.to, it.ref), it.answer))
        ]
        return send if len(kept) == len(frame.messages) else replace(send, frame=replace(frame, messages=kept))

    def _checked(self, frame: Frame) -> Frame:
        """A frame without the requests that make no sense; whoever sent those is told."""
        kept: list[Message] = []
        for message in frame.messages:
            if not isinstance(message, Request) or not isinstance(message.call, FromClient):
                kept.append(message)
                continue
            try:
                kept.append(replace(message, call=self._setup.boundary(message.call)))
            except ParamsInvalid as error:
                if isinstance(message.call, Enqueue) and self._engine.is_for_other_code(message.call):
                    kept.append(message)  # in a deploy, the client can be newer than this node
                    continue
                response = Response(message.ref, Refused(Refusal.PARAMS_INVALID, str(error)))
                self._network.carry_out(Send(frame.sender, Frame(self.me, frame.sender, [response])))
        return replace(frame, messages=kept)

    def _carry_out(self, effects: list[Effect]) -> bool:
        """Do what the engine wants, in its order. Returns: whether a worker begins now, whose report brings a turn."""
        begins = False
        was_idle, self._is_idle = self._is_idle, False  # effects of a call that is made meanwhile would overtake these
        for effect in effects:
            match effect:
                case Send():
                    self._network.carry_out(self._without_held_answers(effect) if self.lookups.pending else effect)
                case Reply():
                    if self.lookups.pending and self.lookups.holds(effect.ref, effect.answer):
                        continue
                    self._callers.on_reply(effect)
                    if type(effect.answer) is Left:
                        self._executor.begin_no_more()  # at once: whoever waits for the answer has its turn later
                case Start():
                    begins |= self._executor.submit(effect.runs)
                case Persist():
                    if self._journal is not None:
                        self._journal.append(effect)
                case Tell():
                    self._tell(effect.fact)
                case Stop():
                    stop = self._executor.interrupt if effect.requeue else self._executor.cancel
                    if not stop(effect.job):
                        self._carry_out(self._engine.cannot_stop(effect.job, self.clock.now_ms()))
                case _:
                    self._network.carry_out(effect)
        self._is_idle = was_idle and self._turn_handle is None
        return begins

    def _tell(self, fact: Fact) -> None:
        self._telling.tell(fact)
        self._setup.on_fact(fact)

    def listen(self) -> None:
        """Facts about jobs that go well are made only where somebody would read them."""
        self._engine.listening = self._log.isEnabledFor(logging.INFO) or self._setup.heard()
