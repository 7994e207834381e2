"""Background tasks with no broker: the application's own processes form the cluster.

Example:
    ```python
    import zhero

    @zhero.task(retries=5)
    async def send_email(to: str, subject: str = "hi") -> str: ...

    async def main() -> None:
        async with zhero.Node(tasks=[send_email]):
            job = await send_email.enqueue(to="ann@example.com")
            print(await job.result())
    ```
"""

from typing import TYPE_CHECKING

from . import _deferred
from ._version import __version__
from .errors import (
    AlreadyQueued,
    BindFailed,
    Bug,
    ClusterError,
    ConfigError,
    DataDirInvalid,
    DataDirLocked,
    Discard,
    ExportInvalid,
    Interrupted,
    JobCancelled,
    JobCrashed,
    JobDiscarded,
    JobExpired,
    JobFailed,
    JobLost,
    JobNotFound,
    JobOutOfReach,
    JobTimedOut,
    NodeError,
    NoMajority,
    NotAccepted,
    NotBound,
    NotReached,
    NotRunning,
    OutputTruncated,
    ParamsInvalid,
    QueueFull,
    RecordFull,
    ResultExpired,
    Retry,
    RuntimeDirInvalid,
    Signal,
    Skip,
    Snooze,
    StepChanged,
    StepFailed,
    TaskDuplicate,
    TaskError,
    TaskInvalid,
    TaskNotFound,
    TooMany,
    ZheroError,
)

# This import passes the id of a test run on to subprocesses.
from .settings import process_kind as _process_kind  # noqa: F401  # pyright: ignore[reportUnusedImport]

if TYPE_CHECKING:  # `_deferred.py` lists the same modules.
    from .client import Client
    from .core.schema.values import Progress
    from .history.views import DeployView, HistoryPage, LastRuns, Timeline, TimelinePoint
    from .hosting.serving import run, serve
    from .hub import Hub
    from .node import Node
    from .producer.default import enqueue_sync, get_hub
    from .queries.failures import FailureGroup, FailureGroups
    from .queries.workflows import WorkflowStep, WorkflowView
    from .runtime.execution.backoff import Backoff
    from .runtime.execution.children.hooks import child_index, on_child_start
    from .runtime.execution.context import Context, current
    from .steps.continuing import Continue
    from .steps.decorator import step
    from .steps.messages import Message
    from .steps.patches import patched
    from .steps.sleeps import sleep, sleep_sync
    from .streams.emit import emit
    from .streams.part import Part
    from .tasks.batch import BatchTask, batch
    from .tasks.decorator import task, task_from
    from .tasks.draft import Draft
    from .tasks.dynamic_schedules.plan import Plan
    from .tasks.flow import Flow, FlowStep
    from .tasks.flow_values import StepFailure
    from .tasks.job import Job
    from .tasks.job_filter import JobFilter
    from .tasks.limits import Limit
    from .tasks.middleware import Carry, EnqueueContext, Middleware
    from .tasks.task import Task
    from .tasks.unique import Unique
    from .units import Duration
    from .views.deaths import DeathView
    from .views.durable_steps import DurableStepView
    from .views.erasures import ErasureReport
    from .views.events import Event, Events, EventsDropped, JobEvent, MemberEvent, NodeEvent, TaskEvent
    from .views.exports import ExportSummary, ImportSummary
    from .views.limits import LimitOverrides, LimitOverrideView, LimitValues, LimitView
    from .views.models import AttemptView, ClusterView, JobView, JobViews, MemberView, QueueLength, StatsView, StepView
    from .views.outboxes import OutboxView
    from .views.outcomes import MemberOutcome, Outcomes
    from .views.problems import Problem
    from .views.queues import QueueView
    from .views.reasons import WaitReason
    from .views.stuck_work import OverdueThreadView, StalledScheduleView
else:
    __getattr__, __dir__ = _deferred.get_name, _deferred.list_names

__all__ = [
    "AttemptView",
    "DurableStepView",
    "Backoff",
    "BatchTask",
    "Carry",
    "Client",
    "ClusterView",
    "Context",
    "DeathView",
    "DeployView",
    "Draft",
    "Duration",
    "EnqueueContext",
    "Event",
    "Events",
    "EventsDropped",
    "Flow",
    "FlowStep",
    "HistoryPage",
    "Hub",
    "LastRuns",
    "StepFailure",
    "Job",
    "JobEvent",
    "JobFilter",
    "JobView",
    "JobViews",
    "ErasureReport",
    "ExportSummary",
    "ImportSummary",
    "Limit",
    "MemberEvent",
    "MemberOutcome",
    "MemberView",
    "Message",
    "Middleware",
    "Node",
    "NodeEvent",
    "OutboxView",
    "OverdueThreadView",
    "StalledScheduleView",
    "Outcomes",
    "Part",
    "Plan",
    "Problem",
    "Progress",
    "QueueLength",
    "StatsView",
    "FailureGroup",
    "FailureGroups",
    "LimitOverrideView",
    "LimitOverrides",
    "LimitValues",
    "LimitView",
    "WaitReason",
    "WorkflowStep",
    "WorkflowView",
    "QueueView",
    "StepView",
    "Task",
    "TaskEvent",
    "Timeline",
    "TimelinePoint",
    "Unique",
    "batch",
    "child_index",
    "current",
    "emit",
    "enqueue_sync",
    "get_hub",
    "on_child_start",
    "run",
    "serve",
    "sleep",
    "sleep_sync",
    "patched",
    "step",
    "task",
    "task_from",
    "Continue",
    "Discard",
    "Interrupted",
    "Retry",
    "Signal",
    "Skip",
    "Snooze",
    "TooMany",
    "AlreadyQueued",
    "BindFailed",
    "Bug",
    "ClusterError",
    "ConfigError",
    "DataDirInvalid",
    "DataDirLocked",
    "JobCancelled",
    "JobCrashed",
    "JobDiscarded",
    "JobExpired",
    "JobFailed",
    "JobLost",
    "ExportInvalid",
    "JobNotFound",
    "JobOutOfReach",
    "JobTimedOut",
    "NodeError",
    "NoMajority",
    "NotAccepted",
    "NotBound",
    "NotReached",
    "NotRunning",
    "OutputTruncated",
    "ParamsInvalid",
    "QueueFull",
    "RecordFull",
    "ResultExpired",
    "RuntimeDirInvalid",
    "StepChanged",
    "StepFailed",
    "TaskDuplicate",
    "TaskError",
    "TaskInvalid",
    "TaskNotFound",
    "ZheroError",
    "__version__",
]
