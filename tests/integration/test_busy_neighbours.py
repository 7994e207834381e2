"""Real processes that share a data directory: an enqueue waits for no other process, and a kill loses no job."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections import Counter

import pytest

import zhero
from tests.support.waiting import PATIENCE_S, until
from zhero._cli.main import main

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

WORKER = """
import asyncio, os, sys, threading, time
import zhero

def record(n):
    with open("ran", "a") as file:
        file.write(f"{n}\\n")
    return n

@zhero.task(result_ttl=600)
async def plain(n: int) -> int:
    return record(n)

@zhero.task(result_ttl=600, priority=1)
async def urgent(n: int) -> int:
    return record(n)

@zhero.task
async def padding(data: bytes) -> None: ...

@zhero.task
def spin() -> None:
    while not os.path.exists("enough"):
        sum(range(10_000))

@zhero.task
async def block() -> None:
    while not os.path.exists("enough"):
        time.sleep(0.3)
        await asyncio.sleep(0.01)

def enqueue(n):
    task, options = [(plain, {}), (plain, {"run_in": 0.2}), (urgent, {})][n % 3]
    os.write(1, f"{node.enqueue_sync(task, {'n': n}, **options).id} {n}\\n".encode())

node = zhero.Node([plain, urgent, padding, spin, block], name=sys.argv[1], data_dir="auto")
loop = asyncio.new_event_loop()
if os.environ.get("OWN_LOOP"):
    threading.Thread(target=loop.run_forever, daemon=True).start()
    asyncio.run_coroutine_threadsafe(node.__aenter__(), loop).result()
else:
    node.start()
print("started", flush=True)
for line in sys.stdin:
    if line == "pad\\n":
        for _ in range(8):
            padding.enqueue_sync(bytes(900_000))
    elif line == "block\\n":
        is_blocked = threading.Event()
        loop.call_soon_threadsafe(lambda: (is_blocked.set(), time.sleep(1.5)))
        is_blocked.wait()
    else:
        threading.Thread(target=enqueue, args=[int(line)], daemon=True).start()
"""


class Workers:
    """The worker processes of one project, which enqueue a job for each line of their input."""

    def __init__(self, folder):
        self.folder = folder
        self.processes = []
        self.count = 0

    async def start(self, name, **environment):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with open(self.folder / "log", "ab") as log:
            command = sys.executable, "worker.py", name
            process = await asyncio.create_subprocess_exec(*command, env=os.environ | environment, stderr=log, **pipes)
        self.processes.append(process)
        assert await self.answer(process) == "started"
        return process

    def submit(self, process):
        self.count += 1
        process.stdin.write(b"%d\n" % self.count)

    async def answer(self, process, within_s=PATIENCE_S):
        """Return the next line of a worker's output, or None if there is none in time."""
        try:
            return (await asyncio.wait_for(process.stdout.readline(), within_s)).decode().strip()
        except TimeoutError:
            return None

    async def suspend_unneeded(self, other, caller):
        """Suspend `other` as soon as `caller` has learned enough about it to accept every kind of job locally."""

        async def is_unneeded():
            other.send_signal(signal.SIGSTOP)
            for _ in range(3):
                self.submit(caller)
                if await self.answer(caller, 0.3) is None:
                    other.send_signal(signal.SIGCONT)
                    assert await self.answer(caller)
                    return False
            return True

        await until(is_unneeded)

    def runs(self):
        file = self.folder / "ran"
        return Counter(map(int, file.read_text().split() if file.exists() else []))


@pytest.fixture
async def workers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    (tmp_path / "worker.py").write_text(WORKER)
    workers = Workers(tmp_path)
    yield workers
    for process in workers.processes:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@pytest.mark.parametrize("kills", [2, pytest.param(100, marks=[pytest.mark.release, pytest.mark.timeout(1_800)])])
async def test_kill_right_after_a_local_acceptance_loses_no_job(workers, kills):
    backup = await workers.start("backup")
    async with zhero.Client() as client:
        for number in range(kills):
            caller = await workers.start(f"caller-{number}", OWN_LOOP="1")
            await workers.suspend_unneeded(backup, caller)
            # The backup reads its socket when it resumes. Fill the link, so that only the journal has the next jobs.
            # If the loop is blocked too, they are only in the intake.
            caller.stdin.write(b"pad\nblock\n" if number % 2 else b"pad\n")
            jobs = {}
            for _ in range(30):
                workers.submit(caller)
                job, n = (await workers.answer(caller)).split()
                jobs[job] = int(n)
            caller.kill()
            results = [asyncio.ensure_future(client.result(job)) for job in list(jobs)[-6:]]
            backup.send_signal(signal.SIGCONT)
            assert await asyncio.wait_for(asyncio.gather(*results), PATIENCE_S) == list(jobs.values())[-6:]
            await until(lambda: len(workers.runs()) == workers.count)
            assert {workers.runs()[n] for n in jobs.values()} == {1}
        assert not (await client.status()).losses


@pytest.mark.release
async def test_kill_is_recovered_in_a_slot_whose_earlier_recovery_has_failed(workers):
    for process in [await workers.start("first"), await workers.start("second")]:
        process.kill()
        await process.wait()
    (location,) = workers.folder.glob(".zhero/*/1/place")
    location.write_text("another-host 1 1")
    backup = await workers.start("backup")
    workers.submit(backup)
    await until(workers.runs)  # No job starts before the first attempt to recover the slot.
    assert await workers.answer(backup)

    location.unlink()
    caller = await workers.start("caller")
    await workers.suspend_unneeded(backup, caller)
    caller.stdin.write(b"pad\n")
    for _ in range(30):
        workers.submit(caller)
        job, n = (await workers.answer(caller)).split()
    caller.kill()
    backup.send_signal(signal.SIGCONT)
    async with zhero.Client() as client:
        assert await client.result(job, timeout=PATIENCE_S) == int(n)


@contextlib.contextmanager
def no_free_descriptor(workers, survivor):
    if sys.platform != "linux":
        pytest.skip("Only Linux can change the limits of another process.")
    limits = resource.prlimit(survivor.pid, resource.RLIMIT_NOFILE)
    used = {int(name) for name in os.listdir(f"/proc/{survivor.pid}/fd")}
    resource.prlimit(survivor.pid, resource.RLIMIT_NOFILE, (min(set(range(len(used) + 1)) - used), limits[1]))
    yield
    resource.prlimit(survivor.pid, resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def refused_slot(workers, survivor):
    (slot,) = workers.folder.glob(".zhero/*/0")
    slot.chmod(0o777)
    yield
    slot.chmod(0o700)


@pytest.mark.release
@pytest.mark.parametrize("obstacle", [no_free_descriptor, refused_slot])
async def test_job_is_not_unknown_while_its_journal_cannot_be_recovered(workers, obstacle):
    caller = await workers.start("caller", ZHERO_BACKUPS="0")
    async with zhero.Client() as client:
        await client.pause(queue="default")
        workers.submit(caller)
        job, n = (await workers.answer(caller)).split()
        survivor = await workers.start("survivor", ZHERO_BACKUPS="0")

        async def has_joined():
            return len((await client.status()).members) == 2

        await until(has_joined)
        caller.send_signal(signal.SIGSTOP)
        await until(lambda: "member declared dead node=caller" in (workers.folder / "log").read_text())
        await client.status()  # The client connects to the survivor while that is still possible.
        with obstacle(workers, survivor):
            caller.kill()
            with pytest.raises(TimeoutError):
                await client.result(job, timeout=20)
        await workers.start("successor", ZHERO_BACKUPS="0")
        await client.resume(queue="default")
        assert await client.result(job, timeout=PATIENCE_S) == int(n)


@pytest.mark.release
@pytest.mark.parametrize("meanwhile", ["nothing", "reload", "other death"])
async def test_jobs_of_a_suspended_node_are_awaited_until_it_is_killed(workers, meanwhile):
    backup = await workers.start("backup")
    caller = await workers.start("caller")
    await workers.suspend_unneeded(backup, caller)
    caller.stdin.write(b"pad\n")
    workers.submit(caller)
    job, n = (await workers.answer(caller)).split()
    caller.send_signal(signal.SIGSTOP)
    backup.send_signal(signal.SIGCONT)
    await until(lambda: "member declared dead node=caller" in (workers.folder / "log").read_text())
    if meanwhile == "reload":
        await workers.start("successor")
        backup.stdin.close()
        await backup.wait()
    elif meanwhile == "other death":
        victim = await workers.start("victim")
        workers.submit(victim)
        assert await workers.answer(victim)
        victim.kill()
        await until(lambda: "member declared dead node=victim" in (workers.folder / "log").read_text())
    async with zhero.Client() as client:
        with pytest.raises(TimeoutError):
            await client.result(job, timeout=25)
        assert (await client.status()).silent == ("caller",)
        assert await asyncio.to_thread(main, ["export", "jobs.jsonl"]) == 3
        caller.kill()
        assert await client.result(job, timeout=PATIENCE_S) == int(n)


@pytest.mark.release
async def test_enqueue_waits_for_the_replica_if_the_setting_requires_it(workers):
    backup = await workers.start("backup")
    caller = await workers.start("caller")
    waiting = await workers.start("waiting", ZHERO_WAIT_FOR_REPLICA="true")
    await workers.suspend_unneeded(backup, caller)
    caller.send_signal(signal.SIGSTOP)
    workers.submit(waiting)
    assert await workers.answer(waiting, 0.5) is None
    for process in (backup, caller):
        process.send_signal(signal.SIGCONT)
    assert await workers.answer(waiting)


@pytest.mark.release
@pytest.mark.parametrize("deleted", ["directory", pytest.param("lock", marks=pytest.mark.release)])
async def test_job_that_only_a_deleted_journal_had_survives_a_kill(workers, deleted):
    backup = await workers.start("backup")
    caller = await workers.start("caller")
    await workers.suspend_unneeded(backup, caller)
    caller.stdin.write(b"pad\n")
    for _ in range(30):
        workers.submit(caller)
        assert await workers.answer(caller)

    if deleted == "lock":
        next(workers.folder.glob(".zhero/*/1/lock")).unlink()
    else:
        caller.send_signal(signal.SIGSTOP)  # A running node could create its files again during the deletion.
        shutil.rmtree(workers.folder / ".zhero")
        caller.send_signal(signal.SIGCONT)
        workers.submit(caller)
        if await workers.answer(caller, 0.5) is None:  # An answer would mean that the new journal has every job.
            workers.count -= 1
            await until(lambda: "has been written again" in (workers.folder / "log").read_text())
        assert any(workers.folder.glob(".zhero/*/project"))
    caller.kill()
    backup.send_signal(signal.SIGCONT)
    await until(lambda: workers.runs().keys() >= set(range(1, workers.count + 1)))


@pytest.mark.release
@pytest.mark.parametrize("task", [pytest.param("spin", marks=pytest.mark.release), "block"])
async def test_ownership_leaves_a_node_that_a_task_keeps_busy(workers, capsys, task):
    await workers.start("busy")
    async with zhero.Client() as client:
        await client.enqueue(task)

        async def is_running():
            return (await client.status()).queues["processing"]

        await until(is_running)
        await workers.start("idle")

        async def has_moved():
            status = await client.status()
            return status.owner.name == "idle" and [item.slow_task for item in status.members if item.slow] == [task]

        await until(has_moved)
    await asyncio.to_thread(main, ["status"])
    assert f"busy is slow, so the cluster prefers other nodes: the task {task} holds" in capsys.readouterr().err
