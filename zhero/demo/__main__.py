"""The demo's command line, `python -m zhero.demo`: run the jobs on three nodes and in a plain loop, then compare.

| exit code | meaning |
|---|---|
| 0 | every job returned the correct result, although two nodes were killed |
| 1 | a job was lost, a result differs or an error occurred; the output says which |
| 2 | invalid arguments |
| 130 | Ctrl-C |
| 143 | SIGTERM |

No child process outlives the demo, however it ends.
"""

from __future__ import annotations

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

from . import report
from .analysis import SOURCES_MAX_COUNT, Figures, analyse_all, list_sources, merge, standard_library
from .run import WORKERS, Order, Taken, run_on_three_nodes
from .screen import Screen, choose
from .verdict import Verdict, judge, rang_on, rounds, shares

FINE, FAILED, INTERRUPTED, TERMINATED = 0, 1, 130, 143
FILES_COUNT, FILES_MIN_COUNT = 1_200, 12
"""The default and the minimum number of files to analyze. The default takes half a minute on a small machine."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo.

    Args:
        argv: The arguments without the program name. Defaults to `sys.argv[1:]`.

    Returns:
        The exit code.
    """
    options = _parsed(argv)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # do not fail if the terminal cannot show a character
    before = signal.signal(signal.SIGTERM, _terminate)
    try:
        with tempfile.TemporaryDirectory(prefix="zhero-demo-") as folder:
            verdict = _demo(options, Path(folder), choose(plain=options.plain))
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
        signal.signal(signal.SIGTERM, before)
    return FINE if verdict.is_good else FAILED


def _terminate(number: int, frame: object) -> None:
    raise SystemExit(TERMINATED)


def _parsed(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m zhero.demo",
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


def _demo(options: argparse.Namespace, folder: Path, screen: Screen) -> Verdict:
    root = standard_library()
    paths = list_sources(root, options.limit)
    if not paths:
        raise FileNotFoundError(f"no standard library source files found in {root}")
    screen.line(f"{len(paths)} files of Python {platform.python_version()} in {root}; 3 nodes, {WORKERS} workers each")
    taken = asyncio.run(run_on_three_nodes(Order(root, paths, folder), screen))
    # Collect the event loop's garbage now. If a collection ran during the plain loop, Python could swallow a Ctrl-C.
    gc.collect()
    # Run the plain loop afterwards and outside asyncio, so that it does not compete for the cores and Ctrl-C stops it.
    started_s = time.perf_counter()
    with screen.bar("analyzing in a plain loop", len(paths)) as advance:
        by_loop = analyse_all(root, paths, advance)
    loop_s = time.perf_counter() - started_s
    verdict = judge(
        taken.accepted,
        taken.results,
        taken.rang,
        taken.entries,
        by_loop,
        taken.kills,
        nodes=len(taken.members),
        troubles=taken.troubles,
    )
    _show_figures(merge(taken.results), options.report, screen)
    _show_run(taken, verdict, loop_s, screen)
    for problem in verdict.problems:
        screen.line(f"! {problem}")
    screen.line(verdict.counts)
    screen.line(verdict.line)
    return verdict


def _show_figures(figures: Figures, file: Path | None, screen: Screen) -> None:
    if figures["not_parsed"]:
        screen.table("files that do not parse", report.NOT_PARSED, report.not_parsed(figures))
    screen.table("functions with the most branches", report.MOST_BRANCHING, report.most_branching(figures))
    screen.table("all files", report.TOTALS, report.totals(figures))
    if file is not None:
        file.write_text(report.as_markdown(figures, platform.python_version()), encoding="utf-8")
        screen.line(f"report written to {file}")


def _show_run(taken: Taken, verdict: Verdict, loop_s: float, screen: Screen) -> None:
    screen.line("")
    for name, place in taken.places.items():
        screen.line(f"member {name}: process {place['pid']}, Python {place['python']}, {place['system']}")
    counts = shares(taken.entries)
    shared = ", ".join(f"{name} {count} ({100 * count / sum(counts.values()):.0f} %)" for name, count in counts.items())
    screen.line(f"runs: {shared}")
    for it in verdict.interrupted:
        screen.line(it.sentence)
    screen.line(f"repeated: {verdict.repeated} runs in addition to one per file")
    screen.line(rounds(taken.entries))
    rang = rang_on(taken.entries)
    if rang is not None:
        screen.line(f"the delayed job ran on {rang[0]}, {rang[1] - taken.ring_at_s:.2f} s after it was due")
    screen.line(f"cluster: {taken.took_s:.1f} s, including two kills and recovery; plain loop: {loop_s:.1f} s")


if __name__ == "__main__":
    sys.exit(main())
