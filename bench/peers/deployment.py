"""The processes of one system (Redis, producer and workers) and the marks that its jobs leave.

The producer and each worker run in their own session, so all processes of a worker can be killed at once, like a
container. `Deployment.close` kills every session, so no process outlives the deployment.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.measure import BenchmarkError

from .environments import environment, last_line
from .marks import Mark, Marks
from .redis_server import Redis
from .systems import System
from .usage import process_tree

ADAPTERS = Path(__file__).parent / "adapters"
START_MAX_S = 30.0
ANSWER_MAX_S = 120.0
"""Time limit for a command to the producer."""
RUN_MAX_S = 60.0
"""Time to wait for enqueued jobs before they count as lost."""
POLL_S = 0.01

_REDIS_PLACEHOLDER = "redis://127.0.0.1:1/0"
_commands: dict[tuple[str, str, Setup], list[str]] = {}
"""Cached command lines by module, command name and setup, with a placeholder for the Redis URL."""


@dataclass(frozen=True, slots=True)
class Setup:
    """A configuration of the producer and the workers. Workloads with the same setup share a deployment.

    Attributes:
        name: The name by which adapters choose their tasks and options.
        slots: Number of jobs that a worker runs at once. None means zhero's default, and 8 for a peer.
        producer_slots: The same for zhero's producer, which is a node too.
        cold: Whether the workload starts the processes itself.
        variant: A name that keeps a setup apart from the others with the same `name`.
    """

    name: str
    slots: int | None = None
    producer_slots: int | None = None
    cold: bool = False
    variant: str = ""


class Deployment:
    """A running instance of one system.

    Args:
        python: The interpreter of the system's environment.
        folder: An empty directory. It is the project directory of zhero's nodes, so it receives their journals.

    Attributes:
        enqueued: Number of jobs enqueued so far, which is also the number of the next job.
        uncertain: The numbers of the jobs whose enqueue call has failed. Such a job may run once, or not at all.
    """

    def __init__(self, system: System, python: str, folder: Path, setup: Setup) -> None:
        self.system = system
        self.workers: list[asyncio.subprocess.Process] = []
        self.producer: asyncio.subprocess.Process | None = None
        self.redis = Redis(folder, system.replicated, system.synced)
        self.enqueued = 0
        self.uncertain: set[int] = set()
        self.marks = Marks(folder / "marks")
        (folder / "pyproject.toml").touch()
        self._python = python
        self._folder = folder
        self.setup = setup
        self._log = (folder / "log").open("ab")
        # The producer has its own log, because its last line is used as the error message.
        self._producer_log = (folder / "producer.log").open("ab")
        self._sessions: list[asyncio.subprocess.Process] = []
        slots = {"BENCH_SLOTS": setup.slots, "BENCH_PRODUCER_SLOTS": setup.producer_slots}
        self._environment = environment(
            BENCH_MARKS=str(self.marks.folder),
            BENCH_KIND=setup.name,
            BENCH_REPLICATED="1" if system.replicated else "0",
            ZHERO_RUNTIME_DIR=str(folder / "run"),
            PYTHONPATH=os.pathsep.join(filter(None, [str(ADAPTERS), system.source])),
            **{name: str(count) for name, count in slots.items() if count is not None},
            **dict(system.settings),
        )

    async def __aenter__(self) -> Deployment:
        try:
            if self.system.broker:
                self._environment["BENCH_REDIS"] = await self.redis.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    # --- processes ------------------------------------------------------------------------------------------------

    def process_ids(self) -> list[int]:
        """Return the ids of all processes of the system, including Redis and the children of workers."""
        return process_tree([process.pid for process in (*self._sessions, *self.redis.servers)])

    async def start_producer(self) -> None:
        """Start the process that enqueues jobs."""
        self.producer = await self._spawn(["-m", "producer", self.system.module], piped=True)

    async def start_neighbour(self, *, has_node_on_loop: bool) -> asyncio.subprocess.Process:
        """Start another process of the application, which accepts the producer's commands, and wait until it is up."""
        name = "AsyncProducer" if has_node_on_loop and not self.system.broker else "Producer"
        neighbour = await self._spawn(["-m", "producer", self.system.module, name], piped=True)
        await self.send_command("meet", to=neighbour, count=1)
        return neighbour

    async def start_site(self, workers: int) -> Path:
        """Start gunicorn with `adapters/django_site.py`, wait for its workers, and return the path of its socket."""
        address = self._folder / "site.sock"
        self._environment |= {"BENCH_MODULE": self.system.module, "WEB_CONCURRENCY": str(workers)}
        await self.spawn_worker(["-m", "gunicorn", "--no-control-socket", f"--bind=unix:{address}", "django_site"])
        await self.wait_for_log("site is ready", workers)
        return address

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
        key = (self.system.module, name, self.setup)
        if key not in _commands:
            code = f"import json, {self.system.module} as m; print(json.dumps(getattr(m, {name!r}, [])))"
            completed = subprocess.run(
                [self._python, "-c", code],
                env={**self._environment, "BENCH_REDIS": _REDIS_PLACEHOLDER},
                cwd=self._folder,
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
            cwd=self._folder,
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
        sessions = {child.pid for child in self._sessions}
        # A worker may have started children in sessions of their own.
        detached = [process for process in process_tree(list(sessions)) if session_of(process) not in sessions]
        for child in reversed(self._sessions):
            await self.kill(child)
        for process in detached:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        self._sessions.clear()
        await self.redis.stop()
        self._log.close()
        self._producer_log.close()

    # --- commands -----------------------------------------------------------------------------------------------------

    async def send_command(
        self, do: str, to: asyncio.subprocess.Process | None = None, **arguments: Any
    ) -> dict[str, Any]:
        """Send a command to the producer, or to the neighbour `to`, and return its reply.

        Raises:
            BenchmarkError: The producer exited or did not reply in time.
        """
        process = to or self.producer
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps({"do": do, **arguments}).encode() + b"\n")
        try:
            async with asyncio.timeout(ANSWER_MAX_S):
                line = await process.stdout.readline()
        except TimeoutError:
            raise BenchmarkError(f"{self.system.name}: {do} took longer than {ANSWER_MAX_S:g} s") from None
        if not line:
            last_error = last_line((self._folder / "producer.log").read_text(errors="replace"))
            raise BenchmarkError(f"{self.system.name}: the producer exited: {last_error}")
        answer: dict[str, Any] = json.loads(line)
        return answer

    async def enqueue(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a command that enqueues jobs with new numbers, and return its reply."""
        answer = await self.send_command(do, first=self.enqueued, **arguments)
        self.enqueued += answer["count"]
        return answer

    async def wait_for_jobs(self) -> None:
        """Wait until there is a mark for every job whose enqueue call has succeeded.

        Raises:
            BenchmarkError: Marks are still missing after `RUN_MAX_S`.
        """
        until = time.monotonic() + RUN_MAX_S
        while (missing := self._count_missing()) > 0:
            if time.monotonic() > until:
                raise BenchmarkError(f"{missing} jobs have not run after {RUN_MAX_S:g} s: {self.last_log_line()}")
            await asyncio.sleep(POLL_S)

    def _count_missing(self) -> int:
        if not self.uncertain:
            return self.enqueued - self.marks.count()  # Reading the marks would take CPU time from the system.
        return self.enqueued - len(self.uncertain.union(mark.number for mark in self.marks.read()))

    def check_runs(self) -> list[Mark]:
        """Check that every enqueued job has run once and that no other job has run, and return all marks.

        Raises:
            BenchmarkError: A job was lost, ran twice or was never enqueued.
        """
        marks = self.marks.read()
        runs = Counter(mark.number for mark in marks)
        absent = {number for number in range(self.enqueued) if number not in runs}
        lost = len(absent - self.uncertain)
        extra = runs.total() - (self.enqueued - len(absent))
        if lost or extra:
            raise BenchmarkError(f"{lost} of {self.enqueued} jobs were lost, and {extra} runs were extra")
        return marks

    async def wait_for_log(self, text: str, count: int = 1) -> None:
        """Wait until the workers have logged `text` `count` times.

        Raises:
            BenchmarkError: The worker exited or did not start in time.
        """
        until = time.monotonic() + START_MAX_S
        while (self._folder / "log").read_bytes().count(text.encode()) < count:
            if self.workers[-1].returncode is not None or time.monotonic() > until:
                raise BenchmarkError(f"the worker did not start: {self.last_log_line()}")
            await asyncio.sleep(POLL_S)

    def last_log_line(self) -> str:
        """Return the last line that the workers logged."""
        return last_line((self._folder / "log").read_text(errors="replace"))

    # --- marks ----------------------------------------------------------------------------------------------------

    async def wait_for_marks(self, count: int, within_s: float) -> bool:
        """Wait for `count` marks and return whether they appeared within `within_s` seconds."""
        until = time.monotonic() + within_s
        while self.marks.count() < count:
            if time.monotonic() > until:
                return False
            await asyncio.sleep(POLL_S)
        return True


def session_of(process: int) -> int:
    """Return the session id of a process, which is the id of the session leader, or 0 if the process is gone."""
    try:
        return os.getsid(process)
    except ProcessLookupError:
        return 0
