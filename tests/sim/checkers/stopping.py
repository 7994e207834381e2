"""Checks that a stopping node leaves a job to the next node if the job would not survive an interruption."""

from collections import Counter
from collections.abc import Iterable

from zhero._model.schema.values import Run, TaskSpec

from ..processes.node import SimNode
from ..trace import InvariantViolation


class StoppingChecker:
    """A checker of the jobs that start during a graceful shutdown (P1)."""

    def __init__(self, specs: Iterable[TaskSpec], coverage: Counter[str]) -> None:
        self._uninterruptible = {spec.name for spec in specs if not spec.interruptible}
        self._coverage = coverage

    def on_run_start(self, run: Run, node: SimNode, processes: Iterable[SimNode]) -> None:
        """Check a job that starts now.

        Raises:
            InvariantViolation: The job could have waited in the node's journal or on another member.
        """
        is_at_risk = run.header.scope == "any" and (run.header.once or run.header.task in self._uninterruptible)
        if not (is_at_risk and node.observed.is_leaving):
            return
        known = {
            item.member.incarnation for item in node.engine.status.members(node.clock.now_ms()) if item.join_number
        }
        stays = any(item.incarnation in known and not item.observed.is_leaving for item in processes)
        if stays or node.disk is not None:
            raise InvariantViolation(f"P1: {node.address} is stopping, but started a job that cannot restart", run.job)
        self._coverage["last node started a job that cannot restart"] += 1
