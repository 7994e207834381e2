"""Nodes on real, small volumes: they refuse jobs in time, start on a full disk, and give space back."""

from __future__ import annotations

import shutil
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, Program
from tests.support.volumes import small_volumes
from tests.support.waiting import until_sync
from zhero._model.schema.limits import MIB

APPLICATION = """
import asyncio, os, sys, zhero

@zhero.task
async def mail(number: int, body: bytes) -> None:
    with open("runs", "a") as runs:
        print(number, file=runs)

async def enqueue(first, count, size_bytes):
    try:
        jobs = [{"number": first + index, "body": os.urandom(size_bytes)} for index in range(count)]
        await hub.enqueue_many(mail, jobs)
    except (zhero.QueueFull, zhero.NotAccepted) as error:
        return f"{type(error).__name__}: {error}"

async def fill(first, count, size_bytes):
    while not (refusal := await enqueue(first, count, size_bytes)):
        first += count
    return first, refusal

async def backlog():
    while (status := await hub.status()).silent:  # The counts lack the jobs of a member that has not replied.
        await asyncio.sleep(0.02)
    return sum(status.queues.values())

async def has_peer():
    status = await hub.status()
    return sum(member.standing == "alive" for member in status.members) == 2 and not status.degraded

async def full_disks():
    return [problem.subject for problem in await hub.problems() if problem.kind == "full_disk"]

name = sys.argv[1]
if name == "default":
    del os.environ["ZHERO_DATA_DIR"]
data_dir = None if name == "default" else f"{name}/data"
hub = zhero.Node([mail], name=name, cluster="disks", data_dir=data_dir, profile="fast")
"""


class Site:
    """Nodes that each have a volume with their name."""

    def __init__(self, deployment: Deployment, volumes: Path) -> None:
        self.start = deployment.start
        self.volumes = volumes
        self._runs = deployment.folder / "runs"

    def runs(self) -> list[int]:
        return sorted(map(int, self._runs.read_text().split()))

    def fill_with_other_file(self, volume: str) -> Path:
        file = self.volumes / volume / "other"
        with suppress(OSError):
            file.write_bytes(bytes(shutil.disk_usage(file.parent).total))
        assert not shutil.disk_usage(file.parent).free
        return file

    def journal_bytes(self, volume: str) -> int:
        size_bytes = 0
        for pattern in ("journal.sqlite*", "payloads/*"):
            for file in (self.volumes / volume).rglob(pattern):
                with suppress(FileNotFoundError):
                    size_bytes += file.stat().st_size
        return size_bytes


@contextmanager
def site_with(folder: Path, names: list[str], size_mib: int) -> Generator[Site]:
    with (
        small_volumes(folder, names, size_mib) as volumes,
        Deployment(folder, APPLICATION, volumes.launcher) as deployment,
    ):
        yield Site(deployment, volumes.folder)


def fill(node: Program, first: int, count: int, size_bytes: int) -> int:
    """Enqueue paused jobs until the node refuses them, and return the next job number."""
    node("await hub.pause('mail')")
    node.wait_until(f"not await enqueue({first}, 1, 0)")  # The next heartbeat reports that the backup has room again.
    end, refusal = node(f"await fill({first + 1}, {count}, {size_bytes})")
    assert refusal.startswith("QueueFull"), refusal
    assert "journal disk" in refusal
    return end


def run_backlog(node: Program) -> None:
    node("await hub.resume('mail')")
    while count := node("await backlog()"):  # Each part has its own time limit.
        node.wait_until(f"await backlog() <= {max(0, count - 1_000)}")


def drain(node: Program) -> None:
    run_backlog(node)
    node.wait_until("not await full_disks()")


@pytest.mark.slow
def test_node_fills_its_disk_restarts_and_recovers(tmp_path: Path) -> None:
    with site_with(tmp_path, ["a"], 30) as site:
        node = site.start(CURRENT, "a")
        node("await hub.pause('mail')")
        assert "has room for only" in node("await enqueue(0, 300, 100_000)")
        end = fill(node, 0, 20, 8_000)
        assert end * 8_000 > 4 * MIB
        node.wait_until("await full_disks() == ['a']")  # The status can follow the first refusal by a moment.
        node.kill()
        other = site.fill_with_other_file("a")
        node = site.start(CURRENT, "a")
        assert node("await backlog()") == end
        run_backlog(node)
        other.unlink()
        drain(node)
        assert node(f"await enqueue({end}, 1, 8_000)") is None
        until_sync(lambda: site.runs() == [*range(end + 1)])


@pytest.mark.release
def test_node_starts_on_a_disk_without_a_free_byte(tmp_path: Path) -> None:
    with site_with(tmp_path, ["a"], 24) as site:
        node = site.start(CURRENT, "a")
        end = fill(node, 0, 20, 8_000)
        node.stop()
        (site.volumes / "a" / "data" / "0" / "reserve").unlink()
        other = site.fill_with_other_file("a")
        node = site.start(CURRENT, "a")
        node.wait_until(f"await full_disks() and await backlog() == {end}")
        other.unlink()
        drain(node)
        assert site.runs() == [*range(end)]


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("stop", [Program.stop, Program.kill])
def test_two_nodes_fill_and_drain_their_volumes_three_times(tmp_path: Path, stop) -> None:
    with site_with(tmp_path, ["a", "b"], 120) as site:
        nodes, end = {name: site.start(CURRENT, name) for name in "ab"}, 0
        for restarted, count, size_bytes in (("a", 10, 8_000), ("ab", 100, 2_000), ("b", 1, 300_000)):
            nodes["a"].wait_until("await has_peer()")
            first = end
            # The previous backlog can still take up space. `fill` fails unless the node frees it and accepts more.
            while (end - first) * size_bytes <= 15 * MIB:  # The history takes up to a quarter of the volume.
                end = fill(nodes["a"], end, count, size_bytes)
            nodes["a"].wait_until("await full_disks()")
            for name in restarted:
                stop(nodes[name])
            nodes |= {name: site.start(CURRENT, name) for name in restarted}
            nodes["a"].wait_until(f"await has_peer() and await backlog() == {end - first}")
            drain(nodes["a"])
            assert site.runs() == [*range(end)]
            until_sync(lambda: max(map(site.journal_bytes, "ab")) < 30 * MIB)


@pytest.mark.release
@pytest.mark.timeout(300)
def test_full_nodes_have_room_to_merge_after_an_interrupted_handoff(tmp_path: Path) -> None:
    with site_with(tmp_path, ["a", "b"], 120) as site, ThreadPoolExecutor() as threads:
        a, b = site.start(CURRENT, "a"), site.start(CURRENT, "b")
        a.wait_until("await has_peer()")
        end = fill(a, 0, 25, 8_000)
        stopping = threads.submit(a.stop)
        # Both nodes then have the jobs twice, in their own shards and in their replicas.
        until_sync(lambda: site.journal_bytes("a") > 1.9 * end * 8_000 or stopping.done())
        a.kill()
        b.stop()
        b, a = site.start(CURRENT, "b"), site.start(CURRENT, "a")
        merging = threads.submit(a.wait_until, f"await has_peer() and await backlog() == {end}")
        free_bytes = []
        until_sync(
            lambda: free_bytes.extend(shutil.disk_usage(site.volumes / name).free for name in "ab") or merging.done()
        )
        merging.result()
        assert min(free_bytes) > 8 * MIB
        drain(a)
        assert site.runs() == [*range(end)]


@pytest.mark.release
@pytest.mark.parametrize("size_bytes", [8_000, 100_000])
def test_disk_that_0_3_0_has_filled_recovers(tmp_path: Path, size_bytes: int) -> None:
    with site_with(tmp_path, ["a"], 40) as site:
        old = site.start("0.3.0", "a")
        old("await hub.pause('mail')")
        end, _ = old(f"await fill(0, 1, {size_bytes})")
        old.kill()
        assert shutil.disk_usage(site.volumes / "a").free < 8 * MIB
        node = site.start(CURRENT, "a")
        drain(node)
        assert set(site.runs()) >= set(range(end))
        assert node(f"await enqueue({end}, 1, 8_000)") is None


@pytest.mark.release
def test_journal_of_0_3_0_gives_its_space_back(tmp_path: Path) -> None:
    with site_with(tmp_path, ["a"], 400) as site:
        old = site.start("0.3.0", "a")
        old("await hub.pause('mail')")
        old("[await enqueue(first, 100, 8_000) for first in range(0, 8_000, 100)]")
        run_backlog(old)
        old.kill()
        assert site.journal_bytes("a") > 60 * MIB
        site.start(CURRENT, "a")
        until_sync(lambda: site.journal_bytes("a") < 5 * MIB)


@pytest.mark.release
def test_journal_that_0_5_0_has_left_incomplete_opens_and_holds_its_jobs(tmp_path: Path) -> None:
    (tmp_path / "zhero.toml").touch()
    with site_with(tmp_path, [".zhero"], 24) as site:
        node = site.start(PREVIOUS, "default")
        node("await hub.pause('mail')")
        assert node("await enqueue(0, 10, 10)") is None
        node.stop()
        node = site.start(PREVIOUS, "default")
        for reserve in (site.volumes / ".zhero").glob("*/*/reserve"):
            reserve.unlink()
        other = site.fill_with_other_file(".zhero")
        assert not any(node("[await enqueue(first, 100, 8_000) for first in range(10, 1_010, 100)]"))
        assert node("await hub.cancel_waiting('mail')") == 1_010
        node.stop()
        other.unlink()
        assert list((site.volumes / ".zhero").rglob("incomplete"))
        for _ in range(2):
            node = site.start(CURRENT, "default")
            node("await hub.resume('mail')")
            node.wait_until("(await hub.status()).held == 10")
            node.stop()
        assert not list((site.volumes / ".zhero").rglob("incomplete"))
        assert not (tmp_path / "runs").exists()
        node = site.start(CURRENT, "default")
        assert node("await enqueue(2_000, 1, 10)") is None
        node("[await hub.retry(job) for job in await hub.all_jobs()]")
        until_sync(lambda: (tmp_path / "runs").exists() and site.runs() == [*range(10), 2_000])
