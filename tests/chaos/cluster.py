"""The cluster of a chaos trial, whose nodes run `member.py`.

The wall clocks of the processes differ by an hour or more, because no guarantee may depend on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path
from typing import Any

from tests.support.supervisor import Member, Supervisor
from tests.support.trials import trial_directory
from zhero._model.schema.limits import PROFILES

from .checker import CheckResult, check_logs

CONNECT_HEARTBEATS = 3
"""Number of heartbeats to wait for nodes to connect. Without a connection, a death is detected only by timeout."""
CLOCK_OFFSETS_S = (0.0, 3_600.0, -3_600.0)
"""The wall clock offsets that are given to the processes in rotation."""
MEMBER = """
import runpy, sys, time

ahead_s, wall, wall_ns = float(sys.argv.pop(1)), time.time, time.time_ns
time.time = lambda: wall() + ahead_s
time.time_ns = lambda: wall_ns() + round(ahead_s * 1e9)
runpy.run_module("tests.chaos.member", run_name="__main__", alter_sys=True)
"""


class Cluster(Supervisor[Member]):
    """The processes of one cluster.

    Args:
        tasks: The names of the tasks that each node defines.
        settings: The settings of each node, including the profile.
    """

    def __init__(self, folder: Path, tasks: Iterable[str], settings: dict[str, Any]) -> None:
        super().__init__(folder)
        self._tasks = list(tasks)
        self._settings = settings
        self._count = 0

    async def start(self, tasks: Iterable[str] | None = None, **settings: Any) -> Member:
        """Start a new process, and return it once its node is running."""
        self._count += 1
        name, ahead_s = f"n{self._count}", CLOCK_OFFSETS_S[self._count % len(CLOCK_OFFSETS_S)]
        config = {"name": name, "folder": str(self.folder), "settings": {**self._settings, **settings}}
        config["tasks"] = self._tasks if tasks is None else list(tasks)
        command = [sys.executable, "-c", MEMBER, str(ahead_s), json.dumps(config)]
        return await self.add(Member(name, command, self.log_of(name)))

    async def start_all(self, count: int, **settings: Any) -> None:
        """Start `count` processes, the first one before the others."""
        await self.start(**settings)
        await asyncio.gather(*(self.start(**settings) for _ in range(count - 1)))

    async def leave(self, child: Member) -> None:
        """Shut a process down gracefully, and check that it handed off all its jobs."""
        self.living.remove(child)
        self.note(f"{child.name} leaves")
        lost = await child.call("leave")
        if lost:
            raise self.failure(f"{child.name} left {lost} jobs behind")
        await self.wait_exited(child, 0)
        self.note(f"{child.name} has left")

    async def wait_healthy(self) -> None:
        """Wait until all nodes know each other and their tasks, agree on an owner, and are fully replicated."""

        async def is_satisfied() -> bool:
            states = await self.states()
            names = sorted(child.name for child in self.living)
            owners = {state["owner"] for state in states}
            return (
                all(state["alive"] == names and state["tasks"] and not state["degraded"] for state in states)
                and len(owners) == 1
                and owners <= set(names)
            )

        await self.until(is_satisfied, "the cluster did not become healthy")
        self.note("healthy")

    async def wait_stable(self) -> None:
        """Wait until the cluster is healthy and connected, so that the next death is detected immediately."""
        await self.wait_healthy()
        await asyncio.sleep(CONNECT_HEARTBEATS * PROFILES[self._settings["profile"]].heartbeat_ms / 1000)

    async def states(self) -> list[dict[str, Any]]:
        """Return each running node's view of the cluster."""
        return list(await asyncio.gather(*(child.call("state") for child in self.living if not child.is_suspended)))

    async def owner(self) -> Member:
        """Return the process that is the owner."""
        (name,) = {state["owner"] for state in await self.states()}
        return next(child for child in self.living if child.name == name)

    def check_logs(self, *, enqueuers_faulted: bool = True) -> CheckResult:
        """Check the logs so far against the guarantees, and return the result."""
        self.logs.read()
        return check_logs(self.logs, self.faults, enqueuers_faulted)

    def check(self, *, ended: bool = True, enqueuers_faulted: bool = True) -> CheckResult:
        """Check the logs, and raise on a violation. If `ended` is true, every accepted job must have finished.

        Raises:
            TrialFailed: A guarantee was violated.
        """
        result = self.check_logs(enqueuers_faulted=enqueuers_faulted)
        if not ended:
            result.lost.clear()
        if result.violations:
            raise self.failure(*result.violations)
        return result


@contextlib.asynccontextmanager
async def supervise(tasks: Iterable[str] = ("work",), **settings: Any) -> AsyncGenerator[Cluster]:
    """Provide a cluster without processes. Its files are kept if the trial raises an exception."""
    settings = {"cluster": "chaos", "drain_timeout": 20, "profile": "lan", **settings}
    with trial_directory("chaos") as folder:
        async with Cluster(folder, tasks, settings) as cluster:
            yield cluster
