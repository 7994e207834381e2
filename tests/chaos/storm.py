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

from zhero.core.limits import PROFILES

from .herd import Child, Herd, herd

NODES = 5
NODES_MAX = 7
LOAD_MS = 15
STEP_S = 0.5
"""Time for which the cluster runs under load after each fault."""


@dataclass(slots=True)
class Weathered:
    """The result of a storm. `faults` counts the injected faults by name."""

    accepted: int = 0
    repeated: int = 0
    troubles: Counter[str] = field(default_factory=Counter[str])


class Storm:
    """The fault injector for one cluster.

    Args:
        seed: The seed that selects the nodes to which faults are applied.
    """

    def __init__(self, of: Herd, seed: int, profile: str) -> None:
        self._of = of
        self._chance = random.Random(seed)
        it = PROFILES[profile]
        self._short_s = it.silence_ms / 2000
        self._long_s = (it.silence_ms + it.ping_ms + it.suspicion_ms) * 1.5 / 1000
        self.troubles: dict[str, Callable[[], Awaitable[None]]] = {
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
            "hold the GIL": self._hold,
        }

    async def begin(self) -> None:
        """Start five nodes that all enqueue jobs."""
        await self._of.start_all(NODES)
        for child in self._of.living:
            await self._load(child)

    async def trouble(self, name: str) -> None:
        """Inject the named fault into a healthy cluster, wait until it is healthy again, and check the logs."""
        await self._of.settled()
        self._of.note(f"--- {name}")
        await self.troubles[name]()
        await asyncio.sleep(STEP_S)
        await self._of.whole()
        self._of.check(ended=False)

    async def _load(self, child: Child) -> None:
        await child.ask("load", task="work", params={"ms": LOAD_MS}, gap=0.05, at_once=2)
        await child.ask("delayed", task="other", params={}, count=20, first=0.1, last=3)

    def _any(self) -> Child:
        return self._chance.choice(self._of.living)

    async def _join(self) -> None:
        if len(self._of.living) >= NODES_MAX:
            await self._of.leave(self._any())
        await self._load(await self._of.start())

    async def _leave(self) -> None:
        if len(self._of.living) <= NODES - 2:
            await self._load(await self._of.start())
        await self._of.leave(self._any())

    async def _kill(self) -> None:
        await self._of.kill(self._any())
        await self._load(await self._of.start())

    async def _kill_owner(self) -> None:
        await self._of.kill(await self._of.owner())
        await self._load(await self._of.start())

    async def _kill_beside_blocked(self) -> None:
        blocked, victim = self._chance.sample(self._of.living, 2)
        await blocked.ask("block_loop", seconds=self._short_s * 2)
        await asyncio.sleep(0.05)
        await self._of.kill(victim)
        await self._load(await self._of.start())

    async def _restart(self) -> None:
        await self._of.leave(self._any())
        await self._load(await self._of.start())

    async def _restart_all(self) -> None:
        for child in list(self._of.living):
            await self._of.leave(child)
            await self._load(await self._of.start())

    async def _stop_briefly(self) -> None:
        child = self._any()
        self._of.stop(child, faulted=False)
        await asyncio.sleep(self._short_s)
        self._of.go_on(child)

    async def _stop_long(self) -> None:
        child = self._any()
        self._of.stop(child)
        await asyncio.sleep(self._long_s)
        self._of.go_on(child)

    async def _block(self) -> None:
        child = self._any()
        await child.ask("block_loop", seconds=self._long_s)
        self._of.note(f"{child.name} is blocked")
        await asyncio.sleep(self._long_s)

    async def _hold(self) -> None:
        child = self._any()
        await child.ask("block_loop", seconds=self._short_s, in_c=True)
        self._of.note(f"{child.name} holds the GIL")
        await asyncio.sleep(self._short_s)


async def storm(rounds: int, seed: int, profile: str = "lan") -> Weathered:
    """Inject `rounds` faults, each kind about equally often, and check the logs.

    Raises:
        TrialFailed: A guarantee was violated.
    """
    done = Weathered()
    async with herd(("work", "other"), profile=profile) as of:
        it, chance = Storm(of, seed, profile), random.Random(seed)
        await it.begin()
        names: list[str] = []
        for _ in range(rounds):
            if not names:
                names = list(it.troubles)
                chance.shuffle(names)
            name = names.pop()
            await it.trouble(name)
            done.troubles[name] += 1
        await asyncio.gather(*(child.ask("stop_load") for child in of.living))
        await of.done()
        judgement = of.check()
        done.accepted, done.repeated = judgement.accepted, judgement.repeated
    return done
