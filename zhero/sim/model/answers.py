"""Checks that every call to a single node gets the correct reply (P7), and applies each call to the model.

Most calls are answered in the same step. A caller that waits for a job, or queries all members, gets exactly one reply
later, and a query must be answered by a deadline. No caller may receive a reply that it did not request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from ...core.api.gather import CLUSTER_QUERIES
from ...core.engine import Engine
from ...core.limits import DURATION_MAX_MS, FULL_PERCENT, PRIORITY_MAX, Limits
from ...core.schema.effects import Caller, Stop
from ...core.schema.entries import Put
from ...core.schema.requests import (
    NOTIFICATION_REF,
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClusterStatus,
    DiscardDeadLetter,
    Enqueue,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    LeaveResult,
    ListJobs,
    Refusal,
    Refused,
    RetryDeadLetter,
    Stats,
)
from ...core.schema.values import NO_JOB, NO_PARAMS, JobId, JobState, TaskSpec, carried_size
from ..story import BrokenPromise, Step, job_name, text
from .books import CANCELLED, Books, Job

_WRONG_CALLS = (Refusal.TOO_LARGE, Refusal.PARAMS_INVALID)
_FLOOD_COUNT = 60


class Answers:
    """The part of the single-node model that predicts the reply to each call (P7).

    Args:
        specs: The node's task definitions, which `JobModel` keeps up to date.
        answer_ms: The time within which a cluster-wide query must be answered.

    Attributes:
        unexplained_puts: The jobs added in this step that no call explains yet, each with its shard names.
        skips: The cancel calls of this step for ids that are not jobs, each with its reply. `ScheduleModel` checks
            these and the next two lists.
        occurrence_waits: The ids, presumably of future occurrences, that callers started to await in this step.
        occurrence_answers: The replies in this step about future occurrences.
    """

    def __init__(
        self,
        engine: Engine,
        books: Books,
        specs: Mapping[str, TaskSpec],
        limits: Limits,
        seen: Counter[str],
        answer_ms: int,
    ) -> None:
        self.leaving = False
        self.put_in: dict[JobId, list[str]] = {}
        self.skips: list[tuple[JobId, bool]] = []
        self.round_waits: list[JobId] = []
        self.round_answers: list[tuple[JobId, Answer]] = []
        self._engine = engine
        self._books = books
        self._specs = specs
        self._limits = limits
        self._seen = seen
        self._answer_ms = answer_ms
        self._gathers: dict[Caller, int] = {}  # caller of a cluster-wide query -> deadline for the reply
        self._gathered: dict[Caller, None] = {}  # callers whose query was answered in this step
        self._calls: dict[type[Any], Callable[[Caller, Any, Answer | None, Step], None]] = {
            Enqueue: self._on_enqueue,
            CancelJob: self._on_cancel,
            RetryDeadLetter: self._on_retry,
            DiscardDeadLetter: self._on_discard,
            AwaitResult: self._on_await,
        }

    def begin(self, step: Step) -> None:
        """Reset the per-step state, and collect the jobs that the step added."""
        self.skips, self.round_waits, self.round_answers = [], [], []
        self.put_in.clear()
        self._gathered.clear()
        for home, entry in step.entries:
            if isinstance(entry, Put):
                for job, _ in entry.jobs:
                    self.put_in.setdefault(job, []).append(home)

    def on_call(
        self, asker: Caller, call: Call | AbandonRequest, answers: dict[Caller, list[Answer]], step: Step
    ) -> None:
        """Check one call, and remove its immediate reply from `answers`, the replies of this step."""
        if isinstance(call, AbandonRequest):
            self._books.waiters.pop(asker, None)
            return
        if isinstance(call, Leave):
            self.leaving = True
            return
        handler = self._calls.get(type(call))
        got = answers.get(asker)
        later = self._waits(asker, call) or (asker in self._gathers and isinstance(call, CLUSTER_QUERIES))
        at_once = got.pop(0) if got and not later else None
        if handler is not None:
            handler(asker, call, at_once, step)
        elif (
            at_once is None
            and isinstance(call, CLUSTER_QUERIES)
            and (later or isinstance(call, ListJobs) or len(self._engine.members(step.now_ms)) > 1)
        ):  # a long list takes several steps
            self._gathers[asker] = step.now_ms + self._answer_ms  # a query that is resent meanwhile gets only one reply
            self._seen["cluster-wide query"] += 1
        elif at_once is None:
            raise BrokenPromise(f"P7: no reply to {text(call)} from {text(asker)}")

    def check_gathers(self, step: Step) -> None:
        """Check that every cluster-wide query is answered by its deadline, even if members do not respond."""
        if not self._gathers:
            return
        for asker in step.told_parts() & self._gathers.keys():
            self._gathers[asker] = step.now_ms + self._answer_ms  # each part of a long list extends the deadline
        late = [asker for asker, until_ms in self._gathers.items() if until_ms <= step.now_ms]
        answers = step.answers() if late else {}
        for asker in late:
            if asker not in answers:
                raise BrokenPromise(f"P7: the cluster-wide query of {text(asker)} got no reply in time")

    def _on_gathered(self, asker: Caller, answer: Answer) -> None:
        self._gathered[asker] = None
        del self._gathers[asker]
        if isinstance(answer, (JobList, JobCounts, Stats, ClusterStatus)) and answer.unreachable:
            self._seen["reply names unresponsive members"] += 1

    def asks_all(self, asker: Caller) -> bool:
        """Return whether the caller has a cluster-wide query that is pending or was answered in this step."""
        return asker in self._gathers or asker in self._gathered

    def _waits(self, asker: Caller, call: Call) -> bool:
        """Return whether the call is answered when a job finishes rather than immediately."""
        waiters = self._books.waiters
        full = len(waiters) - (asker in waiters) >= self._limits.waiters_max_count
        if full or not isinstance(call, (AwaitResult, CancelJob)):
            return False
        job = self._books.jobs.get(call.job)
        if job is None or not job.is_live:
            return False
        return job.state is not JobState.READY or isinstance(call, AwaitResult)

    # --- single calls ---------------------------------------------------------------------------------------------

    def _on_enqueue(self, asker: Caller, call: Enqueue, answer: Answer | None, step: Step) -> None:
        books, limits = self._books, self._limits
        spec = self._specs.get(call.task)
        if isinstance(answer, Refused):
            self._check_refusal(call, spec, answer, step.now_ms)
            return
        if spec is not None and spec.frequency_ms and _is_for_a_round(call):
            return  # `ScheduleModel` checks the reply for a periodic task
        params = dict(reversed(call.jobs))  # if an id occurs twice, its first arguments win
        if not isinstance(answer, Accepted) or params.keys() != set(answer.jobs):
            raise BrokenPromise(f"P7: {text(call)} got the wrong reply {text(answer)}", *params)
        new = [job for job in params if job in self.put_in]
        if new and (spec is None or (self.leaving and not isinstance(asker, int)) or not self._is_right(call)):
            raise BrokenPromise(f"P7: {text(call)} must not be accepted", *new)
        for job in params:
            if job in new:
                assert spec is not None
                self._make(job, call, spec, params[job], step)
            elif not books.may_be_known(job):
                raise BrokenPromise("P7: a job was accepted but not stored", job)
            else:
                self._seen["same id twice"] += 1
        if new and (len(books.live) > limits.jobs_max or books.bytes > limits.jobs_max_bytes):
            raise BrokenPromise(f"the queue exceeds its limits: {len(books.live)} jobs, {books.bytes} bytes")

    def _make(self, job: JobId, call: Enqueue, spec: TaskSpec, params: bytes, step: Step) -> None:
        if self._books.must_be_known(job, step.now_ms):
            raise BrokenPromise("P2: a known id created a second job", job)
        homes = self.put_in[job]
        made = Job(
            job,
            spec.name,
            spec.scope,
            spec.priority if call.priority is None else call.priority,
            params,
            step.now_ms,
            step.own_us + call.delay_ms * 1000 if call.delay_ms else 0,
            spec.result_ttl_ms,
            homes.pop(0),
            call.keyed or spec.once,
            carried=call.carried,
        )
        if not homes:
            del self.put_in[job]
        self._books.enter(made)
        self._books.counters["enqueued"] += 1
        self._seen["batch"] += len(call.jobs) > 1
        self._seen["flood"] += len(call.jobs) >= _FLOOD_COUNT

    def _check_refusal(self, call: Enqueue, spec: TaskSpec | None, answer: Refused, now_ms: int) -> None:
        books, limits, why = self._books, self._limits, answer.reason
        params = dict(reversed(call.jobs))  # if an id occurs twice, its first arguments win
        new = [job for job in params if not books.must_be_known(job, now_ms)]
        periodic = spec is not None and spec.frequency_ms > 0
        if params and not new and why not in _WRONG_CALLS and not periodic:
            raise BrokenPromise(f"P7: an existing job was refused as {why.value}", *params)
        taken = [job for job in params if job in self.put_in]
        if taken:
            raise BrokenPromise(f"P7: a job was refused as {why.value} but stored", *taken)
        size = sum(len(params[job]) for job in new) + len(new) * carried_size(call.carried)
        wrong = not self._is_right(call) or (periodic and not _is_for_a_round(call))
        right = {
            Refusal.UNKNOWN_TASK: spec is None,
            Refusal.LEAVING: self.leaving,
            Refusal.QUEUE_FULL: _is_over(len(books.live), len(new), limits.jobs_max)
            or _is_over(books.bytes, size, limits.jobs_max_bytes),
            Refusal.ALREADY_QUEUED: periodic,
        }.get(why, why in _WRONG_CALLS and wrong)
        if not right:
            raise BrokenPromise(f"P7: {text(call)} was wrongly refused as {why.value}", *params)
        self._seen[f"refused: {why.value}"] += 1

    def _is_right(self, call: Enqueue) -> bool:
        return (
            0 < len(call.jobs) <= self._limits.batch_max_count
            and all(job != NO_JOB and len(params) <= self._limits.payload_max_bytes for job, params in call.jobs)
            and 0 <= call.delay_ms <= DURATION_MAX_MS
            and abs(call.priority or 0) <= PRIORITY_MAX
        )

    def _on_cancel(self, asker: Caller, call: CancelJob, answer: Answer | None, step: Step) -> None:
        job = self._books.jobs.get(call.job)
        if job is None or not self._books.is_here(call.job):
            if not isinstance(answer, ActionResult):
                raise BrokenPromise(f"P7: cancel got the wrong reply {text(answer)}", call.job)
            self.skips.append((call.job, answer.done))
        elif job.state in (JobState.ASSIGNED, JobState.BROADCAST):
            if answer is None:
                self._books.waiters[asker] = (call.job, True)
            else:
                self._check_too_many(asker, answer)
            self._ask_to_end(job, step)
        elif answer != ActionResult(job.state is JobState.READY):
            raise BrokenPromise(f"P7: cancel of {text(job)} got the wrong reply {text(answer)}", call.job)
        elif job.state is JobState.READY:
            self._seen["cancel: waiting"] += 1
            self._seen["cancel: delayed"] += job.not_before_us > step.own_us
            self._books.end(job, CANCELLED, step.now_ms)

    def _ask_to_end(self, job: Job, step: Step) -> None:
        """Cancel an assigned job or a broadcast: ready child jobs end now, and runs must be asked to stop."""
        job.cancel_asked = True
        if job.state is JobState.BROADCAST:
            self._seen["cancel: broadcast"] += 1
            for part in [self._books.jobs[part] for part in job.open]:
                if part.state is JobState.READY:
                    self._books.end(part, CANCELLED, step.now_ms)
                else:
                    self._ask_to_end(part, step)
            return
        self._seen["cancel: assigned"] += 1
        if not any(isinstance(effect, Stop) and effect.job == job.job for effect in step.effects):
            raise BrokenPromise("the executor was not asked to stop a cancelled run", job.job)

    def _on_retry(self, asker: Caller, call: RetryDeadLetter, answer: Answer | None, step: Step) -> None:
        self._check_dead(call.job, answer)
        if answer == ActionResult(True):
            self._books.revive(self._books.jobs[call.job])

    def _on_discard(self, asker: Caller, call: DiscardDeadLetter, answer: Answer | None, step: Step) -> None:
        self._check_dead(call.job, answer)
        if answer == ActionResult(True):
            self._books.drop(call.job)
            self._seen["discarded"] += 1

    def _check_dead(self, job: JobId, answer: Answer | None) -> None:
        known = self._books.jobs.get(job)
        if known is None or known.state is JobState.ABSENT:
            right = isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_JOB
        else:
            right = answer == ActionResult(known.state is JobState.DEAD)
        if not right:
            raise BrokenPromise(f"P7: retry or discard of {text(known)} got the wrong reply {text(answer)}", job)

    def _on_await(self, asker: Caller, call: AwaitResult, answer: Answer | None, step: Step) -> None:
        books = self._books
        job = books.jobs.get(call.job)
        if answer is None:
            if job is None or not job.is_live:
                self.round_waits.append(call.job)  # the only unknown id that may be awaited is a future occurrence
            books.waiters[asker] = (call.job, False)
        elif isinstance(answer, Refused) and answer.reason is not Refusal.UNKNOWN_JOB:
            self._check_too_many(asker, answer)
        elif isinstance(answer, Refused):
            if job is not None and (books.is_here(call.job) or books.result_is_kept(job, step.now_ms)):
                raise BrokenPromise("P7: a job or its stored result was reported as unknown", call.job)
            self._seen["result forgotten"] += job is not None
        elif job is None or job.outcome is None or answer != books.ended_answer(job):
            raise BrokenPromise(f"P7: wrong result: {text(answer)}", call.job)

    def _check_too_many(self, asker: Caller, answer: Answer) -> None:
        waiters = self._books.waiters
        waiters.pop(asker, None)
        full = len(waiters) >= self._limits.waiters_max_count
        if not full or not isinstance(answer, Refused) or answer.reason is not Refusal.QUEUE_FULL:
            raise BrokenPromise(
                f"P7: a wait was refused with {text(answer)}, but there are only {len(waiters)} waiters"
            )
        self._seen["too many waiters"] += 1

    def check(self, answers: dict[Caller, list[Answer]]) -> None:
        """Check that the waiters of the jobs that finished in this step got their replies, and no other caller did."""
        books = self._books
        for asker, owed in books.owed:
            got = answers.get(asker)
            if not got:
                raise BrokenPromise(f"P7: {text(asker)} never received {text(owed)}", *_job_of(owed))
            if (told := got.pop(0)) != owed:
                raise BrokenPromise(f"P7: {text(asker)} received {text(told)}, expected {text(owed)}", *_job_of(owed))
        for asker, got in answers.items():
            if isinstance(asker, tuple) and asker[1] == NOTIFICATION_REF:
                continue  # a notice to a client that the node is shutting down
            awaited, _ = books.waiters.get(asker, (NO_JOB, False))
            if got and awaited != NO_JOB and not books.is_here(awaited):
                del books.waiters[asker]
                self.round_answers.append((awaited, got.pop(0)))  # a future occurrence that will no longer run
            while got and asker in self._gathers:
                self._seen["cluster-wide query answered"] += 1
                self._on_gathered(asker, got.pop(0))
            if got and not isinstance(got[0], LeaveResult):
                raise BrokenPromise(
                    f"P7: {text(asker)} received the unrequested reply {text(got[0])}", *_job_of(got[0])
                )


def _is_for_a_round(call: Enqueue) -> bool:
    """Return whether the call is valid for a periodic task: one job, with no arguments."""
    return len(call.jobs) == 1 and call.jobs[0][1] == NO_PARAMS


def _job_of(answer: Answer) -> list[str]:
    return [job_name(answer.job)] if isinstance(answer, JobResult) else []


def _is_over(held: int, more: int, most: int) -> bool:
    """Return whether a node may refuse more work: the addition would exceed the limit, or the node is nearly full."""
    return held + more > most or held >= most * (FULL_PERCENT + 1) / 100
