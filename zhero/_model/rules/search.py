"""The rules that select jobs for a listing: by text, and by the stage that a job has reached."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, Protocol

from zhero._system.lazy_dataclass import dataclass

from ..schema.ids import JobId, format_job_id
from ..schema.payloads import NO_PARAMS
from ..schema.requests import ListJobs
from ..schema.stored_as_jobs import is_bookkeeping, stores_records
from ..schema.values import SUSPENSION_KINDS, Failure, JobInfo, JobState, Outcome, Status

Stage = Literal["waiting", "scheduled", "retrying", "suspended", "running"]

STATES_BY_STAGE: dict[str, tuple[JobState, ...]] = {
    "waiting": (JobState.READY, JobState.ASSIGNED, JobState.WAITING, JobState.HELD),
    "scheduled": (JobState.DELAYED,),
    "retrying": (JobState.DELAYED,),
    "suspended": (JobState.DELAYED,),
    "running": (JobState.RUNNING,),
}
_STAGE_BY_STATE = {state: stage for stage, states in STATES_BY_STAGE.items() for state in states}
STORED_STATES_BY_STAGE = {**STATES_BY_STAGE, "cancelled": (JobState.WAITING,)}
"""The stages that a listing can select. A failed workflow keeps its cancelled steps, so that a retry can start them."""

ID_PART_MIN_LENGTH = 8
"""The length from which a text is searched in generated ids. A shorter text would match ids by chance."""


def is_suspension(failure: Failure | None) -> bool:
    """Return whether a run has ended for a sleep or a wait for a message. That is stored as a failure, but is none."""
    return failure is not None and failure.kind in SUSPENSION_KINDS


def stage_of(state: JobState, attempt: int, outcome: Outcome | None) -> str | None:
    """Return the stage of an unfinished job, given the number and the outcome of its last run. Other jobs have none."""
    if state is JobState.DELAYED:
        if outcome is not None and is_suspension(outcome.failure):
            return "suspended"
        return "retrying" if attempt else "scheduled"
    if state is JobState.WAITING and outcome is not None and outcome.status is Status.CANCELLED:
        return "cancelled"  # a step of a failed workflow
    return _STAGE_BY_STATE.get(state)


def is_waiting_job(task: str, state: JobState) -> bool:
    """Return whether a job runs code of the application, and is certain to be with no worker."""
    # An assigned or held job may have started, although its primary has no report of that.
    is_unassigned = state in (JobState.READY, JobState.DELAYED, JobState.WAITING)
    return is_unassigned and not stores_records(task)


def is_selected(call: ListJobs, task: str, queue_name: str, stage: str | None) -> bool:
    """Return whether a job has the stage and the named queue that a listing asks for, if it asks for any."""
    if not (call.stage or call.queue_name):
        return True
    is_job = task == call.task or not is_bookkeeping(task)
    return is_job and call.stage in ("", stage) and call.queue_name in ("", queue_name)


def fold(text: str) -> str:
    """Return the form in which texts are compared. SQLite can store it: it has no surrogate and no NUL."""
    return text.casefold().encode(errors="backslashreplace").decode().replace("\0", " ")


def trim(text: str) -> str:
    """Remove the spaces around a pasted search text. Spaces alone stay, because an empty text selects every job."""
    return text.strip() or text


class ParamsSearch(Protocol):
    """A search for one text in encoded arguments. The runtime supplies it, because the core cannot decode values."""

    is_exact: bool
    """Whether the text has the form `name=value`, so that it matches nothing but that argument."""

    def may_match(self, params: bytes) -> bool:
        """Return False if `matches` is certain to. This is much faster."""
        ...

    def matches(self, params: bytes, sensitive: Collection[str]) -> bool:
        """Return whether an argument that is not named in `sensitive` contains the text."""
        ...


class BytesSearch:
    """The `ParamsSearch` of an engine that cannot decode values. It skips jobs with sensitive arguments."""

    def __init__(self, text: str) -> None:
        self._data, self.is_exact = text.encode(errors="replace"), False

    def may_match(self, params: bytes) -> bool:
        return self._data in params

    def matches(self, params: bytes, sensitive: Collection[str]) -> bool:
        return not sensitive and self._data in params


class TextSearch:
    """A search for one text in jobs, ignoring case. Shards, stopped journals and the history all use this rule.

    Args:
        includes_names: Whether to search the task name and the id of a job, besides its arguments and its last error.
    """

    def __init__(self, text: str, params: ParamsSearch, *, includes_names: bool = False) -> None:
        self.params = params
        self.text = fold(trim(text))
        self._includes_names = includes_names and not params.is_exact
        self.may_be_id = len(self.text) >= ID_PART_MIN_LENGTH and not self.text.strip("0123456789abcdef")

    def is_in_names(self, job: JobId, task: str, key: str) -> bool:
        """Return whether the text is part of a job's task name, custom id or generated id."""
        if not self._includes_names:
            return False
        text = self.text
        return text in fold(task) or text in fold(key) or (self.may_be_id and text in format_job_id(job))

    def matches(self, info: JobInfo, *, is_error_redacted: bool) -> bool:
        """Return whether a job contains the text.

        Args:
            is_error_redacted: Whether the worker knew of all sensitive arguments when it reported the job's last error.
                Any other error is not searched, because repeated searches could reveal a sensitive value in it.
        """
        failure = info.outcome.failure if info.outcome is not None and is_error_redacted else None
        return self.is_in_names(info.job, info.task, info.key) or self.is_in_data(info.params, info.sensitive, failure)

    def is_in_data(self, params: bytes, sensitive: Collection[str], failure: Failure | None) -> bool:
        """Return whether the text is in a job's arguments or in its last error."""
        return self.is_in_error(failure) or (self.params.may_match(params) and self.params.matches(params, sensitive))

    def is_in_error(self, failure: Failure | None) -> bool:
        """Return whether the text is in the type and the message of an error."""
        if failure is None or self.params.is_exact:
            return False
        return self.text in fold(f"{failure.kind}: {failure.message}")


@dataclass(slots=True)
class Selection:
    """A filter on the arguments of a task's jobs.

    Attributes:
        where: The encoded values.
        defaults: The names in `where` that have their parameter's default value. A job that omits them matches too.
        problem: Why a job that follows the task's signature cannot match, or an empty string.
    """

    task: str
    where: bytes = NO_PARAMS
    defaults: tuple[str, ...] = ()
    problem: str = ""
