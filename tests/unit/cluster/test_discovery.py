"""A user's processes find each other and share one key, even if their environments differ."""

from __future__ import annotations

import os
import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from zhero.cluster.directory import Directory, NodeEntry, runtime_dirs
from zhero.cluster.discovery import LocalDiscovery
from zhero.cluster.secrets import KEY_FILE, keys_of, own_secret
from zhero.core.schema.ids import NodeId
from zhero.errors import RuntimeDirInvalid

ENTRY = NodeEntry(NodeId(b"1" * 16), 5, "web-1", "tcp://127.0.0.1:7040", 1, "0", 7)
OTHER = replace(ENTRY, node=NodeId(b"2" * 16), name="web-2")


class Host:
    """One user's directories, as a shell (with `XDG_RUNTIME_DIR`) or a service (without it) sees them."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.session, self.temporary = folder / "run", folder / "tmp"
        self._monkeypatch = monkeypatch
        for directory in (self.session, self.temporary):
            directory.mkdir()
        monkeypatch.delenv("ZHERO_RUNTIME_DIR")
        monkeypatch.setattr(tempfile, "tempdir", str(self.temporary))
        monkeypatch.setattr("zhero.cluster.directory.STANDARD_DIRS", ())

    def shell(self) -> LocalDiscovery:
        self._monkeypatch.setenv("XDG_RUNTIME_DIR", str(self.session))
        return LocalDiscovery("shop", None)

    def service(self) -> LocalDiscovery:
        self._monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
        return LocalDiscovery("shop", None)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


def test_system_service_and_login_shell_see_the_same_nodes_and_secret_key(host: Host) -> None:
    service = host.service()
    secret = service.own_secret()
    service.announce(ENTRY)
    shell = host.shell()
    assert shell.own_secret() == secret
    assert shell.entries() == [ENTRY]
    shell.announce(OTHER)
    assert host.service().entries() == [ENTRY, OTHER]


def test_node_in_two_directories_is_listed_once(host: Host) -> None:
    shell = host.shell()
    shell.announce(ENTRY)
    assert [len(Directory(path, "shop").entries()) for path in shell.paths] == [1, 1]
    assert shell.entries() == [ENTRY]
    assert shell.list_clusters() == ["shop"]
    shell.withdraw()
    assert shell.entries() == []
    assert [len(Directory(path, "shop").entries()) for path in shell.paths] == [0, 0]


def test_entry_and_key_are_restored_after_logout_and_login(host: Host) -> None:
    shell = host.shell()
    secret = shell.own_secret()
    shell.announce(ENTRY)
    shutil.rmtree(host.session)
    shell.restore()
    assert host.shell().entries() == [ENTRY]
    assert not host.session.exists()  # only the system may create it
    host.session.mkdir()
    later = host.shell()
    assert later.own_secret() == secret
    shell.restore()
    assert Directory(host.session / "zhero", "shop").entries() == [ENTRY]


def test_deleted_directories_are_restored_with_the_same_key(host: Host) -> None:
    shell = host.shell()
    secret = shell.own_secret()
    shell.announce(ENTRY)
    for path in shell.paths:
        shutil.rmtree(path)
    shell.restore()
    assert host.service().own_secret() == secret
    assert host.service().entries() == [ENTRY]


def test_unusable_directory_is_skipped(host: Host) -> None:
    (host.temporary / f"zhero-{os.geteuid()}").touch()
    shell = host.shell()
    shell.own_secret()
    shell.announce(ENTRY)
    shell.restore()
    assert shell.entries() == [ENTRY]
    with pytest.raises(RuntimeDirInvalid, match="is a file"):
        host.service().announce(OTHER)


def test_key_of_running_nodes_is_preferred_if_directories_have_different_keys(host: Host) -> None:
    """Processes that did not see each other may have created different keys."""
    session, temporary = host.shell().paths
    for path in (session, temporary):
        path.mkdir(mode=0o700)
    of_session, of_service = own_secret(session).texts[0], own_secret(temporary).texts[0]
    assert of_session != of_service
    assert host.shell().own_secret().texts == (of_session, of_service)
    Directory(temporary, "shop").announce(replace(ENTRY, key=keys_of(of_service, "shop").mark))
    assert host.shell().own_secret().texts == (of_service, of_session)
    assert [(path / KEY_FILE).read_text().strip() for path in (session, temporary)] == [of_session, of_service]


def test_only_the_configured_directory_is_used_if_there_is_one(host: Host, tmp_path: Path) -> None:
    assert runtime_dirs(tmp_path / "own") == (tmp_path / "own",)
    assert LocalDiscovery("shop", tmp_path / "own").paths == (tmp_path / "own",)
