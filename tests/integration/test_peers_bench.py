"""Tests of `bench.peers` that need no other task queue."""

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
from bench.measure import BenchmarkError, machine
from bench.peers import __main__ as peers
from bench.peers import deployment as stage
from bench.peers import environments
from bench.peers.adapters.common import MARK
from bench.peers.kill import Outcome, analyze_kill
from bench.peers.marks import READ_COUNT, Mark, Marks
from bench.peers.redis_server import used_memory
from bench.peers.results import GOALS, Results
from bench.peers.systems import HUEY, REPLICATED, SYSTEMS, ZHERO, other_zhero
from bench.peers.tables import as_json, format_results
from bench.peers.workloads import REMOTE, WORKLOADS, Figure, warm_up

pytestmark = [pytest.mark.release, pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")]

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 100.0
DEAD, ALIVE = 11, 12
KILLED_PIDS = frozenset({DEAD})


# --- parsing ----------------------------------------------------------------------------------------------------------


def test_marks_of_all_processes_are_read_up_to_the_unused_part(tmp_path: Path) -> None:
    found, unused = Marks(tmp_path / "marks"), bytes(3 * MARK.size)
    (found.folder / "one").write_bytes(MARK.pack(0, DEAD, 1.5) + MARK.pack(-1, DEAD, 2.5) + unused)
    (found.folder / "two").write_bytes(MARK.pack(0, ALIVE, 2.0) + unused)
    assert found.read() == [Mark(0, DEAD, 1.5, False), Mark(0, ALIVE, 2.0, False), Mark(0, DEAD, 2.5, True)]
    found.skip()
    (found.folder / "two").write_bytes(MARK.pack(0, ALIVE, 2.0) * (READ_COUNT + 2) + unused)
    assert found.count() == len(found.read()) == READ_COUNT + 1


def test_used_memory_is_parsed_from_redis_info() -> None:
    assert used_memory("# Memory\r\nused_memory:1048576\r\nused_memory_human:1.00M\r\n") == 1_048_576
    with pytest.raises(BenchmarkError, match="no used_memory field"):
        used_memory("# Memory\r\n")


def test_last_line_of_output_is_found_despite_trailing_blank_lines() -> None:
    assert environments.last_line("one\n\n  two  \n\n") == "two"
    assert environments.last_line("") == "no output"


def test_zhero_version_comes_from_the_selected_checkout(tmp_path: Path) -> None:
    (tmp_path / "zhero").mkdir()
    (tmp_path / "zhero" / "__init__.py").write_text("__version__ = '9.9.9'")
    assert environments.versions(other_zhero(tmp_path), sys.executable) == "zhero 9.9.9"
    assert environments.versions(ZHERO, sys.executable) == f"zhero {zhero.__version__}"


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
    celery = next(system for system in SYSTEMS if system.name == "celery")
    monkeypatch.setattr(environments, "python_of", lambda min_version: sys.executable)
    monkeypatch.setattr(environments.subprocess, "run", fails)
    found = peers.prepare_systems([celery], tmp_path, results)
    assert found == {}
    assert (results.unavailable, results.failures) == (["celery: installation failed: ERROR: no network"], [])
    assert "celery: installation failed: ERROR: no network" in format_results(results, machine())


# --- reports ----------------------------------------------------------------------------------------------------------


def results_of(workload: str, values: dict[str, list[float | None]]) -> Results:
    results = Results(5, {system: "1.0" for system in SYSTEMS if system.name in values})
    for name, rounds in values.items():
        for number, value in enumerate(rounds):
            if value is not None:
                results.add(WORKLOADS[workload].rows[0], name, number, Figure(value, 40.0, 2.0))
    return results


def goals_of(results: Results) -> list[tuple[str, float, float, float, bool]]:
    return [
        (goal["measure"], *(goal["measured"][name] for name in ("min", "median", "max")), goal["reached"])
        for goal in json.loads(json.dumps(as_json(results, machine())))["goals"]
    ]


def test_ratio_uses_the_best_peer_of_each_round() -> None:
    results = results_of(
        "blocking-1",
        {
            "zhero": [100, 200, 300],
            "zhero-memory": [900, 900, 900],
            "huey": [400, 100, None],
            "dramatiq": [200, 400, 100],
            "huey-replicated": [50, 100, 100],
        },
    )
    assert goals_of(results) == [("times best peer", 0.25, 0.5, 3, False)]


def test_shorter_time_counts_as_better() -> None:
    results = results_of("start", {"zhero": [1], "huey": [2], "ardiq": [4]})
    assert goals_of(results) == [("times best peer", 2, 2, 2, True)]
    assert goals_of(results_of("web", {"zhero": [35]})) == [("% of a core", 35, 35, 35, False)]


def test_feature_is_compared_with_a_plain_job() -> None:
    results = results_of("unique", {"zhero": [700]})
    results.add(WORKLOADS["plain"].rows[0], "zhero", 0, Figure(1_000))
    assert goals_of(results) == [("times plain job", 0.7, 0.7, 0.7, True)]


def test_site_is_compared_with_huey_and_errors_have_no_ratio() -> None:
    results = results_of("gunicorn-2", {"zhero": [1], "huey": [1]})
    _, p99, errors = WORKLOADS["gunicorn-2"].rows
    for name, latency_ms in (("zhero", 4), ("huey", 6)):
        results.add(p99, name, 0, Figure(latency_ms))
        results.add(errors, name, 0, Figure(0))
    assert goals_of(results) == [("times huey", 1.5, 1.5, 1.5, True)]
    assert "gunicorn-2, errors" in format_results(results, machine())


def test_text_report_shows_guarantees_figures_kills_and_goals() -> None:
    results = results_of("bulk", {"zhero": [50_000, 100_000], "ardiq": [10_000, 10_000]})
    results.kills = {"ardiq": Outcome(100, 4, 4, 0, 4, 0.0)}
    output = format_results(results, machine())
    for expected in ("Redis, in memory, one copy", "50,000..100,000", "over 5", "5.00..10.0  MISSED"):
        assert expected in output


# --- selection --------------------------------------------------------------------------------------------------------


def test_default_run_covers_every_goal() -> None:
    schedule = peers.make_schedule([], None)
    assert {workload.name for workload in schedule} == {"plain", *(goal.workload for goal in GOALS)}
    assert REPLICATED in schedule[WORKLOADS["blocking-1"]]


def test_system_runs_only_the_workloads_that_it_supports() -> None:
    ardiq = next(system for system in SYSTEMS if system.name == "ardiq")
    schedule = peers.make_schedule(["blocking-8", "bulk", "unique"], [HUEY, ardiq])
    assert {workload.name: systems for workload, systems in schedule.items()} == {
        "blocking-8": [ZHERO, HUEY],
        "bulk": [ZHERO, HUEY, ardiq],
        "unique": [ZHERO],
        "plain": [ZHERO],
    }


def test_busy_workload_runs_only_on_peers_that_support_it() -> None:
    others = [system for system in SYSTEMS if system.name in ("huey", "dramatiq", "ardiq")]
    schedule = peers.make_schedule(["neighbour-json", "gunicorn-2"], others)
    assert [[system.name for system in systems] for systems in schedule.values()] == [
        ["zhero", "huey", "dramatiq"],
        ["zhero", "huey"],
    ]


# --- running zhero ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", sorted({workload.setup.name for workload in WORKLOADS.values()}))
def test_workloads_report_a_figure_for_each_row(group: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert peers.main(["--workload", group, "--system", "zhero", "--quick", "--seconds", "0.1", "--json"]) == 0
    figures = json.loads(capsys.readouterr().out)["figures"]
    rows = [row.label for workload in WORKLOADS.values() if workload.setup.name == group for row in workload.rows]
    assert [figure["row"] for figure in figures] == rows
    for figure in figures:
        assert all(figure[name] is None or figure[name] > 0 for name in ("cpu_us", "switches"))


@pytest.mark.parametrize(("name", "journals"), [("zhero", 2), ("zhero-memory", 0)])
def test_main_row_has_a_journal_on_each_node(name: str, journals: int, tmp_path: Path) -> None:
    system = next(system for system in SYSTEMS if system.name == name)

    async def main() -> None:
        async with stage.Deployment(system, sys.executable, tmp_path, REMOTE) as deployment:
            await warm_up(deployment)

    asyncio.run(main())
    assert len(list(tmp_path.glob(".zhero/*/*/journal*.sqlite"))) == journals


@pytest.mark.parametrize(
    ("numbers", "message"),
    [
        ([0, 2], "1 of 3 jobs were lost, and 0 runs"),
        ([0, 1, 1, 2], "0 of 3 jobs were lost, and 1 runs"),
        ([0, 1, 1], "1 of 3 jobs were lost, and 1 runs"),
        ([0, 1, 2, 7], "0 of 3 jobs were lost, and 1 runs"),
    ],
)
def test_lost_or_doubled_job_fails_the_run(numbers: list[int], message: str, tmp_path: Path) -> None:
    async def main() -> None:
        async with stage.Deployment(ZHERO, sys.executable, tmp_path, REMOTE) as deployment:
            deployment.enqueued = 3
            (deployment.marks.folder / "one").write_bytes(b"".join(MARK.pack(number, ALIVE, 1.0) for number in numbers))
            deployment.check_runs()

    with pytest.raises(BenchmarkError, match=message):
        asyncio.run(main())


def test_job_of_a_failed_call_may_run_at_most_once(tmp_path: Path) -> None:
    async def main() -> None:
        async with stage.Deployment(ZHERO, sys.executable, tmp_path, REMOTE) as deployment:
            deployment.enqueued, deployment.uncertain = 3, {1, 2}
            file = deployment.marks.folder / "one"
            file.write_bytes(MARK.pack(1, ALIVE, 1.0))
            with pytest.raises(BenchmarkError, match="1 of 3 jobs were lost, and 0 runs"):
                deployment.check_runs()
            file.write_bytes(file.read_bytes() + MARK.pack(0, ALIVE, 1.0))
            await deployment.wait_for_jobs()
            deployment.check_runs()
            file.write_bytes(file.read_bytes() + MARK.pack(1, ALIVE, 1.0))
            with pytest.raises(BenchmarkError, match="0 of 3 jobs were lost, and 1 runs"):
                deployment.check_runs()

    asyncio.run(main())


def test_benchmark_cleanup_stops_the_producer_and_worker_processes(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)

    async def main() -> list[int]:
        async with stage.Deployment(ZHERO, sys.executable, tmp_path, REMOTE) as deployment:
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
