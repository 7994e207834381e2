"""Checks that a shard never takes an unfinished job for finished (P1).

A shard concludes that a job has finished if it knows the log entry that enqueued the job, but no longer has the job
(see `core/jobs/lineage.py`). A merge then drops every other copy. This check has no exemptions, so it finds a wrong
conclusion even if a fault would exempt the loss.
"""

from __future__ import annotations

from ...core.jobs.lineage import covers
from ...core.jobs.shard import Shard
from ...core.schema.entries import DeadLettered, Done, Imported, Moved, PrimaryRejoined, Put
from ...core.schema.ids import JobId
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep


class OriginChecker:
    """A checker that compares the logs that each shard claims to know with the jobs that have really finished."""

    def __init__(self) -> None:
        self._unfinished: dict[JobId, list[int]] = {}  # A repeated enqueue call can give a job several origins.

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the entries of one step, and check the node's shards if the step merged or recovered one.

        Raises:
            InvariantViolation: A shard knows the origin of an unfinished job that it does not have.
        """
        must_check = False
        shards: dict[str, Shard] = {log.name: log.shard for log in node.engine.shards}
        for name, entry in step.entries:
            if isinstance(entry, Put):
                origins = shards[name].lineage.origins if name in shards else {}
                for job in (job for job, _ in entry.jobs if job in origins):
                    self._unfinished.setdefault(job, []).append(origins[job])
            elif isinstance(entry, Done | DeadLettered):
                for job in entry.jobs if isinstance(entry, Done) else (entry.job,):
                    self._unfinished.pop(job, None)
            elif isinstance(entry, Imported | Moved | PrimaryRejoined):
                must_check = True
        for name, shard in shards.items() if must_check else ():
            for job, job_origins in self._unfinished.items():
                if job not in shard and any(covers(shard.lineage.known, origin) for origin in job_origins):
                    raise InvariantViolation(f"P1: shard {name} of {node.address} takes a live job for finished", job)
