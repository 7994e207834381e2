"""The tasks that the benchmarks run. They have their own module so that child processes can import them by name.

A no-op task takes two small arguments, as a typical task does, and records its job number. That record is called a
mark. The baselines call the same functions, so they also pay for the mark.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable
from pathlib import Path

import zhero

from .measure import BenchmarkError, Report

TO = "ann@example.com"
TIMEOUT_S = 60.0
"""Time that a benchmark waits for enqueued jobs before it fails."""

marks: list[int] = []
"""The job number of every run in this process. Threads append to it too, which is atomic."""
descriptors: dict[str, int] = {}
"""Descriptors of the mark files that this process has opened, by path. They stay open until the process exits."""


async def no_op(to: str, number: int) -> None:
    marks.append(number)


def plain_no_op(to: str, number: int) -> None:
    marks.append(number)


def child_no_op(path: str, number: int) -> None:
    """Write the mark to a file, because another process counts the runs."""
    descriptor = descriptors.get(path)
    if descriptor is None:
        descriptor = descriptors[path] = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, b"%d\n" % number)


@zhero.task(executor="process")
def burn(seconds: float) -> int:
    """Use `seconds` of CPU time. Return a positive iteration count instead of leaving a mark."""
    until, iterations = time.process_time() + seconds, 0
    while time.process_time() < until:
        iterations += 1
    return iterations


on_loop = zhero.task(name="noOp")(no_op)
in_thread = zhero.task(name="plainNoOp")(plain_no_op)
in_process = zhero.task(name="childNoOp", executor="process")(child_no_op)


class Marks:
    """A check that every job ran exactly once.

    Args:
        report: The report that receives the counts.
        name: The label of the counts in the report.
        file: The file that holds the marks, or None if the jobs run in this process.
    """

    def __init__(self, report: Report, name: str, file: Path | None = None) -> None:
        self._report = report
        self._name = name
        self._file = file
        self._expected = 0

    async def wait_for(self, count: int) -> None:
        """Wait until `count` runs have left a mark.

        Raises:
            BenchmarkError: Marks are still missing after `TIMEOUT_S`.
        """
        until = time.perf_counter() + TIMEOUT_S
        while (found := self._found()) < count:
            if time.perf_counter() > until:
                raise BenchmarkError(f"{self._name}: {found} of {count} jobs have run after {TIMEOUT_S:g} s")
            await asyncio.sleep(0.0005)

    def verify(self, count: int) -> None:
        """Record whether each job number in `range(count)` ran exactly once, then clear the marks."""
        found = self._read()
        once = len(set(found) & set(range(count)))
        duplicates = len(found) - once
        self._report.count(self._name, count, once)
        if duplicates:
            self._report.count(f"{self._name}, duplicate or unexpected", 0, duplicates)
        marks.clear()
        if self._file is not None:
            self._file.write_bytes(b"")

    def _found(self) -> int:
        return len(marks) if self._file is None else self._file.read_bytes().count(b"\n")

    def _read(self) -> list[int]:
        return marks if self._file is None else [int(line) for line in self._file.read_text().split()]


async def with_timeout(awaitable: Awaitable[object], name: str) -> None:
    """Await `awaitable` with a time limit.

    Raises:
        BenchmarkError: It did not finish within `TIMEOUT_S`.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await awaitable
    except TimeoutError:
        raise BenchmarkError(f"{name}: still waiting after {TIMEOUT_S:g} s") from None
