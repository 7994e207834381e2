"""Journals with real processes: crashes under load, full restarts, and locked, damaged and orphaned journals."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.slow

TIMEOUT_S = 60.0
CLUSTER = "journal-test"
ROUNDS = int(os.environ.get("ZHERO_CRASHES", "2"))
"""Number of times that all nodes are killed. A long run uses 50."""
TASKS = """
import asyncio, os
import zhero

@zhero.task(result_ttl=600, announce=False)
async def note(n: int, wait: float = 0) -> int:
    with open(os.path.join(os.environ["RAN"], str(os.getpid())), "a") as file:
        file.write(f"{n} begun\\n")
    if wait:
        await asyncio.sleep(wait)
    with open(os.path.join(os.environ["RAN"], str(os.getpid())), "a") as file:
        file.write(f"{n} ended\\n")
    return n

@zhero.task(in_order=True, announce=False)
async def note_in_order(n: int) -> None:
    while not os.path.exists("release"):
        await asyncio.sleep(0.01)
    with open("order", "a") as file:
        file.write(f"{n}\\n")
"""


class Workspace:
    """A directory with tasks, journals, logs and a record of the jobs that have run."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ran = folder / "ran"
        self.ran.mkdir()
        (folder / "journal_tasks.py").write_text(TASKS)
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, number: int, *options: str, data: str | None = None) -> subprocess.Popen[bytes]:
        log = self.folder / f"log-{len(self.processes)}"
        where = ["--data-dir", str(self.folder / (data or f"data-{number}"))]
        with open(log, "wb") as file:
            process = subprocess.Popen(
                [
                    *(sys.executable, "-m", "zhero", "run", "--tasks", str(self.folder / "journal_tasks.py")),
                    *("--cluster", CLUSTER, "--name", f"node-{number}", "--profile", "fast", "--workers", "4"),
                    *(where if data != "" else ()),
                    *options,
                ],
                stdout=file,
                stderr=file,
                cwd=self.folder,
                env={**os.environ, "RAN": str(self.ran)},
            )
        self.processes.append(process)
        return process

    def log(self, number: int) -> str:
        return (self.folder / f"log-{number}").read_text()

    def address(self, number: int) -> str:
        """Return the endpoint of a node that has started."""
        found = re.search(r" at=(\S+)", self.log(number))
        assert found is not None
        return found[1]

    def counts(self) -> tuple[Counter[int], Counter[int]]:
        """Return how often each job has started and how often it has finished, by job number."""
        begun: Counter[int] = Counter()
        ended: Counter[int] = Counter()
        for file in self.ran.iterdir():
            for text in file.read_text().splitlines():
                number, _, event = text.partition(" ")
                (begun if event == "begun" else ended)[int(number)] += 1
        return begun, ended

    def kill(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.kill()
        for process in self.processes:
            process.wait()


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Workspace]:
    monkeypatch.delenv("ZHERO_DATA_DIR")
    created = Workspace(tmp_path)
    yield created
    created.kill()


@contextlib.asynccontextmanager
async def client(join: str | None = None) -> AsyncIterator[zhero.Client]:
    """Connect a client as soon as a node answers: any node, or the one at `join`."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            found = zhero.Client(CLUSTER, join=join)
            await found.__aenter__()
            break
        except zhero.NotReached:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.1)
    try:
        yield found
    finally:
        with contextlib.suppress(zhero.ZheroError):
            await found.__aexit__(None, None, None)


async def wait_for_cluster(count: int) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(zhero.ZheroError):
            async with client() as cluster_client:
                status = await cluster_client.status()
                if (
                    sum(member.standing == "alive" and member.answered for member in status.members) == count
                    and status.owner
                ):
                    return
        await asyncio.sleep(0.1)
    raise AssertionError(f"no cluster of {count}")


async def feed(accepted: dict[str, int], rng: random.Random) -> None:
    """Enqueue jobs until cancelled, and record the accepted ones in `accepted`."""
    numbers = iter(range(1 << 30))
    with contextlib.suppress(zhero.ZheroError):
        async with client() as cluster_client:
            while True:
                batch = [{"n": next(numbers), "wait": rng.choice([0, 0, 0.02, 0.3])} for _ in range(20)]
                for job, params in zip(await cluster_client.enqueue_many("note", batch), batch, strict=True):
                    accepted[job.id] = int(params["n"])
                number = next(numbers)
                job = await cluster_client.enqueue("note", {"n": number}, run_in=rng.uniform(0.5, 3))
                accepted[job.id] = number
                await asyncio.sleep(0.05)


async def wait_until_drained() -> None:
    """Wait until all queues are empty."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        with contextlib.suppress(zhero.ZheroError):
            async with client() as cluster_client:
                while sum((await cluster_client.status()).queues.values()):
                    assert time.monotonic() < deadline, (await cluster_client.status()).queues
                    await asyncio.sleep(0.1)
                return
        assert time.monotonic() < deadline


@pytest.mark.parametrize("seed", variants(range(ROUNDS), in_ci=[0]))
def test_killing_all_nodes_under_load_loses_no_job(workspace: Workspace, seed: int) -> None:
    rng = random.Random(seed)

    async def scenario() -> None:
        for number in range(3):
            workspace.start(number)
        await wait_for_cluster(3)
        accepted: dict[str, int] = {}
        feeding = asyncio.ensure_future(feed(accepted, rng))
        await until(lambda: len(accepted) > 60, "too few jobs were accepted")
        recorded: set[int] = set()
        async with client() as cluster_client:  # a result that a client has received must be in the journal
            for id_, number in list(accepted.items())[:20]:
                with contextlib.suppress(zhero.ZheroError):
                    await cluster_client.result(id_, timeout=0.5)
                    recorded.add(number)
        await asyncio.sleep(rng.uniform(0.0, 1.0))
        workspace.kill()
        feeding.cancel()
        before, _ = workspace.counts()
        order = [0, 1, 2]
        rng.shuffle(order)
        for number in order:
            workspace.start(number)
        await wait_for_cluster(3)
        await wait_until_drained()
        begun, ended = workspace.counts()
        assert set(accepted.values()) <= ended.keys()
        assert [number for number in recorded if begun[number] != before[number]] == []

    asyncio.run(scenario())


def test_backup_nodes_run_the_jobs_of_a_node_that_never_restarts(workspace: Workspace) -> None:
    async def scenario() -> None:
        for number in range(3):
            workspace.start(number)
        await wait_for_cluster(3)
        async with client(workspace.address(0)) as cluster_client:  # so that node 0 is the primary of these jobs
            assert channel_of(cluster_client).welcome.member.name == "node-0"
            jobs = await cluster_client.enqueue_many("note", [{"n": n, "wait": 0.2} for n in range(100)])
            later = await cluster_client.enqueue("note", {"n": 1000}, run_in=3)
        assert len(jobs) == 100
        workspace.kill()
        for number in (1, 2):
            workspace.start(number)
        await wait_for_cluster(2)
        async with client() as cluster_client:
            assert await cluster_client.result(later.id, timeout=TIMEOUT_S) == 1000
        await wait_until_drained()
        _, ended = workspace.counts()
        assert set(range(100)) <= ended.keys()

    asyncio.run(scenario())


@pytest.mark.release
def test_queued_jobs_survive_a_full_graceful_restart(workspace: Workspace) -> None:
    async def scenario() -> None:
        for number in range(3):
            workspace.start(number, data="")  # use the project's default slots
        await wait_for_cluster(3)
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note", [{"n": n, "wait": 0.3} for n in range(60)])
            await cluster_client.enqueue("note", {"n": 100}, run_in=2)
        for process in workspace.processes:
            process.send_signal(signal.SIGTERM)
        assert [process.wait(TIMEOUT_S) for process in workspace.processes] == [0, 0, 0], [
            workspace.log(number) for number in range(3)
        ]
        before, ended_before = workspace.counts()
        assert before == ended_before  # every started job has finished
        assert len(before) < 60
        assert sum(path.is_dir() for path in (workspace.folder / ".zhero" / CLUSTER).iterdir()) == 3
        for number in range(3):
            workspace.start(number, data="")
        await wait_for_cluster(3)
        await wait_until_drained()
        begun, _ = workspace.counts()
        assert begun == Counter({**dict.fromkeys(range(60), 1), 100: 1})

    asyncio.run(scenario())


@pytest.mark.release
def test_new_job_waits_for_older_ordered_jobs_in_another_journal(workspace: Workspace) -> None:
    """The second worker stops last, so its journal has the waiting jobs. The new worker gets the first journal."""
    order = workspace.folder / "order"

    async def scenario() -> None:
        for number in range(2):
            workspace.start(number, data="")
            await wait_for_cluster(number + 1)
        first, second = workspace.processes
        first.terminate()
        assert first.wait(TIMEOUT_S) == 0
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note_in_order", [{"n": n} for n in range(5)])
        second.kill()
        second.wait()
        (workspace.folder / "release").touch()
        workspace.start(2, data="")
        async with client() as cluster_client:
            job = await cluster_client.enqueue("note_in_order", {"n": 5})
            await job.result(timeout=TIMEOUT_S)
        assert order.read_text().split() == [str(n) for n in range(6)]

    asyncio.run(scenario())


@pytest.mark.release
@pytest.mark.parametrize("is_killed", [False, True], ids=["normal", "killed during recovery"])
def test_one_node_recovers_several_orphaned_journals(
    workspace: Workspace, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    """Three nodes with unreplicated jobs are killed, and a single node replaces them."""
    monkeypatch.setenv("ZHERO_BACKUPS", "0")

    def journals() -> int:
        return len(list((workspace.folder / ".zhero" / CLUSTER).glob("*/journal.sqlite")))

    async def scenario() -> None:
        for number in range(3):
            workspace.start(number, "--workers", "1", data="")
        await wait_for_cluster(3)
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note", [{"n": n, "wait": 1000} for n in range(3)])
        await until(lambda: len(workspace.counts()[0]) == 3, "not every node has started a blocking job")
        for number in range(3):
            async with client(workspace.address(number)) as cluster_client:
                await cluster_client.enqueue_many("note", [{"n": 100 * number + n} for n in range(10, 30)])
        for process in workspace.processes:
            process.kill()
            process.wait()
        assert journals() == 3
        workspace.start(3, data="")
        if is_killed:
            await until(lambda: "recovering orphaned journal" in workspace.log(3), workspace.log(3))
            workspace.processes[3].kill()
            workspace.processes[3].wait()
            workspace.start(4, data="")
        jobs = {100 * number + n for number in range(3) for n in range(10, 30)}
        await until(lambda: workspace.counts()[1].keys() >= jobs, "not all jobs have run")
        await until(lambda: journals() == 1, "the orphaned journals were not removed")
        assert workspace.counts()[1] == Counter(dict.fromkeys(jobs, 1))

    asyncio.run(scenario())


@pytest.mark.release
def test_custom_id_and_pause_are_kept_if_the_next_node_gets_another_directory(workspace: Workspace) -> None:
    async def scenario() -> None:
        first = workspace.start(0, data="")
        async with client() as cluster_client:
            await (await cluster_client.enqueue("note", {"n": 1}, id="once")).result(TIMEOUT_S)
            await cluster_client.pause("note", {"n": 2})
        first.terminate()
        await asyncio.to_thread(first.wait, TIMEOUT_S)
        slots = workspace.folder / ".zhero" / CLUSTER
        (slots / "0").rename(slots / "1")  # as after a reload

        workspace.start(1, data="")
        async with client() as cluster_client:
            paused = await cluster_client.enqueue("note", {"n": 2})
            assert (await cluster_client.enqueue("note", {"n": 1}, id="once")).existed
            await (await cluster_client.enqueue("note", {"n": 3})).result(TIMEOUT_S)
            assert workspace.counts()[0] == {1: 1, 3: 1}
            assert await cluster_client.resume("note", {"n": 2})
            assert await paused.result(TIMEOUT_S) == 2

    asyncio.run(scenario())


SHORT_PROGRAM = """
import sys, zhero
from journal_tasks import note

node = zhero.Node([note], cluster=sys.argv[1])
node.start()
note.options(id="once").enqueue_soon(1)
note.enqueue_soon(int(sys.argv[2]))
node.stop()
"""


@pytest.mark.release
def test_short_program_recovers_the_other_journals_before_it_runs_its_jobs(workspace: Workspace) -> None:
    def run_program(number: int) -> None:
        (workspace.folder / "program.py").write_text(SHORT_PROGRAM)
        command, env = [sys.executable, "program.py", CLUSTER, str(number)], {**os.environ, "RAN": str(workspace.ran)}
        env.pop("PYTEST_VERSION", None)  # A node in a test has no journal by default.
        subprocess.run(command, cwd=workspace.folder, env=env, check=True, timeout=TIMEOUT_S)

    run_program(2)
    slots = workspace.folder / ".zhero" / CLUSTER
    (slots / "0").rename(slots / "1")
    run_program(3)
    assert workspace.counts()[1] == {1: 1, 2: 1, 3: 1}


@pytest.mark.release
def test_last_node_reports_unfinished_jobs_as_lost_if_it_stops_without_a_journal(workspace: Workspace) -> None:
    async def scenario() -> None:
        process = workspace.start(0, "--no-data", "--drain-timeout", "0.5", data="")
        await wait_for_cluster(1)
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note", [{"n": n, "wait": 5} for n in range(9)])
        process.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(process.wait, TIMEOUT_S) == 1
        assert "accepted jobs that were lost at shutdown: 9" in workspace.log(0)
        assert not (workspace.folder / ".zhero").exists()

    asyncio.run(scenario())


@pytest.mark.release
def test_without_a_journal_every_job_finishes_or_is_reported_lost_at_shutdown(
    workspace: Workspace,
) -> None:
    async def scenario() -> None:
        for number in range(3):
            workspace.start(number, "--no-data", "--drain-timeout", "3", data="")
        await wait_for_cluster(3)
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note", [{"n": n, "wait": 0.25} for n in range(300)])
        for process in workspace.processes:
            process.send_signal(signal.SIGTERM)
        codes = [await asyncio.to_thread(process.wait, TIMEOUT_S) for process in workspace.processes]
        logs = [workspace.log(number) for number in range(3)]
        assert sorted(codes) == [0, 0, 1], logs
        lost_counts = re.findall(r"accepted jobs that were lost at shutdown: (\d+)", "".join(logs))
        begun, ended = workspace.counts()
        assert max(begun.values()) == 1
        assert [len(ended) + int(lost) for lost in lost_counts] == [300], (len(begun), lost_counts)
        last = codes.index(1)
        # the last node kept working
        assert len((workspace.ran / str(workspace.processes[last].pid)).read_text().splitlines()) > 2 * 8 * 2

    asyncio.run(scenario())


@pytest.mark.release
@pytest.mark.parametrize("how", ["cut", "flipped"])
def test_backup_node_runs_the_jobs_of_a_node_whose_journal_is_damaged(workspace: Workspace, how: str) -> None:
    async def scenario() -> None:
        for number in range(2):
            workspace.start(number)
        await wait_for_cluster(2)
        async with client() as cluster_client:
            await cluster_client.enqueue_many("note", [{"n": n, "wait": 0.5} for n in range(40)])
        workspace.kill()
        for name in ("journal.sqlite", "journal.sqlite-wal"):
            file = workspace.folder / "data-0" / "0" / name
            if how == "cut":
                with file.open("r+b") as opened:
                    opened.truncate(file.stat().st_size // 3)
            else:
                data = bytearray(file.read_bytes())
                for at in range(200, len(data), 997):
                    data[at] ^= 8
                file.write_bytes(data)
        for number in range(2):
            workspace.start(number)
        await wait_for_cluster(2)
        # The backup waits for `solo_after` before it takes over. Until then, no node counts these jobs as queued.
        await until(lambda: set(range(40)) <= workspace.counts()[1].keys(), "not all of them have run")
        assert "is damaged" in workspace.log(2)
        assert list((workspace.folder / "data-0" / "0").glob("damaged-*"))

    asyncio.run(scenario())
