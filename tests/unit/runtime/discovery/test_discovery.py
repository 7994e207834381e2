"""A user's processes find each other and share one key, even if their environments differ."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from zhero._model.schema.ids import NodeId
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.discovery.directory import Directory, NodeEntry, runtime_dirs
from zhero._runtime.discovery.discovery import LocalDiscovery
from zhero._runtime.discovery.secrets import KEY_FILE, generate, keys_of, own_secret
from zhero._system.errors import RuntimeDirInvalid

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
        monkeypatch.setattr("zhero._runtime.discovery.directory.standard_directories", lambda: (None, None))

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


def test_entries_of_a_directory_that_others_can_write_are_ignored(tmp_path: Path) -> None:
    discovery = LocalDiscovery("shop", tmp_path / "run")
    discovery.announce(replace(ENTRY, secret=generate()))
    (tmp_path / "run").chmod(0o777)
    assert discovery.entries() == []


# --- a shared data directory ------------------------------------------------------------------------------------------


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.fixture
def web(tmp_path: Path, data_dir: Path) -> Iterator[LocalDiscovery]:
    """A running node with a runtime directory of its own."""
    discovery = LocalDiscovery("shop", tmp_path / "web", data_dir)
    register(discovery, ENTRY)
    yield discovery
    discovery.withdraw()


def register(discovery: LocalDiscovery, entry: NodeEntry) -> str:
    """Register a node as it does when it starts, and return the secret that it listens with."""
    secret = discovery.own_secret().texts[0]
    discovery.announce(replace(entry, key=keys_of(secret, "shop").mark, secret=secret))
    return secret


def names_found(tmp_path: Path, data_dir: Path, cluster: str = "shop") -> list[str]:
    return [entry.name for entry in LocalDiscovery(cluster, tmp_path / "shell", data_dir).entries()]


def test_secret_of_a_running_node_spreads_to_every_directory_of_the_next(
    tmp_path: Path, data_dir: Path, web: LocalDiscovery
) -> None:
    worker = LocalDiscovery("shop", tmp_path / "worker", data_dir)
    elsewhere = LocalDiscovery("shop", tmp_path / "worker", tmp_path / "another project")
    assert elsewhere.own_secret() != web.own_secret()
    assert register(worker, OTHER) == web.own_secret().texts[0] == elsewhere.own_secret().texts[0]
    worker.withdraw()


def test_stopped_node_leaves_no_secret_in_the_data_directory(data_dir: Path, web: LocalDiscovery) -> None:
    assert [file.stat().st_mode & 0o777 for file in data_dir.iterdir()] == [0o600]
    web.withdraw()
    assert list(data_dir.iterdir()) == []


def test_copied_registration_is_ignored_and_removed(tmp_path: Path, data_dir: Path, web: LocalDiscovery) -> None:
    copy = Path(shutil.copytree(data_dir, tmp_path / "copy"))
    assert (names_found(tmp_path, data_dir), names_found(tmp_path, copy)) == (["web-1"], [])
    in_copy = LocalDiscovery("shop", tmp_path / "worker", copy)
    assert register(in_copy, OTHER) not in web.own_secret().texts
    in_copy.withdraw()
    assert list(copy.iterdir()) == []


def test_registration_is_restored_in_a_replaced_directory(tmp_path: Path, data_dir: Path, web: LocalDiscovery) -> None:
    shutil.copytree(data_dir.rename(tmp_path / "old"), data_dir)
    web.restore()
    assert names_found(tmp_path, data_dir) == ["web-1"]


def test_registration_is_invisible_to_other_clusters_hosts_and_containers(
    tmp_path: Path, data_dir: Path, web: LocalDiscovery, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert names_found(tmp_path, data_dir, "blog") == []
    for source in ("socket.gethostname", "zhero._runtime.discovery.shared_directory.namespace"):
        with monkeypatch.context() as patch:
            patch.setattr(source, lambda *_: "another")
            assert names_found(tmp_path, data_dir) == []


def test_registration_that_others_can_write_is_ignored(tmp_path: Path, data_dir: Path, web: LocalDiscovery) -> None:
    next(data_dir.iterdir()).chmod(0o666)
    assert names_found(tmp_path, data_dir) == []


@pytest.mark.anyio
async def test_nodes_that_start_together_choose_one_secret(tmp_path: Path, data_dir: Path) -> None:
    async def start(entry: NodeEntry) -> LocalDiscovery:
        cluster = Cluster("shop", runtime_dir=tmp_path / entry.name, data_dir=data_dir)
        async with cluster.lock_secret():
            discovery = cluster.local_discovery()
            keyring = cluster.keyring(discovery)
            await asyncio.sleep(0)  # A node binds its sockets here.
            discovery.announce(replace(entry, key=keyring.mark, secret=keyring.generated_secret))
            return discovery

    first, second = await asyncio.gather(start(ENTRY), start(OTHER))
    marks = [entry.key for entry in first.entries()]
    first.withdraw()
    second.withdraw()
    assert marks == [marks[0]] * 2


@pytest.mark.anyio
async def test_secret_of_a_killed_node_is_not_preferred(tmp_path: Path, data_dir: Path, web: LocalDiscovery) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        running, killed = (f"tcp://127.0.0.1:{item.getsockname()[1]}" for item in (listening, closed))
        secret = register(web, replace(ENTRY, endpoint=running))
        register(LocalDiscovery("shop", tmp_path / "shell"), replace(OTHER, endpoint=killed))
        cluster = Cluster("shop", runtime_dir=tmp_path / "shell", data_dir=data_dir)
        async with cluster.lock_secret():
            assert cluster.keyring(cluster.local_discovery()).generated_secret == secret
