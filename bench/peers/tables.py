"""The results of a comparison, formatted as text tables or JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from ..measure import Measure, Report, Spread, machine_line, ratios, short
from .kill import Outcome
from .rows import CLIENTS, FIRST, LATE_P50, LATE_P99, MEMORY, START_P50, START_P99, SUSTAINED, UNITS, Turn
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


def _with_journal(it: Goal) -> Goal:
    goal, miss = JOURNAL_SHARE * it.goal, JOURNAL_SHARE * (it.miss or 0)
    return Goal(f"{it.question}, journal", it.row, f"{it.subject} journal", goal, miss, acks=it.acks)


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
        turns: The result of each round, or None for a round that failed.
        kills: The outcome of the kill trial.
        versions: The installed package versions.
        failed: The reasons why results are missing.
    """

    kill_limit_s: float
    turns: dict[str, list[Turn | None]] = field(default_factory=dict[str, list[Turn | None]])
    kills: dict[str, Outcome] = field(default_factory=dict[str, Outcome])
    versions: dict[str, str] = field(default_factory=dict[str, str])
    failed: dict[str, list[str]] = field(default_factory=dict[str, "list[str]"])

    def fail(self, system: str, why: str) -> None:
        self.failed.setdefault(system, []).append(why)

    def costs(self, system: str, row: str) -> list[float | None]:
        """Return the cost in each round, or None for a round without a value."""
        return [None if turn is None else turn.figures.get(row) for turn in self.turns.get(system, [])]

    def pairs(self, row: str, one: str, other: str) -> tuple[list[float], list[float]]:
        """Return the costs of two systems for the rounds in which both have a value."""
        both = zip(self.costs(one, row), self.costs(other, row), strict=False)
        kept = [(mine, its) for mine, its in both if mine is not None and its is not None]
        return [mine for mine, _ in kept], [its for _, its in kept]

    def known(self, system: str, row: str) -> list[float]:
        return [cost for cost in self.costs(system, row) if cost is not None]

    def best(self, row: str, acks: bool) -> str | None:
        """Return the name of the peer with the lowest median cost."""
        peers = [it.name for it in SYSTEMS if it.broker and (it.acks or not acks) and self.known(it.name, row)]
        return min(peers, key=lambda name: Spread.of(self.known(name, row)).median, default=None)


def measures(results: Results) -> list[Measure]:
    """Return one measure for each row and each other system, with zhero as the subject."""
    found: list[Measure] = []
    for row, unit in UNITS.items():
        for system in SYSTEMS:
            mine, its = results.pairs(row, BASELINE, system.name)
            if system.name != BASELINE and mine:
                found.append(Measure(row, system.name, unit, mine, its))
    return found


def reached(results: Results, goal: Goal) -> dict[str, Any] | None:
    """Return the evaluation of a goal, or None if the measurements that it needs are missing."""
    best = results.best(goal.row, goal.acks)
    own = results.known(goal.subject, goal.row)
    if not own or (best is None and (goal.times or goal.miss is None)):
        return None
    mine, its = ([], []) if best is None else results.pairs(goal.row, goal.subject, best)
    if best is not None and not mine:
        return None
    theirs = Spread.of(its).median if its else None
    spread = Spread.of(ratios(its, mine) if goal.times else own)
    miss = goal.miss if goal.miss is not None else theirs
    assert miss is not None
    good = spread.median >= goal.goal if goal.times else spread.median <= goal.goal
    enough = spread.median >= miss if goal.times else spread.median <= miss
    return {
        "question": goal.question,
        "zhero": Spread.of(own).median,
        "best_peer": best,
        "best_peers": theirs,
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
            it.name: {"versions": results.versions[it.name], "held": it.held, "acknowledged": it.acknowledged}
            for it in SYSTEMS
            if it.name in results.versions
        },
        "early": {name: sum(turn.early for turn in turns if turn) for name, turns in results.turns.items()},
        "kills": {name: asdict(outcome) for name, outcome in results.kills.items()},
        "kill_limit_s": results.kill_limit_s,
        "goals": [told for goal in GOALS if (told := reached(results, goal))],
        "failed": results.failed,
    }


def text(results: Results, report: Report) -> str:
    """Format the results as text tables."""
    shown = [it for it in SYSTEMS if it.name in results.versions]
    parts = [f"{report.question}\n{machine_line(report.machine)}", _promises(shown, results)]
    parts += [part for row in UNITS if (part := _row(row, shown, results))]
    if results.kills:
        parts.append(_kills(shown, results))
    goals = [told for goal in GOALS if (told := reached(results, goal))]
    if goals:
        parts.append(_goals(goals))
    parts += [f"{name}: {why}" for name, said in results.failed.items() for why in said]
    return "\n\n".join(parts)


def _promises(shown: Sequence[System], results: Results) -> str:
    rows = [["system", "versions", "a job is held in", "acknowledged"]]
    rows += [[it.name, results.versions[it.name], it.held, it.acknowledged] for it in shown]
    return aligned(rows, 4) + "\nRedis runs without persistence here: its jobs are lost if it stops."


def _row(row: str, shown: Sequence[System], results: Results) -> str | None:
    unit = "jobs/s" if row in RATES else UNITS[row]
    rows = [[f"{row}, {unit}", "median", "min..max", "zhero better by", "min..max"]]
    for system in shown:
        known = results.known(system.name, row)
        if not known:
            continue
        spread = Spread.of([1e6 / cost for cost in known] if row in RATES else known)
        line = [system.name, short(spread.median), f"{short(spread.min)}..{short(spread.max)}"]
        mine, its = results.pairs(row, BASELINE, system.name)
        if system.name != BASELINE and mine:
            times = Spread.of(ratios(its, mine))
            line += [f"{short(times.median)}x", f"{short(times.min)}..{short(times.max)}"]
        else:
            line += ["", ""]
        early = sum(turn.early for turn in results.turns[system.name] if turn)
        if row == LATE_P50 and early:
            line[-1] += f"  {early:,} jobs started early"
        rows.append(line)
    return aligned(rows, 1) if len(rows) > 1 else None


def _kills(shown: Sequence[System], results: Results) -> str:
    rows = [["one of two workers killed", "jobs", "was running", "lost", "run twice", "stranded", "longest delay, s"]]
    for system in shown:
        if it := results.kills.get(system.name):
            waited = f"over {results.kill_limit_s:g}" if it.lost else short(it.stranded_s)
            cells = (it.jobs, it.running, it.lost, it.again, it.stranded)
            rows.append([system.name, *(f"{cell:,}" for cell in cells), waited if it.stranded else "-"])
    return aligned(rows, 1) + f"\nLost: not finished {results.kill_limit_s:g} s after the kill."


def _goals(goals: Sequence[dict[str, Any]]) -> str:
    rows = [["goal", "target", "miss threshold", "measured", "min..max", "result", "zhero", "best peer"]]
    for told in goals:
        mark, got = "x" if told["times"] else "", told["got"]
        peer = f"{told['best_peer']} {short(told['best_peers'])} {told['unit']}" if told["best_peer"] else ""
        rows.append(
            [
                told["question"],
                f"{told['goal']:g}{mark}",
                f"{short(told['miss'])}{mark}",
                f"{short(got['median'])}{mark}",
                f"{short(got['min'])}..{short(got['max'])}",
                told["verdict"],
                f"{short(told['zhero'])} {told['unit']}",
                peer,
            ]
        )
    return aligned(rows, 1)


def aligned(rows: Sequence[Sequence[str]], left: int) -> str:
    """Format rows as a table. The first `left` columns are left-aligned, and the others right-aligned."""
    widths = [max(len(row[place]) for row in rows) for place in range(len(rows[0]))]
    lines: list[str] = []
    for row in rows:
        cells = (
            cell.ljust(width) if place < left else cell.rjust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        )
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)
