"""Change the due time or the priority of a waiting job."""

from dataclasses import replace

from zhero._model.rules.search import is_suspension, is_waiting_job
from zhero._model.schema.entries import Replaced
from zhero._model.schema.limits import DURATION_MAX_MS, PRIORITY_MAX
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import RescheduleJob
from zhero._model.schema.stored_as_jobs import stores_records
from zhero._model.schema.timestamps import deadline_after
from zhero._model.schema.values import JobState

from ..replication.log import ShardLog
from ..shard.crashes import is_suspect


def why_refused(record: JobRecord, call: RescheduleJob, now_ms: int) -> str:
    """Return why a job cannot be rescheduled like this, with the remedy, or ""."""
    if not (0 <= (call.delay_ms or 0) <= DURATION_MAX_MS and abs(call.priority or 0) <= PRIORITY_MAX):
        return "the delay or the priority is out of range"
    if record.header.step is not None or record.parent or stores_records(record.header.task):
        return "the job belongs to a workflow, a broadcast or a schedule, which decides when it runs"
    if is_suspect(record):  # Its due time also keeps it away from the last copy of a shard (see `reruns.py`).
        return "several workers have died while running the job, so it keeps its delay: wait, or cancel it"
    if call.delay_ms and 0 < record.expires_at_ms <= now_ms + call.delay_ms:
        return "the job expires before that time: choose an earlier one, or cancel the job and enqueue a new one"
    return ""


def reschedule(log: ShardLog, record: JobRecord, call: RescheduleJob, now_ms: int) -> bool:
    """Change a job for which `why_refused` has no reason. Return False if it is not waiting to start."""
    is_suspended = record.outcome is not None and is_suspension(record.outcome.failure)
    if is_suspended or not is_waiting_job(record.header.task, record.state):
        return False
    header, due_at_ms = record.header, record.due_at_ms if record.due_at_ms > now_ms else 0
    if call.priority is not None:
        header = replace(header, priority=call.priority, inherits_priority=False)
    if call.delay_ms is not None:
        due_at_ms = call.delay_ms and deadline_after(now_ms, call.delay_ms)
    # A ready job that stays as it is keeps its place in the queue.
    if header != record.header or due_at_ms or record.state is JobState.DELAYED:
        new_header = None if header == record.header else header
        log.append(Replaced(record.job, b"", due_at_ms, header=new_header, is_rescheduled=True))
        log.shard.jobs.mark_due_again(record.job, now_ms)
    return True
