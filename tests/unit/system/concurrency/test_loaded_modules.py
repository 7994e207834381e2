"""A module that another thread is importing is returned only when it is complete."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.waiting import until_sync
from zhero._system.concurrency.loaded_modules import loaded_module


def test_module_is_complete_or_absent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "slow_module.py").write_text("import time\ntime.sleep(0.3)\nVALUE = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert loaded_module("slow_module") is None
    with ThreadPoolExecutor() as threads:
        threads.submit(import_module, "slow_module")
        until_sync(lambda: "slow_module" in sys.modules)
        assert loaded_module("slow_module").VALUE == 1
    del sys.modules["slow_module"]
