"""Tests of `bench.peers` that need neither Redis nor another task queue."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zhero
from bench.measure import BenchmarkError, Report
from bench.peers import __main__ as peers
from bench.peers import deployment as stage
from bench.peers import environments
from bench.peers.adapters.common import MARK
from bench.peers.deployment import Mark, parse_marks, used_memory
from bench.peers.kill import Outcome, analyze_kill
from bench.peers.rows import FIRST, LATE_P50, MEMORY, START_P50, SUSTAINED, Amounts, RoundResult, measure_round
from bench.peers.systems import SYSTEMS
from bench.peers.tables import Results, as_json, format_results, measures

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 100.0
DEAD, ALIVE = 11, 12
KILLED_PIDS = frozenset({DEAD})


# --- parsing ----------------------------------------------------------------------------------------------------------


def test_parser_ignores_an_incomplete_record_at_the_end() -> None:
    written = MARK.pack(7, DEAD, 1.5) + MARK.pack(-8, DEAD, 2.5)
    complete = [Mark(7, DEAD, 1.5, end=False), Mark(7, DEAD, 2.5, end=True)]
    assert parse_marks(written) == complete
    assert parse_marks(written + MARK.pack(9, DEAD, 3.5)[:-1]) == complete


def test_used_memory_is_parsed_from_redis_info() -> None:
    assert used_memory("# Memory\r\nused_memory:1048576\r\nused_memory_human:1.00M\r\n") == 1_048_576
    with pytest.raises(BenchmarkError, match="no used_memory field"):
        used_memory("# Memory\r\n")


def test_last_line_of_output_is_found_despite_trailing_blank_lines() -> None:
    assert environments.last_line("one\n\n  two  \n\n") == "two"
    assert environments.last_line("") == "no output"


def test_zhero_version_comes_from_the_source_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zhero, "__version__", "9.9.9")
    assert environments.versions(SYSTEMS[0], sys.executable) == "zhero 9.9.9"


# --- kill trial -------------------------------------------------------------------------------------------------------


def marks(*of: tuple[int, int, float, bool]) -> list[Mark]:
    return [Mark(number, process, at, end) for number, process, at, end in of]


def test_benchmark_measures_the_time_until_an_interrupted_job_starts_again() -> None:
    found = marks(
        (0, DEAD, 1.0, False),
        (0, DEAD, 1.1, True),
        (1, DEAD, 1.9, False),
        (1, ALIVE, 2.25, False),
        (1, ALIVE, 2.3, True),
        (2, ALIVE, 1.9, False),
        (2, ALIVE, 2.2, True),
    )
    assert analyze_kill(found, 3, 2.0, KILLED_PIDS) == Outcome(
        3, running=1, lost=0, again=1, stranded=1, stranded_s=0.25
    )


def test_benchmark_reports_the_delay_of_a_job_that_finishes_very_late() -> None:
    found = marks((0, ALIVE, 2.1, False), (0, ALIVE, 2.2, True), (1, ALIVE, 62.0, False), (1, ALIVE, 62.1, True))
    assert analyze_kill(found, 2, 2.0, KILLED_PIDS) == Outcome(
        2, running=0, lost=0, again=0, stranded=1, stranded_s=pytest.approx(60.1)
    )


def test_benchmark_counts_jobs_that_never_finish_as_lost() -> None:
    found = marks((0, DEAD, 1.9, False), (1, ALIVE, 1.9, False), (1, ALIVE, 2.0, True))
    assert analyze_kill(found, 3, 2.0, KILLED_PIDS) == Outcome(
        3, running=1, lost=2, again=0, stranded=2, stranded_s=0.0
    )


# --- missing prerequisites --------------------------------------------------------------------------------------------


def test_missing_redis_prints_install_instructions() -> None:
    process = subprocess.run(
        [sys.executable, "-m", "bench.peers", "--quick"],
        cwd=ROOT,
        env={**os.environ, "PATH": ""},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert process.returncode == peers.EXIT_UNAVAILABLE
    assert "not measured: redis-server is not on this machine" in process.stderr
    assert "apt-get install redis-server" in process.stderr


def test_missing_python_version_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(environments, "pythons", lambda: iter([sys.executable, str(tmp_path / "none")]))
    assert environments.python_of((3, 11)) == sys.executable
    with pytest.raises(environments.PeerUnavailable, match=r"needs Python 9\.1"):
        environments.python_of((9, 1))


def test_benchmark_report_lists_a_library_that_could_not_be_installed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fails(command: list[str], **_: object) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(command, 1, "", "ERROR: no network\n")

    results = Results(0)
    celery = next(system for system in SYSTEMS if system.name == "Celery")
    monkeypatch.setattr(environments, "python_of", lambda min_version: sys.executable)
    monkeypatch.setattr(environments.subprocess, "run", fails)
    found, _ = peers.prepare_systems([celery], tmp_path, results)
    assert found == []
    assert results.failed == {"Celery": ["installation failed: ERROR: no network"]}
    assert "Celery: installation failed: ERROR: no network" in format_results(results, Report("question", {}))


# --- reports ----------------------------------------------------------------------------------------------------------


def results_of_two() -> Results:
    def round_costing(cost: float) -> RoundResult:
        return RoundResult({SUSTAINED: cost, START_P50: cost, LATE_P50: 0.5, FIRST: 100.0, MEMORY: 200.0})

    results = Results(5)
    results.versions = {"zhero": "zhero 1", "zhero alone": "zhero 1", "ardiq": "ardiq 1", "Huey": "huey 1"}
    results.rounds = {
        "zhero": [round_costing(10.0), round_costing(20.0)],
        "zhero alone": [round_costing(5.0), round_costing(10.0)],
        "ardiq": [round_costing(200.0), round_costing(400.0)],
        "Huey": [round_costing(50.0), None],
    }
    results.kills = {"zhero": Outcome(100, 4, 0, 4, 4, 0.05), "ardiq": Outcome(100, 4, 4, 0, 4, 0.0)}
    return results


def test_report_compares_zhero_with_the_best_library_that_has_similar_guarantees() -> None:
    """Throughput goals consider only peers that acknowledge a job after it has run."""
    results = results_of_two()
    found = {(measure.name, measure.against): measure for measure in measures(results)}
    assert found[SUSTAINED, "ardiq"].as_json()["ratio"]["median"] == 0.05
    assert found[SUSTAINED, "Huey"].subject == [10.0]
    report = as_json(results, Report("question", {}))
    goals = {goal["question"]: goal for goal in report["goals"]}
    sustained = goals["sustained, two processes"]
    assert (sustained["best_peer"], sustained["got"]["median"], sustained["verdict"]) == ("ardiq", 20.0, "reached")
    start = goals["enqueue to start, alone, p50"]
    assert (start["best_peer"], start["got"]["median"], start["verdict"]) == ("Huey", 10.0, "reached")
    assert json.loads(json.dumps(report)) == report


def test_text_report_shows_the_measurements_and_notes_that_redis_has_no_persistence() -> None:
    output = format_results(results_of_two(), Report("question", {}))
    assert "Redis runs without persistence" in output
    assert "50,000..100,000" in output
    assert "over 5" in output
    assert "MISSED" not in output


# --- running zhero ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["zhero", "zhero alone", "zhero journal"])
def test_benchmark_of_zhero_runs_the_expected_number_of_jobs(name: str, tmp_path: Path) -> None:
    system = next(system for system in SYSTEMS if system.name == name)
    amounts = Amounts(seconds=0.02, starts=3, gap_s=0.01, later=20, ahead_s=0.3)
    tmp_path.chmod(0o700)
    round_result = asyncio.run(measure_round(system, sys.executable, tmp_path, amounts))
    assert all(expected == counted for expected, counted in round_result.counted.values())
    assert round_result.early == 0
    assert all(cost > 0 for cost in round_result.figures.values())


def test_benchmark_cleanup_stops_the_producer_and_worker_processes(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)

    async def main() -> list[int]:
        async with stage.Deployment(SYSTEMS[0], sys.executable, tmp_path) as deployment:
            await deployment.start_producer()
            await deployment.start_worker()
            assert deployment.producer is not None
            with pytest.raises(BenchmarkError, match="unknown command"):
                await deployment.send_command("dance")
            return [deployment.producer.pid, deployment.workers[0].pid]

    processes = asyncio.run(main())
    until = time.monotonic() + TIMEOUT_S
    while any(stage.session_of(process) for process in processes) and time.monotonic() < until:
        time.sleep(0.01)
    assert not any(stage.session_of(process) for process in processes)
