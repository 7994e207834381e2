"""The demo's script: start three nodes, kill two of them while they work, and fetch the results.

The demo program is not a cluster member. It starts and kills processes, and uses a `zhero.Client` to query members and
results. It keeps only job ids and timestamps, so every result has to come from the cluster. The script has five steps:

- Start the nodes web-1 to web-3. web-1 enqueues the jobs for two thirds of the files.
- When 25 % of the files are finished, kill web-1, which is the primary of all jobs. Start web-4.
- When the cluster has recovered, the owner (the elected leader) enqueues the remaining jobs.
- When 60 % of the files are finished, enqueue a delayed job. Kill the owner, and start web-5.
- When all files are finished, fetch each result by its job id.

Every wait has a timeout. After a timeout, the script records a problem for the evaluation and continues.
"""

import asyncio
import os
import time
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zhero
from zhero._model.views.models import QueueName

from .analysis import FileCounts
from .evaluation import NodeKill, count_runs_by_node
from .processes import DemoNodeProcess, DemoNodes
from .run_log import FINISHED, STARTED, RunLogEntry, RunLogReader
from .screen import DemoScreen
from .snapshot import DemoSnapshot
from .tasks import DemoMemberInfo, analyse, ring, where_am_i

FIRST_NAMES = ("web-1", "web-2", "web-3")
WORKERS = 2
"""The number of workers per node.

With two workers, killing a node interrupts more than one job, and the demo still runs well on a small machine.
"""
FIRST_SHARE = 2 / 3
FIRST_KILL, SECOND_KILL = 0.25, 0.6
"""The fractions of the files that must be finished before the demo kills its first node and its second node."""
DELAY_S = 4.0
"""The delay of the demo's delayed job, in seconds.

The demo kills the owner during this delay, to show that the job survives.
"""

START_S = 40.0
"""The timeout for the first three nodes to start and form a cluster."""
RECOVERY_S = 40.0
"""The timeout for the cluster to recover after a node is killed."""
STALL_S = 20.0
"""How long the demo waits for the next file to be analyzed before it reports a problem."""
RESULTS_S = 60.0
"""The timeout for fetching the results of all jobs."""
BUSY_S = 2.0
"""How long the demo waits for a node to start a job, so that killing the node interrupts a job.

After this time, the demo kills the node even if the node is idle.
"""
FRESH_S = 0.01
POLL_EVERY_S = 0.15
READ_EVERY_S, WATCH_EVERY_S = 0.02, 0.002
# The demo's other jobs are only rarely in these queues.
FILE_QUEUES: tuple[QueueName, ...] = ("global", "local", "processing")
"""The queues in which the demo counts unfinished file analysis jobs."""
HEALTHY_POLLS_COUNT = 3
"""The number of consecutive status queries that must find the cluster healthy before the demo continues."""
CONCURRENT_REQUESTS_COUNT = 64
CLIENT_TIMEOUT_S = 3.0
"""The client's timeout for one reply."""


@dataclass(frozen=True, slots=True)
class DemoInput:
    """The source files to analyze, relative to `root`, and the `folder` for runtime files and the run log."""

    root: Path
    paths: Sequence[str]
    folder: Path


@dataclass(slots=True)
class DemoOutcome:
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
    results: dict[str, FileCounts] = field(default_factory=dict[str, FileCounts])
    has_delayed_result: bool = False
    delayed_due_at_s: float = 0.0
    duration_s: float = 0.0
    kills: list[NodeKill] = field(default_factory=list[NodeKill])
    entries: list[RunLogEntry] = field(default_factory=list[RunLogEntry])
    member_info: Mapping[str, DemoMemberInfo] = field(default_factory=dict[str, DemoMemberInfo])
    members: list[str] = field(default_factory=list[str])
    problems: list[str] = field(default_factory=list[str])


async def run_on_three_nodes(demo_input: DemoInput, screen: DemoScreen) -> DemoOutcome:
    """Run the demo's script and return its outcome.

    Raises:
        ChildProcessError: A required node exited unexpectedly or refused a batch.
        ZheroError, TimeoutError: The cluster did not form or does not reply.
    """
    cluster = f"demo-{os.getpid()}"  # a unique name, so that the demo never joins the user's own nodes
    run_log = demo_input.folder / "record"
    async with DemoNodes(demo_input.folder, run_log, cluster, WORKERS, screen.print_line) as nodes:
        with screen.live() as show:
            async with _monitoring(
                DemoMonitor(nodes, RunLogReader(run_log), cluster, len(demo_input.paths), show)
            ) as monitor:
                return await DemoScript(demo_input, nodes, monitor, screen).run()


# --- monitoring -------------------------------------------------------------------------------------------------------


class DemoMonitor:
    """A monitor that polls the cluster status and the log of job runs, and displays the progress."""

    def __init__(
        self, nodes: DemoNodes, run_log: RunLogReader, cluster: str, total: int, show: Callable[[DemoSnapshot], None]
    ) -> None:
        self.view: zhero.ClusterView | None = None
        self.polls_count = 0
        self.accepted = 0  # the number of files that have a job
        self.finished: set[str] = set()  # the files whose analysis has finished
        self.run_log = run_log
        self._nodes = nodes
        self._cluster = cluster
        self._total = total
        self._show = show
        self._since_s = time.monotonic()

    def _choose_node(self) -> DemoNodeProcess:
        """Return a running node to query for the status, preferably one that the demo is not about to kill."""
        owner = None if self.view is None else self.view.owner
        # A node that is killed during a query never replies.
        next_victims = {FIRST_NAMES[0], None if owner is None else owner.name}
        nodes = [item for item in self._nodes.running.values() if item.endpoint.done()]
        if not nodes:
            raise ChildProcessError("no running node is left to query")
        return min(nodes, key=lambda item: item.name in next_victims)

    @asynccontextmanager
    async def client(self, node: DemoNodeProcess | None = None) -> AsyncGenerator[zhero.Client]:
        """Open a client connected to `node`, or to a suitable node if none is given.

        Raises:
            NotReached: The node does not reply.
            ChildProcessError: No node is ready.
        """
        endpoint = (node or self._choose_node()).endpoint.result()
        runtime_dir = self._nodes.runtime_dir
        async with zhero.Client(self._cluster, endpoint, CLIENT_TIMEOUT_S, runtime_dir=runtime_dir) as client:
            yield client

    async def poll_forever(self) -> None:
        """Poll the cluster status and update the display until cancelled."""
        while True:
            try:
                node = self._choose_node()
                async with self.client(node) as client:
                    while self._choose_node() is node:
                        self.view = await client.status()
                        self.polls_count += 1
                        self._show(self.snapshot())
                        await asyncio.sleep(POLL_EVERY_S)
            except zhero.NotReached, ChildProcessError:  # the node is still starting, or has exited
                self._show(self.snapshot())
                await asyncio.sleep(POLL_EVERY_S)

    def snapshot(self) -> DemoSnapshot:
        """Return a snapshot built from the latest cluster status and the run log."""
        self.read_run_log()
        elapsed_s = time.monotonic() - self._since_s
        killed = {kill.node for kill in self._nodes.kills}
        return DemoSnapshot(
            elapsed_s, self.view, len(self.finished), self._total, count_runs_by_node(self.run_log.entries), killed
        )

    def read_run_log(self) -> None:
        """Read the new entries in the log of job runs, and add the files that were completed to `finished`."""
        self.finished.update(item.detail for item in self.run_log.read() if item.kind == FINISHED)

    def has_just_started(self, node: str) -> bool:
        """Return whether the node started a job so recently that the job is probably still running."""
        last = next((item for item in reversed(self.run_log.entries) if item.node == node), None)
        return last is not None and last.kind == STARTED and time.monotonic() - last.at_s < FRESH_S

    async def wait_until(self, condition: Callable[[], bool], within_s: float, every_s: float = READ_EVERY_S) -> bool:
        """Wait until `condition` is true, and keep reading the log of job runs meanwhile. Return False on timeout."""
        until_s = time.monotonic() + within_s
        while not condition():
            if time.monotonic() >= until_s:
                return False
            await asyncio.sleep(every_s)
            self.read_run_log()
        return True

    async def wait_until_healthy(self, within_s: float) -> bool:
        """Wait until every running node has joined the cluster, and every job has a primary and all its replicas.

        Returns:
            False on timeout.
        """
        polls_count = healthy_count = 0

        def stays_healthy() -> bool:
            nonlocal polls_count, healthy_count
            if polls_count != self.polls_count:
                polls_count = self.polls_count
                healthy_count = healthy_count + 1 if self._is_healthy() else 0
            return healthy_count >= HEALTHY_POLLS_COUNT

        return await self.wait_until(stays_healthy, within_s)

    def _is_healthy(self) -> bool:
        view = self.view
        # `degraded` alone is not enough, because it ignores the jobs of a dead primary that no node has taken over yet.
        if view is None or view.silent or view.degraded or view.owner is None:
            return False
        # The status is older than the run log, so the queues must hold at least the files that the log shows as
        # unfinished.
        if sum(view.queues[name] for name in FILE_QUEUES) < self.accepted - len(self.finished):
            return False
        alive = sorted(item.name for item in view.members if item.standing == "alive" and analyse.name in item.tasks)
        return alive == sorted(self._nodes.running)


@asynccontextmanager
async def _monitoring(monitor: DemoMonitor) -> AsyncGenerator[DemoMonitor]:
    polling = asyncio.create_task(monitor.poll_forever())
    try:
        yield monitor
    finally:
        polling.cancel()
        await asyncio.gather(polling, return_exceptions=True)


# --- the script -------------------------------------------------------------------------------------------------------


class DemoScript:
    """The demo's sequence of actions: it enqueues jobs, kills nodes and starts new nodes."""

    def __init__(self, demo_input: DemoInput, nodes: DemoNodes, monitor: DemoMonitor, screen: DemoScreen) -> None:
        self._input = demo_input
        self._nodes = nodes
        self._monitor = monitor
        self._screen = screen
        self._jobs: dict[str, str] = {}  # job id -> path
        self._outcome = DemoOutcome(kills=nodes.kills, problems=nodes.problems)

    async def run(self) -> DemoOutcome:
        await self._start_cluster()
        middle = max(1, int(len(self._input.paths) * FIRST_SHARE))
        started_s = time.monotonic()
        await self._enqueue(FIRST_NAMES[0], self._input.paths[:middle])
        await self._wait_for_progress(FIRST_KILL)
        await self._kill(FIRST_NAMES[0])
        await self._start("web-4")
        await self._wait_for_recovery(FIRST_NAMES[0])
        owner = self._owner()
        # Enqueue the last third only now, so that the owner still has unfinished jobs when it is killed, however fast
        # the machine is.
        await self._enqueue(owner, self._input.paths[middle:])
        await self._wait_for_progress(SECOND_KILL)
        delayed_id = await self._enqueue_delayed()
        await self._kill(owner)
        await self._start("web-5")
        await self._wait_for_recovery(owner)
        await self._wait_for_progress(1.0)
        self._outcome.duration_s = time.monotonic() - started_s
        await self._fetch_results(delayed_id)
        return self._outcome

    async def _start_cluster(self) -> None:
        for name in FIRST_NAMES:
            await self._nodes.start(name)
        for node in [*self._nodes.running.values()]:
            async with asyncio.timeout(START_S):
                await node.endpoint
        if not await self._monitor.wait_until_healthy(START_S):
            raise TimeoutError(f"{len(FIRST_NAMES)} nodes did not form a cluster within {START_S:.0f} s")
        self._screen.print_line(f"· {', '.join(FIRST_NAMES)} formed a cluster; {self._owner()} is the elected leader")

    async def _start(self, name: str) -> None:
        self._screen.print_line(f"· starting {name}")
        await self._nodes.start(name)

    async def _enqueue(self, name: str, paths: Sequence[str]) -> None:
        jobs = await self._nodes.running[name].enqueue(self._input.root, list(paths))
        self._jobs.update(jobs)
        self._outcome.accepted += jobs.values()
        self._monitor.accepted += len(jobs)
        self._screen.print_line(f"· {name} enqueued {len(jobs)} jobs")

    async def _kill(self, name: str) -> None:
        """Kill a node, preferably while it is running a job."""
        await self._monitor.wait_until(lambda: self._monitor.has_just_started(name), BUSY_S, WATCH_EVERY_S)
        await self._nodes.kill(name)
        self._screen.print_line(f"! killed {name} after {len(self._monitor.finished)} files")

    async def _wait_for_progress(self, fraction: float) -> None:
        """Wait until the given fraction of the files has been analyzed. Give up if no file finishes for `STALL_S`."""
        finished, count = self._monitor.finished, fraction * len(self._input.paths)
        while len(finished) < count:
            before = len(finished)
            if not await self._monitor.wait_until(lambda: len(finished) > before, STALL_S):  # noqa: B023  # awaited here
                self._report_problem(
                    f"no file analysis has finished for {STALL_S:.0f} s; "
                    f"status: {self._monitor.snapshot().format_line()}"
                )
                return

    async def _wait_for_recovery(self, killed: str) -> None:
        since_s = time.monotonic()
        if await self._monitor.wait_until_healthy(RECOVERY_S):
            elapsed_s = time.monotonic() - since_s
            self._screen.print_line(
                f"· recovered in {elapsed_s:.1f} s: 3 members, all jobs replicated, the leader is {self._owner()}"
            )
        else:
            self._report_problem(
                f"the cluster has not recovered {RECOVERY_S:.0f} s after {killed} was killed: "
                f"{self._monitor.snapshot().format_line()}"
            )

    def _owner(self) -> str:
        owner = None if self._monitor.view is None else self._monitor.view.owner
        living = [*self._nodes.running]
        return living[0] if owner is None or owner.name not in living else owner.name

    async def _enqueue_delayed(self) -> str:
        self._outcome.delayed_due_at_s = time.monotonic() + DELAY_S
        async with self._monitor.client() as client:
            job = await client.enqueue(ring.name, run_in=DELAY_S)
        self._screen.print_line(f"· enqueued a delayed job, due in {DELAY_S:.0f} s")
        return job.id

    async def _fetch_results(self, delayed_id: str) -> None:
        limit = asyncio.Semaphore(CONCURRENT_REQUESTS_COUNT)
        until_s = time.monotonic() + RESULTS_S

        async def fetch(client: zhero.Client, job: str) -> Any:
            async with limit:
                return await client.result(job, max(1.0, until_s - time.monotonic()))

        async with self._monitor.client() as client:
            jobs = [delayed_id, *self._jobs]
            answers = await asyncio.gather(*(fetch(client, job) for job in jobs), return_exceptions=True)
            outcome, missing = self._outcome, list[str]()
            for job, answer in zip(jobs, answers, strict=True):
                if isinstance(answer, BaseException):
                    missing.append(f"{job} {self._jobs.get(job, ring.name)}: {type(answer).__name__}: {answer}")
                elif job == delayed_id:
                    outcome.has_delayed_result = True
                else:
                    outcome.results[self._jobs[job]] = answer
            for item in missing[:5]:
                self._screen.print_line(f"! no result for {item}")
            outcomes = await (await client.enqueue(where_am_i.name)).outcomes(CLIENT_TIMEOUT_S)
            outcome.member_info = outcomes.results()
            view = await client.status()
        outcome.members = sorted(item.name for item in view.members if item.standing == "alive")
        self._monitor.read_run_log()
        outcome.entries = self._monitor.run_log.entries

    def _report_problem(self, text: str) -> None:
        self._outcome.problems.append(text)
        self._screen.print_line(f"! {text}")
