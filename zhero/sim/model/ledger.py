"""The single-node model of jobs, which predicts the state of every job and compares it with the engine.

The model derives each job's expected state from calls, replies, starts and executor reports. It verifies that a job
exists exactly from its acceptance until it finishes (P1), starts once per attempt (P2), and never starts early or
altered (P3), and that a broadcast runs once per member (P5). `ReplyModel` checks the replies (P7).

The model reads the node's clock in microseconds, while the engine sees whole milliseconds. This exposes rounding in the
wrong direction.
"""

from __future__ import annotations

from collections import Counter

from ...core.engine import Engine
from ...core.limits import Limits
from ...core.schema.effects import Emit, Start
from ...core.schema.entries import BroadcastStarted, Done, PrimaryRejoined, ScheduleAdvanced
from ...core.schema.facts import DeadLetterDropped, MembershipConfirmed, ProcessPaused, ReportIgnored
from ...core.schema.requests import ActionResult
from ...core.schema.values import (
    NO_JOB,
    NO_PARAMS,
    Disposition,
    JobId,
    JobState,
    Run,
    RunReport,
    Status,
    TaskSpec,
    child_job_id,
)
from ..story import BrokenPromise, Step, text
from .answers import Answers
from .books import CANCELLED, Books, Job

_COMPARE_ALL_EVERY = 50
_STATES = {
    JobState.READY: (JobState.READY, JobState.DELAYED),
    JobState.ASSIGNED: (JobState.ASSIGNED, JobState.RUNNING),
    JobState.BROADCAST: (JobState.BROADCAST,),
    JobState.DEAD: (JobState.DEAD,),
    JobState.ABSENT: (JobState.ABSENT,),
}
"""The engine states that match each model state. For example, the model does not distinguish ready from delayed."""


class Ledger:
    """A model of all jobs on a single node (P1, P2, P3, P5 and P7).

    Attributes:
        specs: The task definitions last given to the engine.
        capacity: The executor capacity last given to the engine.
        is_unconfirmed: Whether the node starts no jobs because its peers may have declared it dead.
    """

    def __init__(self, engine: Engine, limits: Limits, seen: Counter[str], answer_ms: int) -> None:
        self.books = Books(engine, limits, seen)
        self.specs: dict[str, TaskSpec] = {}
        self.capacity = 0
        self.doubtful = False
        self.answers = Answers(engine, self.books, self.specs, limits, seen, answer_ms)
        self._engine = engine
        self._seen = seen
        self._steps_count = 0

    def unfinished(self, until_ms: int) -> list[Job]:
        """Return the runnable live jobs accepted up to `until_ms`.

        Later jobs are excluded because periodic tasks never stop creating them.
        """
        live = self.books.live.values()
        return [job for job in live if job.accepted_ms <= until_ms and (job.task in self.specs or job.parent)]

    # --- steps --------------------------------------------------------------------------------------------------------

    def after(self, step: Step) -> None:
        """Apply a step to the model and compare the result with the engine.

        Raises:
            InvariantViolation: The engine differs from the model.
        """
        self.books.begin()
        self.answers.begin(step)
        for _, entry in step.entries:
            if isinstance(entry, PrimaryRejoined):
                self.books.rehome(entry.primary)
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, (ProcessPaused, MembershipConfirmed)):
                self.doubtful = isinstance(effect.event, ProcessPaused)
        told = step.answers()
        ignored = self._on_input(step)
        for asker, call in step.calls:
            self.answers.on_call(asker, call, told, step)
        for home, entry in step.entries:
            if isinstance(entry, BroadcastStarted):
                self._on_spread(entry, step)
            elif isinstance(entry, Done):
                self._on_done(entry, step)
            elif isinstance(entry, ScheduleAdvanced):
                self._on_advanced(entry, home, step)
        self.answers.check(told)
        for effect in step.effects:
            if isinstance(effect, Start):
                for run in effect.runs:
                    self._on_start(run, step)
        self._check_facts(step, ignored)
        self._compare()

    def _on_input(self, step: Step) -> int:
        """Apply the step's input, and return the number of executor reports that the engine must ignore."""
        if step.what == "tick":
            self.books.ticked_ms = step.now_ms
            self.answers.check_gathers(step)
        elif step.what == "define":
            self.specs.clear()
            self.specs.update((spec.name, spec) for spec in step.given)
        elif step.what == "capacity":
            self.capacity = step.given
        elif step.what == "started":
            self._on_started(step.given)
        elif step.what == "cannot_stop":
            self._on_cannot_stop(step.given)
        elif step.what == "give_up":
            self.books.waiters.pop(step.given, None)
        return self._on_finished(step.given, step) if step.what == "finished" else 0

    # --- executor reports ---------------------------------------------------------------------------------------------

    def _on_started(self, jobs: list[JobId]) -> None:
        for one in jobs:
            job = self.books.jobs[one]
            if job.state is JobState.ASSIGNED and not job.started:
                job.started = True
                self.books.counters["started"] += 1

    def _on_finished(self, reports: list[RunReport], step: Step) -> int:
        """Apply the reports of finished runs, and return the number of stale reports among them."""
        ignored = 0
        for report in reports:
            job = self.books.jobs.get(report.job)
            if job is None or job.state is not JobState.ASSIGNED or job.attempt != report.attempt:
                ignored += 1
                continue
            again = report.disposition in (Disposition.RETRY, Disposition.SNOOZE)
            if report.disposition is Disposition.DONE:
                self.books.end(job, report.outcome, step.now_ms)
            elif report.disposition is Disposition.CANCELLED or (again and job.cancel_asked):
                self.books.end(job, CANCELLED, step.now_ms)
            elif again:
                not_before_us = step.own_us + max(1, report.delay_ms) * 1000
                self.books.wait(job, not_before_us, counted=report.disposition is Disposition.RETRY)
            else:
                self.books.die(job, report.outcome, step.now_ms)
        self._seen["late report ignored"] += ignored
        return ignored

    def _on_cannot_stop(self, job: JobId) -> None:
        """Expect a negative reply to each cancel call for an uninterruptible job or for its broadcast."""
        self._seen["cannot stop"] += 1
        parent = self.books.jobs[job].parent
        for asker, (awaited, cancel) in list(self.books.waiters.items()):
            if cancel and awaited in (job, parent):
                del self.books.waiters[asker]
                self.books.owed.append((asker, ActionResult(False)))

    # --- engine decisions ---------------------------------------------------------------------------------------------

    def _on_advanced(self, entry: ScheduleAdvanced, home: str, step: Step) -> None:
        header = entry.header
        if self.books.is_here(entry.job):
            raise BrokenPromise("P4: an existing occurrence was created again", entry.job, header.task)
        made = Job(
            entry.job,
            header.task,
            header.scope,
            header.priority,
            NO_PARAMS,
            step.now_ms,
            0,
            header.result_ttl_ms,
            home,
            number=entry.number,
        )
        self.books.enter(made)

    def _on_spread(self, entry: BroadcastStarted, step: Step) -> None:
        whole = self.books.jobs.get(entry.job)
        if whole is None or whole.scope != "all" or whole.state is not JobState.READY:
            raise BrokenPromise(f"P5: {text(whole)} was fanned out but is not a ready broadcast", entry.job)
        if step.own_us < whole.not_before_us:
            raise BrokenPromise("P3: a broadcast was fanned out early", entry.job)
        if whole.task not in self.specs:
            raise BrokenPromise("P1: a broadcast was fanned out although no member has its task", entry.job)
        busy = whole.number > 0 and self._is_busy(whole.task)
        me = self._engine.me.incarnation
        able = self.capacity > 0 and not busy and self._part_is_free(entry.job)
        if (entry.members, entry.skipped) != (([me], []) if able else ([], [me])):
            raise BrokenPromise(f"P5: a broadcast was fanned out to the wrong members, able={able}", entry.job)
        self._seen["broadcast"] += able
        self._seen["occurrence skipped by a busy member"] += busy
        self.books.spread(whole, entry.members, entry.skipped, step.now_ms)

    def _on_done(self, entry: Done, step: Step) -> None:
        """Check the child jobs that the engine finishes as skipped or lost because their task was removed."""
        for one, outcome in zip(entry.jobs, entry.outcomes, strict=True):
            if outcome.status not in (Status.SKIPPED, Status.LOST):
                continue
            part = self.books.jobs.get(one)
            if part is None or part.parent == NO_JOB or not part.is_live:
                continue
            right = Status.LOST if part.attempt else Status.SKIPPED
            gone = part.task not in self.specs and step.own_us >= part.not_before_us
            if part.state is not JobState.READY or not gone or outcome.status is not right:
                raise BrokenPromise(f"P5: {text(part)} wrongly finished as {outcome.status.value}", one)
            self._seen["child job of a removed task"] += 1
            self.books.end(part, outcome, step.now_ms)

    def _is_busy(self, task: str) -> bool:
        """Return whether an earlier occurrence of a broadcast task still has an unfinished child job."""
        return any(
            other.state is JobState.BROADCAST and other.task == task and other.number and other.open
            for other in self.books.live.values()
        )

    def _part_is_free(self, job: JobId) -> bool:
        """Return whether the child job's id is unused. A revived child of an older broadcast may still have it."""
        part = self.books.jobs.get(child_job_id(job, self._engine.me.incarnation.node))
        return part is None or not part.is_live

    def _on_start(self, run: Run, step: Step) -> None:
        job = self.books.jobs.get(run.job)
        if job is None:
            raise BrokenPromise("P3: a job started that was never enqueued", run.job)
        if job.state is not JobState.READY:
            raise BrokenPromise(f"P2: a job started in state {job.state.value} ({text(job.outcome)})", run.job)
        if step.own_us < job.not_before_us:
            raise BrokenPromise(f"P3: a job started {job.not_before_us - step.own_us} us early", run.job)
        if job.task not in self.specs:
            raise BrokenPromise("a job started although its task is not defined", run.job)
        number = 0 if job.revived else job.number
        asked = (
            job.task,
            job.priority,
            job.params,
            job.carried,
            job.accepted_ms,
            job.attempt + 1,
            job.tries + 1,
            number,
        )
        header = run.header
        given = (header.task, header.priority, run.params, header.carried)
        got = (*given, run.enqueued_at_ms, run.attempt, run.tries, run.number)
        if asked != got:
            raise BrokenPromise(f"P3: expected a run with {text(asked)}, got {text(got)}", run.job)
        self.books.lend(job)
        if self.books.held_count > self.capacity:
            raise BrokenPromise(
                f"{self.books.held_count} jobs are assigned, but the capacity is {self.capacity}", run.job
            )

    # --- checks ---------------------------------------------------------------------------------------------------

    def _check_facts(self, step: Step, ignored: int) -> None:
        facts = [effect.event for effect in step.effects if isinstance(effect, Emit)]
        # Compare the order within each shard only, because the entries of different shards have no defined order.
        jobs = self.books.jobs
        told = [fact.job for fact in facts if isinstance(fact, DeadLetterDropped)]
        told.sort(key=lambda job: jobs[job].home)
        displaced = sorted(self.books.displaced, key=lambda job: jobs[job].home)
        if told != displaced:
            raise BrokenPromise(f"expected evictions {text(displaced)}, but events name {text(told)}", *displaced)
        count = sum(isinstance(fact, ReportIgnored) for fact in facts)
        if count != ignored:
            raise BrokenPromise(f"{count} executor reports were ignored, expected {ignored}")

    def _compare(self) -> None:
        """Check that the engine's jobs, dead letters and byte count match the model."""
        books = self.books
        if self.answers.put_in:
            raise BrokenPromise("P3: a job was created that was never enqueued", *self.answers.put_in)
        self._steps_count += 1
        everything = self._steps_count % _COMPARE_ALL_EVERY == 0
        for job in books.jobs if everything else books.touched:
            state, known = self.state_there(job), books.jobs[job]
            if state not in _STATES[known.state]:
                raise BrokenPromise(f"P1: a job is {state.value}, expected {known.state.value}", job, known.task)
        slices = [log.shard for log in self._engine.shards]
        got = (sum(map(len, slices)), sum(len(shard.dead) for shard in slices), sum(shard.bytes for shard in slices))
        asked = (len(books.live), len(books.dead), books.bytes)
        if got != asked:
            raise BrokenPromise(f"P1: (live, dead, bytes) are {got}, expected {asked}")

    def state_there(self, job: JobId) -> JobState:
        """Return the state of a job in the engine.

        Raises:
            InvariantViolation: The job is in two shards.
        """
        states = [state for log in self._engine.shards if (state := log.shard.state(job)) is not JobState.ABSENT]
        if len(states) > 1:
            raise BrokenPromise("P1: a job is in two shards", job)
        return states[0] if states else JobState.ABSENT
