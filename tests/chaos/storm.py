"""A chaos trial that injects random faults, one after another, into five nodes under load.

The faults are kills, short and long suspensions, restarts, rolling restarts, joins, leaves, a blocked event loop, a
held GIL, and a kill while another node is blocked. Each fault starts once the cluster is healthy again. A job may run
twice only if its process was killed, or was suspended for long enough to be declared dead.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from tests.support.supervisor import Member
from zhero._model.schema.limits import PROFILES

from .cluster import Cluster, supervise

NODES = 5
NODES_MAX = 7
LOAD_MS = 15
STEP_S = 0.5
"""Time for which the cluster runs under load after each fault."""


@dataclass(slots=True)
class StormResult:
    """The result of a storm. `faults` counts the injected faults by name."""

    accepted: int = 0
    repeated: int = 0
    faults: Counter[str] = field(default_factory=Counter[str])


class Storm:
    """The fault injector for one cluster.

    Args:
        seed: The seed that selects the nodes to which faults are applied.
    """

    def __init__(self, supervisor: Cluster, seed: int, profile: str) -> None:
        self._supervisor = supervisor
        self._rng = random.Random(seed)
        timings = PROFILES[profile]
        self._short_s = timings.silence_ms / 2000
        self._long_s = (timings.silence_ms + timings.ping_ms + timings.suspicion_ms) * 1.5 / 1000
        self.faults: dict[str, Callable[[], Awaitable[None]]] = {
            "kill": self._kill,
            "kill the owner": self._kill_owner,
            "kill while another is blocked": self._kill_beside_blocked,
            "suspend briefly": self._stop_briefly,
            "suspend for long": self._stop_long,
            "restart": self._restart,
            "restart all": self._restart_all,
            "join": self._join,
            "leave": self._leave,
            "block": self._block,
            "hold the GIL": self._hold_gil,
        }

    async def start(self) -> None:
        """Start five nodes that all enqueue jobs."""
        await self._supervisor.start_all(NODES)
        for child in self._supervisor.living:
            await self._load(child)

    async def inject(self, name: str) -> None:
        """Inject the named fault into a healthy cluster, wait until it is healthy again, and check the logs."""
        await self._supervisor.wait_stable()
        self._supervisor.note(f"--- {name}")
        await self.faults[name]()
        await asyncio.sleep(STEP_S)
        await self._supervisor.wait_healthy()
        self._supervisor.check(ended=False)

    async def _load(self, child: Member) -> None:
        await child.call("load", task="work", params={"ms": LOAD_MS}, gap=0.05, at_once=2)
        await child.call("delayed", task="other", params={}, count=20, first=0.1, last=3)

    def _random_child(self) -> Member:
        return self._rng.choice(self._supervisor.living)

    async def _join(self) -> None:
        if len(self._supervisor.living) >= NODES_MAX:
            await self._supervisor.leave(self._random_child())
        await self._load(await self._supervisor.start())

    async def _leave(self) -> None:
        if len(self._supervisor.living) <= NODES - 2:
            await self._load(await self._supervisor.start())
        await self._supervisor.leave(self._random_child())

    async def _kill(self) -> None:
        await self._supervisor.kill(self._random_child())
        await self._load(await self._supervisor.start())

    async def _kill_owner(self) -> None:
        await self._supervisor.kill(await self._supervisor.owner())
        await self._load(await self._supervisor.start())

    async def _kill_beside_blocked(self) -> None:
        blocked, victim = self._rng.sample(self._supervisor.living, 2)
        await blocked.call("block_loop", seconds=self._short_s * 2)
        await asyncio.sleep(0.05)
        await self._supervisor.kill(victim)
        await self._load(await self._supervisor.start())

    async def _restart(self) -> None:
        await self._supervisor.leave(self._random_child())
        await self._load(await self._supervisor.start())

    async def _restart_all(self) -> None:
        for child in list(self._supervisor.living):
            await self._supervisor.leave(child)
            await self._load(await self._supervisor.start())

    async def _stop_briefly(self) -> None:
        child = self._random_child()
        self._supervisor.suspend(child, faulted=False)
        await asyncio.sleep(self._short_s)
        self._supervisor.resume(child)

    async def _stop_long(self) -> None:
        child = self._random_child()
        self._supervisor.suspend(child)
        await asyncio.sleep(self._long_s)
        self._supervisor.resume(child)

    async def _block(self) -> None:
        child = self._random_child()
        await child.call("block_loop", seconds=self._long_s)
        self._supervisor.note(f"{child.name} is blocked")
        await asyncio.sleep(self._long_s)

    async def _hold_gil(self) -> None:
        child = self._random_child()
        await child.call("block_loop", seconds=self._short_s, in_c=True)
        self._supervisor.note(f"{child.name} holds the GIL")
        await asyncio.sleep(self._short_s)


async def storm(rounds: int, seed: int, profile: str = "lan") -> StormResult:
    """Inject `rounds` faults, each kind about equally often, and check the logs.

    Raises:
        TrialFailed: A guarantee was violated.
    """
    result = StormResult()
    async with supervise(("work", "other"), profile=profile) as supervisor:
        injector, rng = Storm(supervisor, seed, profile), random.Random(seed)
        await injector.start()
        names: list[str] = []
        for _ in range(rounds):
            if not names:
                names = list(injector.faults)
                rng.shuffle(names)
            name = names.pop()
            await injector.inject(name)
            result.faults[name] += 1
        await asyncio.gather(*(child.call("stop_load") for child in supervisor.living))
        await supervisor.wait_finished()
        checked = supervisor.check()
        result.accepted, result.repeated = checked.accepted, checked.repeated
    return result
