"""Try each mutation, and print the seed that caught it.

    python -m tests.mutations [--seeds n] [--jobs p] [name]...

    caught by seed 3     4.1 s   P1: an ack counts for later entries too
        P1: a job accepted by web-1 is lost ...
    survived 200 seeds  90.2 s   P6: ...

The exit code is 1 if a mutation survived or crashed the simulator itself. `make mutations` runs this command.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from .lines import LINES, ROOT, mutated_source
from .methods import METHODS, scenario_of

SEEDS = 200
TRIAL_S = 1_200.0
"""The timeout of one trial. A simulation that never ends does not count as catching the mutation."""

MUTATIONS = [*METHODS, *LINES]


@dataclass(frozen=True, slots=True)
class TrialOutput:
    """The output of one trial process: the first failing seed or None, its violation, and the CPU time."""

    seed: int | None
    violation: str
    cpu_s: float


@dataclass(frozen=True, slots=True)
class MutationResult:
    """The result for one mutation. `seed` is the seed that caught it, or None if it survived."""

    name: str
    seed: int | None
    message: str
    cpu_s: float

    def lines(self, seeds_count: int) -> Iterator[str]:
        outcome = f"caught by seed {self.seed}" if self.seed is not None else f"survived {seeds_count} seeds"
        guarantee = f"{LINES[self.name].guarantee}: " if self.name in LINES else ""
        yield f"{outcome:<20} {self.cpu_s:6.1f} s   {guarantee}{self.name}"
        if self.message:
            yield f"    {self.message}"


def find_seed(name: str, scenario: str, first: int, last: int) -> TrialOutput:
    """Search for a failing seed in a subprocess, with the named mutation applied. An empty name applies none.

    Raises:
        ChildProcessError: The subprocess crashed.
        subprocess.TimeoutExpired: The subprocess took longer than `TRIAL_S`.
    """
    command = [sys.executable, "-m", "tests.mutations.trial", name, scenario, str(first), str(last)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TRIAL_S)
    if done.returncode:
        raise ChildProcessError((done.stderr.strip() or "?").splitlines()[-1])
    return TrialOutput(**json.loads(done.stdout.splitlines()[-1]))


def try_mutation(name: str, seeds_count: int) -> MutationResult:
    """Search for the first seed that fails with the mutation and passes without it."""
    scenario = LINES[name].scenario if name in LINES else scenario_of(name)
    first, cpu_s = 0, 0.0
    while True:
        try:
            found = find_seed(name, scenario, first, seeds_count)
            cpu_s += found.cpu_s
            if found.seed is None:
                return MutationResult(name, None, "", cpu_s)
            if find_seed("", scenario, found.seed, found.seed + 1).seed is None:
                return MutationResult(name, found.seed, found.violation, cpu_s)
        except (ChildProcessError, subprocess.TimeoutExpired) as error:
            return MutationResult(name, None, f"broke the simulator: {error}", cpu_s)
        first = found.seed + 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Try the selected mutations and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=SEEDS, metavar="N", help=f"seeds per mutation (default: {SEEDS})")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, metavar="P", help="parallel trials (default: one per core)"
    )
    parser.add_argument("what", nargs="*", metavar="name", help="mutations to try (default: all)")
    options = parser.parse_args(arguments)
    unknown = [name for name in options.what if name not in MUTATIONS]
    if unknown or options.seeds < 1 or options.jobs < 1:
        parser.error(f"unknown mutation {unknown[0]!r}" if unknown else "--seeds and --jobs must be at least 1")
    chosen: list[str] = options.what or MUTATIONS
    for name in LINES.keys() & chosen:
        mutated_source(LINES[name])
    survived = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        for result in pool.map(partial(try_mutation, seeds_count=options.seeds), chosen):
            survived += result.seed is None
            print("\n".join(result.lines(options.seeds)), flush=True)
    print(f"{len(chosen) - survived} of {len(chosen)} caught")
    return 1 if survived else 0


if __name__ == "__main__":
    sys.exit(main())
