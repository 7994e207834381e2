"""The rules for merging two copies of an unfinished job, when two shards that both contain the job are merged.

- The arguments and options with the higher version are kept. If a user has replaced them, the merge does not undo that.
- If the arguments are equal, the progress with the higher version is kept. Progress means the checkpoint, the number of
  retries used, the outcome of the last run and the time of the next retry. If the checkpoints differ, the version of
  the checkpoint decides, so that a retry which an older copy has recorded does not undo a checkpoint.
- If either copy has a cancellation request, the merged job has one.
- If either copy is being transferred to the delayed shard, the merged job is too, unless a worker has it.
- If either copy is superseded by a newer unique job, the merged job is. It has the aliases of both copies.

Each change gets a higher version than the previous change (see `Version`). The two sides of a network partition can
produce equal versions. In that case the greater value is kept.

An attempt that is already running keeps the arguments with which it started.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from zhero._model.schema.entries import CancelRequested, Delivered, Moved, Orphaned, Replaced, TransferStarted
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.mail import Letter
from zhero._model.schema.parcels import ParcelAction
from zhero._model.schema.records import Chunk, JobProgress, JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.timestamps import NO_VERSION, Version
from zhero._model.schema.values import Header, JobState

from ..dispatch.primary.dispositions import update_held
from ..dispatch.primary.unique import append_successors
from ..dispatch.remains import append_with, pack_leftovers
from ..replication.log import ShardLog
from ..shard.other_ids import unpack_aliases
from ..shard.shard import Shard

_WAITING = (JobState.READY, JobState.DELAYED)
_IN_FLIGHT = (JobState.ASSIGNED, JobState.RUNNING)
_CHANGEABLE = (*_WAITING, *_IN_FLIGHT, JobState.HELD)


def merge_changes(log: ShardLog, record: JobRecord, now_ms: int) -> JobProgress | None:
    """Update a local job with the arguments and due time in `record`, if `record` is newer.

    `record` is the copy of the same job in a shard that is being merged into the local shard.

    Returns:
        The checkpoint and retry counts of `record` if the caller must apply them to the local job, or else None.
    """
    if record.params_version == NO_VERSION and record.progress_version == NO_VERSION:
        return None
    shard, job = log.shard, record.job
    state, local = shard.jobs.state(job), shard.jobs.record(job)
    if state not in _CHANGEABLE or (local is not None and not _is_newer(record, local)):
        return None
    if any(item is not None and item.state in (JobState.WAITING, JobState.COMPLETED) for item in (record, local)):
        return None  # The workflow decides when such a step runs, and with which arguments.
    return _take_changes(log, record, local, state, now_ms)


def _take_changes(
    log: ShardLog, newer: JobRecord, local: JobRecord | None, state: JobState, now_ms: int
) -> JobProgress | None:
    """Change a local job as far as its state allows. `local` is None if the job has no record. See `merge_changes`."""
    has_same_params = local is not None and _params_rank(local) == _params_rank(newer)
    if local is not None and has_same_params and _has_ended_there(local, newer):
        log.append(Orphaned([newer.job], []))  # Otherwise the job would be lost with its former worker.
        state = JobState.READY
    is_due_later = _is_due_later(newer, now_ms)
    due_at_ms = newer.due_at_ms if is_due_later else 0
    tries, attempt = newer.tries, newer.attempt
    if state in _WAITING:
        if not has_same_params or is_due_later or state is JobState.DELAYED:
            log.append(Replaced(newer.job, newer.params, due_at_ms, newer.params_version, _replacing_header(newer)))
    elif local is not None and state is JobState.HELD and local.former_worker is None:
        _replace_held(log, local, newer, due_at_ms)
    elif not has_same_params:
        return None  # A run keeps the arguments with which it started, and the progress belongs to other arguments.
    elif local is not None and local.former_worker is not None:  # Its run may be in progress, as if it were assigned.
        tries, attempt = min(tries, local.attempt - 1), local.attempt
    return JobProgress(
        newer.job, newer.progress_version, newer.checkpoint, tries, attempt, newer.outcome, newer.checkpoint_version
    )


def _is_due_later(record: JobRecord, now_ms: int) -> bool:
    return record.worker is None and (record.state is JobState.DELAYED or record.due_at_ms > now_ms)


def _replace_held(log: ShardLog, local: JobRecord, newer: JobRecord, due_at_ms: int) -> None:
    """Give a held job the arguments of its newer copy. The entry `Replaced` would end the hold."""
    held = replace(local, params=newer.params, params_version=newer.params_version, due_at_ms=due_at_ms)
    held.header = _replacing_header(newer) or local.header
    held.outcome = newer.outcome
    update_held(log, [held])


def _has_ended_there(local: JobRecord, newer: JobRecord) -> bool:
    """Return whether a reliable copy has seen the end of the run that `local` shows as assigned."""
    # Any other job can have two runs with one attempt number, and the local one may still be in progress.
    is_only_run = local.header.once and local.worker is not None and newer.attempt >= local.attempt
    return is_only_run and newer.state in _WAITING and local.target is None and not local.cancel_requested


def _replacing_header(record: JobRecord) -> Header | None:
    """Return the header that came with the job's latest arguments, or None if the job still has its first header."""
    return None if record.params_version == NO_VERSION else record.header


def _is_newer(record: JobRecord, other: JobRecord) -> bool:
    """Return whether a merge keeps the arguments and progress of `record` in place of those of `other`."""
    # One checkpoint can have two versions, because a record from zhero 0.3.0 has lost its version.
    by_checkpoint = record.checkpoint != other.checkpoint

    def rank(item: JobRecord) -> tuple[tuple[Version, bytes, str], Version, Version, bytes, int]:
        saved_at = _checkpoint_version(item) if by_checkpoint else NO_VERSION
        return _params_rank(item), saved_at, item.progress_version, item.checkpoint, item.tries

    return rank(record) > rank(other)


def _params_rank(record: JobRecord) -> tuple[Version, bytes, str]:
    return record.params_version, record.params, repr(_replacing_header(record))


def _checkpoint_version(record: JobRecord) -> Version:
    """Return the version of the job's checkpoint. If it is unknown, return the highest version that it can have."""
    is_unknown = record.checkpoint != b"" and record.checkpoint_version == NO_VERSION
    return record.progress_version if is_unknown else record.checkpoint_version


def merge_successors(log: ShardLog, records: Iterable[JobRecord], now_ms: int) -> None:
    """Give each local job or failed job the successor and the aliases that its copy in `records` has."""
    shard = log.shard
    successors: list[tuple[JobId, JobId]] = []
    for record in records:
        if not (record.superseded_by or record.aliases):
            continue
        local = shard.jobs.record(record.job) or shard.dead.get(record.job)
        if record.job in shard and record.superseded_by > (NO_JOB if local is None else local.superseded_by):
            successors.append((record.job, record.superseded_by))
        target = shard.resolve(record.job)
        aliases = [alias for alias in unpack_aliases(record.aliases) if shard.resolve(alias) == alias]
        if target in shard or target in shard.results:
            # A local job with the id of an alias has not been merged into its successor yet, or was accepted here.
            successors += [(alias, target) for alias in aliases if alias not in shard]
    append_successors(log, successors, now_ms)


def merge_cancel_requests(log: ShardLog, records: Iterable[JobRecord]) -> None:
    """Request the cancellation of each assigned local job whose copy in `records` has a cancellation request.

    `records` comes from a shard that is being merged into the local shard.
    """
    for record in records:
        local = log.shard.jobs.record(record.job) if record.cancel_requested else None
        if local is not None and local.state in _IN_FLIGHT and not local.cancel_requested:
            log.append(CancelRequested(record.job))


def is_outdated_run(shard: Shard, record: JobRecord) -> bool:
    """Return whether the local job has been retried or replaced since the run that `record` shows as assigned."""
    local = shard.jobs.record(record.job)
    return local is not None and not record.cancel_requested and _is_newer(local, record)


def continue_transfers(log: ShardLog, jobs: Iterable[JobId]) -> None:
    """Transfer the waiting ones among these local jobs, because another copy has begun to transfer them."""
    store = log.shard.jobs
    if unmarked := [job for job in jobs if store.state(job) in _WAITING and not store.is_transferring(job)]:
        log.append(TransferStarted(unmarked))


# --- mail merge -------------------------------------------------------------------------------------------------------
# The rules for the mailboxes in a merge of two shards.
#
# - A job that both shards have gets the letters of both copies.
# - A copy that has started afresh has removed letters. They stay removed, unless the merge keeps the other's arguments.
# - The messages that only the losing copy has read count as unread, because the kept arguments do not reflect them.
# - If one shard has finished a job, the letters that only the other has accepted go into a parcel, so none is lost.
#
# A shard has had a letter if it includes the log entry that added it (see `shard/lineage.py`).

Known = Mapping[int, int]
"""For each log, the index up to which a shard includes it."""


class MailMerge:
    """The mailboxes of some jobs before one step of a merge. Call `finish` after that step.

    Args:
        jobs: The jobs that the step can remove from the local shard.
    """

    def __init__(self, log: ShardLog, source_logs: Known, jobs: Iterable[JobId], chunk: Chunk) -> None:
        self._log, self._source_logs = log, source_logs
        store = log.shard.jobs
        own = [job for job in jobs if job in store.mail.owners] if store.mail.owners else []
        records = [record for record in (*chunk.records, *chunk.dead) if record.header.task != MESSAGE_TASK]
        self._theirs = {it.job: it for it in records if it.mailbox.size or it.job in store.mail.owners}
        found = filter(None, map(store.find_record, (*own, *self._theirs)))
        self._ours = {record.job: record.copy() for record in found}

    def finish(self, now_ms: int) -> None:
        log, own_logs = self._log, self._log.shard.lineage.known
        for job in self._ours | self._theirs:
            ours, theirs, merged = self._ours.get(job), self._theirs.get(job), log.shard.jobs.find_record(job)
            if merged is None:
                for record, other_logs in ((ours, self._source_logs), (theirs, own_logs)):
                    forward_unknown_letters(log, record, other_logs, now_ms)
            elif ours is not None and theirs is not None:
                letters = self._union(ours, theirs, merged)
                added = [letter for letter in letters.values() if merged.mailbox.get(letter.id) != letter]
                removed = [letter.id for letter in merged.mailbox if letter.id not in letters]
                if added or removed:
                    log.append(Delivered(job, added, now_ms, removed))

    def _union(self, ours: JobRecord, theirs: JobRecord, merged: JobRecord) -> dict[JobId, Letter]:
        sides = [(ours, theirs, self._source_logs), (theirs, ours, self._log.shard.lineage.known)]
        candidates: list[tuple[bool, Letter]] = []
        for copy, other, other_logs in sides:
            has_won = copy.params_version == merged.params_version != other.params_version
            kept = [it for it in copy.mailbox if has_won or other.mailbox.get(it.id) or not _has_had(other_logs, it)]
            has_lost = other.params_version == merged.params_version != copy.params_version
            candidates += [(has_won, letter.as_unread() if has_lost else letter) for letter in kept]
        # Of two letters with one id, the replacement of a rejected message wins, and otherwise the earlier one.
        candidates.sort(key=lambda item: (item[0], item[1].number, -item[1].at_us, item[1].log_id))
        return {letter.id: letter for _, letter in candidates}


def forward_unknown_letters(log: ShardLog, record: JobRecord | None, known: Known, now_ms: int) -> None:
    """Put the letters of a removed copy into a parcel, unless the shard that has finished the job has had them."""
    if record is not None:
        unknown = {letter.id for letter in record.mailbox if not _has_had(known, letter)}
        if puts := pack_leftovers(log, record, ParcelAction.DELIVER, now_ms, unknown):
            append_with(log, Moved([]), puts)


def _has_had(known: Known, letter: Letter) -> bool:
    return 0 < letter.index <= known.get(letter.log_id, 0)
