"""The results of a comparison, formatted as text tables or JSON."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from bench.measure import Summary, format_number, machine_line, percentile

from .results import BUSY_GOALS, GOALS, Results
from .systems import ZHERO
from .workloads import WORKLOADS, Row


def as_json(results: Results, machine: dict[str, Any]) -> dict[str, Any]:
    """Return the full results as a JSON object, including every round."""
    return {
        "machine": machine,
        "systems": {
            system.name: {"versions": versions, "held": system.held, "acknowledged": system.acknowledged}
            for system, versions in results.versions.items()
        },
        "figures": [
            {"row": row.label, "unit": row.unit, "system": system, "round": number, **asdict(figure)}
            for (row, system), rounds in results.figures.items()
            for number, figure in rounds.items()
        ],
        "goals": [
            {
                "row": goal.row.label,
                "measure": goal.measure,
                "target": goal.target,
                "measured": asdict(measured),
                "reached": goal.is_reached(measured.median),
            }
            for goal in (*GOALS, *BUSY_GOALS)
            if (measured := results.measured(goal))
        ],
        "kills": {name: asdict(outcome) for name, outcome in results.kills.items()},
        "kill_limit_s": results.kill_limit_s,
        "unavailable": results.unavailable,
        "failures": results.failures,
    }


def format_results(results: Results, machine: dict[str, Any]) -> str:
    """Format the results as text tables."""
    tables = [
        _guarantees(results),
        *(_figures(row, results) for workload in WORKLOADS.values() for row in workload.rows),
        _kills(results),
        _goals(results),
    ]
    parts = [format_table(table, 1 if index else 4) for index, table in enumerate(tables) if len(table) > 1]
    return "\n\n".join([machine_line(machine), *parts, *results.unavailable])


def _guarantees(results: Results) -> list[list[str]]:
    table = [["system", "versions", "an accepted job is in", "acknowledged"]]
    table += [[system.name, names, system.held, system.acknowledged] for system, names in results.versions.items()]
    return table


def _figures(row: Row, results: Results) -> list[list[str]]:
    title = f"{row.label}, {row.unit}"
    table = [[title, "median", "min..max", "CPU us/job", "switches/job", "zhero better by", "min..max"]]
    for system in results.versions:
        if figures := results.figures.get((row, system.name), {}).values():
            advantage = None if system == ZHERO else results.advantage(row, ZHERO.name, [(row, system.name)])
            table.append(
                [
                    system.name,
                    *_spread(Summary.of([figure.value for figure in figures])),
                    _median([figure.cpu_us for figure in figures]),
                    _median([figure.switches for figure in figures]),
                    *_spread(advantage),
                ]
            )
    return table


def _kills(results: Results) -> list[list[str]]:
    lost = f"lost after {results.kill_limit_s:g} s"
    table = [["one of two workers killed", "jobs", "was running", lost, "run twice", "stranded", "longest delay, s"]]
    for name, outcome in results.kills.items():
        waited = f"over {results.kill_limit_s:g}" if outcome.lost else format_number(outcome.stranded_s)
        counts = (outcome.jobs, outcome.running, outcome.lost, outcome.again, outcome.stranded)
        table.append([name, *(f"{count:,}" for count in counts), waited if outcome.stranded else "-"])
    return table


def _goals(results: Results) -> list[list[str]]:
    variants = [system.name for system in results.versions if not system.broker and system != ZHERO]
    table = [["goal", "measure", "target", ZHERO.name, "min..max", "result", *variants]]
    for goal in (*GOALS, *BUSY_GOALS):
        if measured := results.measured(goal):
            table.append(
                [
                    goal.row.label,
                    goal.measure,
                    f"{goal.target:.2g}",
                    *_spread(measured),
                    "reached" if goal.is_reached(measured.median) else "MISSED",
                    *(_spread(results.measured(goal, name))[0] for name in variants),
                ]
            )
    return table


def _spread(summary: Summary | None) -> tuple[str, str]:
    if summary is None:
        return "", ""
    return format_number(summary.median), f"{format_number(summary.min)}..{format_number(summary.max)}"


def _median(values: Sequence[float | None]) -> str:
    known = [value for value in values if value is not None]
    return format_number(percentile(known, 0.5)) if known else ""


def format_table(rows: Sequence[Sequence[str]], left: int) -> str:
    """Format rows as a table. The first `left` columns are left-aligned, and the others right-aligned."""
    widths = [max(len(row[index]) for row in rows) for index in range(len(rows[0]))]
    lines: list[str] = []
    for row in rows:
        cells = (
            cell.ljust(width) if index < left else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)
