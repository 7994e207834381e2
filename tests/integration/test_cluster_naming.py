"""Which real processes form one cluster: across deploys, shells, test runs and versions of zhero."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.released import released_zhero
from tests.support.waiting import until_sync

pytestmark = pytest.mark.slow

TIMEOUT_S = 30.0
ZHERO = (sys.executable, "-m", "zhero")
TASKS = """
from pathlib import Path
import os
import zhero

@zhero.task
async def remind(who: str) -> None:
    Path(os.environ["REMINDED"]).write_text(who)
"""


class Deployment:
    """An application with one folder per release and a `current` symlink, as deploy tools create it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.reminded = folder / "reminded"
        self.log = folder / "log"

    def release(self, name: str) -> Path:
        """Create a release, and point the `current` symlink at it."""
        release_dir = self.folder / "releases" / name
        (release_dir / "tasks").mkdir(parents=True)
        (release_dir / "tasks" / "remind.py").write_text(TASKS)
        (release_dir / "pyproject.toml").write_text('[project]\nname = "shop"\nversion = "1"\n')
        (self.folder / "current").unlink(missing_ok=True)
        (self.folder / "current").symlink_to(release_dir)
        return release_dir

    def options(self, variables: dict[str, str]) -> dict[str, Any]:
        """Return the `subprocess` options for the application's processes."""
        environment = {**os.environ, "REMINDED": str(self.reminded), **variables}
        del environment["ZHERO_DATA_DIR"]
        return {"cwd": self.folder / "current", "env": environment}

    @contextmanager
    def node(self, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run `zhero run` in the current release for the duration of the block."""
        with self.log.open("a") as log:
            process = subprocess.Popen([*ZHERO, "run", "--drain-timeout", "5"], stderr=log, **self.options(variables))
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def run_command(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a `zhero` command in the current release."""
        return subprocess.run([*ZHERO, *arguments], capture_output=True, text=True, **self.options(variables))

    def members(self, **variables: str) -> int:
        """Return the number of members that a client sees, or 0 if it reaches no node."""
        process = self.run_command("members", "--json", **variables)
        return 0 if process.returncode else len(json.loads(process.stdout))

    def enqueue(self, seconds: int, **variables: str) -> None:
        """Enqueue a delayed reminder."""
        arguments = ("enqueue", "remind", "-p", "who=ann", "--in", str(seconds))
        until_sync(lambda: self.run_command(*arguments, **variables).returncode == 0, "a node accepts the job")


@pytest.fixture
def shop(tmp_path: Path) -> Deployment:
    return Deployment(tmp_path / "shop")


def test_new_deploy_runs_jobs_left_by_previous_deploy(shop: Deployment) -> None:
    shop.release("1")
    with shop.node() as old:
        shop.enqueue(3)
        old.terminate()
        assert old.wait(TIMEOUT_S) == 0
    shop.release("2")
    with shop.node():
        assert until_sync(lambda: shop.reminded.exists() and shop.reminded.read_text(), "the old deploy's job") == "ann"


@pytest.mark.release
def test_overlapping_deploys_form_one_cluster(shop: Deployment) -> None:
    shop.release("1")
    with shop.node():
        until_sync(lambda: shop.members() == 1, "the old node has started")
        shop.release("2")
        with shop.node():
            until_sync(lambda: shop.members() == 2, "the new node has joined the same cluster")


@pytest.mark.release
def test_new_node_recovers_the_journal_of_an_earlier_zhero_release(shop: Deployment) -> None:
    before = released_zhero("0.1.0")
    old_release = shop.release("1")
    with shop.node(**before) as old:
        shop.enqueue(3, **before)
        old.terminate()
        assert old.wait(TIMEOUT_S) == 0
    assert list(old_release.glob(".zhero/*/0/journal.sqlite"))
    shop.release("2")
    with shop.node():
        until_sync(shop.reminded.exists, "the job in the old journal")
    assert not list(old_release.glob(".zhero/*/0"))  # a deploy tool may remove it now


@pytest.mark.release
def test_nodes_form_one_cluster_even_if_only_one_has_an_xdg_runtime_directory(
    shop: Deployment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service has no XDG_RUNTIME_DIR, and a shell has one until its user logs out."""
    session, temporary = tmp_path / "session", tmp_path / "temporary"
    session.mkdir()
    temporary.mkdir()
    monkeypatch.delenv("ZHERO_RUNTIME_DIR")
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr(tempfile, "tempdir", None)
    shop.release("1")
    with shop.node(), shop.node(XDG_RUNTIME_DIR=str(session)):
        until_sync(lambda: shop.members() == 2, "both are members")
        assert shop.members(XDG_RUNTIME_DIR=str(session)) == 2


TEST = """
import zhero

@zhero.task
async def remind(who: str) -> None: ...

def test_it():
    node = zhero.Node(tasks=[remind])
    node.start()
    try:
        assert [member.is_me for member in node.members()] == [True]
        print("alone in", node.settings.cluster)
    finally:
        node.stop()
"""


@pytest.mark.release
def test_node_under_pytest_is_isolated_and_writes_no_journal(shop: Deployment) -> None:
    release = shop.release("1")
    (release / "zhero.toml").write_text('cluster = "shop"\ndata_dir = "auto"\n')
    (release / "test_it.py").write_text(TEST)
    with shop.node():
        until_sync(lambda: shop.members() == 1, "the application has started")
        before = {str(path) for path in shop.folder.rglob(".zhero/*/*") if path.is_dir()}
        command = [sys.executable, "-m", "pytest", "-q", "-s", "-p", "no:cacheprovider", "test_it.py"]
        process = subprocess.run(command, capture_output=True, text=True, **shop.options({}))
        assert process.returncode == 0, process.stdout
        assert "alone in shop-" in process.stdout
        assert {str(path) for path in shop.folder.rglob(".zhero/*/*") if path.is_dir()} == before
        assert shop.members() == 1
