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
from .oracle import Run, Told, read

MEMBER = Path(__file__).with_name("member.py")
PORT = 7040
READY_S = 30.0
END_S = 10.0
LOOK_EVERY_S = 0.05
LOOK_MAX_S = 0.1
"""Longest expected time between two polls. Any excess is attributed to a busy machine."""
LINE_MAX_BYTES = 1 << 20
NUMBERS = 1_000_000
"""Each node numbers its enqueue calls from its own multiple of this value."""


class Member:
    """A handle for one node process."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.process = process
        self.ready = asyncio.Event()
        self.ended = False  # it was asked to stop, or killed
        self.listening: list[asyncio.Task[None]] = []
        self.looks: asyncio.Future[dict[str, Any]] | None = None

    def say(self, *values: object) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps(values).encode() + b"\n")

    async def look(self) -> dict[str, Any]:
        """Request and return the node's view of the cluster."""
        if self.looks is None or self.looks.done():
            self.looks = asyncio.get_running_loop().create_future()
            self.say("status")
        return await asyncio.wait_for(asyncio.shield(self.looks), READY_S)


class Cluster:
    """The node processes, by name. Use it as a context manager, which ends all of them on exit.

    If the block raises, the nodes' reports and output are saved in the folder.

    Args:
        folder: The location of the run log and the runtime directory.
        lab: The network for the nodes, or None for the host's network.
        settings: Settings for every node, in addition to its name and addresses.
    """

    def __init__(self, folder: Path, lab: Lab | None = None, **settings: Any) -> None:
        self.told = Told()
        self.members: dict[str, Member] = {}
        self.troubles: list[str] = []
        self.said: list[str] = []
        self._folder = folder
        self._record = folder / "record.jsonl"
        self._runtime_dir = folder / "runtime"
        self._lab = lab
        self._settings = settings
        self._count = 0
        if lab is not None:
            self.told.cuts = lab.cuts

    async def __aenter__(self) -> Self:
        self._runtime_dir.mkdir(mode=0o700, exist_ok=True)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        members = [*self.members.values()]
        for member in members:
            member.ended = True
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
                (self._folder / "observations").write_text(pformat(self.told, width=200))
                (self._folder / "output").write_text("\n".join(self.said))

    async def _end(self, member: Member) -> None:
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
        settings |= {"first": self._count * NUMBERS, "drain_timeout": 1, **self._settings}
        inside: list[str] = []
        if self._lab is not None:
            endpoints = {it: f"tcp://{self._lab.address(it)}:{PORT}" for it in self._lab.names}
            settings |= {"bind": endpoints[name], "join": list(endpoints.values()), **OPEN}
            inside = self._lab.inside(name)
        process = await asyncio.create_subprocess_exec(
            *(*inside, sys.executable, str(MEMBER), json.dumps(settings), str(self._record)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            limit=LINE_MAX_BYTES,
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(MEMBER.parents[2]), *_path()])},
        )
        member = self.members[name] = Member(name, process)
        self.told.names.append(name)
        member.listening = [asyncio.create_task(self._listen(member))]
        async with asyncio.timeout(READY_S):
            await member.ready.wait()
        if self.troubles:
            raise ChildProcessError(self.troubles[0])

    async def kill(self, name: str) -> None:
        """Kill a node with SIGKILL."""
        member = self.members.pop(name)
        member.ended = True
        self.told.kills[name] = time.monotonic()
        await self._end(member)

    # --- reports from the nodes ---------------------------------------------------------------------------------------

    async def _listen(self, member: Member) -> None:
        assert member.process.stdout is not None
        while line := await member.process.stdout.readline():
            try:
                what, *told = json.loads(line)
            except ValueError:  # a traceback, or half a line of a killed node
                self.said.append(f"{member.name}: {line.decode(errors='replace').rstrip()}")
                continue
            self._hear(member, what, told)
        code = await member.process.wait()
        if not member.ended:
            self.troubles.append(f"{member.name} exited unexpectedly with exit code {code}: {self.said[-3:]}")
        member.ready.set()
        if member.looks is not None and not member.looks.done():
            member.looks.cancel()

    def _hear(self, member: Member, what: str, told: list[Any]) -> None:
        if what == "ready":
            member.ready.set()
        elif what == "asked":
            self.told.asked.add(told[0])
        elif what == "call":
            self.told.calls.append(told[0])
        elif what == "copies":
            self.told.copies[member.name].append((told[0], told[1], told[2]))
        elif what == "status" and member.looks is not None:
            member.looks.set_result(told[0])
        else:
            self.said.append(f"{member.name}: {' '.join(map(str, told))}")

    # --- commands and waiting -----------------------------------------------------------------------------------------

    def load(self, per_second: float) -> None:
        """Set the rate at which each node enqueues jobs."""
        for member in self.members.values():
            member.say("load", per_second)

    def runs(self) -> list[Run]:
        """Return the runs that the tasks have recorded so far."""
        return read(self._record)

    async def looks(self) -> dict[str, dict[str, Any]]:
        """Return each node's view of the cluster, by name."""
        members = list(self.members.values())
        found = await asyncio.gather(*(member.look() for member in members))
        return {member.name: it for member, it in zip(members, found, strict=True)}

    async def one(self, within_s: float, *, is_patient: bool = False) -> float:
        """Wait until all nodes agree on the members and on one owner, and return the seconds that this took.

        Args:
            is_patient: Whether to leave out delays that a busy machine causes.

        Raises:
            AssertionError: The time limit passed. The message shows each node's view.
        """
        return await self._until(self._is_one, within_s, "the cluster has not converged", is_patient=is_patient)

    async def whole(self, within_s: float) -> float:
        """Wait as `wait_converged` does, and also until no job is under-replicated."""
        return await self._until(
            lambda looks: self._is_one(looks) and not any(it["degraded"] for it in looks.values()),
            within_s,
            "jobs are under-replicated, or the cluster has not converged",
        )

    async def answered(self, within_s: float, *, is_patient: bool = False) -> float:
        """Wait until every enqueue call has been answered. See `wait_converged` for the result and errors."""
        return await self._until(
            lambda looks: not any(it["waits"] for it in looks.values()),
            within_s,
            "enqueue calls are still unanswered",
            is_patient=is_patient,
        )

    def _is_one(self, looks: dict[str, dict[str, Any]]) -> bool:
        everybody = sorted(self.members)
        owners = {it["owner"] for it in looks.values()}
        seen_alike = all(it["alive"] == everybody for it in looks.values())
        return (
            seen_alike and len(owners) == 1 and [name for name, it in looks.items() if it["is_owner"]] == list(owners)
        )

    async def _until(
        self,
        condition: Callable[[dict[str, dict[str, Any]]], bool],
        within_s: float,
        complaint: str,
        *,
        is_patient: bool = False,
    ) -> float:
        began_s = looked_at_s = time.monotonic()
        while True:
            looks = await self.looks()
            if self.troubles:
                raise AssertionError(self.troubles[0])
            now_s = time.monotonic()
            if condition(looks):
                if self._is_one(looks):
                    self.told.one.append(now_s)
                return now_s - began_s
            within_s -= min(now_s - looked_at_s, LOOK_MAX_S) if is_patient else now_s - looked_at_s
            looked_at_s = now_s
            if within_s < 0:
                raise AssertionError(f"after {now_s - began_s:.1f} s {complaint}: {json.dumps(looks)}")
            await asyncio.sleep(LOOK_EVERY_S)


OPEN: dict[str, Any] = {"insecure": True}
"""Settings that allow other hosts to reach a node."""


def _path() -> list[str]:
    given = os.environ.get("PYTHONPATH")
    return [given] if given else []
