"""Services with systemd's `PrivateTmp=true` and commands meet in their data directory."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.waiting import until_sync

pytestmark = pytest.mark.slow

TASKS = """
import zhero

@zhero.task
async def remind() -> None: ...
"""
UNSHARE = ["unshare", "--mount", "--map-root-user"]
# Python and zhero may be below /tmp, so only the runtime directory is made private. zhero uses nothing else there.
PRIVATE = 'mount -t tmpfs -o mode=700 none "$ZHERO_RUNTIME_DIR" && exec "$@"'


def isolated(*arguments: str) -> list[str]:
    """Return a command that runs Python with an empty runtime directory of its own."""
    return [*UNSHARE, "sh", "-c", PRIVATE, "sh", sys.executable, *arguments]


def output_of(*arguments: str) -> str:
    return subprocess.run(isolated(*arguments), capture_output=True, text=True, timeout=60).stdout


@pytest.mark.release
def test_isolated_nodes_and_commands_form_one_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if shutil.which("unshare") is None or subprocess.run(isolated("-V"), capture_output=True).returncode:
        pytest.skip("this user cannot create a mount namespace")
    monkeypatch.delenv("ZHERO_DATA_DIR")
    monkeypatch.chdir(tmp_path)
    Path("zhero.toml").touch()
    Path("tasks").mkdir()
    Path("tasks/remind.py").write_text(TASKS)
    with ExitStack() as stack:
        log = stack.enter_context(Path("log").open("a"))
        for _ in range(2):
            stack.callback(stack.enter_context(subprocess.Popen(isolated("-m", "zhero", "run"), stderr=log)).kill)
        until_sync(lambda: Path("log").read_text().count("member joined") >= 2, "the nodes have met")
        assert len(json.loads(output_of("-m", "zhero", "members", "--json"))) == 2
        script = "from tasks.remind import remind; print(remind.enqueue_sync().result_sync())"
        assert output_of("-c", script) == "None\n"
        token = output_of("-m", "zhero", "ui", "--print-token")
        assert token == output_of("-m", "zhero", "ui", "--print-token") != ""
    assert "denied: wrong secret" not in Path("log").read_text()
