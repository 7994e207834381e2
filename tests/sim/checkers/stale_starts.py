"""Checks that no primary assigns a job while a connected node shows the job as finished (P9).

The checker reads the shards and replicas of the nodes directly, so no earlier fault is an exemption.
"""

from zhero._core.shard.lineage import has_had
from zhero._model.schema.entries import Assigned, Imported, PrimaryRejoined
from zhero._model.schema.ids import JobId

from ..environment.routes import SimRoutes
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .fault_history import FaultHistory
from .job_history import JobHistories

EXCHANGE_US = 3_000_000
"""The time in which two nodes exchange a message after they have met, or after a stall or a cut has ended."""


class StaleStartChecker:
    """A checker that compares each assignment with the state of the other nodes."""

    def __init__(self, histories: JobHistories, fault_history: FaultHistory, routes: SimRoutes) -> None:
        self._histories = histories
        self._fault_history = fault_history
        self._routes = routes
        self._arrived_us: dict[tuple[SimNode, JobId], int] = {}  # when a merge or a restart gave the node the job

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check the assignments of a step. Call this before the step is added to the jobs' histories.

        Raises:
            InvariantViolation: The primary could have learned that a job had finished.
        """
        for name, entry in step.entries:
            if isinstance(entry, Imported):
                self._arrived_us.update(((node, job), step.at_us) for job in entry.chunk.jobs)
            elif isinstance(entry, PrimaryRejoined):
                jobs = [job for log in node.engine.status.shards if log.name == name for job in log.shard.live()]
                self._arrived_us.update(((node, job), step.at_us) for job in jobs)
            elif isinstance(entry, Assigned):
                # A transfer gives a job a new origin, so an old copy in the node's other shard must not be read.
                origins = next(
                    (log.shard.lineage.origins for log in node.engine.status.shards if log.name == name), None
                )
                for job in entry.jobs:
                    self._check(node, job, None if origins is None else origins.get(job), step.at_us)

    def _check(self, primary: SimNode, job: JobId, origin: int | None, now_us: int) -> None:
        history = self._histories.jobs.get(job)
        if history is None or origin is None or not history.finishes:
            return
        # A primary must ask about the jobs that it receives. Any later news needs time to reach it.
        since_us = max(self._arrived_us.get((primary, job), 0), now_us - EXCHANGE_US)
        if history.finishes[-1].at_us > since_us:
            return
        for node in self._fault_history.processes:
            if self._is_connected(primary, node, since_us) and _shows_as_finished(node, job, origin):
                raise InvariantViolation(
                    f"P9: {primary.address} assigned a job that {node.address} shows as finished", job
                )

    def _is_connected(self, primary: SimNode, node: SimNode, since_us: int) -> bool:
        """Return whether `node` has been a member that answers `primary` ever since `since_us`."""
        if node.has_exited or node.observed.has_left:
            return False
        return node is primary or all(
            self._fault_history.met_at_us(first, second) <= since_us
            and self._routes.last_cut_us(first.address, second.address) < since_us - EXCHANGE_US
            and not first.loop.has_stalled_since(since_us - EXCHANGE_US)
            for first, second in ((primary, node), (node, primary))
        )


def _shows_as_finished(node: SimNode, job: JobId, origin: int) -> bool:
    shards = [log.shard for log in node.engine.status.shards]
    shards += [replica.shard for _, replica in node.engine.status.replicas if replica.is_complete]
    return any(job not in shard and has_had(shard.lineage.known, job, origin) for shard in shards)
