"""Execution of workflows: starting steps, passing results between them, and finishing the workflow.

A workflow consists of jobs in the shard of the delayed queue: a *root job* for the whole workflow, and one job for each
step.

- A step with dependencies is delayed until `FAR_FUTURE_MS`. When the dependencies have succeeded, a `Replaced` entry
  adds their results to the step's arguments and makes the step due. The step then runs like any other job.
- A successful step stays in the shard with its result until the workflow ends (`RetryAt` with a far-future time).
- A *mapped* step runs one job for each element of a list. When all these jobs have succeeded, the list of their results
  becomes the step's result.
- The root job succeeds when all steps have succeeded. If no step can run any more, the root job becomes a dead letter
  that names the failed step. Steps that depend on the failed step keep waiting, so a retry continues from there.

The primary makes these decisions and records them as log entries, without polling. Its graph of each workflow is only a
cache, so a new primary can continue from the jobs alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from ..jobs.batches import split_batch
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..limits import STEPS_MAX_COUNT, Limits
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..schema.entries import Adopted, DeadLettered, DeadLetterRemoved, Done, Put, Replaced, RetryAt, Revived
from ..schema.ids import JobId, step_id
from ..schema.payloads import ENCODED_NONE
from ..schema.records import JobRecord
from ..schema.timestamps import deadline_after
from ..schema.values import SUCCEEDED, Failure, JobState, Outcome, Status
from ..schema.workflows import FAR_FUTURE_MS, StepSpec
from .graph import CANNOT_START, WorkflowGraph, can_run, describe_failure, record_of, result_of, step_of
from .waiters import Waiters

_CANCELLED = Outcome(Status.CANCELLED)
STEPS_PER_ITERATION = 200
"""Maximum number of workflow steps that are started or cleaned up in one iteration of the event loop."""


@dataclass(frozen=True, slots=True)
class ValueCodec:
    """Operations on encoded values. The runtime supplies them, because the core cannot decode values.

    Attributes:
        fill: Adds `(name, encoded value)` pairs to encoded arguments.
        join: Combines encoded values into an encoded list.
        split: Returns the encoded elements of an encoded list, or None if the value is not a list.
    """

    fill: Callable[[bytes, Sequence[tuple[str, bytes]]], bytes]
    join: Callable[[Sequence[bytes]], bytes]
    split: Callable[[bytes], list[bytes] | None]


NO_VALUE_CODEC = ValueCodec(lambda params, step_input: params, lambda values: ENCODED_NONE, lambda value: None)
"""The default `ValueCodec` of an engine that cannot decode values. It passes no results between workflow steps."""


def revive_flow(log: ShardLog, flow: JobId) -> None:
    """Reactivate a failed workflow, because one of its steps is being retried.

    The workflow is removed from the dead letters and waits for its steps again.
    """
    if flow in log.shard.dead:
        log.append(Revived(flow))
        log.append(Replaced(flow, log.shard.record_of(flow).params, FAR_FUTURE_MS))


class WorkflowRunner:
    """The component that advances the workflows in this node's shards.

    Args:
        has_all_jobs: Returns whether this node has finished merging in the jobs that it took over from other nodes.
        cancel: Cancels an unfinished job.
    """

    def __init__(
        self,
        member_list: MemberList,
        shards: LocalShards,
        waiters: Waiters,
        limits: Limits,
        codec: ValueCodec,
        has_all_jobs: Callable[[], bool],
        cancel: Callable[[ShardLog, JobId, int], object],
    ) -> None:
        self._member_list = member_list
        self._shards = shards
        self._waiters = waiters
        self._limits = limits
        self._codec = codec
        self._has_all_jobs = has_all_jobs
        self._cancel = cancel
        self._graphs: dict[JobId, WorkflowGraph] = {}
        self._budget = STEPS_PER_ITERATION  # steps that may still be processed in this loop iteration
        self.resume_at_ms: int | None = None  # when to continue with deferred work; None if there is none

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
        if not steps.deferred or self.resume_at_ms is None or now_ms >= self.resume_at_ms:
            self._budget = STEPS_PER_ITERATION
            deferred, steps.deferred = steps.deferred, {}
            for flow in deferred:
                steps.changed.setdefault(flow, {})
        while steps.changed:
            changed, steps.changed = steps.changed, {}
            for flow, jobs in changed.items():
                if flow in log.shard:
                    self._advance(log, flow, jobs, now_ms)
                else:
                    self._graphs.pop(flow, None)
                    self._finish_remaining(log, flow, now_ms)
        self.resume_at_ms = now_ms + 1 if steps.deferred else None

    def _advance(self, log: ShardLog, flow: JobId, changed: Iterable[JobId], now_ms: int) -> None:
        graph = self._graphs.get(flow)
        succeeded = None if graph is None or graph.shard is not log.shard else graph.apply_changes(flow, changed)
        if graph is None or succeeded is None:
            self._resume_retried(log, flow)
            graph = self._graphs[flow] = WorkflowGraph(log.shard, flow)
        for record in succeeded or ():
            self._handle_success(log, graph, record, now_ms)
        while True:
            while graph.ready or graph.unqueued_elements:
                if self._budget <= 0:
                    log.shard.steps.deferred[flow] = None
                    return
                if graph.unqueued_elements:
                    self._enqueue_elements(log, graph, now_ms)
                else:
                    self._budget -= 1
                    self._start_step(log, graph, graph.ready.popleft(), now_ms)
            if graph.active:
                return
            if not graph.blocked[0]:
                revive_flow(log, flow)
                (step_input,) = step_of(log.shard, flow).inputs or (None,)
                result = ENCODED_NONE if step_input is None else self._result(log.shard, graph, step_input.steps[0])
                log.append(Done([flow], [Outcome(Status.SUCCEEDED, result)], now_ms))
                return
            graph.ready.extend(graph.runnable_cleanups())
            if not graph.ready:
                self._fail(log, flow, graph, now_ms)
                return

    def _resume_retried(self, log: ShardLog, flow: JobId) -> None:
        """Resume a failed workflow if a user has retried one of its failed jobs.

        If the user retried the job that represents the whole workflow, all failed steps are retried.
        """
        shard = log.shard
        jobs = list(shard.steps.jobs[flow])
        if flow in shard.dead and any(can_run(record_of(shard, job)) for job in jobs):
            revive_flow(log, flow)
        elif shard.state(flow) is JobState.READY:
            log.append(Replaced(flow, shard.record_of(flow).params, FAR_FUTURE_MS))
            for job in jobs:
                if job in shard.dead:
                    log.append(Revived(job))

    # --- steps ----------------------------------------------------------------------------------------------------

    def _handle_success(self, log: ShardLog, graph: WorkflowGraph, record: JobRecord, now_ms: int) -> None:
        step = step_of(log.shard, record.job)
        if not step.is_element:
            graph.handle_success(step.number)
            return
        _, pending = graph.elements[step.number]
        pending.discard(record.job)
        if not pending:
            self._gather(log, graph, step.number, now_ms)

    def _gather(self, log: ShardLog, graph: WorkflowGraph, number: int, now_ms: int) -> None:
        """Complete a workflow step that runs one job per list element, after all these jobs have succeeded.

        The step's result is the list of the jobs' results.
        """
        jobs, _ = graph.elements.pop(number)
        result = self._codec.join([result_of(log.shard.record_of(job)) for job in jobs])
        max_bytes = self._limits.payload_max_bytes
        if len(result) > max_bytes:
            reason = (
                f"the results of the step's jobs total {len(result)} bytes, more than the {max_bytes} allowed "
                "(max_payload)"
            )
            self._reject_step(log, graph, number, f"{reason}: store large data elsewhere and return its key", now_ms)
            return
        self._finish_without_run(log, graph, graph.jobs[number], Outcome(Status.SUCCEEDED, result), now_ms)
        graph.handle_success(number)

    def _result(self, shard: Shard, graph: WorkflowGraph, number: int) -> bytes:
        """Return the encoded result of a step, or an encoded None if the step has not succeeded."""
        record = shard.record(graph.jobs[number]) if number in graph.jobs else None
        return ENCODED_NONE if record is None or not record.is_completed_step else result_of(record)

    def _inputs(self, shard: Shard, graph: WorkflowGraph, step: StepSpec, exclude: str = "") -> list[tuple[str, bytes]]:
        """Return the `(name, encoded value)` pairs of the arguments that `step` receives from other steps.

        The argument named `exclude` is left out.
        """
        values: list[tuple[str, bytes]] = []
        for step_input in step.inputs:
            if step_input.name != exclude:
                results = [self._result(shard, graph, other) for other in step_input.steps]
                values.append((step_input.name, self._codec.join(results) if step_input.is_list else results[0]))
        return values

    def _start_step(self, log: ShardLog, graph: WorkflowGraph, number: int, now_ms: int) -> None:
        """Start a workflow step. The results of the step's dependencies are added to its arguments."""
        del graph.blocked[number]
        record = log.shard.record_of(graph.jobs[number])
        step = step_of(log.shard, record.job)
        values = self._inputs(log.shard, graph, step)
        if step.each:
            self._start_mapped_step(log, graph, step, dict(values)[step.each], now_ms)
            return
        params = self._codec.fill(record.params, values) if values else record.params
        max_bytes = self._limits.payload_max_bytes
        if len(params) > max_bytes:
            reason = (
                f"the step's arguments, including the results of earlier steps, are {len(params)} bytes, more than the "
                f"{max_bytes} allowed"
            )
            self._reject_step(
                log, graph, number, f"{reason} (max_payload): store large data elsewhere and return its key", now_ms
            )
            return
        graph.active.add(record.job)
        log.append(Replaced(record.job, params, deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0))

    def _start_mapped_step(
        self, log: ShardLog, graph: WorkflowGraph, step: StepSpec, value: bytes, now_ms: int
    ) -> None:
        """Start a step that runs once for each element of the encoded list `value`."""
        elements = self._codec.split(value)
        if elements is None or len(elements) > STEPS_MAX_COUNT:
            description = (
                "not a list"
                if elements is None
                else f"a list of {len(elements)} elements (the limit is {STEPS_MAX_COUNT})"
            )
            self._reject_step(
                log, graph, step.number, f"cannot run the step for each element: {step.each} is {description}", now_ms
            )
            return
        jobs = [step_id(step.flow, step.number, position) for position in range(len(elements))]
        known = set(log.shard.known_jobs(jobs))  # already enqueued by this primary or an earlier one
        new = [(job, element) for job, element in zip(jobs, elements, strict=True) if job not in known]
        if new:
            graph.unqueued_elements[step.number] = new[::-1]
        pending = {job for job in jobs if job not in log.shard.steps.completed}
        graph.elements[step.number] = jobs, pending
        if not pending:
            self._gather(log, graph, step.number, now_ms)

    def _enqueue_elements(self, log: ShardLog, graph: WorkflowGraph, now_ms: int) -> None:
        """Enqueue the next jobs of a workflow step that runs one job per list element.

        At most `STEPS_PER_ITERATION` jobs are enqueued in one loop iteration.
        """
        number, remaining = next(iter(graph.unqueued_elements.items()))
        count = min(self._budget, len(remaining))
        self._budget -= count
        batch = [remaining.pop() for _ in range(count)]
        if not remaining:
            del graph.unqueued_elements[number]
        record = log.shard.record_of(graph.jobs[number])
        step, spec = step_of(log.shard, record.job), self._member_list.specs.get(record.header.task)
        values = self._inputs(log.shard, graph, step, exclude=step.each)
        params = self._codec.fill(record.params, [*values, (step.each, b"")])  # the encoded element is appended below
        jobs = [(job, params + element) for job, element in batch]
        element_step = StepSpec(step.flow, number, is_element=True, retries=step.retries)
        header = replace(record.header, step=element_step, limits=() if spec is None else spec.limits)
        due_at_ms = deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0
        parts = split_batch(jobs, sum([len(params) for _, params in jobs]))
        for part in parts:
            log.append(Put(header, part, now_ms, due_at_ms, header.once, part is not parts[-1]))
        graph.active.update([job for job, _ in jobs])

    def _finish_without_run(
        self, log: ShardLog, graph: WorkflowGraph, job: JobId, outcome: Outcome, now_ms: int
    ) -> None:
        """Finish a job of a workflow with `outcome`, without running it."""
        # The transition table requires an assignment first, so the primary assigns the job to itself.
        attempt = log.shard.record_of(job).attempt + 1
        log.append(Adopted([job], [attempt], self._member_list.local.incarnation))
        if outcome.status is Status.SUCCEEDED:
            log.append(RetryAt(job, outcome, now_ms + FAR_FUTURE_MS, uses_retry=False))
        else:
            log.append(DeadLettered(job, outcome, now_ms))
        graph.mark_finished(job)

    def _reject_step(self, log: ShardLog, graph: WorkflowGraph, number: int, reason: str, now_ms: int) -> None:
        """Mark a workflow step as failed without running it. `reason` becomes the error message.

        This is used when the step's input is invalid or too large, or when its combined result is too large.
        """
        self._finish_without_run(
            log, graph, graph.jobs[number], Outcome(Status.FAILED, b"", Failure(CANNOT_START, reason)), now_ms
        )

    # --- finishing a workflow -----------------------------------------------------------------------------------------

    def _fail(self, log: ShardLog, flow: JobId, graph: WorkflowGraph, now_ms: int) -> None:
        """Mark a workflow as failed, because none of its steps can run any more.

        The waiting steps are kept, so that a user can retry the workflow.
        """
        shard = log.shard
        if flow in shard.dead:
            return
        failure = describe_failure(shard, flow, graph)
        self._finish_without_run(log, graph, flow, Outcome(Status.FAILED, b"", failure), now_ms)
        for number in graph.blocked:
            job = graph.jobs[number]
            if number and self._waiters.is_awaited(job):
                outcome = Outcome(Status.CANCELLED, b"", failure)
                log.when_committed(self._limits.backups, partial(self._waiters.handle_job_finished, job, outcome, None))

    def _finish_remaining(self, log: ShardLog, flow: JobId, now_ms: int) -> None:
        """Remove the remaining jobs of a workflow that has ended.

        Successful steps stay in the shard until their workflow ends, and now get the final status "succeeded". Failed
        steps are removed from the dead letters. All other steps are cancelled.
        """
        shard, outcomes = log.shard, dict[JobId, Outcome]()
        for job in list(shard.steps.jobs.get(flow, ())):
            record = record_of(shard, job)
            if record.state in (JobState.ASSIGNED, JobState.RUNNING) and record.cancel_requested:
                continue
            if self._budget <= 0:
                shard.steps.deferred[flow] = None
                break
            self._budget -= 1
            if record.state is JobState.DEAD:
                log.append(DeadLetterRemoved(job))
            elif record.state in (JobState.ASSIGNED, JobState.RUNNING):
                self._cancel(log, job, now_ms)
            else:
                outcomes[job] = SUCCEEDED if record.is_completed_step else _CANCELLED
        if outcomes:
            log.append(Done(list(outcomes), list(outcomes.values()), now_ms))
