"""The open questions of a primary to its workers about whether they still have their jobs.

A job can come back and be assigned to the same worker again while a question is on its way. The worker then truthfully
replies that it lacks the job, and starts it a moment later. A reply therefore counts only for the assignment about
which the primary has asked.
"""

from collections.abc import Container

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import CheckAssignments

from ...effects.buffer import EffectBuffer
from ...replication.log import ShardLog


class AssignmentChecks:
    """Sends `CheckAssignments`, and recognizes the replies that concern an earlier assignment of a job."""

    def __init__(self, effects: EffectBuffer) -> None:
        self._effects = effects
        # For each job, its attempt number and the last index of the log when the primary first asked about it.
        self._asked: dict[tuple[ShardId, JobId], tuple[int, int]] = {}

    def ask(self, log: ShardLog, worker: Incarnation, jobs: list[JobId]) -> None:
        """Ask a worker about jobs that are assigned to it."""
        for job in jobs:
            if not self._is_current(log, job, log.last_index):
                self._asked[log.id, job] = log.shard.jobs.record_of(job).attempt, log.last_index
        self._effects.send_reliable(worker, CheckAssignments(log.id, jobs, log.last_index), 60 + 20 * len(jobs))

    def take_current(self, log: ShardLog, jobs: list[JobId], check_index: int | None) -> list[JobId]:
        """Return those of the jobs that a worker has given up whose current assignment its message concerns."""
        current = jobs if check_index is None else [job for job in jobs if self._is_current(log, job, check_index)]
        for job in current if self._asked else ():
            self._asked.pop((log.id, job), None)
        return current

    def keep_only(self, assigned: Container[tuple[ShardId, JobId]]) -> None:
        """Forget the questions about the jobs that are no longer assigned."""
        self._asked = {key: item for key, item in self._asked.items() if key in assigned}

    def _is_current(self, log: ShardLog, job: JobId, check_index: int) -> bool:
        asked, record = self._asked.get((log.id, job)), log.shard.jobs.peek_record(job)
        return asked is not None and record is not None and asked[0] == record.attempt and asked[1] <= check_index
