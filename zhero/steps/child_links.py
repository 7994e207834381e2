"""The jobs that connect a child job to its parent, whichever of the two ends first and however it ends.

A *link* exists before its child. It copies the child's outcome into a kept value, and it cancels the child when the
parent no longer wants it. The kept *outcome* wakes the parent, and stays until the parent has saved it.

The checks of a link are enough for that. To act at once, each check also leaves a *watch* with its node: a call that
the cluster answers when the child or the parent ends. If that node stops, the next check leaves another one.
"""

import asyncio
import concurrent.futures
import weakref
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from enum import Enum, auto
from functools import lru_cache, partial

from ..channel import Channel, error_for
from ..codec.step_record import CallId, CallKind, EntryOutcome, read_entries
from ..codec.values import decode, encode
from ..concurrency.blocking import running_loop
from ..core.schema.ids import JobId, keyed_id
from ..core.schema.requests import Answer, AwaitResult, CancelJob, JobList, JobResult, ListJobs, Refused, WakeJob
from ..core.schema.stored_as_jobs import MESSAGE_TASK
from ..core.schema.values import Failure, JobState, Outcome, Status
from ..errors import JobNotFound, NotRunning
from ..runtime.execution.context import RUNNING, current
from .kept_values import (
    CHECK_MAX_MS,
    CHECK_MS,
    CONFIRM_MS,
    URGENT_CHECK_MS,
    Check,
    Kept,
    Role,
    ask_and_forget,
    find_job,
    is_confirmed,
    kept_in,
    waits_for_messages,
)

CHILD_RESULT_MAX_BYTES = 256 * 1024
"""The maximum encoded size of a result that a parent saves."""
TRACEBACK_MAX_LENGTH = 2_000
"""How much of the end of a child's traceback its parent saves."""
WATCHES_MAX_COUNT = 10_000
"""How many children one node watches. It finds the outcomes of further ones at their checks."""
LINK_CHECK_MAX_MS = 60_000
"""The longest interval between two checks of a link, and so the longest delay after its watch was lost."""
FEW_CHILDREN_COUNT = 8
"""Up to this number of unfinished children, each outcome wakes the parent at once."""
_COLLECT_MIN_MS, _COLLECT_MAX_MS = 2, 50
"""For how long, for each child, the outcomes of more children are collected. A replay takes time for each, too."""

_LOST = Outcome(Status.LOST, failure=Failure("JobLost", "the cluster has neither the job nor its outcome"))


def child_of(link: Kept) -> JobId:
    return keyed_id(link.name, link.key)


def outcome_of(link: Kept, outcome: Outcome | None = None) -> Kept:
    """Return the kept value for the outcome of a link's child. Without `outcome`, it serves only for a lookup."""
    if outcome is not None and len(outcome.result) > CHILD_RESULT_MAX_BYTES:
        text = (
            f"the job has succeeded, but its result has {len(outcome.result)} bytes, and `invoke` can return "
            f"{CHILD_RESULT_MAX_BYTES}: store the data elsewhere and return its key"
        )
        outcome = Outcome(Status.FAILED, failure=Failure("ResultTooLarge", text))
    return link._replace(role=Role.OUTCOME, value=b"" if outcome is None else _pack(outcome))


def _pack(outcome: Outcome) -> bytes:
    failure = outcome.failure
    texts = failure and [failure.kind, failure.message, failure.traceback[-TRACEBACK_MAX_LENGTH:]]
    return encode([outcome.status.value, outcome.result, texts], "outcome")


def unpack_outcome(kept: Kept) -> Outcome:
    status, result, texts = decode(kept.value)
    return Outcome(Status(status), result, texts and Failure(*texts))


# --- checks -----------------------------------------------------------------------------------------------------------


class _Stage(Enum):
    """How far the parent is with a call that still waits for its child."""

    ENQUEUEING = auto()
    WAITING = auto()


@lru_cache(maxsize=4)  # The links of one `gather` read the same record.
def _open_calls(record: bytes) -> dict[str, _Stage]:
    """Return the calls that wait for a child, by the child's id."""
    children: dict[CallId, str] = {}
    stages: dict[str, _Stage] = {}
    for entry in read_entries(record):
        if entry.call.kind is not CallKind.CHILD:
            continue
        if entry.outcome is EntryOutcome.WAITING and entry.data:
            children[entry.call] = entry.data.decode()
            stages[children[entry.call]] = _Stage.ENQUEUEING
        elif entry.outcome is EntryOutcome.WAITING:
            stages[children.get(entry.call, "")] = _Stage.WAITING
        else:
            stages.pop(children.get(entry.call, ""), None)
    return stages


async def check_link(check: Check) -> int | None:
    """Pass the end of a child or of its call on. Return the delay of the next check, or None if the link is done."""
    channel, link, parent, age_ms = check
    # The record changes all the time while many children begin, and reading it for each would take quadratic time.
    stage = _Stage.ENQUEUEING if current().attempt == 1 else _open_calls(parent.checkpoint).get(link.key)
    if stage is None:
        await channel.ask(CancelJob(child_of(link)))
        return None if await is_confirmed() else CONFIRM_MS  # The call that enqueues the child may be on its way.
    answer = await channel.ask(AwaitResult(child_of(link), if_finished=True))
    if isinstance(answer, Refused):
        if not isinstance(error_for(answer), JobNotFound):
            return max(CHECK_MS, min(age_ms // 8, LINK_CHECK_MAX_MS))
        if stage is _Stage.ENQUEUEING:
            return max(URGENT_CHECK_MS, age_ms // 2)
        if not await is_confirmed():  # An import can add a link before its child.
            return CONFIRM_MS
        answer = JobResult(child_of(link), _LOST)
    if isinstance(answer, JobResult):
        await outcome_of(link, answer.outcome).put(channel, parent.queue)
        return None
    _watches_of(channel).add(channel, link, parent.queue, watches_parent=parent.state is not JobState.DEAD)
    # A test node loses no watch, and must be able to skip months.
    max_ms = CHECK_MAX_MS if RUNNING.get().step_settings().is_test else LINK_CHECK_MAX_MS
    return min(max(CHECK_MS, URGENT_CHECK_MS * link.number, age_ms // 2), max_ms)


async def check_orphan(channel: Channel, link: Kept) -> int | None:
    """Cancel the child of a parent that is gone. Return the delay of the next check, or None if the link is done."""
    is_final = await is_confirmed()
    # An import can add a link before its parent, but such a link has run before, and its parent has no outcome.
    if is_final or current().attempt == 1 or await _has_outcome(channel, link.receiver):
        await channel.ask(CancelJob(child_of(link)))
    return None if is_final else CONFIRM_MS


async def _has_outcome(channel: Channel, job: JobId) -> bool:
    return isinstance(await channel.ask(AwaitResult(job, if_finished=True)), JobResult)


async def check_outcome(check: Check) -> int | None:
    """Wake a parent that waits for an outcome. Return the delay of the next check, or None if it no longer waits."""
    channel, outcome, parent, age_ms = check
    if not waits_for_messages(parent) and age_ms < CONFIRM_MS:  # The record is not read, because it may change often.
        return max(URGENT_CHECK_MS, _COLLECT_MIN_MS * outcome.number, age_ms // 4)
    if outcome.key not in _open_calls(parent.checkpoint):
        return None
    if not waits_for_messages(parent):
        return age_ms // 4
    if (delay_ms := _collection_ms(check)) > age_ms:
        return delay_ms - age_ms
    await channel.ask(WakeJob(parent.job, parent.attempt))
    return max(CHECK_MS, age_ms // 2)


def _collection_ms(check: Check) -> int:
    """Return how long an outcome waits for others, so that one replay of the parent takes many of them."""
    if (count := len(_open_calls(check.receiver.checkpoint))) <= FEW_CHILDREN_COUNT:
        return 0
    # The delay grows with the time that the parent has waited, so slow children cause few replays too.
    run_ms = check.channel.time_of_day_ms() - check.age_ms - int.from_bytes(check.kept.sender)
    return min(max(count * _COLLECT_MIN_MS, run_ms // 8), count * _COLLECT_MAX_MS)


async def wake_parents_with_outcomes(channel: Channel) -> None:
    """Wake each suspended parent that has an outcome to take, without collecting more. A test node needs that."""
    stored = filter(None, map(kept_in, (await channel.request(ListJobs(MESSAGE_TASK), JobList)).jobs))
    children: defaultdict[JobId, set[str]] = defaultdict(set)
    for kept in stored:
        if kept.role is Role.OUTCOME:
            children[kept.receiver].add(kept.key)
    for job, ended in children.items():
        parent = await find_job(channel, job, with_steps=True)
        if parent is not None and waits_for_messages(parent) and not ended.isdisjoint(_open_calls(parent.checkpoint)):
            await channel.ask(WakeJob(parent.job, parent.attempt))


# --- watches ----------------------------------------------------------------------------------------------------------


class _Watches:
    """The calls with which one node waits for the ends of children and parents. Use it only on the node's loop."""

    def __init__(self) -> None:
        self._children: dict[JobId, dict[JobId, Kept]] = {}  # the links by their parents and their children
        self._parents: dict[JobId, concurrent.futures.Future[Answer]] = {}
        self._count = 0

    def add(self, channel: Channel, link: Kept, queue: str, *, watches_parent: bool) -> None:
        parent, child = link.receiver, child_of(link)
        if child not in self._children.get(parent, ()):
            if self._count >= WATCHES_MAX_COUNT or (future := _watch(channel, child)) is None:
                return
            self._count += 1
            self._children.setdefault(parent, {})[child] = link
            _when_done(future, partial(self._on_child_end, channel, link, queue))
        if watches_parent and parent not in self._parents and (future := _watch(channel, parent)) is not None:
            self._parents[parent] = future
            _when_done(future, partial(self._on_parent_end, channel, parent, future))

    def _on_child_end(self, channel: Channel, link: Kept, queue: str, result: JobResult | None) -> None:
        self._count -= 1
        del (links := self._children[link.receiver])[child_of(link)]
        if not links:
            del self._children[link.receiver]
            if (future := self._parents.pop(link.receiver, None)) is not None:
                future.cancel()
        if result is not None:
            ask_and_forget(channel, outcome_of(link, result.outcome).enqueue_call(queue))

    def _on_parent_end(self, channel: Channel, parent: JobId, future: object, result: JobResult | None) -> None:
        if self._parents.get(parent) is future:
            del self._parents[parent]
        if result is None:
            return
        # After any other end, the parent may be a failed job, whose retry needs its children. The links find that out.
        is_gone = result.outcome.status in (Status.SUCCEEDED, Status.CANCELLED)
        for child, link in self._children.get(parent, {}).copy().items():
            ask_and_forget(channel, CancelJob(child) if is_gone else WakeJob(link.job))


_watches: weakref.WeakKeyDictionary[Channel, _Watches] = weakref.WeakKeyDictionary()


def _watches_of(channel: Channel) -> _Watches:
    return _watches.get(channel) or _watches.setdefault(channel, _Watches())


def _watch(channel: Channel, job: JobId) -> concurrent.futures.Future[Answer] | None:
    with suppress(NotRunning):  # The context is empty, because the call outlives the current job.
        return Context().run(channel.ask_soon, AwaitResult(job))
    return None


def _when_done(future: concurrent.futures.Future[Answer], act: Callable[[JobResult | None], None]) -> None:
    """Call a function on the current event loop with the answer to a watch, or with None if the watch has failed."""
    loop = asyncio.get_running_loop()

    def on_done(_: object) -> None:
        answer = None if future.cancelled() or future.exception() else future.result()
        result = answer if isinstance(answer, JobResult) else None
        if running_loop() is loop:  # Until a later iteration, a test node would appear to be idle.
            Context().run(act, result)
            return
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(act, result, context=Context())

    future.add_done_callback(on_done)
