"""Start, kill, suspend and stop the processes of a trial.

`Process` controls one program. `Supervisor` controls the nodes of a cluster without being a member. It records the
faults that it injects, so that a checker knows which jobs may run again.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any, Self

from tests.support.member_commands import LINE_MAX_BYTES
from tests.support.processes import children_of
from tests.support.run_log import LogReader
from tests.support.trials import TIMEOUT_S, Timeout, TrialFailed

ROOT = Path(__file__).parents[2]
POLL_S = 0.02


class Process:
    """A running program, by default in a session of its own. As a context manager, it is killed on exit.

    Args:
        name: A name that no other process of the trial has.
        log: The file to which its output is appended.
        options: Further arguments of `subprocess.Popen`.
    """

    def __init__(self, name: str, command: Sequence[str], log: Path, **options: Any) -> None:
        self.name = name
        self.is_suspended = False
        self._log = log
        options.setdefault("start_new_session", True)
        with log.open("ab") as file:
            options = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file, "cwd": ROOT, **options}
            self.popen: subprocess.Popen[Any] = subprocess.Popen(command, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()

    @property
    def exit_code(self) -> int | None:
        return self.popen.poll()

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def last_lines(self, count: int = 15) -> str:
        """Return the end of the output, with the name of the process before each line."""
        return "\n".join(f"{self.name}: {line}" for line in self.output.splitlines()[-count:])

    def pids(self) -> list[int]:
        """Return the ids of the process and its descendants, parents first."""
        found = [self.popen.pid] if self.exit_code is None else []
        for pid in found:
            found += sorted(children_of(pid))
        return found

    def signal(self, number: int) -> None:
        """Send a signal to the process alone."""
        self.popen.send_signal(number)

    def signal_group(self, number: int) -> None:
        """Send a signal to the process group, as a terminal does."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
            os.killpg(self.popen.pid, number)

    def signal_all(self, number: int) -> None:
        """Send a signal to the process and its descendants."""
        send_signal(self.pids(), number)

    def exits_within(self, timeout_s: float) -> bool:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.popen.wait(timeout_s)
        return self.exit_code is not None

    def kill(self) -> None:
        """Kill the process with all its descendants, and wait for it."""
        pids = self.pids()
        if self.exit_code is None:
            self.signal_group(signal.SIGKILL)
        send_signal(pids, signal.SIGKILL)
        self.popen.wait()


def send_signal(pids: Sequence[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class Member(Process):
    """A process that runs a node and executes commands with `serve_commands`."""

    def __init__(self, name: str, command: Sequence[str], log: Path) -> None:
        super().__init__(name, command, log, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._numbers = itertools.count(1)
        self._replies: dict[int, asyncio.Future[Any]] = {}
        self._commands: asyncio.WriteTransport | None = None
        self.ready = self._expect_reply(0)
        self.reader = asyncio.create_task(self._read_replies())

    def send(self, command: str, **arguments: Any) -> asyncio.Future[Any]:
        """Send a command, and return a future for the reply. The future raises if the process has exited."""
        number = next(self._numbers)
        reply = self._expect_reply(number)
        if self._commands is None:
            reply.set_exception(self._has_exited())
        else:
            self._commands.write(json.dumps([number, command, arguments]).encode() + b"\n")
        return reply

    async def call(self, command: str, **arguments: Any) -> Any:
        """Send a command and wait for the reply.

        Raises:
            TrialFailed: The process did not reply in time, or replied with an error.
        """
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply: Any = await self.send(command, **arguments)
        except TimeoutError:
            raise TrialFailed(f"{self.name} did not reply to {command}\n{self.last_lines()}") from None
        if isinstance(reply, dict) and "error" in reply:
            raise TrialFailed(f"{self.name} failed to run {command}: {reply['error']}")
        return reply

    def _expect_reply(self, number: int) -> asyncio.Future[Any]:
        reply = self._replies[number] = asyncio.get_running_loop().create_future()
        # Without this, asyncio would log the exception of a reply that no caller awaits.
        reply.add_done_callback(lambda done: done.cancelled() or done.exception())
        return reply

    def _has_exited(self) -> TrialFailed:
        return TrialFailed(f"{self.name} has exited\n{self.last_lines()}")

    async def _read_replies(self) -> None:
        loop, lines = asyncio.get_running_loop(), asyncio.StreamReader(LINE_MAX_BYTES)
        commands, _ = await loop.connect_write_pipe(asyncio.Protocol, self.popen.stdin)
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), self.popen.stdout)
        self._commands = commands
        async for line in lines:
            if not line.endswith(b"\n"):  # a killed process may leave half a line
                break
            number, reply = json.loads(line)
            if not (future := self._replies.pop(number)).done():
                future.set_result(reply)
        self._commands = None
        commands.close()
        for future in self._replies.values():
            if not future.done():
                future.set_exception(self._has_exited())


@dataclass(frozen=True, slots=True)
class Fault:
    """The period in which a process was faulty: from its kill onward, or while it was suspended."""

    since_s: float
    until_s: float = inf


class Supervisor[P: Process]:
    """The supervisor of the node processes of one cluster.

    Args:
        folder: The directory for the run log, the output of the processes, and node discovery.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.runtime_dir = folder / "runtime"
        self.runtime_dir.mkdir(mode=0o700)
        self.living: list[P] = []
        self.logs = LogReader(folder)
        self.faults: dict[str, list[Fault]] = defaultdict(list)
        self._history: list[str] = []
        self._started_at_s = time.monotonic()
        self._all: list[P] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        """Kill all remaining processes, and write the history to the trial's directory."""
        for process in self._all:
            process.kill()
        await asyncio.gather(*(process.reader for process in self._all if isinstance(process, Member)))
        (self.folder / "history").write_text("\n".join(self._history))

    def note(self, event: str) -> None:
        """Add a line to the history that is shown when the trial fails."""
        self._history.append(f"{time.monotonic() - self._started_at_s:8.3f} {event}")

    def failure(self, *messages: str) -> TrialFailed:
        """Return an error that also shows the latest history and the last output of each process."""
        output = [lines for process in self._all if (lines := process.last_lines(6))]
        return TrialFailed("\n".join([*messages, *self._history[-40:], *output]))

    def log_of(self, name: str) -> Path:
        """Return the file for the output of a process."""
        return self.folder / f"log-{name}"

    async def add(self, process: P) -> P:
        """Supervise a process that has just started. If it is a `Member`, wait until its node is running."""
        self.living.append(process)
        self._all.append(process)
        if isinstance(process, Member):
            await self.until(process.ready.done, f"{process.name} did not start")
            await process.ready
        self.note(f"{process.name} has started")
        return process

    async def kill(self, process: P) -> float:
        """Kill a process with SIGKILL, and return the monotonic time of the signal.

        Raises:
            TrialFailed: The process had already exited.
        """
        self.living.remove(process)
        at_s = time.monotonic()
        self.faults[process.name].append(Fault(at_s))
        process.signal(signal.SIGKILL)
        self.note(f"{process.name} is killed")
        await self.wait_exited(process, -signal.SIGKILL)
        return at_s

    async def stop(self, process: P) -> None:
        """Stop a process with SIGTERM, and check that it exits without an error."""
        self.living.remove(process)
        process.signal(signal.SIGTERM)
        self.note(f"{process.name} is stopped")
        await self.wait_exited(process, 0)

    def suspend(self, process: P, *, faulted: bool = True) -> None:
        """Suspend a process with SIGSTOP. Pass `faulted=False` if it resumes before it can be declared dead."""
        if faulted:
            self.faults[process.name].append(Fault(time.monotonic()))
        process.is_suspended = True
        process.signal(signal.SIGSTOP)
        self.note(f"{process.name} is suspended")

    def resume(self, process: P) -> None:
        """Resume a suspended process with SIGCONT."""
        process.is_suspended = False
        if faults := self.faults.get(process.name):
            faults[-1] = Fault(faults[-1].since_s, time.monotonic())
        process.signal(signal.SIGCONT)
        self.note(f"{process.name} is resumed")

    async def wait_exited(self, process: P, exit_code: int) -> None:
        """Wait until a process exits, and fail unless it has this exit code."""
        await self.until(lambda: process.exit_code is not None, f"{process.name} did not exit", poll_s=0.002)
        if process.exit_code != exit_code:
            raise self.failure(f"{process.name} exited with {process.exit_code}, not {exit_code}", process.last_lines())

    async def wait_finished(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until every job that was accepted so far has finished."""
        await self.until(lambda: not self.logs.read().missing, "accepted jobs did not finish", timeout_s)

    async def until(
        self,
        condition: Callable[[], Any],
        failure_message: str,
        timeout_s: float = TIMEOUT_S,
        *,
        poll_s: float = POLL_S,
    ) -> None:
        """Wait until `condition`, a function or coroutine function, returns true.

        Raises:
            TrialFailed: The timeout expired.
        """
        timeout = Timeout(timeout_s)
        while True:
            is_satisfied = condition()
            if await is_satisfied if asyncio.iscoroutine(is_satisfied) else is_satisfied:
                return
            if timeout.has_expired():
                raise self.failure(failure_message)
            await asyncio.sleep(poll_s)
