"""The public views of trouble: overdue threads, schedules that have stopped, and members that have died."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from zhero._system.lazy_dataclass import dataclass

from ..cron.expressions import in_zone
from ..schema.health import Death
from ..schema.ids import display_id
from ..schema.requests import ClusterStatus
from .local_times import format_time
from .outboxes import TASK_PREFIX

WAITING_MAX_MS = 5 * 60_000
"""How long a late run may wait to start before its schedule counts as stalled. This outlasts an ordinary deploy."""
RUNNING_MAX_MS = 60 * 60_000
"""How long a late run without a timeout may take before its schedule counts as stalled."""

StallCause = Literal["overdue_thread", "not_started", "not_finished"]


@dataclass(frozen=True, slots=True)
class OverdueThreadView:
    """A thread that is still running after the timeout of its job.

    Attributes:
        node: The name of the member that has the thread.
        name: The name of the task.
        job_id: The id of the job.
        is_blocking: Whether the job counts as running until the thread returns. Only zhero 0.5.0 reports False.
    """

    node: str
    name: str
    job_id: str
    is_blocking: bool


@dataclass(frozen=True, slots=True)
class StalledScheduleView:
    """A schedule that is neither stopped nor paused, and misses its runs because an earlier run does not finish.

    Attributes:
        name: The name of the periodic task or the dynamic schedule.
        job_id: The id of the unfinished run.
        cause: "overdue_thread" if the run's thread has outlasted its timeout, "not_started" if the run has waited for
            five minutes, and "not_finished" if it has no timeout and has been running for an hour.
    """

    name: str
    job_id: str
    cause: StallCause


def overdue_thread_views(status: ClusterStatus) -> tuple[OverdueThreadView, ...]:
    return tuple(
        OverdueThreadView(report.node, thread.task, display_id(thread.job, thread.key), thread.is_blocking)
        for report in sorted(status.health, key=lambda report: report.node)
        for thread in report.overdue_threads
    )


def stalled_schedule_views(status: ClusterStatus) -> tuple[StalledScheduleView, ...]:
    overdue = {thread.job for report in status.health for thread in report.overdue_threads if thread.is_blocking}
    timed = {job for report in status.health for job in report.timed_runs}
    causes: dict[tuple[str, str], StallCause] = {}
    for run in status.unfinished_runs:
        if not (run.is_late and run.for_ms) or run.task.startswith(TASK_PREFIX):  # An outbox has its own problem.
            continue
        key = run.schedule or run.task, display_id(run.job, run.key)
        if run.job in overdue:
            causes[key] = "overdue_thread"
        elif not run.has_started and run.for_ms >= WAITING_MAX_MS:
            causes[key] = "not_started"
        elif run.job not in timed and run.for_ms >= RUNNING_MAX_MS:
            causes[key] = "not_finished"
    return tuple(StalledScheduleView(*key, cause) for key, cause in sorted(causes.items()))


# --- deaths -----------------------------------------------------------------------------------------------------------
# The public view of a member that has died.


@dataclass(frozen=True, slots=True)
class DeathView:
    """A member that has crashed, was killed, or has stopped responding.

    Attributes:
        node: The name of the member.
        endpoint: The network address that it had.
        pid: The id of its process.
        at: The time at which the cluster declared it dead.
        is_history_missing: Whether no member is known to use its data directory. The history may then lack the jobs
            that it has recorded.
    """

    node: str
    endpoint: str
    pid: int
    at: datetime
    is_history_missing: bool

    def __str__(self) -> str:
        history = "; the jobs that it has recorded may be missing from the history" if self.is_history_missing else ""
        return f"{self.node} died at {format_time(self.at)}{history}"


def to_death_view(death: Death) -> DeathView:
    member = death.member
    return DeathView(
        member.name, member.endpoint, member.pid, in_zone(death.at_ms, "UTC"), not death.is_directory_in_use
    )
