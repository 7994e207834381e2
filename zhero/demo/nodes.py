"""Starts, kills and stops the demo's node processes.

Each process runs in its own session, so Ctrl-C reaches only the demo program. A node exits when its stdin is closed,
which also happens if the demo is killed. The module `zhero.demo.node` describes the messages on the pipes.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from .node import LINE_MAX_BYTES
from .record import NODE, RECORD
from .verdict import Kill

END_S = 10.0
"""How long a node may take to exit before it is killed."""

Say = Callable[[str], None]


@dataclass(slots=True)
class NodeProcess:
    """A handle to one node process."""

    name: str
    process: asyncio.subprocess.Process
    endpoint: asyncio.Future[str]
    batch: dict[str, str] = field(default_factory=dict[str, str])  # job id -> path, for the batch being reported
    enqueued: asyncio.Future[dict[str, str]] | None = None
    ending: bool = False  # true if the demo expects the process to exit
    listening: list[asyncio.Task[None]] = field(default_factory=list[asyncio.Task[None]])

    async def enqueue(self, root: Path, paths: list[str]) -> dict[str, str]:
        """Make the node enqueue one analysis job per file.

        Returns:
            The path of each accepted job, keyed by job id.

        Raises:
            ChildProcessError: The node refused the batch or exited.
        """
        self.enqueued = asyncio.get_running_loop().create_future()
        self.process.stdin.write(json.dumps([str(root), paths]).encode() + b"\n")  # type: ignore[union-attr]
        return await self.enqueued


class Nodes:
    """An async context manager that owns the demo's node processes.

    Args:
        folder: The directory in which the nodes' runtime directory is created.
        run_log: The path of the run log.
        cluster: The cluster name.
        workers: The number of workers per node.
        print_line: Prints one line for the user.
    """

    def __init__(self, folder: Path, record: Path, cluster: str, workers: int, say: Say) -> None:
        self.living: dict[str, NodeProcess] = {}
        self.kills: list[Kill] = []
        self.troubles: list[str] = []  # one message per node that exited unexpectedly
        self.runtime_dir = folder / "runtime"
        self._record = record
        self._cluster = cluster
        self._workers = workers
        self._say = say
        self._ended: list[NodeProcess] = []

    async def __aenter__(self) -> Self:
        self.runtime_dir.mkdir(mode=0o700)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        nodes = [*self.living.values()]
        for node in nodes:
            node.ending = True
            if node.process.stdin is not None:
                node.process.stdin.close()
        try:
            async with asyncio.timeout(END_S):
                await asyncio.gather(*(node.process.wait() for node in nodes))
        except TimeoutError:
            names = ", ".join(node.name for node in nodes if node.process.returncode is None)
            self._say(f"! killing the nodes that did not exit within {END_S:.0f} s: {names}")
        finally:
            for node in nodes:
                if node.process.returncode is None:
                    node.process.kill()
                    await node.process.wait()
            await asyncio.gather(*(it for node in [*nodes, *self._ended] for it in node.listening))

    # --- starting and killing -------------------------------------------------------------------------------------

    async def start(self, name: str) -> NodeProcess:
        """Start a node process. Its `endpoint` future resolves when the node is ready."""
        arguments = (name, self._cluster, str(self.runtime_dir), str(self._workers))
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "zhero.demo.node", *arguments),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=LINE_MAX_BYTES,
            env={**os.environ, RECORD: str(self._record), NODE: name},
            start_new_session=True,
        )
        node = NodeProcess(name, process, asyncio.get_running_loop().create_future())
        self.living[name] = node
        node.listening = [asyncio.create_task(self._listen(node)), asyncio.create_task(self._listen_to_errors(node))]
        return node

    async def kill(self, name: str) -> Kill:
        """Kill a node with SIGKILL and wait until it has exited.

        Raises:
            ChildProcessError: The node had already exited.
        """
        node = self.living.pop(name)
        self._ended.append(node)
        node.ending = True
        at_s = time.monotonic()
        if node.process.returncode is None:
            node.process.kill()
        if await node.process.wait() != -signal.SIGKILL:
            raise ChildProcessError(f"node {name} exited before it could be killed")
        kill = Kill(name, at_s)
        self.kills.append(kill)
        return kill

    # --- reading their output -----------------------------------------------------------------------------------------

    async def _listen(self, node: NodeProcess) -> None:
        assert node.process.stdout is not None
        while line := await node.process.stdout.readline():
            if line.endswith(b"\n"):  # a killed node may leave half a line
                self._hear(node, *json.loads(line))
        code = await node.process.wait()
        error = ChildProcessError(f"node {node.name} exited unexpectedly with exit code {code}")
        for waited in (node.endpoint, node.enqueued):
            if waited is not None and not waited.done():
                waited.set_exception(error)
                waited.exception()  # mark the exception as retrieved, because the future may never be awaited
        if not node.ending:
            self.living.pop(node.name, None)
            self._ended.append(node)
            self.troubles.append(str(error))
            self._say(f"! {error}")

    async def _listen_to_errors(self, node: NodeProcess) -> None:
        assert node.process.stderr is not None
        while line := await node.process.stderr.readline():
            self._say(f"{node.name}: {line.decode(errors='replace').rstrip()}")

    def _hear(self, node: NodeProcess, what: str, *told: Any) -> None:
        match what, told:
            case "ready", [endpoint]:
                node.endpoint.set_result(endpoint)
            case "accepted", [job, path]:
                node.batch[job] = path
            case "enqueued", [_]:
                self._answer(node, node.batch)
            case "refused", [why]:
                self._answer(node, ChildProcessError(f"node {node.name} could not enqueue: {why}"))
            case _:
                self._say(f"{node.name}: {' '.join(map(str, told))}")

    def _answer(self, node: NodeProcess, answer: dict[str, str] | Exception) -> None:
        waited, node.batch = node.enqueued, {}
        if waited is None or waited.done():
            return
        if isinstance(answer, Exception):
            waited.set_exception(answer)
        else:
            waited.set_result(answer)
