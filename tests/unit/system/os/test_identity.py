"""What macOS reports through its C library, with an imitation of that library."""

from __future__ import annotations

import ctypes
import struct
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zhero._runtime.discovery.mounts import network_warning
from zhero._system.os import disks, identity


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The functions of the C library, by name."""
    functions: dict[str, Any] = {}
    for module, constant in ((identity, "BOOT_ID"), (disks, "MOUNT_TABLE")):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform="darwin"))
        monkeypatch.setattr(module, constant, tmp_path / "missing")
    monkeypatch.setattr(ctypes, "CDLL", lambda _: SimpleNamespace(**functions))
    return functions


def test_boot_id_is_the_boot_session_or_unknown(library: dict[str, Any]) -> None:
    def sysctlbyname(name: bytes, text: ctypes.Array[ctypes.c_char], *_: object) -> int:
        text.value = {b"kern.bootsessionuuid": b"5A1E"}[name]
        return result

    assert identity.boot_id() is None
    library["sysctlbyname"], result = sysctlbyname, -1
    assert identity.boot_id() is None
    result = 0
    assert identity.boot_id() == b"5A1E"


@pytest.mark.parametrize("function", ["statfs", "statfs$INODE64"])
@pytest.mark.parametrize(("kind", "warns"), [(b"apfs", False), (b"nfs", True), (b"smbfs", True)])
def test_network_volume_gets_a_warning(
    library: dict[str, Any], tmp_path: Path, function: str, kind: bytes, warns: bool
) -> None:
    def statfs(path: bytes, result: ctypes.Array[ctypes.c_char]) -> int:
        # The fields of `struct statfs` in <sys/mount.h>.
        struct.pack_into("Ii5Q2i4I16s1024s1024s8I", result, 0, *13 * [1], kind, path, b"disk", *8 * [0])
        return 0

    library[function] = statfs
    assert bool(network_warning(tmp_path)) is warns
