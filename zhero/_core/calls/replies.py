"""Sends the answers to API calls. The answer to a write can be delayed until the write is replicated."""

from collections.abc import Callable, Sequence
from functools import partial

from zhero._model.rules.merged_enqueues import not_accepted
from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import Accepted, Answer, EnqueueResults, Refused

from ..effects.buffer import EffectBuffer
from ..membership.member_list import MemberList
from ..replication.log import ShardLog


class Replies:
    """Sends the answers to API calls. The answer to a write can be delayed until the write is replicated.

    Each caller can have at most one enqueue call that waits for replication.

    Args:
        correct_refusal: A function that may replace a refusal before it is sent; see `Routing.correct_refusal`.
    """

    def __init__(
        self,
        member_list: MemberList,
        limits: Limits,
        effects: EffectBuffer,
        correct_refusal: Callable[[Caller, Answer], Answer],
    ) -> None:
        self._member_list = member_list
        self._limits = limits
        self._effects = effects
        self._correct_refusal = correct_refusal
        # Enqueues that wait for replication, with their deadlines.
        self._accepting: dict[Caller, tuple[int, Accepted | EnqueueResults]] = {}

    def send(self, caller: Caller, answer: Answer) -> None:
        """Send an answer to a caller, unless the caller is a member that has left."""
        if type(answer) is Refused:
            answer = self._correct_refusal(caller, answer)
        if type(caller) is not PeerCaller or caller.incarnation in self._member_list:
            self._effects.reply(caller, answer)

    def send_when_replicated(self, log: ShardLog, caller: Caller, answer: Answer) -> None:
        """Send the answer once all current entries of the log are replicated and durable."""
        log.when_durable(self._limits.backups, partial(self.send, caller, answer))

    def accept(
        self,
        logs: Sequence[ShardLog],
        caller: Caller,
        answer: Accepted | EnqueueResults | Refused,
        backups: int,
        now_ms: int,
    ) -> None:
        """Answer an enqueue call as soon as the given number of backups have stored its jobs, which are in `logs`.

        If replication takes longer than `accept_timeout`, answer `NOT_ACCEPTED` instead. A timeout does not remove the
        jobs from the shard, so they may still run. A refusal is sent at once.
        """
        if isinstance(answer, Refused) or not logs:
            self.send(caller, answer)
            return
        self._accepting[caller] = (now_ms + self._limits.accept_timeout_ms, answer)
        uncommitted = [*logs]
        for log in logs:
            log.when_durable(backups, partial(self._finish_accept, caller, answer, uncommitted, log))

    def _finish_accept(
        self, caller: Caller, answer: Accepted | EnqueueResults, uncommitted: list[ShardLog], log: ShardLog
    ) -> None:
        uncommitted.remove(log)
        pending = self._accepting.get(caller)
        if not uncommitted and pending is not None and pending[1] is answer:
            del self._accepting[caller]
            self.send(caller, answer)

    def tick(self, now_ms: int) -> None:
        """Answer `NOT_ACCEPTED` to the enqueue calls that have waited too long for replication."""
        for caller, (until_ms, answer) in list(self._accepting.items()):
            if now_ms >= until_ms:
                del self._accepting[caller]
                self.send(caller, _timed_out(answer))

    def deadlines_ms(self) -> list[int]:
        """Return the deadline of each enqueue call that is waiting for its jobs to be replicated."""
        return [until_ms for until_ms, _ in self._accepting.values()]

    @property
    def has_pending(self) -> bool:
        """Whether any enqueue call is waiting for its jobs to be replicated."""
        return bool(self._accepting)

    def forget_caller(self, caller: Caller) -> None:
        """Drop the pending answer of a caller that no longer waits."""
        self._accepting.pop(caller, None)

    def forget_member(self, incarnation: Incarnation) -> None:
        """Drop the unsent answers to calls that were forwarded by a member which is now gone."""
        for caller in [
            pending_caller
            for pending_caller in self._accepting
            if isinstance(pending_caller, PeerCaller) and pending_caller.incarnation == incarnation
        ]:
            del self._accepting[caller]


def _timed_out(answer: Accepted | EnqueueResults) -> Answer:
    if isinstance(answer, Accepted):
        return not_accepted(answer.jobs[0])
    refusals = dict(answer.refusals)
    pairs = [(index, refusals.get(index) or not_accepted(job)) for index, job in enumerate(answer.jobs)]
    return EnqueueResults(answer.jobs, [], pairs)
