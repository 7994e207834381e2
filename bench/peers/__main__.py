"""The command line of `python -m bench.peers`. The package docstring describes the benchmark."""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.measure import BenchmarkError, machine

from . import __doc__ as description
from .deployment import Deployment
from .environments import ROOT, PeerUnavailable, prepare_environment, versions
from .kill import run_kill_trial
from .redis_server import redis_program
from .results import GOALS, PLAIN, Results
from .systems import SYSTEMS, ZHERO, System, other_zhero
from .tables import as_json, format_results
from .workloads import WORKLOADS, Workload, warm_up

ALL, KILL = "all", "kill"
DEFAULTS = {"repeats": (7, 1), "seconds": (1.2, 0.3), "kill_limit": (90.0, 3.0)}
"""The default of each option, without and with `--quick`."""
KILL_JOBS = 1_000
EXIT_UNAVAILABLE = 3
"""Exit code for a missing prerequisite. Nothing was measured, and zhero did not fail."""

Schedule = dict[Workload, list[System]]
"""The selected workloads, with the systems that run each."""


def make_schedule(workloads: Sequence[str], systems: Sequence[System] | None) -> Schedule:
    """Pair workloads with the systems that support them.

    Args:
        workloads: Names of workloads or setups. If there are none, the workloads of `GOALS` are used.
        systems: The systems to compare with zhero. None selects the usual peers of each workload.
    """
    names = set(workloads or [goal.workload for goal in GOALS])
    selected = [workload for workload in WORKLOADS.values() if names & {ALL, workload.name, workload.setup.name}]
    if PLAIN not in selected and any(workload.setup == PLAIN.setup for workload in selected):
        selected.append(PLAIN)  # the baseline of the features
    schedule: Schedule = {}
    for workload in selected:
        others = [system for system in SYSTEMS if system.name in workload.peers] if systems is None else systems
        schedule[workload] = [system for system in dict.fromkeys([ZHERO, *others]) if workload.supports(system)]
    return schedule


def prepare_systems(systems: Sequence[System], root: Path, results: Results) -> dict[System, str]:
    """Install the systems if needed. Return the interpreters of those that can run here."""
    pythons: dict[System, str] = {}
    for system in systems:
        try:
            python = prepare_environment(system, root)
            results.versions[system] = versions(system, python)
            pythons[system] = python
        except PeerUnavailable as error:
            (results.unavailable if system.broker else results.failures).append(f"{system.name}: {error}")
    return pythons


async def measure_round(
    schedule: Schedule, pythons: dict[System, str], number: int, seconds: float, results: Results
) -> None:
    """Run every workload once on each of its systems. Record a failure and continue with the next deployment."""
    for setup in dict.fromkeys(workload.setup for workload in schedule):
        workloads = _rotated([workload for workload in schedule if workload.setup == setup], number)
        systems = [system for system in pythons if any(system in schedule[workload] for workload in workloads)]
        for system in _rotated(systems, number):
            own = [workload for workload in workloads if system in schedule[workload]]
            try:
                await _measure(system, pythons[system], own, number, seconds, results)
            except BenchmarkError as error:
                results.failures.append(f"{system.name}, {setup.name}, round {number + 1}: {error}")


async def _measure(
    system: System, python: str, workloads: Sequence[Workload], number: int, seconds: float, results: Results
) -> None:
    setup = workloads[0].setup
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        async with Deployment(system, python, Path(folder), setup) as deployment:
            if not setup.cold:
                await warm_up(deployment)
            figures = [await workload.measure(deployment, seconds) for workload in workloads]
            deployment.check_runs()
    for workload, found in zip(workloads, figures, strict=True):
        for row, figure in zip(workload.rows, found, strict=True):
            results.add(row, system.name, number, figure)


def _rotated[T](items: Sequence[T], steps: int) -> list[T]:
    return [items[(index + steps) % len(items)] for index in range(len(items))]


async def kill_all(pythons: dict[System, str], results: Results) -> None:
    """Run one kill trial per system. The trials run jobs one at a time, but wait for stranded jobs together."""
    work_lock = asyncio.Lock()

    async def kill_one(system: System, folder: Path) -> None:
        try:
            outcome = await run_kill_trial(system, pythons[system], folder, KILL_JOBS, results.kill_limit_s, work_lock)
        except BenchmarkError as error:
            results.failures.append(f"{system.name}, kill: {error}")
            return
        results.kills[system.name] = outcome
        if outcome.lost and not system.broker:
            results.failures.append(f"{system.name}, kill: {outcome.lost} jobs were lost")

    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as root:
        await asyncio.gather(*(kill_one(system, Path(root, system.name)) for system in pythons))


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    groups = [workload.setup.name for workload in WORKLOADS.values()]
    for option, names, text in (
        ("--workload", [*WORKLOADS, KILL, *groups], "workloads or groups of workloads to run"),
        ("--system", [system.name for system in SYSTEMS], "systems to run beside zhero"),
    ):
        choices = [*dict.fromkeys(names), ALL]
        text += f": {', '.join(choices)}"
        parser.add_argument(option, action="extend", nargs="+", choices=choices, metavar="NAME", help=text)
    parser.add_argument("--other", type=Path, help="also run zhero from this checkout, or with this interpreter")
    for name, kind, text in (
        ("repeats", int, "number of rounds"),
        ("seconds", float, "approximate duration of a workload"),
        ("kill_limit", float, "seconds to wait for stranded jobs after the kill"),
    ):
        text += "; default {:g}, quick {:g}".format(*DEFAULTS[name])
        parser.add_argument(f"--{name.replace('_', '-')}", type=kind, help=text)
    parser.add_argument("--quick", action="store_true", help="run a shorter version")
    parser.add_argument("--json", action="store_true", help="print JSON, including every round")
    parser.add_argument("--environments", type=Path, default=ROOT, help="directory for the peers' environments")
    parser.add_argument("--prepare", action="store_true", help="install the peers and exit")
    args = parser.parse_args(argv)
    for name, defaults in DEFAULTS.items():
        if getattr(args, name) is None:
            setattr(args, name, defaults[args.quick])
        elif getattr(args, name) <= 0:
            parser.error(f"--{name.replace('_', '-')} must be greater than 0")
    if args.other and not (args.other.is_file() or (args.other / "zhero" / "__init__.py").is_file()):
        parser.error(f"--other must be a checkout of zhero or a Python interpreter, but {args.other} is neither")
    return args


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    args = parse_arguments(argv)
    workloads: list[str] = args.workload or []
    selected = args.system and [system for system in SYSTEMS if {ALL, system.name} & set(args.system)]
    schedule = make_schedule(workloads, selected)
    killed = (
        [ZHERO, *(selected or [system for system in SYSTEMS if system.broker])] if {ALL, KILL} & set(workloads) else []
    )
    if args.other:
        for systems in filter(None, [*schedule.values(), killed]):
            systems.insert(1, other_zhero(args.other))
    wanted = list(dict.fromkeys(system for systems in (*schedule.values(), killed) for system in systems))
    try:
        if sys.platform != "linux":
            raise BenchmarkError("this benchmark reads /proc, so it needs Linux")
        if any(system.broker for system in wanted):
            redis_program()
    except BenchmarkError as error:
        print(f"not measured: {error}", file=sys.stderr)
        return EXIT_UNAVAILABLE
    results, info = Results(args.kill_limit), machine()
    pythons = prepare_systems(wanted, args.environments.absolute(), results)
    if not args.prepare:
        for number in range(args.repeats if schedule else 0):
            print(f"round {number + 1} of {args.repeats}", file=sys.stderr, flush=True)
            asyncio.run(measure_round(schedule, pythons, number, args.seconds, results))
        asyncio.run(kill_all({system: python for system, python in pythons.items() if system in killed}, results))
    print(json.dumps(as_json(results, info), indent=2) if args.json else format_results(results, info))
    for line in results.failures:
        print(f"failed: {line}", file=sys.stderr)
    return 1 if results.failures else 0


if __name__ == "__main__":
    sys.exit(main())
