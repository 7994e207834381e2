"""Check the event file and the logs of a run, and describe the result."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.run_log import RUN_LOG, EventReader

from .checks import check
from .findings import Expectations, Finding
from .history import History

EXAMPLES_COUNT = 4


@dataclass
class Verdict:
    """The result of one run. `known` maps each known failure that occurred to its findings."""

    title: str
    skipped: str = ""
    findings: list = field(default_factory=list)
    known: dict = field(default_factory=dict)
    accepted: int = 0
    began: float = 0.0
    duration_s: float = 0.0
    logs: Path | None = None

    @property
    def status(self):
        return "SKIP" if self.skipped else "FAIL" if self.findings else "KNOWN" if self.known else "PASS"

    def __str__(self):
        if self.skipped:
            return f"SKIP  {self.title}: {self.skipped}"
        counts = Counter(finding.kind for finding in self.findings)
        summary = [f"{self.accepted} jobs", f"{self.duration_s:.0f} s", *(f"{n} {kind}" for kind, n in counts.items())]
        lines = [f"{self.status:5} {self.title}: {', '.join(summary)}"]
        for kind in counts:
            for finding in [finding for finding in self.findings if finding.kind == kind][:EXAMPLES_COUNT]:
                lines.append(
                    f"        {kind} at {finding.at - self.began:.1f} s {finding.process}: {finding.text[:300]}"
                )
        lines += [
            f"        known, {len(found)} {problem.kind}: {problem.cause}" for problem, found in self.known.items()
        ]
        if self.logs:
            lines.append(f"        logs: {self.logs}")
        return "\n".join(lines)


def judge(title, scenario, logs):
    """Check the event file and the output of the servers in the folder `logs`."""
    output = {file.stem: file.read_text(errors="replace") for file in logs.glob("*.out")}
    history = History(EventReader(logs / RUN_LOG).read_new(), output)
    began = history.time_of("begin", history.time_of("aborted", 0.0))
    findings = check(
        history, Expectations(scenario.gap_s, scenario.warnings, scenario.prompt, scenario.loss, scenario.keeps_history)
    )
    if not (history["aborted"] or (history["state"] and history.accepted)):
        findings.append(Finding("aborted", "the run accepted no jobs or did not reach its end", began))
    groups = defaultdict(list)
    for finding in findings:
        groups[next((problem for problem in scenario.known if problem.covers(finding, history)), None)].append(finding)
    unexplained = groups.pop(None, [])
    return Verdict(title, findings=unexplained, known=dict(groups), accepted=len(history.accepted), began=began)
