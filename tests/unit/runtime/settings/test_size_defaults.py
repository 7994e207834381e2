"""The defaults of `max_bytes` and `history_bytes` follow the memory limit and the size of the volume."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from zhero._model.schema.limits import MIB
from zhero._runtime.settings.resolve import resolve

V1, V2 = "5:cpu,cpuacct:/other\n4:memory:/pods/web\n0::/\n", "0::/pods/web\n"
UNLIMITED_V1 = 9223372036854771712


@pytest.fixture(autouse=True)
def cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._system.os.cgroups.OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr("zhero._system.os.cgroups.ROOT", tmp_path)


def write(folder: Path, files: dict[str, object]) -> None:
    for name, value in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{value}\n")


@pytest.mark.parametrize(
    ("files", "expected_mib"),
    [
        pytest.param({"own": "0::/", "memory.max": 512 * MIB}, 64, id="v2 container"),
        pytest.param({"own": V2, "pods/web/memory.max": "max", "pods/memory.max": 1024 * MIB}, 128, id="v2 parent"),
        pytest.param({"own": V2, "pods/web/memory.max": 512 * MIB, "pods/memory.max": 2**32}, 64, id="v2 lowest"),
        pytest.param({"own": V2, "pods/web/memory.max": "max"}, 1024, id="v2 unlimited"),
        pytest.param({"own": V1, "memory/memory.limit_in_bytes": 512 * MIB}, 64, id="v1 container"),
        pytest.param({"own": V1, "memory/pods/web/memory.limit_in_bytes": 2048 * MIB}, 256, id="v1 host"),
        pytest.param({"own": V1, "memory/memory.limit_in_bytes": UNLIMITED_V1}, 1024, id="v1 unlimited"),
        pytest.param({"own": V2, "memory.max": 64 * MIB}, 32, id="tiny limit"),
        pytest.param({"own": "nonsense", "memory.max": ""}, 1024, id="unreadable"),
        pytest.param({}, 1024, id="no cgroups"),
    ],
)
def test_default_is_an_eighth_of_the_memory_limit(tmp_path: Path, files: dict[str, object], expected_mib: int) -> None:
    write(tmp_path, files)
    assert resolve().limits.jobs_max_bytes == expected_mib * MIB


def test_more_backups_lower_the_default_but_not_a_configured_value(tmp_path: Path) -> None:
    write(tmp_path, {"own": V2, "memory.max": 1200 * MIB})
    assert resolve(backups=2).max_bytes == 100 * MIB
    assert resolve(max_bytes="2GiB").max_bytes == 2048 * MIB


@pytest.mark.parametrize(("volume_mib", "expected_mib"), [(120, 30), (2048, 256), (2, 1), (0, 256)])
def test_history_gets_a_quarter_of_a_small_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, volume_mib: int, expected_mib: int
) -> None:
    monkeypatch.setattr(
        os, "statvfs", lambda _: SimpleNamespace(f_blocks=volume_mib, f_bavail=0, f_bfree=0, f_frsize=MIB)
    )
    assert resolve(data_dir=tmp_path).history_bytes == expected_mib * MIB
    assert resolve(data_dir=tmp_path, history_bytes="100MiB").history_bytes == 100 * MIB
