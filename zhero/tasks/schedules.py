"""The stored state of runtime schedules, which `Node.plan` creates.

Each schedule is stored in the arguments of a delayed job of the built-in task `runPlan`. The schedule is therefore
replicated and written to the journal like any delayed job. When the `runPlan` job is due, it takes two steps:

1. It enqueues a job of the user's task.
2. It asks the elected leader to replace it atomically with a new `runPlan` job for the next due time. The leader
   refuses if the schedule has been changed or removed in the meantime.

If the `runPlan` job is interrupted between the steps, it runs again. Repeating step 1 creates no second job, because
the id of the user's job is derived from the schedule's name and the due time.

If several due times were missed, a job is enqueued only for the latest. No job is enqueued while the schedule's
previous job is unfinished.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from ..core.dispatch.calendar import Calendar
from ..core.lazy_dataclass import dataclass
from ..core.limits import DURATION_MAX_MS
from ..core.schema.values import TaskSpec
from ..runtime import cron


@dataclass(frozen=True, slots=True)
class RuntimeSchedule:
    """The stored state of a schedule that `Node.plan` created. Timestamps are milliseconds since the Unix epoch.

    Attributes:
        name: The name of the schedule.
        task: The name of the task to enqueue.
        params: The arguments of each job.
        cron: The cron expression followed by its time zone, or empty if the schedule uses `every_ms`.
        every_ms: The period, or 0 if the schedule uses `cron`.
        until_ms: The time after which nothing is enqueued, or 0 for no end time.
        times: The number of jobs after which the schedule ends, or 0 for no maximum.
        done: The number of jobs enqueued so far. Counted only if `times` is set.
        at_ms: The next due time.
        last: The id of the most recently enqueued job, or empty if there is none.
        paused: Whether the schedule is paused.
        params_were_stored: True if `params` was copied from the stored schedule in order to pause or resume it. The
            node then skips its check for sensitive arguments.
    """

    name: str
    task: str
    params: dict[str, Any]
    cron: str = ""
    every_ms: int = 0
    until_ms: int = 0
    times: int = 0
    done: int = 0
    at_ms: int = 0
    last: str = ""
    paused: bool = False
    params_were_stored: bool = False

    @classmethod
    def from_params(cls, params: Mapping[str, Any]) -> RuntimeSchedule:
        """Create a schedule from the job arguments that `to_params` produced. Ignore fields of newer zhero versions."""
        return cls(**{name: value for name, value in params["order"].items() if name in cls.__slots__})

    def to_params(self) -> dict[str, Any]:
        """Serialize this schedule as job arguments."""
        return {"order": asdict(self)}

    @property
    def without_progress(self) -> RuntimeSchedule:
        """A copy of the schedule in which the fields that change over time, such as the next due time, are reset.

        The copy is used to check whether two schedules have the same settings.
        """
        return replace(self, at_ms=0, done=0, last="", paused=False, params_were_stored=False)

    def next_time_after(self, time_ms: int) -> int | None:
        """Return the first due time after `time_ms`, or None if the schedule ends before then."""
        if self.cron:
            found = cron.next_occurrence_ms(self.cron, time_ms)
        else:
            found = self.at_ms + max(0, (time_ms - self.at_ms) // self.every_ms + 1) * self.every_ms
        return found if found is not None and (not self.until_ms or found <= self.until_ms) else None

    def latest_due_time(self, now_ms: int) -> int:
        """Return the most recent time at which the schedule was due, between `self.at_ms` and `now_ms`."""
        until_ms = min(now_ms, self.until_ms or now_ms)
        if not self.cron:
            return self.at_ms + max(0, (until_ms - self.at_ms) // self.every_ms) * self.every_ms
        found = Calendar(cron.next_occurrence_ms).latest_due(
            TaskSpec(self.name, cron=self.cron), self.at_ms - 1, until_ms
        )
        return self.at_ms if found is None else found

    def successor(self, time_ms: int, last: str, ran: bool) -> RuntimeSchedule | None:
        """Return the schedule's state after the due time `time_ms`, or None if the schedule has ended.

        Args:
            time_ms: The due time that has just been handled.
            last: The id of the most recently enqueued job.
            ran: Whether a job was enqueued for `time_ms`, rather than skipped.
        """
        at_ms = self.next_time_after(time_ms)
        done = self.done + (ran and self.times > 0)
        if at_ms is None or 0 < self.times <= done:
            return None
        return replace(self, at_ms=at_ms, last=last, done=done)

    def job_id(self, time_ms: int) -> str:
        """Return the id of the job that is due at `time_ms`."""
        local_time = cron.in_zone(time_ms, cron.split_zone(self.cron)[1] or "UTC")
        return f"{self.name} {local_time.isoformat(timespec='minutes' if self.cron else 'milliseconds')}"

    def delay_ms(self, now_ms: int) -> int:
        """Return the delay for the internal job that stores this schedule: the time until the schedule is next due.

        If the schedule is paused, return the longest allowed delay.
        """
        return DURATION_MAX_MS if self.paused else max(1, min(DURATION_MAX_MS, self.at_ms - now_ms))
