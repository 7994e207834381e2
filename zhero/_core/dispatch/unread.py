"""What becomes of the letters whose job has ended. No message is dropped in silence, and no child is left running."""

from dataclasses import replace

from zhero._model.rules.codec import Codec
from zhero._model.schema.entries import Adopted, MarkedFailed, Moved, Put
from zhero._model.schema.events import MessagesUnread
from zhero._model.schema.ids import JobId, display_id, keyed_id
from zhero._model.schema.mail import MESSAGE_KINDS, Letter, LetterKind, Mailbox
from zhero._model.schema.parcels import Parcel, ParcelAction
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.values import Failure, Outcome, Status
from zhero._model.schema.workflows import NEVER_MS

from ..effects.buffer import EffectBuffer
from ..replication.log import ShardLog
from .final_entries import append_final
from .remains import append_with, pack, passing_on

MESSAGE_UNREAD = "MessageUnread"
"""The `Failure.kind` of the failed job that keeps an unread message."""


def settle_leftovers(
    log: ShardLog, row: JobId, parcel: Parcel, codec: Codec, effects: EffectBuffer, now_ms: int
) -> None:
    """Replace the parcel that the job `row` stores with the parcels and the failed jobs that follow from it."""
    links = [letter for letter in parcel.letters if letter.kind is LetterKind.CHILD]
    # zhero 0.5.0 has kept its messages for a while after their job's end, whether that job had read them or not.
    messages = [letter for letter in parcel.letters if letter.kind in MESSAGE_KINDS and not _is_old(letter)]
    # A job that does not even read the message which has started it would otherwise start again for ever.
    may_start = parcel.action is not ParcelAction.START
    passed_on = [it for it in messages if may_start and it.start is not None and not it.start.has_started]
    unread = [it for it in messages if not may_start or it.start is None or it.start.has_started]
    kept = [
        letter for letter in unread if letter.kind is LetterKind.QUEUED and parcel.action is not ParcelAction.DISCARD
    ]
    if unread:
        names = ", ".join(sorted({letter.name for letter in unread})[:3])
        effects.emit(MessagesUnread(parcel.job, parcel.key, names, len(unread), len(kept)))
    for letter in kept:
        _keep(log, parcel._replace(action=ParcelAction.DELIVER, letters=[letter]), codec, now_ms)
    puts = [pack(log, Parcel(ParcelAction.CANCEL, parcel.job, links), now_ms)] if links else []
    puts += [pack(log, successor, now_ms) for successor in passing_on(passed_on)]
    if log.shard.jobs.is_live(row):  # A retried message has become a failed job again.
        append_with(log, Moved([row]), puts)


def _is_old(letter: Letter) -> bool:
    """Return whether a message comes from a message job that a receiver with zhero 0.5.0 could read."""
    return not letter.log_id and (letter.number > 0 or letter.kind is LetterKind.PLAIN)


def _keep(log: ShardLog, parcel: Parcel, codec: Codec, now_ms: int) -> None:
    """Store a parcel with one message as a failed job. A retry sends the message to its job's id again."""
    (letter,), job_id, encode = parcel.letters, display_id(parcel.job, parcel.key), codec.values.encode
    job = keyed_id(MESSAGE_UNREAD, f"{parcel.job} {letter.id}")
    if not log.shard.known_jobs([job]):
        shown = [("job", encode(job_id)), ("name", encode(letter.name)), ("key", encode(letter.key))]
        params = codec.values.fill(NO_PARAMS, [*shown, ("message", letter.value or encode(letter.text))])
        mailbox = Mailbox([replace(letter, start=None)])
        log.append(Put(parcel.header(), [(job, params)], now_ms, NEVER_MS, mailbox=mailbox))
    if (record := log.shard.jobs.record(job)) is not None:
        advice = "handle it" if letter.start else "handle it, or send it with `start`"
        text = f"job {job_id} has ended without reading the message {letter.name}: {advice}"
        log.append(Adopted([job], [record.attempt + 1], log.primary))
        append_final(log, MarkedFailed(job, Outcome(Status.FAILED, failure=Failure(MESSAGE_UNREAD, text)), now_ms))
