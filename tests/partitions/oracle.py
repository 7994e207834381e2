"""A black-box checker: it compares the answers that callers got with the runs that tasks recorded.

It checks these guarantees, numbered as in `docs/internals/faults.md`:

    P1  Every accepted job has run to completion once the cluster has converged.
    P2  A job runs again only if its worker was killed during the run, or if a partition separated its primary, its
        backups and its first worker.
    P3  No job runs early, and no job runs that was refused or never enqueued.
    P4  The occurrences of a periodic task are not skipped or repeated, and are one period apart, except across a
        partition. Both sides use the same id for the same occurrence. A side without a replica of the schedule starts
        a new one, which may skip numbers but not time.
    P5  A broadcast runs once on each member.

A partition counts as over only when the cluster has converged, because until then some nodes still act on it. All
times come from `time.monotonic`, which the processes of one machine share.
"""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .lab import Cut

FREQUENCY_S = 1.0
ROUNDED_S = 0.01
"""Tolerance for clocks that are read in different places and rounded to milliseconds."""
TOLD_S = 1.0
"""Time after the end of a run during which its primary may not know the result yet."""
SHOWN_COUNT = 5
"""Number of violations of each kind that are shown in full."""


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a task. `ended_s` is 0 if the run never finished."""

    node: str
    task: str
    job: str
    number: int
    round: int
    token: tuple[int, int]
    began_s: float
    ended_s: float = 0.0


@dataclass(slots=True)
class Told:
    """The externally visible history of one test run.

    Attributes:
        calls: Each enqueue call that got an answer, as `member.py` reports it.
        started_calls: The numbers of all enqueue calls that were started.
        backups: For each node, the changes of its backups in order, as (time, shard, backups).
        cuts: The routes that were cut, with their times.
        converged_at: The times at which the cluster was seen to have converged.
        kills: The time at which each killed node was killed.
        names: The names of all nodes that were started.
    """

    calls: list[dict[str, Any]] = field(default_factory=list[dict[str, Any]])
    asked: set[int] = field(default_factory=set[int])
    copies: dict[str, list[tuple[float, str, list[str]]]] = field(default_factory=lambda: defaultdict(list))
    cuts: list[Cut] = field(default_factory=list[Cut])
    one: list[float] = field(default_factory=list[float])
    kills: dict[str, float] = field(default_factory=dict[str, float])
    names: list[str] = field(default_factory=list[str])


def read(record: Path) -> list[Run]:
    """Read the runs that the tasks have recorded."""
    ended: dict[tuple[str, str, tuple[int, int]], float] = {}
    order: list[dict[str, Any]] = []
    if record.exists():
        for line in record.read_text(encoding="utf-8").splitlines():
            it = json.loads(line)
            if it["what"] == "began":
                order.append(it)
            else:
                ended[it["node"], it["job"], tuple(it["token"])] = it["at_s"]
    return [
        Run(
            it["node"],
            it["task"],
            it["job"],
            it.get("n", 0),
            it["number"],
            (it["token"][0], it["token"][1]),
            it["at_s"],
            ended.get((it["node"], it["job"], tuple(it["token"])), 0.0),
        )
        for it in order
    ]


def judge(told: Told, runs: list[Run]) -> list[str]:
    """Return a description of each violated guarantee, or an empty list."""
    court = _Court(told, runs)
    found: list[str] = []
    for part in (court.lost(), court.strangers(), court.repeats(), court.rounds(), court.everywhere()):
        complaints = list(part)
        found += complaints[:SHOWN_COUNT]
        if len(complaints) > SHOWN_COUNT:
            found.append(f"... and {len(complaints) - SHOWN_COUNT} more of that kind")
    return found


def judge_majority(told: Told, runs: list[Run], few: Iterable[str], fence_s: float) -> list[str]:
    """Return the violations of majority mode in a run with one partition.

    Args:
        minority: The nodes on the smaller side.
        fence_s: Time after the cut during which the minority may still start jobs.
    """
    smaller, found = set(few), list[str]()
    (cut,) = told.cuts
    for run in runs:
        if run.node in smaller and cut.since_s + fence_s < run.began_s < cut.until_s:
            found.append(f"{run.task} began at {run.node}, {run.began_s - cut.since_s:.3f} s after it was cut off")
    for call in told.calls:
        inside = cut.since_s + fence_s < call["asked_s"] and call["replied_s"] < cut.until_s
        if call["node"] in smaller and inside and "NoMajority" not in call.get("why", ""):
            found.append(f"not refused on the smaller side: {_text(call)}")
    rounds: dict[int, Run] = {}
    for run in sorted((it for it in runs if it.task == "ring"), key=lambda run: run.began_s):
        first = rounds.setdefault(run.round, run)
        was_cut_in = first.began_s <= cut.since_s <= (first.ended_s or cut.since_s) + TOLD_S
        if first is not run and not was_cut_in:  # a run that the cut interrupted has an unknown result
            found.append(
                f"P4: occurrence {run.round} at {first.node}, {run.began_s - first.began_s:.3f} s later at {run.node}"
            )
    return found


def unfinished(told: Told, runs: list[Run]) -> int:
    """Count the accepted jobs that have not run to completion yet."""
    ended = {run.number for run in runs if run.ended_s and run.task != "ring"}
    return sum(1 for call in told.calls if call["outcome"] == "accepted" and call["n"] not in ended)


def summary(told: Told, runs: list[Run]) -> str:
    """Return a one-line summary of the calls and runs."""
    came = {it: sum(1 for call in told.calls if call["outcome"] == it) for it in ("accepted", "unsure", "refused")}
    jobs = {run.job for run in runs if run.task == "work"}
    again = sum(1 for run in runs if run.task == "work") - len(jobs)
    rounds = [run.round for run in runs if run.task == "ring"]
    return (
        f"{came['accepted']} accepted, {came['unsure']} unsure, {came['refused']} refused; "
        f"{again} runs repeated; "
        f"{len(set(rounds))} scheduled runs, {len(rounds) - len(set(rounds))} of them on two sides"
    )


class _Court:
    """The checks of each guarantee, over an index of the calls and runs."""

    def __init__(self, told: Told, runs: list[Run]) -> None:
        self._told = told
        self._calls = {call["n"]: call for call in told.calls}
        self._runs: dict[int, list[Run]] = defaultdict(list)
        self._rounds: dict[int, list[Run]] = defaultdict(list)
        for run in sorted(runs, key=lambda run: run.began_s):
            if run.task == "ring":
                self._rounds[run.round].append(run)
            else:
                self._runs[run.number].append(run)
        self._cuts = [Cut(it.ways, it.since_s, self._mended_s(it)) for it in told.cuts]

    def _mended_s(self, cut: Cut) -> float:
        return min((at_s for at_s in self._told.one if at_s >= cut.until_s), default=float("inf"))

    # --- exemptions ---------------------------------------------------------------------------------------------------

    def _divided(self, names: Iterable[str], since_s: float, until_s: float) -> bool:
        """Return whether a partition separated any two of the nodes during the interval."""
        some = set(names)
        return any(
            cut.since_s <= until_s and cut.until_s >= since_s and any(some.issuperset(way) for way in cut.ways)
            for cut in self._cuts
        )

    def _was_torn(self, call: dict[str, Any], run: Run, until_s: float) -> bool:
        """Return whether a partition separated a job's primary, backups and worker before the job ran again.

        A node that became a backup only after the routes were restored does not count.
        """
        since_s = call["asked_s"]
        for cut, way in zip(self._cuts, self._told.cuts, strict=True):
            if cut.since_s <= until_s and cut.until_s >= since_s:
                holders = self._holders(call["primaries"], since_s, max(since_s, min(until_s, way.until_s)))
                if any({*holders, call["node"], run.node}.issuperset(it) for it in cut.ways):
                    return True
        return False

    def _was_killed_in(self, run: Run) -> bool:
        """Return whether the run's node was killed before the primary could know the result."""
        killed_s = self._told.kills.get(run.node)
        return (
            killed_s is not None and run.began_s <= killed_s and (not run.ended_s or killed_s <= run.ended_s + TOLD_S)
        )

    def _killed_between(self, since_s: float, until_s: float) -> bool:
        return any(since_s <= at_s <= until_s for at_s in self._told.kills.values())

    def _holders(self, homes: Iterable[str], since_s: float, until_s: float) -> set[str]:
        """Return the primaries, and all nodes that were their backups during the interval."""
        found = set(homes)
        for home in list(found):
            last: dict[str, list[str]] = {}
            for at_s, stream, names in self._told.copies.get(home, []):
                if at_s > until_s:
                    break
                if at_s < since_s:
                    last[stream] = names
                else:
                    found.update(names)
            for names in last.values():
                found.update(names)
        return found

    # --- guarantees ---------------------------------------------------------------------------------------------------

    def lost(self) -> Iterator[str]:
        for call in self._told.calls:
            if call["outcome"] == "accepted" and not any(run.ended_s for run in self._runs.get(call["n"], [])):
                began = [f"began at {run.node}" for run in self._runs.get(call["n"], [])]
                yield f"P1: lost: {_text(call)} {' '.join(began) or 'never began'}"

    def strangers(self) -> Iterator[str]:
        for number, runs in self._runs.items():
            call = self._calls.get(number)
            if number not in self._told.asked:
                yield f"P3: job {number} was never enqueued, but ran at {runs[0].node}"
            elif call is not None and call["outcome"] == "refused":
                yield f"P3: refused, and it ran at {runs[0].node}: {_text(call)}"
            elif call is not None and runs[0].began_s < call["asked_s"] + call["delay_s"] - ROUNDED_S:
                early_ms = round((call["asked_s"] + call["delay_s"] - runs[0].began_s) * 1000)
                yield f"P3: {early_ms} ms early at {runs[0].node}: {_text(call)}"

    def repeats(self) -> Iterator[str]:
        for number, runs in self._runs.items():
            call = self._calls.get(number)
            if call is None or call["kind"] == "all":
                continue
            # Sort by fencing token: an outdated assignment that crossed a partition may be the last to start.
            in_order = sorted(runs, key=lambda run: (run.token, run.began_s))
            for earlier, later in itertools.pairwise(in_order):
                until_s = max(earlier.began_s, later.began_s)
                if not (self._was_killed_in(earlier) or self._was_torn(call, earlier, until_s)):
                    yield (
                        f"P2: at {earlier.node} {earlier.token}, {later.began_s - earlier.began_s:+.3f} s at "
                        f"{later.node} {later.token}, though primary, backups and worker were connected: {_text(call)}"
                    )

    def rounds(self) -> Iterator[str]:
        everybody = self._told.names
        for number, runs in self._rounds.items():
            if len({run.job for run in runs}) > 1:
                yield f"P4: occurrence {number} has two ids: {' '.join(f'{run.job} at {run.node}' for run in runs)}"
            for earlier, later in itertools.pairwise(runs):
                since_s = earlier.began_s - FREQUENCY_S
                if not (self._was_killed_in(earlier) or self._divided(everybody, since_s, later.began_s)):
                    later_s = later.began_s - earlier.began_s
                    yield f"P4: occurrence {number} at {earlier.node}, and {later_s:.3f} s later at {later.node}"
        numbers = sorted(self._rounds)
        for before, after in itertools.pairwise(numbers):  # numbering starts at wall time / period
            if after != before + 1 and not self._was_begun_anew(self._rounds[before][0], self._rounds[after][0]):
                yield f"P4: occurrences skipped between {before} and {after}"
        in_time = sorted((run for runs in self._rounds.values() for run in runs), key=lambda run: run.began_s)
        for earlier, later in itertools.pairwise(in_time):
            apart_s = later.began_s - (earlier.ended_s or earlier.began_s)
            since_s = earlier.began_s - FREQUENCY_S
            excused = self._killed_between(since_s, later.began_s) or self._divided(everybody, since_s, later.began_s)
            if apart_s < FREQUENCY_S - ROUNDED_S and not excused:
                after = f"{apart_s:.3f} s after occurrence {earlier.round} at {earlier.node}"
                yield f"P4: occurrence {later.round} at {later.node} only {after}"

    def _was_begun_anew(self, before: Run, after: Run) -> bool:
        """Return whether a side of a partition may have started a new schedule between these two runs.

        A new schedule takes its number from wall time / period. That is ahead of the old schedule, whose runs are
        always slightly more than one period apart. Its first run is due one period later, so the other side's last run,
        which waited for the partition to heal, may come after it.
        """
        first = self._rounds[min(self._rounds)][0]
        in_time_count = (after.began_s - first.began_s) / FREQUENCY_S + 1
        since_s, until_s = sorted((before.began_s, after.began_s))
        is_cut = self._divided(self._told.names, since_s - FREQUENCY_S, until_s)
        return is_cut and after.round - first.round <= in_time_count

    def everywhere(self) -> Iterator[str]:
        everybody = set(self._told.names)
        for call in self._told.calls:
            if call["kind"] != "all" or call["outcome"] != "accepted":
                continue
            runs = self._runs.get(call["n"], [])
            last_s = max((run.began_s for run in runs), default=call["replied_s"])
            at = [run.node for run in runs]
            if self._divided(everybody, call["asked_s"] - TOLD_S, last_s):
                continue
            twice = sorted({name for name in at if at.count(name) > 1})
            if twice:
                yield f"P5: twice at {' '.join(twice)}: {_text(call)}"
            if not self._killed_between(0.0, last_s) and set(at) != everybody:
                yield f"P5: not at {' '.join(sorted(everybody - set(at)))}: {_text(call)}"


def _text(call: dict[str, Any]) -> str:
    return (
        f"{call['kind']} job {call.get('job', '')} (number {call['n']}, enqueued at {call['node']}, {call['outcome']})"
    )
