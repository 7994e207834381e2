"""The soak test, `make soak MINUTES=n`: alternates simulations, kills and network partitions until time is up.

    python -m tests.soak [--minutes m] [--seed n] [--jobs p]

Each round has four trials: 60 simulator seeds, real processes that are killed and disturbed (`tests.chaos`), real
processes on a partitioned network (`tests.partitions`), and several minutes of steady load with kills, during which
resource usage must not grow (`tests.chaos.steady`). One line is printed per trial, ending with the trial's last line of
output:

    round 1  seeds       ok     61.2 s   60 seeds, 0 failed: ...
    round 1  chaos       ok     48.0 s   ...

The first failure ends the test with exit code 1. It prints the trial's full output, including the location of the
nodes' logs, and the command that repeats the trial, with the commit if this is a git checkout.

Each trial runs in its own process group and is stopped when this program stops. Trials that this machine cannot run are
reported once and skipped.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.supervisor import ROOT, Process

from .partitions.lab import why_unavailable

ROUND_SEEDS = 60
STEADY_MINUTES = 6
SEED_MAX = 10**9
TRIAL_S = 1_800.0
"""The timeout of one trial."""
END_S = 15.0
"""How long a trial may take to exit after a signal."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The command of one trial, with the variables to add to its environment."""

    command: list[str]
    environment: Mapping[str, str] = field(default_factory=dict[str, str])

    def __str__(self) -> str:
        set_before = [f"{name}={shlex.quote(value)}" for name, value in self.environment.items()]
        return " ".join([*set_before, shlex.join(self.command)])


def seeds(seed: int, jobs: int) -> Trial:
    count = str(ROUND_SEEDS)
    return Trial([sys.executable, "-m", "tests.sim", "--seeds", count, "--from", str(seed), "--jobs", str(jobs)])


def chaos(seed: int, jobs: int) -> Trial:
    return Trial([sys.executable, "-m", "tests.chaos", "--rounds", "1", "--seed", str(seed)])


def partitions(seed: int, jobs: int) -> Trial:
    return Trial([sys.executable, "-m", "pytest", "-q", "-s", "tests/partitions"], {"SEED": str(seed), "ROUNDS": "1"})


def steady(seed: int, jobs: int) -> Trial:
    minutes = str(STEADY_MINUTES)
    return Trial([sys.executable, "-m", "tests.chaos.steady", "--minutes", minutes, "--seed", str(seed)])


TRIALS: dict[str, Callable[[int, int], Trial]] = {
    "seeds": seeds,
    "chaos": chaos,
    "partitions": partitions,
    "steady": steady,
}
"""For each trial, a function that builds its command from a seed and a process count."""


def unavailable_trials() -> dict[str, str]:
    """Return the trials that this machine cannot run, each with the reason."""
    found: dict[str, str] = {}
    if importlib.util.find_spec("tests.chaos") is None:
        found["chaos"] = "tests/chaos is missing"
    reason = why_unavailable()
    if reason:
        found["partitions"] = reason
    if sys.platform != "linux":
        found["steady"] = "measuring the memory of another process needs Linux"
    return found


def run(trial: Trial) -> tuple[bool, str]:
    """Run a trial, and return whether it passed and its output."""
    variables = {**os.environ, **trial.environment}
    with (
        tempfile.TemporaryDirectory(prefix="zhero-soak-") as folder,
        Process("trial", trial.command, Path(folder, "output"), env=variables) as process,
    ):
        try:
            if process.exits_within(TRIAL_S):
                return process.exit_code == 0, process.output
        finally:
            if process.exit_code is None:
                process.signal_group(signal.SIGINT)  # so that the trial can clean up before it is killed
                process.exits_within(END_S)
        return False, f"timed out after {TRIAL_S:.0f} s\n{process.output}"


def commit() -> str:
    """Describe the current commit and whether files are modified. Return an empty string outside a git checkout."""
    if not (ROOT / ".git").exists():
        return ""
    try:
        described = subprocess.run(
            ["git", "describe", "--always", "--tags", "--dirty"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=END_S,
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return described.stdout.strip()


def soak(minutes: float, seed: int, jobs: int, trials: Mapping[str, Callable[[int, int], Trial]]) -> int:
    """Run trials until the time is up or one fails, and return the exit code."""
    ends_s = time.monotonic() + minutes * 60
    number = 0
    while True:
        number += 1
        for name, make in trials.items():
            trial, revision = make(seed, jobs), commit()
            started_s = time.monotonic()
            passed, output = run(trial)
            last = next((line for line in reversed(output.splitlines()) if line.strip()), "")
            took_s = time.monotonic() - started_s
            print(f"round {number}  {name:<11} {'ok' if passed else 'BROKEN':<6} {took_s:6.1f} s   {last}", flush=True)
            if not passed:
                print(f"{output}\nto repeat it{revision and f', at {revision}'}: {trial}", flush=True)
                return 1
            if time.monotonic() >= ends_s:
                return 0
        seed = (seed + ROUND_SEEDS) % SEED_MAX


def main(arguments: Sequence[str] | None = None) -> int:
    assert __doc__ is not None
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--minutes", type=float, default=10, metavar="M", help="duration; a running trial is completed (default: 10)"
    )
    parser.add_argument("--seed", type=int, metavar="N", help="seed of the first round (default: random)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, metavar="P", help="simulator processes (default: one per core)"
    )
    options = parser.parse_args(arguments)
    seed = random.randrange(SEED_MAX) if options.seed is None else options.seed
    unavailable = unavailable_trials()
    for name, reason in unavailable.items():
        print(f"! skipping {name}: {reason}")
    print(f"from seed {seed}", flush=True)
    available = {name: make for name, make in TRIALS.items() if name not in unavailable}
    try:
        return soak(options.minutes, seed, options.jobs, available)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
