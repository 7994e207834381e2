"""The *courier*, which carries out the actions of the parcels in this node's shards (see `_model/schema/parcels.py`).

It makes the calls that any process could make, and removes a parcel only when its letters are committed elsewhere.
Every call is idempotent, so the next primary of a shard simply starts again.

A child can also disappear without leaving a parcel, with all copies of its shard or on a node of 0.5.0. After the
shards have changed, the courier therefore asks the owner once about the unfinished children of the local jobs.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import batched, count
from typing import NamedTuple

from zhero._model.rules.codec import Codec
from zhero._model.schema.entries import Delivered
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import MESSAGE_KINDS, Letter, LetterKind, link
from zhero._model.schema.parcels import Parcel, ParcelAction, parcel_in
from zhero._model.schema.records import JobRecord
from zhero._model.schema.requests import Accepted, Answer, Call, ChildAction, Refusal, Refused, SendMail, TendChildren
from zhero._model.schema.timestamps import earliest

from ..dispatch.occurrences import drop_silently
from ..dispatch.unread import settle_leftovers
from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from ..replication.roles import Role
from ..shard.apply.mail import is_woken_by
from .absence import Absence
from .mail_calls import MailCalls
from .routing import Routing

CALL_BYTES = 256 * 1024
"""The approximate size of the letters in one call."""
CHILDREN_PER_CALL_COUNT = 500
RETRY_MS = 1_000
"""The pause before a call that has failed is repeated, and the shortest time between two reviews of the mailboxes."""
OUT_OF_REACH_RETRY_MS = 15_000
"""The pause before another search for a job that may be in a lost shard. A change of the cluster ends it early."""
_FINAL_REFUSALS = (Refusal.UNKNOWN_JOB, Refusal.PARAMS_INVALID)


class _Item(NamedTuple):
    """One letter of the parcel that the job `row` stores."""

    log: ShardLog
    row: JobId
    parcel: Parcel
    letter: Letter
    is_last: bool


_Route = tuple[ParcelAction, JobId]


@dataclass(eq=False, repr=False)
class Courier:
    """Sends the letters of parcels. Those with one action and one job go in order, in one call at a time.

    Args:
        has_all_jobs: Returns whether no takeover and no import is still adding jobs to the local shards.
    """

    _member_list: MemberList
    _shards: LocalShards
    _readiness: Readiness
    _ownership: Ownership
    _codec: Codec
    _effects: EffectBuffer
    _mail: MailCalls
    _routing: Routing
    _absence: Absence
    _has_all_jobs: Callable[[], bool]

    def __post_init__(self) -> None:
        self._refs = count(-1, -1)
        self._on_answer: dict[int, Callable[[Answer, int], None]] = {}
        self._routes: dict[_Route, deque[_Item]] = {}
        self._idle: dict[_Route, None] = {}  # the routes that need a call
        self._failed: dict[_Route, None] = {}  # those that get their next call at `_retry_at_ms`
        self._retry_at_ms: int | None = None
        self._out_of_reach: dict[_Route, None] = {}  # those whose job no member has, but which may still exist
        self._searched: object = None  # the state of the cluster when the first of these was searched for
        self._search_at_ms: int | None = None
        self._reviewed: object = None  # the state of the shards at the last review
        self._review_at_ms: int | None = None
        self._last_review_at_ms = -RETRY_MS

    @property
    def has_work(self) -> bool:
        """Whether `process_pending` has anything to do, apart from what follows from changes of the cluster."""
        if self._effects.own_answers or self._idle or self._mail.unfollowed:
            return True
        delayed = self._shards.delayed
        return bool(self._shards.own.shard.jobs.mail.unsent or (delayed is not None and delayed.shard.jobs.mail.unsent))

    def deadline_ms(self) -> int | None:
        return earliest(self._retry_at_ms, self._search_at_ms, self._review_at_ms)

    def process_pending(self, now_ms: int) -> bool:
        """Advance all actions. Return whether any entry was appended or any call was answered."""
        has_progressed, indexes = bool(self._effects.own_answers), [log.last_index for log in self._shards]
        answers, self._effects.own_answers = self._effects.own_answers, []
        for ref, answer in answers:
            self._on_answer.pop(ref)(answer, now_ms)
        if self._search_at_ms is not None and (self._search_at_ms <= now_ms or self._searched != self._reach(now_ms)):
            self._retry_later(self._out_of_reach, now_ms)
            self._out_of_reach, self._search_at_ms = {}, None
        if self._retry_at_ms is not None and self._retry_at_ms <= now_ms:
            self._idle, self._failed, self._retry_at_ms = self._idle | self._failed, {}, None
        self._review_at_ms, may_work = None, self._may_work()
        if self._effects.pending_work.cluster:
            self._review_if_changed(now_ms, may_work=may_work)
        if may_work:
            self._take_parcels(now_ms)
            self._follow(self._mail.unfollowed, now_ms)
            self._mail.unfollowed = {}
            while self._idle:
                self._send_next(self._idle.popitem()[0], now_ms)
        has_progressed |= bool(self._effects.own_answers)
        return has_progressed or indexes != [log.last_index for log in self._shards]

    def _may_work(self) -> bool:
        is_ready = self._member_list.local.join_number and self._readiness.why_not_assign is None
        return bool(is_ready and self._has_all_jobs() and self._mail.refusal_before_upgrade() is None)

    def _reach(self, now_ms: int) -> object:
        """Return a value that changes when a job that was out of reach may have appeared, or is known to be gone."""
        return self._absence.changes_count, self._readiness.why_not_deny_for_long(now_ms, is_custom_id=False)

    def _retry_later(self, routes: Iterable[_Route], now_ms: int) -> None:
        self._failed |= dict.fromkeys(routes)
        self._retry_at_ms = self._retry_at_ms or now_ms + RETRY_MS

    def _search_later(self, route: _Route, now_ms: int) -> None:
        """Postpone a route for longer. A loss is remembered for a day, and each search asks all members twice."""
        if self._search_at_ms is None:
            self._searched, self._search_at_ms = self._reach(now_ms), now_ms + OUT_OF_REACH_RETRY_MS
        self._out_of_reach[route] = None

    def _is_served(self, log: ShardLog) -> bool:
        return log.role is Role.SERVING and log in self._shards.logs

    def _ask(self, call: Call, on_answer: Callable[[Answer, int], None], now_ms: int) -> None:
        self._on_answer[ref := next(self._refs)] = on_answer
        self._routing.route(ref, call, now_ms, to_owner=not isinstance(call, SendMail) or call.can_start)

    # --- parcels ------------------------------------------------------------------------------------------------------

    def _take_parcels(self, now_ms: int) -> None:
        for log in filter(self._is_served, self._shards):
            index = log.shard.jobs.mail
            while index.unsent:  # Settling a parcel can create others.
                rows, index.unsent = index.unsent, {}
                records = [*filter(None, map(log.shard.jobs.find_record, filter(log.shard.jobs.is_live, rows)))]
                leaving: list[tuple[JobId, Parcel]] = []
                for row, parcel in self._read(records):
                    if parcel.action in (ParcelAction.REPORT, ParcelAction.DISCARD) or not parcel.letters:
                        settle_leftovers(log, row, parcel, self._codec, self._effects, now_ms)
                    elif parcel.action is ParcelAction.START:  # Its call goes to this log, ahead of any later message.
                        self._queue(log, [(row, parcel)])
                    else:
                        leaving.append((row, parcel))
                log.when_durable(log.shard.limits.backups, partial(self._queue, log, leaving))

    def _read(self, records: list[JobRecord]) -> Iterator[tuple[JobId, Parcel]]:
        old: list[JobRecord] = []
        for record in records:
            used = self._codec.mail.use_of(record).used if record.checkpoint else ()
            letters = [it for it in record.mailbox if not (it.kind in MESSAGE_KINDS and it.id in used)]
            if (parcel := parcel_in(record.header, letters)) is None:
                old.append(record)
            else:
                yield record.job, parcel
        yield from self._codec.mail.convert(old, self._member_list.time.wall_offset_ms) if old else ()

    def _queue(self, log: ShardLog, parcels: list[tuple[JobId, Parcel]]) -> None:
        for row, parcel in parcels:
            if (route := (parcel.action, parcel.job)) not in self._routes:
                self._routes[route], self._idle[route] = deque(), None
            last = parcel.letters[-1]
            self._routes[route] += [_Item(log, row, parcel, letter, letter is last) for letter in parcel.letters]

    def _send_next(self, route: _Route, now_ms: int) -> None:
        (action, job), letters, size = route, list[Letter](), 0
        for item in self._routes[route]:
            if size >= CALL_BYTES:
                break
            letters.append(item.letter)
            size += item.letter.size
        children = [(letter.job, job) for letter in letters]
        call = TendChildren(ChildAction.CANCEL, children) if action is ParcelAction.CANCEL else SendMail(job, letters)
        self._ask(call, partial(self._finish_call, route, len(letters)), now_ms)

    def _finish_call(self, route: _Route, sent_count: int, answer: Answer, now_ms: int) -> None:
        items, is_gone = self._routes[route], isinstance(answer, Refused) and answer.reason in _FINAL_REFUSALS
        if not (is_gone or isinstance(answer, Accepted)):
            if isinstance(answer, Refused) and answer.doubt:
                self._search_later(route, now_ms)
            else:
                self._retry_later([route], now_ms)
            for item in items:  # A job that is out of reach must not hold up the messages of all others.
                item.log.shard.jobs.mail.unconverted.discard(item.row)
            return
        finished: dict[ShardLog, list[JobId]] = {}
        for log, row, parcel, _, is_last in [items.popleft() for _ in range(len(items) if is_gone else sent_count)]:
            if not (is_last and log.shard.jobs.is_live(row)):
                continue
            if not self._is_served(log):
                log.shard.jobs.mail.add_parcels([row])
            elif is_gone and parcel.action is not ParcelAction.CANCEL:
                settle_leftovers(log, row, parcel, self._codec, self._effects, now_ms)
            else:
                finished.setdefault(log, []).append(row)
        for log, rows in finished.items():
            drop_silently(log, [*dict.fromkeys(rows)])
        if items:
            self._idle[route] = None
        else:
            del self._routes[route]

    # --- reviews ------------------------------------------------------------------------------------------------------

    def _review_if_changed(self, now_ms: int, *, may_work: bool) -> None:
        """Wake the jobs whose letters a merge has brought, and ask whether their children still exist."""
        logs = [(it.id, it.role, it.merged_index, it.shard.queue.last_import_index) for it in self._shards]
        state = self._ownership.delayed_shard_id, logs
        is_due = state != self._reviewed and may_work and now_ms >= self._last_review_at_ms + RETRY_MS
        self._mail.release_readers(is_changed=is_due)
        if not is_due:
            self._review_at_ms = self._last_review_at_ms + RETRY_MS if state != self._reviewed and may_work else None
            return
        self._reviewed, owners = state, [job for log in self._shards for job in log.shard.jobs.mail.owners]
        for log, record in self._find(owners):
            self._last_review_at_ms = now_ms
            if is_woken_by(record, record.mailbox):
                log.append(Delivered(record.job, [], now_ms))
        self._follow(owners, now_ms)

    def _find(self, jobs: Iterable[JobId]) -> Iterator[tuple[ShardLog, JobRecord]]:
        for job in jobs:
            log = self._shards.find_job(job)
            if log is not None and self._is_served(log) and (record := log.shard.jobs.find_record(job)) is not None:
                yield log, record

    def _follow(self, parents: Iterable[JobId], now_ms: int) -> None:
        links = [(it.job, parent.job) for _, parent in self._find(parents) for it in parent.mailbox.open_links()]
        for part in batched(links, CHILDREN_PER_CALL_COUNT, strict=False):
            self._ask(TendChildren(ChildAction.FOLLOW, [*part]), partial(self._note_ended, dict(part)), now_ms)

    def _note_ended(self, parents: dict[JobId, JobId], answer: Answer, now_ms: int) -> None:
        if not (isinstance(answer, Accepted) and self._may_work()):
            self._reviewed, self._effects.pending_work.cluster = None, True
            return
        ended: dict[JobId, set[JobId]] = {}
        for child in filter(parents.__contains__, answer.jobs):
            ended.setdefault(parents[child], set()).add(child)
        for log, parent in self._find(ended):
            children = [letter.job for letter in parent.mailbox.open_links() if letter.job in ended[parent.job]]
            if children and not parent.is_transferring:
                self._mail.deliver(log, parent, [link(LetterKind.DOUBT, child) for child in children], now_ms)
