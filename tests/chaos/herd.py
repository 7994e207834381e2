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

from zhero.core.limits import PROFILES

from .run_log import Fault, Judgement, Reader, judge

ROOT = Path(__file__).parents[2]
PATIENCE_S = 60.0
"""Default timeout for every wait. The trial fails when it expires."""
LOOK_S = 0.02
BEATS_HEARD = 3
"""Number of heartbeats to wait for nodes to connect. Without a connection, a death is detected only by timeout."""
CLOCKS_S = (0.0, 3_600.0, -3_600.0)
"""The wall clock offsets that are given to the processes in rotation."""
MEMBER = """
import runpy, sys, time

ahead_s, wall, wall_ns = float(sys.argv.pop(1)), time.time, time.time_ns
time.time = lambda: wall() + ahead_s
time.time_ns = lambda: wall_ns() + round(ahead_s * 1e9)
runpy.run_module("tests.chaos.member", run_name="__main__", alter_sys=True)
"""


class Failed(AssertionError):
    """A guarantee was violated, or an expected event did not happen in time."""


class Told(Protocol):
    """The result of a trial."""

    wrong: list[str]

    def line(self) -> str: ...


def verdict(trial: Coroutine[Any, Any, Told]) -> int:
    """Run a trial from the command line, print its result, and return the exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also stops the child processes
    try:
        told = asyncio.run(trial)
    except Failed as error:
        print(f"FAILED\n{error}")
        return 1
    print(told.line())
    return 1 if told.wrong else 0


@contextlib.contextmanager
def workplace(trial: str, told: Told | None = None) -> Iterator[Path]:
    """Provide a temporary directory for a trial. If the trial fails, keep the directory and print its path."""
    folder = Path(tempfile.mkdtemp(prefix=f"zhero-{trial}-"))
    is_well = False
    try:
        yield folder
        is_well = told is None or not told.wrong
    finally:
        if is_well:
            shutil.rmtree(folder)
        else:
            print(f"logs and journals are kept in {folder}", flush=True)


class Patience:
    """A timeout that does not count the time during which the whole machine is suspended."""

    def __init__(self, seconds: float = PATIENCE_S) -> None:
        self._left_s = seconds
        self._looked_at_s = time.monotonic()

    def is_over(self) -> bool:
        """Return whether the timeout has expired. Call this at least once per second."""
        now = time.monotonic()
        self._left_s -= min(now - self._looked_at_s, 1.0)
        self._looked_at_s = now
        return self._left_s <= 0


@dataclass(eq=False, slots=True)
class Child:
    """A child process that runs a node. Its `name` is never reused."""

    name: str
    process: asyncio.subprocess.Process
    id: str = ""
    stopped: bool = False
    answers: dict[int, asyncio.Future[Any]] = field(default_factory=dict[int, "asyncio.Future[Any]"])
    said: list[str] = field(default_factory=list[str])
    listening: list[asyncio.Task[None]] = field(default_factory=list[asyncio.Task[None]])
    _last: int = 0

    def tell(self, what: str, **arguments: Any) -> asyncio.Future[Any]:
        """Send a command, and return a future for the reply. The future raises if the process has exited."""
        self._last += 1
        answer = self.answers[self._last] = asyncio.get_running_loop().create_future()
        answer.add_done_callback(_looked_at)
        assert self.process.stdin is not None
        if self.process.returncode is None:
            self.process.stdin.write(json.dumps([self._last, what, arguments]).encode() + b"\n")
        else:
            answer.set_exception(Failed(f"{self.name} has exited"))
        return answer

    async def ask(self, what: str, **arguments: Any) -> Any:
        """Send a command and wait for the reply.

        Raises:
            TrialFailed: The process did not reply in time, or replied with an error.
        """
        try:
            async with asyncio.timeout(PATIENCE_S):
                answer = await self.tell(what, **arguments)
        except TimeoutError:
            raise Failed(f"{self.name} did not reply to {what}: {' | '.join(self.said[-3:])}") from None
        if isinstance(answer, dict) and "error" in answer:
            raise Failed(f"{self.name} failed to run {what}: {answer['error']}")
        return answer

    async def listen(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            if not line.endswith(b"\n"):  # a killed process may leave half a line
                break
            number, answer = json.loads(line)
            waited = self.answers.pop(number, None)
            if waited is not None and not waited.done():
                waited.set_result(answer)
        for waited in self.answers.values():
            if not waited.done():
                waited.set_exception(Failed(f"{self.name} has exited"))

    async def listen_to_errors(self) -> None:
        assert self.process.stderr is not None
        async for line in self.process.stderr:
            self.said.append(line.decode(errors="replace").rstrip())


def _looked_at(answer: asyncio.Future[Any]) -> None:
    """Retrieve the exception of a reply, so that asyncio does not log it if no caller awaits the reply."""
    if not answer.cancelled():
        answer.exception()


class Herd:
    """The supervisor of the processes of one cluster.

    Args:
        folder: The directory for the logs and for node discovery.
        tasks: The names of the tasks that each node defines.
        settings: The settings of each node, including the profile.
    """

    def __init__(self, folder: Path, tasks: Iterable[str], settings: dict[str, Any]) -> None:
        self.living: list[Child] = []
        self.book = Reader(folder)
        self.faults: dict[str, list[Fault]] = defaultdict(list)
        self.history: list[str] = []
        self._folder = folder
        self._tasks = list(tasks)
        self._settings = settings
        self._began_s = time.monotonic()
        self._count = 0
        self._all: list[Child] = []

    def note(self, what: str) -> None:
        """Add a line to the history that is shown when the trial fails."""
        self.history.append(f"{time.monotonic() - self._began_s:8.3f} {what}")

    # --- starting and stopping ----------------------------------------------------------------------------------------

    async def start(self, tasks: Iterable[str] | None = None, **settings: Any) -> Child:
        """Start a new process, and return it once its node is running."""
        self._count += 1
        name, ahead_s = f"n{self._count}", CLOCKS_S[self._count % len(CLOCKS_S)]
        given = {"name": name, "folder": str(self._folder), "settings": {**self._settings, **settings}}
        given["tasks"] = self._tasks if tasks is None else list(tasks)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", MEMBER, str(ahead_s), json.dumps(given)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=ROOT,
            start_new_session=True,
        )
        child = Child(name, process)
        self.living.append(child)
        self._all.append(child)
        ready = child.answers[0] = asyncio.get_running_loop().create_future()
        ready.add_done_callback(_looked_at)
        child.listening = [asyncio.create_task(child.listen()), asyncio.create_task(child.listen_to_errors())]
        try:
            await self.until(ready.done, "the node is not ready")
            child.id = (await ready)["id"]
        except Failed:
            raise Failed(f"{name} did not start: {' | '.join(child.said[-5:])}") from None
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
            raise Failed(f"{child.name} had already exited: {' | '.join(child.said[-5:])}")
        return at_s

    def stop(self, child: Child, *, faulted: bool = True) -> None:
        """Suspend a process with SIGSTOP. Pass `faulted=False` if it resumes before it can be declared dead."""
        if faulted:
            self.faults[child.name].append(Fault(time.monotonic()))
        child.stopped = True
        os.kill(child.process.pid, signal.SIGSTOP)
        self.note(f"{child.name} is suspended")

    def go_on(self, child: Child) -> None:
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
        lost = await child.ask("leave")
        try:
            async with asyncio.timeout(PATIENCE_S):
                code = await child.process.wait()
        except TimeoutError:
            raise Failed(f"{child.name} left the cluster but did not exit: {' | '.join(child.said[-5:])}") from None
        if lost or code:
            raise Failed(f"{child.name} left {lost} jobs behind, exit code {code}: {' | '.join(child.said[-5:])}")
        self.note(f"{child.name} has left")

    async def close(self) -> None:
        """Kill all remaining processes, and write their stderr and the history to the trial's directory."""
        for child in self._all:
            if child.process.returncode is None:
                child.process.kill()
                await child.process.wait()
            await asyncio.gather(*child.listening)
        for child in self._all:
            (self._folder / f"log-{child.name}").write_text("\n".join(child.said))
        (self._folder / "history").write_text("\n".join(self.history))

    # --- waiting --------------------------------------------------------------------------------------------------

    async def until(self, condition: Callable[[], Any], otherwise: str, patience_s: float = PATIENCE_S) -> None:
        """Wait until `condition`, a function or coroutine function, returns true.

        Raises:
            TrialFailed: The timeout expired.
        """
        patience = Patience(patience_s)
        while True:
            so = condition()
            if await so if asyncio.iscoroutine(so) else so:
                return
            if patience.is_over():
                raise Failed("\n".join([otherwise, *self.history[-20:], *self.words()]))
            await asyncio.sleep(LOOK_S)

    def words(self) -> list[str]:
        """Return the last lines that each process wrote to stderr."""
        return [f"{child.name}: {line}" for child in self._all for line in child.said[-6:]]

    async def whole(self) -> None:
        """Wait until all nodes know each other and their tasks, agree on an owner, and are fully replicated."""

        async def so() -> bool:
            states = await self.states()
            names = sorted(child.name for child in self.living)
            owners = {it["owner"] for it in states}
            return (
                all(it["alive"] == names and it["tasks"] and not it["degraded"] for it in states)
                and len(owners) == 1
                and owners <= set(names)
            )

        await self.until(so, "the cluster did not become healthy")
        self.note("healthy")

    async def settled(self) -> None:
        """Wait until the cluster is healthy and connected, so that the next death is detected immediately."""
        await self.whole()
        await asyncio.sleep(BEATS_HEARD * PROFILES[self._settings["profile"]].heartbeat_ms / 1000)

    async def states(self) -> list[dict[str, Any]]:
        """Return each running node's view of the cluster."""
        return list(await asyncio.gather(*(child.ask("state") for child in self.living if not child.stopped)))

    async def owner(self) -> Child:
        """Return the process that is the owner."""
        (name,) = {it["owner"] for it in await self.states()}
        return next(child for child in self.living if child.name == name)

    async def done(self, patience_s: float = PATIENCE_S) -> None:
        """Wait until every job that was accepted so far has finished."""

        def so() -> bool:
            self.book.read()
            return not self.book.missing

        await self.until(so, "accepted jobs did not finish", patience_s)

    def judge(self, *, enqueuers_faulted: bool = True) -> Judgement:
        """Check the logs so far against the guarantees, and return the result."""
        self.book.read()
        return judge(self.book, self.faults, enqueuers_faulted)

    def check(self, *, ended: bool = True, enqueuers_faulted: bool = True) -> Judgement:
        """Check the logs, and raise on a violation. If `ended` is true, every accepted job must have finished.

        Raises:
            TrialFailed: A guarantee was violated.
        """
        judgement = self.judge(enqueuers_faulted=enqueuers_faulted)
        if not ended:
            judgement.lost.clear()
        if judgement.wrong:
            raise Failed("\n".join([*judgement.wrong, *self.history[-40:], *self.words()]))
        return judgement


@contextlib.asynccontextmanager
async def herd(tasks: Iterable[str] = ("work",), **settings: Any) -> AsyncGenerator[Herd]:
    """Provide a supervisor without processes. Its files are kept if the trial raises an exception."""
    with workplace("chaos") as folder:
        (folder / "runtime").mkdir(mode=0o700)
        made = Herd(folder, tasks, {"cluster": "chaos", "drain_timeout": 20, "profile": "lan", **settings})
        try:
            yield made
        finally:
            await made.close()
