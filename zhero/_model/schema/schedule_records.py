"""The record of a dynamic schedule, which `Node.plan` creates, and the requests that change it.

A record has three parts that change independently: the definition, the pause and the cursor. Each part is a tuple whose
first fields rank it, so the newer of two copies is the greater one (see `shard/schedule_rules.py`).

Timestamps are in ms since the epoch. A *version* is the owner's wall clock at the time of a change, raised if necessary
above every version in the record. A change therefore wins over all changes that it followed, whatever the clocks show.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .payloads import NO_PARAMS
from .tags import Tags

TAG_OPTION = "tag:"
"""The start of an option that stores a tag. Options have integer values, so its name continues with `NAME=VALUE`."""
UNKNOWN_DURATION = -1
"""The value of `Timing.duration_ms` for a row in the format of zhero 0.2.0, which has only the end time."""


class Timing(NamedTuple):
    """When a schedule is due and when it ends, as the caller has specified it.

    Attributes:
        cron: The cron expression followed by its time zone, or empty if the schedule uses `every_ms`.
        every_ms: The period, or 0 if the schedule uses `cron`.
        times: The number of runs after which the schedule ends, or 0 for no maximum.
        until_ms: The end time, if the caller gave a timestamp; otherwise 0.
        duration_ms: The time from the creation of the schedule to its end, if the caller gave a duration; otherwise 0.
    """

    cron: str = ""
    every_ms: int = 0
    times: int = 0
    until_ms: int = 0
    duration_ms: int = 0


NO_TIMING = Timing()
"""The timing of a schedule that was removed."""


class ScheduleDefinition(NamedTuple):
    """The arguments of the latest `plan` call that changed a schedule.

    Attributes:
        params: The encoded arguments of each job.
        options: The job options that override those of the task, as sorted `(name, value)` pairs.
    """

    version: int = 0
    timing: Timing = NO_TIMING
    task: str = ""
    params: bytes = NO_PARAMS
    options: tuple[tuple[str, int], ...] = ()

    @property
    def tags(self) -> Tags:
        """The tags of the schedule, which its jobs inherit."""
        texts = [name.removeprefix(TAG_OPTION) for name, _ in self.options if name.startswith(TAG_OPTION)]
        return tuple(sorted([(name, value) for name, _, value in [text.partition("=") for text in texts]]))


class SchedulePause(NamedTuple):
    """Whether a schedule is paused. The version is 0 if the schedule was never paused or removed."""

    version: int = 0
    is_paused: bool = False


class ScheduleCursor(NamedTuple):
    """How far a schedule has advanced.

    Attributes:
        generation: The version of the change that last restarted the timer or the count. It is 0 for a new schedule, so
            that a node which creates a schedule before it has met the cluster does not restart the existing schedule.
        done: The number of runs so far. Counted only if the schedule has a maximum.
        handled_ms: The time up to which all runs were enqueued or skipped, or 0.
        next_ms: The next due time, or 0 if the schedule has ended or was removed.
        end_ms: The time after which no run starts, or 0.
        last: The custom id of the most recent run's job, or empty.
        timing: The timing from which this cursor was computed.
    """

    generation: int = 0
    done: int = 0
    handled_ms: int = 0
    next_ms: int = 0
    end_ms: int = 0
    last: str = ""
    timing: Timing = NO_TIMING


class ScheduleRecord(NamedTuple):
    """The replicated state of a dynamic schedule. A schedule that has ended or was removed keeps a record."""

    name: str
    definition: ScheduleDefinition = ScheduleDefinition()
    pause: SchedulePause = SchedulePause()
    cursor: ScheduleCursor = ScheduleCursor()

    @property
    def is_active(self) -> bool:
        """Whether the schedule has neither ended nor been removed. A paused schedule is active."""
        return self.cursor.next_ms > 0

    @property
    def is_removed(self) -> bool:
        """Whether the record is a tombstone."""
        return self.definition.timing == NO_TIMING


Action = Literal["set", "pause", "resume", "remove", "find"]


class ScheduleRequest(NamedTuple):
    """A request to the owner about one dynamic schedule.

    Attributes:
        action: The operation. None for a stored record, and for the next record from a worker that has run a row.
        record: For "set", the schedule as it would be if it were new. The other actions use only its name.
    """

    action: Action | None
    record: ScheduleRecord


@dataclass(frozen=True, slots=True)
class ScheduleCodec:
    """Conversions of schedule records. The runtime supplies them, because the core cannot decode values.

    Attributes:
        encode: Returns the stored form of a record.
        decode: Parses a stored record or a request, and returns None if the bytes are neither. The second argument is
            the version to use if the bytes have the format of zhero 0.2.0, which has no versions.
        run_key: Returns the custom id of the job that a schedule enqueues for a due time.
    """

    encode: Callable[[ScheduleRecord], bytes]
    decode: Callable[[bytes, int], ScheduleRequest | None]
    run_key: Callable[[ScheduleRecord, int], str]


INACTIVE_PREFIX = b"\x81\xa5ended"
"""The first bytes of the stored form of a schedule that has ended or was removed."""
