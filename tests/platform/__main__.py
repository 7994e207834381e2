"""Run an application that uses every feature under real servers, deploy and disturb it, and check what happened.

Each run prints one verdict: PASS, FAIL, SKIP, or KNOWN if it had only failures that its scenario declares.
The exit code is 1 if any run failed. See docs/internals/testing.md.
"""

import argparse
import contextlib
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from .rig.cpu_load import cpu_load
from .rig.servers import SERVERS
from .runner import run
from .scenarios import SCENARIOS

CORE = (
    *("rolling", "rolling-surge", "blue-green", "single", "autoscale", "drain", "split-rolling", "split-zero"),
    *("versions", "visitors", "frozen", "throttled", "full-disk"),
)
PODS = tuple(name for name, scenario in SCENARIOS.items() if scenario.platforms[0] == "pods")
GROUPS = {"core": CORE, "pods": PODS, "all": tuple(SCENARIOS)}


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def variable(text):
    if "=" not in text:
        raise argparse.ArgumentTypeError("must have the form NAME=VALUE")
    return text


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.platform", description=__doc__)
    add = parser.add_argument
    add(
        "scenarios",
        nargs="*",
        default=["core"],
        metavar="SCENARIO",
        help="names, `core` (the default), `pods` or `all`",
    )
    add("--list", action="store_true", help="describe the scenarios and their known failures")
    add("--repeat", type=positive, default=1, metavar="N", help="run each scenario N times")
    add("--jobs", type=positive, default=1, metavar="N", help="perform N runs at once")
    add("--cpu-load", action="store_true", help="keep every core busy meanwhile")
    add("--server", choices=SERVERS, help="use this server instead of each scenario's default")
    add("--platform", choices=("host", "pods"), help="default: the scenario's first choice that is available")
    add("--env", type=variable, action="append", default=[], metavar="NAME=VALUE", help="set in all instances")
    add("--keep", type=Path, metavar="DIR", help="keep the logs of all runs here; default: only those of failed runs")
    options = parser.parse_args()
    options.scenarios = [name for group in options.scenarios for name in GROUPS.get(group, [group])]
    if unknown := [name for name in options.scenarios if name not in SCENARIOS]:
        parser.error(f"unknown scenario {unknown[0]}; --list shows them all")
    return options


def describe_scenarios():
    for name, scenario in SCENARIOS.items():
        print(f"{name} ({scenario.server}; {' or '.join(scenario.platforms)})\n    {scenario.act.__doc__}")
        for cause in dict.fromkeys(problem.cause for problem in scenario.known):
            kinds = dict.fromkeys(problem.kind for problem in scenario.known if problem.cause == cause)
            print(f"    known ({', '.join(kinds)}): {cause}")


def main():
    options = parse_arguments()
    if options.list:
        describe_scenarios()
        return 0
    started = time.monotonic()
    settings = {"server": options.server, "platform": options.platform, "variables": options.env, "keep": options.keep}
    statuses = defaultdict(Counter)
    with cpu_load() if options.cpu_load else contextlib.nullcontext(), ThreadPoolExecutor(options.jobs) as pool:
        runs = {pool.submit(run, name, **settings): name for name in options.scenarios * options.repeat}
        try:
            for future in as_completed(runs):
                print(future.result(), flush=True)
                statuses[runs[future]][future.result().status] += 1
        except KeyboardInterrupt:
            pool.shutdown(cancel_futures=True)
            return 130
    if options.repeat > 1:
        for name, counts in statuses.items():
            print(f"{name:26}{_counted(counts)}")
    total = sum(statuses.values(), Counter())
    print(f"{total.total()} runs in {time.monotonic() - started:.0f} s: {_counted(total)}")
    return 1 if total["FAIL"] else 0


def _counted(counts):
    return ", ".join(f"{count} {status}" for status, count in sorted(counts.items()))


if __name__ == "__main__":
    sys.exit(main())
