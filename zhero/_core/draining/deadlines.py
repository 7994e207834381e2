"""The times at which a graceful shutdown gives up waiting."""

from zhero._model.schema.requests import Leave

from ..failover.recovery_query import SLOW_MEMBER_TIMEOUT_MS

# The extension lets the node process pending messages and report its finished jobs, which would otherwise run again. It
# is longer than the time for which a failover waits for the reply of a slow member.
DEADLINE_EXTENSION_MS = SLOW_MEMBER_TIMEOUT_MS + 500
"""The maximum time by which the deadline of a graceful shutdown is extended.

The deadline is extended after the event loop was blocked, while the node checks whether it is still the primary of its
shards, while it cannot tell which lost jobs it must report, while an at-most-once job may be on its way to it, and
while its journal would be left with an outdated shard.
"""
LAST_START_PERCENT = 75
"""The percentage of the graceful shutdown timeout after which the node stops starting jobs.

A job that started later might be interrupted at the deadline. The node still starts jobs that would otherwise be lost,
because neither another member nor a journal can keep them.
"""
AFTER_RUNS_MS = 5_000
"""How long a node that has stayed for a run beyond its deadline may then take to report the result and to leave."""
STOP_MS = 4_000
"""How long a stopping node waits for interrupted jobs to stop. The executor stops them by force within this time."""


class Deadlines:
    """The deadlines of this node's graceful shutdown.

    Attributes:
        until_ms: When the running jobs are interrupted.
        last_start_ms: When the node stops starting jobs, or None once that time has passed.
        successor_until_ms: How long the node waits for a new member that can take its jobs, or None if it does not.
        stop_by_ms: How long the node waits for the interrupted jobs, or None until it has interrupted them.
        will_restart: Whether the program has stated that it starts again, so that ready jobs can wait.
        awaits_runs: Whether `until_ms` is postponed while the node runs a job that could not start again.
        is_overtime: Whether `until_ms` has been postponed for such a job.
    """

    def __init__(self) -> None:
        self.until_ms = 0
        self.last_start_ms: int | None = None
        self.successor_until_ms: int | None = None
        self.stop_by_ms: int | None = None
        self.will_restart = self.awaits_runs = self.is_overtime = False

    @property
    def extended_until_ms(self) -> int:
        return self.until_ms + DEADLINE_EXTENSION_MS

    def set(self, call: Leave, now_ms: int, *, is_first: bool) -> None:
        """Apply the first request to stop, or a later one that changes the deadline."""
        self.will_restart |= call.will_restart
        self.awaits_runs = call.awaits_runs
        if not (self.is_overtime and call.awaits_runs):
            self.until_ms = now_ms + call.within_ms
        if is_first or self.last_start_ms is not None:
            self.last_start_ms = now_ms + call.within_ms * LAST_START_PERCENT // 100

    def extend_after_pause(self, paused_ms: int, now_ms: int) -> None:
        self.until_ms = max(self.until_ms, now_ms + min(paused_ms, DEADLINE_EXTENSION_MS))

    def expire(self, now_ms: int) -> None:
        """Clear the optional deadlines that have passed."""
        if self.last_start_ms is not None and now_ms >= self.last_start_ms:
            self.last_start_ms = None
        if self.successor_until_ms is not None and now_ms >= self.successor_until_ms:
            self.successor_until_ms = None
