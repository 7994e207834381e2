"""The buffer in which all components of an engine collect their effects."""

from collections.abc import Callable
from functools import partial

from zhero._model.schema.effects import (
    Caller,
    Connect,
    Disconnect,
    Effect,
    Emit,
    PeerCaller,
    Persist,
    Preload,
    Probe,
    Reply,
    Scrub,
    Send,
    SendToEndpoint,
    Start,
    Stop,
    Sync,
)
from zhero._model.schema.events import EngineEvent
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import LARGE_BYTES, Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Message
from zhero._model.schema.requests import Answer, ClientResponse, JobResult, PeerResponse, estimate_answer_bytes
from zhero._model.schema.values import Run

from .pacing import Pacing


class EffectBuffer:
    """Collects the actions (*effects*) that the engine asks the runtime to perform, in order.

    The engine empties the buffer after it has handled each message, call or timer. Jobs to start are combined into one
    effect. Messages to the same process are combined into one frame.

    Attributes:
        pending_work: Flags that show which components of the engine have work to do. The runtime does not use them.
        pacing: Whether that work may wait a few milliseconds, so that it can be batched.
        listening: Whether to create routine job events, such as "queued" and "started".
        unreliable: The unsent messages that may be lost, by receiver.
        reliable: The unsent messages that must arrive, by receiver. Each message is paired with its estimated size in
            bytes.
    """

    __slots__ = (
        "_effects",
        "_starts",
        "_ticket",
        "listening",
        "own_answers",
        "pacing",
        "pending_work",
        "preloads",
        "reliable",
        "unreliable",
    )

    def __init__(self, warm_up_count: int = Limits().warm_up_count) -> None:
        self.pending_work = PendingWork()
        self.pacing = Pacing(warm_up_count)
        self.listening = True
        self.unreliable: dict[Incarnation, list[Message]] = {}
        self.reliable: dict[Incarnation, list[tuple[Message, int]]] = {}
        self._effects: list[Effect] = []
        self._starts: list[Run] = []
        self._ticket = 0
        self.own_answers: list[tuple[int, Answer]] = []  # to the courier's calls, whose references are negative
        self.preloads: dict[int, Callable[[], None]] = {}  # what to do when a `Preload` is complete, by ticket

    def send(self, to: Incarnation, message: Message) -> None:
        """Send a message to a member or a client. The message may be lost."""
        self.unreliable.setdefault(to, []).append(message)

    def send_reliable(self, to: Incarnation, message: Message, estimated_bytes: int = 64) -> None:
        """Send a message that arrives exactly once and in order, unless the receiver stops being a member."""
        if to in self.reliable:
            self.reliable[to].append((message, estimated_bytes))
        else:
            self.reliable[to] = [(message, estimated_bytes)]

    def after_preload(self, to: Incarnation, value: bytes, send: Callable[[], None]) -> None:
        """Call `send` when a member has a large payload, so that other messages do not wait behind the transfer."""
        self._ticket += 1
        self.preloads[self._ticket] = send
        self._effects.append(Preload(self._ticket, to, value))

    def start(self, runs: list[Run]) -> None:
        """Ask the executor to start these jobs in the given order."""
        self._starts += runs

    def stop(self, job: JobId, *, requeue: bool = False, is_erased: bool = False) -> None:
        if self._starts:  # The job may be among the pending starts, which must then come first.
            self._effects.append(Start(self._starts))
            self._starts = []
        self._effects.append(Stop(job, requeue, is_erased))

    def reply(self, caller: Caller, answer: Answer, *, more: bool = False) -> None:
        """Send an answer to a caller. `more` means that another part of the answer follows."""
        if isinstance(caller, int):
            if caller < 0:
                self.own_answers.append((caller, answer))
            else:
                self._effects.append(Reply(caller, answer))
        elif isinstance(caller, PeerCaller):
            to, response, size = (
                caller.incarnation,
                PeerResponse(caller.ref, answer, more),
                estimate_answer_bytes(answer),
            )
            if size > LARGE_BYTES and isinstance(answer, JobResult) and len(answer.outcome.result) > LARGE_BYTES:
                self.after_preload(to, answer.outcome.result, partial(self.send_reliable, to, response, size))
            else:
                self.send_reliable(to, response, size)
        else:
            self.send(caller[0], ClientResponse(caller[1], answer, more))

    def emit(self, event: EngineEvent) -> None:
        self._effects.append(Emit(event))

    def add_effect(self, effect: Send | SendToEndpoint | Connect | Disconnect | Probe | Persist | Sync | Scrub) -> None:
        """Add an action for the runtime to perform, such as sending a frame or writing to the journal."""
        self._effects.append(effect)

    @property
    def is_empty(self) -> bool:
        """Whether there are no effects and no unsent messages."""
        return not (self._effects or self._starts or self.unreliable or self.reliable)

    def drain(self) -> list[Effect]:
        """Remove and return all effects in the order in which they were added. The jobs to start come last."""
        effects, self._effects = self._effects, []
        if self._starts:
            effects.append(Start(self._starts))
            self._starts = []
        return effects


# --- pending work -----------------------------------------------------------------------------------------------------
# Dirty flags that show which components of the engine have work to do.
#
# A component sets its flag when it has work, and clears the flag when it has none. `Engine.process_pending` calls only
# the components whose flag is set. Shards have no flag here, because each shard stores its own pending work. Timed work
# uses a deadline instead of a flag.


# Most messages concern only two or three of about twenty components. Without flags, polling all components would take a
# third of the time of a job. A flag that is set needlessly only costs time. A missing flag is a bug, which the `check`
# method of each component detects in every simulation.
class PendingWork:
    """Flags that show which components have work to do in the next call of `Engine.process_pending`.

    Attributes:
        cluster: There is work for membership, failover, the choice of backups or cluster-wide queries. While this flag
            is set, the engine calls every component.
        acks: A replica on this node has log entries that it has not yet acknowledged to its primary.
        dispatch: This node has jobs to assign, or must reply to a worker that has asked for jobs.
        assignments: This node, as a worker, has jobs to start, reports to send, or offers of free capacity to make.
        journal: There is data to write to the journal.
    """

    __slots__ = ("acks", "assignments", "cluster", "dispatch", "journal")

    def __init__(self) -> None:
        # Cluster work is rare, and its kinds depend on each other, so they share one flag. The flag stays set as long
        # as a shard has no primary or too few replicas.
        self.cluster = True
        self.acks = self.dispatch = self.assignments = self.journal = False
