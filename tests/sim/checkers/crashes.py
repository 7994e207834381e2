"""Checks that a job that kills its processes is slowed down, and that the jobs beside it are not poisoned (P1).

Both checks apply only while the killer job (see `faults/killers.py`) is the only cause of deaths. Otherwise an innocent
job can really outlive three workers, and the count of deaths can be lost together with a primary.
"""

from collections import Counter

from zhero._model.schema.events import JobFinished, JobRetried, PeerDied
from zhero._model.schema.limits import Limits
from zhero._model.schema.values import NODE_DIED, Run

from ..processes.node import SimNode
from ..trace import InvariantViolation
from .fault_history import FaultHistory
from .job_history import JobHistory
from .staleness import Staleness

_DRIFT_US = 10_000


class CrashChecker:
    """A checker for the reruns of jobs whose workers have died."""

    def __init__(
        self, fault_history: FaultHistory, staleness: Staleness, limits: Limits, coverage: Counter[str]
    ) -> None:
        self._fault_history = fault_history
        self._staleness = staleness
        self._delay_us = limits.crash_delay_ms * 1000
        self._coverage = coverage
        self._kills: list[tuple[Run, SimNode, int]] = []
        self._has_other_death = False

    def on_killed_by(self, run: Run, node: SimNode, at_us: int) -> None:
        """Record that the killer job is about to kill its process."""
        self._kills.append((run, node, at_us))

    def _is_only_cause(self) -> bool:
        victims = [node for _, node, _ in self._kills]
        # The killer starts again from the first attempt if it has died with the only record of its assignment.
        is_counted = [run.attempt for run, _, _ in self._kills] == [1, 2, 3][: len(victims)]
        others = [process for process in self._fault_history.processes if process.has_exited and process not in victims]
        return bool(victims) and is_counted and not (others or self._has_other_death)

    def on_event(self, event: object) -> None:
        """Check that only the killer is poisoned.

        Raises:
            InvariantViolation: An innocent job was poisoned.
        """
        if isinstance(event, PeerDied):
            self._has_other_death |= all(node.incarnation != event.member.incarnation for _, node, _ in self._kills)
        elif isinstance(event, JobRetried) and event.failure is not None:
            self._coverage["rerun delayed after two deaths"] += event.failure.kind == NODE_DIED
        elif isinstance(event, JobFinished) and event.failure is not None and event.failure.kind == "Poisoned":
            self._coverage["job poisoned"] += 1
            killer = self._kills[0][0] if self._kills else None
            # A workflow fails with the error of its step.
            is_flow = killer is not None and killer.header.step is not None and killer.header.step.flow == event.job
            if killer is not None and killer.job != event.job and not is_flow and self._is_only_cause():
                raise InvariantViolation("P1: a job was poisoned because it ran beside a killer", event.job)

    def on_run_start(self, history: JobHistory, run: Run, at_us: int) -> None:
        """Check that the killer waits after it has killed two processes, even if it has saved steps just before.

        Raises:
            InvariantViolation: The killer started too early.
        """
        if len(self._kills) != 2 or run.job != self._kills[0][0].job or run.attempt != 3 or not self._is_only_cause():
            return
        is_replaced = len(history.enqueues) > 1 or (history.group is not None and len(history.group.enqueues) > 1)
        # If a step reaches the primary late, the run seems to have outlived `crash_delay`.
        is_delayed = bool(run.checkpoint and self._staleness.find_separation(self._kills[0][2]))
        is_early = at_us < self._kills[1][2] + self._delay_us - _DRIFT_US
        if is_early and not (is_replaced or history.revivals_us or is_delayed):
            raise InvariantViolation("P1: a job started again too soon after it had killed two nodes", run.job)
