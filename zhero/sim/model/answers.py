"""Whether every call gets the answer that it has to get (P7), and what it changes in the books.

Most calls are answered at once. Who waits for the end of a job, or has asked all members, is answered later, once, and
the latter by a certain time; nobody is told what he has not asked for.

State: caller -> until when all members must have answered it. Of the last step: `put_in`, the jobs put into a shard
that no call accounts for; and what was asked and told of rounds that are still to come, for the checker of schedules:
`skips`, `round_waits`, `round_answers`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from ...core.api.gather import ASKED_OF_ALL
from ...core.engine import Engine
from ...core.limits import FULL, PRIORITY_MAX, SPAN_MAX_MS, Limits
from ...core.schema.effects import Asker, Stop
from ...core.schema.entries import Put
from ...core.schema.requests import (
    TO_ALL,
    Accepted,
    Answer,
    AwaitResult,
    Call,
    Cancel,
    ClusterStatus,
    Counted,
    Did,
    Discard,
    Ended,
    Enqueue,
    GiveUp,
    Leave,
    Left,
    Listed,
    ListJobs,
    Refusal,
    Refused,
    Retry,
    Stats,
)
from ...core.schema.values import NO_JOB, NO_PARAMS, JobId, State, TaskSpec, size_of
from ..story import BrokenPromise, Step, job_name, text
from .books import CANCELLED, Books, Job

_WRONG_CALLS = (Refusal.TOO_LARGE, Refusal.PARAMS_INVALID)
_FLOOD_COUNT = 60


class Answers:
    """Checks P7 of one node, for its ledger.

    Args:
        specs: the tasks that are here; the ledger keeps them up to date.
        answer_ms: within this time whoever asks all members is answered.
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
        self.put_in: dict[JobId, list[str]] = {}  # put in this step, and not yet found in a call -> shards
        self.skips: list[tuple[JobId, bool]] = []
        self.round_waits: list[JobId] = []
        self.round_answers: list[tuple[JobId, Answer]] = []
        self._engine = engine
        self._books = books
        self._specs = specs
        self._limits = limits
        self._seen = seen
        self._answer_ms = answer_ms
        self._gathers: dict[Asker, int] = {}  # who has asked all members -> until when there must be an answer
        self._gathered: dict[Asker, None] = {}  # who was answered so in this step
        self._calls: dict[type[Any], Callable[[Asker, Any, Answer | None, Step], None]] = {
            Enqueue: self._on_enqueue,
            Cancel: self._on_cancel,
            Retry: self._on_retry,
            Discard: self._on_discard,
            AwaitResult: self._on_await,
        }

    def begin(self, step: Step) -> None:
        """A new step: nothing has been asked yet."""
        self.skips, self.round_waits, self.round_answers = [], [], []
        self.put_in.clear()
        self._gathered.clear()
        for home, entry in step.entries:
            if isinstance(entry, Put):
                for job, _ in entry.jobs:
                    self.put_in.setdefault(job, []).append(home)

    def on_call(self, asker: Asker, call: Call | GiveUp, answers: dict[Asker, list[Answer]], step: Step) -> None:
        """Somebody calls; `answers`: what is told in this step, from which it takes its own."""
        if isinstance(call, GiveUp):
            self._books.waiters.pop(asker, None)
            return
        if isinstance(call, Leave):
            self.leaving = True
            return
        handler = self._calls.get(type(call))
        got = answers.get(asker)
        later = self._waits(asker, call) or (asker in self._gathers and isinstance(call, ASKED_OF_ALL))
        at_once = got.pop(0) if got and not later else None
        if handler is not None:
            handler(asker, call, at_once, step)
        elif (
            at_once is None
            and isinstance(call, ASKED_OF_ALL)
            and (later or isinstance(call, ListJobs) or len(self._engine.members(step.now_ms)) > 1)
        ):  # a long list takes several steps
            self._gathers[asker] = step.now_ms + self._answer_ms  # whoever asks again meanwhile is answered once
            self._seen["question to all"] += 1
        elif at_once is None:
            raise BrokenPromise(f"P7: no answer to {text(call)} of {text(asker)}")

    def check_gathers(self, step: Step) -> None:
        """Who asks all members is answered in time, whoever of them is silent."""
        if not self._gathers:
            return
        for asker in step.told_parts() & self._gathers.keys():
            self._gathers[asker] = step.now_ms + self._answer_ms  # a long list takes its time
        late = [asker for asker, until_ms in self._gathers.items() if until_ms <= step.now_ms]
        answers = step.answers() if late else {}
        for asker in late:
            if asker not in answers:
                raise BrokenPromise(f"P7: {text(asker)} asked all members, and is never answered")

    def _on_gathered(self, asker: Asker, answer: Answer) -> None:
        self._gathered[asker] = None
        del self._gathers[asker]
        if isinstance(answer, (Listed, Counted, Stats, ClusterStatus)) and answer.silent:
            self._seen["answer that names who is silent"] += 1

    def asks_all(self, asker: Asker) -> bool:
        """Whether it has asked all members, and is not answered yet, or was in this step."""
        return asker in self._gathers or asker in self._gathered

    def _waits(self, asker: Asker, call: Call) -> bool:
        """Whether the answer comes when a job ends, and not with the call."""
        waiters = self._books.waiters
        full = len(waiters) - (asker in waiters) >= self._limits.waiters_max_count
        if full or not isinstance(call, (AwaitResult, Cancel)):
            return False
        job = self._books.jobs.get(call.job)
        if job is None or not job.is_live:
            return False
        return job.state is not State.READY or isinstance(call, AwaitResult)

    # --- single calls ---------------------------------------------------------------------------------------------

    def _on_enqueue(self, asker: Asker, call: Enqueue, answer: Answer | None, step: Step) -> None:
        books, limits = self._books, self._limits
        spec = self._specs.get(call.task)
        if isinstance(answer, Refused):
            self._check_refusal(call, spec, answer, step.now_ms)
            return
        if spec is not None and spec.frequency_ms and _is_for_a_round(call):
            return  # a round: what is answered then is checked with the schedules
        params = dict(reversed(call.jobs))  # of twins, the first counts
        if not isinstance(answer, Accepted) or params.keys() != set(answer.jobs):
            raise BrokenPromise(f"P7: {text(call)} was answered by {text(answer)}", *params)
        new = [job for job in params if job in self.put_in]
        if new and (spec is None or (self.leaving and not isinstance(asker, int)) or not self._is_right(call)):
            raise BrokenPromise(f"P7: {text(call)} must not be accepted", *new)
        for job in params:
            if job in new:
                assert spec is not None
                self._make(job, call, spec, params[job], step)
            elif not books.may_be_known(job):
                raise BrokenPromise("P7: accepted, but not there", job)
            else:
                self._seen["same id twice"] += 1
        if new and (len(books.live) > limits.jobs_max or books.bytes > limits.jobs_max_bytes):
            raise BrokenPromise(f"more is queued than the limits allow: {len(books.live)} jobs, {books.bytes} bytes")

    def _make(self, job: JobId, call: Enqueue, spec: TaskSpec, params: bytes, step: Step) -> None:
        if self._books.must_be_known(job, step.now_ms):
            raise BrokenPromise("P2: an id that is known made a second job", job)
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
        books, limits, why = self._books, self._limits, answer.why
        params = dict(reversed(call.jobs))  # of twins, the first counts
        new = [job for job in params if not books.must_be_known(job, now_ms)]
        periodic = spec is not None and spec.frequency_ms > 0
        if params and not new and why not in _WRONG_CALLS and not periodic:
            raise BrokenPromise(f"P7: refused as {why.value}, yet it is here", *params)
        taken = [job for job in params if job in self.put_in]
        if taken:
            raise BrokenPromise(f"P7: refused as {why.value}, yet taken", *taken)
        size = sum(len(params[job]) for job in new) + len(new) * size_of(call.carried)
        wrong = not self._is_right(call) or (periodic and not _is_for_a_round(call))
        right = {
            Refusal.UNKNOWN_TASK: spec is None,
            Refusal.LEAVING: self.leaving,
            Refusal.QUEUE_FULL: _is_over(len(books.live), len(new), limits.jobs_max)
            or _is_over(books.bytes, size, limits.jobs_max_bytes),
            Refusal.ALREADY_QUEUED: periodic,
        }.get(why, why in _WRONG_CALLS and wrong)
        if not right:
            raise BrokenPromise(f"P7: {text(call)} was refused as {why.value}", *params)
        self._seen[f"refused: {why.value}"] += 1

    def _is_right(self, call: Enqueue) -> bool:
        return (
            0 < len(call.jobs) <= self._limits.batch_max_count
            and all(job != NO_JOB and len(params) <= self._limits.payload_max_bytes for job, params in call.jobs)
            and 0 <= call.delay_ms <= SPAN_MAX_MS
            and abs(call.priority or 0) <= PRIORITY_MAX
        )

    def _on_cancel(self, asker: Asker, call: Cancel, answer: Answer | None, step: Step) -> None:
        job = self._books.jobs.get(call.job)
        if job is None or not self._books.is_here(call.job):
            if not isinstance(answer, Did):
                raise BrokenPromise(f"P7: cancel was answered by {text(answer)}", call.job)
            self.skips.append((call.job, answer.done))
        elif job.state in (State.LENT, State.SPREAD):
            if answer is None:
                self._books.waiters[asker] = (call.job, True)
            else:
                self._check_too_many(asker, answer)
            self._ask_to_end(job, step)
        elif answer != Did(job.state is State.READY):
            raise BrokenPromise(f"P7: cancel of {text(job)} was answered by {text(answer)}", call.job)
        elif job.state is State.READY:
            self._seen["cancel: waiting"] += 1
            self._seen["cancel: delayed"] += job.not_before_us > step.own_us
            self._books.end(job, CANCELLED, step.now_ms)

    def _ask_to_end(self, job: Job, step: Step) -> None:
        """It has been lent, or its parts have: what can't be taken back is asked to stop."""
        job.cancel_asked = True
        if job.state is State.SPREAD:
            self._seen["cancel: spread"] += 1
            for part in [self._books.jobs[part] for part in job.open]:
                if part.state is State.READY:
                    self._books.end(part, CANCELLED, step.now_ms)
                else:
                    self._ask_to_end(part, step)
            return
        self._seen["cancel: lent"] += 1
        if not any(isinstance(effect, Stop) and effect.job == job.job for effect in step.effects):
            raise BrokenPromise("a run that is cancelled has not been asked to stop", job.job)

    def _on_retry(self, asker: Asker, call: Retry, answer: Answer | None, step: Step) -> None:
        self._check_dead(call.job, answer)
        if answer == Did(True):
            self._books.revive(self._books.jobs[call.job])

    def _on_discard(self, asker: Asker, call: Discard, answer: Answer | None, step: Step) -> None:
        self._check_dead(call.job, answer)
        if answer == Did(True):
            self._books.drop(call.job)
            self._seen["discarded"] += 1

    def _check_dead(self, job: JobId, answer: Answer | None) -> None:
        known = self._books.jobs.get(job)
        if known is None or known.state is State.ABSENT:
            right = isinstance(answer, Refused) and answer.why is Refusal.UNKNOWN_JOB
        else:
            right = answer == Did(known.state is State.DEAD)
        if not right:
            raise BrokenPromise(f"P7: retry or discard of {text(known)} was answered by {text(answer)}", job)

    def _on_await(self, asker: Asker, call: AwaitResult, answer: Answer | None, step: Step) -> None:
        books = self._books
        job = books.jobs.get(call.job)
        if answer is None:
            if job is None or not job.is_live:
                self.round_waits.append(call.job)  # only a round that is still to come may be waited for
            books.waiters[asker] = (call.job, False)
        elif isinstance(answer, Refused) and answer.why is not Refusal.UNKNOWN_JOB:
            self._check_too_many(asker, answer)
        elif isinstance(answer, Refused):
            if job is not None and (books.is_here(call.job) or books.result_is_kept(job, step.now_ms)):
                raise BrokenPromise("P7: a result that has to be known is not", call.job)
            self._seen["result forgotten"] += job is not None
        elif job is None or job.outcome is None or answer != books.ended_answer(job):
            raise BrokenPromise(f"P7: a wrong result: {text(answer)}", call.job)

    def _check_too_many(self, asker: Asker, answer: Answer) -> None:
        waiters = self._books.waiters
        waiters.pop(asker, None)
        full = len(waiters) >= self._limits.waiters_max_count
        if not full or not isinstance(answer, Refused) or answer.why is not Refusal.QUEUE_FULL:
            raise BrokenPromise(f"P7: nobody may wait, said {text(answer)}, but only {len(waiters)} do")
        self._seen["too many waiters"] += 1

    def check(self, answers: dict[Asker, list[Answer]]) -> None:
        """Whoever waited for what has now ended is told, and nobody else is."""
        books = self._books
        for asker, owed in books.owed:
            got = answers.get(asker)
            if not got:
                raise BrokenPromise(f"P7: {text(asker)} is never told {text(owed)}", *_job_of(owed))
            if (told := got.pop(0)) != owed:
                raise BrokenPromise(f"P7: {text(asker)} is told {text(told)}, not {text(owed)}", *_job_of(owed))
        for asker, got in answers.items():
            if isinstance(asker, tuple) and asker[1] == TO_ALL:
                continue  # a client is told that the node leaves
            awaited, _ = books.waiters.get(asker, (NO_JOB, False))
            if got and awaited != NO_JOB and not books.is_here(awaited):
                del books.waiters[asker]
                self.round_answers.append((awaited, got.pop(0)))  # a round that was to come, and now will not
            while got and asker in self._gathers:
                self._seen["answer of all"] += 1
                self._on_gathered(asker, got.pop(0))
            if got and not isinstance(got[0], Left):
                raise BrokenPromise(f"P7: {text(asker)} did not ask for {text(got[0])}", *_job_of(got[0]))


def _is_for_a_round(call: Enqueue) -> bool:
    """Whether a periodic task can be enqueued so: once, and with no params."""
    return len(call.jobs) == 1 and call.jobs[0][1] == NO_PARAMS


def _job_of(answer: Answer) -> list[str]:
    return [job_name(answer.job)] if isinstance(answer, Ended) else []


def _is_over(held: int, more: int, most: int) -> bool:
    """Whether a node with so much may refuse more: nearly all of what it may hold is there, or would not do."""
    return held + more > most or held >= most * (FULL + 1) / 100
