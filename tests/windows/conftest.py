"""Setup for the tests that also run on Windows, where `--confcutdir` leaves out tests/conftest.py."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def own_directories(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test in an empty directory, with its own runtime directory and no default journal."""
    # Hide pytest from zhero, so that the nodes discover each other as they do in an application.
    for name in ("PYTEST_VERSION", "PYTEST_XDIST_WORKER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path_factory.mktemp("run")))
    monkeypatch.setenv("ZHERO_DATA_DIR", "none")
    monkeypatch.chdir(tmp_path)
