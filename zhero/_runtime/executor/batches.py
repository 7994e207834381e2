"""Collect the jobs of batch tasks into calls (`batch_calls.py`), and queue each call for a slot.

    collecting ---> (waiting for a permit) ---> queued ---> running

A call collects items without a slot. It is queued when it is full or its first item has waited long enough, and accepts
further items until it is full or begins. Items share a call only if they have the same task, slot pool, context and
key. A job without `Run.batching` gets a call of its own. `batch_permits.py` holds the calls of a task with
`call_limits`.
"""

import asyncio
import itertools
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import replace
from typing import cast

from zhero._model.rules.policies import Policies, limits_of
from zhero._model.schema.batching import Batching, slots_for
from zhero._model.schema.ids import JobId
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import Failure, Run, expired_report, interrupted_report

from .batch_calls import BatchRun, argument_of, shared_context
from .batch_permits import CallPermits
from .handlers import BatchHandler, CallLimits, Handler
from .reports import Reports
from .results import Raised, result_from_exception
from .slots import SlotPools, Slots

CALL_MAX_BYTES = 32 * 1024 * 1024
"""A call counts as full once its arguments have this size."""
COLLECTED_MAX_COUNT = 5_000
"""How many items of one task are collected at once, unless one call needs more. Then the oldest call is queued."""
LINGER_MS = 50
"""How long a call waits for the next item of a backlog.

The items of a backlog are overdue when they arrive, and would otherwise start in calls that are far from full.
"""
LINGERING_MAX_COUNT = 100
"""How many calls of one task wait for the items of a backlog at once. Slots are idle while they do."""
EXPIRY_INTERVAL_MS = 100
"""The shortest time between two searches for the expired items of calls that need a permit."""
RENEWAL_MAX_S = 5.0
"""How long a slot is kept for a call whose permit became outdated while it waited for that slot."""
LAST_PERMIT_S = 0.5
"""How long a stopping node waits for a permit before it gives the items of a call back."""


class _Group:
    """A call that accepts items. Times are on the node's clock.

    Attributes:
        due_at_ms: When the first item has waited long enough.
        latest_at_ms: Until when a backlog may delay the call.
        needs_permit: Whether the task has `call_limits`. Only then are the following attributes kept up to date.
        priority: The highest priority of an item.
        expires_at_ms: When each item that expires does so.
    """

    __slots__ = ("call", "due_at_ms", "expires_at_ms", "full_count", "key", "latest_at_ms", "needs_permit", "priority")

    def __init__(self, key: Hashable, call: BatchRun, batching: Batching | None, needs_permit: bool) -> None:
        self.key = key
        self.call = call
        self.full_count = 1 if batching is None else max(1, batching.full_count)
        self.due_at_ms = self.latest_at_ms = 1 << 62
        self.needs_permit = needs_permit
        self.priority = call.header.priority
        self.expires_at_ms: dict[JobId, int] = {}

    @property
    def is_full(self) -> bool:
        return len(self.call.items) >= self.full_count or self.call.size_bytes >= CALL_MAX_BYTES


class _Task:
    """The collecting calls of one task, oldest first, and the arrival time of the last item that was overdue."""

    __slots__ = ("backlog_at_ms", "groups", "item_count")

    def __init__(self) -> None:
        self.groups: dict[_Group, None] = {}
        self.item_count = 0
        self.backlog_at_ms = -LINGER_MS

    def queued_at_ms(self, group: _Group) -> int:
        return min(group.latest_at_ms, max(group.due_at_ms, self.backlog_at_ms + LINGER_MS))


class Batches:
    """The calls of batch tasks in one executor. Use it only on the event loop.

    Args:
        handler_for: Returns the current handler of a job's task.
        now_ms: Reads the node's clock, which a test can advance.
        wake: Notifies the driver that a capacity has changed.

    Attributes:
        calls: The call of each item, from its arrival until it is reported as finished or is returned.
    """

    def __init__(
        self,
        pools: SlotPools,
        reports: Reports,
        handler_for: Callable[[Run], Handler | None],
        now_ms: Callable[[], int],
        wake: Callable[[], None],
    ) -> None:
        self.calls: dict[JobId, BatchRun] = {}
        self._pools = pools
        self._reports = reports
        self._handler_for = handler_for
        self._permits = CallPermits(self._limits_of, self._queue_permitted)
        self._expiry_at_ms: int | None = None
        self._now_ms = now_ms
        self._wake = wake
        self._loop = asyncio.get_running_loop()
        self._ids = itertools.count(1)  # No job has such a small id.
        self._open: dict[Hashable, _Group] = {}
        self._unstarted: dict[JobId, _Group] = {}  # by the provisional id of the call
        self._collecting: dict[str, _Task] = {}
        self._item_counts: dict[tuple[str, str, int], int] = {}  # by pool, task and size
        self._call_counts: Counter[str] = Counter()  # the queued and running calls of these items, by pool
        self._delayed: dict[JobId, str] = {}  # the pools of the calls with a rate that wait for a child process
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_ms = 0
        self._is_stopping = False
        self._stop_at_s = math.inf
        self._hopeless: set[str] = set()  # the tasks that will get no further permit before the node has stopped
        self._policies: Policies = {}

    # --- collecting ---------------------------------------------------------------------------------------------------

    def add(self, items: list[tuple[Run, Hashable]]) -> None:
        """Collect jobs, each with the value of its task's `key`."""
        now_ms = self._now_ms()
        # Jobs that were enqueued together share these values, and so can be added in one step.
        for _, pairs in itertools.groupby(items, _arrival_of):
            runs, values = zip(*pairs, strict=True)
            position = 0
            while position < len(runs):
                group = self._open_group(runs[position], values[0])
                position += self._add_items(group, runs[position : position + group.full_count], now_ms)
        if full := {name for run, _ in items if run.batching is not None for name in run.batching.full_limits}:
            self._queue_all(lambda call: any(limit.name in full for limit in call.header.limits))
        for name in {run.header.task for run, _ in items} & self._collecting.keys():
            self._limit(self._collecting[name], now_ms)
        self._wake()

    def _open_group(self, run: Run, value: Hashable) -> _Group:
        """Return the call that a job joins, and create it if necessary."""
        context = shared_context(run.header.carried) if run.header.carried else ()
        key = run.header.task, run.pool, run.batching and run.batching.size, context, value
        if (group := self._open.get(key)) is None:
            call = BatchRun(JobId(next(self._ids)), run, context)
            group = self._open[key] = self._unstarted[call.job] = _Group(
                key, call, run.batching, self._limits_of(run) is not None
            )
            self._collecting.setdefault(run.header.task, _Task()).groups[group] = None
        return group

    def _add_items(self, group: _Group, runs: Sequence[Run], now_ms: int) -> int:
        """Add jobs that differ only in their arguments to a call, and return how many of them fit."""
        call, added_count = group.call, 0
        for run in runs:
            self.calls[run.job], call.items[run.job] = call, run
            call.size_bytes += len(run.params)
            added_count += 1
            if run.expires_in_ms is not None:
                call.start_by[run.job] = time.monotonic() + run.expires_in_ms / 1000
            if group.is_full:
                del self._open[group.key]
                break
        self._count_items(call, added_count)
        if group.needs_permit:
            self._track_for_permit(group, runs[:added_count], now_ms)
        task = self._collecting.get(call.header.task)
        if task is not None and group in task.groups:
            task.item_count += added_count
            self._set_times(task, group, runs[0], now_ms)
        if group.key not in self._open:
            self._queue(group)
        return added_count

    def _set_times(self, task: _Task, group: _Group, run: Run, now_ms: int) -> None:
        if run.batching is None:
            return
        wait_ms = 0 if self._is_stopping else run.batching.wait_ms
        if run.expires_in_ms is not None:
            wait_ms = min(wait_ms, run.expires_in_ms // 2)  # The job must not expire because it waits for others.
        due_at_ms = run.batching.due_at_ms + run.batching.wait_ms
        group.latest_at_ms = min(group.latest_at_ms, now_ms + wait_ms)
        group.due_at_ms = min(group.due_at_ms, due_at_ms, group.latest_at_ms)
        if due_at_ms < now_ms:
            task.backlog_at_ms = now_ms

    def _limit(self, task: _Task, now_ms: int) -> None:
        """Queue the calls of a task that are due or exceed a bound, and set the timer for the others."""
        lingering = [group for group in task.groups if group.due_at_ms <= now_ms]
        for position, group in enumerate(lingering):
            if task.queued_at_ms(group) <= now_ms or len(lingering) - position > LINGERING_MAX_COUNT:
                self._queue(group)
        while len(task.groups) > 1 and task.item_count > COLLECTED_MAX_COUNT:
            self._queue(next(iter(task.groups)))
        if task.groups:
            self._set_timer(min(map(task.queued_at_ms, task.groups)), now_ms)

    def _queue(self, group: _Group) -> None:
        if not self._stop_collecting(group):
            return
        call = group.call
        if (limits := self._limits_of(call)) is None:
            self._call_counts[call.pool] += call.batching is not None
            self._pools.add([call])
            return
        self._permits.add(call, group.priority)
        if limits.interval_s > self._stop_at_s - time.monotonic():  # The node stops before a second permit comes.
            wait_s = 0 if call.header.task in self._hopeless else LAST_PERMIT_S
            self._loop.call_later(wait_s, self._give_back, [call], self._postpone)

    def _stop_collecting(self, group: _Group) -> bool:
        """Remove a call from the collecting ones, and return whether it was among them."""
        task = self._collecting.get(name := group.call.header.task)
        if task is None or group not in task.groups:
            return False
        del task.groups[group]
        task.item_count -= len(group.call.items)
        if not task.groups:
            del self._collecting[name]
        return True

    def _set_timer(self, at_ms: int, now_ms: int) -> None:
        if self._timer is None or at_ms < self._timer_at_ms:
            self._cancel_timer()
            self._timer, self._timer_at_ms = self._loop.call_later((at_ms - now_ms) / 1000, self.check), at_ms

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def check(self) -> None:
        """Queue the calls that have waited long enough. Call this after the clock has jumped."""
        self._cancel_timer()
        self._expire(self._now_ms())
        for task in [*self._collecting.values()]:
            self._limit(task, self._now_ms())
        self._wake()

    def deadline_ms(self) -> int | None:
        """Return when the first item of a collecting call has waited long enough, or an item expires.

        The time may have passed. None means never.
        """
        due_ms = (group.due_at_ms for task in self._collecting.values() for group in task.groups)
        return earliest(min(due_ms, default=None), self._expiry_at_ms)

    def stop_waiting(self, drain_s: float) -> None:
        """Queue all calls now and from now on, because the node stops within `drain_s` seconds.

        The items of calls that get no permit soon go back to their primary. It assigns them to this node again only if
        they can wait neither for another node nor for the next start.
        """
        self._is_stopping = True
        self._queue_all(lambda call: True)
        self._stop_at_s = time.monotonic() + drain_s  # only now, because another node may run these items at once
        if calls := self._permits.waiting_calls():
            self._loop.call_later(LAST_PERMIT_S, self._give_back, calls, self._reports.add_returned)

    def apply_policies(self, policies: Policies) -> None:
        """Queue the calls whose limits have changed, because their items may now hold all permits."""
        if policies is not self._policies:
            self._policies = policies
            self._queue_all(lambda call: limits_of(call.header, policies) != call.header.limits)

    def _queue_all(self, matches: Callable[[BatchRun], bool]) -> None:
        for group in [group for task in self._collecting.values() for group in task.groups if matches(group.call)]:
            self._queue(group)

    # --- permits ------------------------------------------------------------------------------------------------------

    def _limits_of(self, run: Run) -> CallLimits | None:
        """Return the limits that count the calls of a job's task, or None if it has none."""
        handler = self._handler_for(run)
        return None if handler is None or handler.batch is None else handler.batch.call_limits

    def _track_for_permit(self, group: _Group, runs: Sequence[Run], now_ms: int) -> None:
        """Record the priority and the expiry of new items, which share them."""
        group.priority = max(group.priority, runs[0].header.priority)
        if self._permits.is_waiting(group.call):
            self._permits.add(group.call, group.priority)
        if runs[0].expires_in_ms is not None:
            at_ms = now_ms + runs[0].expires_in_ms
            group.expires_at_ms.update({run.job: at_ms for run in runs})
            self._expiry_at_ms = earliest(self._expiry_at_ms, at_ms)
            self._set_timer(at_ms, now_ms)

    def _expire(self, now_ms: int) -> None:
        """Report the items that have expired while their call needs a permit, so that it uses none for them."""
        if self._expiry_at_ms is not None and self._expiry_at_ms <= now_ms:
            groups = self._unstarted.values()
            times = [item for group in groups for item in group.expires_at_ms.items() if item[0] in group.call.items]
            with self._pools.lock:
                for job, at_ms in times:
                    if at_ms <= now_ms and (run := self.take(job)) is not None:
                        self._reports.add_finished(expired_report(run))
            later_ms = [max(at_ms, now_ms + EXPIRY_INTERVAL_MS) for _, at_ms in times if at_ms > now_ms]
            self._expiry_at_ms = min(later_ms, default=None)
        if self._expiry_at_ms is not None:
            self._set_timer(self._expiry_at_ms, now_ms)

    def _give_back(self, calls: list[BatchRun], report: Callable[[Run], None]) -> None:
        """Give back the items of those calls that still wait for a permit, because the node is stopping."""
        runs = [run for call in calls if self._permits.is_waiting(call) for run in self._take_all(call)]
        # The node can leave as soon as it has no jobs, and a request that it left behind would use a permit.
        self._permits.after_withdrawals(lambda: [*map(report, runs)])

    def _postpone(self, run: Run) -> None:
        """Delay an item until this node has stopped, which would otherwise get it again and again."""
        self._hopeless.add(run.header.task)
        delay_ms = max(0, math.ceil(1000 * (self._stop_at_s - time.monotonic())))
        self._reports.add_finished(replace(interrupted_report(run, has_started=False), delay_ms=delay_ms))

    def _queue_permitted(self, call: BatchRun) -> None:
        self._call_counts[call.pool] += call.batching is not None
        with self._pools.lock:
            self._refill(self._unstarted[call.job])
            self._pools.add([call])
            self._pools.by_name[call.pool].queue.rotate()  # The rate has counted the call, so it gets the next slot.
        self._wake()

    def _refill(self, group: _Group) -> None:
        """Fill a permitted call from the other calls of its kind, oldest first. The caller holds the pools' lock.

        A call that was full has stopped accepting items, but some may have left it while it waited.
        """
        call = group.call
        others = (
            [] if group.is_full else [it for it in self._unstarted.values() if it.key == group.key and it is not group]
        )
        for other, run in ((it, item) for it in others for item in [*it.call.items.values()]):
            self.take(run.job)
            self.calls[run.job], call.items[run.job] = call, run
            call.size_bytes += len(run.params)
            self._count_items(call, 1)
            group.priority = max(group.priority, run.header.priority)
            if run.job in other.call.start_by:
                call.start_by[run.job] = other.call.start_by.pop(run.job)
            if run.job in other.expires_at_ms:
                group.expires_at_ms[run.job] = other.expires_at_ms.pop(run.job)
            if group.is_full:
                if self._open.get(group.key) is group:
                    del self._open[group.key]
                return

    def renew_permit(self, slots: Slots) -> Awaitable[object] | None:
        """Remove the first call of a pool if its permit is outdated. The caller holds the pools' lock.

        Returns:
            None if the call may begin. Otherwise, what to await with the slot, which the next permit then finds free.
        """
        call = cast("BatchRun", slots.queue[0])
        if (request := self._permits.renew(call, self._unstarted[call.job].priority)) is None:
            return None
        slots.queue.popleft()
        self._call_counts[call.pool] -= call.batching is not None
        return asyncio.wait([request], timeout=RENEWAL_MAX_S)

    # --- leaving ------------------------------------------------------------------------------------------------------

    def begin(self, call: BatchRun) -> None:
        """Accept no further items for a call that has left its queue. `end` must follow."""
        group = self._unstarted.pop(call.job)
        if self._open.get(group.key) is group:
            del self._open[group.key]
        # A call may still have to wait for its child process, and further calls would then start together with it.
        if self._permits.is_permitted(call) and (
            (handler := self._handler_for(call)) is None or handler.mode != "process"
        ):
            self._permits.release(call)

    def drop(self, call: BatchRun, job: JobId) -> Run:
        """Remove one job from a call, and return its run."""
        run = call.items.pop(job)
        del self.calls[job]
        self._count_items(call, -1)
        return run

    def end(self, call: BatchRun) -> list[JobId]:
        """Forget a call that has begun, and return its jobs."""
        self._permits.release(call)
        self._call_counts[call.pool] -= call.batching is not None
        self._count_items(call, -len(call.items))
        for job in call.items:
            del self.calls[job]
        return [*call.items]

    def _count_items(self, call: BatchRun, change: int) -> None:
        if call.batching is not None:
            key = call.pool, call.header.task, call.batching.size
            if count := self._item_counts.pop(key, 0) + change:
                self._item_counts[key] = count

    def take(self, job: JobId) -> Run | None:
        """Remove and return the run of an item whose call has not begun, or None. The caller holds the pools' lock."""
        call = self.calls.get(job)
        if call is None or (group := self._unstarted.get(call.job)) is None:
            return None
        task = self._collecting.get(call.header.task)
        if task is not None and group in task.groups:
            task.item_count -= 1
        run = self.drop(call, job)
        call.size_bytes -= len(run.params)
        if not call.items:
            self.begin(call)
            if not (self._stop_collecting(group) or self._permits.remove(call)):
                self._pools.take(call.job)
                self.end(call)
        return run

    def _take_all(self, call: BatchRun) -> list[Run]:
        with self._pools.lock:
            return [run for job in [*call.items] if (run := self.take(job)) is not None]

    def take_surplus(self, can_return: Callable[[JobId], bool]) -> list[JobId]:
        """Call `SlotPools.take_surplus`, and return the items in place of each call.

        A permitted call stays, because its permit would be lost. The calls that wait behind it go instead.
        """

        def can_return_all(job: JobId) -> bool:
            if (group := self._unstarted.get(job)) is None:
                return can_return(job)
            return not self._permits.is_permitted(group.call) and all(map(can_return, group.call.items))

        with self._pools.lock:
            queued = [run for slots in self._pools.congested for run in slots.queue if type(run) is BatchRun]
        behind = [call for first in queued for call in self._permits.waiting_behind(first) if can_return_all(call.job)]
        jobs = [run.job for call in behind for run in self._take_all(call)]
        for job in self._pools.take_surplus(can_return_all):
            if (group := self._unstarted.get(job)) is None:
                jobs.append(job)
            else:
                self.begin(group.call)
                jobs += self.end(group.call)
        return jobs

    def clear(self) -> None:
        """Drop the calls that have not begun, together with `SlotPools.clear`."""
        self._cancel_timer()
        with self._pools.lock:
            for job in [job for group in self._unstarted.values() for job in group.call.items]:
                self.take(job)

    async def close(self) -> None:
        """Wait until the permit requests are withdrawn. Call `clear` first."""
        await self._permits.close()

    # --- capacity -----------------------------------------------------------------------------------------------------

    def set_waits_for_child(self, call: BatchRun, is_waiting: bool) -> None:
        """Record whether a call that has a slot is still waiting for its child process."""
        if not is_waiting:
            self._permits.release(call)
        if call.batching is not None and call.batching.has_rate and is_waiting is not (call.job in self._delayed):
            if is_waiting:
                self._delayed[call.job] = call.pool
            else:
                del self._delayed[call.job]
            self._wake()

    def correct(self, capacities: list[tuple[str, int, int]]) -> list[tuple[str, int, int]]:
        """Adjust the result of `SlotPools.capacities`, because the engine assumes that all calls are full."""
        extra = Counter({pool: -call_count for pool, call_count in self._call_counts.items()})
        for (pool, _, size), item_count in self._item_counts.items():
            extra[pool] += slots_for(item_count, size)
        # Further calls would pile up behind a delayed one, and then exceed their rate limit together.
        for pool, capacity, _ in capacities:
            if pool in self._delayed.values():
                extra[pool] = -capacity
        return [(pool, capacity + extra[pool], ahead + extra[pool]) for pool, capacity, ahead in capacities]


def key_of_item(run: Run, batch: BatchHandler) -> Hashable | Raised:
    """Return the value of its task's `key` for a job, or the failure of a job that can join no call."""
    if (argument := argument_of(run.params)) is None:
        text = f"task {run.header.task} is a batch task, whose jobs have exactly one argument"
        return Raised(Failure("ParamsInvalid", text), "dead")
    try:
        return None if batch.key_of is None else batch.key_of(argument)
    except BaseException as error:  # This runs the application's code, which can raise a signal.
        return result_from_exception(error)


def _arrival_of(item: tuple[Run, Hashable]) -> object:
    run, value = item
    return id(run.header), run.batching, run.pool, run.expires_in_ms, value
