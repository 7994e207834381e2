"""Reply to the long polls for the output of this worker's jobs, and add the output of a run to its result.

A worker keeps no state for a reader beyond its current poll, so a reader that is slow or has vanished costs nothing.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from zhero._model.codec.output import STORED_HEADER_BYTES, Cursor, Output, pack_stored
from zhero._model.codec.output_polls import News, Poll, Want, pack_news, unpack_poll
from zhero._model.rules.search import is_suspension
from zhero._model.schema.continuations import FRESH_START_PREFIX
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import INLINE_MAX_BYTES, LARGE_BYTES, MIB
from zhero._model.schema.stored_output import HEADER_BYTES, with_output
from zhero._model.schema.values import Outcome, RunReport, Status
from zhero._system.concurrency.loops import call_on_loop

from .context import RunningJob

BATCH_INTERVAL_S = 0.02
"""The minimum time between two rounds of replies. The parts that jobs emit meanwhile share a reply."""
POLL_PERIOD_S, POLL_WAIT_MIN_S = 2.0, 0.5
"""All polls without news end together, once in each period, so that their readers share the next request.

The reader's node waits at least 4 seconds for the reply.
"""
POLLS_MAX_COUNT = 10_000
"""The number of waiting polls. A further poll gets its reply at once."""
REPLY_MAX_BYTES = 256 * 1024
"""The size of the parts in one reply. A single part can exceed it."""
ENDED_KEPT_S = 5.0
"""How long the output of a run stays here after the run has returned or continued, so that readers get its end."""
ENDED_MAX_COUNT = 1_000
"""The number of those outputs. The oldest is dropped first."""
ENDED_MAX_BYTES = 32 * MIB
"""The memory that those outputs take."""
_PART_OVERHEAD_BYTES = 100


class _WaitingPoll(NamedTuple):
    poll: Poll
    jobs: frozenset[JobId]
    reply: Callable[[bytes], None]
    until: float


class _EndedRun(NamedTuple):
    output: Output
    ending: str
    size_bytes: int
    until: float


class OutputServer:
    """The output of this worker's runs, as readers see it. Call its methods on the event loop, except `notify`.

    Args:
        active: A live view of the running jobs.
    """

    def __init__(self, active: Mapping[JobId, RunningJob], result_max_bytes: int) -> None:
        self._active = active
        self._result_max_bytes = result_max_bytes
        self._loop = asyncio.get_running_loop()
        self._polls: list[_WaitingPoll] = []  # oldest first
        self._watched: set[JobId] = set()  # the jobs of `_polls`
        self._changed: set[JobId] = set()  # the watched jobs that may have news; written by any thread
        self._ended: dict[tuple[JobId, int], _EndedRun] = {}  # by job and generation, oldest first
        self._ended_bytes = 0
        self._is_round_due = self._is_closed = False
        self._round_at = 0.0  # when the last round has begun
        self._timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._polls.clear()
        self._ended.clear()

    def serve(self, request: bytes, reply: Callable[[bytes], None]) -> None:
        """Take a poll. The engine calls this, so `reply` is called only later."""
        poll = unpack_poll(request)
        if not (poll.may_wait and len(self._polls) < POLLS_MAX_COUNT):
            self._loop.call_soon(lambda: reply(pack_news(self._collect(poll, None))))
            return
        jobs = frozenset([want.job for want in poll.wants])
        until = math.ceil((time.monotonic() + POLL_WAIT_MIN_S) / POLL_PERIOD_S) * POLL_PERIOD_S
        self._polls.append(_WaitingPoll(poll, jobs, reply, until))
        self._watched.update(jobs)
        self._changed.update(jobs)
        self._schedule_round()

    def notify(self, running: RunningJob) -> None:
        """Note that a job's output has changed. Implements `OutputCallback`."""
        if (job := running.run.job) in self._watched:
            self._changed.add(job)
            if not self._is_round_due:
                self._is_round_due = True
                call_on_loop(self._loop, self._schedule_round)

    def end(self, running: RunningJob, report: RunReport) -> RunReport:
        """Take the output of a run that has ended, and return its report with that output."""
        self.notify(running)
        outcome = report.outcome
        if outcome.result.startswith(FRESH_START_PREFIX) or outcome.status is Status.SUCCEEDED:
            output = running.open_output().snapshot()
            if not (output.parts or output.is_truncated):
                return report
            self._keep_ended(report.job, output, "returned" if outcome.status is Status.SUCCEEDED else "continued")
            if outcome.status is not Status.SUCCEEDED:
                return report
        elif outcome.result or is_suspension(outcome.failure):  # The step record has the output.
            return report
        else:
            output = running.open_output().last_visible()
        room_bytes = self._room_beside(outcome)
        # The results of all members of a broadcast share one reply, which has no room for their outputs.
        if running.run.header.scope == "all" or room_bytes < STORED_HEADER_BYTES:
            return report
        return replace(report, outcome=with_output(outcome, pack_stored(output, room_bytes)))

    def _room_beside(self, outcome: Outcome) -> int:
        # A caller gets the result and the output in one frame, unless the result is so large that it is sent in chunks.
        is_large = len(outcome.result) > LARGE_BYTES
        max_bytes = self._result_max_bytes if is_large else min(self._result_max_bytes, INLINE_MAX_BYTES)
        return max_bytes - outcome.size - HEADER_BYTES

    def _keep_ended(self, job: JobId, output: Output, ending: str) -> None:
        key, size_bytes = (
            (job, output.generation),
            sum(map(len, output.parts)) + _PART_OVERHEAD_BYTES * len(output.parts),
        )
        self._forget(key)
        self._ended[key] = _EndedRun(output, ending, size_bytes, time.monotonic() + ENDED_KEPT_S)
        self._ended_bytes += size_bytes
        while len(self._ended) > ENDED_MAX_COUNT or self._ended_bytes > ENDED_MAX_BYTES:
            self._forget(next(iter(self._ended)))
        if self._timer is None:
            self._set_timer(ENDED_KEPT_S)

    def _forget(self, key: tuple[JobId, int]) -> None:
        if (ended := self._ended.pop(key, None)) is not None:
            self._ended_bytes -= ended.size_bytes

    # --- rounds -------------------------------------------------------------------------------------------------------

    def _schedule_round(self) -> None:
        self._is_round_due = True
        self._set_timer(self._round_at + BATCH_INTERVAL_S - time.monotonic())

    def _set_timer(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self._is_closed else self._loop.call_later(max(0, delay_s), self._reply_to_polls)

    def _reply_to_polls(self) -> None:
        self._timer, self._is_round_due = None, False
        now = self._round_at = time.monotonic()
        # The set is emptied in place, because another thread may be adding to it.
        changed = {self._changed.pop() for _ in range(len(self._changed))}
        polls, self._polls = self._polls, []
        for waiting in polls:
            is_due = now >= waiting.until
            news = [] if waiting.jobs.isdisjoint(changed) else self._collect(waiting.poll, changed)
            if news or is_due:
                waiting.reply(pack_news(news))
            else:
                self._polls.append(waiting)
        self._watched = set[JobId]().union(*[waiting.jobs for waiting in self._polls])
        while self._ended and now >= self._ended[key := next(iter(self._ended))].until:
            self._forget(key)
        if not self._is_round_due and (self._polls or self._ended):
            self._set_timer(self._polls[0].until - now if self._polls else ENDED_KEPT_S)

    def _collect(self, poll: Poll, changed: set[JobId] | None) -> list[News]:
        """Return the news for a poll. If `changed` is given, only those jobs can have any."""
        found: list[News] = []
        room_bytes = REPLY_MAX_BYTES
        for index, want in enumerate(poll.wants):
            if (changed is None or want.job in changed) and (news := self._news(index, want, room_bytes)) is not None:
                if found and len(news.parts) > room_bytes:
                    break
                found.append(news)
                room_bytes -= len(news.parts)
        return found

    def _news(self, index: int, want: Want, max_bytes: int) -> News | None:
        after, running = Cursor(want.position, want.digest), self._active.get(want.job)
        ending, is_truncated = "", False
        if running is not None and running.open_output().generation == want.generation:
            batch = running.open_output().read(after, max_bytes)
        elif (ended := self._ended.get((want.job, want.generation))) is not None:
            batch = ended.output.read(after, max_bytes)
            ending, is_truncated = "" if batch.has_more else ended.ending, ended.output.is_truncated
        else:
            return News(index, is_absent=True)
        if not (batch.parts or batch.is_reset or ending):
            return None
        return News(
            index, False, *batch.start, b"".join(batch.parts), batch.is_reset, batch.has_more, ending, is_truncated
        )
