"""Checks that a job runs only in a pool that serves its queue, and that no pool gets too many jobs (guarantee P3)."""

from collections import Counter

from zhero._model.schema.effects import Start
from zhero._model.schema.entries import Assigned
from zhero._model.schema.ids import JobId
from zhero._model.schema.messages import AssignJobs, Frame
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK, WORKFLOW_TASK
from zhero._model.schema.values import Run

from ..processes.executor import count_slots
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .definitions import DefinitionHistory
from .job_history import JobHistory


class QueueChecker:
    """A checker that verifies where the jobs of named queues run. Faults are no exemption."""

    def __init__(self, definitions: DefinitionHistory, fault_window_us: int, coverage: Counter[str]) -> None:
        self._definitions = definitions
        self._fault_window_us = fault_window_us
        self._coverage = coverage

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check that each pool has room for the jobs that the engine passes to the executor in this step.

        Raises:
            InvariantViolation: A pool gets more jobs than it has ever offered to accept.
        """
        executor = node.executor
        if not executor.pools.named:
            return
        # While a local assignment waits for its commit, another primary can take the slot. The job then waits in the
        # executor, so only the jobs that were assigned in this step must fit.
        assigned = _assigned_jobs(step)
        runs = [run for effect in step.effects if isinstance(effect, Start) for run in effect.runs]
        added = [run for run in runs if run.job in assigned]
        for pool in dict.fromkeys(run.pool for run in added):
            count = count_slots(run for run in added if run.pool == pool)
            total, capacity = count + executor.jobs_count(pool), executor.max_capacities[pool]
            if total > capacity:
                raise InvariantViolation(
                    f"P3: pool {pool!r} of {node.address} has {total} jobs, but accepts {capacity}"
                )
            self._coverage["queue: all slots taken"] += total == capacity and pool in executor.pools.named

    def on_run_start(self, history: JobHistory, run: Run, node: SimNode, at_us: int) -> None:
        """Check that a job starts in the pool of its queue.

        Raises:
            InvariantViolation: The pool does not serve the job's queue.
        """
        pools = node.executor.pools
        if history.scope == "all" or history.task in (WORKFLOW_TASK, SCHEDULE_TASK) or pools.names == [""]:
            return
        queues = self._possible_queues(history, run, history.assigned_us or at_us)
        if all(pools.pool_of(queue) != run.pool for queue in queues):
            raise InvariantViolation(
                f"P3: a job of the queue {' or '.join(sorted(queues))} started in pool {run.pool!r} of {node.address}",
                run.job,
            )
        self._coverage["queue: job in a pool of its own"] += run.pool in pools.named

    def _possible_queues(self, history: JobHistory, run: Run, assigned_us: int) -> set[str]:
        """Return the queues that the job may have had when it was assigned."""
        # A duplicate of a unique job may have replaced its options.
        enqueues = history.enqueues if history.group is None else history.group.enqueues
        chosen = {enqueue.call.queue for enqueue in enqueues} or {""}
        if "" not in chosen:
            return chosen
        versions = self._definitions.versions_since(history.task, assigned_us - self._fault_window_us)
        return (chosen - {""}) | {spec.queue for spec in versions}


def _assigned_jobs(step: TraceStep) -> set[JobId]:
    """Return the jobs that the node has assigned in a step, or has received from another primary."""
    messages = step.argument.reliable if isinstance(step.argument, Frame) else ()
    batches = [batch for message in messages if isinstance(message, AssignJobs) for batch in message.batches]
    received = {job for batch in batches for job, _ in batch.jobs}
    return received | {job for _, entry in step.entries if isinstance(entry, Assigned) for job in entry.jobs}
