"""Delays the start of assigned jobs until this node's journal has their log entries.

A primary may assign a new job to its only backup before that backup has acknowledged the job's log entry. If the backup
has a journal, the job waits here until the backup has written the entry and sent the ack. This has two benefits:

- If the job crashes the process, the job is already on disk.
- If the job blocks the event loop, the ack is already sent, so the caller that enqueued the job does not wait.

To other nodes, a waiting job looks like any assigned job that has not started. Jobs also wait here while this node may
start none (see `_core/replication/readiness.py`).
"""

from collections.abc import Callable

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import Run

from ...effects.buffer import EffectBuffer
from ...replication.readiness import Readiness


class StartGate:
    """Passes assigned jobs to the executor as soon as their log entries are in this node's journal.

    Args:
        is_acked: Takes a shard id and a log index, and returns whether this node has stored that log entry. It also
            returns True if this node no longer has a replica of the shard.

    Attributes:
        waiting: A `(shard id, log index, jobs)` tuple for each group of waiting jobs, in order of assignment.
    """

    def __init__(self, effects: EffectBuffer, readiness: Readiness, is_acked: Callable[[ShardId, int], bool]) -> None:
        self._readiness = readiness
        self._effects = effects
        self._is_acked = is_acked
        self.waiting: list[tuple[ShardId, int, list[Run]]] = []

    def start(self, runs: list[Run], shard_id: ShardId, index: int) -> None:
        """Start the jobs in `runs` as soon as this node has stored entry `index` of the shard's log.

        Jobs start in order, so these jobs also wait for all jobs that are already waiting.
        """
        if self.waiting or self._must_wait(shard_id, index):
            self.waiting.append((shard_id, index, runs))
        else:
            self._effects.start(runs)

    def _must_wait(self, shard_id: ShardId, index: int) -> bool:
        return self._readiness.why_not_start is not None or (index > 0 and not self._is_acked(shard_id, index))

    def process_pending(self) -> None:
        """Start the waiting jobs whose log entries are now in the journal."""
        waiting, self.waiting = self.waiting, []
        # The owner has two shards, and a job with a custom id must not overtake the plain jobs of the other one.
        blocked: set[Incarnation] = set()
        for shard_id, index, runs in waiting:
            if shard_id.primary in blocked or self._must_wait(shard_id, index):
                blocked.add(shard_id.primary)
                self.waiting.append((shard_id, index, runs))
            else:
                self._effects.start(runs)

    def stop(self, job: JobId) -> None:
        """Ask the executor to stop a job, even if the job is still waiting to start."""
        # Pass a waiting job to the executor first. The executor then reports the job as stopped, without starting it.
        for _, _, runs in self.waiting:
            self._effects.start([run for run in runs if run.job == job])
            runs[:] = [run for run in runs if run.job != job]
        self._effects.stop(job)

    def drop_all(self) -> list[JobId]:
        """Discard all jobs that are waiting to start, and return their ids."""
        waiting, self.waiting = self.waiting, []
        return [run.job for _, _, runs in waiting for run in runs]
