"""The list of public names. Adding or removing a name requires a deliberate change to this file."""

from __future__ import annotations

import inspect
import re
import typing
from importlib import import_module

import pytest

import zhero
from zhero import testing
from zhero._system import errors

PUBLIC = [
    # tasks and nodes
    "Backoff",
    "BatchTask",
    "Carry",
    "Duration",
    "EnqueueContext",
    "Middleware",
    "Hub",
    "Node",
    "Task",
    "batch",
    "child_index",
    "current",
    "emit",
    "enqueue_sync",
    "get_hub",
    "on_child_start",
    "run",
    "serve",
    "task",
    "task_from",
    # durable steps
    "Message",
    "RecordFull",
    "ResultExpired",
    "StepChanged",
    "StepFailed",
    "patched",
    "sleep",
    "sleep_sync",
    "step",
    # jobs and their inspection
    "AttemptView",
    "DurableStepView",
    "Context",
    "Client",
    "ClusterView",
    "DeathView",
    "DeployView",
    "Draft",
    "Flow",
    "FlowStep",
    "HistoryPage",
    "LastRuns",
    "StepFailure",
    "Job",
    "JobView",
    "JobViews",
    "ExportSummary",
    "ImportSummary",
    "Limit",
    "MemberOutcome",
    "MemberView",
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
    "QueueView",
    "StepView",
    "Timeline",
    "TimelinePoint",
    "FailureGroup",
    "FailureGroups",
    "LimitOverrideView",
    "LimitOverrides",
    "LimitValues",
    "LimitView",
    "WaitReason",
    "WorkflowStep",
    "WorkflowView",
    "ErasureReport",
    # events
    "Event",
    "Events",
    "EventsDropped",
    "JobEvent",
    "JobFilter",
    "MemberEvent",
    "NodeEvent",
    "TaskEvent",
    "Unique",
    # signals that a task can raise
    "Continue",
    "Discard",
    "Interrupted",
    "Retry",
    "Signal",
    "Skip",
    "Snooze",
    "TooMany",
    # errors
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
    "RuntimeDirInvalid",
    "TaskDuplicate",
    "TaskError",
    "TaskInvalid",
    "TaskNotFound",
    "ZheroError",
    # package metadata
    "__version__",
]


def test_package_exports_exactly_the_expected_public_names() -> None:
    assert sorted(zhero.__all__) == sorted(PUBLIC)
    assert testing.__all__ == ["ReplayFailure", "TestNode", "check_replay", "override_node"]


def test_every_public_name_exists() -> None:
    assert [name for name in PUBLIC if not hasattr(zhero, name)] == []


def test_every_class_in_the_errors_module_is_public() -> None:
    defined = {name for name, cls in inspect.getmembers(errors, inspect.isclass) if issubclass(cls, BaseException)}
    assert defined - set(PUBLIC) == set()


def test_every_public_class_and_function_is_documented() -> None:
    exports = [(name, getattr(zhero, name)) for name in PUBLIC if not name.startswith("__")]
    assert [name for name, value in exports if not (value.__doc__ or "").strip()] == []


def test_public_objects_show_no_internal_types() -> None:
    internal = re.compile(r"\b(Call|Answer|Channel|Enqueue|JobId|JobInfo|JobOptions|TaskSpec|Handler|Welcome)\b")
    classes = [value for name in PUBLIC if inspect.isclass(value := getattr(zhero, name))]
    members = [(cls, *member) for cls in (*classes, testing.TestNode) for member in inspect.getmembers(cls)]
    assert [
        f"{cls.__name__}.{name}"
        for cls, name, value in members
        if not name.startswith("_")
        and internal.search(str(getattr(getattr(value, "fget", value), "__annotations__", "")))
    ] == []


@pytest.mark.parametrize(
    "name", ["zhero", "zhero.celery", "zhero.django", "zhero.sqlalchemy", "zhero.testing", "zhero.web"]
)
def test_public_classes_show_their_public_module_and_keep_their_annotations(name: str) -> None:
    module = import_module(name)
    classes = [value for item in module.__all__ if isinstance(value := getattr(module, item), type)]
    assert {cls.__module__ for cls in classes} == {name}
    for cls in classes:
        typing.get_type_hints(cls)
