"""The number of cores under a CPU quota."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from zhero._system.os import cgroups, cpus

V1, V2 = "5:memory:/other\n4:cpu,cpuacct:/pod/app\n", "0::/pod/app\n"


def v1_files(group: str, quota_us: int) -> dict[str, str]:
    folder = f"cpu,cpuacct/{group}"
    return {f"{folder}/cpu.cfs_quota_us": f"{quota_us}\n", f"{folder}/cpu.cfs_period_us": "50000\n"}


@pytest.mark.parametrize(
    ("groups", "files", "count"),
    [
        pytest.param(V2, {"pod/app/cpu.max": "250000 100000\n"}, 3, id="rounded up"),
        pytest.param(V2, {"pod/app/cpu.max": "1000 100000\n"}, 1, id="at least one"),
        pytest.param(V2, {"pod/app/cpu.max": "max 100000\n"}, 8, id="unlimited"),
        pytest.param(V2, {"pod/app/cpu.max": "6400000 100000\n"}, 8, id="more than the machine has"),
        pytest.param(V2, {"pod/app/cpu.max": "400000 100000\n", "pod/cpu.max": "200000 100000\n"}, 2, id="nested"),
        pytest.param(V2, {"cpu.max": "200000 100000\n"}, 2, id="group at the root"),
        pytest.param(V2, {"pod/app/cpu.max": "", "pod/cpu.max": "1 0"}, 8, id="malformed"),
        pytest.param(V1, v1_files("pod/app", -1), 8, id="v1 unlimited"),
        pytest.param(V1, v1_files("pod/app", -1) | v1_files("pod", 100_000), 2, id="v1 nested"),
        pytest.param("", {}, 8, id="no groups"),
    ],
)
def test_quota_limits_the_core_count(
    groups: str, files: dict[str, str], count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in {"own": groups, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroups, "OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(cgroups, "ROOT", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    assert cpus.core_count() == count
