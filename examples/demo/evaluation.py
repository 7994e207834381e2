"""Evaluation of the demo: check that no job was lost or needlessly repeated, and that all results are correct.

The correct results, called *reference results*, come from a `for` loop that analyzes the same files without zhero. The
evaluation reports these values:

- *done*: The number of accepted jobs that returned a result.
- *lost*: The number of accepted jobs that returned no result, for any reason.
- *repeated*: The number of extra runs, not counting the first run for each file.
- *equal*: Whether the cluster's results match the reference results exactly, with no result missing or extra.

A job is allowed to run again only if its node was killed before the node had reported the job's result.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from .analysis import FileCounts
from .run_log import DELAYED, PERIODIC, STARTED, LoggedRun, RunLogEntry, collect_runs

NAMED_MAX_COUNT = 5
"""The maximum number of file names that one error message of the demo lists."""
DELAYED_JOB_LABEL = "the delayed job"
"""The name of the demo's delayed job in messages. All other jobs are named after the file that they analyze."""


@dataclass(frozen=True, slots=True)
class NodeKill:
    """A record that a node was killed with SIGKILL. `at_s` is a `time.monotonic` time."""

    node: str
    at_s: float


@dataclass(frozen=True, slots=True)
class KillImpact:
    """The jobs that were interrupted when one node was killed.

    Attributes:
        node: The name of the killed node.
        running: The number of jobs that the node had started and not finished.
        unreported: The number of jobs that the node had finished but not reported, and that therefore ran again.
        elsewhere_s: The time from the kill until the first of these jobs started on another node, or None if none did.
    """

    node: str
    running: int
    unreported: int
    elsewhere_s: float | None

    @property
    def description(self) -> str:
        """A line of text that says how many jobs the kill interrupted, and how soon the first of them ran again."""
        after = "none ran again" if self.elsewhere_s is None else f"the first ran again {self.elsewhere_s:.2f} s later"
        return (
            f"{self.node} was killed with {self.running} jobs running and {self.unreported} finished but not yet "
            f"reported: {after}"
        )


@dataclass(frozen=True, slots=True)
class DemoEvaluation:
    """The counts and problems of one demo run.

    Attributes:
        jobs: The number of accepted jobs, including the delayed job.
        interrupted: The impact of each kill, in order.
        nodes: The number of members at the end.
        killed: The number of killed nodes.
        problems: A message for each problem. Empty if the run passed.
    """

    jobs: int
    done: int
    lost: int
    repeated: int
    interrupted: tuple[KillImpact, ...]
    nodes: int
    killed: int
    equal: bool
    problems: tuple[str, ...]

    @property
    def passed(self) -> bool:
        return not self.problems

    @property
    def counts_line(self) -> str:
        """The demo's second-to-last output line, which gives the job counts as `key=value` pairs for scripts."""
        # Sum over all killed nodes. `running` plus `untold` (finished but not reported) is an upper bound for
        # `repeated`.
        running = sum(item.running for item in self.interrupted)
        unreported = sum(item.unreported for item in self.interrupted)
        return f"jobs={self.jobs} done={self.done} repeated={self.repeated} running={running} untold={unreported}"

    @property
    def result_line(self) -> str:
        """The output line that gives the overall result in a format for scripts. It is the demo's last line."""
        return f"lost={self.lost} equal={'yes' if self.equal else 'no'} nodes={self.nodes} killed={self.killed}"


def measure_impact(kill: NodeKill, runs: Sequence[LoggedRun]) -> KillImpact:
    """Count the jobs that were interrupted when a node was killed, and measure how soon they ran again."""
    runs_on_victim = {run.path: run for run in runs if run.node == kill.node}
    reruns = [
        run for run in runs if run.path in runs_on_victim and run.node != kill.node and run.started_s >= kill.at_s
    ]
    return KillImpact(
        node=kill.node,
        running=sum(run.finished_s is None for run in runs_on_victim.values()),
        unreported=len({run.path for run in reruns if runs_on_victim[run.path].finished_s is not None}),
        elsewhere_s=min((run.started_s - kill.at_s for run in reruns), default=None),
    )


def evaluate(
    accepted: Sequence[str],
    results: Mapping[str, FileCounts],
    has_delayed_result: bool,
    entries: Sequence[RunLogEntry],
    reference: Mapping[str, FileCounts],
    kills: Sequence[NodeKill],
    *,
    nodes: int,
    known_problems: Sequence[str] = (),
) -> DemoEvaluation:
    """Check the cluster's results for lost, repeated and wrong jobs.

    Args:
        accepted: The file of each accepted job.
        results: The counts that the cluster returned, keyed by file.
        has_delayed_result: Whether the cluster returned the result of the delayed job.
        entries: The contents of the run log, in which each job records when it starts and finishes.
        reference: The counts that were computed without zhero, keyed by file.
        kills: The nodes that were killed, in order.
        nodes: The number of members at the end.
        known_problems: Messages about problems that were detected earlier.
    """
    runs = collect_runs(entries)
    ran_on: defaultdict[str, list[str]] = defaultdict(list)  # file -> nodes, once per run
    for run in runs:
        ran_on[run.path].append(run.node)
    killed = {item.node for item in kills}
    lost = [path for path in accepted if path not in results] + ([] if has_delayed_result else [DELAYED_JOB_LABEL])
    different = sorted(path for path in {*results, *reference} if results.get(path) != reference.get(path))
    checks = (
        ("jobs were accepted but returned no result", lost),
        ("files have results that differ from the results computed without zhero", different),
        # Without this check, a run log that was never written would look like a run without repeats.
        (
            "files have a result, but no job recorded that it analyzed them",
            [path for path in results if path not in ran_on],
        ),
        ("files were analyzed although the cluster accepted no job for them", sorted({*ran_on} - {*accepted})),
        (
            "files were analyzed again although the node that first analyzed them was not killed",
            _find_unexplained_repeats(ran_on, killed),
        ),
    )
    return DemoEvaluation(
        jobs=len(accepted) + 1,
        done=len(accepted) + 1 - len(lost),
        lost=len(lost),
        repeated=len(runs) - len(ran_on),
        interrupted=tuple(measure_impact(item, runs) for item in kills),
        nodes=nodes,
        killed=len(kills),
        equal=not different,
        problems=(*known_problems, *(_format_problem(description, paths) for description, paths in checks if paths)),
    )


def _find_unexplained_repeats(ran_on: Mapping[str, Sequence[str]], killed: set[str]) -> list[str]:
    """Return the files that were analyzed again although the node that analyzed them before was not killed."""
    return [path for path, nodes in ran_on.items() if len(nodes) > 1 + sum(node in killed for node in nodes)]


def count_runs_by_node(entries: Sequence[RunLogEntry]) -> dict[str, int]:
    """Return how many file analysis jobs each node started, with the highest count first."""
    counts = Counter(item.node for item in entries if item.kind == STARTED)
    return dict(sorted(counts.items(), key=lambda share: (-share[1], share[0])))


def describe_periodic_runs(entries: Sequence[RunLogEntry]) -> str:
    """Return one line that summarizes the runs of the demo's periodic task."""
    occurrences = [item for item in entries if item.kind == PERIODIC]
    if not occurrences:
        return "the periodic task never ran"
    twice = len(occurrences) - len({item.detail for item in occurrences})
    gap_s = max((b.at_s - a.at_s for a, b in pairwise(occurrences)), default=0.0)
    return f"the periodic task ran {len(occurrences)} times ({twice} duplicates), at most {gap_s:.1f} s apart"


def find_delayed_run(entries: Sequence[RunLogEntry]) -> tuple[str, float] | None:
    """Return the node and the time of the delayed job's first run, or None if it never ran."""
    return next(((item.node, item.at_s) for item in entries if item.kind == DELAYED), None)


def _format_problem(description: str, paths: Sequence[str]) -> str:
    more = ", ..." if len(paths) > NAMED_MAX_COUNT else ""
    return f"{len(paths)} {description}: {', '.join(paths[:NAMED_MAX_COUNT])}{more}"
