"""The frame of a trial with real processes: its directory, its time limits and its result."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import tempfile
import time
from collections.abc import Coroutine, Generator
from pathlib import Path
from typing import Any, Protocol

TIMEOUT_S = 60.0
"""Default timeout for every wait. The trial fails when it expires."""


class TrialFailed(AssertionError):
    """A guarantee was violated, or an expected event did not happen in time."""


class TrialResult(Protocol):
    """The result of a trial."""

    violations: list[str]

    def summary(self) -> str: ...


def run_trial(trial: Coroutine[Any, Any, TrialResult]) -> int:
    """Run a trial from the command line, print its result, and return the exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM also stops the child processes
    try:
        result = asyncio.run(trial)
    except TrialFailed as error:
        print(f"FAILED\n{error}")
        return 1
    print(result.summary())
    return 1 if result.violations else 0


@contextlib.contextmanager
def trial_directory(trial: str, result: TrialResult | None = None) -> Generator[Path]:
    """Provide a temporary directory for a trial. If the trial fails, keep the directory and print its path."""
    folder = Path(tempfile.mkdtemp(prefix=f"zhero-{trial}-"))
    has_passed = False
    try:
        yield folder
        has_passed = result is None or not result.violations
    finally:
        if has_passed:
            shutil.rmtree(folder)
        else:
            print(f"logs and journals are kept in {folder}", flush=True)


class Timeout:
    """A timeout that does not count the time during which the whole machine is suspended.

    Args:
        gap_max_s: The most time that counts between two calls of `has_expired`.
    """

    def __init__(self, seconds: float = TIMEOUT_S, gap_max_s: float = 1.0) -> None:
        self._left_s = seconds
        self._gap_max_s = gap_max_s
        self._checked_at_s = time.monotonic()

    def has_expired(self) -> bool:
        now = time.monotonic()
        self._left_s -= min(now - self._checked_at_s, self._gap_max_s)
        self._checked_at_s = now
        return self._left_s <= 0
