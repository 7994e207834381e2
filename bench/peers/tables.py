"""The results of a comparison, formatted as text tables or JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from ..measure import Measure, Report, Summary, format_number, machine_line, ratios
from .kill import Outcome
from .rows import CLIENTS, FIRST, LATE_P50, LATE_P99, MEMORY, START_P50, START_P99, SUSTAINED, UNITS, RoundResult
from .systems import BASELINE, SYSTEMS, System

RATES = (SUSTAINED, CLIENTS)
"""Rows that the text tables show as jobs per second."""
ALONE = "zhero alone"


@dataclass(frozen=True, slots=True)
class Goal:
    """A performance target for zhero.

    Attributes:
        question: The label in the report.
        row: The row that is evaluated.
        subject: The zhero configuration that is evaluated.
        goal: The target value.
        miss: The threshold beyond which the goal counts as missed. None means the cost of the best peer.
        times: If true, `goal` and `miss` are factors by which zhero beats the best peer. If false, they are costs.
        acks: Whether to compare only with peers that acknowledge a job after it has run.
    """

    question: str
    row: str
    subject: str
    goal: float
    miss: float | None
    times: bool = True
    acks: bool = False


JOURNAL_SHARE = 0.8
"""Factor applied to each speed goal when zhero uses a journal."""
_SPEED = (
    Goal("sustained, two processes", SUSTAINED, BASELINE, 16, 10, acks=True),
    Goal("sustained, 500 clients", CLIENTS, BASELINE, 10, 5, acks=True),
    Goal("sustained, one process alone", SUSTAINED, ALONE, 20, 15, acks=True),
    Goal("enqueue to start, alone, p50", START_P50, ALONE, 5, 5),
    Goal("enqueue to start, two processes, p50", START_P50, BASELINE, 1.5, 1.5),
    Goal("process start to first job", FIRST, BASELINE, 1.1, 1),
)


def _with_journal(item: Goal) -> Goal:
    goal, miss = JOURNAL_SHARE * item.goal, JOURNAL_SHARE * (item.miss or 0)
    return Goal(f"{item.question}, journal", item.row, f"{item.subject} journal", goal, miss, acks=item.acks)


GOALS = (
    *_SPEED,
    *map(_with_journal, _SPEED),
    Goal("enqueue to start, alone, p99", START_P99, ALONE, 10, 5),
    Goal("delayed jobs late, p50, ms", LATE_P50, BASELINE, 1, None, times=False),
    Goal("delayed jobs late, p99, ms", LATE_P99, BASELINE, 5, None, times=False),
    Goal("memory per queued job and copy, bytes", MEMORY, BASELINE, 350, 600, times=False),
)


@dataclass(slots=True)
class Results:
    """The results of one run. Each dictionary is keyed by system name.

    Attributes:
        rounds: The result of each round, or None for a round that failed.
        kills: The outcome of the kill trial.
        versions: The installed package versions.
        failed: The reasons why results are missing.
    """

    kill_limit_s: float
    rounds: dict[str, list[RoundResult | None]] = field(default_factory=dict[str, list[RoundResult | None]])
    kills: dict[str, Outcome] = field(default_factory=dict[str, Outcome])
    versions: dict[str, str] = field(default_factory=dict[str, str])
    failed: dict[str, list[str]] = field(default_factory=dict[str, "list[str]"])

    def fail(self, system: str, reason: str) -> None:
        self.failed.setdefault(system, []).append(reason)

    def costs(self, system: str, row: str) -> list[float | None]:
        """Return the cost in each round, or None for a round without a value."""
        return [
            None if round_result is None else round_result.figures.get(row)
            for round_result in self.rounds.get(system, [])
        ]

    def pairs(self, row: str, one: str, other: str) -> tuple[list[float], list[float]]:
        """Return the costs of two systems for the rounds in which both have a value."""
        both = zip(self.costs(one, row), self.costs(other, row), strict=False)
        pairs = [
            (subject_cost, peer_cost)
            for subject_cost, peer_cost in both
            if subject_cost is not None and peer_cost is not None
        ]
        return [subject_cost for subject_cost, _ in pairs], [peer_cost for _, peer_cost in pairs]

    def known(self, system: str, row: str) -> list[float]:
        return [cost for cost in self.costs(system, row) if cost is not None]

    def best(self, row: str, acks: bool) -> str | None:
        """Return the name of the peer with the lowest median cost."""
        peers = [
            item.name for item in SYSTEMS if item.broker and (item.acks or not acks) and self.known(item.name, row)
        ]
        return min(peers, key=lambda name: Summary.of(self.known(name, row)).median, default=None)


def measures(results: Results) -> list[Measure]:
    """Return one measure for each row and each other system, with zhero as the subject."""
    found: list[Measure] = []
    for row, unit in UNITS.items():
        for system in SYSTEMS:
            subject_cost, peer_cost = results.pairs(row, BASELINE, system.name)
            if system.name != BASELINE and subject_cost:
                found.append(Measure(row, system.name, unit, subject_cost, peer_cost))
    return found


def evaluate_goal(results: Results, goal: Goal) -> dict[str, Any] | None:
    """Return the evaluation of a goal, or None if the measurements that it needs are missing."""
    best = results.best(goal.row, goal.acks)
    own = results.known(goal.subject, goal.row)
    if not own or (best is None and (goal.times or goal.miss is None)):
        return None
    subject_cost, peer_cost = ([], []) if best is None else results.pairs(goal.row, goal.subject, best)
    if best is not None and not subject_cost:
        return None
    peer_median = Summary.of(peer_cost).median if peer_cost else None
    spread = Summary.of(ratios(peer_cost, subject_cost) if goal.times else own)
    miss = goal.miss if goal.miss is not None else peer_median
    assert miss is not None
    good = spread.median >= goal.goal if goal.times else spread.median <= goal.goal
    enough = spread.median >= miss if goal.times else spread.median <= miss
    return {
        "question": goal.question,
        "zhero": Summary.of(own).median,
        "best_peer": best,
        "best_peers": peer_median,
        "unit": UNITS[goal.row],
        "got": asdict(spread),
        "goal": goal.goal,
        "miss": miss,
        "times": goal.times,
        "verdict": "reached" if good else "between" if enough else "MISSED",
    }


def as_json(results: Results, report: Report) -> dict[str, Any]:
    """Return the full results as a JSON object, including every round."""
    return {
        **report.as_json(),
        "systems": {
            item.name: {"versions": results.versions[item.name], "held": item.held, "acknowledged": item.acknowledged}
            for item in SYSTEMS
            if item.name in results.versions
        },
        "early": {
            name: sum(round_result.early for round_result in rounds if round_result)
            for name, rounds in results.rounds.items()
        },
        "kills": {name: asdict(outcome) for name, outcome in results.kills.items()},
        "kill_limit_s": results.kill_limit_s,
        "goals": [outcome for goal in GOALS if (outcome := evaluate_goal(results, goal))],
        "failed": results.failed,
    }


def format_results(results: Results, report: Report) -> str:
    """Format the results as text tables."""
    shown = [item for item in SYSTEMS if item.name in results.versions]
    parts = [f"{report.question}\n{machine_line(report.machine)}", _guarantees(shown, results)]
    parts += [part for row in UNITS if (part := _row(row, shown, results))]
    if results.kills:
        parts.append(_kills(shown, results))
    goals = [outcome for goal in GOALS if (outcome := evaluate_goal(results, goal))]
    if goals:
        parts.append(_goals(goals))
    parts += [f"{name}: {reason}" for name, reasons in results.failed.items() for reason in reasons]
    return "\n\n".join(parts)


def _guarantees(shown: Sequence[System], results: Results) -> str:
    rows = [["system", "versions", "a job is held in", "acknowledged"]]
    rows += [[item.name, results.versions[item.name], item.held, item.acknowledged] for item in shown]
    return format_table(rows, 4) + "\nRedis runs without persistence here: its jobs are lost if it stops."


def _row(row: str, shown: Sequence[System], results: Results) -> str | None:
    unit = "jobs/s" if row in RATES else UNITS[row]
    rows = [[f"{row}, {unit}", "median", "min..max", "zhero better by", "min..max"]]
    for system in shown:
        known = results.known(system.name, row)
        if not known:
            continue
        spread = Summary.of([1e6 / cost for cost in known] if row in RATES else known)
        line = [system.name, format_number(spread.median), f"{format_number(spread.min)}..{format_number(spread.max)}"]
        subject_cost, peer_cost = results.pairs(row, BASELINE, system.name)
        if system.name != BASELINE and subject_cost:
            times = Summary.of(ratios(peer_cost, subject_cost))
            line += [f"{format_number(times.median)}x", f"{format_number(times.min)}..{format_number(times.max)}"]
        else:
            line += ["", ""]
        early = sum(round_result.early for round_result in results.rounds[system.name] if round_result)
        if row == LATE_P50 and early:
            line[-1] += f"  {early:,} jobs started early"
        rows.append(line)
    return format_table(rows, 1) if len(rows) > 1 else None


def _kills(shown: Sequence[System], results: Results) -> str:
    rows = [["one of two workers killed", "jobs", "was running", "lost", "run twice", "stranded", "longest delay, s"]]
    for system in shown:
        if item := results.kills.get(system.name):
            waited = f"over {results.kill_limit_s:g}" if item.lost else format_number(item.stranded_s)
            cells = (item.jobs, item.running, item.lost, item.again, item.stranded)
            rows.append([system.name, *(f"{cell:,}" for cell in cells), waited if item.stranded else "-"])
    return format_table(rows, 1) + f"\nLost: not finished {results.kill_limit_s:g} s after the kill."


def _goals(goals: Sequence[dict[str, Any]]) -> str:
    rows = [["goal", "target", "miss threshold", "measured", "min..max", "result", "zhero", "best peer"]]
    for outcome in goals:
        mark, achieved = "x" if outcome["times"] else "", outcome["got"]
        peer = (
            f"{outcome['best_peer']} {format_number(outcome['best_peers'])} {outcome['unit']}"
            if outcome["best_peer"]
            else ""
        )
        rows.append(
            [
                outcome["question"],
                f"{outcome['goal']:g}{mark}",
                f"{format_number(outcome['miss'])}{mark}",
                f"{format_number(achieved['median'])}{mark}",
                f"{format_number(achieved['min'])}..{format_number(achieved['max'])}",
                outcome["verdict"],
                f"{format_number(outcome['zhero'])} {outcome['unit']}",
                peer,
            ]
        )
    return format_table(rows, 1)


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
