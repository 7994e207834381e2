"""The parcels that a job leaves behind when it ends, or gives up calls of `invoke`.

An entry and its parcels form one atomic batch, like a failure and its handler (see `final_entries.py`).
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from zhero._model.rules.child_outcomes import outcome_for_parent
from zhero._model.schema.continuations import CONTINUATION_HEADER
from zhero._model.schema.entries import Delivered, Done, Entry, FailedJobRemoved, MarkedFailed, Put, Replaced
from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.limits import MIB
from zhero._model.schema.mail import MESSAGE_KINDS, Letter, LetterKind, Mailbox
from zhero._model.schema.parcels import Parcel, ParcelAction
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import JobRecord
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.tags import labels_of
from zhero._model.schema.values import JobState, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS

from ..replication.log import ShardLog
from ..shard.lineage import log_id_of

UNKEYED_MEMORY_MS = 600_000
"""How long a job that has started afresh recognizes the repeated call of a queued message without a key."""
KEPT_VALUES_MAX_BYTES = MIB
"""How much of the messages that it has read a job keeps during a possible partition."""
_ABOUT_CHILDREN = (LetterKind.CHILD, LetterKind.OUTCOME, LetterKind.DOUBT)


def append_with(log: ShardLog, entry: Entry, puts: Sequence[Put]) -> None:
    """Append an entry together with the new jobs that it causes."""
    for put in puts:
        log.append(put)
    log.append(entry)
    if puts:
        log.append(Put(puts[-1].header, [], puts[-1].at_ms))


def pack(log: ShardLog, parcel: Parcel, now_ms: int, reader: JobRecord | None = None) -> Put:
    """Return the entry that opens a batch with a parcel. It omits the messages that the job `reader` has read."""
    job = keyed_id(parcel.action.value, f"{log_id_of(log.id)} {log.last_index} {parcel.job} {parcel.letters[0].id}")
    put = Put(parcel.header(), [(job, NO_PARAMS)], now_ms, NEVER_MS, more=True, mailbox=Mailbox(parcel.letters))
    if reader is not None and any(letter.kind in MESSAGE_KINDS for letter in parcel.letters):
        put.header = parcel.header(tuple([it for it in reader.header.carried if it[0] == CONTINUATION_HEADER]))
        put.checkpoint = reader.checkpoint
    return put


def pack_leftovers(
    log: ShardLog, record: JobRecord, action: ParcelAction, now_ms: int, among: Collection[JobId] | None = None
) -> list[Put]:
    """Return the parcel with the messages and the unfinished children of a job that leaves the shard, if it has any.

    Args:
        among: In a merge, the letters that the shard which has finished the job has never had.
    """
    mailbox = record.mailbox if among is None else map(Letter.as_unread, record.mailbox)
    letters = [*[it for it in mailbox if it.kind in MESSAGE_KINDS], *record.mailbox.open_links()]
    if among is not None:
        letters = [letter for letter in letters if letter.id in among]
    if not letters or record.header.task == MESSAGE_TASK:
        return []
    header = record.header
    parcels = [Parcel(action, record.job, letters, header.key, bool(header.sensitive), labels_of(header.carried))]
    if (
        action is ParcelAction.DELIVER
    ):  # The job has not had its chance to read them, so even its first message goes on.
        parcels = [parcels[0]._replace(letters=[it for it in letters if it.start is None]), *passing_on(letters)]
    # A merge discards this copy's step record, and with it the fact that a message was read.
    return [pack(log, parcel, now_ms, record if among is None else None) for parcel in parcels if parcel.letters]


def passing_on(letters: Iterable[Letter]) -> list[Parcel]:
    """Return the parcel that takes the messages with `start` to the next job with their custom id, if there are any."""
    starts = [(it, replace(it.start, hops=it.start.hops + 1, has_started=False)) for it in letters if it.start]
    moved = [replace(letter, start=start) for letter, start in starts]
    return [
        Parcel(ParcelAction.START, start.first_job, moved, labels=labels_of(start.header.carried))
        for _, start in starts[:1]
    ]


def parcels_at_end(log: ShardLog, entry: Done | MarkedFailed) -> list[Put]:
    """Return the parcels of the jobs that an entry ends. A failed job keeps its messages and its children."""
    owners, puts = log.shard.jobs.mail.owners, list[Put]()
    is_final = isinstance(entry, Done)
    endings = zip(entry.jobs, entry.outcomes, strict=True) if isinstance(entry, Done) else [(entry.job, entry.outcome)]
    for job, outcome in [ending for ending in endings if ending[0] in owners] if owners else ():
        record = log.shard.jobs.record(job)
        if record is not None and record.state is not JobState.COMPLETED:
            puts += pack_outcome(log, record, outcome, entry.at_ms)
            puts += pack_leftovers(log, record, _action_at_end(record, outcome), entry.at_ms) if is_final else []
    return puts


def _action_at_end(record: JobRecord, outcome: Outcome) -> ParcelAction:
    if outcome.status is not Status.CANCELLED:
        return ParcelAction.REPORT
    return ParcelAction.DELIVER if record.superseded_by else ParcelAction.DISCARD  # The id then leads to the newer job.


def pack_outcome(log: ShardLog, child: JobRecord, outcome: Outcome, now_ms: int) -> Iterator[Put]:
    """Yield the parcels that report the end of a job to its parents."""
    for parent in [letter.job for letter in child.mailbox if letter.kind is LetterKind.PARENT]:
        # A failed child can be retried, so each of its ends is a letter of its own.
        ending = keyed_id("outcome", f"{child.job} {log_id_of(log.id)} {log.last_index}")
        letter = Letter(LetterKind.OUTCOME, ending, job=child.job, outcome=outcome_for_parent(outcome))
        yield pack(log, Parcel(ParcelAction.DELIVER, parent, [letter], labels=labels_of(child.header.carried)), now_ms)


def discard_failed_job(log: ShardLog, job: JobId) -> None:
    record = log.shard.dead[job]
    append_with(log, FailedJobRemoved(job), pack_leftovers(log, record, ParcelAction.DISCARD, record.ended_at_ms))


def pack_cancellation(log: ShardLog, record: JobRecord, links: Iterable[Letter], now_ms: int) -> list[Put]:
    """Return the parcel that cancels some children of a job, if there are any."""
    return [pack(log, Parcel(ParcelAction.CANCEL, record.job, listed), now_ms)] if (listed := [*links]) else []


def replace_job(
    log: ShardLog, entry: Replaced, used: Collection[JobId], now_ms: int, *, may_lose: bool = False
) -> None:
    """Make a job start afresh. It loses its children, and the values of the messages in `used`, which it has read.

    Args:
        may_lose: Whether a merge may discard this copy of the job. The values then stay for the copy that wins.
    """
    record = log.shard.jobs.ensure_record(entry.job)
    newest_us, room_bytes, kept = record.mailbox.last_at_us, KEPT_VALUES_MAX_BYTES * may_lose, list[Letter]()
    for letter in reversed([*record.mailbox]):
        memory_ms = log.shard.limits.id_ttl_ms + UNKEYED_MEMORY_MS if letter.key else UNKEYED_MEMORY_MS
        is_forgotten = letter.kind is LetterKind.KEY and letter.at_us + 1000 * memory_ms < newest_us
        if is_forgotten or letter.kind in _ABOUT_CHILDREN:
            entry.removed.append(letter.id)
        elif letter.kind in MESSAGE_KINDS and letter.id in used:
            entry.spent.append(letter.id)
            if (room_bytes := room_bytes - letter.size) >= 0:
                kept.append(letter.as_spent())
        elif letter.kind not in MESSAGE_KINDS and letter.has_value and (room_bytes := room_bytes - letter.size) < 0:
            entry.spent.append(letter.id)
    append_with(log, entry, pack_cancellation(log, record, record.mailbox.open_links(), now_ms))
    if kept:
        log.append(Delivered(entry.job, kept[::-1], now_ms))
