"""Setup for all tests: the list of slow tests, a private runtime directory, and a check for leaks."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings

pytest.register_assert_rewrite("tests.support")

TESTS = Path(__file__).parent

SLOW_FILES = {
    TESTS / "integration" / name
    for name in (
        "test_applications.py",
        "test_bench.py",
        "test_cluster_naming.py",
        "test_default_journal.py",
        "test_delivery.py",
        "test_demo.py",
        "test_django.py",
        "test_doctor.py",
        "test_fastapi.py",
        "test_forks_and_descriptors.py",
        "test_journal.py",
        "test_manual.py",
        "test_members.py",
        "test_peers_bench.py",
        "test_resource_exhaustion.py",
        "test_runtime_schedules_upgrade.py",
        "test_security.py",
        "test_sensitive.py",
        "test_versions.py",
    )
}
"""Files that take half a minute or more, and therefore run in `make test-long` instead of `make test`."""

SIMULATIONS = TESTS / "simulation"
SEEDS_FILE = SIMULATIONS / "test_seeds.py"
SEEDS_TEST = "test_random_simulation_violates_no_invariant"
QUICK_SEEDS_COUNT = 10
"""Number of seeds of `SEEDS_TEST` that `make test` runs. All other tests in `SIMULATIONS` are slow."""

DEPLOYS_FILE = TESTS / "unit" / "core" / "test_draining_deploys.py"
QUICK_DEPLOYS_COUNT = 4
"""Number of seeds that `make test` runs for each test in `DEPLOYS_FILE`."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Add the `slow` marker to the tests that take long."""
    _check_slow_lists()
    for item in items:
        if _is_slow(item):
            item.add_marker(pytest.mark.slow)


def _check_slow_lists() -> None:
    """Stop the run if a file or test that is named above has been renamed, which would silently change its marker."""
    missing = [str(path) for path in (*sorted(SLOW_FILES), SEEDS_FILE, DEPLOYS_FILE) if not path.is_file()]
    if SEEDS_FILE.is_file() and f"def {SEEDS_TEST}(" not in SEEDS_FILE.read_text(encoding="utf-8"):
        missing.append(f"{SEEDS_FILE}::{SEEDS_TEST}")
    if missing:
        raise pytest.UsageError(f"update tests/conftest.py, which names tests that do not exist: {', '.join(missing)}")


def _is_slow(item: pytest.Item) -> bool:
    if item.path == SEEDS_FILE:
        return item.name not in {f"{SEEDS_TEST}[{seed}]" for seed in range(QUICK_SEEDS_COUNT)}
    if item.path == DEPLOYS_FILE:
        return _seed_of(item) >= QUICK_DEPLOYS_COUNT
    return item.path.parent == SIMULATIONS or item.path in SLOW_FILES


def _seed_of(item: pytest.Item) -> int:
    """Return the test's `seed` parameter, or 0 if it has none."""
    spec = getattr(item, "callspec", None)
    return 0 if spec is None else int(spec.params.get("seed", 0))


# Examples have no deadline, because timing on a shared machine is unreliable.
settings.register_profile("zhero", deadline=None, derandomize=True)
settings.load_profile("zhero")

# A simulation's objects live until its test ends, and scanning them for garbage would take an eighth of the run time.
gc.set_threshold(100_000, 20, 100)

# A shell starts background commands with SIGINT ignored, and the tests' child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

CLEANUP_TIMEOUT_S = 5.0
"""Time that the threads and child processes of a test have to end after the test."""


def _threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith("zhero-")}


def _children() -> dict[int, str]:
    """Return the command of each child process, including zombies, by process id. Empty on systems without /proc."""
    commands: dict[int, str] = {}
    for children_file in Path("/proc/self/task").glob("*/children"):
        try:
            pids = children_file.read_text().split()
        except OSError:  # the thread has just ended
            continue
        for pid in pids:
            try:
                command = Path("/proc", pid, "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:  # the child has just ended
                continue
            # The resource tracker of multiprocessing runs until the interpreter exits.
            if "multiprocessing.resource_tracker" not in command:
                commands[int(pid)] = command.strip() or "(exited, but not reaped)"
    return commands


@pytest.fixture(autouse=True)
def nothing_left_running() -> Iterator[None]:
    """Fail a test that leaves zhero threads or child processes running, and kill those processes."""
    threads_before, children_before = _threads(), _children().keys()
    yield
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    while True:
        threads = _threads() - threads_before
        children = {pid: command for pid, command in _children().items() if pid not in children_before}
        if not threads and not children:
            return
        if time.monotonic() > deadline:
            break
        time.sleep(0.01)
    for pid in children:
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
    leaks = [f"thread {thread.name}" for thread in threads]
    leaks += [f"child {pid}: {command}" for pid, command in children.items()]
    pytest.fail("still running after the test: " + ", ".join(sorted(leaks)))


@pytest.fixture(autouse=True)
def own_runtime_dir(nothing_left_running: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Give the test its own runtime directory and no default journal, to isolate its nodes from all others."""
    path = Path(tempfile.mkdtemp(prefix="zhero-test-"))
    # Hide pytest from zhero, so that the nodes discover each other as they do in an application.
    monkeypatch.delenv("PYTEST_VERSION")
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(path))
    monkeypatch.setenv("ZHERO_DATA_DIR", "none")
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def anyio_backend() -> str:
    """Run the tests that have the `anyio` marker on asyncio only."""
    return "asyncio"
