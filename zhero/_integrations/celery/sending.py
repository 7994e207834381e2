"""Turn a message that Celery publishes into a job."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from hashlib import blake2b
from typing import Any
from uuid import uuid4

from zhero._api.hub import Hub
from zhero._api.tasks.job import Job
from zhero._model.codec.sensitive import OWN_MARKS
from zhero._system.errors import (
    AlreadyQueued,
    ClusterError,
    JobNotFound,
    NodeError,
    NotAccepted,
    NotReached,
    TaskNotFound,
)

from . import commits, connection, deploys
from .contract import OperationalError, find_app
from .marks import marks_of_call
from .messages import HIDDEN_MESSAGE, ID, MESSAGE, TaskMessage, summarize_call
from .options import parse_time_limits, sensitive_tasks, zhero_options

PRIORITY_MAX = 100
FORWARD_TASK = "celery.forward"

TAKE_RETRY: ContextVar[Callable[[str, TaskMessage], bool] | None] = ContextVar("zhero_celery_retry", default=None)
"""In a running task, a function that returns True if the running job itself will deliver the message as its retry."""
JOB_ID: ContextVar[str | None] = ContextVar("zhero_celery_job_id", default=None)
"""In a run of a schedule, the id of the job to enqueue, so that a repeated run enqueues no second job."""
JOB_ID_PREFIX: ContextVar[str | None] = ContextVar("zhero_celery_job_id_prefix", default=None)
"""Like `JOB_ID`, for a run that can send several messages. Each job's id is derived from this text and its message."""

_log = logging.getLogger("zhero")
_pending: set[asyncio.Task[Any]] = set()


def send(queue: str, message: TaskMessage, *, may_wait: bool = True) -> None:
    """Enqueue a job for a message, and wait until the cluster has accepted it.

    Inside Django's `atomic`, return at once, and enqueue the job at the commit.

    Args:
        may_wait: Whether the message waits in a job of `FORWARD_TASK` if no node has its task.

    Raises:
        OperationalError: The cluster cannot take the job now. This is kombu's error for an unavailable broker.
        ZheroError: The job is invalid, for example because it is too large.
    """
    if (take_retry := TAKE_RETRY.get()) is not None and take_retry(queue, message):
        return
    name = message.headers["task"]
    # A task also sends the next steps of its canvas. An invalid step must fail itself, and not the task before it.
    if take_retry is None:
        parse_time_limits(name, *(message.headers.get("timelimit") or (None, None)))
    app = find_app(name)
    task = app._tasks.get(name)
    args, kwargs, canvas = _decode(message)
    deploys.mark_valid_calls(message, app, args, kwargs, canvas)
    packed, is_hidden = message.pack(), any(other in repr(canvas) for other in sensitive_tasks(app))
    params = {**summarize_call(task, args, kwargs), ID: message.headers["id"]}
    params[HIDDEN_MESSAGE if is_hidden else MESSAGE] = packed
    if marks := marks_of_call(app, task, message, args, kwargs, canvas):
        params = {OWN_MARKS: marks, **params}  # The history reads only the first arguments of a large job.
    # The whole of `deliver` follows a commit, because it must react to the cluster's reply.
    options: dict[str, Any] = {"queue": queue, "enqueue_on_commit": False, "run_at": message.time_in("eta", app)}
    if priority := message.properties.get("priority"):
        options["priority"] = max(-PRIORITY_MAX, min(int(priority), PRIORITY_MAX))
    options["id"] = _custom_id(app, task, message, canvas)

    async def enqueue_or_keep(hub: Hub, enqueue: Callable[..., Awaitable[Job[Any]]]) -> Job[Any]:
        try:
            is_known = not (args and args[0] is message.body)  # Otherwise this process cannot decode the message.
            target = hub._for_call(name, len(args), kwargs) if is_known else name  # pyright: ignore[reportPrivateUsage]
            return await enqueue(target, params, **options)
        except TaskNotFound:
            if not may_wait:
                raise
        _log.warning("! no node has the task %s: the message waits in queue %s for one that does", name, queue)
        return await enqueue(
            FORWARD_TASK, {"task": name, ID: params[ID], MESSAGE: packed}, queue=queue, enqueue_on_commit=False
        )

    def enqueue(method: Callable[..., Awaitable[Job[Any]]], hub: Hub) -> None:
        try:
            job = connection.wait_in_slot(hub, enqueue_or_keep(hub, method))
        except NotAccepted as error:
            # The job exists and will start. After an error, Celery would fail a chain or send the message again.
            if take_retry is None or not error.may_run:
                raise
            _log.warning("! job is not replicated yet task=%s: %s", name, error)
            return
        if job.existed and options["id"] is None and task is not None:
            _finish_duplicate(hub, job, task, message)

    def deliver(*, is_committed: bool) -> None:
        # Each message has a new id, so a replay could not recognize its call.
        keep, now = hub._enqueue_or_keep, hub._enqueue_now  # pyright: ignore[reportPrivateUsage]
        with _as_operational_error():
            if connection.is_on_node_loop(hub):
                _enqueue_later(enqueue_or_keep(hub, keep), name)
            else:  # After a commit, a job that the cluster refuses waits in the inbox.
                connection.call_blocking(partial(enqueue, keep if is_committed else now), hub)

    hub = connection.hub()
    with _as_operational_error():
        is_deferred = commits.defer(hub, app, message, (args, kwargs, canvas), partial(deliver, is_committed=True))
    if not is_deferred:
        deliver(is_committed=False)


@contextmanager
def _as_operational_error() -> Generator[None]:
    try:
        yield
    except AlreadyQueued:
        raise
    except (ClusterError, NodeError) as error:
        raise OperationalError(f"{type(error).__name__}: {error}") from error


def _custom_id(app: Any, task: Any, message: TaskMessage, canvas: Any) -> str | None:
    """Return the id that the message's job must have, or None if it may be deduplicated or get any id."""
    headers, job_id = message.headers, JOB_ID.get()
    if task is not None and zhero_options(task).get("unique"):
        # Other tasks wait for a step of a canvas, and a retry would be a duplicate of its own task. `unique` does not
        # apply to a job with a custom id.
        is_needed = headers.get("retries") or headers.get("group") or any(canvas.values())
        job_id = uuid4().hex if is_needed or _is_next_step(app, message) else None
    if (prefix := JOB_ID_PREFIX.get()) is None:
        return job_id
    identity = f"{prefix} {headers['id']} {headers.get('retries', 0)}"
    return blake2b(identity.encode(errors="backslashreplace"), digest_size=16).hexdigest()


def _is_next_step(app: Any, message: TaskMessage) -> bool:
    """Return whether the running task sends this message as the next step of its chain, or as the body of its chord."""
    if (parent := app.current_worker_task) is None:
        return False
    steps: list[Any] = [*(parent.request.chain or ())[-1:], parent.request.chord]
    return any(step and step["options"].get("task_id") == message.headers["id"] for step in steps)


def _decode(message: TaskMessage) -> tuple[Any, Any, Any]:
    try:
        args, kwargs, canvas = message.to_kombu([message.content_type]).decode()
    except Exception:  # A sender may be able to encode only. Distinct calls must still have distinct summaries.
        return [message.body], {}, {}
    return args, kwargs, canvas or {}


def _finish_duplicate(hub: Hub, job: Job[Any], task: Any, message: TaskMessage) -> None:
    """Mark a message that `unique` has dropped as revoked, so that no caller waits for its result forever."""
    task_id = message.headers["id"]
    try:
        is_dropped = hub.job_sync(job.id).params.get(ID) != task_id  # Otherwise it has replaced the job's arguments.
    except JobNotFound, NotReached:
        is_dropped = True
    if is_dropped and not message.headers.get("ignore_result"):
        task.backend.mark_as_revoked(task_id, f"duplicate of job {job.id}")


def _enqueue_later(enqueue: Any, name: str) -> None:
    """Enqueue without waiting. Waiting on the node's own event loop would deadlock."""

    def on_done(done: asyncio.Task[Any]) -> None:
        _pending.discard(done)
        if not done.cancelled() and (error := done.exception()) is not None:
            _log.error("! job not accepted task=%s error=%s", name, error)

    waiting: asyncio.Task[Any] = asyncio.create_task(enqueue)
    _pending.add(waiting)
    waiting.add_done_callback(on_done)
