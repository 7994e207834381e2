"""The runtime directory: its location and permissions, and the reading and writing of node entries."""

from __future__ import annotations

import json
import os
import stat
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import ENTRIES_MAX_COUNT, ENTRY_MAX_BYTES
from zhero._runtime.discovery.directory import (
    Directory,
    NodeEntry,
    ensure_runtime_dir,
    list_clusters,
    parse_endpoint,
    runtime_dirs,
)
from zhero._system.errors import RuntimeDirInvalid

ENTRY = NodeEntry(
    node=NodeId(bytes(range(16))),
    boot=1_800_000_000_000,
    name="web-1",
    endpoint="tcp://127.0.0.1:40123",
    pid=4321,
    version="0.1.0",
    started_at_ms=1_800_000_000_005,
    key="0011223344556677",
)


def runtime_dir(override: str | Path | None = None) -> Path:
    return ensure_runtime_dir(runtime_dirs(override)[0])


def node(number: int) -> NodeId:
    return NodeId(number.to_bytes(16))


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


# --- the directory ------------------------------------------------------------------------------------------------


def test_runtime_directory_is_created_with_access_for_its_owner_only(tmp_path: Path) -> None:
    wanted = tmp_path / "a" / "b"
    assert runtime_dir(wanted) == wanted
    assert mode_of(wanted) == 0o700
    assert runtime_dir(str(wanted)) == wanted


def test_environment_variable_selects_the_directory(own_runtime_dir: Path) -> None:
    assert runtime_dir(None) == own_runtime_dir


def test_default_directory_is_under_xdg_runtime_dir(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("ZHERO_RUNTIME_DIR")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert runtime_dir() == tmp_path / "zhero"


@pytest.mark.parametrize("given", [None, "/no/such/directory"])
def test_directory_falls_back_to_the_temp_dir(
    given: str | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("ZHERO_RUNTIME_DIR")
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    if given is not None:
        monkeypatch.setenv("XDG_RUNTIME_DIR", given)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert runtime_dir() == tmp_path / f"zhero-{os.geteuid()}"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a directory's owner")
def test_xdg_runtime_dir_of_another_user_is_not_used(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    foreign, temporary = tmp_path / "foreign", tmp_path / "temporary"
    foreign.mkdir()
    temporary.mkdir()
    os.chown(foreign, 12_345, -1)
    monkeypatch.delenv("ZHERO_RUNTIME_DIR")
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(foreign))
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    assert runtime_dir().parent == temporary
    assert list(foreign.iterdir()) == []


@pytest.mark.parametrize("mode", [0o750, 0o701, 0o777])
def test_directory_accessible_to_others_is_refused(mode: int, tmp_path: Path) -> None:
    tmp_path.chmod(mode)
    with pytest.raises(RuntimeDirInvalid, match=f"chmod 700 {tmp_path}"):
        runtime_dir(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a directory's owner")
def test_directory_of_another_user_is_refused(tmp_path: Path) -> None:
    os.chown(tmp_path, 12_345, -1)
    with pytest.raises(RuntimeDirInvalid, match="belongs to user id 12345; set ZHERO_RUNTIME_DIR"):
        runtime_dir(tmp_path)


def test_symlink_as_runtime_directory_is_refused(tmp_path: Path) -> None:
    good, link = tmp_path / "good", tmp_path / "link"
    good.mkdir(mode=0o700)
    link.symlink_to(good)
    with pytest.raises(RuntimeDirInvalid, match="is a link"):
        runtime_dir(link)


def test_file_as_runtime_directory_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    with pytest.raises(RuntimeDirInvalid, match="is a file"):
        runtime_dir(file)


def test_uncreatable_directory_error_suggests_a_fix(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(RuntimeDirInvalid, match="set ZHERO_RUNTIME_DIR"):
        runtime_dir(tmp_path / "file" / "below")


@pytest.mark.skipif(os.geteuid() == 0, reason="root can write anywhere")
def test_read_only_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(RuntimeDirInvalid, match="can't be written"):
        runtime_dir(tmp_path)


# --- entries ------------------------------------------------------------------------------------------------------


def test_node_entry_can_be_written_and_read_back(tmp_path: Path) -> None:
    Directory(tmp_path, "shop-1").announce(ENTRY)
    assert Directory(tmp_path, "shop-1").entries() == [ENTRY]


def test_entry_file_has_expected_name_mode_and_contents(tmp_path: Path) -> None:
    Directory(tmp_path, "shop-1").announce(ENTRY)
    file = tmp_path / "shop-1" / "000102030405060708090a0b0c0d0e0f.json"
    assert mode_of(file) == 0o600
    assert mode_of(file.parent) == 0o700
    assert json.loads(file.read_text()) == {
        "node": "000102030405060708090a0b0c0d0e0f",
        "boot": 1_800_000_000_000,
        "seeds_id": "",
        "name": "web-1",
        "endpoint": "tcp://127.0.0.1:40123",
        "pid": 4321,
        "version": "0.1.0",
        "started_at_ms": 1_800_000_000_005,
        "key": "0011223344556677",
        "door": "",
        "secret": "",
    }


def test_writing_a_node_entry_again_replaces_the_old_entry(tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    directory.announce(ENTRY)
    directory.announce(replace(ENTRY, name="web-2"))
    assert [entry.name for entry in directory.entries()] == ["web-2"]
    assert len(list(directory.path.iterdir())) == 1


def test_temporary_file_of_killed_writer_is_harmless(tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    directory.announce(ENTRY)
    (directory.path / f"{ENTRY.node.hex()}.json.new").write_text("half an ent")
    assert directory.entries() == [ENTRY]
    directory.announce(ENTRY)
    assert len(list(directory.path.iterdir())) == 1


def test_entries_are_sorted_by_start_time_then_node(tmp_path: Path) -> None:
    ages = {node(3): 20, node(1): 30, node(2): 10, node(0): 30}
    for node_id, age in ages.items():
        Directory(tmp_path, "shop").announce(replace(ENTRY, node=node_id, started_at_ms=age))
    assert [entry.node for entry in Directory(tmp_path, "shop").entries()] == [node(2), node(3), node(0), node(1)]


def test_only_changed_entries_are_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, other = replace(ENTRY, node=NodeId(b"1" * 16)), replace(ENTRY, node=NodeId(b"2" * 16))
    announcer, reader = Directory(tmp_path, "shop"), Directory(tmp_path, "shop")
    announcer.announce(one)
    announcer.announce(other)
    opened: list[bytes] = []
    read = json.loads

    def loads(data: bytes) -> object:
        opened.append(data)
        return read(data)

    monkeypatch.setattr(json, "loads", loads)
    assert reader.entries() == [one, other] == reader.entries()
    assert len(opened) == 2
    restarted = replace(other, boot=other.boot + 1)
    announcer.announce(restarted)
    assert reader.entries() == [one, restarted]
    announcer.remove_stale(restarted)
    assert reader.entries() == [one]
    announcer.announce(restarted)
    assert reader.entries() == [one, restarted]


def test_clusters_have_separate_entries(tmp_path: Path) -> None:
    Directory(tmp_path, "shop").announce(ENTRY)
    assert Directory(tmp_path, "bank").entries() == []


def test_removing_a_stale_entry_keeps_the_entry_of_the_restarted_node(tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    later = replace(ENTRY, boot=ENTRY.boot + 1)
    directory.announce(later)
    directory.remove_stale(ENTRY)
    assert directory.entries() == [later]
    directory.remove_stale(later)
    directory.remove_stale(later)
    assert directory.entries() == []


def test_cluster_directory_accessible_to_others_is_refused(tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop").chmod(0o755)
    with pytest.raises(RuntimeDirInvalid, match="chmod 700"):
        Directory(tmp_path, "shop").announce(ENTRY)


def test_uncreatable_cluster_directory_error_suggests_a_fix(tmp_path: Path) -> None:
    with pytest.raises(RuntimeDirInvalid, match="set ZHERO_RUNTIME_DIR"):
        Directory(tmp_path / "missing", "shop").announce(ENTRY)


def good_data() -> dict[str, object]:
    return {
        "node": node(9).hex(),
        "boot": 1,
        "name": "n",
        "endpoint": "tcp://127.0.0.1:1",
        "pid": 1,
        "version": "0",
        "key": "",
        "started_at_ms": 1,
    }


def encoded(**changes: object) -> bytes:
    return json.dumps({**good_data(), **changes}).encode()


BAD_DATA = {
    "empty": b"",
    "half": encoded()[:-9],
    "not text": b"\xff\xfe\x00",
    "a list": b"[]",
    "deep": b"[" * 60_000,
    "a huge number": b'{"boot": ' + b"9" * 6_000 + b"}",
    "a field too few": json.dumps({k: v for k, v in good_data().items() if k != "pid"}).encode(),
    "a text for a number": encoded(boot="1"),
    "a number for a text": encoded(name=1),
    "another node's": encoded(node=node(8).hex()),
    "a bad endpoint": encoded(endpoint="ipc:///tmp/x"),
    "too large": encoded(name="n" * ENTRY_MAX_BYTES),
}


@pytest.mark.parametrize("data", BAD_DATA.values(), ids=BAD_DATA.keys())
def test_invalid_entry_is_skipped(data: bytes, tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    directory.announce(ENTRY)
    (directory.path / f"{node(9).hex()}.json").write_bytes(data)
    assert directory.entries() == [ENTRY]


def test_unmodified_sample_entry_is_accepted_as_valid(tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    directory.announce(ENTRY)
    (directory.path / f"{node(9).hex()}.json").write_bytes(encoded())
    assert len(directory.entries()) == 2


def test_special_and_unrelated_files_are_skipped(tmp_path: Path) -> None:
    directory = Directory(tmp_path, "shop")
    directory.announce(ENTRY)
    (directory.path / f"{node(1).hex()}.json").mkdir()
    os.mkfifo(directory.path / f"{node(2).hex()}.json")
    (directory.path / f"{node(3).hex()}.json").symlink_to("nowhere")
    (directory.path / "not hex.json").write_bytes(encoded(node="not hex"))
    (directory.path / "notes.txt").write_text("hello")
    assert directory.entries() == [ENTRY]


def test_number_of_entry_files_read_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._runtime.discovery.directory.ENTRIES_MAX_COUNT", 3)
    for number in range(5):
        Directory(tmp_path, "shop").announce(replace(ENTRY, node=node(number)))
    assert [entry.node for entry in Directory(tmp_path, "shop").entries()] == [node(0), node(1), node(2)]
    assert ENTRIES_MAX_COUNT >= 1_000


def test_only_clusters_with_entries_are_listed(tmp_path: Path) -> None:
    for name in ("shop-2", "bank"):
        Directory(tmp_path, name).announce(ENTRY)
    left = Directory(tmp_path, "left")
    left.announce(ENTRY)
    left.remove_stale(ENTRY)
    (tmp_path / ".hidden").mkdir()
    (tmp_path / "file").touch()
    assert list_clusters(tmp_path) == ["bank", "shop-2"]
    assert list_clusters(tmp_path / "missing") == []


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "../a", "-a", "a b", "a\n", "x" * 201])
def test_unsafe_cluster_name_is_refused(name: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="invalid cluster name"):
        Directory(tmp_path, name)


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("tcp://127.0.0.1:0", ("127.0.0.1", 0)),
        ("tcp://[::1]:7040", ("::1", 7040)),
        ("tcp://web-1.example.com:65535", ("web-1.example.com", 65535)),
        ("tcp://*:1", ("*", 1)),
        ("tcp://127.0.0.1", None),
        ("tcp://127.0.0.1:*", None),
        ("tcp://127.0.0.1:65536", None),
        ("tcp://:1", None),
        ("tcp://::1:1", None),
        ("ipc:///tmp/x", None),
        ("tcp://127.0.0.1:1\n", None),
        ("127.0.0.1:1", None),
    ],
)
def test_endpoint_is_parsed_or_rejected(endpoint: str, address: tuple[str, int] | None) -> None:
    assert parse_endpoint(endpoint) == address
