"""Checks that every accepted message is received once, or is reported as unread (guarantees P1, P2 and P7).

- A message is *received* when a run with the step that has taken it succeeds or starts afresh. For a job that is
  cancelled or discarded, the step is enough. Any other step can be in a record that a merge drops.
- Two confirmed steps take one message only if their primaries were apart, or the first step was lost.
- A queued message that its job has not received becomes a failed job, or stays with its job if that has failed.
- An event alone reports a plain message, or a message whose job a caller has cancelled or discarded.

The value of a message identifies it.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from zhero._model.codec.step_record import CallId, read_entries
from zhero._model.schema.continuations import fresh_start_in
from zhero._model.schema.effects import Emit, Persist
from zhero._model.schema.entries import CheckpointSaved, Delivered, Entry, Imported, Put
from zhero._model.schema.events import MessagesUnread
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import AppendToSegment, CompactSegment, JournalOp
from zhero._model.schema.limits import Limits
from zhero._model.schema.mail import MESSAGE_KINDS, Letter, LetterKind
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, Answer, Call, SaveCheckpoint, SendMail
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import OVERLAP_BYTES, STEP_RECORD_PREFIX, Disposition, Run, RunReport

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .children import stored_records
from .disk_history import DiskHistory
from .job_history import JobHistories
from .staleness import Staleness


def letters_in(entry: Entry) -> Iterable[Letter]:
    """Return the letters that an entry adds to a job, or stores with a new one."""
    if isinstance(entry, Delivered):
        return entry.letters
    return entry.mailbox if isinstance(entry, Put) else ()


def _stored_letters(op: JournalOp) -> Iterator[Letter]:
    """Yield the letters that a journal operation writes."""
    entries = op.entries if isinstance(op, AppendToSegment) else []
    chunks = [chunk.contents for chunk in op.chunks] if isinstance(op, CompactSegment) else []
    for entry in entries:
        yield from letters_in(entry)
    for chunk in (*chunks, *[entry.chunk for entry in entries if isinstance(entry, Imported)]):
        for record in (*chunk.records, *chunk.dead):
            yield from record.mailbox


@dataclass(slots=True)
class _Message:
    """What has become of one message.

    Attributes:
        job: The job to which the message was sent. With a custom id, that is the first job with the id.
        is_stored: Whether a primary has logged the message.
        is_taken: Whether a primary has logged a step with the message.
        is_settled: Whether a job has received the message, or a failed job keeps it.
        takers: The jobs and calls whose steps with this message were confirmed, each with the time.
        written_us: When the journal at each address has written the message.
    """

    job: JobId
    letter: Letter
    calls_count: int = 0
    accepted_us: int = 0
    is_stored: bool = False
    is_taken: bool = False
    is_settled: bool = False
    takers: dict[tuple[JobId, CallId], int] = field(default_factory=dict[tuple[JobId, CallId], int])
    written_us: dict[str, int] = field(default_factory=dict[str, int])


class MessageChecker:
    """A checker that follows each message from its sender to its receiver."""

    def __init__(
        self,
        histories: JobHistories,
        staleness: Staleness,
        disk_history: DiskHistory,
        limits: Limits,
        coverage: Counter[str],
    ) -> None:
        self._histories = histories
        self._staleness = staleness
        self._disk_history = disk_history
        self._limits = limits
        self._coverage = coverage
        self._messages: dict[bytes, _Message] = {}  # by value
        self._logged = Counter[JobId]()  # `_Message.job` -> how many of its messages only an event has reported

    def after_step(self, step: TraceStep) -> None:
        """Record the messages that a step sends, saves as received or reports.

        Raises:
            InvariantViolation: A message that was received has become a failed job.
        """
        for _, call in step.calls:
            if isinstance(call, SendMail) and (letter := call.letters[0]).kind in MESSAGE_KINDS:
                self._messages.setdefault(letter.value, _Message(call.job, letter)).calls_count += 1
        if not self._messages:
            return
        for _, entry in step.entries:
            for letter in filter(self.is_new, letters_in(entry)):
                if (message := self._messages.get(letter.value)) is not None:
                    message.is_stored = True
            if isinstance(entry, CheckpointSaved):
                for message, _ in self._taken_in(entry.job, entry.state.removeprefix(STEP_RECORD_PREFIX)):
                    message.is_taken = True
            elif isinstance(entry, Put) and entry.header.task == MESSAGE_TASK:
                # Of all parcels, only the failed job of a message has arguments.
                for letter in entry.mailbox if any(params != NO_PARAMS for _, params in entry.jobs) else ():
                    self._coverage["unread message became a failed job"] += 1
                    self._messages[letter.value].is_settled = True
                    self._require_unreceived(self._messages[letter.value], "was reported as unread", step.at_us)
        for effect in step.effects:
            if isinstance(effect, Emit) and isinstance(event := effect.event, MessagesUnread):
                start = self._histories.starts.get(event.key)
                self._logged[event.job if start is None else start.jobs[0][0]] += event.count - event.kept

    def on_written(self, node: SimNode, persists: Iterable[Persist], at_us: int) -> None:
        """Record the messages that a node has written to its journal."""
        if not self._messages:
            return
        for letter in (letter for persist in persists for op in persist.ops for letter in _stored_letters(op)):
            if (message := self._messages.get(letter.value)) is not None:
                first_us = message.written_us.get(node.address)
                if first_us is None or self._disk_history.find_loss_of_write(node.address, first_us):
                    message.written_us[node.address] = at_us

    def is_new(self, letter: Letter) -> bool:
        """Return whether a letter is a message that no primary has logged in an earlier step."""
        message = self._messages.get(letter.value)
        return letter.kind in MESSAGE_KINDS and (message is None or not message.is_stored)

    def on_answer(self, call: Call, answer: Answer, at_us: int) -> None:
        """Record that a message was accepted, or that a step with a message was confirmed.

        Raises:
            InvariantViolation: The message was received before.
        """
        if isinstance(call, SendMail) and isinstance(answer, Accepted) and call.letters[0].kind in MESSAGE_KINDS:
            message = self._messages[call.letters[0].value]
            message.accepted_us = message.accepted_us or at_us
            self._coverage["duplicate message recognized"] += answer.existed
        elif isinstance(call, SaveCheckpoint) and answer == ActionResult(True) and self._messages:
            for message, taker in self._taken_in(call.job, call.state[OVERLAP_BYTES:]):
                if (call.job, taker) not in message.takers:
                    self._coverage[f"{message.letter.kind.value} message received"] += 1
                    self._require_unreceived(message, "was received again", at_us)
                    message.takers[call.job, taker] = at_us

    def on_run_end(self, run: Run, report: RunReport) -> None:
        if report.disposition is Disposition.DONE or fresh_start_in(report.outcome.result) is not None:
            for message, _ in self._taken_in(run.job, run.checkpoint.removeprefix(STEP_RECORD_PREFIX)):
                message.is_settled = True

    def _taken_in(self, job: JobId, appended: bytes) -> Iterator[tuple[_Message, CallId]]:
        """Yield the messages that an append to a step record takes, each with its call."""
        if self._histories.uses_mail(job):
            for entry in read_entries(STEP_RECORD_PREFIX + appended):
                if entry.letter and entry.data:
                    if entry.data not in self._messages:
                        raise InvariantViolation("P3: a job received a message that was never sent", job)
                    yield self._messages[entry.data], entry.call

    def _require_unreceived(self, message: _Message, problem: str, at_us: int) -> None:
        if not message.takers:
            return
        # A message can be received long before its sender, who repeats the call, gets a confirmation.
        since_us, limits = min(filter(None, [message.accepted_us, *message.takers.values()])), self._limits
        exemption = self._staleness.find_separation(since_us) or self._staleness.find_loss(
            since_us, limits.backups, at_us
        )
        may_be_forgotten = at_us - since_us > 900 * limits.id_ttl_ms or limits.ids_max_count < Limits().ids_max_count
        if not exemption and message.calls_count > 1 and message.job in self._histories.started and may_be_forgotten:
            exemption = "it was sent again after its id had expired"
        if not exemption:
            jobs = [job for job, _ in message.takers]
            raise InvariantViolation(f"P2: a received message {problem}", message.letter.id, *jobs)
        count_exemption(self._coverage, f"P2: a received message {problem}", exemption)

    def check_all_settled(self, live_nodes: list[SimNode], now_us: int) -> None:
        """Check that no accepted message has disappeared. Call this when all jobs have finished.

        Raises:
            InvariantViolation: A message was neither received nor reported.
        """
        stored = {letter.value for _, record in stored_records(live_nodes) for letter in record.mailbox}
        logged = self._logged.copy()
        # An event does not name its messages. For `find_loss`, what explains a later loss also explains an earlier one.
        for message in sorted(self._messages.values(), key=lambda item: -item.accepted_us):
            if not message.accepted_us or message.is_settled or message.letter.value in stored:
                continue
            is_given_up = self._is_given_up(message.job)
            if is_given_up and message.is_taken:
                continue
            # This loss does not explain an earlier one, so the message must not use up the count of an event.
            if self._is_lost_on_disks(message):
                exemption = "every disk that had the message lost that write"
                count_exemption(self._coverage, "P1: an accepted message was lost", exemption)
            elif logged[message.job] and (is_given_up or message.letter.kind is LetterKind.PLAIN):
                logged[message.job] -= 1
                self._coverage["unread message logged"] += 1
            elif exemption := self._staleness.find_loss(message.accepted_us, self._limits.backups, now_us):
                count_exemption(self._coverage, "P1: an accepted message was lost", exemption)
            else:
                problem = "P1: an accepted message was neither received nor reported"
                raise InvariantViolation(problem, message.letter.id, message.job)

    def _is_lost_on_disks(self, message: _Message) -> bool:
        """Return whether the primary, its backups and every other disk with a message have lost that write."""
        written_us = message.written_us
        return len(written_us) > self._limits.backups and self._disk_history.may_have_lost_all(written_us)

    def _is_given_up(self, first: JobId) -> bool:
        """Return whether a caller has tried to cancel or discard a job, or a later one with its custom id."""
        histories = filter(None, map(self._histories.jobs.get, self._histories.started.get(first, [first])))
        return any(history.cancel_requested_us or history.was_discard_requested for history in histories)
