"""The data directory of a project: it is private, a moved project keeps its jobs, and a copy leaves them alone."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import zhero
from tests.support.machines import boot
from tests.support.released import PREVIOUS, released_zhero
from tests.support.seeds import variants
from tests.support.waiting import until, until_history_exists
from tests.support.web_server import environment
from zhero._api.commits.inbox_writer import InboxWriter
from zhero._api.queries.problems import find_stranded_jobs
from zhero._cli.main import main
from zhero._model.views.problems import Problem, find_problems
from zhero._runtime.driver import adoption
from zhero._runtime.settings.resolve import resolve
from zhero._runtime.storage.journal.data_dir import DataDir, unlocked_slots
from zhero._runtime.storage.moves import moved_roots
from zhero._system.errors import DataDirLocked

pytestmark = pytest.mark.anyio

PROGRAM = """
import sys, zhero

@zhero.task(name="remind")
async def remind() -> None: ...

if sys.argv[1] == "node":
    zhero.Node([remind]).start()
remind.options(run_in=3600).enqueue_sync()
"""

HOLDER = """
import pathlib, sys
from zhero._runtime.storage.journal.data_dir import DataDir
locked = DataDir(pathlib.Path(sys.argv[1]))
print("locked", flush=True)
sys.stdin.read()
"""


@zhero.task(name="remind")
async def remind() -> None: ...


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory: a project that is named after its directory, and has the default journal."""
    monkeypatch.delenv("ZHERO_DATA_DIR")
    folder = tmp_path / "shop"
    folder.mkdir()
    (folder / "zhero.toml").touch()
    (folder / "main.py").write_text(PROGRAM)
    monkeypatch.chdir(folder)
    return folder


async def leave_job() -> None:
    async with zhero.Node([remind]):
        await remind.options(run_in=3600).enqueue()


def run_program(mode: str, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "main.py", mode]
    return subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True, timeout=60)


async def jobs_after_start() -> int:
    async with zhero.Node([remind], solo_after=0) as node:
        return len(await node.all_jobs("remind"))


def problems() -> list[Problem]:
    return find_problems(None, find_stranded_jobs(resolve(), []))


def copy_to(folder: Path) -> None:
    os.chdir(shutil.copytree(Path.cwd(), folder, symlinks=True))


def forget_owner(project: Path) -> None:
    """Make the data directory look like one of zhero 0.3.0."""
    next(project.glob(".zhero/*/project")).unlink()


@pytest.mark.parametrize("settings", variants(["", 'data_dir = "data"'], in_ci=['data_dir = "data"']))
async def test_moved_and_renamed_project_keeps_its_jobs(shop: Path, settings: str) -> None:
    (shop / "zhero.toml").write_text(settings)
    await leave_job()
    (shop.parent / "srv").mkdir()
    shop.rename(shop.parent / "srv" / "store")
    assert await jobs_after_start() == 1


async def test_project_that_is_writable_again_recovers_the_jobs_in_its_state_directory(shop: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(shop.parent / "state"))
    (shop / ".zhero").touch(0o400)
    await leave_job()
    assert any(shop.parent.glob("state/zhero/*/0/journal.sqlite"))
    (shop / ".zhero").unlink()
    assert await jobs_after_start() == 1


@pytest.mark.release
async def test_moved_project_of_0_3_0_keeps_its_journal_and_inbox(shop: Path) -> None:
    for mode in ("node", "script"):
        assert run_program(mode, **released_zhero("0.3.0")).returncode == 0
    moved = shop.rename(shop.with_name("store"))
    assert run_program("script").returncode == 0
    assert await jobs_after_start() == 3
    assert [path.parent.name for path in moved.glob(".zhero/*/history.sqlite")] == [resolve().cluster]


async def test_project_with_a_linked_data_directory_keeps_its_jobs_from_a_copy(shop: Path, tmp_path: Path) -> None:
    for name in ("shared", "srv", "staging"):
        (tmp_path / name).mkdir()
    (shop / ".zhero").symlink_to(tmp_path / "shared")
    await leave_job()
    moved = shop.rename(tmp_path / "srv" / "shop")
    copy_to(tmp_path / "staging" / "shop")
    assert await jobs_after_start() == 0
    os.chdir(moved)
    assert await jobs_after_start() == 1


@pytest.mark.parametrize("is_linked", variants([False, True], in_ci=[True]))
async def test_project_that_is_moved_after_a_mac_has_rebooted_keeps_its_jobs(
    shop: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_linked: bool
) -> None:
    for name in ("shared", "srv"):
        (tmp_path / name).mkdir()
    if is_linked:
        (shop / ".zhero").symlink_to(tmp_path / "shared")
    boot(monkeypatch, "laptop.local", 1)
    await leave_job()
    boot(monkeypatch, "laptop.lan", 2)
    shop.rename(tmp_path / "srv" / "shop")
    assert await jobs_after_start() == 1


@pytest.mark.release
async def test_previous_release_shares_a_directory_that_has_an_anchor(shop: Path, monkeypatch) -> None:
    monkeypatch.setattr(os.stat_result, "st_birthtime", 1.0, raising=False)
    previous = released_zhero(PREVIOUS)
    assert run_program("node", **previous).returncode == 0
    async with zhero.Node([remind], solo_after=0) as node:
        assert len(await node.all_jobs("remind")) == 1
        assert (await asyncio.to_thread(run_program, "node", **previous)).returncode == 0
        assert sorted(lock.parent.name for lock in shop.glob(".zhero/*/*/lock")) == ["0", "1"]
        await until(lambda: len(node.members()) == 1)
    (anchor,) = shop.glob(".zhero/*/0/anchor")
    command, pipe = [sys.executable, "-c", HOLDER, str(anchor.parent)], subprocess.PIPE
    with subprocess.Popen(command, env={**os.environ, **previous}, stdin=pipe, stdout=pipe) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"locked\n"
        with pytest.raises(DataDirLocked, match=f"in use by process {holder.pid}"):
            DataDir(anchor.parent)
    assert await jobs_after_start() == 2


@pytest.mark.slow
async def test_node_never_takes_its_own_journal_for_an_orphan(shop: Path, monkeypatch, caplog) -> None:
    scans: list[Path] = []
    monkeypatch.setattr("zhero._runtime.storage.journal.data_dir.try_lock", lambda _: True)
    monkeypatch.setattr(adoption, "SCAN_INTERVAL_S", 0.05)
    monkeypatch.setattr(adoption, "unlocked_slots", lambda root: scans.append(root) or unlocked_slots(root))
    caplog.set_level("INFO", "zhero")
    async with zhero.Node([remind]):
        await remind.options(run_in=3600).enqueue()
        await until(lambda: len(scans) > 2)
    assert "orphaned journal" not in caplog.text


async def test_moved_deployment_with_releases_keeps_its_jobs(shop: Path) -> None:
    for release in ("1", "2"):
        (shop / "releases" / release).mkdir(parents=True)
        (shop / "releases" / release / "zhero.toml").touch()
    os.chdir(shop / "releases" / "1")
    await leave_job()
    os.chdir(shop.rename(shop.with_name("store")) / "releases" / "2")
    assert await jobs_after_start() == 1


async def test_projects_that_share_a_release_directory_keep_their_own_jobs(shop: Path) -> None:
    for name in ("api", "blog"):
        (shop / "releases" / "1" / name).mkdir(parents=True)
        (shop / "releases" / "1" / name / "zhero.toml").touch()
    os.chdir(shop / "releases" / "1" / "api")
    await leave_job()
    os.chdir("../blog")
    assert (await jobs_after_start(), problems()) == (0, [])


@pytest.mark.release
async def test_jobs_of_nodes_that_ran_during_the_move_are_recovered(
    shop: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await leave_job()
    lock = DataDir(next(shop.glob(".zhero/*/0")))
    shop.rename(shop.with_name("store"))
    async with zhero.Node([remind]) as node:
        assert "moved while nodes were running" in caplog.text
        lock.close()
        await until(lambda: node.all_jobs("remind"), "the job of the stopped node")


@pytest.mark.parametrize("prepare", [lambda project: None, forget_owner], ids=["current", "0.3.0"])
async def test_copied_project_neither_joins_the_original_nor_takes_its_jobs(
    shop: Path, caplog: pytest.LogCaptureFixture, prepare: Callable[[Path], None]
) -> None:
    await leave_job()
    async with zhero.Node([remind]) as original:
        prepare(shop)
        await until_history_exists(original)
        copy_to(shop.parent / "staging" / "shop")
        async with zhero.Node([remind]) as copy:
            assert (len(copy.members()), await copy.all_jobs("remind")) == (1, {})
        assert len(await original.all_jobs("remind")) == 1
    [problem] = problems()
    assert (problem.kind, problem.blocks_restart) == ("unused_journal", False)
    assert problem.text in caplog.text


@pytest.mark.parametrize(
    "name", variants(["shop", "store"], in_ci=["shop"]), ids=["restored in place", "moved across file systems"]
)
async def test_copy_gets_its_jobs_after_the_listed_remedy(shop: Path, name: str) -> None:
    await leave_job()
    backup = shop.rename(shop.with_name("backup"))
    copy_to(shop.with_name(name))
    shutil.rmtree(backup)
    assert await jobs_after_start() == 0
    [problem] = problems()
    place = Path(problem.subject, "place")
    assert f"remove {place} and restart a node" in problem.text
    place.unlink()
    async with zhero.Node([remind]) as node:
        await until(lambda: node.all_jobs("remind"), "the job of the copied journal")
        await until(lambda: problems() == [], "the problem is gone")


@pytest.mark.release
async def test_copy_with_a_cluster_name_does_not_accept_the_copied_inbox(shop: Path) -> None:
    (shop / "zhero.toml").write_text('cluster = "shop"')
    assert await jobs_after_start() == 0
    assert run_program("script").returncode == 0
    copy_to(shop.with_name("staging"))
    assert "was copied or restored" in InboxWriter(resolve()).refusal()
    assert await jobs_after_start() == 0
    [problem] = problems()
    assert (problem.kind, Path(problem.subject).name) == ("stuck_inbox", "inbox-copied")


async def test_journal_of_a_named_cluster_is_left_alone_and_can_be_exported(
    shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("ZHERO_CLUSTER", "shop-20240101")  # This looks like a default name.
        await leave_job()
    assert await jobs_after_start() == 0
    [problem] = problems()
    assert main(shlex.split(problem.text.split("`")[1])[1:]) == 0
    assert "remind" in Path("jobs.jsonl").read_text()


@pytest.mark.parametrize("contents", [b"", b"[]", b"\xff", b'{"path": 1}'])
def test_damaged_owner_record_counts_as_missing(shop: Path, contents: bytes) -> None:
    former = resolve().data_dir
    assert former is not None
    DataDir(former / "0").close()
    (former / "project").write_bytes(contents)
    shop.rename(shop.with_name("store"))
    assert [root.name for root in moved_roots(resolve())] == [former.name]


@pytest.mark.slow
async def test_job_that_a_script_enqueues_with_umask_0_runs_and_every_file_is_private(shop: Path) -> None:
    before = os.umask(0)
    try:
        assert await jobs_after_start() == 0
        assert run_program("script").returncode == 0
        async with zhero.Node([remind]) as node:
            await until(lambda: node.all_jobs("remind"), "the job in the inbox")
            await until(lambda: not any(shop.glob(".zhero/*/inbox/*.job")), "the inbox still has the job")
            await until_history_exists(node)
            paths = [shop / ".zhero", *(shop / ".zhero").rglob("*")]
            assert [path for path in paths if path.stat().st_mode & 0o077] == []
    finally:
        os.umask(before)


def test_child_that_a_package_has_spawned_keeps_a_journal_without_a_project_file(tmp_path: Path) -> None:
    (tmp_path / "server").mkdir()
    (tmp_path / "server/worker.py").write_text("import zhero\ndef run():\n    zhero.Node([]).start()")
    spawn = "multiprocessing.get_context('spawn').Process(target=worker.run).start()"
    (tmp_path / "server/__main__.py").write_text(f"import multiprocessing\nfrom . import worker\n{spawn}")
    variables = {name: value for name, value in environment(tmp_path).items() if name != "ZHERO_DATA_DIR"}
    subprocess.run([sys.executable, "-m", "server"], cwd=tmp_path, env=variables, check=True, timeout=60)
    assert list(tmp_path.glob(".zhero/*/0/journal.sqlite"))
