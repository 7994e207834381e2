"""The Redis servers of one deployment."""

import asyncio
import contextlib
import shutil
import socket
import time
from pathlib import Path

from bench.measure import BenchmarkError

from .environments import last_line

START_MAX_S = 30.0
NO_REDIS = (
    "redis-server is not on this machine, and the peers need it. Install it (apt-get install redis-server). The "
    "benchmark starts and stops its own server on loopback, so no service has to run."
)


def redis_program() -> str:
    """Return the path of the Redis or Valkey server.

    Raises:
        BenchmarkError: Neither is installed.
    """
    found = shutil.which("redis-server") or shutil.which("valkey-server")
    if found is None:
        raise BenchmarkError(NO_REDIS)
    return found


def used_memory(info: str) -> int:
    """Return the `used_memory` value from a Redis INFO reply."""
    for line in info.splitlines():
        name, _, value = line.partition(":")
        if name == "used_memory":
            return int(value)
    raise BenchmarkError("the Redis INFO reply has no used_memory field")


class Redis:
    """A Redis server without persistence, or a server and its replica that both have an append-only file.

    The files are written at once and synced every second, as zhero's journals are across hosts. With `synced`, a
    single server has such a file too, and syncs it before each reply, as zhero does on one host.
    """

    def __init__(self, folder: Path, replicated: bool, synced: bool = False) -> None:
        self.servers: list[asyncio.subprocess.Process] = []
        self._folder = folder
        self._replicated = replicated
        self._synced = synced
        self._port = 0

    async def start(self) -> str:
        """Start the servers and return the URL of the primary."""
        options = ("--appendonly", "yes", "--appendfsync", "always") if self._synced else ()
        self._port = await self._start_server("primary", *options)
        if self._replicated:
            replica = await self._start_server("replica", "--replicaof", "127.0.0.1", str(self._port))
            await self._wait_for(replica, "INFO replication", "master_link_status:up", "replica")
        return f"redis://127.0.0.1:{self._port}/0"

    async def stop(self) -> None:
        for server in self.servers:
            with contextlib.suppress(ProcessLookupError):
                server.kill()
            await server.wait()
        self.servers.clear()

    async def used_bytes(self) -> int:
        """Return the memory that the primary uses."""
        return used_memory(await _execute(self._port, "INFO memory"))

    async def _start_server(self, name: str, *options: str) -> int:
        port, folder = _free_port(), self._folder / name
        folder.mkdir()
        with (folder / "log").open("wb") as log:
            server = await asyncio.create_subprocess_exec(
                redis_program(),
                *("--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--daemonize", "no", "--save", ""),
                *("--appendonly", "yes" if self._replicated else "no", "--repl-diskless-sync-delay", "0", *options),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.servers.append(server)
        await self._wait_for(port, "PING", "PONG", name)
        return port

    async def _wait_for(self, port: int, command: str, expected: str, name: str) -> None:
        until = time.monotonic() + START_MAX_S
        while self.servers[-1].returncode is None and time.monotonic() < until:
            with contextlib.suppress(OSError):
                if expected in await _execute(port, command):
                    return
            await asyncio.sleep(0.01)
        raise BenchmarkError(f"the Redis {name} did not start: {last_line((self._folder / name / 'log').read_text())}")


async def _execute(port: int, command: str) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(command.encode() + b"\r\n")
        head = (await reader.readline()).decode()
        return (await reader.readexactly(int(head[1:]))).decode() if head.startswith("$") else head
    finally:
        writer.close()


def _free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port: int = sock.getsockname()[1]
        return port
