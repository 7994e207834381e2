"""Schedules that are made at runtime: `node.plan("sync-acme", sync, {"customer": 7}, cron="0 * * * *")`.

Each is one delayed job of the core task `runPlan`, whose params are its whole state. At its time that enqueues the job
that is wanted, and then puts its successor in its own place, in one step of the owner. So a schedule costs what a
delayed job costs, has its copies, and is in its journal. If the run dies between the two steps it runs again: the job
that it enqueues has an id of schedule and time, so that is one job.

What was missed runs once, for the latest time; what would begin while the last job still runs is left out. A schedule
that was changed or removed meanwhile is another job, or none: then the successor is refused, and this one ends.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from ..core.dispatch.calendar import Calendar
from ..core.lazy_dataclass import dataclass
from ..core.limits import SPAN_MAX_MS
from ..core.schema.values import TaskSpec
from ..runtime import cron


@dataclass(frozen=True, slots=True)
class Order:
    """A schedule, as its job has it. Instants in ms since the epoch.

    Attributes:
        name: of the schedule.
        task, params: what is enqueued.
        cron: with its zone; empty: every `every_ms`.
        until_ms: nothing is enqueued after that; 0: it has no end.
        times: it ends after so many jobs; 0: without end.
        done: so many jobs it has enqueued; counted only if it ends by `times`.
        at_ms: the time that the next one stands for.
        last: id of the job that was enqueued last; empty: none was.
        paused: nothing is enqueued.
        params_were_stored: a pause or resume copied `params` from the stored schedule, so they are not checked again.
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
    def of(cls, params: Mapping[str, Any]) -> Order:
        """What the job has as params; fields of later versions are ignored."""
        return cls(**{name: value for name, value in params["order"].items() if name in cls.__slots__})

    def to_params(self) -> dict[str, Any]:
        """The same the other way."""
        return {"order": asdict(self)}

    @property
    def bare(self) -> Order:
        """Without what changes by itself."""
        return replace(self, at_ms=0, done=0, last="", paused=False, params_were_stored=False)

    def after(self, instant_ms: int) -> int | None:
        """Its first time after that one; None: there is none."""
        if self.cron:
            found = cron.following(self.cron, instant_ms)
        else:
            found = self.at_ms + max(0, (instant_ms - self.at_ms) // self.every_ms + 1) * self.every_ms
        return found if found is not None and (not self.until_ms or found <= self.until_ms) else None

    def latest(self, now_ms: int) -> int:
        """Of its times from `at_ms` on the last one up to now: what was missed before runs no more."""
        until_ms = min(now_ms, self.until_ms or now_ms)
        if not self.cron:
            return self.at_ms + max(0, (until_ms - self.at_ms) // self.every_ms) * self.every_ms
        found = Calendar(cron.following).latest(TaskSpec(self.name, cron=self.cron), self.at_ms - 1, until_ms)
        return self.at_ms if found is None else found

    def next(self, instant_ms: int, last: str, ran: bool) -> Order | None:
        """What follows that time, for which a job was enqueued or left out; None: it is over."""
        at_ms = self.after(instant_ms)
        done = self.done + (ran and self.times > 0)
        if at_ms is None or 0 < self.times <= done:
            return None
        return replace(self, at_ms=at_ms, last=last, done=done)

    def job_id(self, instant_ms: int) -> str:
        """Of the job of that time."""
        at = cron.in_zone(instant_ms, cron.parted(self.cron)[1] or "UTC")
        return f"{self.name} {at.isoformat(timespec='minutes' if self.cron else 'milliseconds')}"

    def delay_ms(self, now_ms: int) -> int:
        """How long its job waits; one that is paused waits as long as a job can."""
        return SPAN_MAX_MS if self.paused else max(1, min(SPAN_MAX_MS, self.at_ms - now_ms))
