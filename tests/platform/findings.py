"""The findings that the checker reports, and the expectations that a scenario gives it."""

import re
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Finding:
    """One broken guarantee. `process` names the process that did it, if the events show that."""

    kind: str
    text: str
    at: float
    process: str = ""


@dataclass(frozen=True)
class Known:
    """A failure that a scenario is known to have. It is reported with its cause, but does not fail the run.

    It covers findings of one kind whose text matches `pattern` and for which `when(finding, history)` holds.
    """

    kind: str
    cause: str
    pattern: str = ""
    when: Callable = lambda finding, history: True

    def covers(self, finding, history):
        return finding.kind == self.kind and bool(re.search(self.pattern, finding.text)) and self.when(finding, history)


@dataclass(frozen=True)
class Expectations:
    """The expected consequences of a scenario's actions.

    Attributes:
        gap_s: The longest acceptable time without a run of a schedule that runs every second.
        warnings: Patterns of the log warnings that are justified in this scenario.
        prompt: A pattern of the tasks whose enqueues must not wait for the failure detection.
        loss: Whether the scenario destroys every copy of some jobs, which zhero must then report.
        keeps_history: Whether nodes only stop gracefully while others stay, so that the job history must be complete.
    """

    gap_s: float = 20.0
    warnings: tuple[str, ...] = ()
    prompt: str = ""
    loss: bool = False
    keeps_history: bool = False
