"""The imitation of macOS takes effect in the tests and in the processes that they start."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

TEST = """
import os, subprocess, sys

def test_child():
    program = "from zhero._system.os import forks; import os; print(forks.CAN_FORK, os.path.exists('/proc/self'))"
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "False"]
    assert not os.path.exists("/proc/self") and not hasattr(os, "sched_getaffinity")
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the imitation runs only on Linux")
def test_imitation_reaches_child_processes(tmp_path: Path) -> None:
    (tmp_path / "test_child.py").write_text(TEST)
    result = subprocess.run([sys.executable, "-m", "tests.macos", tmp_path], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 passed" in result.stdout
