"""A lone production server refuses a disk that ends with its container."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import zhero
from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.web_server import environment
from zhero._api.node.node import declare_server
from zhero._runtime.discovery import surroundings
from zhero._runtime.driver import host

pytestmark = pytest.mark.anyio


@pytest.fixture(params=["container", "Heroku"])
def vanishing(request, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host, "is_test", lambda: False)
    if request.param == "Heroku":
        monkeypatch.setenv("DYNO", "web.1")
    else:
        monkeypatch.setattr(
            surroundings, "file_system_type", lambda path: "ext4" if "volume" in path.parts else "overlay"
        )


def server(**settings) -> zhero.Node:
    node = zhero.Node([], **{"data_dir": "auto", **settings})
    declare_server(node)
    return node


@pytest.mark.parametrize(
    "settings", variants([{}, {"data_dir": "data"}, {"nodes_per_host": 1}, {"durable_disk": False}], in_ci=[{}])
)
async def test_server_does_not_start_and_names_the_remedies(vanishing, settings) -> None:
    with pytest.raises(zhero.DataDirInvalid, match=r'Mount a volume.*(`join`|Private Space).*data_dir="none"'):
        await server(**settings).__aenter__()


@pytest.mark.parametrize(
    "settings",
    variants([{"data_dir": "none"}, {"durability": "memory"}, {"durable_disk": True}], in_ci=[{"data_dir": "none"}]),
)
async def test_server_starts_after_an_explicit_choice(vanishing, settings) -> None:
    async with server(**settings) as node:
        assert node.state == "running"


@pytest.mark.parametrize("vanishing", ["Heroku"], indirect=True)
async def test_join_does_not_help_if_instances_cannot_reach_each_other(vanishing) -> None:
    with pytest.raises(zhero.DataDirInvalid, match="Private Space"):
        await server(join=[f"tcp://127.0.0.1:{free_port()}"], solo_after=0).__aenter__()


@pytest.mark.parametrize("vanishing", ["container"], indirect=True)
async def test_server_with_peers_starts(vanishing) -> None:
    async with server(join=[f"tcp://127.0.0.1:{free_port()}"], solo_after=0) as node:
        assert node.state == "running"


@pytest.mark.parametrize("vanishing", ["container"], indirect=True)
async def test_server_starts_on_a_volume(vanishing, tmp_path: Path) -> None:
    (tmp_path / "volume").mkdir()
    async with server(data_dir=tmp_path / "volume" / "zhero") as node:
        assert node.state == "running"


async def test_script_and_development_server_start(vanishing, monkeypatch) -> None:
    async with zhero.Node([], data_dir="auto") as script:
        assert script.state == "running"
    monkeypatch.setattr(host, "is_development_server", lambda: True)
    async with server() as node:
        assert node.state == "running"


@pytest.mark.slow
def test_gunicorn_with_flask_exits(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "web.py").write_text("import flask, zhero.flask\nzhero.flask.Zhero(app := flask.Flask('w'), tasks=[])")
    command = [sys.executable, "-m", "gunicorn", "-b", "127.0.0.1:0", "web:app"]
    variables = environment(tmp_path) | {"DYNO": "web.1"}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60)
    assert done.returncode
    assert "Mount a volume" in done.stderr
