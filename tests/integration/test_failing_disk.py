"""A node whose disk fails keeps its journal, refuses jobs, and resumes by itself."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, Program

pytestmark = pytest.mark.slow

APPLICATION = """
import os, resource, sys, zhero

@zhero.task
def remind(data: bytes) -> int:
    return len(data)

async def enqueue(size):
    try:
        await remind.options(run_in="1h").enqueue(os.urandom(size))
    except (zhero.QueueFull, zhero.NotAccepted) as error:
        return f"{type(error).__name__}: {error}"

async def sizes():
    return sorted([len((await hub.job(job)).params["data"]) for job in await hub.all_jobs()])

async def problems():
    return [problem.kind for problem in await hub.problems()]

def limit_files(size):
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))

del os.environ["ZHERO_DATA_DIR"]
hub = zhero.Node([remind], accept_timeout=0.5)
"""
SIZES = [1, 30_000, 100_000, 2_000_000]


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    (tmp_path / "zhero.toml").touch()
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment


def start_with_jobs(deployment: Deployment, release: str = CURRENT) -> Program:
    node = deployment.start(release, "node")
    for size in SIZES:
        node.wait_until(f"not await enqueue({size}) or {size} in await sizes()")
    return node


def fail(node: Program) -> None:
    node("limit_files(8_000)")
    node("hub.pause('remind')")  # This needs a write.
    node.wait_until("'failed_journal' in await problems()")
    assert node("enqueue(7)").startswith("QueueFull: the journal disk of node")


@pytest.mark.parametrize("ending", [Program.kill, pytest.param(Program.stop, marks=pytest.mark.release)])
def test_node_resumes_and_has_every_job_after_a_restart(deployment: Deployment, ending) -> None:
    node = start_with_jobs(deployment)
    for _ in range(2):
        node("hub.resume('remind')")
        fail(node)
        assert node("sizes()") == SIZES
        node(f"limit_files({resource.RLIM_INFINITY})")
        node.wait_until("not await problems()")
    node.wait_until("not await enqueue(3_000_000) or 3_000_000 in await sizes()")
    ending(node)
    node = deployment.start(CURRENT, "node")
    assert node("sizes()") == [*SIZES, 3_000_000]
    assert node("[len((await hub.status()).pauses), await problems()]") == [1, []]
    assert not [*deployment.folder.rglob("replaced-*"), *deployment.folder.rglob("damaged-*")]


@pytest.mark.parametrize("ending", [Program.stop, pytest.param(Program.kill, marks=pytest.mark.release)])
def test_node_that_ends_during_the_failure_keeps_its_journal(deployment: Deployment, ending) -> None:
    node = start_with_jobs(deployment)
    fail(node)
    ending(node)
    assert "will not run" not in deployment.log.read_text()
    assert deployment.start(CURRENT, "node")("sizes()") == SIZES


@pytest.mark.release
def test_failed_repair_keeps_the_old_contents(deployment: Deployment) -> None:
    node = start_with_jobs(deployment)
    node("[await enqueue(60_000) for _ in range(60)]")
    expected = node("sizes()")
    fail(node)
    node("limit_files(1_500_000)")  # The test write fits, but the journal does not.
    node.wait_until("hub._driver._journal._repair_pause_s > 0.5")
    node.kill()
    assert deployment.start(CURRENT, "node")("sizes()") == expected


@pytest.mark.release
@pytest.mark.parametrize("restarts_count", [0, pytest.param(1, marks=pytest.mark.release)])
def test_journal_that_0_5_0_has_marked_as_incomplete_holds_its_jobs(deployment: Deployment, restarts_count) -> None:
    start_with_jobs(deployment, PREVIOUS).kill()
    (journal,) = deployment.folder.rglob("journal.sqlite")
    journal.with_name("incomplete").touch()
    for _ in range(restarts_count):
        deployment.start(CURRENT, "node").kill()
    node = deployment.start(CURRENT, "node")
    node.wait_until(f"(await hub.status()).held == {len(SIZES)}")
    assert node("sizes()") == SIZES
    assert not journal.with_name("incomplete").exists()
