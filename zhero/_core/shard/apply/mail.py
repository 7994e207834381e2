"""The log entries that change the mailbox of a job."""

from collections.abc import Iterable
from dataclasses import replace

from zhero._model.schema.entries import Delivered, Replaced
from zhero._model.schema.mail import Letter, Mailbox, has_awaited_letter
from zhero._model.schema.records import JobRecord
from zhero._model.schema.values import JOB_WAITING, JobState

from ..crashes import is_suspect
from .parts import ShardParts


def apply_delivered(shard: ShardParts, entry: Delivered) -> None:
    shard.jobs.require_transition(entry.job, entry)
    record = shard.jobs.dead.get(entry.job) or shard.jobs.ensure_record(entry.job)
    _set_mailbox(shard, record, record.mailbox.changed(entry.letters, entry.removed))
    add_receipts(shard, entry.letters, entry.at_ms)
    if entry.log_id:
        shard.lineage.claim(entry.log_id, shard.last_index)
    if is_woken_by(record, entry.letters or record.mailbox):
        # The version makes a merge prefer this copy to one that is still delayed.
        record.due_at_ms, record.progress_version = 0, shard.version
        shard.jobs.set_state(record, JobState.READY)
        shard.queue.enqueue_ready(record.header, [record.job], record.target, front=True)


def is_woken_by(record: JobRecord, letters: Iterable[Letter]) -> bool:
    """Return whether a job is suspended until one of these letters of its mailbox arrives."""
    outcome = record.outcome
    if record.state is not JobState.DELAYED or outcome is None or outcome.failure is None:
        return False
    is_waiting = outcome.failure.kind == JOB_WAITING and not (record.is_transferring or is_suspect(record))
    return is_waiting and has_awaited_letter(outcome.result, record.mailbox, letters)


def add_receipts(shard: ShardParts, letters: Iterable[Letter], at_ms: int) -> None:
    """Remember the letters that can start a job. A repeated call must not start another one after their job's end."""
    for letter in letters:
        if letter.start is not None:
            for receipt in dict.fromkeys((letter.receipt_after(0), letter.receipt)):
                shard.results.add_keyed_id(receipt, at_ms)


def clear_mailbox(shard: ShardParts, record: JobRecord, entry: Replaced) -> None:
    """Remove the letters that a job which starts afresh no longer needs."""
    spent = [_spent(letter) for letter in map(record.mailbox.get, entry.spent) if letter is not None]
    _set_mailbox(shard, record, record.mailbox.changed(spent, entry.removed))


def _spent(letter: Letter) -> Letter:
    return replace(letter.as_spent(), value=b"", text=None, start=None)


def _set_mailbox(shard: ShardParts, record: JobRecord, mailbox: Mailbox) -> None:
    if record.state is JobState.DEAD:
        shard.endings.dead_bytes += mailbox.size - record.mailbox.size
    else:
        shard.jobs.bytes += mailbox.size - record.mailbox.size
    record.mailbox = mailbox
    shard.jobs.mail.add(record)
