"""The handlers of the calls that add letters to a job's mailbox, read them, or tend the job's children."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from zhero._model.rules.child_outcomes import outcome_for_parent
from zhero._model.rules.codec import Codec
from zhero._model.rules.releases import Feature
from zhero._model.rules.validation import is_valid_letter
from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.entries import Delivered
from zhero._model.schema.ids import JobId, display_id
from zhero._model.schema.limits import CHILD_RESULT_TTL_MS, MAILBOX_MAX_BYTES, UNREAD_MAX_COUNT, Limits
from zhero._model.schema.mail import MESSAGE_KINDS, READABLE_KINDS, Letter, LetterKind, Mailbox, NewJob, digest_of, link
from zhero._model.schema.records import Chunk, JobRecord, StoredResult
from zhero._model.schema.requests import (
    Accepted,
    ChildAction,
    MailPage,
    ReadMail,
    Refusal,
    Refused,
    SendMail,
    TendChildren,
)
from zhero._model.schema.stored_as_jobs import is_bookkeeping
from zhero._model.schema.values import JobState, Outcome, Status

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.roles import Role
from ..shard.apply.mail import is_woken_by
from ..shard.lineage import log_id_of
from .absence import HAS_FINISHED
from .admission import Admission
from .job_calls import JobCalls
from .replies import Replies

PAGE_BYTES = 128 * 1024
"""The approximate size of the letters in one `MailPage`."""


@dataclass(eq=False, repr=False)
class MailCalls:
    """The calls about a mailbox. They are carried out on the job's primary.

    Attributes:
        readers: The calls of `ReadMail` that wait for a letter, by job.
        unfollowed: The parents with forwarded links, whose children may not know them. The courier reads this table.
    """

    _member_list: MemberList
    _shards: LocalShards
    _codec: Codec
    _limits: Limits
    _effects: EffectBuffer
    _admission: Admission
    _replies: Replies

    def __post_init__(self) -> None:
        self.readers: dict[JobId, dict[Caller, ReadMail]] = {}
        self.unfollowed: dict[JobId, None] = {}

    def refusal_before_upgrade(self) -> Refused | None:
        problem = self._member_list.lacking(Feature.MAILBOXES)
        return Refused(Refusal.NOT_UPGRADED, problem) if problem else None

    def check_client(self, call: SendMail) -> Refused | None:
        """Refuse a client's messages whenever this node would refuse its jobs."""
        return self._admission.check_client([(letter.id, letter.value) for letter in call.letters])

    # --- sending ------------------------------------------------------------------------------------------------------

    def send(self, caller: Caller, call: SendMail, now_ms: int) -> None:
        """Add letters to a mailbox. If they can start a job, this node is the owner."""
        answer: Accepted | Refused
        if not (call.letters and all(map(is_valid_letter, call.letters))):
            answer, log = Refused(Refusal.PARAMS_INVALID, "the message is invalid"), None
        elif (refused := self.refusal_before_upgrade()) is not None:
            answer, log = refused, None
        elif call.can_start:
            log = self._shards.delayed
            assert log is not None
            answer = self._send_or_start(log, call, now_ms)
        elif (log := self._shards.find_job(call.job)) is None or call.job in log.shard.steps.completed:
            answer = self._refuse_absent(caller, call.job)
        else:
            answer = self._add(log, call.job, call.letters, now_ms)
        self._effects.pacing.must_flush = True
        self._replies.accept([log] if log else [], caller, answer, self._limits.backups, now_ms)

    def _refuse_absent(self, caller: Caller, job: JobId) -> Refused:
        """Refuse letters for a job that is not live. A member that searches for it learns whether it has finished."""
        shards = [log.shard for log in self._shards if log.role is Role.SERVING]
        has_finished = any(shard.results.outcome(job) is not None or job in shard.steps.completed for shard in shards)
        is_searching = isinstance(caller, PeerCaller)
        return HAS_FINISHED if is_searching and has_finished else Refused(Refusal.UNKNOWN_JOB, f"{job:032x}")

    def _send_or_start(self, log: ShardLog, call: SendMail, now_ms: int) -> Accepted | Refused:
        letters = call.letters
        if call.start is not None:
            if isinstance(header := self._admission.header_of_custom_id(call.start, now_ms), Refused):
                return header
            letters = [replace(letter, start=NewJob(header, call.start.jobs[0][1])) for letter in letters]
        if any(letter.start is None for letter in letters):
            return Refused(Refusal.PARAMS_INVALID, "the message is invalid")
        first, start = letters[0], letters[0].start
        assert start is not None
        job = self._admission.holder_of_custom_id(log, start.header, now_ms)
        new = [letter for letter in letters if letter.receipt not in log.shard.results]
        if not new:
            record = None if job is None else log.shard.jobs.find_record(job)
            stored = None if record is None else record.mailbox.get(first.id)
            return Accepted([call.job], bool(first.key) and (stored is None or stored.sender != first.sender))
        if job is not None:
            return self._add(log, job, new, now_ms)
        start = new[0].start or start
        new[0] = replace(new[0], start=replace(start, has_started=True))
        return self._admission.start_job(log, start, Mailbox(self._stamped(log, new, 0, now_ms)), now_ms)

    def _add(self, log: ShardLog, job: JobId, letters: list[Letter], now_ms: int) -> Accepted | Refused:
        record = log.shard.jobs.find_record(job)
        assert record is not None
        if (problem := _why_no_mailbox(record)) is not None:
            return Refused(Refusal.PARAMS_INVALID, problem)
        firsts = {letter.id: letter for letter in reversed(letters)}  # As in separate calls, the first with an id wins.
        new = [*filter(None, [self._as_new(record, letter) for letter in letters if letter is firsts[letter.id]])]
        if not new:
            stored = record.mailbox.get(letters[0].id)
            return Accepted([job], stored is not None and stored.sender != letters[0].sender)
        if (refused := self._check_room(log, record, new)) is not None:
            return refused
        if any(letter.kind is LetterKind.CHILD and letter.at_us for letter in new):
            self.unfollowed[job] = None
        self.deliver(log, record, new, now_ms)
        return Accepted([job])

    def _as_new(self, record: JobRecord, letter: Letter) -> Letter | None:
        """Return a letter in the form in which the job gets it, or None if the job has it already."""
        if (stored := record.mailbox.get(letter.id)) is None:
            if letter.outcome is not None:  # The parent could not save more than that anyway.
                room_bytes = max(letter.outcome.size // 100, MAILBOX_MAX_BYTES - record.mailbox.size)
                return replace(letter, outcome=outcome_for_parent(letter.outcome, room_bytes))
            return letter
        if stored.kind is not LetterKind.PLAIN or stored.sender == letter.sender:
            return None
        rejection_count = self._codec.mail.use_of(record).rejections.get(letter.id, 0)
        return replace(letter, number=rejection_count) if rejection_count > stored.number else None

    def _check_room(self, log: ShardLog, record: JobRecord, letters: list[Letter]) -> Refused | None:
        """Refuse new messages if there is no room for them. What the cluster has accepted before is always admitted."""
        mailbox, new = record.mailbox, [it for it in letters if it.kind in MESSAGE_KINDS and not it.at_us]
        if not new:
            return None
        size, name = sum([letter.size for letter in new]), new[0].name
        if mailbox.size + size > MAILBOX_MAX_BYTES:
            return Refused(Refusal.QUEUE_FULL, f"the messages of the job have reached {MAILBOX_MAX_BYTES} bytes")
        if len(mailbox) >= UNREAD_MAX_COUNT and _count_unread(self._codec, record, name) >= UNREAD_MAX_COUNT:
            return Refused(Refusal.QUEUE_FULL, f"the job has {UNREAD_MAX_COUNT} unread messages with the name {name}")
        # In a cluster that is full of waiting jobs, only their messages can make room.
        if (
            refused := self._admission.check_capacity(0, size, log)
        ) is None or refused.reason is not Refusal.QUEUE_FULL:
            return refused
        with_new = replace(record, mailbox=mailbox.changed(new))
        return None if record.job in self.readers or is_woken_by(with_new, new) else refused

    def deliver(self, log: ShardLog, record: JobRecord, letters: Iterable[Letter], now_ms: int) -> None:
        """Add letters to the mailbox of a local job without any check, and pass them to its run."""
        job, was_delayed = record.job, record.state is JobState.DELAYED
        stamped = self._stamped(log, letters, record.mailbox.last_at_us, now_ms)
        log.append(Delivered(job, stamped, now_ms, log_id=log_id_of(log.id)))
        if was_delayed and log.shard.jobs.state(job) is JobState.READY:
            log.shard.jobs.mark_due_again(job, now_ms)
        if any(letter.kind in READABLE_KINDS for letter in stamped):
            for caller, call in self.readers.pop(job, {}).items():
                self.read(caller, call, now_ms)

    def _stamped(self, log: ShardLog, letters: Iterable[Letter], last_us: int, now_ms: int) -> list[Letter]:
        """Give letters the origin of the log's next entry. A new one also gets a time after all earlier ones."""
        at_us = max(1000 * self._member_list.time.wall_ms(now_ms), last_us + 1)
        log_id, index = log_id_of(log.id), log.last_index + 1
        return [
            replace(letter, at_us=letter.at_us or at_us + number, log_id=log_id, index=index)
            for number, letter in enumerate(letters)
        ]

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self, caller: Caller, call: ReadMail, now_ms: int) -> None:
        """Send the letters that a run lacks. They need no commit, because the run saves them in the same log."""
        log = self._shards.find_job(call.job)
        record = None if log is None else log.shard.jobs.find_record(call.job)
        if record is None:
            self._replies.send(caller, Refused(Refusal.UNKNOWN_JOB, f"{call.job:032x}"))
        elif (page := _page(record.mailbox, call)).letters or not call.waits:
            page.is_paused = self._member_list.pauses.applies_to(record.header, record.params, self._shards.policies)
            self._replies.send(caller, page)
        else:
            self.readers.setdefault(call.job, {})[caller] = replace(call, count=page.count, digest=page.digest)
            self._effects.pacing.record_wait()

    def release_readers(self, *, is_changed: bool) -> None:
        """Answer the waiting calls whose jobs no longer run here, or all of them if a merge may have added letters."""
        for job in [*self.readers]:
            log = self._shards.find_job(job)
            if is_changed or log is None or not log.shard.jobs.is_assigned(job):
                for caller, call in self.readers.pop(job).items():
                    self._replies.send(caller, MailPage([], call.count, call.digest, has_more=True))

    def abandon(self, caller: Caller) -> None:
        for job in [job for job, callers in self.readers.items() if callers.pop(caller, None) and not callers]:
            del self.readers[job]


def _why_no_mailbox(record: JobRecord) -> str | None:
    header, job_id = record.header, display_id(record.job, record.header.key)
    if is_bookkeeping(header.task):
        return (
            f"job {job_id} runs no task of the application. If it is a workflow, send the message to the job of one of "
            "its steps, which `zhero workflow ID` lists"
        )
    if header.scope == "all" and record.target is None:
        return f"job {job_id} is a broadcast, whose parts are separate jobs: send the message to each part"
    return None


def _count_unread(codec: Codec, record: JobRecord, name: str) -> int:
    queued = [letter.id for letter in record.mailbox if letter.kind is LetterKind.QUEUED and letter.name == name]
    return (
        len(queued) if len(queued) < UNREAD_MAX_COUNT else len(set(queued).difference(codec.mail.use_of(record).used))
    )


def _page(mailbox: Mailbox, call: ReadMail) -> MailPage:
    """Return the letters after a run's cursor, or the first ones if the letters before the cursor have changed."""
    count, digest, rest = call.count, call.digest, mailbox.last(max(0, len(mailbox) - call.count))
    if count + len(rest) != len(mailbox) or digest ^ digest_of(rest) != mailbox.digest:
        count, digest, rest = 0, 0, [*mailbox]
    letters, size = list[Letter](), 0
    for letter in rest:
        if size >= PAGE_BYTES:
            break
        count, digest = count + 1, digest ^ letter.mark
        if letter.kind in READABLE_KINDS:
            letters.append(letter if letter.start is None else replace(letter, start=None))
            size += letters[-1].size
    return MailPage(letters, count, digest, has_more=count < len(mailbox))


# --- child calls ------------------------------------------------------------------------------------------------------


class ChildCalls:
    """Cancels, retries and finds children for their parents.

    Args:
        has_all_jobs: Returns whether no takeover and no import is still adding jobs to the delayed shard.
    """

    def __init__(
        self, shards: LocalShards, jobs: JobCalls, mail: MailCalls, replies: Replies, has_all_jobs: Callable[[], bool]
    ) -> None:
        self._shards = shards
        self._jobs = jobs
        self._mail = mail
        self._replies = replies
        self.has_all_jobs = has_all_jobs

    def tend(self, caller: Caller, call: TendChildren, now_ms: int) -> None:
        log = self._shards.delayed
        assert log is not None
        if (refused := self._mail.refusal_before_upgrade()) is not None:
            self._replies.send(caller, refused)
            return
        store = log.shard.jobs
        for child, parent in call.children:
            if call.action is ChildAction.CANCEL:
                self._cancel(log, child, now_ms)
                continue
            if (record := store.find_record(child)) is not None and not record.mailbox.get(parent):
                self._mail.deliver(log, record, [link(LetterKind.PARENT, parent)], now_ms)
            if call.action is ChildAction.RETRY and child in store.dead:
                self._jobs.revive(log, child, None, now_ms)
        parcels = filter(None, map(store.find_record, store.mail.parcels))
        on_their_way = {letter.job for parcel in parcels for letter in parcel.mailbox if letter.outcome is not None}
        ended = [child for child, _ in call.children if not store.is_live(child)]
        # The parent may already have that outcome. It would drop it as the repaired one, and wait for another for ever.
        if call.action is ChildAction.RETRY and not on_their_way.isdisjoint(ended):
            self._replies.send(caller, Refused(Refusal.NOT_ACCEPTED, "the child's outcome is still being delivered"))
        else:
            self._replies.send_when_replicated(log, caller, Accepted([it for it in ended if it not in on_their_way]))

    def _cancel(self, log: ShardLog, child: JobId, now_ms: int) -> None:
        if log.shard.jobs.is_live(child):
            self._jobs.cancel_now(log, child, now_ms)
        elif not log.shard.known_jobs([child]):
            # The call that enqueues the child may be on its way, or the child may be behind a partition.
            log.amend(Chunk(results=[StoredResult(child, Outcome(Status.CANCELLED), now_ms, CHILD_RESULT_TTL_MS)]))
