"""The command line of `python -m bench.peers`. The package docstring describes the benchmark."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ..measure import BenchmarkError, Plan, Report, make_parser, plan_from_args
from . import __doc__ as question
from .deployment import redis_program
from .environments import ROOT, PeerUnavailable, prepare_environment, versions
from .kill import run_kill_trial
from .rows import Amounts, measure_round
from .systems import NAMES, SYSTEMS, System
from .tables import Results, as_json, format_results, measures

PLAN = Plan(jobs=2_000, repeats=3, seconds=2)
QUICK = Plan(jobs=200, repeats=1, seconds=0.4)
"""Here `jobs` is the number of delayed jobs, and `seconds` is the approximate length of the `sustained` row."""
AMOUNTS = {False: (100, 0.05, 2.0), True: (20, 0.04, 1.0)}
"""By `--quick`: the number of jobs whose start is timed, the seconds between them, and the delay of delayed jobs."""
KILL_JOBS = {False: 1_000, True: 400}
KILL_LIMIT_S = {False: 90.0, True: 3.0}
EXIT_UNAVAILABLE = 3
"""Exit code for a missing prerequisite. Nothing was measured, and zhero did not fail."""


async def measure_all(
    systems: Sequence[System], pythons: dict[str, str], plan: Plan, args: argparse.Namespace, results: Results
) -> None:
    """Run all rounds for all systems, then the kill trials. Record a system's failure and continue."""
    amounts = Amounts(plan.seconds, *AMOUNTS[args.quick][:2], plan.jobs, AMOUNTS[args.quick][2])
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        for number in range(plan.repeats):
            first = number * len(systems) // plan.repeats  # Start each round with a different system.
            for system in [*systems[first:], *systems[:first]]:
                print_progress(f"round {number + 1} of {plan.repeats}: {system.name}")
                directory = Path(folder, f"{number}-{system.name.replace(' ', '-')}")
                directory.mkdir(mode=0o700)
                rounds = results.rounds.setdefault(system.name, [])
                try:
                    rounds.append(await measure_round(system, pythons[system.name], directory, amounts))
                except BenchmarkError as error:
                    results.fail(system.name, f"round {number + 1}: {error}")
                    rounds.append(None)
                shutil.rmtree(directory)
        if args.kill_limit:
            await kill_all(systems, pythons, args, Path(folder), results)


async def kill_all(
    systems: Sequence[System], pythons: dict[str, str], args: argparse.Namespace, folder: Path, results: Results
) -> None:
    """Run one kill trial per system. The trials run jobs one at a time, but wait for stranded jobs together."""
    work_lock = asyncio.Lock()

    async def kill_one(system: System) -> None:
        directory = folder / f"kill-{system.module}"
        try:
            results.kills[system.name] = await run_kill_trial(
                system, pythons[system.name], directory, KILL_JOBS[args.quick], args.kill_limit, work_lock
            )
        except BenchmarkError as error:
            results.fail(system.name, f"kill: {error}")
        print_progress(f"killed a worker of {system.name}")

    await asyncio.gather(*(kill_one(system) for system in systems if not (system.alone or system.journal)))


def print_progress(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def prepare_systems(systems: Sequence[System], root: Path, results: Results) -> tuple[list[System], dict[str, str]]:
    """Install the systems if needed. Return those that can run here, and their interpreters by name."""
    found: list[System] = []
    pythons: dict[str, str] = {}
    for system in systems:
        try:
            pythons[system.name] = prepare_environment(system, root)
        except PeerUnavailable as error:
            results.fail(system.name, str(error))
            continue
        results.versions[system.name] = versions(system, pythons[system.name])
        found.append(system)
    return found, pythons


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert question is not None
    arg_parser = make_parser(question, PLAN, QUICK)
    arg_parser.add_argument(
        "--only", action="append", choices=NAMES, help="run only zhero and this system (repeatable)"
    )
    arg_parser.add_argument(
        "--kill-limit", type=float, help="seconds to wait for stranded jobs; 0 skips the kill; default 90, quick 3"
    )
    arg_parser.add_argument("--environments", type=Path, default=ROOT, help="directory for the peers' environments")
    arg_parser.add_argument("--prepare", action="store_true", help="install the peers and exit")
    args = arg_parser.parse_args(argv)
    if args.kill_limit is None:
        args.kill_limit = KILL_LIMIT_S[args.quick]
    plan = plan_from_args(args)
    wanted = [candidate for candidate in SYSTEMS if not args.only or candidate.name in (*args.only, SYSTEMS[0].name)]
    report = Report(
        "peers: the same job on other task queues",
        {
            "jobs": plan.jobs,
            "repeats": plan.repeats,
            "seconds": plan.seconds,
            "systems": [candidate.name for candidate in wanted],
        },
    )
    results = Results(args.kill_limit)
    try:
        if any(candidate.broker for candidate in wanted):
            redis_program()
    except BenchmarkError as error:
        print(f"not measured: {error}", file=sys.stderr)
        return EXIT_UNAVAILABLE
    systems, pythons = prepare_systems(wanted, args.environments, results)
    if args.prepare:
        print(format_results(results, report))
        return 0
    asyncio.run(measure_all(systems, pythons, plan, args, results))
    report.measures.extend(measures(results))
    for system in systems:
        for round_result in results.rounds.get(system.name, []) if not system.broker else ():
            for row, (expected, counted) in round_result.counted.items() if round_result else ():
                report.count(f"{system.name}, {row}", expected, counted)
    print(json.dumps(as_json(results, report), indent=2) if args.json else format_results(results, report))
    zhero_failures = [
        reason for candidate in SYSTEMS if not candidate.broker for reason in results.failed.get(candidate.name, [])
    ]
    for line in (*report.mismatches, *zhero_failures):
        print(f"failed: {line}", file=sys.stderr)
    return 1 if report.mismatches or zhero_failures else 0


if __name__ == "__main__":
    sys.exit(main())
