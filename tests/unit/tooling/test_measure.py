"""Tests of the benchmark statistics and reports, with precomputed expected values."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Any

import pytest

from bench.measure import (
    BenchmarkError,
    Measure,
    Plan,
    Report,
    Summary,
    column,
    format_number,
    format_report,
    make_parser,
    percentile,
    plan_from_args,
    ratios,
    run,
    run_rounds,
)


@pytest.mark.parametrize(
    ("values", "share", "expected"),
    [
        ([7], 0.5, 7),
        ([7], 0.99, 7),
        ([3, 1, 2], 0.5, 2),
        ([4, 3, 2, 1], 0.5, 2),
        ([4, 3, 2, 1], 0.51, 3),
        ([4, 3, 2, 1], 1, 4),
        (range(1, 101), 0.99, 99),
        (range(1, 102), 0.99, 100),
        (range(1, 1001), 0.99, 990),
        ([5, 5, 5, 9], 0.75, 5),
    ],
)
def test_percentile_uses_nearest_rank(values: Sequence[float], share: float, expected: float) -> None:
    assert percentile(values, share) == expected


@pytest.mark.parametrize("share", [0.01, 0.25, 0.5, 0.9, 0.99, 1.0])
def test_percentile_is_the_smallest_value_that_covers_the_requested_fraction_of_samples(share: float) -> None:
    values = [(17 * number) % 101 for number in range(101)]
    found = percentile(values, share)
    assert sum(value <= found for value in values) >= share * len(values)
    assert sum(value < found for value in values) < share * len(values)


def test_summary_accepts_unsorted_values() -> None:
    assert Summary.of([9, 1, 5]) == Summary(min=1, median=5, p99=9, max=9)
    assert Summary.of([2.5]) == Summary(2.5, 2.5, 2.5, 2.5)


def test_ratio_to_the_baseline_is_computed_separately_for_each_benchmark_round() -> None:
    """A machine that is four times slower in round two affects both sides, but not the ratio."""
    measure = Measure("name", "other", "us/job", subject=[10, 40, 30], baseline=[1, 4, 2])
    assert ratios(measure.subject, measure.baseline) == [10, 10, 15]
    output = measure.as_json()
    assert output["ratio"] == {"min": 10, "median": 10, "p99": 15, "max": 15}
    assert output["subject"]["median"] == 30
    assert output["baseline"]["median"] == 2
    assert output["rounds"] == 3


def test_ratios_reject_series_of_different_lengths() -> None:
    with pytest.raises(ValueError, match="shorter"):
        ratios([1, 2], [1])


def record_rounds(plan: Plan, warm_up: bool = True) -> tuple[list[str], list[Measure]]:
    """Run the rounds of `plan` and return the order of the calls and the two filled columns."""
    calls: list[str] = []
    columns = [column("first", "bare", "ms"), column("second", "bare", "ms")]

    async def subject() -> Sequence[float]:
        calls.append("subject")
        return [len(calls), 100]

    async def baseline() -> Sequence[float]:
        calls.append("baseline")
        return [1, 10]

    asyncio.run(run_rounds(plan, columns, subject, baseline, warm_up))
    return calls, columns


def test_baseline_runs_first_in_every_second_benchmark_round() -> None:
    calls, (first, second) = record_rounds(Plan(jobs=1, repeats=3, seconds=60))
    assert calls == ["baseline", "subject"] * 2 + ["subject", "baseline"] + ["baseline", "subject"]
    assert first.subject == [4, 5, 8]
    assert second.subject == [100, 100, 100]
    assert second.baseline == [10, 10, 10]


def test_first_round_is_measured_when_warm_up_is_disabled() -> None:
    calls, (first, _) = record_rounds(Plan(jobs=1, repeats=1, seconds=60), warm_up=False)
    assert calls == ["baseline", "subject"]
    assert first.subject == [2]


def test_minimum_number_of_rounds_runs_even_after_the_time_limit() -> None:
    _, (first, _) = record_rounds(Plan(jobs=1, repeats=50, seconds=0))
    assert len(first.subject) == 3


def report_of(**counts: tuple[int, int]) -> Report:
    report = Report("question", {"jobs": 1}, [Measure("name", "other", "us/job", [10, 20, 30], [1, 2, 3])])
    for name, (expected, counted) in counts.items():
        report.count(name, expected, counted)
    return report


async def nothing() -> None:
    return None


async def fails() -> None:
    raise BenchmarkError("jobs did not run")


@pytest.mark.parametrize("counted", [9, 11])
def test_benchmark_fails_if_a_count_differs_from_the_expected_value(
    counted: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(nothing(), report_of(right=(10, 10), runs=(10, counted)), as_json=True) == 1
    output = capsys.readouterr()
    assert output.err == f"wrong count: runs: {counted} instead of 10\n"
    assert json.loads(output.out)["wrong"] == [f"runs: {counted} instead of 10"]


def test_benchmark_report_adds_up_counts_with_the_same_name() -> None:
    report = report_of()
    report.count("runs", 10, 9)
    report.count("runs", 10, 10)
    assert report.counts == {"runs": (20, 19)}


def test_successful_run_prints_full_json_report(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(nothing(), report_of(runs=(10, 10)), as_json=True) == 0
    output: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert output["question"] == "question"
    assert output["options"] == {"jobs": 1}
    assert output["counts"] == {"runs": {"expected": 10, "counted": 10}}
    assert output["wrong"] == []
    assert output["measures"][0]["subject_rounds"] == [10, 20, 30]
    assert {"python", "zhero", "pyzmq", "libzmq", "msgpack", "cores", "system"} <= output["machine"].keys()


def test_benchmark_error_prints_no_report(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(fails(), report_of(runs=(10, 10)), as_json=True) == 1
    output = capsys.readouterr()
    assert output.out == ""
    assert output.err == "failed: jobs did not run\n"


def test_table_has_one_row_per_measure() -> None:
    question, _, _, head, row, _, counted = format_report(report_of(runs=(1_000, 1_000))).splitlines()
    assert question == "question"
    assert head.split()[0] == "measure"
    assert row.split() == ["name", "other", "us/job", "20.0", "10.0..30.0", "2.00", "10.0", "10.0..10.0"]
    assert counted == "counted: 1,000 of 1,000"


@pytest.mark.parametrize(
    ("value", "expected"),
    [(0, "0"), (0.1234, "0.123"), (1, "1.00"), (12.345, "12.3"), (123.45, "123"), (12345.6, "12,346")],
)
def test_numbers_show_three_significant_digits(value: float, expected: str) -> None:
    assert format_number(value) == expected


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ([], Plan(100, 9, 15)),
        (["--quick"], Plan(10, 3, 2)),
        (["--quick", "--jobs", "7"], Plan(7, 3, 2)),
        (["--repeats", "1", "--seconds", "0.5"], Plan(100, 1, 0.5)),
    ],
)
def test_command_line_options_override_the_default_benchmark_settings(argv: list[str], expected: Plan) -> None:
    assert plan_from_args(make_parser("what", Plan(100, 9, 15), Plan(10, 3, 2)).parse_args(argv)) == expected


@pytest.mark.parametrize("value", ["0", "-1", "many"])
def test_jobs_option_must_be_a_positive_integer(value: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        make_parser("what", Plan(1, 1, 1), Plan(1, 1, 1)).parse_args(["--jobs", value])
    assert exit_info.value.code == 2
    assert "--jobs" in capsys.readouterr().err
