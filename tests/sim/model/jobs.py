"""The model of the jobs on a single node, which predicts the state of every job and compares it with the engine.

The model derives each job's expected state from calls, replies, job starts and executor reports. It verifies these
guarantees:

- P1: A job exists from its acceptance until it finishes, and at no other time.
- P2: A job starts once per attempt.
- P3: A job never starts early, or with changed arguments.
- P5: A broadcast runs once on each member.
- P7: Replies are correct. `ReplyModel` checks this guarantee.

The model reads the node's clock in microseconds, while the engine sees whole milliseconds. The model can therefore
detect a job that starts early because the engine has rounded a time down.
"""

from collections import Counter

from zhero._core.engine.engine import Engine
from zhero._model.schema.effects import Emit, Start
from zhero._model.schema.entries import BroadcastStarted, Done, Moved, PrimaryRejoined, ScheduleAdvanced
from zhero._model.schema.events import MembershipConfirmed, ProcessPaused, ReportIgnored
from zhero._model.schema.ids import NO_JOB, JobId, child_job_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import ActionResult
from zhero._model.schema.values import Disposition, JobState, Run, RunReport, Status, TaskSpec

from ..trace import InvariantViolation, TraceStep, format_value
from .replies import ReplyModel
from .state import CANCELLED, ModelJob, ModelState, mask_salt

_COMPARE_ALL_EVERY = 50
_STATES = {
    JobState.READY: (JobState.READY, JobState.DELAYED),
    JobState.ASSIGNED: (JobState.ASSIGNED, JobState.RUNNING),
    JobState.BROADCAST: (JobState.BROADCAST,),
    JobState.DEAD: (JobState.DEAD,),
    JobState.ABSENT: (JobState.ABSENT,),
}
"""For each state of a job in the model, the states that the job is allowed to have in the engine.

For example, a job that is ready in the model can be ready or delayed in the engine.
"""


class JobModel:
    """A model that predicts the state of every job on a single node, and compares the prediction with the engine.

    Attributes:
        specs: The task definitions that were last given to the engine.
        capacity: The number of jobs that the executor accepts, as last reported to the engine.
        is_unconfirmed: Whether the node has paused starting jobs until its peers confirm that it is still a member.
    """

    def __init__(self, engine: Engine, limits: Limits, coverage: Counter[str], answer_ms: int) -> None:
        self.state = ModelState(engine, limits, coverage)
        self.specs: dict[str, TaskSpec] = {}
        self.capacity = 0
        self.is_unconfirmed = False
        self.reply_model = ReplyModel(engine, self.state, self.specs, limits, coverage, answer_ms)
        self._engine = engine
        self._coverage = coverage
        self._steps_count = 0

    def unfinished(self, until_ms: int) -> list[ModelJob]:
        """Return the unfinished jobs that were accepted up to `until_ms` and that the node is able to run."""
        live = self.state.live.values()
        # Without a cutoff time the list might never be empty, because periodic tasks keep creating new jobs.
        return [job for job in live if job.accepted_ms <= until_ms and (job.task in self.specs or job.parent)]

    # --- steps --------------------------------------------------------------------------------------------------------

    def after_step(self, step: TraceStep) -> None:
        """Update the model with one call into the engine and its effects, and compare the model with the engine.

        Raises:
            InvariantViolation: The engine differs from the model.
        """
        self.state.begin_step()
        self.reply_model.begin_step(step)
        for _, entry in step.entries:
            if isinstance(entry, PrimaryRejoined):
                self.state.set_incarnation(entry.primary)
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, (ProcessPaused, MembershipConfirmed)):
                self.is_unconfirmed = isinstance(effect.event, ProcessPaused)
        replies = step.answers()
        ignored = self._on_input(step)
        for caller, call in step.calls:
            self.reply_model.on_call(caller, call, replies, step)
        for shard_name, entry in step.entries:
            if isinstance(entry, BroadcastStarted):
                self._on_fan_out(entry, step)
            elif isinstance(entry, Done):
                self._on_done(entry, step)
            elif isinstance(entry, ScheduleAdvanced):
                self._on_advanced(entry, shard_name, step)
            elif isinstance(entry, Moved):
                self._on_withdrawn(entry.jobs)
        self.reply_model.check(replies)
        for effect in step.effects:
            if isinstance(effect, Start):
                for run in effect.runs:
                    self._on_start(run, step)
        self._check_events(step, ignored)
        self._compare()

    def _on_input(self, step: TraceStep) -> int:
        """Update the model with the input that the engine received in this simulation step.

        Returns:
            The number of outdated executor reports in the input. The engine must ignore those reports.
        """
        if step.method == "tick":
            self.state.ticked_ms = step.now_ms
            self.reply_model.check_query_deadlines(step)
        elif step.method == "define":
            self.specs.clear()
            self.specs.update((spec.name, spec) for spec in step.argument)
        elif step.method == "capacity":
            self.capacity = step.argument
        elif step.method == "started":
            self._on_started(step.argument)
        elif step.method == "returned":
            for job in step.argument:
                self.state.unassign(self.state.jobs[job])
        elif step.method == "cannot_stop":
            self._on_cannot_stop(step.argument)
        elif step.method == "give_up":
            self.state.waiters.pop(step.argument, None)
        return self._on_finished(step.argument, step) if step.method == "finished" else 0

    # --- executor reports ---------------------------------------------------------------------------------------------

    def _on_started(self, jobs: list[JobId]) -> None:
        for job_id in jobs:
            job = self.state.jobs[job_id]
            if job.state is JobState.ASSIGNED and not job.started:
                job.started = True
                self.state.counters["started"] += 1

    def _on_finished(self, reports: list[RunReport], step: TraceStep) -> int:
        """Update the model with the executor's reports of finished jobs. Return the number of outdated reports."""
        ignored = 0
        for report in reports:
            job = self.state.jobs.get(report.job)
            if job is None or job.state is not JobState.ASSIGNED or job.attempt != report.attempt:
                ignored += 1
                continue
            runs_again = report.disposition in (Disposition.RETRY, Disposition.SNOOZE)
            if report.disposition is Disposition.DONE:
                self.state.finish(job, report.outcome, step.now_ms)
            elif report.outcome.status is Status.LOST and job.scope == "any":
                self.state.mark_failed(job, report.outcome, step.now_ms)
            elif report.disposition is Disposition.CANCELLED or (runs_again and job.cancel_requested):
                # An at-most-once job that a shutdown has interrupted is reported as lost.
                self.state.finish(
                    job, report.outcome if report.outcome.status is Status.LOST else CANCELLED, step.now_ms
                )
            elif runs_again:
                not_before_us = step.node_clock_us + max(1, report.delay_ms) * 1000
                self.state.requeue(job, not_before_us, counted=report.disposition is Disposition.RETRY)
            else:
                self.state.mark_failed(job, report.outcome, step.now_ms)
        self._coverage["late report ignored"] += ignored
        return ignored

    def _on_cannot_stop(self, job: JobId) -> None:
        """Update the model when the executor cannot stop a running job.

        The model then expects the reply `is_running` for each pending call to cancel this job or its parent broadcast.
        """
        self._coverage["cannot stop"] += 1
        parent = self.state.jobs[job].parent
        for caller, (awaited, cancel) in list(self.state.waiters.items()):
            if cancel and awaited in (job, parent):
                del self.state.waiters[caller]
                self.state.owed_replies.append((caller, ActionResult(True, is_running=True)))

    # --- engine decisions ---------------------------------------------------------------------------------------------

    def _on_advanced(self, entry: ScheduleAdvanced, shard_name: str, step: TraceStep) -> None:
        header = entry.header
        if self.state.is_present(entry.job):
            raise InvariantViolation("P4: a schedule created a job that already exists", entry.job, header.task)
        created = ModelJob(
            entry.job,
            header.task,
            header.scope,
            header.priority,
            NO_PARAMS,
            step.now_ms,
            0,
            header.result_ttl_ms,
            shard_name,
            number=entry.number,
            carried=mask_salt(header.carried),
        )
        self.state.add(created)

    def _on_fan_out(self, entry: BroadcastStarted, step: TraceStep) -> None:
        broadcast = self.state.jobs.get(entry.job)
        if broadcast is None or broadcast.scope != "all" or broadcast.state is not JobState.READY:
            raise InvariantViolation(
                f"P5: child jobs were created for {format_value(broadcast)}, "
                "but that job is not a broadcast in the state READY",
                entry.job,
            )
        if step.node_clock_us < broadcast.not_before_us:
            raise InvariantViolation("P3: a broadcast was sent to the members before it was due", entry.job)
        if broadcast.task not in self.specs:
            raise InvariantViolation("P1: a broadcast was started although no member has its task", entry.job)
        busy = broadcast.number > 0 and self._is_busy(broadcast.task)
        me = self._engine.status.me.incarnation
        able = self.capacity > 0 and not busy and self._child_id_is_free(entry.job)
        if (entry.members, entry.skipped) != (([me], []) if able else ([], [me])):
            raise InvariantViolation(
                f"P5: a broadcast was sent to the wrong members (expected this node to be included: {able})", entry.job
            )
        self._coverage["broadcast"] += able
        self._coverage["occurrence skipped by a busy member"] += busy
        self.state.fan_out(broadcast, entry.members, entry.skipped, step.now_ms)

    def _on_done(self, entry: Done, step: TraceStep) -> None:
        """Check that a broadcast's child job finishes as skipped or lost only if its task was removed from the node."""
        for job_id, outcome in zip(entry.jobs, entry.outcomes, strict=True):
            if outcome.status not in (Status.SKIPPED, Status.LOST):
                continue
            child = self.state.jobs.get(job_id)
            if child is None or child.parent == NO_JOB or not child.is_live:
                continue
            expected_status = Status.LOST if child.attempt else Status.SKIPPED
            gone = child.task not in self.specs and step.node_clock_us >= child.not_before_us
            if child.state is not JobState.READY or not gone or outcome.status is not expected_status:
                raise InvariantViolation(
                    f"P5: the child job {format_value(child)} wrongly finished as {outcome.status.value}", job_id
                )
            self._coverage["child job of a removed task"] += 1
            self.state.finish(child, outcome, step.now_ms)

    def _on_withdrawn(self, jobs: list[JobId]) -> None:
        """Check that a job disappears without an outcome only if it is an unstarted periodic job of a removed task."""
        for job_id in jobs:
            job = self.state.live.get(job_id)
            if job is None or not job.number or job.revived or job.attempt or job.task in self.specs:
                raise InvariantViolation(f"P1: the job {format_value(job)} was removed without an outcome", job_id)
            self.state.withdraw(job)

    def _is_busy(self, task: str) -> bool:
        """Return whether an earlier run of this task, which runs periodically on every node, is still unfinished."""
        return any(
            other.state is JobState.BROADCAST and other.task == task and other.number and other.open_children
            for other in self.state.live.values()
        )

    def _child_id_is_free(self, job: JobId) -> bool:
        """Return whether the broadcast `job` can create its child job on this node without an id conflict."""
        child = self.state.jobs.get(child_job_id(job, self._engine.status.me.incarnation.node))
        # The id can be in use if an older broadcast had the same id, and its child job was retried as a failed job.
        return child is None or not child.is_live

    def _on_start(self, run: Run, step: TraceStep) -> None:
        job = self.state.jobs.get(run.job)
        if job is None:
            raise InvariantViolation("P3: a job started that was never enqueued", run.job)
        if job.state is not JobState.READY:
            raise InvariantViolation(
                f"P2: a job started in state {job.state.value} ({format_value(job.outcome)})", run.job
            )
        if step.node_clock_us < job.not_before_us:
            raise InvariantViolation(f"P3: a job started {job.not_before_us - step.node_clock_us} us early", run.job)
        if job.task not in self.specs:
            raise InvariantViolation("a job started although its task is not defined", run.job)
        number = 0 if job.revived else job.number
        expected = (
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
        content = (header.task, header.priority, run.params, mask_salt(header.carried))
        actual = (*content, run.enqueued_at_ms, run.attempt, run.tries, run.number)
        if expected != actual:
            raise InvariantViolation(
                f"P3: a job started with {format_value(actual)}, expected {format_value(expected)}", run.job
            )
        self.state.assign(job)
        if self.state.assigned_count > self.capacity:
            raise InvariantViolation(
                f"{self.state.assigned_count} jobs are assigned to the executor, but it accepts only {self.capacity}",
                run.job,
            )

    # --- checks ---------------------------------------------------------------------------------------------------

    def _check_events(self, step: TraceStep, ignored: int) -> None:
        events = [effect.event for effect in step.effects if isinstance(effect, Emit)]
        count = sum(isinstance(event, ReportIgnored) for event in events)
        if count != ignored:
            raise InvariantViolation(f"the engine ignored {count} executor reports, expected {ignored}")

    def _compare(self) -> None:
        """Check that the engine's jobs, failed jobs and byte count match the model."""
        state = self.state
        if self.reply_model.unexplained_puts:
            raise InvariantViolation(
                "P3: a job was created that was never enqueued", *self.reply_model.unexplained_puts
            )
        self._steps_count += 1
        compares_all = self._steps_count % _COMPARE_ALL_EVERY == 0
        for job in state.jobs if compares_all else state.touched:
            job_state, known = self.engine_state(job), state.jobs[job]
            if job_state not in _STATES[known.state]:
                raise InvariantViolation(
                    f"P1: a job has the state {job_state.value}, but the model expects {known.state.value}",
                    job,
                    known.task,
                )
        shards = [log.shard for log in self._engine.status.shards]
        actual = (
            sum(map(len, shards)),
            sum(len(shard.dead) for shard in shards),
            sum(shard.jobs.bytes for shard in shards),
        )
        expected = (len(state.live), len(state.dead), state.bytes)
        if actual != expected:
            raise InvariantViolation(
                f"P1: the counts of unfinished jobs, failed jobs and bytes are {actual}, expected {expected}"
            )

    def engine_state(self, job: JobId) -> JobState:
        """Return the state of a job in the engine.

        Raises:
            InvariantViolation: The job is in two shards.
        """
        states = [
            job_state
            for log in self._engine.status.shards
            if (job_state := log.shard.jobs.state(job)) is not JobState.ABSENT
        ]
        if len(states) > 1:
            raise InvariantViolation("P1: a job is in two shards", job)
        return states[0] if states else JobState.ABSENT
