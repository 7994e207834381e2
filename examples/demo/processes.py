"""Starts, kills and stops the demo's node processes.

Each process runs in its own session, so Ctrl-C reaches only the demo program. A node exits when its stdin is closed,
which also happens if the demo is killed. The module `examples.demo.node` describes the messages on the pipes.
"""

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

from .evaluation import NodeKill
from .node import LINE_MAX_BYTES
from .run_log import NODE_VARIABLE, RUN_LOG_VARIABLE

EXIT_TIMEOUT_S = 10.0
"""How long a node may take to exit before it is killed."""

PrintLine = Callable[[str], None]


@dataclass(slots=True)
class DemoNodeProcess:
    """A handle to one node process."""

    name: str
    process: asyncio.subprocess.Process
    endpoint: asyncio.Future[str]
    batch: dict[str, str] = field(default_factory=dict[str, str])  # job id -> path, for the batch being reported
    enqueued: asyncio.Future[dict[str, str]] | None = None
    is_stopping: bool = False  # true if the demo expects the process to exit
    readers: list[asyncio.Task[None]] = field(default_factory=list[asyncio.Task[None]])

    async def enqueue(self, root: Path, paths: list[str]) -> dict[str, str]:
        """Make the node enqueue one analysis job per file, and return the path of each accepted job by job id.

        Raises:
            ChildProcessError: The node refused the batch or exited.
        """
        self.enqueued = asyncio.get_running_loop().create_future()
        self.process.stdin.write(json.dumps([str(root), paths]).encode() + b"\n")  # type: ignore[union-attr]
        return await self.enqueued


class DemoNodes:
    """An async context manager that owns the demo's node processes. Their runtime directory is created in `folder`."""

    def __init__(self, folder: Path, run_log: Path, cluster: str, workers: int, print_line: PrintLine) -> None:
        self.running: dict[str, DemoNodeProcess] = {}
        self.kills: list[NodeKill] = []
        self.problems: list[str] = []  # one message per node that exited unexpectedly
        self.runtime_dir = folder / "runtime"
        self._run_log = run_log
        self._cluster = cluster
        self._workers = workers
        self._print_line = print_line
        self._exited: list[DemoNodeProcess] = []

    async def __aenter__(self) -> Self:
        self.runtime_dir.mkdir(mode=0o700)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        nodes = [*self.running.values()]
        for node in nodes:
            node.is_stopping = True
            if node.process.stdin is not None:
                node.process.stdin.close()
        try:
            async with asyncio.timeout(EXIT_TIMEOUT_S):
                await asyncio.gather(*(node.process.wait() for node in nodes))
        except TimeoutError:
            names = ", ".join(node.name for node in nodes if node.process.returncode is None)
            self._print_line(f"! killing the nodes that did not exit within {EXIT_TIMEOUT_S:.0f} s: {names}")
        finally:
            for node in nodes:
                if node.process.returncode is None:
                    node.process.kill()
                    await node.process.wait()
            await asyncio.gather(*(reader for node in [*nodes, *self._exited] for reader in node.readers))

    # --- starting and killing -------------------------------------------------------------------------------------

    async def start(self, name: str) -> DemoNodeProcess:
        """Start a node process. Its `endpoint` future resolves when the node is ready."""
        arguments = (name, self._cluster, str(self.runtime_dir), str(self._workers))
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "examples.demo.node",
            *arguments,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=LINE_MAX_BYTES,
            env={**os.environ, RUN_LOG_VARIABLE: str(self._run_log), NODE_VARIABLE: name},
            start_new_session=True,
        )
        node = DemoNodeProcess(name, process, asyncio.get_running_loop().create_future())
        self.running[name] = node
        node.readers = [asyncio.create_task(self._read_stdout(node)), asyncio.create_task(self._read_stderr(node))]
        return node

    async def kill(self, name: str) -> NodeKill:
        """Kill a node with SIGKILL and wait until it has exited.

        Raises:
            ChildProcessError: The node had already exited.
        """
        node = self.running.pop(name)
        self._exited.append(node)
        node.is_stopping = True
        at_s = time.monotonic()
        if node.process.returncode is None:
            node.process.kill()
        if await node.process.wait() != -signal.SIGKILL:
            raise ChildProcessError(f"node {name} exited before it could be killed")
        kill = NodeKill(name, at_s)
        self.kills.append(kill)
        return kill

    # --- reading their output -----------------------------------------------------------------------------------------

    async def _read_stdout(self, node: DemoNodeProcess) -> None:
        assert node.process.stdout is not None
        while line := await node.process.stdout.readline():
            if line.endswith(b"\n"):  # a killed node may leave half a line
                self._handle_message(node, *json.loads(line))
        code = await node.process.wait()
        error = ChildProcessError(f"node {node.name} exited unexpectedly with exit code {code}")
        for future in (node.endpoint, node.enqueued):
            if future is not None and not future.done():
                future.set_exception(error)
                future.exception()  # mark the exception as retrieved, because the future may never be awaited
        if not node.is_stopping:
            self.running.pop(node.name, None)
            self._exited.append(node)
            self.problems.append(str(error))
            self._print_line(f"! {error}")

    async def _read_stderr(self, node: DemoNodeProcess) -> None:
        assert node.process.stderr is not None
        while line := await node.process.stderr.readline():
            self._print_line(f"{node.name}: {line.decode(errors='replace').rstrip()}")

    def _handle_message(self, node: DemoNodeProcess, tag: str, *values: Any) -> None:
        match tag, values:
            case "ready", [endpoint]:
                node.endpoint.set_result(endpoint)
            case "accepted", [job, path]:
                node.batch[job] = path
            case "enqueued", [_]:
                self._resolve_enqueue(node, node.batch)
            case "refused", [reason]:
                self._resolve_enqueue(node, ChildProcessError(f"node {node.name} could not enqueue: {reason}"))
            case _:
                self._print_line(f"{node.name}: {' '.join(map(str, values))}")

    def _resolve_enqueue(self, node: DemoNodeProcess, answer: dict[str, str] | Exception) -> None:
        future, node.batch = node.enqueued, {}
        if future is None or future.done():
            return
        if isinstance(answer, Exception):
            future.set_exception(answer)
        else:
            future.set_result(answer)
