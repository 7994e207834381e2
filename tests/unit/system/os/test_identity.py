"""What macOS reports through its C library, with an imitation of that library."""

from __future__ import annotations

import ctypes
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zhero._system.os import identity


@pytest.fixture
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The functions of the C library, by name."""
    functions: dict[str, Any] = {}
    monkeypatch.setattr(identity, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(identity, "BOOT_ID", tmp_path / "missing")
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
