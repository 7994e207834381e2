"""The description of a job for listings and lookups, and the choice of the values that it must not show."""

from dataclasses import replace

from zhero._model.rules.policies import Policies, priority_of, work_of
from zhero._model.schema.ids import NO_JOB, parse_job_id
from zhero._model.schema.members import NO_PRIMARY, Incarnation
from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_as_jobs import SCHEDULE_TASK
from zhero._model.schema.values import Failure, Header, JobInfo, JobState, Outcome
from zhero._model.schema.waits import Wait

from .schedule_rows import sensitive_in_schedule
from .steps import StepIndex
from .store import JobStore


def describe(
    record: JobRecord,
    jobs: JobStore,
    steps: StepIndex,
    policies: Policies,
    primary: Incarnation,
    number: int,
    wait: Wait | None,
) -> JobInfo:
    """Return the description of a live job or a failed job. `number` is that of its scheduled run, or 0."""
    job, header, outcome = record.job, record.header, record.outcome
    waits_for: tuple[str, ...] = ()
    parent, progress = record.parent, jobs.progress.get(job)
    if record.progress is not None and (progress is None or not progress.has_progress):
        progress = replace(record.progress, wait=None if progress is None else progress.wait)
    if header.step is not None:
        outcome = jobs.step_outcome(job) or outcome
        waits_for = steps.awaited_tasks(record, jobs.stored_records)
        if header.step.number:
            parent = header.step.flow
        else:
            progress, outcome = steps.progress(job), _hide_step_error(outcome, jobs, policies)
    if outcome is not None and outcome.result:  # Of an unfinished job, that is its output or what it waits for.
        outcome = replace(outcome, result=b"")
    return JobInfo(
        job=job,
        task=header.task,
        scope=header.scope,
        state=record.state,
        priority=priority_of(header, policies),
        params=record.params,
        attempt=record.attempt,
        tries=record.tries,
        enqueued_at_ms=record.enqueued_at_ms,
        run_at_ms=record.due_at_ms,
        started_at_ms=record.started_at_ms,
        primary=primary,
        node=record.worker or (None if record.target == NO_PRIMARY else record.target),
        parent=parent,
        number=number,
        outcome=outcome,
        sensitive=sensitive_names(header, record.params, policies),
        key=header.key,
        ended_at_ms=record.ended_at_ms,
        progress=progress,
        waits_for=waits_for,
        carried=header.carried,
        wait=wait,
        queue=work_of(header, policies)[2] or header.queue,
        expires_at_ms=record.expires_at_ms if record.state in (JobState.READY, JobState.DELAYED) else 0,
        params_version=record.params_version,
        is_cancel_requested=record.cancel_requested and record.state is not JobState.DEAD,
    )


def sensitive_names(header: Header, data: bytes, policies: Policies) -> tuple[str, ...]:
    """Return the names of the arguments that were sensitive when the job was enqueued, or are sensitive now.

    For a dynamic schedule, which `data` then contains, the names refer to the arguments of the schedule's jobs.
    """
    if header.task == SCHEDULE_TASK:
        return sensitive_in_schedule(data, policies)
    policy, marked = policies.get(header.task), header.sensitive
    return marked if policy is None else (*marked, *[name for name in policy.sensitive if name not in marked])


def _hide_step_error(outcome: Outcome | None, jobs: JobStore, policies: Policies) -> Outcome | None:
    """Remove a step's error from the outcome of its workflow, if the step's task has gained a sensitive argument.

    The error may contain the value, and only the step has the arguments that are needed to redact it.
    """
    failure = None if outcome is None else outcome.failure
    if outcome is None or failure is None:
        return outcome
    subject, separator, _ = failure.message.partition(") failed: ")  # `describe_failure` writes this message.
    task, _, step_id = subject.rpartition(" (")
    step, policy = jobs.dead.get(parse_job_id(step_id) or NO_JOB), policies.get(task)
    if policy is None or set(policy.sensitive) <= set(() if step is None else step.header.sensitive):
        return outcome
    return replace(outcome, failure=Failure(failure.kind, f"{subject}{separator}see the failed job of that step"))
