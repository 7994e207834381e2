"""Rotate the secret of a cluster under load, with three rolling restarts, as docs/production/security.md describes.

    python -m tests.chaos.rolling [--rounds n] [--nodes n] [--profile name]

In the first restart each node also accepts the new secret, in the second it listens with it, and in the third it
forgets the old one. Nodes are `zhero run` with journals, and clients enqueue all the time. No job may be lost or run
twice (`checker.py`). The longest stall, wait and enqueue are printed too. The command also fails if no job starts for
two seconds, so it needs an otherwise idle machine. Ordinary deploys belong to `tests/platform`.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import random
import sys
import time
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import zhero
from tests.support.run_log import LogReader, LogWriter
from tests.support.supervisor import ROOT, Process, Supervisor
from tests.support.trials import Timeout, TrialFailed, TrialResult, run_trial, trial_directory
from zhero._model.schema.limits import PROFILES
from zhero._runtime.discovery.secrets import generate

from .checker import check_logs

STALL_MAX_S = 2.0
"""Maximum time during which no job starts while the secret is rotated."""
NODES = 3
CLIENTS = 4
PAUSE_S = 0.02
"""Pause between two enqueue calls of one client."""
CLIENT_S = 10.0
CLUSTER = "rolling"
POLL_S = 0.05
TASKS = """
import asyncio, os, pathlib
import zhero
from tests.support.run_log import LogWriter

writer = LogWriter(pathlib.Path(os.environ["LOG_DIR"]), os.environ["PROCESS"])

@zhero.task(announce=False, result_ttl=float(os.environ["RESULT_S"]))
async def note(ms: float = 0) -> None:
    job = zhero.current()
    writer.started(job)
    await asyncio.sleep(ms / 1000)
    writer.ended(job)

@zhero.task(announce=False, frequency="1s")
async def tick() -> None:
    await note.run(20)
"""


@dataclass(slots=True)
class RotationResult:
    """The result of a secret rotation trial.

    Attributes:
        stall_s: The longest time during which no job started.
        waited_s: The longest time that a due job waited before it started.
    """

    rounds: int
    accepted: int = 0
    unsure: int = 0
    refused: int = 0
    unanswered: int = 0
    stall_s: float = 0.0
    waited_s: float = 0.0
    enqueue_s: float = 0.0
    slowest: str = ""
    violations: list[str] = field(default_factory=list[str])

    def summary(self) -> str:
        """Return a one-line summary."""
        counts = f"{self.accepted} accepted, {self.unsure} unsure, {self.refused} refused, {self.unanswered} unanswered"
        maximums = f"longest stall {self.stall_s:.2f} s, wait {self.waited_s:.2f} s, enqueue {self.enqueue_s:.2f} s"
        violations = "; ".join(self.violations) or "0 lost, 0 repeated"
        return f"{self.rounds} rounds: {counts}; {maximums} (of {self.slowest}); {violations}"


class ProcessCluster(Supervisor[Process]):
    """A cluster of `zhero run` processes, and the clients that enqueue jobs into it.

    Args:
        folder: The directory for all files of the trial.
        durability: The durability level of the journals.
        result_s: How long results are kept.

    Attributes:
        nodes: The latest process of each node, by its number.
        secrets: The secrets for nodes that are started from now on. If empty, they use the user's default secret.
        secret: The secrets for clients that connect from now on.
    """

    def __init__(
        self,
        folder: Path,
        profile: str,
        *,
        durability: str = "process",
        result_s: float = 600.0,
    ) -> None:
        super().__init__(folder)
        self._profile = profile
        self._durability = durability
        self._result_s = result_s
        self.nodes: dict[int, Process] = {}
        self._count = 0
        self._is_load_stopped = False
        self.secrets: tuple[str, ...] = ()
        self.secret: list[str] | None = None
        self._writer = LogWriter(folder, "clients")
        self.result = RotationResult(0)
        (folder / "rolling_tasks.py").write_text(TASKS)

    async def start(self, number: int) -> None:
        """Start a new process for node `number`."""
        self._count += 1
        name = f"n{number}-{self._count}"
        data: tuple[str, ...] = ("--no-data",)
        if self._durability != "memory":
            data = ("--data-dir", str(self.folder / f"data-{number}"), "--durability", self._durability)
        command = [sys.executable, "-m", "zhero", "run", "--tasks", str(self.folder / "rolling_tasks.py"), *data]
        command += ["--cluster", CLUSTER, "--name", f"n{number}", "--profile", self._profile, "--workers", "4"]
        variables = {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "LOG_DIR": str(self.folder),
            "PROCESS": name,
            "RESULT_S": str(self._result_s),
            "ZHERO_RUNTIME_DIR": str(self.runtime_dir),
            **({"ZHERO_SECRET": ",".join(self.secrets)} if self.secrets else {}),
        }
        self.nodes[number] = await self.add(Process(name, command, self.log_of(name), cwd=self.folder, env=variables))

    def client(self) -> zhero.Client:
        return zhero.Client(CLUSTER, runtime_dir=self.runtime_dir, timeout=CLIENT_S, secret=self.secret)

    async def wait_healthy(self, count: int) -> None:
        """Wait until `count` nodes are alive, have an owner, and are fully replicated.

        Raises:
            TrialFailed: The timeout expired.
        """
        timeout, shown = Timeout(), ""
        while not timeout.has_expired():
            with contextlib.suppress(zhero.ZheroError):
                async with self.client() as client:
                    status = await client.status()
                    alive = [
                        member.name
                        for member in status.members
                        if member.standing == "alive" and member.tasks and member.answered
                    ]
                    shown = f"{sorted(alive)} owner={status.owner and status.owner.name} degraded={status.degraded}"
                    if len(alive) == count and status.owner and not status.degraded and not status.silent:
                        return
            await asyncio.sleep(POLL_S)
        raise self.failure(f"{count} nodes did not become healthy: {shown}")

    # --- load -----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def load(self) -> AsyncGenerator[None]:
        """Run the clients inside the block. Then wait until the accepted jobs have finished, or count as lost."""
        clients = [asyncio.create_task(self._enqueue(number)) for number in range(CLIENTS)]
        try:
            yield
        finally:
            self._is_load_stopped = True
            await asyncio.wait(clients)
        await asyncio.gather(*clients)
        with contextlib.suppress(TrialFailed):  # the checker names the lost jobs
            await self.wait_finished()

    async def _enqueue(self, seed: int) -> None:
        """Run one client that enqueues until the load ends. It reconnects when the secret changes."""
        rng = random.Random(seed)
        while not self._is_load_stopped:
            with contextlib.suppress(zhero.NotReached):
                secret = self.secret
                async with self.client() as client:
                    while not self._is_load_stopped and secret == self.secret:
                        await self._enqueue_one(client, rng)
                        await asyncio.sleep(PAUSE_S)

    async def _enqueue_one(self, client: zhero.Client, rng: random.Random) -> None:
        run_in = rng.choice((0.0, 0.0, 0.0, rng.uniform(0.2, 3.0)))
        ms, called_at_s = rng.choice((0, 0, 5, 30, 300)), time.monotonic()
        try:
            job = await client.enqueue("note", {"ms": ms}, run_in=run_in or None)
        except zhero.NotAccepted as error:
            self.result.unsure += 1
            self._writer.unsure([error.job_id])
        except zhero.NotReached:  # the node has exited, and may or may not have accepted the job
            self.result.unanswered += 1
        except zhero.ZheroError as error:
            self.result.refused += 1
            self._writer.refused(error)
        else:
            self._writer.accepted("note", [job.id], called_at_s, run_in)
            self.result.enqueue_s = max(self.result.enqueue_s, time.monotonic() - called_at_s)


async def rotate_secret(
    rounds: int, profile: str = "fast", *, nodes: int = NODES, verbose: bool = False
) -> RotationResult:
    """Rotate the secret `rounds` times under load.

    Raises:
        TrialFailed: A node did not exit cleanly, or the cluster did not recover.
    """
    steps = list(rotation(rounds))
    result = RotationResult(len(steps) - 1)
    with trial_directory("rolling", result) as folder:
        async with ProcessCluster(folder, profile) as cluster:
            cluster.result = result
            cluster.secrets, cluster.secret = steps[0]
            for number in range(nodes):
                await cluster.start(number)
            await cluster.wait_healthy(nodes)
            started_at_s = time.monotonic()
            async with cluster.load():
                for number_of_round, (cluster.secrets, cluster.secret) in enumerate(steps[1:]):
                    for number in range(nodes):
                        await cluster.stop(cluster.nodes[number])
                        await cluster.start(number)
                        await cluster.wait_healthy(nodes)
                    if verbose:
                        accepted_count = len(cluster.logs.read().accepted)
                        print(f"round {number_of_round + 1}: {accepted_count} accepted so far", flush=True)
                ended_s = time.monotonic()
        _check_logs(result, cluster.logs, started_at_s, ended_s)
    return result


def rotation(times: int) -> Iterator[tuple[tuple[str, ...], list[str] | None]]:
    """Yield the secrets for nodes and for clients: first the initial ones, then those of each rolling restart."""
    old = generate()
    yield (old,), [old]
    for _ in range(times):
        new = generate()
        yield (old, new), [old, new]
        yield (new, old), [old, new]
        yield (new,), [new]
        old = new


def _check_logs(result: RotationResult, logs: LogReader, started_at_s: float, ended_s: float) -> None:
    checked = check_logs(logs.read(), {}, enqueuers_faulted=result.unanswered > 0)
    result.accepted, result.violations = checked.accepted, checked.violations
    if checked.repeated:
        result.violations.append(f"repeated: {checked.repeated}")
    starts = [started_at_s, *(run.began_s for run in logs.starts() if started_at_s < run.began_s < ended_s), ended_s]
    result.stall_s = max(later - earlier for earlier, later in itertools.pairwise(starts))
    for job, record in logs.accepted.items():
        runs = logs.runs[job]
        waited_s = runs[0].began_s - record.called_at_s - record.run_in_s if runs else 0.0
        if waited_s > result.waited_s:
            result.waited_s = waited_s
            result.slowest = (
                f"{job}, due in {record.run_in_s:.2f} s, at {record.called_at_s - started_at_s:.2f} s, ran at "
                f"{runs[0].node}"
            )


def main() -> int:
    """Run the trial and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.rolling", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--profile", choices=PROFILES, default="fast")
    args = parser.parse_args()

    async def rotate_without_stall() -> TrialResult:
        result = await rotate_secret(args.rounds, args.profile, nodes=args.nodes, verbose=True)
        if result.stall_s >= STALL_MAX_S:
            result.violations.append(f"no job started for {result.stall_s:.2f} s")
        return result

    return run_trial(rotate_without_stall())


if __name__ == "__main__":
    sys.exit(main())
