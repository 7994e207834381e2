"""Execution of workflows: starting steps, passing results between them, and finishing the workflow.

A workflow consists of jobs in the delayed shard: a *root job* for the whole workflow, and one job for each step.

- A step with dependencies is delayed until `FAR_FUTURE_MS`. When they have succeeded, a `Replaced` entry adds their
  results to its arguments and makes it due. It then runs like any other job.
- A successful step stays in the shard with its result until the workflow ends (`RetryAt` with a far-future time).
- A *mapped* step runs one job for each element of a list. When all have succeeded, their results become its result.
- The root job succeeds when all steps have succeeded. If no step can run any more, it becomes a dead letter that names
  the failed step. Steps that depend on the failed step keep waiting, so a retry continues from there.

The primary makes these decisions and records them as log entries, without polling. Its graph of each workflow is only a
cache, so a new primary can continue from the jobs alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from ..jobs.batches import in_parts
from ..jobs.shard import Shard
from ..lazy_dataclass import dataclass
from ..limits import STEPS_MAX_COUNT, Limits
from ..membership.roster import Roster
from ..replication.log import ShardLog, Shards
from ..schema.entries import Adopted, DeadLettered, DeadLetterRemoved, Done, Put, Replaced, RetryAt, Revived
from ..schema.records import JobRecord
from ..schema.values import (
    ENCODED_NONE,
    FAR_FUTURE_MS,
    SUCCEEDED,
    Failure,
    JobId,
    JobState,
    Outcome,
    Status,
    StepSpec,
    deadline_after,
    step_id,
)
from .graph import CAN_NOT_BEGIN, Graph, can_run, record_of, result_of, step_of, why_failed
from .waiters import Waiters

_CANCELLED = Outcome(Status.CANCELLED)
AT_ONCE_COUNT = 200
"""Maximum number of steps that are started or cleaned up in one loop iteration."""


@dataclass(frozen=True, slots=True)
class Values:
    """Operations on encoded values. The runtime supplies them, because the core cannot decode values.

    Attributes:
        fill: Adds `(name, encoded value)` pairs to encoded arguments.
        join: Combines encoded values into an encoded list.
        split: Returns the encoded elements of an encoded list, or None if the value is not a list.
    """

    fill: Callable[[bytes, Sequence[tuple[str, bytes]]], bytes]
    join: Callable[[Sequence[bytes]], bytes]
    split: Callable[[bytes], list[bytes] | None]


NO_VALUES = Values(lambda params, given: params, lambda values: ENCODED_NONE, lambda value: None)
"""The codec of an engine that cannot decode values. Its steps receive no inputs."""


def wake(log: ShardLog, flow: JobId) -> None:
    """Make a failed workflow wait for its steps again, because one of them is being retried."""
    if flow in log.shard.dead:
        log.append(Revived(flow))
        log.append(Replaced(flow, log.shard.record_of(flow).params, FAR_FUTURE_MS))


class Flows:
    """The component that advances the workflows in this node's shards.

    Args:
        has_all_jobs: Returns whether this node has finished importing the jobs of which it is the primary.
        cancel: Cancels a live job.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        waiters: Waiters,
        limits: Limits,
        values: Values,
        is_whole: Callable[[], bool],
        cancel: Callable[[ShardLog, JobId, int], object],
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._waiters = waiters
        self._limits = limits
        self._values = values
        self._is_whole = is_whole
        self._cancel = cancel
        self._graphs: dict[JobId, Graph] = {}
        self._room = AT_ONCE_COUNT  # steps that may still be processed in this loop iteration
        self.again_at_ms: int | None = None  # when to continue with deferred work; None if there is none

    @property
    def has_news(self) -> bool:
        """Whether any workflow job has changed since the last call of `process_pending`."""
        return any(log.shard.steps.news for log in self._shards.logs)

    def settle(self, log: ShardLog, now_ms: int) -> None:
        """Advance the workflows of a shard whose jobs have changed, or that have deferred work."""
        steps = log.shard.steps
        if log.frozen or not self._is_whole():
            self.again_at_ms = None  # the engine calls this method again when the shard is usable
            return
        if not steps.late or self.again_at_ms is None or now_ms >= self.again_at_ms:
            self._room = AT_ONCE_COUNT
            late, steps.late = steps.late, {}
            for flow in late:
                steps.news.setdefault(flow, {})
        while steps.news:
            news, steps.news = steps.news, {}
            for flow, jobs in news.items():
                if flow in log.shard:
                    self._go_on(log, flow, jobs, now_ms)
                else:
                    self._graphs.pop(flow, None)
                    self._end_rest(log, flow, now_ms)
        self.again_at_ms = now_ms + 1 if steps.late else None

    def _go_on(self, log: ShardLog, flow: JobId, news: Iterable[JobId], now_ms: int) -> None:
        it = self._graphs.get(flow)
        succeeded = None if it is None or it.shard is not log.shard else it.hear(flow, news)
        if it is None or succeeded is None:
            self._wake(log, flow)
            it = self._graphs[flow] = Graph(log.shard, flow)
        for record in succeeded or ():
            self._on_success(log, it, record, now_ms)
        while True:
            while it.ready or it.coming:
                if self._room <= 0:
                    log.shard.steps.late[flow] = None
                    return
                if it.coming:
                    self._put_some(log, it, now_ms)
                else:
                    self._room -= 1
                    self._begin(log, it, it.ready.popleft(), now_ms)
            if it.active:
                return
            if not it.open[0]:
                wake(log, flow)
                (given,) = step_of(log.shard, flow).inputs or (None,)
                result = ENCODED_NONE if given is None else self._result(log.shard, it, given.steps[0])
                log.append(Done([flow], [Outcome(Status.SUCCEEDED, result)], now_ms))
                return
            it.ready.extend(it.to_clean_up())
            if not it.ready:
                self._fail(log, flow, it, now_ms)
                return

    def _wake(self, log: ShardLog, flow: JobId) -> None:
        """Resume a workflow if a user has retried one of its dead letters.

        Retrying the root job retries all failed steps.
        """
        shard = log.shard
        jobs = list(shard.steps.jobs[flow])
        if flow in shard.dead and any(can_run(record_of(shard, job)) for job in jobs):
            wake(log, flow)
        elif shard.state(flow) is JobState.READY:
            log.append(Replaced(flow, shard.record_of(flow).params, FAR_FUTURE_MS))
            for job in jobs:
                if job in shard.dead:
                    log.append(Revived(job))

    # --- steps ----------------------------------------------------------------------------------------------------

    def _on_success(self, log: ShardLog, it: Graph, record: JobRecord, now_ms: int) -> None:
        step = step_of(log.shard, record.job)
        if not step.is_element:
            it.on_success(step.number)
            return
        _, still = it.elements[step.number]
        still.discard(record.job)
        if not still:
            self._gather(log, it, step.number, now_ms)

    def _gather(self, log: ShardLog, it: Graph, number: int, now_ms: int) -> None:
        """Complete a mapped step whose elements have all succeeded. Its result is the list of their results."""
        jobs, _ = it.elements.pop(number)
        result = self._values.join([result_of(log.shard.record_of(job)) for job in jobs])
        most = self._limits.payload_max_bytes
        if len(result) > most:
            why = f"the results of the elements total {len(result)} bytes, more than the {most} allowed (max_payload)"
            self._refuse(log, it, number, f"{why}: store large data elsewhere and return its key", now_ms)
            return
        self._end_here(log, it, it.jobs[number], Outcome(Status.SUCCEEDED, result), now_ms)
        it.on_success(number)

    def _result(self, shard: Shard, it: Graph, number: int) -> bytes:
        """Return the encoded result of a step, or an encoded None if the step has not succeeded."""
        record = shard.record(it.jobs[number]) if number in it.jobs else None
        return ENCODED_NONE if record is None or not record.is_completed_step else result_of(record)

    def _given(self, shard: Shard, it: Graph, step: StepSpec, but: str = "") -> list[tuple[str, bytes]]:
        """Return the names and values of the arguments of `step` that come from other steps, except `exclude`."""
        values: list[tuple[str, bytes]] = []
        for given in step.inputs:
            if given.name != but:
                results = [self._result(shard, it, other) for other in given.steps]
                values.append((given.name, self._values.join(results) if given.is_list else results[0]))
        return values

    def _begin(self, log: ShardLog, it: Graph, number: int, now_ms: int) -> None:
        """Add the results of its dependencies to the arguments of a step, and make the step due."""
        del it.open[number]
        record = log.shard.record_of(it.jobs[number])
        step = step_of(log.shard, record.job)
        values = self._given(log.shard, it, step)
        if step.each:
            self._begin_each(log, it, step, dict(values)[step.each], now_ms)
            return
        params = self._values.fill(record.params, values) if values else record.params
        most = self._limits.payload_max_bytes
        if len(params) > most:
            why = (
                f"the arguments with the results of earlier steps are {len(params)} bytes, more than the {most} allowed"
            )
            self._refuse(log, it, number, f"{why} (max_payload): store large data elsewhere and return its key", now_ms)
            return
        it.active.add(record.job)
        log.append(Replaced(record.job, params, deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0))

    def _begin_each(self, log: ShardLog, it: Graph, step: StepSpec, value: bytes, now_ms: int) -> None:
        """Start a step that runs once for each element of the encoded list `value`."""
        elements = self._values.split(value)
        if elements is None or len(elements) > STEPS_MAX_COUNT:
            what = (
                "not a list" if elements is None else f"a list of {len(elements)} (at most {STEPS_MAX_COUNT} allowed)"
            )
            self._refuse(log, it, step.number, f"cannot run the step for each element: {step.each} is {what}", now_ms)
            return
        jobs = [step_id(step.flow, step.number, place) for place in range(len(elements))]
        known = set(log.shard.known(jobs))  # already enqueued by this primary or an earlier one
        new = [(job, element) for job, element in zip(jobs, elements, strict=True) if job not in known]
        if new:
            it.coming[step.number] = new[::-1]
        still = {job for job in jobs if job not in log.shard.steps.kept}
        it.elements[step.number] = jobs, still
        if not still:
            self._gather(log, it, step.number, now_ms)

    def _put_some(self, log: ShardLog, it: Graph, now_ms: int) -> None:
        """Enqueue jobs for the next elements of a mapped step, as far as the budget allows."""
        number, coming = next(iter(it.coming.items()))
        count = min(self._room, len(coming))
        self._room -= count
        some = [coming.pop() for _ in range(count)]
        if not coming:
            del it.coming[number]
        record = log.shard.record_of(it.jobs[number])
        step, spec = step_of(log.shard, record.job), self._roster.specs.get(record.header.task)
        values = self._given(log.shard, it, step, but=step.each)
        params = self._values.fill(record.params, [*values, (step.each, b"")])  # the encoded element is appended below
        jobs = [(job, params + element) for job, element in some]
        one = StepSpec(step.flow, number, is_element=True, retries=step.retries)
        header = replace(record.header, step=one, limits=() if spec is None else spec.limits)
        due_at_ms = deadline_after(now_ms, step.delay_ms) if step.delay_ms else 0
        parts = in_parts(jobs, sum([len(params) for _, params in jobs]))
        for part in parts:
            log.append(Put(header, part, now_ms, due_at_ms, header.once, part is not parts[-1]))
        it.active.update([job for job, _ in jobs])

    def _end_here(self, log: ShardLog, it: Graph, job: JobId, outcome: Outcome, now_ms: int) -> None:
        """Finish a job of a workflow with `outcome`, without running it."""
        # The transition table requires an assignment first, so the primary assigns the job to itself.
        attempt = log.shard.record_of(job).attempt + 1
        log.append(Adopted([job], [attempt], self._roster.mine.life))
        if outcome.status is Status.SUCCEEDED:
            log.append(RetryAt(job, outcome, now_ms + FAR_FUTURE_MS, uses_retry=False))
        else:
            log.append(DeadLettered(job, outcome, now_ms))
        it.end(job)

    def _refuse(self, log: ShardLog, it: Graph, number: int, why: str, now_ms: int) -> None:
        """Fail a step whose inputs or results are not valid."""
        self._end_here(log, it, it.jobs[number], Outcome(Status.FAILED, b"", Failure(CAN_NOT_BEGIN, why)), now_ms)

    # --- finishing a workflow -----------------------------------------------------------------------------------------

    def _fail(self, log: ShardLog, flow: JobId, it: Graph, now_ms: int) -> None:
        """Fail a workflow in which no step can run. Blocked steps stay in the shard in case of a retry."""
        shard = log.shard
        if flow in shard.dead:
            return
        failure = why_failed(shard, flow, it)
        self._end_here(log, it, flow, Outcome(Status.FAILED, b"", failure), now_ms)
        for number in it.open:
            job = it.jobs[number]
            if number and self._waiters.waits_for(job):
                outcome = Outcome(Status.CANCELLED, b"", failure)
                log.when_committed(self._limits.backups, partial(self._waiters.on_ended, job, outcome, None))

    def _end_rest(self, log: ShardLog, flow: JobId, now_ms: int) -> None:
        """Clean up the jobs of a workflow that has ended: finish the completed steps and cancel all others."""
        shard, over = log.shard, dict[JobId, Outcome]()
        for job in list(shard.steps.jobs.get(flow, ())):
            record = record_of(shard, job)
            if record.state in (JobState.ASSIGNED, JobState.RUNNING) and record.cancel_requested:
                continue
            if self._room <= 0:
                shard.steps.late[flow] = None
                break
            self._room -= 1
            if record.state is JobState.DEAD:
                log.append(DeadLetterRemoved(job))
            elif record.state in (JobState.ASSIGNED, JobState.RUNNING):
                self._cancel(log, job, now_ms)
            else:
                over[job] = SUCCEEDED if record.is_completed_step else _CANCELLED
        if over:
            log.append(Done(list(over), list(over.values()), now_ms))
