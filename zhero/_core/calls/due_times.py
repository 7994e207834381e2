"""Keep the order of the jobs that have the same `run_at`.

A caller converts `run_at` to a delay, because its clock may differ from the primary's. The time that the call takes to
arrive then adds to the due time, so a job whose call was faster would overtake an earlier job.
"""

from dataclasses import replace

from zhero._model.schema.requests import Enqueue

TIMES_MAX_COUNT = 1_000
"""How many of the recently used values of `run_at` are remembered, at least."""
POSTPONED_MAX_MS = 5_000
"""The longest time for which a job is postponed. A larger difference means that a caller's clock is wrong."""


class DueTimes:
    """The latest due time that this node has given to each `run_at`. Any thread may use it."""

    def __init__(self) -> None:
        self._recent: dict[int, int] = {}
        self._older: dict[int, int] = {}

    def align(self, call: Enqueue, now_ms: int) -> Enqueue:
        """Return the call with a delay that ends no sooner than that of the earlier calls with its `run_at`."""
        if not (run_at_ms := call.run_at_ms):
            return call
        earlier_ms = self._recent.get(run_at_ms) or self._older.get(run_at_ms)
        if earlier_ms is not None and abs(earlier_ms - now_ms - call.delay_ms) <= POSTPONED_MAX_MS:
            # A job without a delay would be ready before those that are due, but that a late loop has not seen yet.
            call = replace(call, delay_ms=max(1, call.delay_ms, earlier_ms - now_ms))
        if call.delay_ms:
            if len(self._recent) >= TIMES_MAX_COUNT:
                self._older, self._recent = self._recent, {}
            self._recent[run_at_ms] = now_ms + call.delay_ms
        return call
