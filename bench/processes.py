"""Child processes of a benchmark. The parent writes commands to stdin and reads one line of JSON per reply."""

import asyncio
import json
import os
import resource
import subprocess
import sys
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from .measure import BenchmarkError

LINE_MAX_BYTES = 64 * 1024 * 1024
"""Maximum size of one reply, enough for the numbers of a million jobs."""
CHILD_MAX_S = 120.0
"""Default time limit for a wait, after which the benchmark fails."""


class Child:
    """A child process that exits when its stdin closes."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def receive(self) -> dict[str, Any]:
        """Return the next message from the child."""
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise BenchmarkError("a child process exited unexpectedly")
        message: dict[str, Any] = json.loads(line)
        return message

    async def ask(self, message: str, max_s: float = CHILD_MAX_S) -> dict[str, Any]:
        """Send a command and return the reply."""
        assert self._process.stdin is not None
        self._process.stdin.write(message.encode() + b"\n")
        return await within(self.receive(), f"no reply to {message}", max_s)

    async def end(self) -> None:
        """Close the child's stdin, and kill the child if it has not exited after five seconds."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            async with asyncio.timeout(5):
                await self._process.wait()
        except TimeoutError:
            await self.kill()

    async def kill(self) -> None:
        """Send SIGKILL and wait until the child has exited."""
        self._process.kill()
        await self._process.wait()

    @staticmethod
    def send_reply(message: dict[str, Any]) -> None:
        """Send one message to the parent. Call this in the child process."""
        print(json.dumps(message), flush=True)


async def start(module: str, *options: str) -> Child:
    """Run a benchmark module in a child process."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        module,
        *options,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=LINE_MAX_BYTES,
    )
    return Child(process)


async def within[T](awaitable: Awaitable[T], error_message: str, max_s: float = CHILD_MAX_S) -> T:
    """Return the result of `awaitable`, waiting at most `max_s` seconds.

    Raises:
        BenchmarkError: The time limit passed. The exception carries `error_message`.
    """
    try:
        async with asyncio.timeout(max_s):
            return await awaitable
    except TimeoutError:
        raise BenchmarkError(error_message) from None


def cpu_s() -> float:
    """Return the CPU time used so far by all threads of this process."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    if sys.platform == "linux":
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    listing = subprocess.run(["ps", "-o", "rss=", "-p", str(os.getpid())], capture_output=True, text=True, check=True)
    return int(listing.stdout) * 1024
