"""Answer the questions about the run log that several checks share."""

from collections import defaultdict
from dataclasses import dataclass, field
from math import inf

REPORT_S = 3.0
"""A run that ended this shortly before a fault may not have been reported to another node yet."""


@dataclass
class Run:
    """One run of a job. `outcome` is done, planned (a deliberate error), failed, interrupted or unfinished."""

    task: str
    key: str
    process: str
    start: float
    rules: dict = field(default_factory=dict)
    end: float = inf
    outcome: str = "unfinished"
    error: str = ""

    @property
    def job(self):
        return self.task, self.key


class History:
    """All that is known about a run.

    Args:
        events: the content of the event file.
        output: instance name -> what its processes wrote to standard output and standard error.
    """

    def __init__(self, events, output=None):
        self.output = output or {}
        self._events = defaultdict(list)
        for event in sorted(events, key=lambda event: event.at):
            self._events[event.event].append(event)
        runs = {event.run: Run(event.task, event.key, event.process, event.at, vars(event)) for event in self["start"]}
        for event in self["end"]:
            run = runs[event.run]
            run.end, run.outcome, run.error = event.at, event.outcome, getattr(event, "error", "")
        self.runs = list(runs.values())
        self.runs_of = defaultdict(list)
        for run in self.runs:
            self.runs_of[run.job].append(run)
        self.accepted = {}
        for event in self["accepted"]:
            self.accepted.setdefault((event.task, event.key), event)

    def __getitem__(self, kind):
        """Return the events of one kind, oldest first."""
        return self._events[kind]

    def time_of(self, kind, default=inf):
        return self[kind][0].at if self[kind] else default

    def is_done(self, job):
        return any(run.outcome == "done" for run in self.runs_of.get(job, ()))

    def was_faulted(self, process):
        return any(process in fault.processes for fault in self["fault"])

    def was_stopped(self, process):
        return any(process in stop.processes for stop in self["stop"])

    def hit_by_fault(self, run):
        """Return whether the process was killed or frozen before it could report this run."""
        # A child process can take seconds to start, so its job may have been assigned at any time since it was sent.
        assigned = self.accepted[run.job].sent if "in_child" in run.rules and run.job in self.accepted else run.start
        return any(
            run.process in fault.processes
            and run.end > fault.at - REPORT_S
            and assigned < fault.at + fault.duration_s + REPORT_S
            for fault in self["fault"]
        )

    def outlasted_drain(self, run):
        """Return whether the run was still in progress when the drain timeout of its node expired."""
        return any(run.process in stop.processes and run.end >= stop.at + stop.drain_s for stop in self["stop"])

    def may_repeat(self, run):
        return run.outcome == "planned" or self.hit_by_fault(run) or self.outlasted_drain(run)
