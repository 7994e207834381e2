"""Records the externally visible history of every job: calls, replies, runs and completions.

The history does not depend on how a job moves between nodes. It begins with the enqueue call or, for an occurrence of a
periodic task or a child job of a broadcast, with the first run. This module only records; the checkers decide whether a
history is valid.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from ...core.schema.effects import Caller, Emit, Persist
from ...core.schema.entries import Done, Imported, Revived, ScheduleAdvanced
from ...core.schema.facts import JobFinished
from ...core.schema.journal import AppendToSegment
from ...core.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    Call,
    CancelJob,
    DiscardDeadLetter,
    Enqueue,
    JobResult,
    Refusal,
    Refused,
    RetryDeadLetter,
)
from ...core.schema.values import (
    NO_JOB,
    Disposition,
    JobId,
    NodeId,
    Run,
    RunReport,
    Scope,
    TaskSpec,
    child_job_id,
    occurrence_id,
    step_id,
)
from ..processes.node import Node
from ..story import Step

Open = tuple[Node, Caller]
"""The node that received a call, and the caller that made it."""


@dataclass(slots=True)
class Ran:
    """One run that an executor actually started.

    Attributes:
        primaries: The processes that had the job in one of their shards when the run started.
        ended_us: The time at which the run ended, or 0 if it has not ended.
        report: The executor's report of the end of the run.
    """

    run: Run
    node: Node
    at_us: int
    homes: list[Node]
    ended_us: int = 0
    report: RunReport | None = None

    @property
    def fence(self) -> tuple[int, int]:
        return self.run.epoch, self.run.attempt


@dataclass(slots=True)
class Asked:
    """One enqueue call for a job, as received by one node."""

    call: Enqueue
    params: bytes
    node: Node
    at_us: int


@dataclass(slots=True)
class ObservedFinish:
    """One event in which a node announced that a job had finished."""

    fact: JobFinished
    node: Node
    at_us: int


@dataclass(slots=True)
class Account:
    """Everything observed about one job. Timestamps are in true microseconds, and 0 means never.

    Attributes:
        parent: The broadcast of which this job is a child job.
        number: The occurrence number of the job or of its parent, or 0 if the task is not periodic.
        acceptor: The first node that replied that the job was accepted.
        pending_count: The number of enqueue calls that may have stored the job, because they were not definitely
            refused. A `NOT_ACCEPTED` reply is not definite.
        cancel_requested_us: The time of the first cancel call.
        cancelled_us: The last time that a caller received confirmation of a cancellation.
        revived_us: The time of the last successful call to retry (revive) the job as a dead letter.
        revival_requested_us: The last time that a caller requested a revival, or that a primary performed one while
            such a call was pending.
        pending_revivals: The revival calls that have no reply yet.
        revivals_us: The times at which a primary revived the job. After many restarts from journals, two primaries may
            both have had the dead letter.
        moved_count: The number of times that the job moved to another primary.
        replied_us: The last time that a caller received the job's result.
        recorded_us: The last time that the primary's journal stored the job's completion.
        flow: The workflow of which this job is a step.
        needs: The steps that must succeed before this step.
        steps: The steps of this job, if it is a workflow.
    """

    job: JobId
    task: str
    scope: Scope
    parent: JobId = NO_JOB
    number: int = 0
    asked: list[Asked] = field(default_factory=list[Asked])
    acceptor: Node | None = None
    accepted_us: int = 0
    pending: int = 0
    ran: list[Ran] = field(default_factory=list[Ran])
    ended: list[ObservedFinish] = field(default_factory=list[ObservedFinish])
    cancel_asked_us: int = 0
    cancelled_us: int = 0
    revived_us: int = 0
    revival_asked_us: int = 0
    revivals_open: set[Open] = field(default_factory=set[Open])
    revivals_us: list[int] = field(default_factory=list[int])
    moved_count: int = 0
    told_us: int = 0
    recorded_us: int = 0
    flow: JobId = NO_JOB
    needs: tuple[JobId, ...] = ()
    steps: tuple[JobId, ...] = ()

    @property
    def has_succeeded(self) -> bool:
        """Whether any run of the job has succeeded."""
        return any(ran.report is not None and ran.report.disposition is Disposition.DONE for ran in self.ran)

    @property
    def is_over(self) -> bool:
        """Whether a node has announced that the job finished, and the job has not been revived since."""
        return bool(self.ended) and self.ended[-1].at_us >= self.revived_us

    def is_revived_for(self, instants_us: Iterable[int]) -> bool:
        """Return whether there is one revival for each of the timestamps that follow the first revival."""
        if not self.revivals_us:
            return False
        return sum(at_us >= self.revivals_us[0] for at_us in instants_us) <= len(self.revivals_us)

    @property
    def held_us(self) -> int:
        """The earliest time at which a node may have stored the accepted job, or 0 if it was never accepted."""
        return min(self.accepted_us, *(asked.at_us for asked in self.asked)) if self.asked else self.accepted_us

    @property
    def is_low(self) -> bool:
        """Whether the job was enqueued with a negative priority."""
        return any((asked.call.priority or 0) < 0 for asked in self.asked)

    @property
    def places(self) -> list[Node]:
        """The processes that received an enqueue call for the job."""
        return list(dict.fromkeys(asked.node for asked in self.asked))


class Accounts:
    """The histories of all jobs in one simulation.

    Args:
        specs: The task definitions.
        backups: The default number of backups per job.
        coverage: The simulation's coverage counters.
    """

    def __init__(self, specs: Iterable[TaskSpec], backups: int, seen: Counter[str]) -> None:
        self._seen = seen
        self._specs = {spec.name: spec for spec in specs}
        self._backups = backups
        self.jobs: dict[JobId, Account] = {}
        self.open: dict[Open, tuple[Call, int]] = {}  # calls without a reply, each with its start time
        self.wholes: dict[str, list[Account]] = {}  # task -> its enqueued broadcasts
        self.ends_in_step: list[Account] = []
        self.cancelled: set[JobId] = set()  # ids named in cancel calls, whether or not such a job exists
        self.revived: set[JobId] = set()  # ids named in revival calls, whether or not such a job exists
        self._members: dict[NodeId, None] = {}  # the nodes that have run a child job
        self._rounds: dict[str, dict[JobId, int]] = {}  # task -> job id -> occurrence number

    def after(self, node: Node, step: Step) -> list[tuple[Caller, Call, int, Answer]]:
        """Record the calls, entries, events and replies of a step.

        Returns:
            The caller, call, call time and reply of each call that was answered in the step.
        """
        self.ends_in_step.clear()
        for asker, call in step.calls:
            if isinstance(call, AbandonRequest):
                continue
            self.open[node, asker] = (call, step.at_us)
            if isinstance(call, Enqueue):
                self._on_asked(node, call, step.at_us)
                continue
            if isinstance(call, CancelJob):
                self.cancelled.add(call.job)
            elif isinstance(call, RetryDeadLetter):
                self.revived.add(call.job)
            if isinstance(call, (CancelJob, RetryDeadLetter)) and call.job in self.jobs:
                account = self.jobs[call.job]
                if isinstance(call, RetryDeadLetter):
                    # Retrying a workflow also revives its failed steps.
                    for one in (account, *[self.jobs[it] for it in account.steps]):
                        one.revival_asked_us = step.at_us
                        one.revivals_open.add((node, asker))
                else:
                    account.cancel_asked_us = account.cancel_asked_us or step.at_us
        for _, entry in step.entries:
            if isinstance(entry, ScheduleAdvanced):
                self._rounds.setdefault(entry.header.task, {})[entry.job] = entry.number
            elif isinstance(entry, Revived) and entry.job in self.jobs:
                account = self.jobs[entry.job]
                account.revivals_us.append(step.at_us)
                if account.revivals_open:
                    account.revival_asked_us = step.at_us
            if isinstance(entry, Imported):
                for job in entry.chunk.jobs:
                    if job in self.jobs:
                        self.jobs[job].moved_count += 1
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(effect.event, JobFinished):
                self._on_ended(node, effect.event, step.at_us)
        answered: list[tuple[Caller, Call, int, Answer]] = []
        for asker, answers in step.answers().items():
            call_of = self.open.get((node, asker))
            if call_of is None:
                continue
            call, since_us = call_of
            for answer in answers:
                answered.append((asker, call, since_us, answer))
                if isinstance(call, RetryDeadLetter) and call.job in self.jobs:
                    for job in (call.job, *self.jobs[call.job].steps):
                        self.jobs[job].revivals_open.discard((node, asker))
                self._on_answer(node, call, since_us, answer, step.at_us)
            if isinstance(asker, int):
                # Only local calls are removed: a client may resend a request and get another reply.
                del self.open[node, asker]
        return answered

    def _on_asked(self, node: Node, call: Enqueue, at_us: int) -> None:
        spec = self._specs.get(call.task)
        if spec is None:
            return  # an unknown task, perhaps from corrupted bytes that still decode as a call
        if spec.is_periodic:
            return  # the call starts a schedule, whose jobs are occurrences
        scope = spec.scope
        for job, params in call.jobs:
            account = self.jobs.get(job)
            if account is None:
                account = self.jobs[job] = Account(job, call.task, scope)
                if scope == "all":
                    self.wholes.setdefault(call.task, []).append(account)
            account.asked.append(Asked(call, params, node, at_us))
            account.pending += 1
            account.steps = tuple([step_id(job, new.step.number) for new in call.steps])
        for job, new in zip(_steps_of(call), call.steps, strict=True):
            account = self.jobs.get(job)
            if account is None:
                account = self.jobs[job] = Account(job, new.task, "any", flow=call.jobs[0][0])
                needs = () if new.step.always else new.step.needs
                account.needs = tuple([step_id(account.flow, number) for number in needs])
            account.asked.append(Asked(call, new.params, node, at_us))
            account.pending += 1

    def _on_answer(self, node: Node, call: Call, since_us: int, answer: Answer, at_us: int) -> None:
        if isinstance(call, Enqueue):
            for job in (*[job for job, _ in call.jobs], *_steps_of(call)):
                account = self.jobs.get(job)
                if account is None:
                    continue
                if isinstance(answer, Accepted) or not isinstance(answer, Refused):
                    account.acceptor, account.accepted_us = account.acceptor or node, account.accepted_us or at_us
                elif answer.reason is not Refusal.NOT_ACCEPTED:
                    account.pending -= 1
        elif isinstance(answer, JobResult) and answer.job in self.jobs:
            self.jobs[answer.job].told_us = at_us
        elif isinstance(call, (CancelJob, RetryDeadLetter)) and answer == ActionResult(True) and call.job in self.jobs:
            account = self.jobs[call.job]
            if isinstance(call, CancelJob):
                account.cancelled_us = at_us
            else:
                account.revived_us = since_us  # the job may already have run when the reply arrives
        elif isinstance(call, DiscardDeadLetter) and answer == ActionResult(True) and call.job in self.jobs:
            self.jobs[call.job].revived_us = 0  # the job was a dead letter again, so its last revival is over

    def _on_ended(self, node: Node, fact: JobFinished, at_us: int) -> None:
        account = self.jobs.get(fact.job)
        if account is not None:
            account.ended.append(ObservedFinish(fact, node, at_us))
            self.ends_in_step.append(account)

    # --- runs -----------------------------------------------------------------------------------------------------

    def of(self, run: Run, node: Node) -> Account | None:
        """Return the history of a starting run's job, or None if no call or schedule explains the job."""
        account = self.jobs.get(run.job)
        if account is not None:
            return account
        header, number = run.header, run.number
        # the occurrence number may have been lost with the damaged data
        if not number and self._seen["journal damaged"]:
            number = self._rounds.get(header.task, {}).get(run.job, 0)
        parent = NO_JOB
        if not number or run.job != occurrence_id(header.task, number):
            whole = self._whole_of(run, node)
            if whole is None:
                return None
            parent = whole
        account = self.jobs[run.job] = Account(run.job, header.task, header.scope, parent, number)
        if parent and number and parent not in self.jobs:
            self.jobs[parent] = Account(parent, header.task, header.scope, number=number)
        return account

    def _whole_of(self, run: Run, node: Node) -> JobId | None:
        """Return the id of the broadcast that a run is a child job of, or None.

        A revived child job may run on a different member than the one it was created for.
        """
        task, number = run.header.task, run.number
        wholes = [account.job for account in reversed(self.wholes.get(task, []))]
        if number:
            wholes.insert(0, occurrence_id(task, number))
        elif self._seen["journal damaged"]:  # the occurrence number may have been lost with the damaged data
            wholes += self._rounds.get(task, {})
        self._members[node.life.node] = None
        members = [node.life.node]
        if run.job in self.revived:
            members += self._members
            wholes += [account.job for account in self.jobs.values() if account.task == task and account.number]
        for member in members:
            for whole in wholes:
                if child_job_id(whole, member) == run.job:
                    return whole
        return None

    def began(self, account: Account, run: Run, node: Node, homes: list[Node], at_us: int) -> None:
        account.ran.append(Ran(run, node, at_us, homes))

    def ended(self, run: Run, node: Node, report: RunReport, at_us: int) -> None:
        account = self.jobs.get(run.job)
        for ran in reversed(account.ran if account is not None else []):
            if ran.run is run and ran.node is node:
                ran.ended_us, ran.report = at_us, report
                return

    def backups(self, account: Account) -> int:
        """Return the number of backups that a job requires."""
        asked = self._specs[account.task].backups
        return self._backups if asked is None else asked

    def on_written(self, node: Node, persists: Iterable[Persist], at_us: int) -> None:
        """Record the job completions that a node's journal has stored for its own shards."""
        assert node.disk is not None
        for persist in persists:
            for step in persist.ops:
                if not isinstance(step, AppendToSegment) or not node.disk.is_home(step.segment):
                    continue
                for entry in step.entries:
                    for job in entry.jobs if isinstance(entry, Done) else ():
                        if job in self.jobs:
                            self.jobs[job].recorded_us = at_us

    def asked_for(self) -> Iterator[Account]:
        """Return the jobs that a caller enqueued, which excludes occurrences and child jobs."""
        return (account for account in self.jobs.values() if account.asked)


def _steps_of(call: Enqueue) -> list[JobId]:
    """Return the job ids of a workflow's steps, or an empty list if the call is not for a workflow."""
    return [step_id(call.jobs[0][0], new.step.number) for new in call.steps]


def goes_on(report: RunReport | None) -> bool:
    """Return whether a report requests another run, by a retry or a snooze."""
    return report is not None and report.disposition in (Disposition.RETRY, Disposition.SNOOZE)
