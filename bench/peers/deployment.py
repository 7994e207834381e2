"""The processes of one system (Redis, producer and workers) and the marks that its jobs leave.

The producer and each worker run in their own session, so all processes of a worker can be killed at once, like a
container. `Deployment.close` kills every session, so no process outlives the deployment.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..measure import BenchmarkError
from .adapters.common import MARK
from .environments import environment, last_line
from .systems import System

ADAPTERS = Path(__file__).parent / "adapters"
ROOT = Path(__file__).parents[2]
START_MAX_S = 30.0
ANSWER_MAX_S = 120.0
"""Time limit for a command to the producer."""
NO_REDIS = (
    "redis-server is not on this machine, and the peers need it. Install it (apt-get install redis-server or "
    "brew install redis). The benchmark starts and stops its own server on loopback, so no service has to run."
)

_REDIS_PLACEHOLDER = "redis://127.0.0.1:1/0"
_commands: dict[tuple[str, str, str, str], list[str]] = {}
"""Cached command lines by (module, command name, slots, long jobs), with a placeholder for the Redis URL."""


@dataclass(frozen=True, slots=True)
class Mark:
    """The record that a job writes when it starts. Long jobs write another when they finish."""

    number: int
    process: int
    at: float
    end: bool


def parse_marks(read: bytes) -> list[Mark]:
    """Parse the contents of a marks file, ignoring an incomplete last mark."""
    complete_bytes = len(read) - len(read) % MARK.size
    return [
        Mark(-number - 1 if number < 0 else number, process, at, number < 0)
        for number, process, at in MARK.iter_unpack(read[:complete_bytes])
    ]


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


def resident_bytes(process: int) -> int:
    """Return the resident memory of the process with the given id."""
    if sys.platform == "linux":
        return int(Path(f"/proc/{process}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    completed = subprocess.run(["ps", "-o", "rss=", "-p", str(process)], capture_output=True, text=True, check=True)
    return int(completed.stdout) * 1024


class Deployment:
    """A running instance of one system.

    Args:
        python: The interpreter of the system's environment.
        folder: An empty directory for this deployment.
        slots: Number of jobs that a worker runs at once.
        long: Whether the jobs take time, so that workers should prefetch few of them.
    """

    def __init__(self, system: System, python: str, folder: Path, slots: int = 8, long: bool = False) -> None:
        self.system = system
        self.workers: list[asyncio.subprocess.Process] = []
        self.producer: asyncio.subprocess.Process | None = None
        self.marks_file = folder / "marks"
        self.marks_file.touch()
        self._python = python
        self._folder = folder
        self._redis: asyncio.subprocess.Process | None = None
        self._port = 0
        self._log = (folder / "log").open("ab")
        # The producer has its own log, because its last line is used as the error message.
        self._producer_log = (folder / "producer.log").open("ab")
        self._sessions: list[asyncio.subprocess.Process] = []
        self._environment = environment(
            BENCH_MARKS=str(self.marks_file),
            BENCH_FOLDER=str(folder),
            BENCH_SLOTS=str(slots),
            BENCH_LONG="1" if long else "0",
            BENCH_ALONE="1" if system.alone else "0",
            BENCH_JOURNAL="1" if system.journal else "0",
            PYTHONPATH=os.pathsep.join([str(ADAPTERS), *([] if system.packages else [str(ROOT)])]),
        )

    async def __aenter__(self) -> Deployment:
        try:
            if self.system.broker:
                await self._start_redis()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    # --- processes ------------------------------------------------------------------------------------------------

    async def start_producer(self) -> None:
        """Start the process that enqueues jobs."""
        self.producer = await self._spawn(["producer.py", self.system.module], piped=True)

    async def start_worker(self) -> asyncio.subprocess.Process:
        """Start another worker."""
        return await self.spawn_worker(await asyncio.to_thread(self.worker_command))

    async def spawn_worker(self, command: list[str]) -> asyncio.subprocess.Process:
        """Start another worker with a command line from `worker_command`."""
        worker = await self._spawn(command)
        self.workers.append(worker)
        return worker

    async def start_auxiliary(self) -> None:
        """Start the system's auxiliary process, such as a scheduler, if it has one."""
        if command := await asyncio.to_thread(self._command, "AUXILIARY"):
            await self._spawn(command)

    def worker_command(self) -> list[str]:
        """Return the command line of a worker. The first call is slow, because it imports the adapter."""
        return self._command("WORKER")

    def _command(self, name: str) -> list[str]:
        key = (self.system.module, name, self._environment["BENCH_SLOTS"], self._environment["BENCH_LONG"])
        if key not in _commands:
            code = f"import json, {self.system.module} as m; print(json.dumps(getattr(m, {name!r}, [])))"
            completed = subprocess.run(
                [self._python, "-c", code],
                env={**self._environment, "BENCH_REDIS": _REDIS_PLACEHOLDER},
                cwd=ADAPTERS,
                capture_output=True,
                text=True,
                timeout=START_MAX_S,
                check=False,
            )
            if completed.returncode:
                raise BenchmarkError(f"{self.system.name}: {last_line(completed.stderr)}")
            _commands[key] = json.loads(completed.stdout)
        return [word.replace(_REDIS_PLACEHOLDER, self._environment.get("BENCH_REDIS", "")) for word in _commands[key]]

    async def _spawn(self, arguments: list[str], piped: bool = False) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            self._python,
            *arguments,
            stdin=asyncio.subprocess.PIPE if piped else asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE if piped else self._log,
            stderr=self._producer_log if piped else self._log,
            cwd=ADAPTERS,
            env=self._environment,
            start_new_session=True,
            limit=1 << 24,
        )
        self._sessions.append(process)
        return process

    async def kill(self, child: asyncio.subprocess.Process) -> None:
        """Kill all processes in the child's session at once."""
        try:
            os.killpg(child.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        await child.wait()

    async def close(self) -> None:
        """Kill all remaining processes and close the logs."""
        for child in reversed(self._sessions):
            await self.kill(child)
        self._sessions.clear()
        if self._redis is not None:
            self._redis.kill()
            await self._redis.wait()
            self._redis = None
        self._log.close()
        self._producer_log.close()

    # --- commands -----------------------------------------------------------------------------------------------------

    async def send_command(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a command to the producer and return its reply.

        Raises:
            BenchmarkError: The producer exited or did not reply in time.
        """
        assert self.producer is not None
        assert self.producer.stdin is not None
        assert self.producer.stdout is not None
        self.producer.stdin.write(json.dumps({"do": do, **arguments}).encode() + b"\n")
        try:
            async with asyncio.timeout(ANSWER_MAX_S):
                line = await self.producer.stdout.readline()
        except TimeoutError:
            raise BenchmarkError(f"{self.system.name}: {do} took longer than {ANSWER_MAX_S:g} s") from None
        if not line:
            last_error = last_line((self._folder / "producer.log").read_text(errors="replace"))
            raise BenchmarkError(f"{self.system.name}: the producer exited: {last_error}")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def last_log_line(self) -> str:
        """Return the last line that the workers or Redis logged."""
        return last_line((self._folder / "log").read_text(errors="replace"))

    # --- marks ----------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """Return the number of marks so far."""
        return os.stat(self.marks_file).st_size // MARK.size

    def marks(self) -> list[Mark]:
        """Return all marks so far."""
        return parse_marks(self.marks_file.read_bytes())

    def clear_marks(self) -> None:
        """Delete all marks. Call this only while no job is running."""
        os.truncate(self.marks_file, 0)

    async def wait_for_marks(self, count: int, within_s: float) -> bool:
        """Wait for `count` marks and return whether they appeared within `within_s` seconds."""
        until = time.monotonic() + within_s
        while self.count() < count:
            if time.monotonic() > until:
                return False
            await asyncio.sleep(0.002)
        return True

    # --- Redis ----------------------------------------------------------------------------------------------------

    async def _start_redis(self) -> None:
        self._port = free_port()
        options = ["--port", str(self._port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
        self._redis = await asyncio.create_subprocess_exec(
            redis_program(),
            *options,
            *("--dir", str(self._folder), "--daemonize", "no"),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
        )
        self._environment["BENCH_REDIS"] = f"redis://127.0.0.1:{self._port}/0"
        until = time.monotonic() + START_MAX_S
        while True:
            try:
                await self._redis_command("PING")
                return
            except OSError:
                if self._redis.returncode is not None or time.monotonic() > until:
                    raise BenchmarkError(f"redis-server did not start: {self.last_log_line()}") from None
                await asyncio.sleep(0.01)

    async def redis_bytes(self) -> int:
        """Return the memory that Redis uses."""
        return used_memory(await self._redis_command("INFO memory"))

    async def _redis_command(self, command: str) -> str:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        try:
            writer.write(command.encode() + b"\r\n")
            head = (await reader.readline()).decode()
            return (await reader.readexactly(int(head[1:]))).decode() if head.startswith("$") else head
        finally:
            writer.close()


def free_port() -> int:
    """Return a loopback port that is currently free."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        port: int = sock.getsockname()[1]
        return port


def session_of(process: int) -> int:
    """Return the session id of a process, which is the id of the session leader, or 0 if the process is gone."""
    try:
        return os.getsid(process)
    except ProcessLookupError:
        return 0
