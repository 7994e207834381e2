"""Records everything that can be observed about each job from outside: calls, replies, runs and completions.

A job's history does not show how the job moves between nodes. The history begins with the enqueue call. If a schedule
or a broadcast created the job, the history begins with the first run. This module only records; the checkers decide
whether a history is valid.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from zhero._core.shard.lineage import log_id_of
from zhero._model.codec.matching import unique_key
from zhero._model.schema.constraints import UniqueKey, UniqueRule
from zhero._model.schema.effects import Caller, Emit, Persist
from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    Delivered,
    Done,
    Due,
    Entry,
    Imported,
    Put,
    Revived,
    ScheduleAdvanced,
)
from zhero._model.schema.events import JobFinished
from zhero._model.schema.ids import NO_JOB, JobId, NodeId, child_job_id, occurrence_id, reissued_id, step_id
from zhero._model.schema.journal import AppendToSegment, CompactSegment, JournalOp
from zhero._model.schema.mail import AWAITED_PREFIX, NO_MAIL, Mailbox, has_awaited_letter
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    Call,
    CancelJob,
    ChildAction,
    DiscardFailedJob,
    Enqueue,
    JobResult,
    NewStep,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SendMail,
    TendChildren,
    WakeJob,
)
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import Disposition, JobState, Run, RunReport, Scope, TaskSpec

from ..mail.receivers import RECEIVER_TASKS
from ..processes.node import SimNode
from ..trace import TraceStep

PendingCallKey = tuple[SimNode, Caller]
"""The key of a call that has no reply yet: a pair of the receiving node and the caller."""


@dataclass(slots=True)
class ObservedRun:
    """One execution of a job that an executor actually started.

    Attributes:
        primaries: The processes that had the job in one of their shards when the execution started.
        exemption: The fault that has allowed the execution to start although that broke a rule.
        ended_us: The time at which the execution ended, or 0 if it has not ended.
        report: The executor's report of how the execution ended.
    """

    run: Run
    node: SimNode
    at_us: int
    primaries: list[SimNode]
    exemption: str = ""
    ended_us: int = 0
    report: RunReport | None = None

    @property
    def fence(self) -> tuple[int, int]:
        return self.run.epoch, self.run.attempt


@dataclass(slots=True)
class ObservedEnqueue:
    """One enqueue call for a job, as received by one node.

    Attributes:
        accepted_us: For a unique job, the time at which the call was answered with `Accepted`. Otherwise 0.
        stored_as: The job that has received the arguments. For a duplicate, this is the existing job.
    """

    call: Enqueue
    params: bytes
    node: SimNode
    at_us: int
    accepted_us: int = 0
    stored_as: JobId = NO_JOB


@dataclass(slots=True, eq=False)
class UniqueGroup:
    """The jobs that have one deduplication key, and the calls that enqueued them."""

    rule: UniqueRule
    jobs: dict[JobId, JobHistory] = field(default_factory=dict[JobId, "JobHistory"])
    enqueues: list[ObservedEnqueue] = field(default_factory=list[ObservedEnqueue])


@dataclass(slots=True)
class ObservedFinish:
    """One `JobFinished` event that a node emitted for a job."""

    event: JobFinished
    node: SimNode
    at_us: int


@dataclass(slots=True)
class JobHistory:
    """Everything that the checkers have observed about one job.

    Timestamps are microseconds since the simulation started, and 0 means never. To *revive* a job means to retry it
    after it has become a failed job.

    Attributes:
        parent: The id of the broadcast that created this job, if any.
        number: For a periodic task, the sequence number of the scheduled run. Otherwise 0.
        acceptor: The first node that replied that the job was accepted.
        journaled_by: The addresses of the primaries that have written the job's `Put` entry to their journals.
        journaled_us: When the first of them has done so, or 0.
        copied_by: The addresses of the nodes that have written the job to their journals in any way.
        is_accepted_locally: Whether the job was accepted while it had no replica, because a shared directory had it.
        pending_count: The number of enqueue calls for the job that were not refused. A `NOT_ACCEPTED` reply does not
            count as a refusal, because the job may have been stored anyway.
        cancel_requested_us: The time of the first cancel call.
        was_discard_requested: Whether a call has tried to discard the job.
        was_erased: Whether a primary has erased the job or its result.
        reschedules: The calls to reschedule the job, each with its time.
        was_in_doubt: Whether the job has been in doubt. Discarding such a job cancels it.
        forestalled_us: When an owner first stored the cancellation of this child without having the job.
        was_dropped: Whether a merge has dropped a copy of this child because of that cancellation.
        cancelled_us: The last time that a caller received confirmation of a cancellation.
        revived_us: The time of the last successful call to revive the job.
        revival_requested_us: The time of the last call to revive the job. If a primary revives the job while the call
            is pending, the value is updated to that time.
        pending_revivals: The calls to revive the job that have no reply yet.
        revivals_us: The times at which a primary revived the job.
        moved_count: The number of times that the job moved to another primary.
        importers: The addresses of those primaries.
        replied_us: The last time that a caller received the job's result.
        recorded_us: The last time that the primary's journal stored the job's completion.
        flow: The workflow of which this job is a step.
        needs: The workflow steps that must succeed before this job may start.
        needs_failure: Whether the job is a cleanup step that runs only if another step has failed.
        steps: The steps of this job, if it is a workflow.
        group: The jobs with the same deduplication key, if the job is unique.
        assigned_us: The last time that a primary assigned the job to a worker.
        assigned_to_us: For each node, the last time that a primary assigned the job to it.
        workers: The workers to which a primary has assigned the job.
        primaries: The processes that have logged the job's creation, import, assignment or end.
        logs: The ids of the logs in which they have done so.
    """

    job: JobId
    task: str
    scope: Scope
    parent: JobId = NO_JOB
    number: int = 0
    enqueues: list[ObservedEnqueue] = field(default_factory=list[ObservedEnqueue])
    acceptor: SimNode | None = None
    accepted_us: int = 0
    journaled_by: set[str] = field(default_factory=set[str])
    journaled_us: int = 0
    copied_by: set[str] = field(default_factory=set[str])
    is_accepted_locally: bool = False
    pending_count: int = 0
    runs: list[ObservedRun] = field(default_factory=list[ObservedRun])
    finishes: list[ObservedFinish] = field(default_factory=list[ObservedFinish])
    cancel_requested_us: int = 0
    was_discard_requested: bool = False
    was_erased: bool = False
    reschedules: list[tuple[RescheduleJob, int]] = field(default_factory=list[tuple[RescheduleJob, int]])
    was_in_doubt: bool = False
    forestalled_us: int = 0
    was_dropped: bool = False
    cancelled_us: int = 0
    revived_us: int = 0
    revival_requested_us: int = 0
    pending_revivals: set[PendingCallKey] = field(default_factory=set[PendingCallKey])
    revivals_us: list[int] = field(default_factory=list[int])
    moved_count: int = 0
    importers: set[str] = field(default_factory=set[str])
    replied_us: int = 0
    recorded_us: int = 0
    flow: JobId = NO_JOB
    needs: tuple[JobId, ...] = ()
    is_cleanup: bool = False
    needs_failure: bool = False
    steps: tuple[JobId, ...] = ()
    group: UniqueGroup | None = None
    assigned_us: int = 0
    assigned_to_us: dict[NodeId, int] = field(default_factory=dict[NodeId, int])
    workers: set[Incarnation] = field(default_factory=set[Incarnation])
    primaries: dict[SimNode, None] = field(default_factory=dict[SimNode, None])
    logs: set[int] = field(default_factory=set[int])

    @property
    def has_succeeded(self) -> bool:
        return any(
            run_record.report is not None and run_record.report.disposition is Disposition.DONE
            for run_record in self.runs
        )

    @property
    def is_finished(self) -> bool:
        """Whether a node has reported the job as finished, and the job has not been retried as a failed job since."""
        return bool(self.finishes) and self.finishes[-1].at_us >= self.revived_us

    def revivals_explain(self, timestamps_us: Iterable[int]) -> bool:
        """Return whether retries of this job as a failed job account for all its repeated starts or completions.

        Args:
            timestamps_us: The times at which the job started, or the times at which it finished.
        """
        if not self.revivals_us:
            return False
        # Each retry allows one more start, or one more completion.
        return sum(at_us >= self.revivals_us[0] for at_us in timestamps_us) <= len(self.revivals_us)

    @property
    def stored_since_us(self) -> int:
        """The earliest possible time at which a node stored this job, or 0 if no node has accepted the job."""
        return (
            min(self.accepted_us, *(enqueue.at_us for enqueue in self.enqueues)) if self.enqueues else self.accepted_us
        )

    @property
    def is_low_priority(self) -> bool:
        """Whether the job was enqueued with a negative priority."""
        return any((enqueue.call.priority or 0) < 0 for enqueue in self.enqueues)

    @property
    def enqueue_nodes(self) -> list[SimNode]:
        """The processes that received an enqueue call for the job."""
        return list(dict.fromkeys(enqueue.node for enqueue in self.enqueues))


class JobHistories:
    """The histories of all jobs in one simulation.

    Args:
        specs: The task definitions.
        backups: The default number of backups per job.
        coverage: The simulation's coverage counters.
    """

    def __init__(self, specs: Iterable[TaskSpec], backups: int, coverage: Counter[str]) -> None:
        self._coverage = coverage
        self._specs = {spec.name: spec for spec in specs}
        self._first_names: dict[str, str] = {}
        self.default_backups = backups
        self.unique_groups: dict[bytes, UniqueGroup] = {}  # by deduplication key
        self.jobs: dict[JobId, JobHistory] = {}
        # Calls without a reply, each with its start time.
        self.pending_calls: dict[PendingCallKey, tuple[Call, int]] = {}
        self.broadcasts: dict[str, list[JobHistory]] = {}  # task -> its enqueued broadcasts
        self.finished_in_step: list[JobHistory] = []
        self.cancelled: set[JobId] = set()  # ids named in cancel calls, whether or not such a job exists
        self.revived: set[JobId] = set()  # ids named in revival calls, whether or not such a job exists
        self.wakes_us: dict[JobId, list[int]] = {}  # the times at which a primary woke a job, because a call named it
        self._named_in_wakes: set[JobId] = set()
        self._wake_attempts: dict[JobId, set[int]] = {}  # the values of `WakeJob.attempt` that each job has had
        self._successors: dict[JobId, JobId] = {}  # the id of a unique job -> the job to which that id now refers
        self._members: dict[NodeId, None] = {}  # the nodes that have run a child job
        self._occurrences: dict[str, dict[JobId, int]] = {}  # task -> job id -> occurrence number
        self.started: dict[JobId, list[JobId]] = {}  # the first job with a custom id -> all jobs with that id
        self.starts: dict[str, Enqueue] = {}  # the custom id of a receiver -> the call that creates its jobs
        self._mailboxes: dict[JobId, Mailbox] = {}  # every letter that a job has got on any primary
        self._unseen: dict[JobId, JobHistory] = {}  # the log entries of jobs whose history begins with their first run

    def first_name(self, task: str) -> str:
        """Return the name that a task had before it was renamed."""
        return self._first_names.get(task, task)

    def after_step(self, node: SimNode, step: TraceStep) -> list[tuple[Caller, Call, int, Answer]]:
        """Record the calls, log entries, events and replies that a node handled in one simulation step.

        Returns:
            The caller, call, call time and reply of each call that was answered in the step.
        """
        if step.method == "define":
            renamed = [spec for spec in step.argument if spec.renamed_to]
            self._first_names.update({spec.renamed_to: self.first_name(spec.name) for spec in renamed})
        self.finished_in_step.clear()
        for caller, call in step.calls:
            if isinstance(call, AbandonRequest):
                continue
            self.pending_calls[node, caller] = (call, step.at_us)
            start = call.start if isinstance(call, SendMail) else call
            if isinstance(start, Enqueue) and start.key and start.task == RECEIVER_TASKS[0]:
                self.starts[start.key] = start  # Only the log shows which job gets the custom id.
            elif isinstance(call, Enqueue):
                self._on_enqueue(node, call, step.at_us)
            elif isinstance(call, CancelJob):
                self.cancelled.add(call.job)
                self._request_cancel_of_successors(call.job, step.at_us)
            elif isinstance(call, RetryFailedJob):
                self.revived.add(call.job)
            elif isinstance(call, TendChildren) and call.action is ChildAction.RETRY:
                for job, _ in call.children:
                    self.revived.add(job)
                    self.logged(job).pending_revivals.add((node, caller))
            elif isinstance(call, RescheduleJob):
                self.logged(call.job).reschedules.append((call, step.at_us))
            elif isinstance(call, WakeJob):
                self._named_in_wakes.add(call.job)
                self._wake_attempts.setdefault(call.job, set()).add(call.attempt)
            if isinstance(call, DiscardFailedJob) and call.job in self.jobs:
                self.jobs[call.job].was_discard_requested = True
            if isinstance(call, (CancelJob, RetryFailedJob)) and call.job in self.jobs:
                history = self.jobs[call.job]
                if isinstance(call, RetryFailedJob):
                    # Retrying a workflow also revives its failed steps.
                    for target in (history, *[self.jobs[step_job] for step_job in history.steps]):
                        target.revival_requested_us = step.at_us
                        target.pending_revivals.add((node, caller))
                else:
                    history.cancel_requested_us = history.cancel_requested_us or step.at_us
        for _, entry in step.entries:
            if isinstance(entry, Done):
                self._successors.update(pair for pair in entry.successors if pair[1])
                for call, at_us in self.pending_calls.values() if entry.successors else ():
                    if isinstance(call, CancelJob):  # The call can take effect after its id has changed jobs.
                        self._request_cancel_of_successors(call.job, at_us)
            for record in entry.chunk.records if isinstance(entry, Imported) else ():
                if record.state is JobState.HELD and record.job in self.jobs:
                    self.jobs[record.job].was_in_doubt = True
            if isinstance(entry, Put) and entry.header.unique is not None:
                self._record_reissue(entry, entry.header.unique)
            if isinstance(entry, Put) and entry.header.key in self.starts:
                self._record_start(node, entry, step.at_us)
            elif isinstance(entry, Delivered):
                self._mailboxes[entry.job] = self._mailboxes.get(entry.job, NO_MAIL).changed(entry.letters)
            if isinstance(entry, ScheduleAdvanced):
                self._occurrences.setdefault(entry.header.task, {})[entry.job] = entry.number
            elif isinstance(entry, Due) and entry.is_woken:
                self._record_wakes(entry.jobs, step.at_us)
            elif isinstance(entry, Assigned):
                for history in map(self.logged, entry.jobs):
                    history.assigned_us = history.assigned_to_us[entry.worker.node] = step.at_us
                    history.workers.add(entry.worker)
            elif isinstance(entry, Adopted):
                for history in map(self.logged, entry.jobs):
                    history.workers.add(entry.worker)
            elif isinstance(entry, Revived) and entry.job in self.jobs:
                history = self.jobs[entry.job]
                # After many restarts from journals, two primaries may both have the failed job, and both revive it.
                history.revivals_us.append(step.at_us)
                if history.pending_revivals:
                    history.revival_requested_us = step.at_us
            if isinstance(entry, Imported):
                for job in entry.chunk.jobs:
                    if job in self.jobs:
                        self._coverage["woken job moved"] += job in self.wakes_us
                        self.jobs[job].moved_count += 1
                        self.jobs[job].importers.add(node.address)
        self._record_primary(node, step)
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, JobFinished):
                self._on_job_finished(node, effect.event, step.at_us)
        answered: list[tuple[Caller, Call, int, Answer]] = []
        for caller, answers in step.answers().items():
            pending_call = self.pending_calls.get((node, caller))
            if pending_call is None:
                continue
            call, since_us = pending_call
            for answer in answers:
                answered.append((caller, call, since_us, answer))
                if isinstance(call, RetryFailedJob) and call.job in self.jobs:
                    for job in (call.job, *self.jobs[call.job].steps):
                        self.jobs[job].pending_revivals.discard((node, caller))
                for job, _ in call.children if isinstance(call, TendChildren) else ():
                    self.logged(job).pending_revivals.discard((node, caller))
                self._on_answer(node, call, since_us, answer, step.at_us)
            if isinstance(caller, int):
                # Only local calls are removed: a client may resend a request and get another reply.
                del self.pending_calls[node, caller]
        return answered

    def logged(self, job: JobId) -> JobHistory:
        """Return the history of a job. If it has not begun yet, return one that has only what primaries have logged."""
        return self.jobs.get(job) or self._unseen.setdefault(job, JobHistory(job, "", "any"))

    def _record_primary(self, node: SimNode, step: TraceStep) -> None:
        logs = {log.name: log_id_of(log.id) for log in node.engine.status.shards} if step.entries else {}
        for name, entry in step.entries:
            for history in map(self.logged, _jobs_of(entry)):
                history.primaries[node] = None
                history.logs.update([logs[name]] if name in logs else [])

    def _record_wakes(self, jobs: list[JobId], at_us: int) -> None:
        """Record which of these woken jobs a call has named, directly or by an alias. The others must not start yet."""
        named = self._named_in_wakes
        while successors := {self._successors.get(job, job) for job in named} - named:
            named |= successors
        for job in named.intersection(jobs):
            self.wakes_us.setdefault(job, []).append(at_us)
            self._coverage["retry woken" if job in self.jobs and self.jobs[job].runs else "job woken"] += 1

    def was_woken(self, job: JobId, since_us: int, attempt: int = 0) -> bool:
        """Return whether a call has made the job due at or after `since_us`. An earlier wake ended another delay.

        Args:
            attempt: The run that has delayed the job. A wake that names another run does not count.
        """
        is_named = not self._wake_attempts.get(job, {0}).isdisjoint((0, attempt))
        return is_named and any(at_us >= since_us for at_us in self.wakes_us.get(job, ()))

    def has_unseen_letter(self, report: RunReport) -> bool:
        """Return whether a run was suspended until a letter, and its job has got one that the run has not seen."""
        awaited, mailbox = report.outcome.result, self._mailboxes.get(report.job, NO_MAIL)
        return awaited.startswith(AWAITED_PREFIX) and has_awaited_letter(awaited, mailbox, mailbox)

    def uses_mail(self, job: JobId) -> bool:
        return job in self._mailboxes

    def _record_start(self, node: SimNode, entry: Put, at_us: int) -> None:
        """Record a receiver that has got a custom id, as if a call had named its internal id."""
        ((job, _),), call = entry.jobs, self.starts[entry.header.key]
        first, params = call.jobs[0]
        self._on_enqueue(node, replace(call, jobs=[(job, params)]), at_us)
        self._mailboxes[job] = self._mailboxes.get(job, NO_MAIL).changed([*entry.mailbox])
        self.started.setdefault(first, []).append(job)
        self._coverage["job started by a message"] += bool(entry.mailbox)

    def _record_reissue(self, entry: Put, unique: UniqueKey) -> None:
        """Create the history of a job that a merge has enqueued for a call whose own job had finished."""
        (job, params), group = entry.jobs[0], self.unique_groups.get(unique.key)
        if group is None or job in self.jobs or all(reissued_id(old, unique.called_at_ms) != job for old in group.jobs):
            return
        enqueues = [enqueue for enqueue in group.enqueues if enqueue.params == params][-1:]
        history = JobHistory(job, entry.header.task, "any", enqueues=enqueues, pending_count=1, group=group)
        self.jobs[job] = group.jobs[job] = history

    def _request_cancel_of_successors(self, job: JobId, at_us: int) -> None:
        """Record that a cancel call also applies to the newer unique jobs that have taken the place of `job`."""
        seen = {job}
        while (job := self._successors.get(job, job)) not in seen:
            seen.add(job)
            if (history := self.jobs.get(job)) is not None:
                history.cancel_requested_us = history.cancel_requested_us or at_us

    def _on_enqueue(self, node: SimNode, call: Enqueue, at_us: int) -> None:
        spec = self._specs.get(call.task)
        if spec is None:
            return  # an unknown task, perhaps from corrupted bytes that still decode as a call
        if spec.is_periodic or spec.name == SCHEDULE_TASK:
            return  # the call starts or changes a schedule, which creates its own jobs
        scope = spec.scope
        for job, params in call.jobs:
            history = self.jobs.get(job)
            if history is None:
                history = self.jobs[job] = JobHistory(job, call.task, scope)
                if scope == "all":
                    self.broadcasts.setdefault(call.task, []).append(history)
            history.enqueues.append(ObservedEnqueue(call, params, node, at_us, stored_as=job))
            # A job with a custom id is deduplicated by that id alone.
            if spec.unique is not None and not call.keyed:
                key = unique_key(self.first_name(call.task), params, spec.unique)
                history.group = group = self.unique_groups.setdefault(key, UniqueGroup(spec.unique))
                group.jobs[job] = history
                group.enqueues.append(history.enqueues[-1])
            history.pending_count += 1
            history.steps = tuple([step_id(job, new_step.step.number) for new_step in call.steps])
        for job, new_step in zip(_step_ids(call), call.steps, strict=True):
            history = self.jobs.get(job)
            if history is None:
                history = self.jobs[job] = JobHistory(job, new_step.task, "any", flow=call.jobs[0][0])
                history.is_cleanup, history.needs_failure = new_step.step.is_cleanup, new_step.step.needs_failure
                needs = () if history.is_cleanup else new_step.step.needs
                history.needs = tuple([step_id(history.flow, number) for number in needs])
            history.enqueues.append(ObservedEnqueue(_call_of_step(call, new_step), new_step.params, node, at_us))
            history.pending_count += 1

    def _on_answer(self, node: SimNode, call: Call, since_us: int, answer: Answer, at_us: int) -> None:
        if isinstance(call, Enqueue) and call.key not in self.starts:
            duplicates = self._record_duplicates(call, answer, at_us) if isinstance(answer, Accepted) else ()
            for job in (*[job for job, _ in call.jobs], *_step_ids(call)):
                history = self.jobs.get(job)
                if history is None or job in duplicates:
                    continue
                if isinstance(answer, Accepted) or not isinstance(answer, Refused):
                    history.acceptor, history.accepted_us = history.acceptor or node, history.accepted_us or at_us
                elif answer.reason is not Refusal.NOT_ACCEPTED:
                    history.pending_count -= 1
        elif isinstance(answer, JobResult) and answer.job in self.jobs:
            self.jobs[answer.job].replied_us = at_us
        elif isinstance(call, (CancelJob, RetryFailedJob)) and answer == ActionResult(True) and call.job in self.jobs:
            history = self.jobs[call.job]
            if isinstance(call, CancelJob):
                history.cancelled_us = at_us
            else:
                history.revived_us = since_us  # the job may already have run when the reply arrives
        elif isinstance(call, DiscardFailedJob) and answer == ActionResult(True) and call.job in self.jobs:
            self.jobs[call.job].revived_us = 0  # the job was a failed job again, so its last revival is over

    def _record_duplicates(self, call: Enqueue, answer: Accepted, at_us: int) -> set[JobId]:
        """Record that a call for unique jobs was accepted, and return the ids for which no job was created."""
        duplicates: set[JobId] = set()
        for (job, _), stored_as in zip(call.jobs, answer.jobs, strict=False):
            history = self.jobs.get(job)
            if history is not None and history.group is not None:
                # A resent call for an existing job is answered without any effect.
                if len(history.enqueues) == 1:
                    history.enqueues[0].accepted_us = at_us
                history.enqueues[-1].stored_as = stored_as
                if stored_as != job:
                    duplicates.add(job)
        return duplicates

    def _on_job_finished(self, node: SimNode, event: JobFinished, at_us: int) -> None:
        history = self.jobs.get(event.job)
        if history is not None:
            history.finishes.append(ObservedFinish(event, node, at_us))
            self.finished_in_step.append(history)

    # --- runs -----------------------------------------------------------------------------------------------------

    def get_or_create(self, run: Run, node: SimNode) -> JobHistory | None:
        """Return the history of a job that is starting, and create the history if a schedule or broadcast made the job.

        Return None if the job has no known origin.
        """
        history = self.jobs.get(run.job)
        if history is not None:
            return history
        header, number = run.header, run.number
        # The occurrence number is lost with damaged data, and when an operator retries the failed job.
        if not number and (self._coverage["journal damaged"] or run.job in self.revived):
            number = self._occurrences.get(header.task, {}).get(run.job, 0)
        parent = NO_JOB
        if header.task != SCHEDULE_TASK and (not number or run.job != occurrence_id(header.task, number)):
            broadcast = self._find_broadcast(run, node)
            if broadcast is None:
                return None
            parent = broadcast
        history = self.jobs[run.job] = self.logged(run.job)
        history.task, history.scope, history.parent, history.number = header.task, header.scope, parent, number
        if parent and number and parent not in self.jobs:
            self.jobs[parent] = JobHistory(parent, header.task, header.scope, number=number)
        return history

    def _find_broadcast(self, run: Run, node: SimNode) -> JobId | None:
        """Return the id of the broadcast that created this job, or None if the job is not part of a broadcast."""
        task, number = run.header.task, run.number
        broadcasts = [history.job for history in reversed(self.broadcasts.get(task, []))]
        if number:
            broadcasts.insert(0, occurrence_id(task, number))
        elif self._coverage["journal damaged"]:  # the occurrence number may have been lost with the damaged data
            broadcasts += self._occurrences.get(task, {})
        self._members[node.incarnation.node] = None
        members = [node.incarnation.node]
        # A broadcast creates one job for each member. If such a job is retried as a failed job, a different member
        # might run it.
        if run.job in self.revived:
            members += self._members
            broadcasts += [history.job for history in self.jobs.values() if history.task == task and history.number]
        for member in members:
            for broadcast in broadcasts:
                if child_job_id(broadcast, member) == run.job:
                    return broadcast
        return None

    def record_run_end(self, run: Run, node: SimNode, report: RunReport, at_us: int) -> None:
        history = self.jobs.get(run.job)
        for run_record in reversed(history.runs if history is not None else []):
            if run_record.run is run and run_record.node is node:
                run_record.ended_us, run_record.report = at_us, report
                return

    def backups(self, history: JobHistory) -> int:
        """Return the number of backups that a job requires."""
        requested = self._specs[history.task].backups
        return self.default_backups if requested is None else requested

    def on_written(self, node: SimNode, persists: Iterable[Persist], at_us: int) -> None:
        """Record that a job's primary has written to its journal that the job was enqueued, or has finished."""
        assert node.disk is not None
        for persist in persists:
            for step in persist.ops:
                for job in filter(self.jobs.__contains__, _stored_jobs(step)):
                    self.jobs[job].copied_by.add(node.address)
                if not isinstance(step, AppendToSegment) or not node.disk.is_primary(step.segment):
                    continue
                for entry in step.entries:
                    for job in entry.jobs if isinstance(entry, Done) else ():
                        if job in self.jobs:
                            self.jobs[job].recorded_us = at_us
                    for job, _ in entry.jobs if isinstance(entry, Put) else ():
                        if job in self.jobs:
                            self.jobs[job].journaled_by.add(node.address)
                            self.jobs[job].journaled_us = self.jobs[job].journaled_us or at_us

    def enqueued_jobs(self) -> Iterator[JobHistory]:
        """Return the jobs that callers enqueued. Jobs that schedules and broadcasts created are left out."""
        return (history for history in self.jobs.values() if history.enqueues)


def _jobs_of(entry: Entry) -> list[JobId]:
    """Return the jobs that a log entry creates, imports, assigns or ends."""
    if isinstance(entry, Put):
        return [job for job, _ in entry.jobs]
    if isinstance(entry, Imported):
        return entry.chunk.jobs
    return entry.jobs if isinstance(entry, Assigned | Done) else []


def _stored_jobs(step: JournalOp) -> Iterator[JobId]:
    """Yield the unfinished jobs that a journal operation stores, except for those of an incomplete replica."""
    for entry in step.entries if isinstance(step, AppendToSegment) else ():
        if isinstance(entry, Put):
            yield from (job for job, _ in entry.jobs)
        elif isinstance(entry, Imported):
            yield from entry.chunk.jobs
    for chunk in step.chunks if isinstance(step, CompactSegment) and step.last_index >= 0 else ():
        yield from chunk.contents.jobs


def _step_ids(call: Enqueue) -> list[JobId]:
    """Return the job ids of a workflow's steps, or an empty list if the call is not for a workflow."""
    return [step_id(call.jobs[0][0], new_step.step.number) for new_step in call.steps]


def _call_of_step(call: Enqueue, new_step: NewStep) -> Enqueue:
    """Return a workflow's call with the options of one step. A step inherits only the headers of its workflow."""
    return replace(
        call,
        priority=new_step.priority,
        delay_ms=new_step.step.delay_ms,
        queue=new_step.queue,
        expires_ms=new_step.expires_ms,
        carried=tuple(dict([*call.carried, *new_step.carried]).items()),
    )


def runs_again(report: RunReport | None) -> bool:
    """Return whether the executor's report requires another run of the job.

    A job runs again if it failed and has retries left, or if it postponed itself by raising `Snooze`.
    """
    return report is not None and report.disposition in (Disposition.RETRY, Disposition.SNOOZE)
