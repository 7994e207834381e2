"""The merge of a transferred job with a copy that has stayed in an own shard, and has changed there.

That happens if only one side of a partition transfers the job (see `calls/transfers.py`). The own shard then transfers
its copy too, and the owner merges it by the rules of `job_merge.py` and `mail_merge.py`.

The two shards share no log, so origins cannot show which letters the owner has had. It remembers their ids instead.
"""

from collections.abc import Iterable
from dataclasses import replace

from zhero._model.schema.entries import Delivered
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.mail import Letter, Mailbox
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.values import JobState
from zhero._model.schema.versions import NO_VERSION

from ..replication.log import ShardLog
from ..shard.apply.mail import is_woken_by
from ..shard.shard import Shard
from .job_merge import merge_changes
from .mail_merge import MailMerge

_KEPT_STATES = (JobState.READY, JobState.DELAYED, JobState.ASSIGNED, JobState.RUNNING)


def transfer_again(log: ShardLog, records: Iterable[JobRecord], epoch: int) -> None:
    """Keep the changed copies that a merge of own shards has dropped because their jobs were transferred."""
    shard = log.shard
    origins = shard.lineage.transferred.origins
    dropped = [it for it in records if it.job in origins and _has_changed(it) and not shard.known_jobs([it.job])]
    if dropped:
        kept = [*map(_as_transferring, dropped)]
        log.amend(Chunk(records=kept, epoch=epoch, origins=[(it.job, *origins[it.job]) for it in kept]))


def _has_changed(record: JobRecord) -> bool:
    # An owner that has lost or forgotten an at-most-once job would start it again.
    if record.state not in _KEPT_STATES or record.header.once or record.cancel_requested:
        return False
    return record.params_version != NO_VERSION or record.progress_version != NO_VERSION


def _as_transferring(record: JobRecord) -> JobRecord:
    state = JobState.DELAYED if record.state is JobState.DELAYED else JobState.READY
    return replace(record, state=state, worker=None, is_transferring=True)


def letter_receipts(shard: Shard, records: Iterable[JobRecord], now_ms: int) -> list[tuple[JobId, int]]:
    """Return the further ids that the owner must remember for the letters of these jobs, each with its expiry."""
    receipts = [_receipt(record.job, letter) for record in records for letter in record.mailbox]
    return [(receipt, now_ms + shard.limits.id_ttl_ms) for receipt in receipts if receipt not in shard.results]


def merge_transferred(log: ShardLog, records: list[JobRecord], epoch: int, now_ms: int) -> None:
    """Merge further copies of jobs that the delayed shard has received before, and may have finished."""
    shard = log.shard
    copies = [replace(record, mailbox=_without_removed_letters(shard, record)) for record in records]
    mail = MailMerge(log, {}, (), Chunk(records=copies))
    progress = [*filter(None, [merge_changes(log, record, now_ms) for record in copies])]
    mail.finish(now_ms)
    if (receipts := letter_receipts(shard, records, now_ms)) or progress:
        log.amend(Chunk(keyed_ids=receipts, progress=progress, epoch=epoch))
    for record in filter(None, [shard.jobs.find_record(item.job) for item in progress]):
        if is_woken_by(record, record.mailbox):
            log.append(Delivered(record.job, [], now_ms))


def _without_removed_letters(shard: Shard, record: JobRecord) -> Mailbox:
    """Return a copy's mailbox without the letters that the owner has had, and no longer has."""
    local = shard.jobs.find_record(record.job) if record.mailbox.size else None
    had = [letter.id for letter in record.mailbox if _receipt(record.job, letter) in shard.results]
    return record.mailbox.changed([], [it for it in had if local is None or local.mailbox.get(it) is None])


def _receipt(job: JobId, letter: Letter) -> JobId:
    return keyed_id("transferred letter", f"{job} {letter.mark}")
