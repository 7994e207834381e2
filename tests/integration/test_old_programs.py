"""Programs that were written for a release still run with the current code."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.released import release_folder

pytestmark = pytest.mark.slow

EXAMPLES = {
    ("0.1.0", "hello"): "result: hello Ann",
    ("0.1.0", "origin_style"): "action: 4",
    ("0.1.0", "retries"): "retried: bought a lamp",
    ("0.1.0", "sync_program"): "jobs that will not run: 0",
    ("0.2.0", "limits"): "cleo 3: after",
    ("0.2.0", "time_of_day"): "monday: planned at 09:00 +0200",
    ("0.2.0", "workflow"): "retried: 3 pages sent to ann@example.com",
    ("0.3.0", "dict_tasks"): "action: 4",
    ("0.3.0", "workflow"): "retried: 3 pages sent to ann@example.com",
    ("0.4.0", "durable_steps"): "result: parcel for payment 700",
    ("0.4.0", "retries"): "retried: bought a lamp",
    ("0.5.0", "durable_steps"): "result: parcel for payment 700",
    ("0.5.0", "retries"): "retried: bought a lamp",
}
"""Text that the example prints near its end, by release and name."""
IN_CI = {("0.1.0", "origin_style"), ("0.2.0", "limits"), ("0.3.0", "workflow"), ("0.5.0", "durable_steps")}


@pytest.mark.parametrize(
    ("release", "name"), [pytest.param(*key, marks=() if key in IN_CI else pytest.mark.release) for key in EXAMPLES]
)
def test_example_of_a_release_runs(release: str, name: str, tmp_path: Path) -> None:
    program = shutil.copy(release_folder(release) / "examples" / f"{name}.py", tmp_path)
    done = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert EXAMPLES[release, name] in done.stdout
