"""A black-box checker: it compares the answers that callers got with the runs that tasks recorded.

It checks these guarantees, numbered as in `docs/internals/failover.md`:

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
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from tests.support.run_log import Run

from .lab import Cut

FREQUENCY_S = 1.0
ROUNDING_S = 0.01
"""Tolerance for clocks that are read in different places and rounded to milliseconds."""
REPORT_DELAY_S = 1.0
"""Time after the end of a run during which its primary may not know the result yet."""
SHOWN_COUNT = 5
"""Number of violations of each kind that are shown in full."""


@dataclass(slots=True)
class Observations:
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
    started_calls: set[int] = field(default_factory=set[int])
    backups: dict[str, list[tuple[float, str, list[str]]]] = field(default_factory=lambda: defaultdict(list))
    cuts: list[Cut] = field(default_factory=list[Cut])
    converged_at: list[float] = field(default_factory=list[float])
    kills: dict[str, float] = field(default_factory=dict[str, float])
    names: list[str] = field(default_factory=list[str])


def check(observations: Observations, runs: list[Run]) -> list[str]:
    """Return a description of each violated guarantee, or an empty list."""
    checker = _Checker(observations, runs)
    violations: list[str] = []
    for part in (
        checker.lost(),
        checker.unexpected_runs(),
        checker.repeats(),
        checker.occurrences(),
        checker.broadcasts(),
    ):
        violations_of_kind = list(part)
        violations += violations_of_kind[:SHOWN_COUNT]
        if len(violations_of_kind) > SHOWN_COUNT:
            violations.append(f"... and {len(violations_of_kind) - SHOWN_COUNT} more of that kind")
    return violations


def check_majority(observations: Observations, runs: list[Run], minority: Iterable[str], fence_s: float) -> list[str]:
    """Return the violations of majority mode in a run with one partition.

    Args:
        minority: The nodes on the smaller side.
        fence_s: Time after the cut during which the minority may still start jobs.
    """
    smaller, violations = set(minority), list[str]()
    (cut,) = observations.cuts
    for run in runs:
        if run.node in smaller and cut.since_s + fence_s < run.began_s < cut.until_s:
            violations.append(f"{run.task} began at {run.node}, {run.began_s - cut.since_s:.3f} s after it was cut off")
    for call in observations.calls:
        inside = cut.since_s + fence_s < call["asked_s"] and call["replied_s"] < cut.until_s
        if call["node"] in smaller and inside and "NoMajority" not in call.get("why", ""):
            violations.append(f"not refused on the smaller side: {_text(call)}")
    occurrences: dict[int, Run] = {}
    for run in sorted((run_record for run_record in runs if run_record.task == "ring"), key=lambda run: run.began_s):
        first = occurrences.setdefault(run.occurrence, run)
        was_cut_in = first.began_s <= cut.since_s <= (first.ended_s or cut.since_s) + REPORT_DELAY_S
        if first is not run and not was_cut_in:  # a run that the cut interrupted has an unknown result
            violations.append(
                f"P4: occurrence {run.occurrence} at {first.node}, {run.began_s - first.began_s:.3f} s later at "
                f"{run.node}"
            )
    return violations


def unfinished(observations: Observations, runs: list[Run]) -> int:
    """Count the accepted jobs that have not run to completion yet."""
    ended = {run.number for run in runs if run.ended_s and run.task != "ring"}
    return sum(1 for call in observations.calls if call["outcome"] == "accepted" and call["n"] not in ended)


def summary(observations: Observations, runs: list[Run]) -> str:
    """Return a one-line summary of the calls and runs."""
    outcome_counts = {
        outcome: sum(1 for call in observations.calls if call["outcome"] == outcome)
        for outcome in ("accepted", "unsure", "refused")
    }
    jobs = {run.job for run in runs if run.task == "work"}
    repeat_count = sum(1 for run in runs if run.task == "work") - len(jobs)
    occurrences = [run.occurrence for run in runs if run.task == "ring"]
    return (
        f"{outcome_counts['accepted']} accepted, {outcome_counts['unsure']} unsure, {outcome_counts['refused']} "
        "refused; "
        f"{repeat_count} runs repeated; "
        f"{len(set(occurrences))} scheduled runs, {len(occurrences) - len(set(occurrences))} of them on two sides"
    )


class _Checker:
    """The checks of each guarantee, over an index of the calls and runs."""

    def __init__(self, observations: Observations, runs: list[Run]) -> None:
        self._observations = observations
        self._calls = {call["n"]: call for call in observations.calls}
        self._runs: dict[int, list[Run]] = defaultdict(list)
        self._occurrences: dict[int, list[Run]] = defaultdict(list)
        for run in sorted(runs, key=lambda run: run.began_s):
            if run.task == "ring":
                self._occurrences[run.occurrence].append(run)
            else:
                self._runs[run.number].append(run)
        self._cuts = [Cut(item.routes, item.since_s, self._converged_after(item)) for item in observations.cuts]

    def _converged_after(self, cut: Cut) -> float:
        return min((at_s for at_s in self._observations.converged_at if at_s >= cut.until_s), default=float("inf"))

    # --- exemptions ---------------------------------------------------------------------------------------------------

    def _were_separated(self, names: Iterable[str], since_s: float, until_s: float) -> bool:
        """Return whether a partition separated any two of the nodes during the interval."""
        nodes = set(names)
        return any(
            cut.since_s <= until_s and cut.until_s >= since_s and any(nodes.issuperset(route) for route in cut.routes)
            for cut in self._cuts
        )

    def _was_job_partitioned(self, call: dict[str, Any], run: Run, until_s: float) -> bool:
        """Return whether a partition separated a job's primary, backups and worker before the job ran again.

        A node that became a backup only after the routes were restored does not count.
        """
        since_s = call["asked_s"]
        for cut, original_cut in zip(self._cuts, self._observations.cuts, strict=True):
            if cut.since_s <= until_s and cut.until_s >= since_s:
                holders = self._holders(call["primaries"], since_s, max(since_s, min(until_s, original_cut.until_s)))
                if any({*holders, call["node"], run.node}.issuperset(item) for item in cut.routes):
                    return True
        return False

    def _was_killed_in(self, run: Run) -> bool:
        """Return whether the run's node was killed before the primary could know the result."""
        killed_s = self._observations.kills.get(run.node)
        return (
            killed_s is not None
            and run.began_s <= killed_s
            and (not run.ended_s or killed_s <= run.ended_s + REPORT_DELAY_S)
        )

    def _killed_between(self, since_s: float, until_s: float) -> bool:
        return any(since_s <= at_s <= until_s for at_s in self._observations.kills.values())

    def _holders(self, primaries: Iterable[str], since_s: float, until_s: float) -> set[str]:
        """Return the primaries, and all nodes that were their backups during the interval."""
        nodes = set(primaries)
        for primary in list(nodes):
            last: dict[str, list[str]] = {}
            for at_s, shard_name, names in self._observations.backups.get(primary, []):
                if at_s > until_s:
                    break
                if at_s < since_s:
                    last[shard_name] = names
                else:
                    nodes.update(names)
            for names in last.values():
                nodes.update(names)
        return nodes

    # --- guarantees ---------------------------------------------------------------------------------------------------

    def lost(self) -> Iterator[str]:
        for call in self._observations.calls:
            if call["outcome"] == "accepted" and not any(run.ended_s for run in self._runs.get(call["n"], [])):
                began = [f"began at {run.node}" for run in self._runs.get(call["n"], [])]
                yield f"P1: lost: {_text(call)} {' '.join(began) or 'never began'}"

    def unexpected_runs(self) -> Iterator[str]:
        for number, runs in self._runs.items():
            call = self._calls.get(number)
            if number not in self._observations.started_calls:
                yield f"P3: job {number} was never enqueued, but ran at {runs[0].node}"
            elif call is not None and call["outcome"] == "refused":
                yield f"P3: refused, and it ran at {runs[0].node}: {_text(call)}"
            elif call is not None and runs[0].began_s < call["asked_s"] + call["delay_s"] - ROUNDING_S:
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
                if not (self._was_killed_in(earlier) or self._was_job_partitioned(call, earlier, until_s)):
                    yield (
                        f"P2: at {earlier.node} {earlier.token}, {later.began_s - earlier.began_s:+.3f} s at "
                        f"{later.node} {later.token}, though primary, backups and worker were connected: {_text(call)}"
                    )

    def occurrences(self) -> Iterator[str]:
        all_nodes = self._observations.names
        for number, runs in self._occurrences.items():
            if len({run.job for run in runs}) > 1:
                yield f"P4: occurrence {number} has two ids: {' '.join(f'{run.job} at {run.node}' for run in runs)}"
            for earlier, later in itertools.pairwise(runs):
                since_s = earlier.began_s - FREQUENCY_S
                if not (self._was_killed_in(earlier) or self._were_separated(all_nodes, since_s, later.began_s)):
                    later_s = later.began_s - earlier.began_s
                    yield f"P4: occurrence {number} at {earlier.node}, and {later_s:.3f} s later at {later.node}"
        numbers = sorted(self._occurrences)
        for before, after in itertools.pairwise(numbers):  # numbering starts at wall time / period
            if after != before + 1 and not self._was_schedule_restarted(
                self._occurrences[before][0], self._occurrences[after][0]
            ):
                yield f"P4: occurrences skipped between {before} and {after}"
        in_time = sorted((run for runs in self._occurrences.values() for run in runs), key=lambda run: run.began_s)
        for earlier, later in itertools.pairwise(in_time):
            apart_s = later.began_s - (earlier.ended_s or earlier.began_s)
            since_s = earlier.began_s - FREQUENCY_S
            is_exempt = self._killed_between(since_s, later.began_s) or self._were_separated(
                all_nodes, since_s, later.began_s
            )
            if apart_s < FREQUENCY_S - ROUNDING_S and not is_exempt:
                after = f"{apart_s:.3f} s after occurrence {earlier.occurrence} at {earlier.node}"
                yield f"P4: occurrence {later.occurrence} at {later.node} only {after}"

    def _was_schedule_restarted(self, before: Run, after: Run) -> bool:
        """Return whether a side of a partition may have started a new schedule between these two runs.

        A new schedule takes its number from wall time / period. That is ahead of the old schedule, whose runs are
        always slightly more than one period apart. Its first run is due one period later, so the other side's last run,
        which waited for the partition to heal, may come after it.
        """
        first = self._occurrences[min(self._occurrences)][0]
        in_time_count = (after.began_s - first.began_s) / FREQUENCY_S + 1
        since_s, until_s = sorted((before.began_s, after.began_s))
        is_cut = self._were_separated(self._observations.names, since_s - FREQUENCY_S, until_s)
        return is_cut and after.occurrence - first.occurrence <= in_time_count

    def broadcasts(self) -> Iterator[str]:
        all_nodes = set(self._observations.names)
        for call in self._observations.calls:
            if call["kind"] != "all" or call["outcome"] != "accepted":
                continue
            runs = self._runs.get(call["n"], [])
            last_s = max((run.began_s for run in runs), default=call["replied_s"])
            at = [run.node for run in runs]
            if self._were_separated(all_nodes, call["asked_s"] - REPORT_DELAY_S, last_s):
                continue
            twice = sorted({name for name in at if at.count(name) > 1})
            if twice:
                yield f"P5: twice at {' '.join(twice)}: {_text(call)}"
            if not self._killed_between(0.0, last_s) and set(at) != all_nodes:
                yield f"P5: not at {' '.join(sorted(all_nodes - set(at)))}: {_text(call)}"


def _text(call: dict[str, Any]) -> str:
    return (
        f"{call['kind']} job {call.get('job', '')} (number {call['n']}, enqueued at {call['node']}, {call['outcome']})"
    )
