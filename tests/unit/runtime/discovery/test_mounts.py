"""A node and `zhero doctor` warn about a journal on a network file system."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

import zhero
from zhero._cli.main import main
from zhero._runtime.discovery.surroundings import network_warning


def mount(folder: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the mount table say that `folder` is on a file system of this kind."""
    table = [SimpleNamespace(mountpoint=str(path), fstype=kind) for path in folder.resolve().parents]
    table.append(SimpleNamespace(mountpoint=str(folder.resolve()), fstype="nfs"))  # covered by a later mount
    monkeypatch.setattr("psutil.disk_partitions", lambda all: table)


@pytest.mark.parametrize(
    "kind", ["nfs4", "cifs", "smbfs", "fuse.sshfs", "virtiofs", "fakeowner", "ext4", "overlay", "fuse.bindfs"]
)
def test_only_remote_file_systems_get_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    mount(tmp_path, kind, monkeypatch)
    assert bool(network_warning(tmp_path)) is (kind not in ("ext4", "overlay", "fuse.bindfs"))


def test_node_and_doctor_warn(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
) -> None:
    mount(tmp_path, "nfs4", monkeypatch)
    monkeypatch.setenv("ZHERO_DATA_DIR", str(tmp_path / "data"))
    node = zhero.Node([])
    node.start()
    node.stop()
    assert "network file system (nfs4)" in caplog.text
    main(["doctor", "--json"])
    assert "network file system (nfs4)" in capsys.readouterr().out
