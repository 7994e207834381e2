"""Setup for all tests: a private runtime directory, checks for leaks, and the option `--release-part`."""

from __future__ import annotations

import gc
import logging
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

from tests.release import PYTEST_PARTS, ROOT, part_of
from zhero._api.tasks.running_nodes import outbox_tasks

pytest.register_assert_rewrite("tests.support")

# Examples have no deadline, because timing on a shared machine is unreliable.
settings.register_profile("zhero", deadline=None, derandomize=True)
settings.load_profile("zhero")

# A simulation's objects live until its test ends, and scanning them for garbage would take an eighth of the run time.
gc.set_threshold(100_000, 20, 100)

# A shell starts background commands with SIGINT ignored, and the tests' child processes would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

CLEANUP_TIMEOUT_S = 5.0
"""Time that the threads and child processes of a test have to end after the test."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--release-part", choices=PYTEST_PARTS, help="run only the release tests of this part")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.getoption("--release-part"):
        config.hook.pytest_deselected(items=[item for item in items if _release_part(item) != part])
        items[:] = [item for item in items if _release_part(item) == part]


def _release_part(item: pytest.Item) -> str | None:
    if not item.get_closest_marker("release"):
        return None
    return part_of(item.nodeid, is_alone=bool(item.get_closest_marker("alone")))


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
    for name in ("PYTEST_VERSION", "PYTEST_XDIST_WORKER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(path))
    monkeypatch.setenv("ZHERO_DATA_DIR", "none")
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(autouse=True)
def no_journal_in_checkout() -> Iterator[None]:
    """Fail a test during which a node creates its default journal in the checkout."""
    folder = ROOT / ".zhero"
    existed = folder.exists()
    yield
    if not existed and folder.exists():
        pytest.fail(f"this test or one beside it has created {folder}: change to `tmp_path` before starting a node")


@pytest.fixture(autouse=True)
def unchanged_logger() -> Iterator[None]:
    """Undo what a command such as `zhero run` does to the logger, so that tests can run in any order."""
    logger = logging.getLogger("zhero")
    level, handlers, propagate = logger.level, [*logger.handlers], logger.propagate
    yield
    logger.handlers, logger.propagate, logger.disabled = handlers, propagate, False
    logger.setLevel(level)


@pytest.fixture(autouse=True)
def no_outbox_left() -> Iterator[None]:
    """Keep the nodes of later tests from relaying an outbox that only waits for the garbage collector."""
    yield
    outbox_tasks.clear()


@pytest.fixture
def anyio_backend() -> str:
    """Run the tests that have the `anyio` marker on asyncio only."""
    return "asyncio"
