"""The handler of `TendChildren`. Child jobs have custom ids, so the owner has all of them."""

from collections.abc import Callable

from zhero._model.schema.effects import Caller
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import CHILD_RESULT_TTL_MS
from zhero._model.schema.mail import LetterKind, link
from zhero._model.schema.records import Chunk, StoredResult
from zhero._model.schema.requests import Accepted, ChildAction, Refusal, Refused, TendChildren
from zhero._model.schema.values import Outcome, Status

from ..replication.log import LocalShards, ShardLog
from .job_calls import JobCalls
from .mail_calls import MailCalls
from .replies import Replies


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
