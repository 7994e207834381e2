"""The scenarios of the benchmark, the cluster on which one of them runs, and the clock that times it."""

import asyncio
import resource
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import zhero
from bench.processes import Child
from zhero._model.schema.requests import CountJobs, JobCounts
from zhero._runtime.channel import channel_of

IDLE_SHARE = 0.05
"""The share of a core below which the cluster counts as idle."""


@dataclass
class Rig:
    """What a scenario gets.

    Attributes:
        count: The size of the scenario.
        url: The URL of a PostgreSQL database, or "".
        peers: The processes of the other nodes.
        costs_s: The CPU time of each row, for one item or call.
    """

    count: int
    url: str = ""
    peers: Sequence[Child] = ()
    costs_s: dict[str, float] = field(default_factory=dict[str, float])

    @property
    def node(self) -> zhero.Node:
        hub = zhero.get_hub()
        assert isinstance(hub, zhero.Node)
        return hub

    async def cpu_s(self) -> float:
        """Return the CPU time of all nodes, and of the commands that have ended."""
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        of_peers: list[float] = [(await peer.ask("cpu"))["cpu_s"] for peer in self.peers]
        return time.process_time() + commands.ru_utime + commands.ru_stime + sum(of_peers)

    @asynccontextmanager
    async def row(self, name: str, items: int | None = None) -> AsyncGenerator[None]:
        """Time the block, and divide by `items`, which defaults to the size."""
        before_s = await self.cpu_s()
        yield
        self.costs_s[name] = (await self.cpu_s() - before_s) / (items or self.count)

    async def until_idle(self) -> None:
        """Wait until the cluster has finished its work in the background, such as writing the history."""
        for _ in range(30):
            before_s = await self.cpu_s()
            await asyncio.sleep(1.1)
            if await self.cpu_s() - before_s < IDLE_SHARE * (1 + len(self.peers)):
                return

    async def until_drained(self) -> None:
        """Wait until no job is ready or running."""

        async def is_drained() -> bool:
            counts = (await channel_of(self.node).request(CountJobs(), JobCounts)).queues  # A listing would scan.
            return not (counts["global"] or counts["local"] or counts["processing"])

        await until(is_drained)


Body = Callable[[Rig], Awaitable[None]]


@dataclass(frozen=True)
class Scenario:
    """Some rows that share their setup.

    Attributes:
        count: The small size. The large one is ten times that.
        has_cluster: Whether the benchmark starts the nodes. Otherwise the scenario starts one node itself.
    """

    body: Body
    count: int
    has_cluster: bool


SCENARIOS: dict[str, Scenario] = {}


def scenario(count: int, *, has_cluster: bool = True) -> Callable[[Body], None]:
    def register(body: Body) -> None:
        SCENARIOS[body.__name__] = Scenario(body, count, has_cluster)

    return register


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Wait for a condition, with growing pauses, so that the checks cost little."""
    pause_s = 0.01
    while not await condition():
        await asyncio.sleep(pause_s := min(0.5, 1.4 * pause_s))


async def finish(jobs: Iterable[zhero.Job[Any]]) -> None:
    await asyncio.gather(*[job.result() for job in jobs])
