"""The rules for the mailboxes in a merge of two shards.

- A job that both shards have gets the letters of both copies.
- A copy that has started afresh has removed letters. They stay removed, unless the merge keeps the other's arguments.
- The messages that only the losing copy has read count as unread, because the kept arguments do not reflect them.
- If one shard has finished a job, the letters that only the other has accepted go into a parcel, so none is lost.

A shard has had a letter if it includes the log entry that added it (see `shard/lineage.py`).
"""

from collections.abc import Iterable, Mapping

from zhero._model.schema.entries import Delivered, Moved
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter
from zhero._model.schema.parcels import ParcelAction
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK

from ..dispatch.remains import append_with, pack_leftovers
from ..replication.log import ShardLog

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
