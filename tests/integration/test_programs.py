"""Typical user programs with process jobs, each run in its own interpreter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TIMEOUT_S = 100.0

TASK = """
import asyncio, multiprocessing, os, sys
from concurrent.futures import ProcessPoolExecutor

import zhero

def double(n):
    return 2 * n

@zhero.task(executor="process", timeout=60)
def total(numbers: list[int], method: str = "") -> int:
    if not method:
        return sum(map(double, numbers))
    with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
        return sum(pool.map(double, numbers))
"""

MAIN = """
async def main():
    async with zhero.Node(tasks=[total], drain_timeout=0):
        print(await (await total.enqueue([1, 2, 3], *sys.argv[1:])).result(timeout=60))
"""


def run(folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env={**os.environ, "ZHERO_RUNTIME_DIR": str(folder / "run")},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )


@pytest.mark.parametrize(
    "end",
    [
        "asyncio.run(main())\n",
        pytest.param("sys.exit(asyncio.run(main()))\n", marks=pytest.mark.release),
        pytest.param(
            "node = zhero.Node(tasks=[total])\nnode.start()\n"
            "print(total.enqueue_soon([1, 2, 3]).result_sync(60))\nnode.stop()\n",
            marks=pytest.mark.release,
        ),
    ],
    ids=["asyncio", "exit", "threads"],
)
def test_jobs_run_in_child_processes_even_if_the_script_has_no_main_guard(tmp_path: Path, end: str) -> None:
    (tmp_path / "program.py").write_text(f"{TASK}{MAIN}{end}")
    ran = run(tmp_path, "program.py")
    assert (ran.returncode, ran.stdout) == (0, "12\n"), ran.stderr
    assert '`if __name__ == "__main__":`' in ran.stderr


GUARDED = f'{TASK}{MAIN}\nif __name__ == "__main__":\n    asyncio.run(main())\n'


@pytest.mark.release
@pytest.mark.parametrize("method", ["spawn", pytest.param("fork", marks=pytest.mark.release)])
def test_job_in_a_child_process_can_use_a_process_pool(tmp_path: Path, method: str) -> None:
    (tmp_path / "program.py").write_text(GUARDED)
    ran = run(tmp_path, "program.py", method)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "12\n", "")


@pytest.mark.release
def test_child_processes_can_import_a_program_started_as_a_package(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "__init__.py").touch()
    (tmp_path / "app" / "numbers_.py").write_text("def double(n):\n    return 2 * n\n")
    own = "def double(n):\n    return 2 * n\n"
    assert own in GUARDED
    (tmp_path / "app" / "__main__.py").write_text(GUARDED.replace(own, "from .numbers_ import double\n"))
    ran = run(tmp_path, "-m", "app", "spawn")
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "12\n", "")


@pytest.mark.release
def test_missing_main_guard_is_reported_without_the_private_flag_of_multiprocessing(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(
        "import multiprocessing\nimport zhero\n\n"
        "vars(multiprocessing.current_process()).update(_inheriting=False)\n"
        "node = zhero.Node()\nnode.start()\n"
        "if __name__ == '__main__':\n"
        "    process = multiprocessing.get_context('spawn').Process(target=print)\n"
        "    process.start()\n    process.join()\n"
        "node.stop()\n"
    )
    assert run(tmp_path, "program.py").stderr.count("starts on import in a helper process of multiprocessing") == 1


@pytest.mark.release
def test_multiprocessing_without_main_guard_raises_a_helpful_error(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(
        "import multiprocessing\nimport zhero\n\n"
        "node = zhero.Node()\nnode.start()\n"
        "process = multiprocessing.get_context('spawn').Process(target=print)\nprocess.start()\nprocess.join()\n"
        "node.stop()\n"
    )
    ran = run(tmp_path, "program.py")
    assert "NotRunning: a node or client was started while multiprocessing was importing" in ran.stderr
    assert '`if __name__ == "__main__":`' in ran.stderr
