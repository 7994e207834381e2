"""The demo's script: start three nodes, kill two of them while they work, and fetch the results.

The demo program is not a cluster member. It starts and kills processes, and uses a `zhero.Client` to query members and
results. It keeps only job ids and timestamps, so every result has to come from the cluster.

    at the start               start web-1 to web-3; web-1 enqueues two thirds of the files
    25 % finished              kill web-1, the primary of all jobs; start web-4
    cluster healthy again      the owner of the delayed shard enqueues the last third
    60 % finished              enqueue a delayed job; kill the owner; start web-5
    all finished               fetch each result by its job id

The owner enqueues the last third so that it still has unfinished jobs when it is killed, however fast the machine is.
Every wait has a timeout. After a timeout the script records a problem for the evaluation and continues.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zhero

from ..views.models import QueueName
from .analysis import Counts
from .nodes import NodeProcess, Nodes
from .picture import Picture
from .record import BEGAN, ENDED, Entry, Record
from .screen import Screen
from .tasks import Place, analyse, ring, where_am_i
from .verdict import Kill, shares

FIRST_NAMES = ("web-1", "web-2", "web-3")
WORKERS = 2
"""The workers per node: enough that a kill interrupts several runs, and few enough for a small machine."""
FIRST_SHARE = 2 / 3
FIRST_KILL, SECOND_KILL = 0.25, 0.6
"""The fraction of files that have finished at each of the two kills."""
RING_IN_S = 4.0
"""The delay of the delayed job, chosen so that it is due after its owner has died and another node has taken over."""

START_S = 40.0
MEND_S = 40.0
STALL_S = 20.0
RESULTS_S = 60.0
"""The timeouts for the first nodes to start, for recovery after a kill, for the next file, and for all results."""
BUSY_S = 2.0
"""The maximum time to wait for a node to start a job before killing it."""
FRESH_S = 0.01
LOOK_EVERY_S = 0.15
READ_EVERY_S, WATCH_EVERY_S = 0.02, 0.002
WITH_FILES: tuple[QueueName, ...] = ("global", "local", "processing")
"""The queues that hold the analysis jobs. The demo's other jobs are rarely in these queues."""
STEADY_LOOKS = 3
"""The number of consecutive polls that must find the cluster healthy."""
ASKED_AT_ONCE_COUNT = 64
PATIENCE_S = 3.0
"""The client's timeout for one reply."""


@dataclass(frozen=True, slots=True)
class Order:
    """The files to analyze and the demo's working directory.

    Attributes:
        root: The directory that contains the source files.
        paths: The source files, relative to `root`.
        folder: The directory for the nodes' runtime files and the run log.
    """

    root: Path
    paths: Sequence[str]
    folder: Path


@dataclass(slots=True)
class Taken:
    """Everything that the script collected from the cluster.

    Attributes:
        accepted: The file of each accepted job.
        results: The counts that the cluster returned, keyed by file.
        has_delayed_result: Whether the cluster returned the result of the delayed job.
        delayed_due_at_s: The earliest time at which the delayed job was allowed to run.
        duration_s: The time from the first enqueue call until the last analysis finished.
        kills: The kills, in order.
        entries: The contents of the run log.
        member_info: The process and platform of each member.
        members: The names of the members that are alive at the end.
        problems: A message for each thing that went wrong.
    """

    accepted: list[str] = field(default_factory=list[str])
    results: dict[str, Counts] = field(default_factory=dict[str, Counts])
    rang: bool = False
    ring_at_s: float = 0.0
    took_s: float = 0.0
    kills: list[Kill] = field(default_factory=list[Kill])
    entries: list[Entry] = field(default_factory=list[Entry])
    places: Mapping[str, Place] = field(default_factory=dict[str, Place])
    members: list[str] = field(default_factory=list[str])
    troubles: list[str] = field(default_factory=list[str])


async def run_on_three_nodes(order: Order, screen: Screen) -> Taken:
    """Run the demo's script and return its outcome.

    Raises:
        ChildProcessError: A required node exited unexpectedly or refused a batch.
        ZheroError, TimeoutError: The cluster did not form or does not reply.
    """
    cluster = f"demo-{os.getpid()}"  # a unique name, so that the demo never joins the user's own nodes
    record = order.folder / "record"
    async with Nodes(order.folder, record, cluster, WORKERS, screen.line) as nodes:
        with screen.live() as show:
            async with _watching(Watch(nodes, Record(record), cluster, len(order.paths), show)) as watch:
                return await Story(order, nodes, watch, screen).tell()


# --- monitoring -------------------------------------------------------------------------------------------------------


class Watch:
    """A monitor that polls the cluster status and the run log, and displays them."""

    def __init__(self, nodes: Nodes, record: Record, cluster: str, total: int, show: Callable[[Picture], None]) -> None:
        self.view: zhero.ClusterView | None = None
        self.looks = 0
        self.accepted = 0  # the number of files that have a job
        self.ended: set[str] = set()  # the files whose analysis has finished
        self.record = record
        self._nodes = nodes
        self._cluster = cluster
        self._total = total
        self._show = show
        self._since_s = time.monotonic()

    def _chosen(self) -> NodeProcess:
        """Choose a node to query, avoiding the nodes that will be killed next and so might never reply.

        Raises:
            ChildProcessError: No node is ready.
        """
        owner = None if self.view is None else self.view.owner
        doomed = {FIRST_NAMES[0], None if owner is None else owner.name}
        nodes = [it for it in self._nodes.living.values() if it.endpoint.done()]
        if not nodes:
            raise ChildProcessError("no running node is left to query")
        return min(nodes, key=lambda it: it.name in doomed)

    @asynccontextmanager
    async def client(self, node: NodeProcess | None = None) -> AsyncGenerator[zhero.Client]:
        """Open a client connected to `node`, or to a suitable node if none is given.

        Raises:
            NotReached: The node does not reply.
            ChildProcessError: No node is ready.
        """
        endpoint = (node or self._chosen()).endpoint.result()
        runtime_dir = self._nodes.runtime_dir
        async with zhero.Client(self._cluster, endpoint, PATIENCE_S, runtime_dir=runtime_dir) as client:
            yield client

    async def look_on(self) -> None:
        """Poll the cluster status and update the display until cancelled."""
        while True:
            try:
                node = self._chosen()
                async with self.client(node) as client:
                    while self._chosen() is node:
                        self.view = await client.status()
                        self.looks += 1
                        self._show(self.picture())
                        await asyncio.sleep(LOOK_EVERY_S)
            except (zhero.NotReached, ChildProcessError):  # the node is still starting, or has exited
                self._show(self.picture())
                await asyncio.sleep(LOOK_EVERY_S)

    def picture(self) -> Picture:
        """Return a snapshot built from the latest cluster status and the run log."""
        self.read()
        after_s = time.monotonic() - self._since_s
        killed = {kill.node for kill in self._nodes.kills}
        return Picture(after_s, self.view, len(self.ended), self._total, shares(self.record.entries), killed)

    def read(self) -> None:
        """Read the new entries of the run log and update `finished`."""
        self.ended.update(it.what for it in self.record.read() if it.kind == ENDED)

    def has_just_begun(self, node: str) -> bool:
        """Return whether a node started an analysis so recently that it is probably still running."""
        last = next((it for it in reversed(self.record.entries) if it.node == node), None)
        return last is not None and last.kind == BEGAN and time.monotonic() - last.at_s < FRESH_S

    async def until(self, condition: Callable[[], bool], within_s: float, every_s: float = READ_EVERY_S) -> bool:
        """Wait until `condition` is true, reading the run log meanwhile. Return false on timeout."""
        until_s = time.monotonic() + within_s
        while not condition():
            if time.monotonic() >= until_s:
                return False
            await asyncio.sleep(every_s)
            self.read()
        return True

    async def until_whole(self, within_s: float) -> bool:
        """Wait until every running node is a member, and every job has a primary and all its replicas.

        Checking `degraded` is not enough, because it does not count jobs that no node has taken over yet.

        Returns:
            False on timeout.
        """
        looks = steady = 0

        def is_whole() -> bool:
            nonlocal looks, steady
            if looks != self.looks:
                looks = self.looks
                steady = steady + 1 if self._is_whole() else 0
            return steady >= STEADY_LOOKS

        return await self.until(is_whole, within_s)

    def _is_whole(self) -> bool:
        view = self.view
        if view is None or view.silent or view.degraded or view.owner is None:
            return False
        # The status is older than the run log, so the queues must hold at least the files that the log shows as
        # unfinished.
        if sum(view.queues[name] for name in WITH_FILES) < self.accepted - len(self.ended):
            return False
        alive = sorted(it.name for it in view.members if it.standing == "alive" and analyse.name in it.tasks)
        return alive == sorted(self._nodes.living)


@asynccontextmanager
async def _watching(watch: Watch) -> AsyncGenerator[Watch]:
    looking = asyncio.create_task(watch.look_on())
    try:
        yield watch
    finally:
        looking.cancel()
        await asyncio.gather(looking, return_exceptions=True)


# --- the script -------------------------------------------------------------------------------------------------------


class Story:
    """The sequence of enqueues, kills and restarts that the demo performs."""

    def __init__(self, order: Order, nodes: Nodes, watch: Watch, screen: Screen) -> None:
        self._order = order
        self._nodes = nodes
        self._watch = watch
        self._screen = screen
        self._jobs: dict[str, str] = {}  # job id -> path
        self._taken = Taken(kills=nodes.kills, troubles=nodes.troubles)

    async def tell(self) -> Taken:
        """Run all steps and return the outcome."""
        await self._begin()
        middle = max(1, int(len(self._order.paths) * FIRST_SHARE))
        started_s = time.monotonic()
        await self._enqueue(FIRST_NAMES[0], self._order.paths[:middle])
        await self._until_ended(FIRST_KILL)
        await self._kill(FIRST_NAMES[0])
        await self._start("web-4")
        await self._mend(FIRST_NAMES[0])
        owner = self._owner()
        await self._enqueue(owner, self._order.paths[middle:])
        await self._until_ended(SECOND_KILL)
        ring_id = await self._enqueue_delayed()
        await self._kill(owner)
        await self._start("web-5")
        await self._mend(owner)
        await self._until_ended(1.0)
        self._taken.took_s = time.monotonic() - started_s
        await self._ask_for_results(ring_id)
        return self._taken

    async def _begin(self) -> None:
        for name in FIRST_NAMES:
            await self._nodes.start(name)
        for node in [*self._nodes.living.values()]:
            async with asyncio.timeout(START_S):
                await node.endpoint
        if not await self._watch.until_whole(START_S):
            raise TimeoutError(f"{len(FIRST_NAMES)} nodes did not form a cluster within {START_S:.0f} s")
        self._screen.line(f"· {', '.join(FIRST_NAMES)} formed a cluster; {self._owner()} owns the delayed queue")

    async def _start(self, name: str) -> NodeProcess:
        self._screen.line(f"· starting {name}")
        return await self._nodes.start(name)

    async def _enqueue(self, name: str, paths: Sequence[str]) -> None:
        jobs = await self._nodes.living[name].enqueue(self._order.root, list(paths))
        self._jobs.update(jobs)
        self._taken.accepted += jobs.values()
        self._watch.accepted += len(jobs)
        self._screen.line(f"· {name} enqueued {len(jobs)} jobs")

    async def _kill(self, name: str) -> None:
        """Kill a node, preferably while it is running a job."""
        await self._watch.until(lambda: self._watch.has_just_begun(name), BUSY_S, WATCH_EVERY_S)
        await self._nodes.kill(name)
        self._screen.line(f"! killed {name} after {len(self._watch.ended)} files")

    async def _until_ended(self, part: float) -> None:
        """Wait until a fraction of the files has finished, or until progress stalls."""
        ended, count = self._watch.ended, part * len(self._order.paths)
        while len(ended) < count:
            before = len(ended)
            if not await self._watch.until(lambda: len(ended) > before, STALL_S):  # noqa: B023  # awaited here
                self._trouble(f"no file has finished for {STALL_S:.0f} s: {self._watch.picture().line()}")
                return

    async def _mend(self, killed: str) -> None:
        since_s = time.monotonic()
        if await self._watch.until_whole(MEND_S):
            after_s = time.monotonic() - since_s
            self._screen.line(f"· recovered in {after_s:.1f} s: 3 members, fully replicated, owner {self._owner()}")
        else:
            self._trouble(f"not recovered {MEND_S:.0f} s after {killed} was killed: {self._watch.picture().line()}")

    def _owner(self) -> str:
        owner = None if self._watch.view is None else self._watch.view.owner
        living = [*self._nodes.living]
        return living[0] if owner is None or owner.name not in living else owner.name

    async def _enqueue_delayed(self) -> str:
        self._taken.ring_at_s = time.monotonic() + RING_IN_S
        async with self._watch.client() as client:
            job = await client.enqueue(ring.name, run_in=RING_IN_S)
        self._screen.line(f"· enqueued a delayed job, due in {RING_IN_S:.0f} s")
        return job.id

    async def _ask_for_results(self, ring_id: str) -> None:
        limit = asyncio.Semaphore(ASKED_AT_ONCE_COUNT)
        until_s = time.monotonic() + RESULTS_S

        async def ask(client: zhero.Client, job: str) -> Any:
            async with limit:
                return await client.result(job, max(1.0, until_s - time.monotonic()))

        async with self._watch.client() as client:
            jobs = [ring_id, *self._jobs]
            answers = await asyncio.gather(*(ask(client, job) for job in jobs), return_exceptions=True)
            taken, missing = self._taken, list[str]()
            for job, answer in zip(jobs, answers, strict=True):
                if isinstance(answer, BaseException):
                    missing.append(f"{job} {self._jobs.get(job, ring.name)}: {type(answer).__name__}: {answer}")
                elif job == ring_id:
                    taken.rang = True
                else:
                    taken.results[self._jobs[job]] = answer
            for it in missing[:5]:
                self._screen.line(f"! no result for {it}")
            told = await (await client.enqueue(where_am_i.name)).outcomes(PATIENCE_S)
            taken.places = told.results()
            view = await client.status()
        taken.members = sorted(it.name for it in view.members if it.standing == "alive")
        self._watch.read()
        taken.entries = self._watch.record.entries

    def _trouble(self, text: str) -> None:
        self._taken.troubles.append(text)
        self._screen.line(f"! {text}")
