"""The decision when to batch the work that follows an enqueue.

An idle node assigns each job and reports its result at once. That takes several frames and journal writes per job, and
only the first of them has a caller waiting for it. Under *steady load*, when enqueues follow each other closely, a node
therefore replicates each enqueue at once, and lets the other work share its frame and its journal write:

- The primary assigns new jobs together with an enqueue, at most once per `BATCH_MS`.
- The log entries for the workers' reports wait for the next enqueue.
- The jobs that are accepted locally stay in the intake for up to `INTAKE_MS`, and then count as one enqueue.

If no further enqueue arrives within `GAP_MS`, the postponed work is done on its own. Nothing is postponed while a
caller waits for a result, and a slot that becomes free goes to a waiting job at once.

A busy host, a slow network or a slow disk slows down each *round*, from a call to its acknowledgement, and so widens
the gaps of the same load. All three intervals therefore grow with the duration of a round. Otherwise the node would
stop batching just when the work for each job matters most.
"""

BATCH_MS = 4
"""The time between two rounds of assignments under steady load."""
INTAKE_MS = 10
"""The time between two reads of the intake under steady load."""
GAP_MS = 3
"""The longest time from an enqueue, or from its acknowledgement, to the next enqueue that counts as steady load."""
PAUSE_MS = 30
"""The longest pause, such as a garbage collection, after which steady load continues without a new warm-up."""
ROUND_MAX_MS = 10
"""The longest duration that a round counts as. A single stall must not stretch the intervals for long."""
INTERVAL_MAX_MS = 40
"""The longest time between two rounds of assignments, or between two reads of the intake."""


class Pacing:
    """Tracks whether the load on this node is steady.

    Args:
        warm_up_count: See `Limits.warm_up_count`.

    Attributes:
        is_warm: Whether the latest enqueues have followed each other closely.
        has_waiters: Whether a caller waits for the result of a job in this node's shards.
        has_backlog: Whether the last round of assignments has left jobs waiting for a slot or a permit.
        must_flush: Whether the log entries must be sent and written now, even if the load is steady.
        has_postponed: Whether jobs or log entries may be waiting for the next enqueue.
        intake_ms: The current time between two reads of the intake.
    """

    def __init__(self, warm_up_count: int) -> None:
        self._warm_up_count = warm_up_count
        self.is_warm = self.has_waiters = self.has_backlog = self.must_flush = self.has_postponed = False
        self._score = 0  # One point for each close enqueue, minus one for each millisecond of a longer gap.
        self._awaits_ack = False
        self._enqueued_at_ms = self._active_at_ms = self._dispatch_at_ms = self._reads_at_ms = 0
        self._round_ms = 0.0  # a moving average
        self._gap_ms, self._batch_ms, self.intake_ms = GAP_MS, BATCH_MS, INTAKE_MS

    def record_round(self, duration_ms: float) -> None:
        """Record how long a caller has waited for its jobs to be stored."""
        self._round_ms += (min(duration_ms, ROUND_MAX_MS) - self._round_ms) / 8
        round_ms = int(self._round_ms)  # 0 on an idle host
        self._gap_ms = GAP_MS + 2 * round_ms
        self._batch_ms = min(BATCH_MS + 4 * round_ms, INTERVAL_MAX_MS)
        self.intake_ms = min(INTAKE_MS + 8 * round_ms, INTERVAL_MAX_MS)

    def record_enqueue(self, now_ms: int) -> None:
        """Record that one of this node's shards has received jobs."""
        if (gap_ms := now_ms - self._active_at_ms) > self._gap_ms:
            self._score = self._score - gap_ms if self._score > gap_ms else 0
        elif now_ms > self._enqueued_at_ms and self._score < self._warm_up_count + PAUSE_MS:
            self._score += 1
        self._enqueued_at_ms = self._active_at_ms = now_ms
        self.is_warm, self.must_flush, self._awaits_ack = self._score >= self._warm_up_count, True, True

    def record_intake(self, now_ms: int, calls_count: int, waited_ms: int) -> None:
        """Record that the own shard has received calls from the intake. If `is_warm`, more follow in `intake_ms`.

        Args:
            waited_ms: The total time for which those calls have waited for the disk or the witness.
        """
        self.record_round(waited_ms / calls_count)
        # Callers that wait most of the time enqueue as fast as they can, and each read takes the GIL from them.
        if self.is_warm and calls_count > 1 and 2 * waited_ms > now_ms - self._enqueued_at_ms > 0:
            self.intake_ms = INTERVAL_MAX_MS
        # If waiting has collected only one call, its caller may be waiting for that job, and so for the next read.
        is_starved = calls_count == 1 and 0 < self._reads_at_ms <= now_ms
        self._score = 0 if is_starved else min(self._score + calls_count - 1, self._warm_up_count + PAUSE_MS)
        self.record_enqueue(now_ms)
        self._awaits_ack, self._dispatch_at_ms = False, now_ms
        self._reads_at_ms = now_ms + self.intake_ms if self.is_warm else 0
        self._active_at_ms = max(self._reads_at_ms, now_ms)

    def record_ack(self, now_ms: int) -> None:
        """Record an ack from a backup. A caller that waits for each enqueue can send its next one only now."""
        if self._awaits_ack:
            self._active_at_ms, self._awaits_ack = now_ms, False
            self.record_round(now_ms - self._enqueued_at_ms)

    def record_wait(self) -> None:
        """Record that a caller has begun to wait for a result. It may well wait for its next job too."""
        self.has_waiters, self.is_warm, self._score = True, False, 0

    def record_dispatch(self, now_ms: int, *, has_backlog: bool) -> None:
        """Record that the primary has assigned all jobs that it can."""
        self._dispatch_at_ms, self.has_backlog, self.must_flush = now_ms + self._batch_ms, has_backlog, True

    def is_steady(self, now_ms: int) -> bool:
        """Return whether this node's shards are under steady load, and no caller awaits a result."""
        return self.is_warm and now_ms - self._active_at_ms <= self._gap_ms and not self.has_waiters

    def is_dispatch_due(self, now_ms: int) -> bool:
        """Return whether to assign the ready jobs now, although the load is steady."""
        return self.must_flush and now_ms >= self._dispatch_at_ms

    def deadline_ms(self) -> int | None:
        """Return the time at which the postponed work is due if no further enqueue arrives, or None."""
        return self._active_at_ms + self._gap_ms + 1 if self.has_postponed else None
