"""Finishes the jobs that have not started by their deadline (the option `expires`).

The primary finishes a ready job when its deadline passes, whatever blocks the job. A job can also wait on its worker,
so each assignment states the remaining time, and the executor does not start a job whose time is up.
"""

from zhero._model.schema.entries import Done
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import EXPIRED

from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ..final_entries import append_final

EXPIRED_PER_ITERATION = 500
"""The maximum number of jobs that expire at a time, so that the event loop can run in between."""


class Expiry:
    """The component that finishes the expired jobs of this node's shards."""

    def __init__(self, shards: LocalShards) -> None:
        self._shards = shards
        self._resume_at_ms = 0

    def process_pending(self, log: ShardLog, now_ms: int) -> None:
        """Finish the first of the ready jobs whose deadline has passed."""
        if log.role is not Role.SERVING or now_ms < self._resume_at_ms:
            return
        shard = log.shard
        taken = shard.queue.deadlines.take(now_ms, EXPIRED_PER_ITERATION)
        if jobs := list(dict.fromkeys(taken)):  # A job that was returned unstarted is listed twice.
            append_final(log, Done(jobs, [EXPIRED] * len(jobs), now_ms))
        if len(taken) == EXPIRED_PER_ITERATION:
            self._resume_at_ms = now_ms + 1

    def deadline_ms(self) -> int | None:
        """Return when the next job expires, or None."""
        at_ms = None
        for log in self._shards.logs:
            if log.shard.queue.has_deadlines and log.role is Role.SERVING:
                at_ms = earliest(at_ms, log.shard.queue.deadlines.first_due_at_ms())
        return None if at_ms is None else max(at_ms, self._resume_at_ms)
