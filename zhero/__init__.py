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

from zhero import _deferred

# This import passes the id of a test run on to subprocesses.
from zhero._runtime.settings import process_kind as _process_kind  # noqa: F401  # pyright: ignore[reportUnusedImport]
from zhero._system.errors import (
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
from zhero._system.public_classes import publish as _publish
from zhero._version import __version__

if TYPE_CHECKING:  # `_deferred.py` lists the same modules.
    from zhero._api.client.client import Client
    from zhero._api.hosting.default import enqueue_sync, get_hub
    from zhero._api.hosting.serving import run, serve
    from zhero._api.hub import Hub
    from zhero._api.node.node import Node
    from zhero._api.queries.failures import FailureGroup, FailureGroups
    from zhero._api.queries.workflows import WorkflowStep, WorkflowView
    from zhero._api.steps.continuing import Continue
    from zhero._api.steps.decorator import step
    from zhero._api.steps.messages import Message
    from zhero._api.steps.patches import patched
    from zhero._api.steps.sleeps import sleep, sleep_sync
    from zhero._api.streams.emit import Part, emit
    from zhero._api.tasks.batch import BatchTask, batch
    from zhero._api.tasks.decorator import task, task_from
    from zhero._api.tasks.draft import Draft
    from zhero._api.tasks.dynamic_schedules.plan import Plan
    from zhero._api.tasks.flow import Flow, FlowStep
    from zhero._api.tasks.flow_values import StepFailure
    from zhero._api.tasks.job import Job
    from zhero._api.tasks.job_filter import JobFilter
    from zhero._api.tasks.limits import Limit
    from zhero._api.tasks.middleware import Carry, EnqueueContext, Middleware
    from zhero._api.tasks.task import Task
    from zhero._api.tasks.unique import Unique
    from zhero._model.schema.values import Progress
    from zhero._model.views.durable_steps import DurableStepView
    from zhero._model.views.erasures import ErasureReport
    from zhero._model.views.events import Event, Events, EventsDropped, JobEvent, MemberEvent, NodeEvent, TaskEvent
    from zhero._model.views.exports import ExportSummary, ImportSummary
    from zhero._model.views.health import DeathView, OverdueThreadView, StalledScheduleView
    from zhero._model.views.limits import LimitOverrides, LimitOverrideView, LimitValues, LimitView
    from zhero._model.views.models import (
        AttemptView,
        ClusterView,
        JobView,
        JobViews,
        MemberView,
        QueueLength,
        StatsView,
        StepView,
    )
    from zhero._model.views.outboxes import OutboxView
    from zhero._model.views.outcomes import MemberOutcome, Outcomes
    from zhero._model.views.problems import Problem
    from zhero._model.views.queues import QueueView
    from zhero._model.views.reasons import WaitReason
    from zhero._runtime.executor.backoff import Backoff
    from zhero._runtime.executor.children.hooks import child_index, on_child_start
    from zhero._runtime.executor.context import Context, current
    from zhero._runtime.history.views import DeployView, HistoryPage, LastRuns, Timeline, TimelinePoint
    from zhero._system.units import Duration
else:
    __getattr__, __dir__ = _deferred.get_name, _deferred.list_names

_publish(__name__, *globals().values())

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
