"""Tests that the benchmarks run, count correctly and share one report format. Timings are not checked."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench.dashboard import SCREENS
from bench.handoffs import CASES

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

ROOT = Path(__file__).parents[2]

DELAYED = [
    ("enqueue", "no journal"),
    ("memory", "no journal"),
    ("on disk", "in memory"),
    ("lateness with 5,000 waiting, p50", "empty queue"),
    ("lateness with 5,000 waiting, p99", "empty queue"),
    ("load 5,000", "read the files"),
    ("memory, loaded", "enqueued"),
]
HISTORY = [(f"search by {name}{label}", "target") for name in ("params", "text") for label in ("", ", longest stall")]
MEMBERS = [
    ("SIGKILL to dead", "port refuses"),
    ("SIGSTOP to dead", "profile timeouts"),
    ("agreement, 0 to 3 nodes", "cpu time per core"),
    ("idle cpu, 3 nodes", "single node"),
    ("agreement, 3 to 6 nodes", "cpu time per core"),
    ("idle cpu, 6 nodes", "single node"),
    ("convergence, 50 simulated", "3 simulated"),
    ("convergence, 50 simulated", "3 simulated"),
    *[
        (f"{event}, 10 simulated", "5 simulated")
        for event in ("first lookup", "later lookup", "status", "leave", "join", *["kill"] * 2, *["lost host"] * 2)
    ],
]
OWNER = [
    *(
        (f"owner's CPU, {kind}, {callers} at once", "plain")
        for callers in (1, 64)
        for kind in ("delayed", "custom id", "unique", "limited")
    ),
    ("blocking enqueue in a client", "in a member"),
]
HANDOFFS = [
    (f"2,000 {case}: {name}", against)
    for case in CASES
    for name, against in [
        ("stop", "enqueueing the jobs"),
        ("memory", "with the replica"),
        *[(name, "before the stop") for name in ("stall", "enqueue", "enqueue at the owner")],
    ]
]
PAGES = [(name, "GET /live") for screen in SCREENS for name in (screen, f"{screen}: CPU")]


def bench(script: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", f"bench.{script}", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("script", "options", "expected", "rounds"),
    [
        ("delayed", ["--jobs", "5000", "--repeats", "1"], DELAYED, 1),
        ("handoffs", ["--jobs", "2000", "--repeats", "1"], HANDOFFS, 1),
        ("history", ["--jobs", "500", "--repeats", "2"], HISTORY, 2),
        ("dashboard", ["--jobs", "300", "--repeats", "1"], PAGES, 1),
        ("owner", ["--quick"], OWNER, 1),
        ("members", ["--quick", "--repeats", "1"], MEMBERS, 1),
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


def test_default_output_is_a_text_table() -> None:
    process = bench("history", "--jobs", "500", "--repeats", "1")
    assert (process.returncode, process.stderr) == (0, "")
    assert "search by text" in process.stdout
    assert "counted: 2 of 2" in process.stdout


def test_failure_detection_benchmark_counts_each_detection_of_a_killed_node() -> None:
    process = bench("members", "--quick", "--json", "--repeats", "2", "--only", "kill")
    assert (process.returncode, process.stderr) == (0, "")
    report = json.loads(process.stdout)
    (measure,) = report["measures"]
    assert (measure["name"], measure["rounds"]) == ("SIGKILL to dead", 2)
    assert report["counts"] == {"declared dead after SIGKILL": {"expected": 4, "counted": 4}}
    assert report["options"]["profile"] == "fast"


def test_feature_benchmark_has_a_row_for_each_cluster_size() -> None:
    process = bench("features", "messages", "sqlite_outbox", "--scale", "0.02")
    assert (process.returncode, process.stderr) == (0, "")
    rows = {cells[1].strip(): cells[2:-1] for line in process.stdout.splitlines()[4:] if (cells := line.split("|"))}
    assert all(float(cell) > 0 for cell in rows["Queued message: send"])
    assert [bool(cell.strip()) for cell in rows["Outbox on SQLite: job"]] == [True, True, True, False, False]
