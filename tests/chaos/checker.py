"""Check the run log of a chaos trial: no job is lost or early, and only a fault justifies a second run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from tests.support.run_log import LogReader, Run
from tests.support.supervisor import Fault

REPORT_DELAY_S = 1.0
"""Time after the end of a run during which its result may not have reached any other node."""


def _justifies(fault: Fault, run: Run) -> bool:
    """Return whether the fault justifies repeating `run`, which was in progress or not yet reported."""
    return run.began_s <= fault.until_s + REPORT_DELAY_S and (run.ended_s or inf) >= fault.since_s - REPORT_DELAY_S


@dataclass(slots=True)
class CheckResult:
    """The result of checking the logs. The trial has passed if `violations` is empty.

    Attributes:
        accepted: The number of accepted jobs.
        repeated: The number of extra starts that a fault justifies.
        lost: The accepted jobs that never finished.
        twice: The jobs that started more often than faults justify, with their runs.
        early: The jobs that started before they were due.
        stale: The jobs whose fencing token did not increase from one run to the next.
        unknown: The jobs that ran without an enqueue record, although no enqueueing process was killed.
    """

    accepted: int
    repeated: int
    lost: list[str]
    twice: list[str]
    early: list[str]
    stale: list[str]
    unknown: list[str]

    @property
    def violations(self) -> list[str]:
        """A description of each kind of violated guarantee."""
        kinds = {"lost": self.lost, "twice": self.twice, "early": self.early, "stale": self.stale}
        kinds["unknown"] = self.unknown
        return [f"{kind}: {len(jobs)}, first {jobs[0]}" for kind, jobs in kinds.items() if jobs]


def check_logs(reader: LogReader, faults: Mapping[str, Sequence[Fault]], enqueuers_faulted: bool) -> CheckResult:
    """Check the recorded runs against zhero's guarantees.

    Args:
        reader: A reader that has loaded all lines.
        faults: The faults of each process that was killed, or suspended for long enough to be declared dead. Only the
            jobs that it was running then may run again.
        enqueuers_faulted: Whether an enqueueing process was killed, so that enqueue records may be missing.
    """
    repeated = 0
    twice: list[str] = []
    early: list[str] = []
    stale: list[str] = []
    unknown: list[str] = []
    for job, runs in reader.runs.items():
        unjustified = [run for run in runs if not any(_justifies(fault, run) for fault in faults.get(run.node, ()))]
        if len(unjustified) > 1 or len({run.node for run in runs}) < len(runs):
            twice.append(f"{job} {[(item.node, item.token, round(item.began_s, 3)) for item in runs]}")
        elif len(runs) > 1:
            repeated += len(runs) - 1
        tokens = [run.token for run in sorted(unjustified, key=lambda item: item.began_s)]
        if len(runs) > 1 and (len({run.token for run in runs}) < len(runs) or tokens != sorted(tokens)):
            stale.append(f"{job} {[(item.node, item.token) for item in runs]}")
        record = reader.accepted.get(job)
        if record is not None:
            if runs[0].began_s < record.called_at_s + record.run_in_s:
                early.append(f"{job} {runs[0].began_s - record.called_at_s - record.run_in_s:.4f} s")
        elif not runs[0].occurrence and job not in reader.unsure and not enqueuers_faulted:
            unknown.append(job)
    return CheckResult(len(reader.accepted), repeated, sorted(reader.missing), twice, early, stale, unknown)
