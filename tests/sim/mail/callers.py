"""The random calls that send messages, and that enqueue, cancel, retry and discard receivers and parents."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

from zhero._model.codec.values import encode
from zhero._model.schema.ids import IdSource, JobId, keyed_id
from zhero._model.schema.mail import AWAITED_PREFIX, Letter, LetterKind, has_awaited_letter, message_id
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import (
    Accepted,
    Answer,
    Call,
    CancelJob,
    DiscardFailedJob,
    Enqueue,
    JobList,
    ListJobs,
    RetryFailedJob,
    SendMail,
)
from zhero._model.schema.values import JobState

from ..checkers.children import stored_records
from ..faults.target import FaultTarget
from .parents import PARENT_TASK
from .receivers import PLAIN_NAME, QUEUED_NAME, RECEIVER_TASKS

CALL_EVERY_MS = 300
_RECEIVER_TASK = RECEIVER_TASKS[0]
_RELEASE_EVERY_MS = 1_000


class MailCallers:
    """The application code that uses messages and children. It runs in the processes of the nodes."""

    def __init__(self, simulation: FaultTarget) -> None:
        self._simulation = simulation
        self._rng = rng = Random(f"mail of {simulation.seed}")
        self._ids = IdSource(rng.getrandbits(64))
        self._jobs: deque[JobId] = deque(maxlen=6)
        self._receivers: deque[JobId] = deque(maxlen=3)
        self._failed: list[JobId] = []
        self._sent: deque[SendMail] = deque(maxlen=5)
        draws: list[tuple[Callable[[], Call | None], int]] = [(self._cancel, 2), (self._handle_failed_job, 4)]
        if "messages" in simulation.features:
            draws += [(partial(self._enqueue, _RECEIVER_TASK), 4), (self._send, 12)]
            draws += [(self._send_or_start, 8), (self._send_again, 3)]
        else:
            draws.append((lambda: None, 27))  # More parents would make the seed slow.
        if "children" in simulation.features:
            draws.append((partial(self._enqueue, PARENT_TASK), 5))
        self._draws = [draw for draw, _ in draws]
        self._weights = [share * rng.choice((0.3, 1, 1, 2)) for _, share in draws]

    def call(self) -> None:
        """Make one random call on a random node."""
        (draw,), address = self._rng.choices(self._draws, self._weights), self._simulation.pick_live_address()
        if address is not None and address.live_node is not None and (call := draw()) is not None:
            address.live_node.ask(call, partial(self._record_answer, call))

    def _record_answer(self, call: Call, answer: Answer) -> None:
        if isinstance(answer, JobList):
            self._failed = [info.job for info in answer.jobs]
        elif isinstance(answer, Accepted) and isinstance(call, Enqueue):
            self._jobs += answer.jobs
            self._receivers += answer.jobs * (call.task == _RECEIVER_TASK and not call.key)
        elif isinstance(answer, Accepted) and isinstance(call, SendMail) and call.start is not None:
            self._jobs += [job for job in answer.jobs if job not in self._jobs]

    def _enqueue(self, task: str) -> Call:
        delay_ms = self._rng.choice((0, 0, 0, self._rng.randint(1, 3_000)))
        return Enqueue(task, [(self._ids.take(), encode({}, "params"))], delay_ms=delay_ms)

    def _cancel(self) -> Call | None:
        return CancelJob(self._rng.choice(self._jobs)) if self._jobs else None

    def _handle_failed_job(self) -> Call:
        if not self._failed:
            return ListJobs(dead=True)
        job = self._failed.pop(self._rng.randrange(len(self._failed)))
        return RetryFailedJob(job) if self._rng.random() < 0.7 else DiscardFailedJob(job)

    def _letter(self, kind: LetterKind, name: str, key: str, job: JobId) -> Letter:
        """Return a message whose value identifies it in the whole simulation."""
        token = self._rng.getrandbits(128)
        identity = message_id(name, key) if key else JobId(token)
        return Letter(kind, identity, name, key, encode(f"{job:x} {identity:x}", "message"), sender=token >> 65)

    def _queued(self, job: JobId) -> Letter:
        return self._letter(LetterKind.QUEUED, QUEUED_NAME, self._rng.choice(("", self._rng.randbytes(8).hex())), job)

    def _send(self) -> Call | None:
        if not self._receivers:
            return None
        job, key = self._rng.choice(self._receivers), self._rng.choice("0001")
        is_plain = self._rng.random() < 0.3
        self._sent.append(
            SendMail(job, [self._letter(LetterKind.PLAIN, PLAIN_NAME, key, job) if is_plain else self._queued(job)])
        )
        return self._sent[-1]

    def _send_or_start(self) -> Call:
        """Return a call for a custom id. Some only send, and some only enqueue. None of those is repeated."""
        key = self._rng.choice(("cart-1", "cart-2"))
        job = keyed_id(_RECEIVER_TASK, key)
        if self._rng.random() < 0.2:
            return SendMail(job, [self._queued(job)])
        start = Enqueue(_RECEIVER_TASK, [(job, encode({}, "params"))], keyed=True, key=key)
        if self._rng.random() < 0.15:
            return start
        self._sent.append(SendMail(job, [self._queued(job)], start))
        return self._sent[-1]

    def _send_again(self) -> Call | None:
        """Repeat a recent message. With a key, that is a new call of `send`."""
        if not self._sent:
            return None
        call = self._rng.choice(self._sent)
        (letter,) = call.letters
        return replace(call, letters=[replace(letter, sender=self._rng.getrandbits(63))]) if letter.key else call

    def release_receivers(self) -> None:
        """From now on, cancel each job that waits for a message which no caller will send.

        A job that has its message must be woken by the cluster, and the cluster must cancel the child of an ended job.
        """
        self._simulation.repeat_while(lambda: True, self._cancel_idle_receivers, _RELEASE_EVERY_MS, self._rng)

    def _cancel_idle_receivers(self) -> None:
        checker, nodes = self._simulation.cluster_checker, self._simulation.live_nodes
        assert checker is not None
        for node, record in stored_records(nodes):
            if _is_idle_receiver(record) and not checker.child_checker.must_be_cancelled(record.job, nodes):
                node.ask(CancelJob(record.job), lambda answer: None)


def _is_idle_receiver(record: JobRecord) -> bool:
    """Return whether a job is suspended, and its last run has seen all messages that it waits for."""
    awaited = b"" if record.outcome is None else record.outcome.result
    is_waiting = record.state is JobState.DELAYED and awaited.startswith(AWAITED_PREFIX)
    is_receiver = record.header.task in RECEIVER_TASKS
    return is_waiting and is_receiver and not has_awaited_letter(awaited, record.mailbox, record.mailbox)
