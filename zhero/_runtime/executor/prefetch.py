"""Decide how many jobs a slot pool requests beyond its slots.

A slot would be idle for one *round trip* after each job: the time from the end of the job until the primary's next job
arrives. A pool therefore requests in advance the jobs that it will finish during a few round trips.
"""

import math

ROUND_TRIPS = 3
"""The number of round trips for which jobs are requested. The result is rounded down to a power of two."""
ROUND_TRIP_MIN_S = 0.002
ROUND_TRIP_MAX_S = 0.05
"""A longer wait for the next job counts as this long. A wait of twice this time means that no job was ready."""
PREFETCH_PER_SLOT_MAX = 128
"""The maximum number of prefetched jobs per slot. The other jobs wait on their primary."""
SAMPLES_MIN_COUNT = 16
"""The number of jobs that a pool must have finished before it relies on their mean run time."""
SHORT_JOB_S = 0.001
"""The mean run time below which a pool prefetches even if it runs jobs that should start as soon as assigned."""
URGENT_S = 60.0
"""How long a pool remembers that it has run a job that should start as soon as it is assigned."""
INITIAL_MEAN_S = 0.01

_ROUND_TRIP_WEIGHT = 1 / 4


class Prefetch:
    """The measurements of one slot pool, and the number of jobs that it prefetches.

    Attributes:
        count: The number of jobs that the pool accepts beyond its slots.
        mean_s: A moving average of the time for which a job occupies a slot.
        round_trip_s: A moving average of the round trip time.
        submitted_count: The number of jobs that the pool has received.
        ended_count: How many of these had left the pool at the last `update`.
        probe_count: While a round trip is being measured, the last job that does not end the measurement.
        urgent_at: When the pool last ran a job that should start as soon as it is assigned. A job with limits holds its
            permits while it waits, and an at-most-once job is lost if the node dies meanwhile.
    """

    def __init__(self, slot_count: int) -> None:
        self.count = 0
        self.mean_s = INITIAL_MEAN_S
        self.round_trip_s = ROUND_TRIP_MIN_S
        self.submitted_count = self.ended_count = 0
        self.probe_count = math.inf
        self.urgent_at = -math.inf
        self._slot_count = slot_count
        self._allowance = 0  # the value that `submitted_count` can reach with the capacity that was last reported
        self._probe_started_at = -math.inf

    def end_probe(self, now: float) -> None:
        """Complete the measurement of a round trip. Call this when `submitted_count` exceeds `probe_count`."""
        self.probe_count = math.inf
        elapsed_s = now - self._probe_started_at
        if elapsed_s < 2 * ROUND_TRIP_MAX_S:
            sample_s = min(max(elapsed_s, ROUND_TRIP_MIN_S), ROUND_TRIP_MAX_S)
            self.round_trip_s += (sample_s - self.round_trip_s) * _ROUND_TRIP_WEIGHT

    def update(self, held_count: int, freed_at: float, now: float, *, is_stalled: bool, is_on_loop: bool) -> int:
        """Compute and return `count`. Call this whenever the pool reports its capacity.

        Args:
            held_count: The number of jobs that are running or queued.
            freed_at: When the first job finished that has not been reported before.
            is_stalled: Whether the running jobs take much longer than the mean.
            is_on_loop: Whether all running jobs are coroutines.
        """
        self.ended_count = ended_count = self.submitted_count - held_count
        is_short = is_on_loop and self.mean_s < SHORT_JOB_S
        if is_stalled or ended_count < SAMPLES_MIN_COUNT or (now < self.urgent_at + URGENT_S and not is_short):
            self.count = 0
        else:
            horizon_s = ROUND_TRIPS * self.round_trip_s
            is_capped = self.mean_s * PREFETCH_PER_SLOT_MAX <= horizon_s
            target = self._slot_count * (PREFETCH_PER_SLOT_MAX if is_capped else horizon_s / self.mean_s)
            # The primaries learn of a change late, and jobs that exceed the capacity are sent back. So change rarely.
            if not 0.6 * self.count <= target < (2 * self.count or 1):
                self.count = 1 << int(target).bit_length() >> 1
        capacity = self._slot_count + self.count
        previous, self._allowance = self._allowance, ended_count + capacity
        # Only a job beyond the previous allowance is certain to be a reply to this report.
        is_busy = previous - self.submitted_count <= capacity // 2
        is_probing = self.probe_count < math.inf and now < self._probe_started_at + 2 * ROUND_TRIP_MAX_S
        if self._allowance > previous and is_busy and not is_probing:
            self._probe_started_at, self.probe_count = freed_at, previous
        return self.count
