"""The gate and the merge for transferred jobs, which can be in two shards that share no log.

Each gate survey also compares the shard with the members' copies of the other kind. The delayed shard removes the jobs
that an own shard has finished. An own shard gives up the jobs that the delayed shard has already received.
"""

from collections.abc import Iterable
from dataclasses import replace

from zhero._model.schema.entries import Delivered, HoldEnded
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.mail import Letter, Mailbox
from zhero._model.schema.messages import QueryAssignments
from zhero._model.schema.records import Chunk, JobOrigin, JobRecord
from zhero._model.schema.timestamps import NO_VERSION
from zhero._model.schema.values import JobState

from ..dispatch.occurrences import drop_silently
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.apply.mail import is_woken_by
from ..shard.shard import Shard
from .context import FailoverContext
from .job_merge import MailMerge, continue_transfers, forward_unknown_letters, merge_changes


def unfinished_transfers(log: ShardLog | None) -> list[JobOrigin]:
    """Return the unfinished jobs that a delayed shard has received from own shards."""
    if log is None or log.name != "delayed":
        return []
    return [item for item in log.shard.lineage.transferred.export() if log.shard.jobs.is_live(item[0])]


def compare_transfers(context: FailoverContext, query: QueryAssignments) -> list[JobOrigin]:
    """Return the transferred jobs that the sender of a query must not start, judging by this node's copies."""
    shards = [log.shard for log in context.shards] + [item.shard for _, item in context.replicas if item.is_complete]
    others, logs = [shard for shard in shards if shard.name != query.shard_id.name], set(query.logs)
    if query.shard_id.name == "own":
        return list({item: None for shard in others for item in shard.lineage.transferred.export() if item[1] in logs})
    give_up_transfers(context.shards.own, query.transferred)
    return [item for item in query.transferred if any(shard.has_finished(*item) for shard in others)]


def give_up_transfers(log: ShardLog, jobs: list[JobOrigin]) -> None:
    """Make sure that a local shard does not start these jobs, because a shard of the other kind has newer state."""
    shard, listed = log.shard, set(jobs) if log.role is Role.SERVING else set[JobOrigin]()
    if log.name == "delayed":
        records = [shard.jobs.find_record(item[0]) for item in unfinished_transfers(log) if item in listed]
        # A job that has absorbed a later call must run for that call.
        finished = [it for it in records if it and it.params_version == NO_VERSION and not it.aliases]
        drop_silently(log, [record.job for record in finished])
        for record in finished:  # The own shard has had only the letters from before the transfer.
            earlier = {it.log_id: it.index for it in record.mailbox if it.log_id not in shard.lineage.known}
            forward_unknown_letters(log, record, earlier, record.enqueued_at_ms)
        return
    # The owner may not have committed such a job yet, so it is removed only after a confirmed transfer.
    same = [item[0] for item in shard.lineage.export(dict.fromkeys(job for job, _, _ in jobs)) if item in listed]
    if held := [job for job in same if shard.jobs.state(job) is JobState.HELD]:
        log.append(HoldEnded(held))
    continue_transfers(log, same)


# --- transfer copies --------------------------------------------------------------------------------------------------
# The merge of a transferred job with a copy that has stayed in an own shard, and has changed there.
#
# That happens if only one side of a partition transfers the job (see `calls/transfers.py`). The own shard then
# transfers its copy too, and the owner merges it by the rules of `job_merge.py` and `job_merge.py`.
#
# The two shards share no log, so origins cannot show which letters the owner has had. It remembers their ids instead.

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
