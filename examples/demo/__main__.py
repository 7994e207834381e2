"""The demo's command line, `python -m examples.demo`.

It analyzes source files on three nodes, repeats the work in an ordinary `for` loop, and compares the results.

| exit code | meaning |
|---|---|
| 0 | every job returned the correct result, although two nodes were killed |
| 1 | a job was lost, a result differs or an error occurred; the output says which |
| 2 | invalid arguments |
| 130 | Ctrl-C |
| 143 | SIGTERM |

No child process outlives the demo, however it ends.
"""

import argparse
import asyncio
import gc
import io
import os
import platform
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import zhero
from zhero._system.os.processes import HAS_SESSIONS

from . import report
from .analysis import SOURCES_MAX_COUNT, TotalCounts, analyse_all, list_sources, merge, standard_library
from .evaluation import DemoEvaluation, count_runs_by_node, describe_periodic_runs, evaluate, find_delayed_run
from .run import WORKERS, DemoInput, DemoOutcome, run_on_three_nodes
from .screen import DemoScreen, choose_screen

SUCCEEDED, FAILED, INTERRUPTED, TERMINATED = 0, 1, 130, 143
FILES_COUNT, FILES_MIN_COUNT = 1_200, 12
"""The default and the minimum number of files to analyze.

With the default, the demo takes half a minute on a small machine.
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo and return its exit code. `argv` defaults to `sys.argv[1:]`."""
    options = _parse_arguments(argv)
    if not HAS_SESSIONS:
        print("demo: the demo needs Unix sessions and SIGKILL, which Windows lacks: run it in WSL", file=sys.stderr)
        return FAILED
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # do not fail if the terminal cannot show a character
    previous_handler = signal.signal(signal.SIGTERM, _terminate)
    try:
        with tempfile.TemporaryDirectory(prefix="zhero-demo-") as folder:
            evaluation = _run_demo(options, Path(folder), choose_screen(plain=options.plain))
    except KeyboardInterrupt:
        print("demo: interrupted", file=sys.stderr)
        return INTERRUPTED
    except SystemExit:
        print("demo: terminated", file=sys.stderr)
        return TERMINATED
    except BrokenPipeError:  # the reader of stdout has exited, so no message can be printed
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return FAILED
    except (zhero.ZheroError, OSError) as error:  # OSError includes TimeoutError
        print(f"demo: {type(error).__name__}: {error}", file=sys.stderr)
        return FAILED
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
    return SUCCEEDED if evaluation.passed else FAILED


def _terminate(number: int, frame: object) -> None:
    raise SystemExit(TERMINATED)


def _parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m examples.demo",
        description="Analyze the standard library on three nodes, kill two of them, and verify the results.",
    )
    parser.add_argument(
        "--limit",
        type=int,
        default=FILES_COUNT,
        metavar="N",
        help="analyze only the first N files (default: %(default)s)",
    )
    parser.add_argument("--report", type=Path, metavar="PATH", help="write a Markdown report to this file")
    parser.add_argument("--plain", action="store_true", help="print plain lines even on a terminal")
    options = parser.parse_args(argv)
    if not FILES_MIN_COUNT <= options.limit <= SOURCES_MAX_COUNT:
        parser.error(f"--limit must be from {FILES_MIN_COUNT} to {SOURCES_MAX_COUNT}")
    if options.report is not None and not options.report.absolute().parent.is_dir():
        parser.error(f"--report: no such directory: {options.report.absolute().parent}")
    return options


def _run_demo(options: argparse.Namespace, folder: Path, screen: DemoScreen) -> DemoEvaluation:
    root = standard_library()
    paths = list_sources(root, options.limit)
    if not paths:
        raise FileNotFoundError(f"no standard library source files found in {root}")
    screen.print_line(
        f"{len(paths)} source files of Python {platform.python_version()} in {root}; 3 nodes, {WORKERS} workers each"
    )
    outcome = asyncio.run(run_on_three_nodes(DemoInput(root, paths, folder), screen))
    # Collect the event loop's garbage now. If a collection ran during the plain loop, Python could swallow a Ctrl-C.
    gc.collect()
    # Run the plain loop afterwards and outside asyncio, so that it does not compete for the cores and Ctrl-C stops it.
    started_s = time.perf_counter()
    with screen.bar("analyzing in a plain loop", len(paths)) as advance:
        reference = analyse_all(root, paths, advance)
    loop_s = time.perf_counter() - started_s
    evaluation = evaluate(
        outcome.accepted,
        outcome.results,
        outcome.has_delayed_result,
        outcome.entries,
        reference,
        outcome.kills,
        nodes=len(outcome.members),
        known_problems=outcome.problems,
    )
    _show_figures(merge(outcome.results), options.report, screen)
    _show_run(outcome, evaluation, loop_s, screen)
    for problem in evaluation.problems:
        screen.print_line(f"! {problem}")
    screen.print_line(evaluation.counts_line)
    screen.print_line(evaluation.result_line)
    return evaluation


def _show_figures(figures: TotalCounts, file: Path | None, screen: DemoScreen) -> None:
    if figures["not_parsed"]:
        screen.print_table("files that do not parse", report.NOT_PARSED, figures["not_parsed"])
    screen.print_table("functions with the most branches", report.MOST_BRANCHING, report.most_branching(figures))
    screen.print_table("all files", report.TOTALS, report.totals(figures))
    if file is not None:
        file.write_text(report.as_markdown(figures, platform.python_version()), encoding="utf-8")
        screen.print_line(f"report written to {file}")


def _show_run(outcome: DemoOutcome, evaluation: DemoEvaluation, loop_s: float, screen: DemoScreen) -> None:
    screen.print_line("")
    for name, info in outcome.member_info.items():
        screen.print_line(f"member {name}: process {info['pid']}, Python {info['python']}, {info['system']}")
    counts = count_runs_by_node(outcome.entries)
    shared = ", ".join(f"{name} {count} ({100 * count / sum(counts.values()):.0f} %)" for name, count in counts.items())
    screen.print_line(f"runs: {shared}")
    for interruption in evaluation.interrupted:
        screen.print_line(interruption.description)
    screen.print_line(f"repeated: {evaluation.repeated} extra runs of file analysis jobs")
    screen.print_line(describe_periodic_runs(outcome.entries))
    delayed_run = find_delayed_run(outcome.entries)
    if delayed_run is not None:
        screen.print_line(
            f"the delayed job ran on {delayed_run[0]}, {delayed_run[1] - outcome.delayed_due_at_s:.2f} s after it "
            "was due"
        )
    screen.print_line(
        f"the cluster took {outcome.duration_s:.1f} s, including recovery from two killed nodes; "
        f"a simple loop without zhero took {loop_s:.1f} s"
    )


if __name__ == "__main__":
    sys.exit(main())
