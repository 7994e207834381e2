"""Checks that every call to a single node gets the correct reply (P7), and applies each call to the model.

Most calls are answered in the same step. A caller that waits for a job, or queries all members, gets exactly one reply
later, and a query must be answered by a deadline. No caller may receive a reply that it did not request.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from zhero._core.calls.gather import CLUSTER_QUERIES
from zhero._core.engine.engine import Engine
from zhero._model.schema.effects import Caller, Stop
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.limits import DURATION_MAX_MS, FULL_PERCENT, PRIORITY_MAX, Limits
from zhero._model.schema.payloads import NO_PARAMS, carried_size
from zhero._model.schema.requests import (
    NOTIFICATION_REF,
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClusterStatus,
    DiscardFailedJob,
    Enqueue,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    LeaveResult,
    ListJobs,
    Refusal,
    Refused,
    RetryFailedJob,
    Stats,
)
from zhero._model.schema.values import JobState, TaskSpec
from zhero._model.schema.workflows import NEVER_MS

from ..trace import InvariantViolation, TraceStep, format_job_id, format_value
from .state import CANCELLED, MASKED_SALT, ModelJob, ModelState

_INVALID_CALL_REFUSALS = (Refusal.TOO_LARGE, Refusal.PARAMS_INVALID)
_FLOOD_COUNT = 60


class ReplyModel:
    """The part of the single-node model that predicts the reply to each call (guarantee P7).

    The attributes describe the current simulation step. `ScheduleModel` checks the last three of them.

    Args:
        specs: The node's task definitions, which `JobModel` keeps up to date.
        answer_ms: The time within which a cluster-wide query must be answered.

    Attributes:
        unexplained_puts: The new jobs that are not yet matched to an enqueue call, with the names of their shards.
        skips: The ids of nonexistent jobs that callers tried to cancel, each with the reply.
        occurrence_waits: The ids of nonexistent jobs that callers started to wait for. These ids should belong to
            future jobs of periodic tasks.
        occurrence_answers: The replies to callers that were waiting for future jobs of periodic tasks.
    """

    def __init__(
        self,
        engine: Engine,
        state: ModelState,
        specs: Mapping[str, TaskSpec],
        limits: Limits,
        coverage: Counter[str],
        answer_ms: int,
    ) -> None:
        self.is_leaving = False
        self.unexplained_puts: dict[JobId, list[str]] = {}
        self.skips: list[tuple[JobId, bool]] = []
        self.occurrence_waits: list[JobId] = []
        self.occurrence_answers: list[tuple[JobId, Answer]] = []
        self._engine = engine
        self._tick_due_ms = NEVER_MS
        self._state = state
        self._specs = specs
        self._limits = limits
        self._coverage = coverage
        self._answer_ms = answer_ms
        self._query_deadlines: dict[Caller, int] = {}  # caller of a cluster-wide query -> deadline for the reply
        self._answered_queries: dict[Caller, None] = {}  # callers whose query was answered in this step
        self._handlers: dict[type[Any], Callable[[Caller, Any, Answer | None, TraceStep], None]] = {
            Enqueue: self._on_enqueue,
            CancelJob: self._on_cancel,
            RetryFailedJob: self._on_retry,
            DiscardFailedJob: self._on_discard,
            AwaitResult: self._on_await,
        }

    def begin_step(self, step: TraceStep) -> None:
        """Prepare to check a new simulation step: clear the data of the previous step, and collect the added jobs."""
        self.skips, self.occurrence_waits, self.occurrence_answers = [], [], []
        self.unexplained_puts.clear()
        self._answered_queries.clear()
        for shard_name, entry in step.entries:
            if isinstance(entry, Put):
                for job, _ in entry.jobs:
                    self.unexplained_puts.setdefault(job, []).append(shard_name)

    def on_call(
        self, caller: Caller, call: Call | AbandonRequest, answers: dict[Caller, list[Answer]], step: TraceStep
    ) -> None:
        """Check one call to the node. If the node replied immediately, remove that reply from `answers`."""
        if isinstance(call, AbandonRequest):
            self._state.waiters.pop(caller, None)
            return
        if isinstance(call, Leave):
            self.is_leaving = True
            return
        handler = self._handlers.get(type(call))
        replies = answers.get(caller)
        is_deferred = self._waits_for_job(caller, call) or (
            caller in self._query_deadlines and isinstance(call, CLUSTER_QUERIES)
        )
        immediate = replies.pop(0) if replies and not is_deferred else None
        if handler is not None:
            handler(caller, call, immediate, step)
        elif (
            immediate is None
            and isinstance(call, CLUSTER_QUERIES)
            and (is_deferred or isinstance(call, ListJobs) or len(self._engine.status.members(step.now_ms)) > 1)
        ):  # a long list takes several steps
            # A query that is resent meanwhile gets only one reply.
            self._query_deadlines[caller] = step.now_ms + self._answer_ms
            self._tick_due_ms = self._next_tick_ms(step)
            self._coverage["cluster-wide query"] += 1
        elif immediate is None:
            raise InvariantViolation(f"P7: the call {format_value(call)} by {format_value(caller)} got no reply")

    def check_query_deadlines(self, step: TraceStep) -> None:
        """Check that every cluster-wide query is answered by its deadline, even if members do not respond."""
        if not self._query_deadlines:
            return
        # A long listing needs several ticks, and the time for which the process has stalled before one does not count.
        stalled_ms, self._tick_due_ms = max(0, step.now_ms - self._tick_due_ms), self._next_tick_ms(step)
        self._query_deadlines = {caller: at_ms + stalled_ms for caller, at_ms in self._query_deadlines.items()}
        for caller in step.partly_answered_callers() & self._query_deadlines.keys():
            # Each part of a long list extends the deadline.
            self._query_deadlines[caller] = step.now_ms + self._answer_ms
        late = [caller for caller, until_ms in self._query_deadlines.items() if until_ms <= step.now_ms]
        answers = step.answers() if late else {}
        for caller in late:
            if caller not in answers:
                raise InvariantViolation(f"P7: the cluster-wide query of {format_value(caller)} got no reply in time")

    def _next_tick_ms(self, step: TraceStep) -> int:
        deadline_ms = self._engine.deadline_ms()
        return NEVER_MS if deadline_ms is None else max(deadline_ms, step.now_ms)

    def _on_query_answered(self, caller: Caller, answer: Answer) -> None:
        self._answered_queries[caller] = None
        del self._query_deadlines[caller]
        if isinstance(answer, (JobList, JobCounts, Stats, ClusterStatus)) and answer.unreachable:
            self._coverage["reply names unresponsive members"] += 1

    def has_cluster_query(self, caller: Caller) -> bool:
        """Return whether the caller has a cluster-wide query that is pending or was answered in the current step."""
        return caller in self._query_deadlines or caller in self._answered_queries

    def _waits_for_job(self, caller: Caller, call: Call) -> bool:
        """Return whether the node replies to this call only when a job finishes, instead of replying immediately."""
        waiters = self._state.waiters
        full = len(waiters) - (caller in waiters) >= self._limits.waiters_max_count
        if full or not isinstance(call, (AwaitResult, CancelJob)):
            return False
        job = self._state.jobs.get(call.job)
        if job is None or not job.is_live:
            return False
        return job.state is not JobState.READY or isinstance(call, AwaitResult)

    # --- single calls ---------------------------------------------------------------------------------------------

    def _on_enqueue(self, caller: Caller, call: Enqueue, answer: Answer | None, step: TraceStep) -> None:
        state, limits = self._state, self._limits
        spec = self._specs.get(call.task)
        if isinstance(answer, Refused):
            self._check_refusal(call, spec, answer, step.now_ms)
            return
        if spec is not None and spec.frequency_ms and _is_valid_periodic_enqueue(call):
            return  # `ScheduleModel` checks the reply for a periodic task
        params = dict(reversed(call.jobs))  # if an id occurs twice, its first arguments win
        if not isinstance(answer, Accepted) or params.keys() != set(answer.jobs):
            raise InvariantViolation(f"P7: {format_value(call)} got the wrong reply {format_value(answer)}", *params)
        new = [job for job in params if job in self.unexplained_puts]
        if new and (
            spec is None or (self.is_leaving and not isinstance(caller, int)) or not self._is_valid_enqueue(call)
        ):
            raise InvariantViolation(f"P7: the node accepted {format_value(call)}, which it must refuse", *new)
        for job in params:
            if job in new:
                assert spec is not None
                self._create_job(job, call, spec, params[job], step)
            elif not state.may_be_known(job):
                raise InvariantViolation("P7: a job was accepted but not stored", job)
            else:
                self._coverage["same id twice"] += 1
        if new and (state.kept_count > limits.jobs_max or state.kept_bytes > limits.jobs_max_bytes):
            raise InvariantViolation(f"the queue exceeds its limits: {state.kept_count} jobs, {state.kept_bytes} bytes")

    def _create_job(self, job: JobId, call: Enqueue, spec: TaskSpec, params: bytes, step: TraceStep) -> None:
        if self._state.must_be_known(job, step.now_ms):
            raise InvariantViolation("P2: a second job was created with an id that is still in use", job)
        shard_names = self.unexplained_puts[job]
        created = ModelJob(
            job,
            spec.name,
            spec.scope,
            spec.priority if call.priority is None else call.priority,
            params,
            step.now_ms,
            step.node_clock_us + call.delay_ms * 1000 if call.delay_ms else 0,
            spec.result_ttl_ms,
            shard_names.pop(0),
            call.keyed or spec.once,
            carried=(*call.carried, MASKED_SALT) if call.keyed and not call.key else call.carried,
        )
        if not shard_names:
            del self.unexplained_puts[job]
        self._state.add(created)
        self._state.counters["enqueued"] += 1
        self._coverage["batch"] += len(call.jobs) > 1
        self._coverage["flood"] += len(call.jobs) >= _FLOOD_COUNT

    def _check_refusal(self, call: Enqueue, spec: TaskSpec | None, answer: Refused, now_ms: int) -> None:
        state, limits, reason = self._state, self._limits, answer.reason
        params = dict(reversed(call.jobs))  # if an id occurs twice, its first arguments win
        new = [job for job in params if not state.must_be_known(job, now_ms)]
        periodic = spec is not None and spec.frequency_ms > 0
        if params and not new and reason not in _INVALID_CALL_REFUSALS and not periodic:
            raise InvariantViolation(
                f"P7: the node wrongly refused a repeated enqueue call for an existing job ({reason.value})", *params
            )
        taken = [job for job in params if job in self.unexplained_puts]
        if taken:
            raise InvariantViolation(f"P7: a job was refused as {reason.value} but was still stored", *taken)
        size = sum(len(params[job]) for job in new) + len(new) * carried_size(call.carried)
        is_invalid = not self._is_valid_enqueue(call) or (periodic and not _is_valid_periodic_enqueue(call))
        is_valid = {
            Refusal.UNKNOWN_TASK: spec is None,
            Refusal.LEAVING: self.is_leaving,
            Refusal.QUEUE_FULL: _may_be_full(state.kept_count, len(new), limits.jobs_max)
            or _may_be_full(state.kept_bytes, size, limits.jobs_max_bytes)
            or (call.keyed and state.may_refuse_custom_ids),
            Refusal.ALREADY_QUEUED: periodic,
        }.get(reason, reason in _INVALID_CALL_REFUSALS and is_invalid)
        if not is_valid:
            raise InvariantViolation(f"P7: {format_value(call)} was wrongly refused as {reason.value}", *params)
        self._coverage[f"refused: {reason.value}"] += 1

    def _is_valid_enqueue(self, call: Enqueue) -> bool:
        return (
            0 < len(call.jobs) <= self._limits.batch_max_count
            and all(job != NO_JOB and len(params) <= self._limits.payload_max_bytes for job, params in call.jobs)
            and 0 <= call.delay_ms <= DURATION_MAX_MS
            and abs(call.priority or 0) <= PRIORITY_MAX
            and not call.parent  # Only a damaged frame names one here.
        )

    def _on_cancel(self, caller: Caller, call: CancelJob, answer: Answer | None, step: TraceStep) -> None:
        job = self._state.jobs.get(call.job)
        if job is None or not self._state.is_present(call.job):
            if not isinstance(answer, ActionResult):
                raise InvariantViolation(f"P7: a cancel call got the wrong reply {format_value(answer)}", call.job)
            self.skips.append((call.job, answer.done))
        elif job.state in (JobState.ASSIGNED, JobState.BROADCAST):
            if answer is None:
                self._state.waiters[caller] = (call.job, True)
            else:
                self._check_too_many(caller, answer)
            self._request_stop(job, step)
        elif answer != ActionResult(job.state is JobState.READY):
            raise InvariantViolation(
                f"P7: cancelling {format_value(job)} got the wrong reply {format_value(answer)}", call.job
            )
        elif job.state is JobState.READY:
            self._coverage["cancel: waiting"] += 1
            self._coverage["cancel: delayed"] += job.not_before_us > step.node_clock_us
            self._state.finish(job, CANCELLED, step.now_ms)

    def _request_stop(self, job: ModelJob, step: TraceStep) -> None:
        """Update the model when a caller cancels a broadcast, or a job that is already assigned to the executor.

        Raises:
            InvariantViolation: The engine did not ask the executor to stop an assigned job.
        """
        job.cancel_requested = True
        if job.state is JobState.BROADCAST:
            self._coverage["cancel: broadcast"] += 1
            # Child jobs that are not assigned yet finish immediately. The executor must stop the other child jobs.
            for child in [self._state.jobs[child] for child in job.open_children]:
                if child.state is JobState.READY:
                    self._state.finish(child, CANCELLED, step.now_ms)
                else:
                    self._request_stop(child, step)
            return
        self._coverage["cancel: assigned"] += 1
        if not any(isinstance(effect, Stop) and effect.job == job.job for effect in step.effects):
            raise InvariantViolation("the executor was not asked to stop a cancelled job", job.job)

    def _on_retry(self, caller: Caller, call: RetryFailedJob, answer: Answer | None, step: TraceStep) -> None:
        self._check_dead(call.job, answer)
        if answer == ActionResult(True):
            self._state.revive(self._state.jobs[call.job])

    def _on_discard(self, caller: Caller, call: DiscardFailedJob, answer: Answer | None, step: TraceStep) -> None:
        self._check_dead(call.job, answer)
        if answer == ActionResult(True):
            self._state.drop(call.job)
            self._coverage["discarded"] += 1

    def _check_dead(self, job: JobId, answer: Answer | None) -> None:
        known = self._state.jobs.get(job)
        if known is None or known.state is JobState.ABSENT:
            is_valid = isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB
        else:
            is_valid = answer == ActionResult(known.state is JobState.DEAD)
        if not is_valid:
            raise InvariantViolation(
                f"P7: retrying or discarding {format_value(known)} got the wrong reply {format_value(answer)}", job
            )

    def _on_await(self, caller: Caller, call: AwaitResult, answer: Answer | None, step: TraceStep) -> None:
        state = self._state
        job = state.jobs.get(call.job)
        if answer is None:
            if job is None or not job.is_live:
                self.occurrence_waits.append(call.job)  # the only unknown id that may be awaited is a future occurrence
            state.waiters[caller] = (call.job, False)
        elif isinstance(answer, Refused) and answer.reason is not Refusal.UNKNOWN_JOB:
            self._check_too_many(caller, answer)
        elif isinstance(answer, Refused):
            if job is not None and (state.is_present(call.job) or state.result_is_kept(job, step.now_ms)):
                raise InvariantViolation("P7: a job or its stored result was reported as unknown", call.job)
            self._coverage["result forgotten"] += job is not None
        elif job is None or job.outcome is None or answer != state.ended_answer(job):
            raise InvariantViolation(f"P7: a caller received the wrong job result {format_value(answer)}", call.job)

    def _check_too_many(self, caller: Caller, answer: Answer) -> None:
        waiters = self._state.waiters
        waiters.pop(caller, None)
        full = len(waiters) >= self._limits.waiters_max_count
        if not full or not isinstance(answer, Refused) or answer.reason is not Refusal.QUEUE_FULL:
            raise InvariantViolation(
                f"P7: a call that waits for a job got the wrong reply {format_value(answer)} while {len(waiters)} "
                "calls were waiting"
            )
        self._coverage["too many waiters"] += 1

    def check(self, answers: dict[Caller, list[Answer]]) -> None:
        """Check that each caller whose job or query finished in this step got a reply, and that no other caller did."""
        state = self._state
        for caller, owed in state.owed_replies:
            replies = answers.get(caller)
            if not replies:
                raise InvariantViolation(
                    f"P7: {format_value(caller)} never received {format_value(owed)}", *_job_of(owed)
                )
            if (reply := replies.pop(0)) != owed:
                raise InvariantViolation(
                    f"P7: {format_value(caller)} received {format_value(reply)}, expected {format_value(owed)}",
                    *_job_of(owed),
                )
        for caller, replies in answers.items():
            if isinstance(caller, tuple) and caller[1] == NOTIFICATION_REF:
                continue  # a notice to a client that the node is shutting down
            awaited, _ = state.waiters.get(caller, (NO_JOB, False))
            if replies and awaited != NO_JOB and not state.is_present(awaited):
                del state.waiters[caller]
                self.occurrence_answers.append((awaited, replies.pop(0)))  # a future occurrence that will no longer run
            while replies and caller in self._query_deadlines:
                self._coverage["cluster-wide query answered"] += 1
                self._on_query_answered(caller, replies.pop(0))
            if replies and not isinstance(replies[0], LeaveResult):
                raise InvariantViolation(
                    f"P7: {format_value(caller)} received the unrequested reply {format_value(replies[0])}",
                    *_job_of(replies[0]),
                )


def _is_valid_periodic_enqueue(call: Enqueue) -> bool:
    """Return whether the call is valid for a periodic task: one job, with no arguments."""
    return len(call.jobs) == 1 and call.jobs[0][1] == NO_PARAMS


def _job_of(answer: Answer) -> list[str]:
    return [format_job_id(answer.job)] if isinstance(answer, JobResult) else []


def _may_be_full(stored: int, added: int, limit: int) -> bool:
    """Return whether a node may refuse new jobs because its queue is full.

    The node may refuse them if `stored + added` exceeds `limit`, or if `stored` is already close to `limit`.
    """
    return stored + added > limit or stored >= limit * (FULL_PERCENT + 1) / 100
