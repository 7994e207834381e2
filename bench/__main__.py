"""Run the quick version of the benchmarks and print a summary.

    python -m bench [script]... [--json]

The scripts run one after another, each in its own process. A script that cannot run on this machine (`peers` needs
`redis-server`) is listed with its error message and does not count as a failure.
"""

import argparse
import importlib.util
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

from .measure import format_number
from .peers.tables import format_table

SCRIPTS = ("peers", "members", "delayed", "history", "loop_blocking", "dashboard")
EXIT_UNAVAILABLE = 3
"""Exit code of a script that cannot run on this machine."""
SCRIPT_MAX_S = 600.0


def script_exists(script: str) -> bool:
    return importlib.util.find_spec(f"bench.{script}") is not None


def run_script(script: str) -> tuple[int, dict[str, Any], str]:
    """Run a script with `--quick` and return its exit code, its JSON report and its last line on stderr."""
    command = [sys.executable, "-m", f"bench.{script}", "--quick", "--json"]
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=SCRIPT_MAX_S, check=False)
    except subprocess.TimeoutExpired:
        return 1, {}, f"timed out after {SCRIPT_MAX_S:g} s"
    lines = process.stderr.strip().splitlines()
    return process.returncode, json.loads(process.stdout or "{}"), lines[-1] if lines else ""


def rows_of(script: str, report: dict[str, Any]) -> list[list[str]]:
    """Return the rows of the summary table for one script's report."""
    return [
        [
            script,
            measure["name"],
            measure["against"],
            measure["unit"],
            format_number(measure["subject"]["median"]),
            format_number(measure["baseline"]["median"]),
            format_number(measure["ratio"]["median"]),
        ]
        for measure in report.get("measures", [])
    ]


def rows_of_goals(goals: Sequence[dict[str, Any]]) -> list[list[str]]:
    """Return a table of the goals in the report of `peers`."""
    rows = [["goal", "measure", "target", "measured"]]
    for goal in goals:
        rows.append([goal["row"], goal["measure"], f"{goal['target']:g}", format_number(goal["measured"]["median"])])
    return rows


def main(argv: Sequence[str] | None = None) -> int:
    """Run the selected scripts. Return 0 if none failed, and 1 otherwise."""
    arg_parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arg_parser.add_argument("scripts", nargs="*", metavar="script", help=f"any of {', '.join(SCRIPTS)}; default: all")
    arg_parser.add_argument("--json", action="store_true", help="print JSON, including every round")
    args = arg_parser.parse_args(argv)
    if unknown := [script for script in args.scripts if script not in SCRIPTS]:
        arg_parser.error(f"no such script: {', '.join(unknown)}")
    if missing := [script for script in SCRIPTS if not script_exists(script)]:
        arg_parser.error(f"SCRIPTS lists modules that are not in bench/: {', '.join(missing)}")
    rows = [["script", "measure", "baseline", "unit", "median", "baseline median", "ratio"]]
    reports: dict[str, Any] = {}
    notes: list[str] = []
    failed: list[str] = []
    started_at = time.monotonic()
    for script in args.scripts or SCRIPTS:
        print(f"{script} ...", file=sys.stderr, flush=True)
        code, report, last_error = run_script(script)
        reports[script] = report
        rows += rows_of(script, report)
        if code == EXIT_UNAVAILABLE:
            notes.append(f"{script}: {last_error}")
        elif code:
            failed.append(script)
            notes.append(f"{script} failed: {last_error}")
    if args.json:
        print(json.dumps(reports, indent=2))
    else:
        if len(rows) > 1:
            print(format_table(rows, 4), "Lower is better. Ratios are to a baseline from the same run.\n", sep="\n")
        if goals := reports.get("peers", {}).get("goals"):
            print(format_table(rows_of_goals(goals), 2), end="\n\n")
        print(f"{time.monotonic() - started_at:.0f} s")
    for note in notes:
        print(note, file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
