"""The exceptions that zhero raises, and the signals that a task can raise.

Every error derives from `ZheroError`. The groups show where the problem lies:

- `TaskError`: in a task's definition or in the arguments of a job.
- `NodeError`: in this process.
- `ClusterError`: in the cluster.
- `JobFailed`: in the job itself.
- `ConfigError`: in the settings.
- `Bug`: in zhero.

`Retry`, `Snooze`, `TooMany`, `Skip` and `Discard` are signals, not errors. A task raises one to decide what happens to
its job.
"""

from typing import Literal

from .units import Duration


class ZheroError(Exception):
    """The base class of all errors that zhero raises."""


class TaskError(ZheroError):
    """A task is defined or used incorrectly, so the application's code must change."""


class TaskNotFound(TaskError):
    """No node in the cluster has a task with the given name."""


class TaskInvalid(TaskError):
    """A task's definition is invalid. The message names the file, the task and the option, where known."""


class TaskDuplicate(TaskError):
    """Two different tasks have the same name."""


class ParamsInvalid(TaskError):
    """A job's arguments or options are invalid or cannot be encoded. The message names the invalid one."""


class StepFailed(ZheroError):
    """A durable step has raised an error whose class cannot be rebuilt from the job's record.

    This happens to a class that is defined inside a function, or that needs attributes which cannot be encoded. The
    error is also an instance of that class or of its nearest possible base, so an `except` clause for it still matches.
    """


class NodeError(ZheroError):
    """The base class of errors caused by the state of this process or its host."""


class NotBound(NodeError):
    """A job cannot be enqueued because zhero cannot choose a node: this process runs either no node or several nodes.

    If there is no node, start one. If there are several, choose one with `Task.on`.
    """


class NotRunning(NodeError):
    """The node has not started, is stopping or has stopped, or the client is not open."""


class BindFailed(NodeError):
    """The node cannot listen on the requested address."""


class QueueFull(NodeError):
    """The node has reached `max_jobs` or `max_bytes`, with unfinished or failed jobs. Nothing was enqueued."""


class DataDirLocked(NodeError):
    """Another process is using the data directory. Each node needs its own."""


class DataDirInvalid(NodeError):
    """The data directory cannot be used. The message gives the reason and the remedy."""


class RuntimeDirInvalid(NodeError):
    """The runtime directory cannot be used. Nodes of the same user need that directory to discover one another."""


class ClusterError(ZheroError):
    """The base class of errors caused by the state of the cluster."""


class NotReached(ClusterError):
    """No node replied to a request.

    Either no node is running, no node listens at the given address, or the requested job may be on a member that has
    not replied or may be moving to another node. Unlike `JobNotFound`, this error leaves open whether the job exists.
    """


class AlreadyQueued(ClusterError):
    """A duplicate of the job exists (see `unique`), or the periodic task is already scheduled.

    Attributes:
        job_id: The id of the existing job. Empty for a periodic task.
    """

    def __init__(self, message: str = "", *args: object, job_id: str = "") -> None:
        super().__init__(message, *args)
        self.job_id = job_id


class NotAccepted(ClusterError):
    """The job was stored, but was not replicated to its backups within `accept_timeout`.

    The job still exists, and starts as soon as it is replicated, unless you cancel it. If you enqueue the job again, it
    might therefore run twice. To retry safely, give the job an id with `options(id=...)`.

    The call also raises this error if its node stops before it can answer, for example because its journal has failed.
    The job then runs if the journal or a backup has it.

    `docs/reference/delivery.md` has the rules for at-most-once jobs and network partitions.

    Attributes:
        job_id: The id of the job, with which you can wait for it or cancel it. For a batch, the id of the first job.
        job_ids: The ids of all jobs in the batch.
        may_run: Whether the job may still run. It is False only if nothing was stored, because the call needs a newer
            release of zhero on some member.
    """

    def __init__(self, message: str, *, job_id: str = "", job_ids: tuple[str, ...] = (), may_run: bool = True) -> None:
        super().__init__(message)
        self.may_run = may_run
        self.job_id = job_id
        self.job_ids = job_ids


class NoMajority(ClusterError):
    """The node refused a job because it can reach too few members of the cluster. Nothing was enqueued.

    Only a node with `partition="majority"` raises this error.

    The message says how many members the node reaches and how many it needs. The node resumes automatically when it
    reaches enough members again.
    """


class JobNotFound(ClusterError):
    """No node has a job with the given id. Either the job never existed, or it finished and is no longer stored.

    While the cluster cannot tell whether the job exists, a call waits or raises `NotReached` instead.
    `docs/production/managing-jobs.md` has the rules for each call.
    """


class ResultExpired(JobNotFound):
    """The job has existed, but its `result_ttl` has passed and the history does not have its unchanged result.

    The history stores a result of up to 4 KiB that contains no sensitive value.

    Attributes:
        status: The job's final status, such as "succeeded", or "" if that is no longer known.
    """

    def __init__(self, message: str, *, status: str = "") -> None:
        super().__init__(message)
        self.status = status


class JobOutOfReach(NotReached):
    """No member has the job, but it may be across a network partition, in a lost shard or in an unused journal.

    Do not enqueue the job again unless it may run twice: it continues if its node or its journal returns. `zhero
    status` shows the cause. An unreachable host or a loss is remembered for 24 hours, or until it returns.
    """


NO_MEMBER_HAS_JOB = (JobNotFound, JobOutOfReach)
"""The errors after which a caller continues as if the cluster's queues did not have the job."""


class OutputTruncated(ZheroError):
    """A job has succeeded, but its stream lacks the last parts, because the output has exceeded its limit of 1 MiB."""


class JobFailed(ZheroError):
    """A job finished without a result. The message gives the reason.

    Attributes:
        job_id: The id of the job.
        kind: The name of the exception that the task raised, or the way in which the job finished.
        remote_traceback: The traceback from the process that ran the job. Empty if there is none.
        status: The job's final status, such as "failed", "cancelled", "skipped" or "expired".
    """

    def __init__(
        self, message: str, *, job_id: str = "", kind: str = "", remote_traceback: str = "", status: str = "failed"
    ) -> None:
        super().__init__(message)
        self.status = status
        self.job_id = job_id
        self.kind = kind
        self.remote_traceback = remote_traceback


class JobTimedOut(JobFailed):
    """The job ran longer than its `timeout`, and then raised an error or was killed.

    A thread cannot be interrupted, so its job counts as running until the function ends, and succeeds if it returns.
    """


class JobCancelled(JobFailed):
    """The job was cancelled."""


class JobExpired(JobFailed):
    """The job, or its retry, did not start within the time that `expires` allows.

    The time counts from when the job is due. `docs/reference/errors.md` has the effect on retries, failure handlers and
    workflows.
    """


class JobDiscarded(JobFailed):
    """The task raised `Discard`."""


class JobLost(JobFailed):
    """The job's outcome is unknown, and the job will not run again.

    This error has two causes:

    - A node died, and might have been running a job with `delivery="at_most_once"`.
    - A node was lost before it had finished its run of a broadcast job (`scope="all"`).

    A lost at-most-once job is kept as a failed job. Check whether it took effect, and then retry or discard it.
    `docs/reference/delivery.md` has the rules.
    """


class JobCrashed(JobFailed):
    """The child process that ran the job died."""


class ConfigError(ZheroError):
    """A setting is invalid. The message names the setting, where its value came from, and what is expected."""


class ExportInvalid(ZheroError):
    """An export file is damaged, truncated or in an unknown format. Nothing was imported.

    Attributes:
        line: The number of the first invalid line, counted from 1.
    """

    def __init__(self, message: str, *, line: int = 0) -> None:
        super().__init__(message)
        self.line = line


class Bug(ZheroError):
    """An internal invariant of zhero is broken. Please report this error with its full message."""


InterruptReason = Literal["timeout", "cancel", "shutdown"]


class Interrupted(BaseException):
    """Raised in a job that runs in a child process when the job must stop. The process is killed `grace` seconds later.

    Like `KeyboardInterrupt`, it is not caught by `except Exception`. An `async def` task that is waiting at an `await`
    gets `asyncio.CancelledError` instead. `docs/guides/child-processes.md` has the outcome for each reason.

    Attributes:
        reason: "timeout", "cancel", or "shutdown" if the node is stopping and the job will run again.
    """

    def __init__(self, reason: InterruptReason) -> None:
        super().__init__(reason)
        self.reason: InterruptReason = reason


class Signal(BaseException):
    """The base class of the exceptions that a task raises to decide what happens to its job.

    Like `asyncio.CancelledError`, a signal is not caught by `except Exception`.

    These exceptions override the task's `retry_on` and `discard_on`, also inside an exception group. If a group has
    several of them, `Discard` wins, then `TooMany`, `Snooze`, and `Retry` or `Skip`. Among exceptions of one kind, the
    longest delay wins.
    """


class Retry(Signal):
    """A signal to run the job again. The current run counts against the task's `retries`.

    Args:
        why: A reason, which is shown when the job is inspected.
        run_in: The delay before the next run, as a `Duration`. None uses the task's `backoff`.
    """

    def __init__(self, why: str = "", *, run_in: Duration | None = None) -> None:
        super().__init__(why)
        self.run_in = run_in


class Snooze(Signal):
    """A signal to run the job again later. The current run does not count against the task's `retries`.

    Args:
        why: A reason, which is shown when the job is inspected.
        run_in: The delay before the next run, as a `Duration`.
    """

    def __init__(self, why: str = "", *, run_in: Duration) -> None:
        super().__init__(why)
        self.run_in = run_in


class TooMany(Snooze):
    """A signal that an external service is overloaded, as after the HTTP status "429 Too Many Requests".

    The job runs again after a delay, and the other jobs that share its limit are paused in the whole cluster.

    The current run does not count against the task's `retries`. `docs/guides/limits.md` explains which limit is
    paused if the job has several, and how to end the pause early.

    Example:
        ```python
        if response.status_code == 429:
            raise zhero.TooMany(run_in=float(response.headers["Retry-After"]))
        ```

    Args:
        why: A reason, which is shown when the job is inspected.
        run_in: The length of the pause, as a `Duration`, such as the value of a `Retry-After` header.
    """


class Skip(Signal):
    """A signal that the job's work is no longer needed. The job finishes without a result, and is not a failed job.

    Raise it before the job has had any effect, because a skipped run does not count against a rate limit.

    A workflow step that raises `Skip` does not fail its workflow, even if `expired` is true. A step that takes its
    result gets None if the annotation allows that, and is otherwise skipped too. A `map` over it has no elements.

    Args:
        why: A reason, which is shown when the job is inspected.
        expired: Whether the job counts as expired instead of skipped, so that `result()` raises `JobExpired`.
    """

    def __init__(self, why: str = "", *, expired: bool = False) -> None:
        super().__init__(why)
        self.expired = expired


class Discard(Signal):
    """A signal to stop retrying the job. The job becomes a failed job, even if it has retries left."""


class StepChanged(Discard):
    """The saved steps of a job do not fit the task's code, so the job fails, even if the code catches this error.

    The failed job keeps its steps. After a fix, `retry` continues it, and `run_again` starts it afresh.
    """


class RecordFull(Discard):
    """The saved steps of a job would exceed 1 MiB, so the job fails, even if the code catches this error."""
