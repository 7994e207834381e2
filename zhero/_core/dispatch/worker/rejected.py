"""The jobs that this worker has sent back to a primary without starting them."""

from collections.abc import Collection, Sequence

from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Run

REJECTED_MAX_COUNT = 10_000
"""The maximum length of a worker's list of jobs that it sent back to a primary without starting them.

The oldest is forgotten first, and may count as started if its primary dies at that moment.
"""


class RejectedJobs:
    """A bounded record that lets the next primary of a shard learn that a job has never started here.

    A primary that is handing off its shard may miss the `ReturnJobs` message, and would regard the job as lost.

    Attributes:
        jobs: The jobs, oldest first. The value is False once a check has returned the job again.
    """

    def __init__(self) -> None:
        self.jobs: dict[JobId, bool] = {}

    def add(self, runs: Sequence[Run], returned: Collection[JobId]) -> None:
        """Remember that this worker sent the jobs in `returned` back to their primary without starting them."""
        returned = set(returned)
        # Only first attempts are safe: another primary may have an older record, of an attempt that did start.
        self.jobs.update((run.job, True) for run in runs if run.attempt == 1 and run.job in returned)
        while len(self.jobs) > REJECTED_MAX_COUNT:
            del self.jobs[next(iter(self.jobs))]

    def remove(self, runs: Sequence[Run]) -> None:
        """Forget the jobs that have been assigned to this worker again."""
        for run in runs:
            self.jobs.pop(run.job, None)

    def among(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Return the ids in `jobs` that this worker has sent back unstarted."""
        # They stay in the list, because an older copy of their shard may still show them as assigned.
        return [job for job in jobs if job in self.jobs]

    def take_for_check(self, missing: Sequence[JobId]) -> list[JobId]:
        """Return those of the jobs that a primary misses which no earlier check has returned."""
        returned = [job for job in missing if self.jobs.get(job)]
        # This primary can miss the reply too, so the jobs stay in the list that this node sends when it leaves.
        self.jobs.update(dict.fromkeys(returned, False))
        return returned
