"""Tests that the benchmarks run, count correctly and share one report format. Timings are not checked."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from bench import jobs
from bench.dashboard import SCREENS
from bench.enqueue_methods import ENQUEUE_METHODS
from bench.jobs import Marks
from bench.measure import BenchmarkError, Report

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 100.0

LOCAL = [
    ("enqueue, one by one", "bare loop"),
    ("enqueue, 100 in flight", "bare loop"),
    ("enqueue_many, by 1,000", "bare loop"),
    ("run a full queue", "bare loop"),
    ("enqueue_many and run", "bare loop"),
    ("round trip, p50", "bare await"),
    ("round trip, p99", "bare await"),
    ("round trip, p50", "bare task"),
    ("round trip, p99", "bare task"),
    ("functions in threads", "thread pool"),
    ("functions in processes", "process pool"),
]
MEMORY = [
    ("ready: memory", "deque of bytes"),
    ("ready: full gc pass", "deque of bytes"),
    ("delayed: memory", "deque of bytes"),
    ("delayed: full gc pass", "deque of bytes"),
]
JOURNAL = [
    *(
        (f"{level}: {name}", "memory")
        for level in ("process", "power")
        for name in ("enqueue_many", "enqueue_many and run", "accept, p50", "accept, p99")
    ),
]
DELAYED = [
    ("enqueue", "no journal"),
    ("memory", "no journal"),
    ("on disk", "in memory"),
    ("lateness with 5,000 waiting, p50", "empty queue"),
    ("lateness with 5,000 waiting, p99", "empty queue"),
    ("load 5,000", "read the files"),
    ("memory, loaded", "enqueued"),
]
STARTUP = [("first job", "bare loop"), ("import zhero", "bare python"), ("first job, journal", "dependencies")]
BASELINE = [("one process", "function alone"), ("two processes", "one process"), ("bytes alone", "two processes")]
THROUGHPUT = [
    (f"{nodes}: {name}", against)
    for nodes, against in (("1 node", "bare loop"), ("2 nodes, backups=1", "bare processes"))
    for name in ("one by one", "100 in flight", "enqueue_many", "drain", "sustained")
]

MEMBERS = [
    ("SIGKILL to dead", "port refuses"),
    ("SIGSTOP to dead", "profile timeouts"),
    *(
        (f"{name}, {nodes} nodes", against)
        for nodes in (3, 10)
        for name, against in (("idle traffic", "heartbeats only"), ("idle cpu", "single node"))
        if name == "idle cpu" or sys.platform == "linux"
    ),
    ("convergence, 50 simulated", "3 simulated"),
    ("convergence, 50 simulated", "3 simulated"),
]
LATENCY = [
    *(
        (f"{place}, {state}: to {name}, {share}", against)
        for place, against in (
            ("same node", "bare task"),
            ("other process, backups=0", "tcp"),
            ("other process, backups=1", "tcp"),
        )
        for state in ("idle", "half load")
        for name in ("start", "result")
        for share in ("p50", "p99")
    ),
    ("lateness, p50", "bare timer"),
    ("lateness, p99", "bare timer"),
    ("all due at once: last start", "bare timer"),
    ("steal", "tcp"),
]
CURVE = [
    ("enqueue_many and run", "plain"),
    ("round trip, p50", "plain"),
    ("round trip, p99", "plain"),
    ("with keys: round trip, p50", "one secret"),
    ("with keys: round trip, p99", "one secret"),
]
BY_METHOD = [
    (f"{method}, {callers}", "task.enqueue") for callers in ("1 caller", "200 callers") for method in ENQUEUE_METHODS
]
CPU_JOBS = [("cpu jobs, 2 nodes", "1 node")]
PAGES = [(name, "GET /live") for screen in SCREENS for name in (screen, f"{screen}: CPU")]
CLUSTER = [
    ("convergence, 10 nodes", "bare sockets"),
    *([("idle traffic, 10 nodes", "heartbeats only")] if sys.platform == "linux" else []),
    ("convergence, 20 simulated", "3 simulated"),
]


def bench(script: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", f"bench.{script}", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.parametrize(
    ("script", "options", "expected", "rounds"),
    [
        ("local", ["--jobs", "1200", "--repeats", "2"], LOCAL, 2),
        ("local", ["--jobs", "1000", "--repeats", "1", "--cpu"], LOCAL, 1),
        ("baseline", ["--jobs", "2500", "--repeats", "2"], BASELINE, 2),
        ("throughput", ["--quick", "--jobs", "1200", "--repeats", "1"], THROUGHPUT, 1),
        ("enqueue_methods", ["--jobs", "200", "--repeats", "1"], BY_METHOD, 1),
        ("memory", ["--jobs", "5000", "--repeats", "1"], MEMORY, 1),
        ("startup", ["--repeats", "1"], STARTUP, 1),
        ("journal", ["--jobs", "200", "--repeats", "1"], JOURNAL, 1),
        ("delayed", ["--jobs", "5000", "--repeats", "1"], DELAYED, 1),
        ("encryption", ["--jobs", "100", "--repeats", "1"], CURVE, 1),
        ("web", ["--jobs", "50", "--seconds", "3", "--repeats", "1"], [("request, p50", "without a job")], 1),
        ("dashboard", ["--jobs", "300", "--repeats", "1"], PAGES, 1),
        ("members", ["--quick", "--repeats", "1"], MEMBERS, 1),
        ("latency", ["--quick", "--jobs", "50", "--repeats", "1"], LATENCY, 1),
        ("scale", ["--quick", "--jobs", "10", "--repeats", "1", "--only", "cpu"], CPU_JOBS, 1),
        (
            "scale",
            ["--quick", "--repeats", "1", "--nodes", "20", "--only", "real", "--only", "sim"],
            CLUSTER,
            1,
        ),
    ],
)
def test_benchmark_prints_valid_json_report(
    script: str, options: list[str], expected: list[tuple[str, str]], rounds: int
) -> None:
    process = bench(script, "--json", *options)
    assert (process.returncode, process.stderr) == (0, "")
    report: dict[str, Any] = json.loads(process.stdout)
    assert report["machine"].keys() >= {"system", "processor", "cores", "python", "zhero", "pyzmq", "libzmq", "msgpack"}
    assert report["options"]["repeats"] == rounds
    assert [(measure["name"], measure["against"]) for measure in report["measures"]] == expected
    for measure in report["measures"]:
        assert measure["rounds"] == len(measure["subject_rounds"]) == len(measure["baseline_rounds"]) == rounds
        for side in ("subject", "baseline", "ratio"):
            summary = measure[side]
            assert 0 < summary["min"] <= summary["median"] <= summary["p99"] <= summary["max"] < math.inf, measure[
                "name"
            ]
    assert report["wrong"] == []
    assert report["counts"]
    for name, count in report["counts"].items():
        assert count["counted"] == count["expected"], name


def test_local_benchmark_counts_every_run() -> None:
    """The counts include the warm-up round and the two measured rounds."""
    process = bench("local", "--json", "--jobs", "100", "--repeats", "2")
    counts = {name: count["counted"] for name, count in json.loads(process.stdout)["counts"].items()}
    assert counts == {
        "enqueue, one by one": 300,
        "enqueue, 100 in flight": 300,
        "enqueue_many, by 1,000": 300,
        "enqueue_many and run": 300,
        "bare loop": 24_000,
        "round trip": 60,
        "bare await": 30,
        "bare task": 30,
        "functions in threads": 30,
        "thread pool": 30,
        "functions in processes": 12,
        "process pool": 12,
        "after the end": 0,
    }


def test_cpu_profile_reports_the_share_of_time_spent_in_each_component() -> None:
    process = bench("cpu_profile", "--seconds", "0.3", "--only", "many")
    assert process.returncode == 0, process.stderr
    _, *lines = process.stdout.splitlines()
    assert [line.partition("  ")[0] for line in lines] == ["many, producer", "many, worker"]
    for line in lines:
        shares = {part: int(share) for part, share in re.findall(r"(\w+) (\d+)%", line)}
        assert shares["core"] > 0
        assert 90 <= sum(shares.values()) <= 110


def test_default_output_is_a_text_table() -> None:
    process = bench("startup", "--repeats", "1")
    assert (process.returncode, process.stderr) == (0, "")
    assert "first job" in process.stdout
    assert "counted: 12 of 12" in process.stdout


def test_failure_detection_benchmark_counts_each_detection_of_a_killed_node() -> None:
    process = bench("members", "--quick", "--json", "--repeats", "2", "--only", "kill")
    assert (process.returncode, process.stderr) == (0, "")
    report = json.loads(process.stdout)
    (measure,) = report["measures"]
    assert (measure["name"], measure["rounds"]) == ("SIGKILL to dead", 2)
    assert report["counts"] == {"declared dead after SIGKILL": {"expected": 4, "counted": 4}}
    assert report["options"]["profile"] == "fast"


# --- counting runs ----------------------------------------------------------------------------------------------------


@pytest.fixture(autouse=True)
def no_marks() -> Iterator[None]:
    jobs.marks.clear()
    yield
    jobs.marks.clear()
    for descriptor in jobs.descriptors.values():
        os.close(descriptor)
    jobs.descriptors.clear()


@pytest.mark.parametrize(
    ("found", "mismatches"),
    [
        ([0, 1, 2], []),
        ([2, 0, 1], []),
        ([0, 2], ["runs: 2 instead of 3"]),
        ([0, 1, 1, 2], ["runs, duplicate or unexpected: 1 instead of 0"]),
        ([0, 1, 1], ["runs: 2 instead of 3", "runs, duplicate or unexpected: 1 instead of 0"]),
        ([0, 1, 2, 7], ["runs, duplicate or unexpected: 1 instead of 0"]),
    ],
)
@pytest.mark.parametrize("in_file", [False, True])
def test_benchmark_detects_jobs_that_were_lost_or_ran_twice(
    found: list[int], mismatches: list[str], in_file: bool, tmp_path: Path
) -> None:
    file = tmp_path / "marks" if in_file else None
    for number in found:
        if file is None:
            asyncio.run(jobs.no_op(to="ann", number=number))
        else:
            file.touch()
            jobs.child_no_op(path=str(file), number=number)
    report = Report("question", {})
    marks = Marks(report, "runs", file)
    marks.verify(3)
    assert report.mismatches == mismatches
    marks.verify(0)  # The previous check cleared the marks.
    assert report.mismatches == mismatches


def test_benchmark_times_out_if_some_jobs_never_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "TIMEOUT_S", 0.01)
    jobs.marks.append(0)
    with pytest.raises(BenchmarkError, match="runs: 1 of 2 jobs"):
        asyncio.run(Marks(Report("question", {}), "runs").wait_for(2))
