"""Execution of workflows: starting steps, passing results between them, and finishing the workflow.

A workflow consists of jobs in the delayed shard: a *root job* for the whole workflow, and one job for each step.

- A step with dependencies is WAITING. When the dependencies have succeeded, a `Replaced` entry adds their results to
  the step's arguments and makes the step due. The step then runs like any other job.
- A successful step is COMPLETED. It stays in the shard with its result until the workflow ends.
- A *mapped* step runs one job for each element of a list. When all these jobs have succeeded, the list of their results
  becomes the step's result.
- A *cleanup* step starts when no other step is running or can start. If its arguments reflect a failure, its result is
  *provisional*: ordinary steps do not receive the result, and the step runs again after a successful retry.
- The root job succeeds when all steps have succeeded. If no step can run any more, the root job becomes a failed job
  that names the failed step. Steps that depend on the failed step keep waiting, so a retry continues from there.
- When the root job has left the shard, the workflow has *ended*, and its other jobs are removed. If the workflow was
  cancelled, its cleanup steps run first.

The primary makes these decisions and records them as log entries. Its graph of each workflow is only a cache, so a new
primary can continue from the jobs alone.
"""

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial

from zhero._model.rules.codec import ValueCodec
from zhero._model.schema.entries import (
    Adopted,
    Done,
    MarkedFailed,
    Put,
    Replaced,
    Revived,
    StepCompleted,
    Unassigned,
)
from zhero._model.schema.ids import JobId, step_id
from zhero._model.schema.limits import STEPS_MAX_COUNT, Limits
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import CANNOT_START, SUCCEEDED, Failure, Header, JobState, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS, PROVISIONAL, StepSpec

from ...membership.member_list import MemberList
from ...replication.log import LocalShards, ShardLog
from ...replication.roles import Role
from ...shard.batches import split_batch
from ..final_entries import append_final
from ..remains import discard_failed_job
from ..waiters import Waiters
from .graph import MappedStep, WorkflowGraph, record_of, step_of
from .step_values import InputTooLarge, StepInputs, could_not_start, describe_failure, is_not_kept, not_kept, unusable

STEPS_PER_ITERATION = 200
"""Maximum number of workflow steps that are started or cleaned up in one iteration of the event loop."""
MEMORY_SHARE_PERCENT = 50
"""The share of `max_bytes` up to which workflows start steps freely. The rest is left for new jobs."""
WINDOW_BYTES = 256 * 1024
"""The total size of the arguments of the steps that a workflow can keep active when that share is used up."""
THROTTLE_MS = 1_000
"""How often a workflow that waits for memory checks again, in addition to the checks when its jobs finish."""

_QUEUED = (JobState.READY, JobState.DELAYED)
_IN_FLIGHT = (JobState.ASSIGNED, JobState.RUNNING)
_SKIPPED = Outcome(Status.SKIPPED, failure=Failure("Skip", "a step whose result it needs was skipped"))
_ADVICE = "(max_payload): store large data elsewhere and return its key"


def revive_flow(log: ShardLog, flow: JobId) -> None:
    """Reactivate a failed workflow, because one of its steps is being retried.

    The workflow is removed from the failed jobs and waits for its steps again.
    """
    if flow in log.shard.dead:
        log.append(Revived(flow))
        _suspend(log, flow)


def has_nothing_to_retry(log: ShardLog, job: JobId) -> bool:
    """Return whether `job` is a failed workflow without a failed step. A cancelled or discarded step is gone."""
    jobs = log.shard.steps.jobs.get(job)
    return jobs is not None and not any(other != job and _is_retried_with_flow(log, other) for other in jobs)


def _is_retried_with_flow(log: ShardLog, job: JobId) -> bool:
    """Return whether a step is a failed job. A lost step may have taken effect, so it needs a retry of its own."""
    record = log.shard.dead.get(job)
    return record is not None and (record.outcome is None or record.outcome.status is not Status.LOST)


def remove_failed_job(log: ShardLog, job: JobId) -> None:
    """Delete a failed job. If it is a failed workflow, its steps are deleted too."""
    shard = log.shard
    # `WorkflowRunner` removes the other steps. It keeps failed cleanup steps, because nothing else shows their failure
    # if their workflow was cancelled.
    for other in [other for other in shard.steps.jobs.get(job, ()) if other in shard.dead]:
        if step_of(shard, other).is_cleanup:
            discard_failed_job(log, other)
    discard_failed_job(log, job)


def _suspend(log: ShardLog, job: JobId) -> None:
    """Make a queued job of a workflow wait for other steps again."""
    log.append(Replaced(job, log.shard.jobs.record_of(job).params, NEVER_MS))


@dataclass(eq=False, repr=False)
class WorkflowRunner:
    """The component that advances the workflows in this node's shards.

    Args:
        has_all_jobs: Returns whether this node has finished merging in the jobs that it took over from other nodes.
        cancel: Cancels an unfinished job.
    """

    _member_list: MemberList
    _shards: LocalShards
    _waiters: Waiters
    _limits: Limits
    _codec: ValueCodec
    _has_all_jobs: Callable[[], bool]
    _cancel: Callable[[ShardLog, JobId, int], object]

    def __post_init__(self) -> None:
        self._budget = STEPS_PER_ITERATION  # steps that may still be processed in this loop iteration
        self._budget_at_ms = 0  # when the budget was last renewed
        self.resume_at_ms: int | None = None  # when to continue with deferred work; None if there is none

    @property
    def _inputs(self) -> StepInputs:
        return StepInputs(self._codec, self._limits.payload_max_bytes)

    @property
    def has_changes(self) -> bool:
        """Whether any workflow job has changed since the last call of `process_pending`."""
        return any(log.shard.steps.changed for log in self._shards.logs)

    def process_pending(self, log: ShardLog, now_ms: int) -> None:
        """Advance the workflows in a shard.

        Only two kinds of workflow are processed: those whose jobs have changed, and those that an earlier call could
        not process completely.
        """
        steps = log.shard.steps
        if log.role is not Role.SERVING or not self._has_all_jobs():
            self.resume_at_ms = None  # the engine calls this method again when the shard is usable
            return
        if not steps.deferred or now_ms != self._budget_at_ms:
            self._budget, self._budget_at_ms = STEPS_PER_ITERATION, now_ms
        if not steps.deferred or self.resume_at_ms is None or now_ms >= self.resume_at_ms:
            deferred, steps.deferred, self.resume_at_ms = steps.deferred, {}, None
            for flow in deferred:
                steps.changed.setdefault(flow, {})
        while steps.changed:
            changed, steps.changed = steps.changed, {}
            for flow, jobs in changed.items():
                self._process_flow(log, flow, jobs, now_ms)

    def _process_flow(self, log: ShardLog, flow: JobId, changed: Collection[JobId], now_ms: int) -> None:
        if flow not in log.shard.steps.jobs:
            return
        graph = log.shard.steps.graphs[flow] = self._updated_graph(log, flow, changed, now_ms)
        if graph.has_ended:
            self._wind_down(log, graph, now_ms)
        else:
            self._advance(log, graph, now_ms)

    def _defer(self, log: ShardLog, flow: JobId, at_ms: int) -> None:
        log.shard.steps.deferred[flow] = None
        self.resume_at_ms = at_ms if self.resume_at_ms is None else min(self.resume_at_ms, at_ms)

    # --- following changes --------------------------------------------------------------------------------------------

    def _updated_graph(self, log: ShardLog, flow: JobId, changed: Collection[JobId], now_ms: int) -> WorkflowGraph:
        shard, graph = log.shard, log.shard.steps.graphs.get(flow)
        if not isinstance(graph, WorkflowGraph):
            return self._new_graph(log, flow, now_ms)
        _suspend_unstarted(log, [job for job in changed if job in graph.dead])
        if not all(map(graph.can_update, changed)):
            return self._new_graph(log, flow, now_ms)
        for job in changed:
            if graph.update(job) and job in shard.steps.completed:
                self._handle_success(log, graph, job, now_ms)
        return graph

    def _new_graph(self, log: ShardLog, flow: JobId, now_ms: int) -> WorkflowGraph:
        shard = log.shard
        jobs = list(shard.steps.jobs[flow])
        if shard.jobs.state(flow) in _QUEUED:  # A user has retried the whole workflow.
            _suspend(log, flow)
            for job in jobs:
                if _is_retried_with_flow(log, job):
                    log.append(Revived(job))
                    # The outcome of the retry decides whether a cleanup step runs, and with which arguments.
                    if step_of(shard, job).is_cleanup:
                        _suspend(log, job)
        _suspend_unstarted(log, jobs)
        graph = WorkflowGraph(shard, flow)
        failed = [
            job for job in jobs if job in shard.steps.completed and self._fail_if_unusable(log, graph, job, now_ms)
        ]
        for number in {step_of(shard, job).number for job in failed}:
            self._withdraw_result(log, graph, number, now_ms)
        return WorkflowGraph(shard, flow) if failed else graph

    def _handle_success(self, log: ShardLog, graph: WorkflowGraph, job: JobId, now_ms: int) -> None:
        if self._fail_if_unusable(log, graph, job, now_ms):
            return
        step = step_of(log.shard, job)
        if not step.is_element:
            graph.handle_success(step.number)
        elif (mapped := graph.mapped.get(step.number)) is not None:
            mapped.pending.discard(job)
            if not mapped.pending:
                self._gather(log, graph, step.number, now_ms)

    def _fail_if_unusable(self, log: ShardLog, graph: WorkflowGraph, job: JobId, now_ms: int) -> bool:
        """Fail a completed step that has no result although another step needs it. Return whether the step failed.

        Only steps that zhero 0.2.0 has stored can be in this state.
        """
        outcome = log.shard.jobs.record_of(job).outcome
        if outcome is None or outcome.failure is None or outcome.status is Status.SKIPPED or is_not_kept(outcome):
            return False
        if step_of(log.shard, job).number not in graph.consumers:
            return False
        self._finish_without_run(log, graph, job, unusable(outcome.failure), now_ms)
        return True

    def _withdraw_result(self, log: ShardLog, graph: WorkflowGraph, number: int, now_ms: int) -> None:
        """Take back the None that zhero 0.2.0 has stored in place of the unusable result of step `number`."""
        if graph.jobs.get(number) in log.shard.steps.completed:  # a mapped step, whose list contains the None
            self._reject_step(log, graph, number, "the result of one of the step's jobs is unusable", now_ms)
        for consumer in graph.consumers[number]:
            if consumer and log.shard.jobs.state(graph.jobs[consumer]) in _QUEUED:
                _suspend(log, graph.jobs[consumer])

    # --- starting steps -----------------------------------------------------------------------------------------------

    def _advance(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        """Start the steps that can start, and finish the workflow if there are none and no step is active."""
        flow = graph.flow
        if flow in log.shard.dead and graph.dead and not graph.active:
            return  # The workflow has failed, and no step was retried since.
        while self._start_steps(log, graph, now_ms) and not graph.active:
            if graph.provisional and not graph.has_failed():
                graph = self._reset_provisional(log, graph)
                continue
            cleanups = graph.runnable_cleanups()
            if cleanups:
                graph.ready.extendleft(reversed(cleanups))
            elif graph.blocked[0]:
                self._fail(log, graph, now_ms)
                return
            else:
                self._succeed(log, graph, now_ms)
                return
        if graph.active:
            revive_flow(log, flow)

    def _reset_provisional(self, log: ShardLog, graph: WorkflowGraph) -> WorkflowGraph:
        """Make the cleanup steps with provisional results wait again, and return the workflow's new graph."""
        for number in sorted(graph.provisional):
            job = graph.jobs[number]
            # The transition table leads out of the state COMPLETED only through an assignment.
            log.append(Adopted([job], [log.shard.jobs.record_of(job).attempt + 1], self._member_list.local.incarnation))
            log.append(Unassigned([job]))
            _suspend(log, job)
        log.shard.steps.graphs[graph.flow] = graph = WorkflowGraph(log.shard, graph.flow)
        return graph

    def _start_steps(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> bool:
        """Start the ready steps and elements. Return False if some of them were deferred."""
        dead_max_bytes = self._limits.jobs_max_bytes * MEMORY_SHARE_PERCENT // 100
        while graph.ready or graph.unqueued:
            is_cleanup = bool(graph.ready) and graph.ready[0] in graph.cleanups
            # Let the workflow fail before its failed jobs fill the node. A retry continues with the remaining steps.
            if not (is_cleanup or graph.has_ended) and log.shard.steps.sizes[graph.flow].dead_bytes > dead_max_bytes:
                break
            if self._budget <= 0 or self._free_bytes(graph) <= 0:
                self._defer(log, graph.flow, now_ms + (1 if self._budget <= 0 else THROTTLE_MS))
                return False
            if graph.ready:
                self._budget -= 1
                self._start_step(log, graph, graph.ready.popleft(), now_ms)
            else:
                self._enqueue_elements(log, graph, now_ms)
        return True

    def _free_bytes(self, graph: WorkflowGraph) -> int:
        """Return how many bytes of arguments the workflow may add to the shard now.

        Each step and each element gets its own copy of its arguments, so a workflow can multiply the size of a value.
        """
        share = self._limits.jobs_max_bytes * MEMORY_SHARE_PERCENT // 100
        return max(share - self._shards.kept_bytes, WINDOW_BYTES - graph.active_bytes)

    def _start_step(self, log: ShardLog, graph: WorkflowGraph, number: int, now_ms: int) -> None:
        """Start a workflow step. The results of the step's dependencies are added to its arguments."""
        if number not in graph.blocked:
            return  # The step was cancelled after it had become ready.
        job = graph.jobs[number]
        step = step_of(log.shard, job)
        if self._inputs.lacks_value(graph, step):
            self._finish_without_run(log, graph, job, _SKIPPED, now_ms)
            graph.handle_success(number)
            return
        try:
            params = self._inputs.params(graph, job)
        except InputTooLarge as error:
            reason = (
                f"the step's arguments, including the results of earlier steps, are at least {error.size_bytes} bytes, "
                f"more than the {self._limits.payload_max_bytes} allowed {_ADVICE}"
            )
            self._reject_step(log, graph, number, reason, now_ms)
            return
        if step.each:
            self._start_mapped_step(log, graph, step, params, now_ms)
        else:
            record = log.shard.jobs.record_of(job)
            header = _marked_header(record.header, graph.would_be_provisional(step))
            if record.header.expires_ms:  # The step is due only now.
                header = replace(header or record.header, due_after_ms=now_ms + step.delay_ms - record.enqueued_at_ms)
            log.append(Replaced(job, params, _due_at_ms(step, now_ms), header=header))
            graph.update(job)

    def _start_mapped_step(
        self, log: ShardLog, graph: WorkflowGraph, step: StepSpec, params: bytes, now_ms: int
    ) -> None:
        """Start a step that runs once for each element of a list. `params` are the arguments that all jobs share."""
        elements, max_bytes = self._inputs.elements(graph, step), self._limits.payload_max_bytes
        if elements is None:
            problem = "is not a list"
        elif len(elements) > STEPS_MAX_COUNT:
            problem = f"is a list of {len(elements)} elements (the limit is {STEPS_MAX_COUNT})"
        elif len(params) + max(map(len, elements), default=0) > max_bytes:
            problem = f"has an element that makes the arguments larger than the {max_bytes} bytes allowed {_ADVICE}"
        else:
            jobs = [step_id(step.flow, step.number, position) for position in range(len(elements))]
            known = set(log.shard.known_jobs(jobs))  # already enqueued by this primary or an earlier one
            new = deque([(job, element) for job, element in zip(jobs, elements, strict=True) if job not in known])
            pending = {job for job in jobs if job not in log.shard.steps.completed}
            each = next(item for item in step.inputs if item.name == step.each)
            skipped = {jobs[position] for position in self._inputs.skipped_items(graph, each)}
            graph.mapped[step.number] = MappedStep(jobs, pending, new, params, skipped)
            if new:
                graph.unqueued.append(step.number)
            if not pending:
                self._gather(log, graph, step.number, now_ms)
            return
        self._reject_step(
            log, graph, step.number, f"cannot run the step for each element: {step.each} {problem}", now_ms
        )

    def _enqueue_elements(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        """Enqueue the next jobs of a mapped step, as many as the loop iteration and the free memory allow."""
        number = graph.unqueued[0]
        mapped, free_bytes = graph.mapped[number], self._free_bytes(graph)
        jobs, size = list[tuple[JobId, bytes]](), 0
        while mapped.unqueued and len(jobs) < self._budget and size < free_bytes:
            job, element = mapped.unqueued.popleft()
            jobs.append((job, mapped.params + element))
            size += len(jobs[-1][1])
        self._budget -= len(jobs)
        if not mapped.unqueued:
            graph.unqueued.popleft()
        header, step = log.shard.jobs.record_of(graph.jobs[number]).header, step_of(log.shard, graph.jobs[number])
        spec = self._member_list.job_specs.get(header.task)
        element_step = StepSpec(
            step.flow, number, is_element=True, retries=step.retries, is_result_used=number in graph.consumers
        )
        header = replace(header, step=element_step, limits=() if spec is None else spec.limits)
        parts = split_batch(jobs, size)
        for part in parts:
            log.append(Put(header, part, now_ms, _due_at_ms(step, now_ms), header.once, part is not parts[-1]))
        for job, _ in jobs:
            if job in mapped.skipped:
                self._finish_without_run(log, graph, job, _SKIPPED, now_ms)
                self._handle_success(log, graph, job, now_ms)
            else:
                graph.update(job)

    # --- finishing steps ----------------------------------------------------------------------------------------------

    def _gather(self, log: ShardLog, graph: WorkflowGraph, number: int, now_ms: int) -> None:
        """Complete a mapped step after all its jobs have succeeded. Its result is the list of their results."""
        jobs, consumers = graph.mapped.pop(number).jobs, graph.consumers.get(number)
        outcome = not_kept("no step of the workflow uses this result")
        try:
            if consumers:
                outcome = Outcome(Status.SUCCEEDED, self._inputs.joined_results(graph, jobs))
        except InputTooLarge as error:
            reason = (
                f"the results of the step's jobs total at least {error.size_bytes} bytes, more than the "
                f"{self._limits.payload_max_bytes} allowed {_ADVICE}"
            )
            if consumers != {0}:
                self._reject_step(log, graph, number, reason, now_ms)
                return
            # All work is done, and no retry could shorten the list. As for any job with too large a result, only the
            # caller that asks for the result gets an error.
            outcome = not_kept(reason)
        self._finish_without_run(log, graph, graph.jobs[number], outcome, now_ms)
        graph.handle_success(number)

    def _finish_without_run(
        self, log: ShardLog, graph: WorkflowGraph, job: JobId, outcome: Outcome, now_ms: int
    ) -> None:
        # The transition table requires an assignment first, so the primary assigns the job to itself.
        attempt = log.shard.jobs.record_of(job).attempt + 1
        log.append(Adopted([job], [attempt], self._member_list.local.incarnation))
        if outcome.status in (Status.SUCCEEDED, Status.SKIPPED):
            log.append(StepCompleted(job, outcome, now_ms))
        else:
            append_final(log, MarkedFailed(job, outcome, now_ms))
        graph.update(job)

    def _reject_step(self, log: ShardLog, graph: WorkflowGraph, number: int, reason: str, now_ms: int) -> None:
        """Mark a workflow step as failed without running it. `reason` becomes the error message.

        This is used when the step's input is invalid or too large, or when its combined result is too large.
        """
        self._finish_without_run(
            log, graph, graph.jobs[number], Outcome(Status.FAILED, b"", Failure(CANNOT_START, reason)), now_ms
        )

    # --- finishing a workflow -----------------------------------------------------------------------------------------

    def _succeed(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        shard, flow = log.shard, graph.flow
        revive_flow(log, flow)
        sources = [number for step_input in step_of(shard, flow).inputs for number in step_input.steps]
        outcome = shard.jobs.record_of(graph.jobs[sources[0]]).outcome if sources else None
        if outcome is None or outcome.status is Status.SKIPPED:
            outcome = SUCCEEDED
        append_final(log, Done([flow], [outcome], now_ms))

    def _fail(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        """Mark a workflow as failed, because none of its steps can run any more.

        The waiting steps are kept, so that a user can retry the workflow.
        """
        if log.shard.jobs.state(graph.flow) is not JobState.WAITING:
            return
        failure = describe_failure(graph)
        self._finish_without_run(log, graph, graph.flow, Outcome(Status.FAILED, b"", failure), now_ms)
        for number in graph.blocked:
            job = graph.jobs[number]
            if number and self._waiters.is_awaited(job):
                outcome = Outcome(Status.CANCELLED, b"", failure)
                log.when_committed(self._limits.backups, partial(self._waiters.handle_job_finished, job, outcome, None))

    def _wind_down(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        """Cancel the steps of a workflow that has ended, run its remaining cleanup steps, and remove its jobs."""
        while self._remove_steps(log, graph, now_ms) and graph.cleanups:
            if not graph.ready:
                if graph.active:
                    return
                outcome = log.shard.results.outcome(graph.flow)
                # After a merge, a workflow that has succeeded in the other shard can still have waiting steps here.
                if outcome is None or outcome.status is not Status.SUCCEEDED:
                    graph.ready.extend(graph.runnable_cleanups())
            if not graph.ready:
                self._finish_all(log, graph, {graph.jobs[number]: Status.SKIPPED for number in graph.cleanups}, now_ms)
            elif not self._start_steps(log, graph, now_ms):
                return
            if not graph.cleanups:
                graph.unchecked = deque(log.shard.steps.jobs.get(graph.flow, ()))

    def _remove_steps(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> bool:
        """Remove the jobs that a workflow no longer needs after it has ended. Return False if some were deferred.

        Completed steps get the final status "succeeded", failed steps are removed from the failed jobs, and all other
        steps are cancelled.
        """
        shard, statuses = log.shard, dict[JobId, Status]()
        while graph.unchecked and self._budget > 0:
            job = graph.unchecked.popleft()
            if job not in shard or job in statuses:
                continue
            record, step = record_of(shard, job), step_of(shard, job)
            is_completed = record.state is JobState.COMPLETED
            # The waiting cleanup steps receive results and errors, and the elements of a mapped step are found by it.
            is_input = bool(graph.cleanups) and (is_completed or record.state is JobState.DEAD or bool(step.each))
            if is_input or (step.is_cleanup and not is_completed):
                continue
            self._budget -= 1
            if record.state is JobState.DEAD:
                discard_failed_job(log, job)
                graph.update(job)
            elif record.state not in _IN_FLIGHT:
                statuses[job] = Status.SUCCEEDED if is_completed else Status.CANCELLED
            elif not record.cancel_requested:
                self._cancel(log, job, now_ms)
        is_done = not graph.unchecked
        self._finish_all(log, graph, statuses, now_ms)
        if not is_done:
            self._defer(log, graph.flow, now_ms + 1)
        return is_done

    def _finish_all(self, log: ShardLog, graph: WorkflowGraph, statuses: dict[JobId, Status], now_ms: int) -> None:
        if statuses:
            outcomes = [SUCCEEDED if status is Status.SUCCEEDED else Outcome(status) for status in statuses.values()]
            append_final(log, Done(list(statuses), outcomes, now_ms))
            for job in statuses:
                graph.update(job)


def _suspend_unstarted(log: ShardLog, jobs: Collection[JobId]) -> None:
    """Make the retried steps among `jobs` wait again if they had failed before they received their arguments."""
    for job in jobs:
        record = log.shard.jobs.record(job)
        outcome = record.outcome if record is not None and record.state is JobState.READY else None
        if outcome is not None and could_not_start(outcome.failure):
            _suspend(log, job)


def _marked_header(header: Header, is_provisional: bool) -> Header | None:
    """Return `header` with or without the mark `PROVISIONAL`, or None if it needs no change."""
    if (PROVISIONAL in header.carried) == is_provisional:
        return None
    others = tuple([pair for pair in header.carried if pair != PROVISIONAL])
    return replace(header, carried=(*others, PROVISIONAL) if is_provisional else others)


def _due_at_ms(step: StepSpec, now_ms: int) -> int:
    return deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0
