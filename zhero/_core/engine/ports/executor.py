"""The engine's interface to the executor, which runs the task code."""

from collections.abc import Callable, Collection, Mapping, Sequence

from zhero._model.rules.policies import Policies
from zhero._model.rules.releases import Feature
from zhero._model.schema.effects import Effect
from zhero._model.schema.ids import JobId
from zhero._model.schema.queues import ANY_QUEUE
from zhero._model.schema.values import ProgressReport, Run, RunReport
from zhero._model.schema.waits import FullTasks

from ..components import Components
from ..rounds import Rounds


class ExecutorPort:
    """Takes the executor's reports, and answers its questions.

    Attributes:
        may_start: Returns whether the executor may start a job with this header now. Ask just before its code begins.
        cannot_restart: Returns whether an interruption would end a job with this header for good.
    """

    def __init__(self, parts: Components, rounds: Rounds) -> None:
        self._parts = parts
        self._rounds = rounds
        self.may_start = parts.members.may_start_here
        self.cannot_restart = parts.members.cannot_restart

    def set_capacity(
        self, count: int, now_ms: int, ahead: int = 0, waiting: int = 0, pool: str = ANY_QUEUE, *, more: bool = False
    ) -> list[Effect]:
        """Set how many unfinished jobs a slot pool of the executor accepts at once.

        Args:
            ahead: How many of the `count` jobs are prefetched. The executor accepts more jobs than it can run at once
                if it finishes jobs quickly. This number also corrects the slots for which the items of batch tasks
                count (`_model/schema/batching.py`) to those that their calls use, and can then be negative.
            waiting: How many running jobs, in all pools, are waiting for another job's result.
        """
        return self._rounds.job_input(now_ms, more, self._set_capacity, count, ahead, waiting, pool)

    def _set_capacity(self, count: int, ahead: int, waiting: int, pool: str) -> None:
        self._parts.remaining_jobs.has_awaiting_runs = waiting > 0
        local = self._parts.members.local
        had_workers, slot_pool = local.has_workers, local.pools[pool]
        local.slots += count - ahead - slot_pool.slots
        slot_pool.slots = count - ahead
        # No prefetching in majority mode: a prefetched job could start after the quorum lease has expired.
        previous, flow = slot_pool.capacity, self._parts.worker.capacity.flows[pool]
        slot_pool.capacity = min(count, slot_pool.slots) if self._parts.majority.is_enabled else count
        if flow.items.counts and slot_pool.capacity > previous and self._parts.worker.capacity.accepts_jobs:
            flow.announce_capacity()
        self._parts.named_queues.handle_local_slots()
        if local.has_workers != had_workers:
            self._parts.members.clear_matches()
            self._parts.effects.pending_work.cluster = True

    def set_full_tasks(self, full_tasks: FullTasks, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Set the tasks of which the executor starts no further job. It returns those that it still gets."""
        return self._rounds.job_input(now_ms, more, self._parts.worker.capacity.set_full_tasks, full_tasks)

    def may_return_full(self) -> bool:
        """Return whether every primary keeps the returned jobs of a full task, instead of assigning them again."""
        return not self._parts.members.lacking(Feature.FULL_TASKS)

    def handle_started(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the executor has started these jobs."""
        return self._rounds.job_input(now_ms, more, self._parts.results.handle_local_started, jobs, now_ms)

    def handle_progress(
        self, updates: Mapping[JobId, ProgressReport], now_ms: int, *, more: bool = False
    ) -> list[Effect]:
        """Record the progress of running jobs. Only the latest report counts, so the runtime can skip updates."""
        return self._rounds.job_input(now_ms, more, self._parts.results.handle_local_progress, updates, now_ms)

    def handle_finished(self, reports: Sequence[RunReport], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Handle the results of jobs that the executor has finished. The result of a job that is unknown is ignored."""
        return self._rounds.job_input(now_ms, more, self._parts.results.handle_local_finished, reports, now_ms)

    def handle_returned(self, jobs: Sequence[JobId], now_ms: int, *, more: bool = False) -> list[Effect]:
        """Requeue prefetched jobs that the executor has dropped without starting them. `can_return` must allow each."""
        return self._rounds.job_input(now_ms, more, self._parts.results.handle_local_returned, jobs, now_ms)

    def handle_cannot_stop(self, job: JobId, now_ms: int) -> list[Effect]:
        """Record that the executor cannot stop this job, so the job will run until it finishes."""
        return self._rounds.cluster_input(now_ms, self._parts.results.handle_local_cannot_stop, job)

    def must_delay_starts(self, now_ms: int) -> bool:
        """Return whether the executor must keep its jobs queued. Ask just before a task's code begins.

        After a stall, the executor may get to its next job before the engine gets any input.
        """
        paused_ms = self._parts.membership.detector.pause_until(now_ms)
        return paused_ms >= self._parts.profile.pause_ms or self._parts.readiness.why_not_start is not None

    @property
    def policies(self) -> Policies:
        """The current policy of each task. The mapping is replaced whenever one of them changes."""
        return self._parts.shards.policies

    def is_paused(self, run: Run) -> bool:
        """Return whether a pause rule applies to a job that this node has accepted."""
        return self._parts.members.pauses.applies_to(run.header, run.params, self.policies)

    def can_return(self, job: JobId) -> bool:
        """Return whether a job that the executor has not started may go back to its primary now."""
        return self._parts.worker.runs.can_return(job)

    def set_cold(self, is_cold: bool) -> None:
        """Set whether this node would have to start a fork server for a job that runs in a child process."""
        self._parts.members.local.is_cold = is_cold

    def set_unreported_source(self, unreported_jobs: Callable[[], Collection[JobId]]) -> None:
        """Set the function that returns the jobs whose start or result the runtime has yet to pass to the engine."""
        self._parts.worker.primary_changes.unreported_jobs = unreported_jobs
