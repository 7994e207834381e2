"""A cluster of nodes in separate processes, controlled and observed by a test that is not a member.

Each node exits when its stdin closes, so it also exits if the test is killed. The nodes' reports are collected in
`Observations` for the checker. The cluster runs either on the host's network or in a `Lab`, where it can be
partitioned.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from pprint import pformat
from types import TracebackType
from typing import Any, Self

from .lab import Lab
from .oracle import Observations, Run, read

MEMBER = Path(__file__).with_name("member.py")
PORT = 7040
READY_S = 30.0
END_S = 10.0
POLL_INTERVAL_S = 0.05
POLL_GAP_MAX_S = 0.1
"""Longest expected time between two polls. Any excess is attributed to a busy machine."""
LINE_MAX_BYTES = 1 << 20
NUMBERS_PER_NODE = 1_000_000
"""Each node numbers its enqueue calls from its own multiple of this value."""


class NodeProcess:
    """A handle for one node process."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process
        self.ready = asyncio.Event()
        self.is_stopping = False  # it was asked to stop, or killed
        self.listening: list[asyncio.Task[None]] = []
        self.pending_status: asyncio.Future[dict[str, Any]] | None = None

    def send(self, *values: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(values).encode() + b"\n")

    async def status(self) -> dict[str, Any]:
        """Request and return the node's view of the cluster."""
        if self.pending_status is None or self.pending_status.done():
            self.pending_status = asyncio.get_running_loop().create_future()
            self.send("status")
        return await asyncio.wait_for(asyncio.shield(self.pending_status), READY_S)


class Cluster:
    """The node processes, by name. Use it as a context manager, which ends all of them on exit.

    If the block raises, the nodes' reports and output are saved in the folder.

    Args:
        folder: The location of the run log and the runtime directory.
        lab: The network for the nodes, or None for the host's network.
        settings: Settings for every node, in addition to its name and addresses.
    """

    def __init__(self, folder: Path, lab: Lab | None = None, **settings: Any) -> None:
        self.observations = Observations()
        self.members: dict[str, NodeProcess] = {}
        self.errors: list[str] = []
        self.output: list[str] = []
        self._folder = folder
        self._record = folder / "record.jsonl"
        self._runtime_dir = folder / "runtime"
        self._lab = lab
        self._settings = settings
        self._count = 0
        if lab is not None:
            self.observations.cuts = lab.cuts

    async def __aenter__(self) -> Self:
        self._runtime_dir.mkdir(mode=0o700, exist_ok=True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        members = [*self.members.values()]
        for member in members:
            member.is_stopping = True
            if member.process.stdin is not None:
                member.process.stdin.close()
        try:
            async with asyncio.timeout(END_S):
                await asyncio.gather(*(member.process.wait() for member in members))
        except TimeoutError:
            pass
        finally:
            for member in members:
                await self._end(member)
            if error is not None:
                (self._folder / "observations").write_text(pformat(self.observations, width=200))
                (self._folder / "output").write_text("\n".join(self.output))

    async def _end(self, member: NodeProcess) -> None:
        if member.process.returncode is None:
            member.process.kill()
        await member.process.wait()
        await asyncio.gather(*member.listening)

    # --- starting and killing -------------------------------------------------------------------------------------

    async def start(self, *names: str) -> None:
        """Start nodes concurrently, and wait until they are ready."""
        await asyncio.gather(*(self._start(name) for name in names))

    async def _start(self, name: str) -> None:
        self._count += 1
        settings = {"name": name, "cluster": "under-test", "runtime_dir": str(self._runtime_dir)}
        settings |= {"first": self._count * NUMBERS_PER_NODE, "drain_timeout": 1, **self._settings}
        inside: list[str] = []
        if self._lab is not None:
            endpoints = {node_name: f"tcp://{self._lab.address(node_name)}:{PORT}" for node_name in self._lab.names}
            settings |= {"bind": endpoints[name], "join": list(endpoints.values()), **OPEN}
            inside = self._lab.inside(name)
        process = await asyncio.create_subprocess_exec(
            *inside,
            sys.executable,
            str(MEMBER),
            json.dumps(settings),
            str(self._record),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=LINE_MAX_BYTES,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(MEMBER.parents[2]), *_path()])},
        )
        member = self.members[name] = NodeProcess(name, process)
        self.observations.names.append(name)
        member.listening = [asyncio.create_task(self._listen(member))]
        async with asyncio.timeout(READY_S):
            await member.ready.wait()
        if self.errors:
            raise ChildProcessError(self.errors[0])

    async def kill(self, name: str) -> None:
        """Kill a node with SIGKILL."""
        member = self.members.pop(name)
        member.is_stopping = True
        self.observations.kills[name] = time.monotonic()
        await self._end(member)

    # --- reports from the nodes ---------------------------------------------------------------------------------------

    async def _listen(self, member: NodeProcess) -> None:
        assert member.process.stdout is not None
        while line := await member.process.stdout.readline():
            try:
                kind, *fields = json.loads(line)
            except ValueError:  # a traceback, or half a line of a killed node
                self.output.append(f"{member.name}: {line.decode(errors='replace').rstrip()}")
                continue
            self._handle_report(member, kind, fields)
        code = await member.process.wait()
        if not member.is_stopping:
            self.errors.append(f"{member.name} exited unexpectedly with exit code {code}: {self.output[-3:]}")
        member.ready.set()
        if member.pending_status is not None and not member.pending_status.done():
            member.pending_status.cancel()

    def _handle_report(self, member: NodeProcess, kind: str, fields: list[Any]) -> None:
        if kind == "ready":
            member.ready.set()
        elif kind == "asked":
            self.observations.started_calls.add(fields[0])
        elif kind == "call":
            self.observations.calls.append(fields[0])
        elif kind == "copies":
            self.observations.backups[member.name].append((fields[0], fields[1], fields[2]))
        elif kind == "status" and member.pending_status is not None:
            member.pending_status.set_result(fields[0])
        else:
            self.output.append(f"{member.name}: {' '.join(map(str, fields))}")

    # --- commands and waiting -----------------------------------------------------------------------------------------

    def load(self, per_second: float) -> None:
        """Set the rate at which each node enqueues jobs."""
        for member in self.members.values():
            member.send("load", per_second)

    def runs(self) -> list[Run]:
        """Return the runs that the tasks have recorded so far."""
        return read(self._record)

    async def statuses(self) -> dict[str, dict[str, Any]]:
        """Return each node's view of the cluster, by name."""
        members = list(self.members.values())
        found = await asyncio.gather(*(member.status() for member in members))
        return {member.name: status for member, status in zip(members, found, strict=True)}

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
        all_names = sorted(self.members)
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
        began_s = polled_at_s = time.monotonic()
        while True:
            statuses = await self.statuses()
            if self.errors:
                raise AssertionError(self.errors[0])
            now_s = time.monotonic()
            if condition(statuses):
                if self._has_converged(statuses):
                    self.observations.converged_at.append(now_s)
                return now_s - began_s
            within_s -= min(now_s - polled_at_s, POLL_GAP_MAX_S) if is_patient else now_s - polled_at_s
            polled_at_s = now_s
            if within_s < 0:
                raise AssertionError(f"after {now_s - began_s:.1f} s {failure_message}: {json.dumps(statuses)}")
            await asyncio.sleep(POLL_INTERVAL_S)


OPEN: dict[str, Any] = {"insecure": True}
"""Settings that allow other hosts to reach a node."""


def _path() -> list[str]:
    current = os.environ.get("PYTHONPATH")
    return [current] if current else []
