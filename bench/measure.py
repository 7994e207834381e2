"""Rounds, statistics, reports and command-line options shared by the benchmarks.

On a shared machine, the same code can run at half the speed a minute later. So every measure times a *subject* and a
*baseline* in the same round, and alternates which runs first. The *ratio* is computed within each round, where both ran
under the same conditions, and the rounds give its range.

Every value is a cost, such as microseconds or bytes per job. Lower is better, and a ratio of 1 means no overhead.

Percentiles use the nearest-rank method, so each is a measured value. With few rounds, the p99 is the maximum.
"""

import argparse
import asyncio
import json
import math
import os
import platform
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import asdict, dataclass, field
from importlib import metadata
from typing import Any

import zmq

import zhero

ROUNDS_MIN = 3
"""Number of rounds that run even after the time limit, because fewer give no useful range."""

RoundFunction = Callable[[], Awaitable[Sequence[float]]]
"""A function that runs one round of the subject or the baseline and returns one cost per column."""


class BenchmarkError(Exception):
    """An error that makes the results of a benchmark invalid."""


# --- statistics ---------------------------------------------------------------------------------------------------


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the smallest value that is at least as large as the given fraction of `values`.

    Args:
        values: At least one value, in any order.
        fraction: Greater than 0 and at most 1. The median is 0.5.
    """
    rank = math.ceil(fraction * len(values))
    return sorted(values)[max(rank, 1) - 1]


@dataclass(frozen=True, slots=True)
class Summary:
    """Summary statistics of a series of values."""

    min: float
    median: float
    p99: float
    max: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Summary:
        """Summarize a non-empty series."""
        return cls(min(values), percentile(values, 0.5), percentile(values, 0.99), max(values))


def ratios(subject: Sequence[float], baseline: Sequence[float]) -> list[float]:
    """Divide the subject by the baseline, round by round."""
    return [subject_cost / baseline_cost for subject_cost, baseline_cost in zip(subject, baseline, strict=True)]


@dataclass(frozen=True, slots=True)
class Measure:
    """One row of a report.

    Attributes:
        name: The label of the subject.
        against: The label of the baseline.
        unit: The unit of the costs.
        subject: The cost of the subject in each round.
        baseline: The cost of the baseline in each round.
    """

    name: str
    against: str
    unit: str
    subject: list[float]
    baseline: list[float]

    def as_json(self) -> dict[str, Any]:
        """Return the statistics and the raw rounds as a JSON object."""
        return {
            "name": self.name,
            "against": self.against,
            "unit": self.unit,
            "rounds": len(self.subject),
            "subject": asdict(Summary.of(self.subject)),
            "baseline": asdict(Summary.of(self.baseline)),
            "ratio": asdict(Summary.of(ratios(self.subject, self.baseline))),
            "subject_rounds": self.subject,
            "baseline_rounds": self.baseline,
        }


# --- rounds -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Plan:
    """The size of a benchmark run.

    Attributes:
        jobs: Number of jobs per round.
        repeats: Number of rounds per measure, not counting the warm-up round.
        seconds: Time limit per measure. No new round starts after it, once `ROUNDS_MIN` rounds have run.
    """

    jobs: int
    repeats: int
    seconds: float


async def run_rounds(
    plan: Plan, columns: Sequence[Measure], subject: RoundFunction, baseline: RoundFunction, warm_up: bool = True
) -> None:
    """Run the subject and the baseline alternately and append their costs to `columns`.

    Args:
        plan: The number of rounds and the time limit.
        columns: The measures to fill, in the order in which `subject` and `baseline` return their costs.
        warm_up: Whether to run and discard one round first. Pass False if a round warms nothing up for the next.
    """
    if warm_up:
        await baseline()
        await subject()
    until = time.perf_counter() + plan.seconds
    for number in range(plan.repeats):
        if number >= ROUNDS_MIN and time.perf_counter() >= until:
            break
        if number % 2:
            subject_cost, baseline_cost = await subject(), await baseline()
        else:
            baseline_cost, subject_cost = await baseline(), await subject()
        for column, cost, base in zip(columns, subject_cost, baseline_cost, strict=True):
            column.subject.append(cost)
            column.baseline.append(base)


def column(name: str, against: str, unit: str) -> Measure:
    """Create a measure with no rounds."""
    return Measure(name, against, unit, [], [])


# --- reports ----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Report:
    """The results of one script.

    Attributes:
        question: The title of the report.
        counts: Correctness checks, as (expected, counted) by name.
        machine: Platform and versions, with the load average before the measurements.
    """

    question: str
    options: dict[str, Any]
    measures: list[Measure] = field(default_factory=list[Measure])
    counts: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])
    machine: dict[str, Any] = field(default_factory=lambda: machine())

    def count(self, name: str, expected: int, counted: int) -> None:
        """Add to the expected and actual totals of the check `name`."""
        before = self.counts.get(name, (0, 0))
        self.counts[name] = (before[0] + expected, before[1] + counted)

    @property
    def mismatches(self) -> list[str]:
        """One message for each check whose total differs from the expected total."""
        return [
            f"{name}: {counted} instead of {expected}"
            for name, (expected, counted) in self.counts.items()
            if expected != counted
        ]

    def as_json(self) -> dict[str, Any]:
        return {
            "question": self.question,
            "machine": self.machine,
            "options": self.options,
            "measures": [measure.as_json() for measure in self.measures],
            "counts": {name: {"expected": want, "counted": counted} for name, (want, counted) in self.counts.items()},
            "wrong": self.mismatches,
        }


def machine() -> dict[str, Any]:
    """Describe the platform and versions, without anything that identifies the machine's owner."""
    return {
        "system": platform.system(),
        "processor": platform.machine(),
        "cores": os.cpu_count(),
        "load": round(os.getloadavg()[0], 2),
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "zhero": zhero.__version__,
        "pyzmq": zmq.pyzmq_version(),
        "libzmq": zmq.zmq_version(),
        "msgpack": metadata.version("msgpack"),
    }


def run(measuring: Coroutine[Any, Any, None], report: Report, as_json: bool) -> int:
    """Run the measurements and print the report. Return 0 if the results are valid, and 1 otherwise."""
    try:
        asyncio.run(measuring)
    except BenchmarkError as error:
        print(f"failed: {error}", file=sys.stderr)
        return 1
    print(json.dumps(report.as_json(), indent=2) if as_json else format_report(report))
    for line in report.mismatches:
        print(f"wrong count: {line}", file=sys.stderr)
    return 1 if report.mismatches else 0


def format_report(report: Report) -> str:
    """Format a report as a text table."""
    head = ["measure", "baseline", "unit", "median", "min..max", "baseline median", "ratio", "min..max"]
    rows = [head, *(_row(measure) for measure in report.measures)]
    widths = [max(len(row[index]) for row in rows) for index in range(len(head))]
    lines = [report.question, machine_line(report.machine), ""]
    for row in rows:
        cells = (
            cell.ljust(width) if index < 3 else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        lines.append("  ".join(cells).rstrip())
    wanted, counted = (sum(pair[index] for pair in report.counts.values()) for index in (0, 1))
    return "\n".join([*lines, "", f"counted: {counted:,} of {wanted:,}"])


def machine_line(info: dict[str, Any]) -> str:
    """Format the result of `machine()` as one line."""
    return (
        f"{info['python']}, zhero {info['zhero']}, pyzmq {info['pyzmq']} (libzmq {info['libzmq']}), msgpack "
        f"{info['msgpack']}; "
        f"{info['system']} {info['processor']}, {info['cores']} cores, load {info['load']}"
    )


def _row(measure: Measure) -> list[str]:
    subject, baseline = Summary.of(measure.subject), Summary.of(measure.baseline)
    ratio = Summary.of(ratios(measure.subject, measure.baseline))
    return [
        measure.name,
        measure.against,
        measure.unit,
        format_number(subject.median),
        f"{format_number(subject.min)}..{format_number(subject.max)}",
        format_number(baseline.median),
        format_number(ratio.median),
        f"{format_number(ratio.min)}..{format_number(ratio.max)}",
    ]


def format_number(value: float) -> str:
    """Format a value with three significant digits, keeping all digits before the decimal point."""
    digits = 2 - math.floor(math.log10(abs(value))) if value else 0
    return f"{value:,.{max(digits, 0)}f}"


# --- the command line ---------------------------------------------------------------------------------------------


def make_parser(description: str, plan: Plan, quick: Plan) -> argparse.ArgumentParser:
    """Create a parser with the common options. Defaults come from `plan`, or from `quick` with `--quick`."""
    arg_parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    arg_parser.add_argument(
        "--jobs", type=_positive, help=f"jobs per round; default {plan.jobs:,}, quick {quick.jobs:,}"
    )
    arg_parser.add_argument("--repeats", type=_positive, help=f"rounds; default {plan.repeats}, quick {quick.repeats}")
    arg_parser.add_argument(
        "--seconds", type=float, help=f"time limit per measure; default {plan.seconds:g}, quick {quick.seconds:g}"
    )
    arg_parser.add_argument("--quick", action="store_true", help="run a shorter version")
    arg_parser.add_argument("--json", action="store_true", help="print JSON, including every round")
    arg_parser.set_defaults(plan=plan, quick_plan=quick)
    return arg_parser


def plan_from_args(args: argparse.Namespace) -> Plan:
    """Return the default plan, overridden by the options given on the command line."""
    base: Plan = args.quick_plan if args.quick else args.plan
    return Plan(
        base.jobs if args.jobs is None else args.jobs,
        base.repeats if args.repeats is None else args.repeats,
        base.seconds if args.seconds is None else args.seconds,
    )


def _positive(value: str) -> int:
    number = int(value)
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number
