"""Tests of the checker of the chaos trials: what is a violation, and which repeats a fault justifies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.support.run_log import RUN_LOG, LogReader, append_events
from tests.support.supervisor import Fault

from .checker import check_logs

KILLED = {"n1": [Fault(20.0)]}


def violation_kinds(folder: Path, runs: str, faults: Mapping[str, Sequence[Fault]], enqueued: str = "j") -> list[str]:
    """Return the kinds of violation in `runs` of job `j`, accepted at time 9. A run is `node start end attempt`."""
    log = folder / RUN_LOG
    for run in runs.split(", "):
        node, started, ended, attempt = run.split()
        fields = {"task": "work", "job": "j", "token": (1, int(attempt)), "occurrence": 0, "number": 0}
        append_events(log, "start", node, {**fields, "at": float(started)})
        if ended != "-":
            append_events(log, "end", node, {**fields, "at": float(ended)})
    append_events(log, "accepted", "n9", {"task": "work", "job": enqueued, "called_at_s": 9, "at": 9, "run_in_s": 0})
    found = check_logs(LogReader(folder).read(), faults, enqueuers_faulted=False).violations
    return [violation.partition(":")[0] for violation in found]


@pytest.mark.parametrize(
    ("runs", "kinds"),
    [
        ("n1 10 11 1", []),
        ("n1 19 - 1, n2 21 22 2", []),  # killed during the run
        ("n1 19 19.5 1, n2 21 22 2", []),  # finished, but possibly not reported yet
        ("n1 10 11 1, n2 21 22 2", ["twice"]),  # finished long before the kill
        ("n2 10 11 1, n3 21 22 2", ["twice"]),  # neither node was killed
        ("n1 10 11 1, n1 12 13 2", ["twice"]),
        ("n1 19 - 2, n2 21 22 2", ["stale"]),  # a token must not be reused
        ("n1 19 - 1", ["lost"]),
        ("n1 8 10 1", ["early"]),
    ],
)
def test_job_may_run_twice_only_if_a_node_crash_explains_the_repetition(
    runs: str, kinds: list[str], tmp_path: Path
) -> None:
    assert violation_kinds(tmp_path, runs, KILLED) == kinds


@pytest.mark.parametrize(("started", "is_justified"), [(10, False), (19, True), (25, True), (35, False)])
def test_job_may_run_twice_if_its_node_was_suspended_during_the_run(
    started: int, is_justified: bool, tmp_path: Path
) -> None:
    stopped = {"n1": [Fault(20.0, 30.0)]}
    runs = f"n1 {started} {started + 0.9} 1, n2 40 41 2"
    assert violation_kinds(tmp_path, runs, stopped) == ([] if is_justified else ["twice"])


def test_running_a_job_that_was_never_enqueued_is_a_violation(tmp_path: Path) -> None:
    assert violation_kinds(tmp_path, "n1 10 11 1", {}, enqueued="other") == ["lost", "unknown"]
