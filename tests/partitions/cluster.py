"""A cluster of nodes in separate processes, controlled and observed by a test that is not a member.

The cluster runs in a `Lab`, where it can be partitioned. The nodes' records are collected in `Observations` for the
checker.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from pprint import pformat
from typing import Any

from tests.support.run_log import Run
from tests.support.supervisor import Member, Supervisor
from tests.support.trials import Timeout

from .lab import Lab
from .oracle import Observations

PORT = 7040
STATUS_S = 30.0
POLL_INTERVAL_S = 0.05
POLL_GAP_MAX_S = 0.1
"""Longest expected time between two polls. Any excess is attributed to a busy machine."""
NUMBERS_PER_NODE = 1_000_000
"""Each node numbers its enqueue calls from its own multiple of this value."""


class Cluster(Supervisor[Member]):
    """The node processes. Use it as a context manager, which ends all of them on exit.

    Args:
        lab: The network for the nodes.
        settings: Settings for every node, in addition to its name and addresses.
    """

    def __init__(self, folder: Path, lab: Lab, **settings: Any) -> None:
        super().__init__(folder)
        self._lab = lab
        self._settings = settings
        self._names: list[str] = []
        self._converged_at: list[float] = []

    async def __aexit__(self, *error: object) -> None:
        await super().__aexit__(*error)
        if any(error):
            (self.folder / "observations").write_text(pformat(self.observations, width=200))

    async def start(self, *names: str) -> None:
        """Start nodes concurrently, and wait until they are ready."""
        await asyncio.gather(*(self._start(name) for name in names))

    async def _start(self, name: str) -> None:
        self._names.append(name)
        endpoints = {node_name: f"tcp://{self._lab.address(node_name)}:{PORT}" for node_name in self._lab.names}
        settings = {"name": name, "cluster": "under-test", "runtime_dir": str(self.runtime_dir)}
        settings |= {"first": len(self._names) * NUMBERS_PER_NODE, "drain_timeout": 1, **self._settings}
        settings |= {"bind": endpoints[name], "join": list(endpoints.values()), "insecure": True}
        command = [sys.executable, "-m", "tests.partitions.member", json.dumps(settings), str(self.folder)]
        await self.add(Member(name, [*self._lab.inside(name), *command], self.log_of(name)))

    @property
    def observations(self) -> Observations:
        """What the nodes have recorded so far, with the cuts and the kills."""
        events = self.logs.read().others
        found = Observations(
            calls=[event.call for event in events["call"]],
            started_calls={event.number for event in events["asked"]},
            cuts=self._lab.cuts,
            converged_at=self._converged_at,
            kills={name: fault.since_s for name, faults in self.faults.items() for fault in faults},
            names=self._names,
        )
        for event in events["backups"]:
            found.backups[event.process].append((event.at, event.shard, event.names))
        return found

    def evidence(self) -> tuple[Observations, list[Run]]:
        """Return the observations and the runs of one moment, so that no run lacks the call that caused it."""
        return self.observations, self.logs.starts()

    def load(self, per_second: float) -> None:
        """Set the rate at which each node enqueues jobs."""
        for member in self.living:
            member.send("load", per_second=per_second)

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return each node's view of the cluster, by name."""
        async with asyncio.timeout(STATUS_S):
            found = await asyncio.gather(*(member.call("status") for member in self.living))
        return {member.name: status for member, status in zip(self.living, found, strict=True)}

    async def wait_converged(self, within_s: float, *, is_patient: bool = False) -> float:
        """Wait until all nodes agree on the members and on one owner, and return the seconds that this took.

        Args:
            is_patient: Whether to leave out delays that a busy machine causes.

        Raises:
            AssertionError: The time limit passed. The message shows each node's view.
        """
        return await self._until(self._has_converged, within_s, "the cluster has not converged", is_patient=is_patient)

    async def wait_replicated(self, within_s: float) -> float:
        """Wait as `wait_converged` does, and also until no job is under-replicated."""
        return await self._until(
            lambda statuses: (
                self._has_converged(statuses) and not any(status["degraded"] for status in statuses.values())
            ),
            within_s,
            "jobs are under-replicated, or the cluster has not converged",
        )

    async def wait_answered(self, within_s: float, *, is_patient: bool = False) -> float:
        """Wait until every enqueue call has been answered. See `wait_converged` for the result and errors."""
        return await self._until(
            lambda statuses: not any(status["waits"] for status in statuses.values()),
            within_s,
            "enqueue calls are still unanswered",
            is_patient=is_patient,
        )

    def _has_converged(self, statuses: dict[str, dict[str, Any]]) -> bool:
        all_names = sorted(member.name for member in self.living)
        owners = {status["owner"] for status in statuses.values()}
        views_agree = all(status["alive"] == all_names for status in statuses.values())
        return (
            views_agree
            and len(owners) == 1
            and [name for name, status in statuses.items() if status["is_owner"]] == list(owners)
        )

    async def _until(
        self,
        condition: Callable[[dict[str, dict[str, Any]]], bool],
        within_s: float,
        failure_message: str,
        *,
        is_patient: bool = False,
    ) -> float:
        began_s, timeout = time.monotonic(), Timeout(within_s, POLL_GAP_MAX_S if is_patient else inf)
        while True:
            statuses = await self.statuses()
            now_s = time.monotonic()
            if condition(statuses):
                if self._has_converged(statuses):
                    self._converged_at.append(now_s)
                return now_s - began_s
            if timeout.has_expired():
                raise self.failure(f"after {now_s - began_s:.1f} s {failure_message}: {json.dumps(statuses)}")
            await asyncio.sleep(POLL_INTERVAL_S)
