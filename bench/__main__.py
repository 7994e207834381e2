"""Run the quick version of the benchmarks and print one summary table.

    python -m bench [script]... [--json]

The scripts run one after another, each in its own process. A script that cannot run on this machine (`peers` needs
`redis-server`) is listed with its error message and does not count as a failure.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

from .measure import short

SCRIPTS = (
    *("throughput", "baseline", "local", "latency", "scale", "memory", "startup", "members", "journal", "delayed"),
    *("doors", "guest", "curve", "web", "pages", "peers"),
)
NOT_HERE = 3
"""Exit code of a script that cannot run on this machine."""
SCRIPT_MAX_S = 600.0


def there(script: str) -> bool:
    return importlib.util.find_spec(f"bench.{script}") is not None


def ran(script: str) -> tuple[int, dict[str, Any], str]:
    """Run a script with `--quick` and return its exit code, its JSON report and its last line on stderr."""
    command = [sys.executable, "-m", f"bench.{script}", "--quick", "--json"]
    try:
        ended = subprocess.run(command, capture_output=True, text=True, timeout=SCRIPT_MAX_S, check=False)
    except subprocess.TimeoutExpired:
        return 1, {}, f"timed out after {SCRIPT_MAX_S:g} s"
    lines = ended.stderr.strip().splitlines()
    return ended.returncode, json.loads(ended.stdout or "{}"), lines[-1] if lines else ""


def rows_of(script: str, found: dict[str, Any]) -> list[list[str]]:
    """Return the rows of the summary table for one script's report."""
    return [
        [
            script,
            it["name"],
            it["against"],
            it["unit"],
            short(it["subject"]["median"]),
            short(it["baseline"]["median"]),
            short(it["ratio"]["median"]),
        ]
        for it in found.get("measures", [])
    ]


def main(argv: Sequence[str] | None = None) -> int:
    """Run the selected scripts. Return 0 if none failed, and 1 otherwise."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("scripts", nargs="*", metavar="script", help=f"any of {', '.join(SCRIPTS)}; default: all")
    made.add_argument("--json", action="store_true", help="print JSON, including every round")
    args = made.parse_args(argv)
    if unknown := [script for script in args.scripts if script not in SCRIPTS]:
        made.error(f"no such script: {', '.join(unknown)}")
    rows = [["script", "measure", "baseline", "unit", "median", "baseline median", "ratio"]]
    told: dict[str, Any] = {}
    notes: list[str] = []
    failed: list[str] = []
    began = time.monotonic()
    for script in args.scripts or filter(there, SCRIPTS):
        print(f"{script} ...", file=sys.stderr, flush=True)
        code, found, said = ran(script)
        told[script] = found
        rows += rows_of(script, found)
        if code == NOT_HERE:
            notes.append(f"{script}: {said}")
        elif code:
            failed.append(script)
            notes.append(f"{script} failed: {said}")
    if args.json:
        print(json.dumps(told, indent=2))
    else:
        widths = [max(len(row[place]) for row in rows) for place in range(len(rows[0]))]
        for row in rows:
            cells = (
                word.ljust(width) if place < 4 else word.rjust(width)
                for place, (word, width) in enumerate(zip(row, widths, strict=True))
            )
            print("  ".join(cells).rstrip())
        print(f"\n{time.monotonic() - began:.0f} s; lower is better; ratios are to a baseline from the same run")
    for note in notes:
        print(note, file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
