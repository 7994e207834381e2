"""The assignments that this worker does not run: those of a fenced primary, and those that it has sent back."""

from collections.abc import Collection, Sequence

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.values import Run

from ...membership.member_list import MemberList

FENCED_MAX_COUNT = 10_000
"""The maximum number of shards that a worker remembers as *fenced*.

A shard is fenced while another node takes it over. The worker rejects new jobs from the shard's old primary. The oldest
is forgotten first.
"""


class Fences:
    """For each fenced shard, the member that is taking it over."""

    def __init__(self, member_list: MemberList) -> None:
        self._member_list = member_list
        self._requesters: dict[ShardId, Incarnation] = {}

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._requesters

    def requester_of(self, shard_id: ShardId) -> Incarnation | None:
        """Return the member whose recovery query for a shard this node has answered last, or None."""
        return self._requesters.get(shard_id)

    def add(self, shard_id: ShardId, requester: Incarnation) -> None:
        self._requesters[shard_id] = requester
        if len(self._requesters) > FENCED_MAX_COUNT:
            del self._requesters[next(iter(self._requesters))]

    def remove(self, shard_id: ShardId, requester: Incarnation) -> None:
        """Lift the fence of a shard, unless another node has requested it since."""
        current = self._requesters.get(shard_id)
        if current is not None and current.node == requester.node:
            del self._requesters[shard_id]

    def forget_requester(self, member: Incarnation) -> None:
        """Accept jobs from live primaries again, because the unfinished takeovers of `member` are cancelled."""
        for shard_id, requester in list(self._requesters.items()):
            if requester == member and shard_id.primary in self._member_list:
                del self._requesters[shard_id]

    def clear(self) -> None:
        self._requesters.clear()


# --- rejected ---------------------------------------------------------------------------------------------------------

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
