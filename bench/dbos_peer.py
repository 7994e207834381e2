"""The command line of the benchmarks that compare zhero with DBOS."""

import sys
import tempfile
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import asdict
from typing import Any

from .measure import Plan, Report, make_parser, plan_from_args, run

Measuring = Callable[[Plan, str, str, str, Report], Coroutine[Any, Any, None]]
"""A function that takes the plan, the interpreter of DBOS, the URL of its database, a folder and the report."""


def run_beside_dbos(
    measure: Measuring, question: str, description: str, plans: tuple[Plan, Plan], argv: Sequence[str] | None
) -> int:
    """Run a benchmark, print its report and return the exit code. `plans` has the full plan and the quick one."""
    parser = make_parser(description, *plans)
    parser.add_argument("--url", required=True, help="the URL of a PostgreSQL database for DBOS")
    parser.add_argument("--python", default=sys.executable, help="an interpreter that has DBOS")
    args = parser.parse_args(argv)
    plan = plan_from_args(args)
    report = Report(question, asdict(plan))
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        return run(measure(plan, args.python, args.url, folder, report), report, args.json)
