"""A node: what an application starts, and through which it enqueues, asks and stops.

`async with Node(...)` lives on the application's own loop. `start()` and `stop()` are the same for synchronous code: a
loop of its own in a thread of its own; calls from other threads and loops find their way there. What decides stands in
the engine, what waits in the driver; here are settings, tasks and actions. A node that has stopped stays stopped.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any, Self, TypeVar, cast

from ._version import __version__
from .cluster.secrets import who_reads
from .core.limits import BOUNDS, PROFILES
from .core.schema.facts import DiskFailed, Fact, IdentityTaken, PeerDied, PeerLeft
from .core.schema.requests import Answer, Call
from .core.schema.values import FLOWS, PLANS, TaskSpec
from .errors import ConfigError, DataDirInvalid, NotRunning, ParamsInvalid, Snooze, TaskNotFound
from .hub import Hub
from .logger import LOG
from .runtime.adoption import Adoption, may_have_guests
from .runtime.clock import Clock
from .runtime.driver import Driver, Setup, journal_in
from .runtime.execution.forks import watch_forks
from .runtime.execution.greenlets import refuse_greenlets
from .runtime.execution.handlers import RUNNING, Handler, redacted
from .runtime.execution.main_module import refuse_while_imported
from .runtime.journal.data_dir import DataDir, slot
from .runtime.lifecycle import Lifecycle
from .runtime.network.network import Site
from .settings import resolve as settings
from .settings.process_kind import until_reloader
from .tasks.decorator import task
from .tasks.from_clients import taken_in
from .tasks.limits import refuse_different, with_all_tasks
from .tasks.loader import load
from .tasks.middleware import Around, around_enqueues, of_hub
from .tasks.origin import Draft
from .tasks.plans import Order
from .tasks.starts import starts_of, take_at
from .tasks.task import Task, internals, running_nodes
from .views.events import BUFFER_MAX_COUNT, Events, event_of
from .views.models import MemberView

F = TypeVar("F", bound=Callable[..., Any])

MEMBERS_PATIENCE_S = 10.0
"""How long another thread waits for a turn of the node's loop."""

COLOURS = ("black", "red", "green", "yellow", "blue", "magenta", "cyan", "white", "grey", "gray", "bold")
"""The origin's colours, which its `log` took in the place of a severity."""
SEVERITIES = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "notice": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}


class Node(Hub):
    """One process of the cluster.

    Args:
        tasks: a folder or file, a module, a task, or an iterable of those.
        name: shown to people; default: host and process id.
        bind: where to listen; default: loopback, a free port.
        join: endpoints of nodes to reach, also with names; default: the nodes of this user on this host.
        advertise: where others reach this node, if that is not where it is bound.
        profile: how fast members notice things: "fast", "lan" (the default) or "wan"; the same for all.
        cluster: nodes with the same one work together; default: from the project.
        workers: jobs run at once; 0: none. Default 8.
        backups: copies of each job that have to be at other members before it is accepted, 0 to 2; as far as there are
            others. Default 1.
        accept_timeout: seconds that an enqueue waits for these copies; then `NotAccepted`. Default 10.
        drain_timeout: seconds that work gets to end when the node stops. Default 25.
        solo_after: seconds after which it works alone where no neighbour can be reached. Default 5.
        stuck_after: seconds without a turn of its loop after which others give the node up. Default 60.
        partition: in a network that falls apart both sides work on ("available", the default), or only the larger one
            does ("majority"): elsewhere nothing starts, and an enqueue raises `NoMajority`. The same for all.
        quorum: with "majority": so many members have to see one another. Default: more than half of those seen last.
        max_running: jobs of all tasks that run at once in the whole cluster. Default: any number. The same for all.
        max_jobs, max_bytes, max_payload: limits; beyond them an enqueue is refused.
        id_ttl: seconds for which an id of the caller's own is remembered after its job has ended. The same for all.
            Default: 24 hours.
        data_dir: a directory of this node's own, for the journal of what has to survive the process; "auto": the first
            that is free of those of this project, `.zhero/CLUSTER/0, 1, ...`; "none": no journal. Default: as "auto",
            but the node never refuses a job or fails to start for its sake.
        durability: what an accepted job survives: "process" (the default): the death of every process; "power": a power
            cut too, at the price of a sync; "memory": nothing is kept.
        runtime_dir: where processes find one another; default: the user's own.
        secret: keeps out whoever does not hold it, see `zhero keygen`; several, the current one first, while it is
            changed. Default: one of this user on this host, and only this host reaches the node.
        secret_file: holds it, one a line.
        insecure: no secret and no encryption, on any bind: only in a network that is trusted wholly.
        key_file: holds a key of this node's own, see `zhero keygen --node`; in place of a secret, and with `allow`.
        allow: public keys of all that may take part, or files with one a line.
        middleware: what is around each run of a task, and each enqueue, the first one outermost: functions that return
            a context manager, or objects like `zhero.Middleware`. Not around runs in child processes
            (`executor="process"`): there only that of the task is.

    Raises:
        ConfigError, TaskInvalid, TaskDuplicate: before anything is started.
    """

    def __init__(
        self,
        tasks: str | Path | ModuleType | Task | Iterable[Any] | None = None,
        *,
        name: str | None = None,
        bind: str | None = None,
        join: str | Iterable[str] | None = None,
        advertise: str | None = None,
        profile: str | None = None,
        cluster: str | None = None,
        workers: int | None = None,
        backups: int | None = None,
        accept_timeout: float | None = None,
        drain_timeout: float | None = None,
        solo_after: float | None = None,
        stuck_after: float | None = None,
        partition: str | None = None,
        quorum: int | None = None,
        max_running: int | None = None,
        max_jobs: int | None = None,
        max_bytes: int | None = None,
        max_payload: int | None = None,
        id_ttl: float | None = None,
        data_dir: str | Path | None = None,
        durability: str | None = None,
        runtime_dir: str | Path | None = None,
        secret: str | Iterable[str] | None = None,
        secret_file: str | Path | None = None,
        insecure: bool | None = None,
        key_file: str | Path | None = None,
        allow: str | Iterable[str] | None = None,
        middleware: Iterable[Around] = (),
    ) -> None:
        super().__init__()
        self._middleware = of_hub(middleware)
        self.around = around_enqueues(self._middleware)
        self.settings = settings.resolve(
            name=name,
            bind=bind,
            join=join if join is None or isinstance(join, str) else list(join),
            advertise=advertise,
            profile=profile,
            cluster=cluster,
            workers=workers,
            backups=backups,
            accept_timeout=accept_timeout,
            drain_timeout=drain_timeout,
            solo_after=solo_after,
            stuck_after=stuck_after,
            partition=partition,
            quorum=quorum,
            max_running=max_running,
            max_jobs=max_jobs,
            max_bytes=max_bytes,
            max_payload=max_payload,
            id_ttl=id_ttl,
            data_dir=data_dir,
            durability=durability,
            runtime_dir=runtime_dir,
            secret=secret if secret is None or isinstance(secret, str) else list(secret),
            secret_file=secret_file,
            insecure=insecure,
            key_file=key_file,
            allow=allow if allow is None or isinstance(allow, str) else list(allow),
        )
        self.name = self.settings.name
        self.payload_max_bytes = self.settings.max_payload
        self._log = LOG
        self._actions: dict[str, Task] = {}
        self._tasks: dict[str, Task] = {}
        self._handlers: dict[str, Handler] = {}  # since the start its loop's alone
        self._tasks_lock = threading.RLock()
        self._driver: Driver | None = None
        self._place: DataDir | None = None
        self._adoption: Adoption | None = None
        self._life = Lifecycle(self.name, self.settings.drain_timeout, self._open, self._on_fork)
        self._events: weakref.WeakSet[Events] = weakref.WeakSet()
        given = self.settings.tasks or () if tasks is None else tasks
        several = isinstance(given, Iterable) and not isinstance(given, str | Mapping)
        self.set_tasks(cast("Iterable[Any]", given) if several else [given])

    # --- tasks and actions ----------------------------------------------------------------------------------------

    def set_tasks(self, tasks: Iterable[Any]) -> None:
        """These are the tasks from now on, besides the core ones; running jobs keep the code they have.

        Raises:
            TaskInvalid, TaskDuplicate: the tasks stay as they were.
        """
        found = {it.name: it for it in load([run_action, run_flow, run_plan, *tasks])}
        found.update(starts_of([*found.values()]))
        handlers = {name: internals(it).handler(self, self._middleware) for name, it in found.items()}
        with self._tasks_lock:
            refuse_different(internals(it).spec for it in found.values())
            self._tasks = found
            take_at(self, found.values())
            driver, specs = self._driver, self._specs()
            if driver is None or driver.is_here:
                self._use(handlers, specs)
            else:  # the engine is its loop's alone; whatever this thread enqueues comes after it
                with contextlib.suppress(RuntimeError):  # that loop is closed
                    driver.loop.call_soon_threadsafe(self._use, handlers, specs)

    def _use(self, handlers: dict[str, Handler], specs: list[TaskSpec]) -> None:
        self._handlers.clear()
        self._handlers.update(handlers)
        if self._driver is not None:
            self._driver.define(specs)

    def _specs(self) -> list[TaskSpec]:
        """What members are told of the tasks."""
        tasks = [internals(it) for it in self._tasks.values()]
        specs = [replace(it.spec, function=it.function_name, definition=it.job_options.definition) for it in tasks]
        return [with_all_tasks(spec, self.settings.max_running) for spec in specs]

    def task(self, fields: Mapping[str, object]) -> Draft:
        """A job in the origin's form, by the name of its task: `name`, `runAt`, `params`, `toAnnounce`.

        Raises:
            TaskNotFound, ParamsInvalid: see `Draft`.
        """
        return Draft(self, self.find_task, fields)

    @property
    def tasks(self) -> dict[str, Task]:
        """The tasks of this node by name."""
        return dict(self._tasks)

    def action(self, function: F) -> F:
        """Register a function as an action, which the core task `runAction` runs by its name."""
        self._actions[function.__name__] = task(name=function.__name__)(function)
        return function

    async def run_named_action(self, name: str, params: dict[str, Any]) -> Any:
        """Run an action here.

        Raises:
            TaskNotFound: there is none of that name.
        """
        it = self._actions.get(name)
        if it is None:
            raise TaskNotFound(f"no action named {name!r} on this node: register it with @node.action")
        result = internals(it).call(dict(internals(it).plain_params(params)), self)
        return await result if asyncio.iscoroutine(result) else result

    def log(self, message: str, severity: str = "info") -> None:
        """Write a line to the log `zhero`, with a severity or a colour. Sensitive params of the job are redacted."""
        if severity not in SEVERITIES and severity not in COLOURS:
            known = ", ".join([*SEVERITIES, *COLOURS])
            raise ParamsInvalid(f"log: no severity or colour {severity!r}; known are {known}")
        self._log.say(SEVERITIES.get(severity, logging.INFO), redacted(str(message)), severity)

    # --- life -----------------------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """Where it is in its life: "new", "starting", "running", "draining", "closing", "closed"; "forked": it lives in
        the process that this one was forked from."""
        return self._life.state.value

    @property
    def failure(self) -> str | None:
        """Why it has stopped by itself; None: it has not."""
        return self._life.failure

    async def __aenter__(self) -> Self:
        refuse_while_imported()  # here, as what it raises ends the import, and not a task of the loop
        await self._life.enter()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    async def _open(self, stack: AsyncExitStack) -> Driver:
        self._log.disabled = False  # `logging.config` silences all loggers before it, and failures are always told
        self.settings = it = self.settings.renamed()
        self.name = self._life.name = it.name
        refuse_greenlets()
        watch_forks()
        self.renew_ids()
        wrong = "" if it.secret_file is None else who_reads(it.secret_file)
        if wrong:
            self._log.warning("! %s: chmod 600 it, if this host has other users", wrong)
        cluster = it.as_cluster()
        place = self._place = self._data_dir()
        if place is not None:
            stack.callback(place.close)
        setup = Setup(
            site=Site(it.name, cluster, it.bind, it.advertise, __version__),
            workers=it.workers,
            limits=it.limits,
            profile=PROFILES[it.profile],
            stuck_after_ms=round(it.stuck_after * 1000),
            node=self,
            boundary=lambda call: taken_in(call, self._tasks),
            on_fact=self._on_fact,
            on_failure=self._life.on_failure,
            heard=lambda: bool(self._events),
            journal=None if place is None else partial(journal_in, place.folder, cluster, it.durability),
            is_journal_optional=it.is_journal_optional,
            clock=self._clock(),
        )
        driver = Driver(setup, self._handlers, self._log)
        stack.callback(self._retire)
        for other in list(running_nodes):
            if isinstance(other, Node) and other._life.is_forked:  # it stayed behind in the process that forked
                running_nodes.remove(other)
        await driver.open(stack)
        with self._tasks_lock:
            self._driver = driver
            driver.begin(self._specs())
        running_nodes.append(self)
        has_guests = may_have_guests(setup.site, driver.endpoint, majority=it.limits.majority)
        if place is not None and it.takes_a_slot and has_guests:
            self._adoption = adoption = Adoption(
                setup, it.slots, it.durability, driver.members, lambda: not driver.is_settled
            )
            stack.push_async_callback(adoption.close)
            driver.before_leaving = adoption.end
            driver.lookups.is_recovering = adoption.is_recovering
            adoption.begin()
        watching = asyncio.create_task(self._leave_to_child())
        stack.callback(lambda: watching.get_loop().is_closed() or watching.cancel())
        return driver

    async def _leave_to_child(self) -> None:
        """A process that serves by `app.run(debug=True)` only watches files from then on, and its child serves."""
        if await until_reloader():
            self._log.info("· node %s stops: this process only watches files now, and its child serves", self.name)
            self._life.stop_within(self.settings.drain_timeout)

    def _clock(self) -> Clock:
        return Clock()

    def _retire(self) -> None:
        if self in running_nodes:
            running_nodes.remove(self)
        for events in self._events:
            events.end()

    def _data_dir(self) -> DataDir | None:
        """The data directory, which is this node's from now on; None: it keeps nothing.

        Raises:
            DataDirLocked, DataDirInvalid: and how to mend it.
        """
        it = self.settings
        if it.data_dir is None or it.durability == "memory":
            return None
        if not it.takes_a_slot:
            return DataDir(it.data_dir)
        warnings: list[str] = []
        try:
            found = slot(it.data_dir, warnings, it.former_slots())
        except DataDirInvalid as error:
            if not it.is_journal_optional:
                raise
            self._log.warning("! node %s works without a journal: %s", it.name, error)
            return None
        for text in warnings:
            self._log.warning("! %s", text)
        return found

    async def aclose(self, drain_timeout: float | timedelta | None = None) -> int:
        """Stop: take nothing new, let work end for at most `drain_timeout` seconds. From any loop.

        Whoever is cancelled meanwhile waits no longer, and the node goes on stopping. Of several calls the one whose
        time is up first counts.
        In a job of this node it does not wait, as the node waits for that job.

        Returns:
            How many accepted jobs will not run, as nobody else has them.

        Raises:
            ConfigError: that is no span of time; the node runs on.
        """
        ended = self._life.stop_within(self._drain_s(drain_timeout))
        return 0 if ended is None or self._is_in_job() else await self._life.wait_ended()

    def _drain_s(self, given: float | timedelta | None) -> float:
        return self.settings.drain_timeout if given is None else _drain_seconds(given)

    def _is_in_job(self) -> bool:
        return self._driver is not None and self._driver.is_in_job

    async def wait_stopped(self) -> None:
        """Until the node has stopped, for whatever reason; on any loop.

        Raises:
            NotRunning: it has not been started.
        """
        if self.state in ("new", "forked"):
            raise self._life.refusal()
        await self._life.wait_ended()

    def start(self) -> None:
        """Start it from synchronous code, on a loop of its own in a thread of its own. If it runs already: nothing.

        If nobody stops it, it is stopped when the program ends.

        Raises:
            BindFailed, RuntimeDirInvalid: as when entered with `async with`; it may be started again then.
            NotRunning: it has been stopped.
        """
        refuse_while_imported()
        self._life.start()

    def stop(self, drain_timeout: float | timedelta | None = None) -> int:
        """The same as `aclose` for synchronous code, from any thread.

        On the node's own loop, and in a job of the node, it does not wait, as the node could not end then.
        """
        limit_s = self._drain_s(drain_timeout)
        if self._is_in_job():
            self._life.stop_within(limit_s)
            return 0
        return self._life.stop(limit_s)

    def _on_fork(self) -> None:
        """In a child that was forked: keep nothing open that has to end with the parent."""
        if self._driver is not None:
            self._driver.let_go()
        if self._place is not None:
            self._place.close()
        if self._adoption is not None:
            self._adoption.let_go()

    # --- members and events ---------------------------------------------------------------------------------------

    def members(self) -> list[MemberView]:
        """Who is in the cluster, as this node believes now: dead and departed members as long as they are remembered.

        From another thread than that of the node's loop it waits for a turn of that loop.

        Raises:
            NotRunning: the node does not run.
            TimeoutError: from another thread: the node's loop is blocked.
        """
        driver = self._running()
        if driver.is_here:
            return self._members(driver)
        found: concurrent.futures.Future[list[MemberView]] = concurrent.futures.Future()

        def look() -> None:
            try:
                found.set_result(self._members(driver))
            except BaseException as error:
                found.set_exception(error)

        try:
            driver.loop.call_soon_threadsafe(look)
        except RuntimeError:  # its loop is closed
            raise NotRunning(f"node {self.name} is not running") from None
        return found.result(MEMBERS_PATIENCE_S)

    def _members(self, driver: Driver) -> list[MemberView]:
        return [MemberView.of(status, driver.me) for status in driver.members()]

    @property
    def owner(self) -> MemberView | None:
        """The member that holds the delayed queue, as this node believes: any of them. See `members`.

        None while it is not known: before the node has joined, and for a moment after the owner has died.
        """
        return next((member for member in self.members() if member.owner), None)

    @property
    def is_owner(self) -> bool:
        """Whether this node holds the delayed queue. See `members`."""
        owner = self.owner
        return owner is not None and owner.is_me

    def events(self, buffer: int = BUFFER_MAX_COUNT) -> Events:
        """What happens from now on: to members, to this node, and to the jobs and tasks that it is in charge of.

        Args:
            buffer: so many unread events are kept; then the oldest are dropped, and `EventsDropped` says how many.

        Raises:
            NotRunning: the node does not run.
        """
        driver = self._running()
        events = Events(buffer)
        if driver.is_here:
            self._add_events(driver, events)
        else:
            driver.loop.call_soon_threadsafe(self._add_events, driver, events)
        return events

    def _add_events(self, driver: Driver, events: Events) -> None:
        if self not in running_nodes:
            events.end()
        else:
            self._events.add(events)
            driver.listen()

    def _on_fact(self, fact: Fact) -> None:
        """What the engine tells; on the loop."""
        if self._events:
            event = event_of(fact)
            if event is not None:
                for events in self._events:
                    events.push(event)
        if isinstance(fact, IdentityTaken):
            self._life.fail("another process has taken its identity")
        elif isinstance(fact, DiskFailed):
            self._life.fail("its journal can't be written")
        elif isinstance(fact, PeerDied | PeerLeft) and self._adoption is not None:
            self._adoption.look_soon()

    # --- the hub --------------------------------------------------------------------------------------------------

    def find_task(self, name: str) -> Task | None:
        """This node's own task of a name."""
        return self._tasks.get(name)

    async def ask(self, call: Call) -> Answer:
        """Put a call to the engine, from this node's loop or any other.

        Raises:
            NotRunning: the node does not run.
        """
        driver = self._running()
        if asyncio.get_running_loop() is driver.loop:
            return await driver.ask(call)
        return await asyncio.wrap_future(driver.ask_soon(call))

    def ask_soon(self, call: Call) -> concurrent.futures.Future[Answer]:
        """The same from any thread."""
        return self._running().ask_soon(call)

    def _running(self) -> Driver:
        driver = self._driver
        if driver is None or self._life.is_forked:
            raise self._life.refusal()
        return driver

    def waiting(self) -> contextlib.AbstractAsyncContextManager[None]:
        """While a job awaits another's result, its slot is another's."""
        driver = self._running()
        here = asyncio.get_running_loop() is driver.loop
        return driver.waiting() if here else contextlib.nullcontext()

    def waiting_sync(self) -> contextlib.AbstractContextManager[None]:
        """The same for a job in a thread."""
        return self._running().waiting_sync()


def _drain_seconds(given: object) -> float:
    span = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(span, int | float) or isinstance(span, bool) or math.isnan(span):
        raise ConfigError(f"drain_timeout = {given!r}: must be a number of seconds, or a timedelta; the node runs on")
    return min(max(0.0, span), BOUNDS["drain_timeout"][1])


@task(name="runAction", description="run the action named in params")
async def run_action(api: Node, action: str, **params: Any) -> Any:
    """The core task: an action is a function registered with `@node.action`; one that fails is a failed job."""
    return await api.run_named_action(action, params)


@task(name=FLOWS, description="wait for the steps of a flow")
async def run_flow(flow: str) -> None:
    """The core task of `zhero.Flow`: its jobs wait, and end with their flows. One that runs all the same waits on."""
    raise Snooze(run_in=3600)


@task(
    name=PLANS,
    description="enqueue what a schedule made at runtime is to enqueue",
    announce=False,
    result_ttl=0,
    retries=10**9,  # a schedule does not end because something went wrong
)
async def run_plan(api: Node, order: dict[str, Any]) -> None:
    """The core task of `node.plan`."""
    running = RUNNING.get()
    await api.follow_plan(Order.of({"order": order}), running.run.job)
