"""A supervisor that starts, kills, suspends and stops the node processes of a chaos trial.

The supervisor is not a cluster member. It records the faults that it injects, so that `check_logs` knows which jobs may
run again. The wall clocks of the processes differ by an hour or more, because no guarantee may depend on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from zhero._model.schema.limits import PROFILES

from .run_log import CheckResult, Fault, LogReader, check_logs

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 60.0
"""Default timeout for every wait. The trial fails when it expires."""
POLL_S = 0.02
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


class TrialFailed(AssertionError):
    """A guarantee was violated, or an expected event did not happen in time."""


class TrialResult(Protocol):
    """The result of a trial."""

    violations: list[str]

    def summary(self) -> str: ...


def run_trial(trial: Coroutine[Any, Any, TrialResult]) -> int:
    """Run a trial from the command line, print its result, and return the exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also stops the child processes
    try:
        result = asyncio.run(trial)
    except TrialFailed as error:
        print(f"FAILED\n{error}")
        return 1
    print(result.summary())
    return 1 if result.violations else 0


@contextlib.contextmanager
def trial_directory(trial: str, result: TrialResult | None = None) -> Iterator[Path]:
    """Provide a temporary directory for a trial. If the trial fails, keep the directory and print its path."""
    folder = Path(tempfile.mkdtemp(prefix=f"zhero-{trial}-"))
    has_passed = False
    try:
        yield folder
        has_passed = result is None or not result.violations
    finally:
        if has_passed:
            shutil.rmtree(folder)
        else:
            print(f"logs and journals are kept in {folder}", flush=True)


class Timeout:
    """A timeout that does not count the time during which the whole machine is suspended."""

    def __init__(self, seconds: float = TIMEOUT_S) -> None:
        self._left_s = seconds
        self._checked_at_s = time.monotonic()

    def has_expired(self) -> bool:
        """Return whether the timeout has expired. Call this at least once per second."""
        now = time.monotonic()
        self._left_s -= min(now - self._checked_at_s, 1.0)
        self._checked_at_s = now
        return self._left_s <= 0


@dataclass(eq=False, slots=True)
class Child:
    """A child process that runs a node. Its `name` is never reused."""

    name: str
    process: asyncio.subprocess.Process
    id: str = ""
    stopped: bool = False
    replies: dict[int, asyncio.Future[Any]] = field(default_factory=dict[int, "asyncio.Future[Any]"])
    stderr_lines: list[str] = field(default_factory=list[str])
    readers: list[asyncio.Task[None]] = field(default_factory=list[asyncio.Task[None]])
    _last: int = 0

    def send(self, command: str, **arguments: Any) -> asyncio.Future[Any]:
        """Send a command, and return a future for the reply. The future raises if the process has exited."""
        self._last += 1
        reply = self.replies[self._last] = asyncio.get_running_loop().create_future()
        reply.add_done_callback(_retrieve_exception)
        assert self.process.stdin is not None
        if self.process.returncode is None:
            self.process.stdin.write(json.dumps([self._last, command, arguments]).encode() + b"\n")
        else:
            reply.set_exception(TrialFailed(f"{self.name} has exited"))
        return reply

    async def call(self, command: str, **arguments: Any) -> Any:
        """Send a command and wait for the reply.

        Raises:
            TrialFailed: The process did not reply in time, or replied with an error.
        """
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await self.send(command, **arguments)
        except TimeoutError:
            raise TrialFailed(f"{self.name} did not reply to {command}: {' | '.join(self.stderr_lines[-3:])}") from None
        if isinstance(reply, dict) and "error" in reply:
            raise TrialFailed(f"{self.name} failed to run {command}: {reply['error']}")
        return reply

    async def read_replies(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if not line.endswith(b"\n"):  # a killed process may leave half a line
                break
            number, reply = json.loads(line)
            future = self.replies.pop(number, None)
            if future is not None and not future.done():
                future.set_result(reply)
        for future in self.replies.values():
            if not future.done():
                future.set_exception(TrialFailed(f"{self.name} has exited"))

    async def read_stderr(self) -> None:
        assert self.process.stderr is not None
        async for line in self.process.stderr:
            self.stderr_lines.append(line.decode(errors="replace").rstrip())


def _retrieve_exception(reply: asyncio.Future[Any]) -> None:
    """Retrieve the exception of a reply, so that asyncio does not log it if no caller awaits the reply."""
    if not reply.cancelled():
        reply.exception()


class Supervisor:
    """The supervisor of the processes of one cluster.

    Args:
        folder: The directory for the logs and for node discovery.
        tasks: The names of the tasks that each node defines.
        settings: The settings of each node, including the profile.
    """

    def __init__(self, folder: Path, tasks: Iterable[str], settings: dict[str, Any]) -> None:
        self.living: list[Child] = []
        self.logs = LogReader(folder)
        self.faults: dict[str, list[Fault]] = defaultdict(list)
        self.history: list[str] = []
        self._folder = folder
        self._tasks = list(tasks)
        self._settings = settings
        self._started_at_s = time.monotonic()
        self._count = 0
        self._all: list[Child] = []

    def note(self, event: str) -> None:
        """Add a line to the history that is shown when the trial fails."""
        self.history.append(f"{time.monotonic() - self._started_at_s:8.3f} {event}")

    # --- starting and stopping ----------------------------------------------------------------------------------------

    async def start(self, tasks: Iterable[str] | None = None, **settings: Any) -> Child:
        """Start a new process, and return it once its node is running."""
        self._count += 1
        name, ahead_s = f"n{self._count}", CLOCK_OFFSETS_S[self._count % len(CLOCK_OFFSETS_S)]
        config = {"name": name, "folder": str(self._folder), "settings": {**self._settings, **settings}}
        config["tasks"] = self._tasks if tasks is None else list(tasks)
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            MEMBER,
            str(ahead_s),
            json.dumps(config),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=ROOT,
            start_new_session=True,
        )
        child = Child(name, process)
        self.living.append(child)
        self._all.append(child)
        ready = child.replies[0] = asyncio.get_running_loop().create_future()
        ready.add_done_callback(_retrieve_exception)
        child.readers = [asyncio.create_task(child.read_replies()), asyncio.create_task(child.read_stderr())]
        try:
            await self.until(ready.done, "the node is not ready")
            child.id = (await ready)["id"]
        except TrialFailed:
            raise TrialFailed(f"{name} did not start: {' | '.join(child.stderr_lines[-5:])}") from None
        self.note(f"{name} has started")
        return child

    async def start_all(self, count: int, **settings: Any) -> None:
        """Start `count` processes, the first one before the others."""
        await self.start(**settings)
        await asyncio.gather(*(self.start(**settings) for _ in range(count - 1)))

    async def kill(self, child: Child) -> float:
        """Kill a process with SIGKILL, and return the monotonic time of the signal."""
        self.living.remove(child)
        at_s = time.monotonic()
        self.faults[child.name].append(Fault(at_s))
        child.process.kill()
        self.note(f"{child.name} is killed")
        if await child.process.wait() != -signal.SIGKILL:
            raise TrialFailed(f"{child.name} had already exited: {' | '.join(child.stderr_lines[-5:])}")
        return at_s

    def suspend(self, child: Child, *, faulted: bool = True) -> None:
        """Suspend a process with SIGSTOP. Pass `faulted=False` if it resumes before it can be declared dead."""
        if faulted:
            self.faults[child.name].append(Fault(time.monotonic()))
        child.stopped = True
        os.kill(child.process.pid, signal.SIGSTOP)
        self.note(f"{child.name} is suspended")

    def resume(self, child: Child) -> None:
        """Resume a suspended process with SIGCONT."""
        child.stopped = False
        if child.name in self.faults:
            self.faults[child.name][-1] = Fault(self.faults[child.name][-1].since_s, time.monotonic())
        os.kill(child.process.pid, signal.SIGCONT)
        self.note(f"{child.name} is resumed")

    async def leave(self, child: Child) -> None:
        """Shut a process down gracefully, and check that it handed off all its jobs."""
        self.living.remove(child)
        self.note(f"{child.name} leaves")
        lost = await child.call("leave")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                code = await child.process.wait()
        except TimeoutError:
            raise TrialFailed(
                f"{child.name} left the cluster but did not exit: {' | '.join(child.stderr_lines[-5:])}"
            ) from None
        if lost or code:
            raise TrialFailed(
                f"{child.name} left {lost} jobs behind, exit code {code}: {' | '.join(child.stderr_lines[-5:])}"
            )
        self.note(f"{child.name} has left")

    async def close(self) -> None:
        """Kill all remaining processes, and write their stderr and the history to the trial's directory."""
        for child in self._all:
            if child.process.returncode is None:
                child.process.kill()
                await child.process.wait()
            await asyncio.gather(*child.readers)
        for child in self._all:
            (self._folder / f"log-{child.name}").write_text("\n".join(child.stderr_lines))
        (self._folder / "history").write_text("\n".join(self.history))

    # --- waiting --------------------------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], Any], failure_message: str, timeout_s: float = TIMEOUT_S) -> None:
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
                raise TrialFailed("\n".join([failure_message, *self.history[-20:], *self.last_stderr_lines()]))
            await asyncio.sleep(POLL_S)

    def last_stderr_lines(self) -> list[str]:
        """Return the last lines that each process wrote to stderr."""
        return [f"{child.name}: {line}" for child in self._all for line in child.stderr_lines[-6:]]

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
        return list(await asyncio.gather(*(child.call("state") for child in self.living if not child.stopped)))

    async def owner(self) -> Child:
        """Return the process that is the owner."""
        (name,) = {state["owner"] for state in await self.states()}
        return next(child for child in self.living if child.name == name)

    async def wait_finished(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until every job that was accepted so far has finished."""

        def is_satisfied() -> bool:
            self.logs.read()
            return not self.logs.missing

        await self.until(is_satisfied, "accepted jobs did not finish", timeout_s)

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
            raise TrialFailed("\n".join([*result.violations, *self.history[-40:], *self.last_stderr_lines()]))
        return result


@contextlib.asynccontextmanager
async def supervise(tasks: Iterable[str] = ("work",), **settings: Any) -> AsyncGenerator[Supervisor]:
    """Provide a supervisor without processes. Its files are kept if the trial raises an exception."""
    with trial_directory("chaos") as folder:
        (folder / "runtime").mkdir(mode=0o700)
        supervisor = Supervisor(folder, tasks, {"cluster": "chaos", "drain_timeout": 20, "profile": "lan", **settings})
        try:
            yield supervisor
        finally:
            await supervisor.close()
