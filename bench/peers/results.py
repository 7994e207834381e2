"""The figures of all rounds, the ratios between them, and zhero's goals."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from bench.measure import Summary

from .kill import Outcome
from .systems import HUEY, ZHERO, System
from .workloads import NEIGHBOUR, NEIGHBOUR_LOADS, NEIGHBOUR_OF_3, WORKLOADS, Figure, Row

BEST_PEER = "best peer"
PLAIN_JOB = "plain job"
PLAIN = WORKLOADS["plain"]


@dataclass(frozen=True, slots=True)
class Goal:
    """A performance target for zhero.

    Attributes:
        target: The factor by which zhero should be better than `against`, or a value in the unit of the row.
        against: `BEST_PEER`, `PLAIN_JOB` or the name of a peer. None means that the target is a value.
        index: The position of the row in its workload.
    """

    workload: str
    target: float
    against: str | None = BEST_PEER
    index: int = 0

    @property
    def row(self) -> Row:
        return WORKLOADS[self.workload].rows[self.index]

    @property
    def measure(self) -> str:
        return f"times {self.against}" if self.against else self.row.unit

    def is_reached(self, measured: float) -> bool:
        return measured >= self.target if self.against or self.row.higher else measured <= self.target


GOALS = (
    Goal("blocking-1", 2.0),
    Goal("blocking-8", 3.0),
    Goal("blocking-wait-1", 1.5),
    Goal("blocking-wait-8", 1.5),
    Goal("call", 5.0),
    Goal("awaited", 1.0),
    Goal("client", 0.5),
    Goal("arguments-100", 0.8),
    Goal("arguments-900", 1.0),
    Goal("start", 1.0),
    Goal("bulk", 10),
    Goal("callers", 10),
    Goal("processes", 1.0),
    Goal("processes", 0.8, index=1),
    *(Goal(feature, 0.6, PLAIN_JOB) for feature in ("own-id", "unique", "limit", "delay", "retry")),
    Goal("waiting", 90, None),
    Goal("web", 30, None),
)
"""The goals of the default run."""
BUSY_GOALS = (
    *(
        Goal(f"{setup.name}-{load}", target, None, index)
        for setup in (NEIGHBOUR, NEIGHBOUR_OF_3)
        for load in NEIGHBOUR_LOADS
        for index, target in ((1, 25), (3, 25), (-1, 0))  # the p99 of plain and of delayed jobs, and the errors
    ),
    Goal("busy-caller-view", 5.0, HUEY.name),
    *(Goal(f"gunicorn-{workers}", 1.2, HUEY.name, index=1) for workers in (2, 4)),
)
"""The goals of the busy workloads. These take long, so they run only when they are selected."""


@dataclass(slots=True)
class Results:
    """The results of one run.

    Attributes:
        versions: The systems that can run here, with their package versions.
        figures: By row and system name, the figure of each round that succeeded, by the number of the round.
        kills: The outcome of the kill trial, by system name.
        unavailable: One message for each system that could not be installed.
        failures: One message for each deployment that broke, lost a job or ran a job twice.
    """

    kill_limit_s: float = 0
    versions: dict[System, str] = field(default_factory=dict[System, str])
    figures: dict[tuple[Row, str], dict[int, Figure]] = field(default_factory=dict[tuple[Row, str], dict[int, Figure]])
    kills: dict[str, Outcome] = field(default_factory=dict[str, Outcome])
    unavailable: list[str] = field(default_factory=list[str])
    failures: list[str] = field(default_factory=list[str])

    def add(self, row: Row, system: str, round_number: int, figure: Figure) -> None:
        self.figures.setdefault((row, system), {})[round_number] = figure

    def values(self, row: Row, system: str) -> dict[int, float]:
        return {number: figure.value for number, figure in self.figures.get((row, system), {}).items()}

    def advantage(self, row: Row, system: str, others: Sequence[tuple[Row, str]]) -> Summary | None:
        """Summarize how many times better `system` is than the best of `others` in the same round."""
        if not row.has_ratio:
            return None
        series = [self.values(*other) for other in others]
        factors: list[float] = []
        for number, own in self.values(row, system).items():
            if rivals := [values[number] for values in series if number in values]:
                factors.append(own / max(rivals) if row.higher else min(rivals) / own)
        return Summary.of(factors) if factors else None

    def measured(self, goal: Goal, system: str = ZHERO.name) -> Summary | None:
        """Summarize the quantity that a goal is about. Return None if it was not measured."""
        row = goal.row
        if goal.against is None:
            values = list(self.values(row, system).values())
            return Summary.of(values) if values else None
        if goal.against == PLAIN_JOB:
            return self.advantage(row, system, [(PLAIN.rows[0], system)])
        if goal.against == BEST_PEER:
            return self.advantage(row, system, [(row, peer.name) for peer in self.versions if peer.broker])
        return self.advantage(row, system, [(row, goal.against)])
