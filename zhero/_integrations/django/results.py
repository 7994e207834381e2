"""Build Django's `TaskResult` from a job.

After a job has succeeded, the cluster stores only its return value. A `TaskResult` needs more, such as the arguments
and the start time. Each job therefore returns a dict, called a *record*, that holds both the task's return value and
these details.
"""

import builtins
import re
from collections.abc import Mapping
from dataclasses import fields as fields_of
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from zhero._model.codec.values import encode
from zhero._model.views.models import JobView
from zhero._runtime.executor.failures import failure_from_exception
from zhero._system import errors as zhero_errors
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import JobFailed, ParamsInvalid

from .calls import Call
from .contract import Status, TaskError, TaskResult, settings

CLASS_NOTE = "exception class: "
_NOT_STORED = "\0zhero: the return value was not stored"


class Result(TaskResult):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """A `TaskResult` whose `return_value` raises `ValueError` if the task's return value could not be stored."""

    __slots__ = ()

    @property
    def return_value(self) -> Any:
        value: Any = TaskResult.return_value.fget(self)
        if isinstance(value, str) and value == _NOT_STORED:
            raise ValueError(
                "Task succeeded, but its return value exceeds max_payload or cannot be encoded: "
                "store the data elsewhere and return its key"
            )
        return value

    def refresh(self) -> None:
        self._copy(self.task.get_backend().get_result(self.id))

    async def arefresh(self) -> None:
        self._copy(await self.task.get_backend().aget_result(self.id))

    def _copy(self, current: Any) -> None:
        """Update this result, including its arguments, from a newer `TaskResult` of the same job."""
        # The arguments can differ: if the task is `unique`, an earlier call with other arguments could have created the
        # job.
        unchanged = {"task", "id", "backend"}
        if not (current.args or current.kwargs):  # they may have been too large for the record
            unchanged |= {"args", "kwargs"}
        if current.enqueued_at is None:  # a lost job, of which the cluster keeps no details
            unchanged |= {"enqueued_at", "started_at", "last_attempted_at", "worker_ids"}
        update(
            self,
            **{field.name: getattr(current, field.name) for field in fields_of(current) if field.name not in unchanged},
        )


def update(result: Any, **fields: Any) -> None:
    """Set fields of a `TaskResult`, although it is a frozen dataclass. Django's own backends do the same."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def from_timestamp(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def new_result(task: Any, job_id: str, call: Call, **fields: Any) -> Any:
    """Return a `TaskResult` for a call. Its status is READY, unless `fields` overrides it."""
    if (task.queue_name, task.priority) != (call.queue_name, call.priority):
        task = task.using(queue_name=call.queue_name, priority=call.priority)
    if call.run_after_s is not None and task.run_after is None:
        task = task.using(run_after=datetime.fromtimestamp(call.run_after_s, UTC if settings.USE_TZ else None))
    defaults: dict[str, Any] = {
        "status": Status.READY,
        "enqueued_at": from_timestamp(call.enqueued_at_s),
        "started_at": None,
        "last_attempted_at": fields.get("started_at"),
        "finished_at": None,
        "errors": [],
        "worker_ids": [],
    }
    make: Any = Result
    return make(task=task, id=job_id, args=call.args, kwargs=call.kwargs, backend=call.backend, **(defaults | fields))


def to_record(result: Any, call: Call, max_bytes: int) -> dict[str, Any]:
    """Build the dict that a successful job stores as its result, from which a `TaskResult` can be rebuilt.

    If the dict is larger than `max_bytes`, leave out the arguments. If it is still too large, leave out the return
    value.
    """
    record = {
        **call.wrapped(),
        "task": result.task.module_path,
        "began": result.started_at.timestamp(),
        "ended": result.finished_at.timestamp(),
        "workers": result.worker_ids,
        "value": result.return_value,
        "run_after": call.run_after_s,
        "errors": [[error.exception_class_path, error.traceback] for error in result.errors],
    }
    no_arguments: dict[str, Any] = {"args": [], "kwargs": {}, "errors": []}
    for candidate in (record, record | no_arguments):
        if _fits(candidate, max_bytes):
            return candidate
    LOG.warning(
        "! return value not stored task=%s id=%s max_payload=%d: "
        "the job succeeded, but its return value exceeds max_payload or cannot be encoded",
        record["task"],
        result.id,
        max_bytes,
    )
    record["value"] = _NOT_STORED
    return record if _fits(record, max_bytes) else record | no_arguments


def _fits(record: Mapping[str, Any], max_bytes: int) -> bool:
    try:
        return len(encode(record, "result")) <= max_bytes
    except ParamsInvalid:
        return False


def from_record(task: Any, job_id: str, record: Mapping[str, Any]) -> Any:
    """Build the `TaskResult` of a successful job from the dict that `to_record` made."""
    result = new_result(
        task,
        job_id,
        replace(Call.from_wrapped(record), run_after_s=record.get("run_after")),
        status=Status.SUCCESSFUL,
        started_at=from_timestamp(record["began"]),
        finished_at=from_timestamp(record["ended"]),
        worker_ids=record["workers"],
        errors=[TaskError(exception_class_path=path, traceback=text) for path, text in record.get("errors", ())],
    )
    update(result, _return_value=record["value"])
    return result


def from_job(task: Any, job: JobView, call: Call) -> Any:
    """Build the `TaskResult` of a job that is waiting, is running or has failed."""
    return new_result(
        task,
        job.id,
        call,
        status={"running": Status.RUNNING, "dead": Status.FAILED}.get(job.state, Status.READY),
        started_at=job.started_at,
        finished_at=job.ended_at,
        worker_ids=[job.node or "?"] * job.attempt,
        errors=errors_of(job),
    )


def from_unfinished(task: Any, job_id: str, error: JobFailed) -> Any:
    """Build the `TaskResult` of a job that has expired or was lost. Its arguments and timestamps are unknown."""
    call = Call([], {}, task.backend, task.queue_name, task.priority, enqueued_at_s=0)
    errors = [TaskError(exception_class_path=class_path(type(error)), traceback=str(error))]
    return new_result(task, job_id, call, status=Status.FAILED, enqueued_at=None, errors=errors)


def mark_refused(result: Any, error: Exception) -> None:
    """Mark a result as FAILED because its job could not be enqueued."""
    result.errors.append(TaskError(exception_class_path=class_path(type(error)), traceback=str(error)))
    update(result, status=Status.FAILED, finished_at=datetime.now(UTC))


# --- errors -------------------------------------------------------------------------------------------------------


def class_path(kind: type[BaseException]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def errors_of(job: JobView) -> list[Any]:
    """Return a list with the error of the job's latest failed attempt. The cluster does not keep earlier errors."""
    if job.error is None:
        lost = TaskError(exception_class_path=class_path(zhero_errors.JobLost), traceback=f"job {job.status}")
        return [lost] if job.state == "dead" else []
    kind, text = job.error.partition(":")[0], job.traceback or job.error
    if job.status == "snoozed":
        return []
    path = _path_in(text, kind)
    return [TaskError(exception_class_path=path, traceback=text.removesuffix(f"{CLASS_NOTE}{path}\n"))]


def note_class(error: BaseException) -> None:
    """Attach a note to `error` that gives the import path of its class, unless its traceback already shows the path."""
    stored, path = failure_from_exception(error), class_path(type(error))
    if _path_in(stored.traceback, stored.kind) != path:
        error.add_note(f"{CLASS_NOTE}{path}")


def _path_in(traceback: str, kind: str) -> str:
    """Return the dotted import path of the exception class named `kind`, taken from the traceback if possible."""
    dotted = rf"((?:[\w<>]+\.)+{re.escape(kind)})"
    for pattern in (rf"{CLASS_NOTE}{dotted}$", rf"^{dotted}(?::|$)"):
        if paths := re.findall(pattern, traceback, re.MULTILINE):
            return str(paths[-1])
    for module in (builtins, zhero_errors):
        if isinstance(candidate := getattr(module, kind, None), type) and issubclass(candidate, BaseException):
            return class_path(candidate)
    return class_path(JobFailed)
