"""Conversion of the states of workflow steps to and from their form on the wire and in the journal.

The format dates from zhero 0.2.0, which has neither the states WAITING and COMPLETED nor the entry `StepCompleted`.
Journals and the members of later releases use it too. The encoding is as follows:

| in the core     | encoded as                                                          |
|-----------------|---------------------------------------------------------------------|
| WAITING         | DELAYED until `NEVER_MS`                                            |
| COMPLETED       | DELAYED until `NEVER_MS`, with a successful outcome                 |
| `StepCompleted` | `RetryAt` with a successful outcome, due `NEVER_MS` after the entry |
"""

from dataclasses import replace

from ..schema.entries import RetryAt, StepCompleted
from ..schema.records import JobRecord
from ..schema.values import JobInfo, JobState, Status
from ..schema.workflows import NEVER_MS, is_never


def entry_to_wire(entry: StepCompleted) -> RetryAt:
    return RetryAt(entry.job, entry.outcome, entry.at_ms + NEVER_MS, uses_retry=False)


def entry_from_wire(entry: RetryAt) -> RetryAt | StepCompleted:
    if entry.outcome.status is Status.SUCCEEDED and is_never(entry.due_at_ms):
        return StepCompleted(entry.job, entry.outcome, max(0, entry.due_at_ms - NEVER_MS))
    return entry


def records_to_wire(records: list[JobRecord]) -> list[JobRecord]:
    return [record if record.header.step is None else _step_to_wire(record) for record in records]


def _step_to_wire(record: JobRecord) -> JobRecord:
    if record.state is JobState.COMPLETED:
        return replace(record, state=JobState.DELAYED, due_at_ms=NEVER_MS)
    return replace(record, state=JobState.DELAYED) if record.state is JobState.WAITING else record


def records_from_wire(records: list[JobRecord]) -> list[JobRecord]:
    for record in records:
        if record.header.step is not None and record.state is JobState.DELAYED and is_never(record.due_at_ms):
            if record.outcome is not None and record.outcome.status is Status.SUCCEEDED:
                record.state, record.due_at_ms = JobState.COMPLETED, 0
            else:
                record.state = JobState.WAITING
    return records


def infos_to_wire(infos: list[JobInfo]) -> list[JobInfo]:
    # Completed steps, which only the listing of a workflow contains, keep their state on the wire.
    return [replace(info, state=JobState.DELAYED) if info.state is JobState.WAITING else info for info in infos]


def infos_from_wire(infos: list[JobInfo]) -> list[JobInfo]:
    return [
        replace(info, state=JobState.WAITING) if info.state is JobState.DELAYED and is_never(info.run_at_ms) else info
        for info in infos
    ]
