"""The decision when to batch the work that follows an enqueue.

An idle node assigns each job and reports its result at once. That takes several frames and journal writes per job, and
only the first of them has a caller waiting for it. Under *steady load*, when enqueues follow each other closely, a node
therefore replicates each enqueue at once, and lets the other work share its frame and its journal write:

- The primary assigns new jobs together with an enqueue, at most once per `BATCH_MS`.
- The worker sends its reports with its next ack.
- The log entries for those reports wait for the next enqueue.

If no further enqueue arrives within `GAP_MS`, the postponed work is done on its own. Nothing is postponed while a
caller waits for a result, and no result is postponed while jobs wait for a worker slot.
"""

from __future__ import annotations

BATCH_MS = 4
"""The time between two rounds of assignments under steady load."""
GAP_MS = 3
"""The longest time from an enqueue, or from its acknowledgement, to the next enqueue that counts as steady load."""
PAUSE_MS = 30
"""The longest pause, such as a garbage collection, after which steady load continues without a new warm-up."""
PEER_URGENT_MS = 100
"""How long a worker reports at once after a primary has asked for that. A longer job hardly notices a delay."""


class Pacing:
    """Tracks whether the load on this node, and on the primaries that assign jobs to it, is steady.

    Args:
        warm_up_count: See `Limits.warm_up_count`.

    Attributes:
        is_warm: Whether the latest enqueues have followed each other closely.
        has_waiters: Whether a caller waits for the result of a job in this node's shards.
        has_backlog: Whether the last round of assignments has left jobs waiting for a slot or a permit.
        must_flush: Whether the log entries must be sent and written now, even if the load is steady.
        has_postponed: Whether jobs or log entries may be waiting for the next enqueue.
    """

    def __init__(self, warm_up_count: int) -> None:
        self._warm_up_count = warm_up_count
        self.is_warm = self.has_waiters = self.has_backlog = self.must_flush = self.has_postponed = False
        self._score = 0  # One point for each close enqueue, minus one for each millisecond of a longer gap.
        self._awaits_ack = False
        self._enqueued_at_ms = self._active_at_ms = self._dispatch_at_ms = 0
        self._peer_steady_until_ms = self._peer_urgent_until_ms = self._peer_backlog_until_ms = 0

    def record_enqueue(self, now_ms: int) -> None:
        """Record that one of this node's shards has received jobs."""
        if (gap_ms := now_ms - self._active_at_ms) > GAP_MS:
            self._score = self._score - gap_ms if self._score > gap_ms else 0
        elif now_ms > self._enqueued_at_ms and self._score < self._warm_up_count + PAUSE_MS:
            self._score += 1
        self._enqueued_at_ms = self._active_at_ms = now_ms
        self.is_warm, self.must_flush, self._awaits_ack = self._score >= self._warm_up_count, True, True

    def record_ack(self, now_ms: int) -> None:
        """Record an ack from a backup. A caller that waits for each enqueue can send its next one only now."""
        if self._awaits_ack:
            self._active_at_ms, self._awaits_ack = now_ms, False

    def record_wait(self) -> None:
        """Record that a caller has begun to wait for a result. It may well wait for its next job too."""
        self.has_waiters, self.is_warm, self._score = True, False, 0

    def record_dispatch(self, now_ms: int, *, has_backlog: bool) -> None:
        """Record that the primary has assigned all jobs that it can."""
        self._dispatch_at_ms, self.has_backlog, self.must_flush = now_ms + BATCH_MS, has_backlog, True

    def record_assignment(self, now_ms: int, *, is_steady: bool, has_backlog: bool) -> None:
        """Record that another primary has assigned jobs to this node, and the state of that primary."""
        if has_backlog:
            self._peer_backlog_until_ms = now_ms + PEER_URGENT_MS
        self.must_flush = True  # The jobs may block the event loop.
        if is_steady:
            self._peer_steady_until_ms = now_ms + PAUSE_MS
        else:
            self._peer_urgent_until_ms = now_ms + PEER_URGENT_MS

    def is_steady(self, now_ms: int, within_ms: int = PAUSE_MS) -> bool:
        """Return whether this node's shards were under steady load `within_ms` ago, and no caller awaits a result."""
        return self.is_warm and now_ms - self._active_at_ms <= within_ms and not self.has_waiters

    def is_dispatch_due(self, now_ms: int) -> bool:
        """Return whether to assign the ready jobs now, although the load is steady."""
        return self.must_flush and now_ms >= self._dispatch_at_ms

    def deadline_ms(self) -> int | None:
        """Return the time at which the postponed work is due if no further enqueue arrives, or None."""
        return self._active_at_ms + GAP_MS + 1 if self.has_postponed else None

    def may_delay_reports(self, now_ms: int, *, frees_slots: bool) -> bool:
        """Return whether no caller and no job needs this worker's reports within the next few milliseconds."""
        if self.has_waiters or now_ms < self._peer_urgent_until_ms:
            return False
        if frees_slots and (self.has_backlog or now_ms < self._peer_backlog_until_ms):
            return False
        return now_ms < self._peer_steady_until_ms or self.is_steady(now_ms)
