"""Enqueue a job when Django's current transaction commits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..channel import channel_of, require_no_event_loop
from ..core.schema.ids import format_job_id
from ..diagnostics.logger import LOG
from ..errors import ParamsInvalid, TaskInvalid
from ..producer.producer import Producer
from ..tasks.django_backend import main_backend
from ..tasks.enqueue import prepare, submit_sync
from ..tasks.flow import Flow
from ..tasks.running_nodes import any_hub, test_nodes
from ..tasks.task import Task
from ..tasks.template import HubBase, definition_of
from .contract import Task as DjangoTask
from .contract import connections, transaction


def enqueue_on_commit(task: Task | Flow, /, *args: Any, **kwargs: Any) -> str:
    """Enqueue a native task or a workflow when the current transaction commits, and discard it at a rollback.

    Outside a transaction, the job is enqueued at once. If the cluster refuses the job or is unreachable after the
    commit, the error is logged, and the transaction's other jobs and `on_commit` hooks still run.

    The database is the one that the backend's option `enqueue_on_commit` names, or else "default".

    Example:
        ```python
        with transaction.atomic():
            order = Order.objects.create()
            zhero.django.enqueue_on_commit(send_receipt.options(run_in=60), order.id)
        ```

    Args:
        task: A task, with any job options, or a `Flow`.
        *args: Positional arguments for the task. They are checked and encoded during this call.
        **kwargs: Keyword arguments for the task.

    Returns:
        The id of the job. If the job turns out to be a duplicate under `unique`, no job has this id.

    Raises:
        TaskInvalid: `task` is neither a native task nor a workflow.
        ParamsInvalid: The arguments do not match the task, cannot be encoded or are too large.
        ImproperlyConfigured: The backend's option `enqueue_on_commit` names a database that does not exist.
        ZheroError: One of the errors that `Task.enqueue_sync` lists, if it is known before the commit.
    """
    # A transaction belongs to the thread that runs the ORM calls.
    require_no_event_loop("enqueue_on_commit()", "call it in the synchronous function that opens the transaction")
    if isinstance(task, Flow):
        if args or kwargs:
            raise ParamsInvalid(f"{task!r} takes no arguments: pass them to flow.add")
        hub = task._any_hub()  # pyright: ignore[reportPrivateUsage]
        prepared = task._prepare(hub)  # pyright: ignore[reportPrivateUsage]
    elif isinstance(task, Task):  # pyright: ignore[reportUnnecessaryIsInstance]  # Callers may be untyped.
        hub = task.__zhero__.hub or any_hub(task.name, task)
        prepared = prepare(hub, task.__zhero__, [definition_of(task).bind(args, kwargs)])
    elif isinstance(task, DjangoTask):
        raise TaskInvalid(
            f'{task.module_path} is a Django task: set "enqueue_on_commit": True in the OPTIONS of its backend, and '
            "call its `enqueue`"
        )
    else:
        raise TaskInvalid(f"enqueue_on_commit needs a task, not {task!r}: decorate the function with @zhero.task")
    backend = main_backend()
    database: str = (backend and backend.commit_database()) or "default"
    if not connections[database].in_atomic_block:
        return submit_sync(hub, prepared)[0].id
    prepared = prepared.deferred(hub)
    job_id = prepared.template.options.key
    if job_id is None:
        prepared.job = next(channel_of(hub).ids)
        job_id = format_job_id(prepared.job)
    send_after_commit(database, hub, lambda: submit_sync(hub, prepared), prepared.template.task, job_id)
    return job_id


def send_after_commit(database: str, hub: HubBase, send: Callable[[], object], task: str, job_id: str) -> None:
    """Call `send` after the commit of the open transaction, and log its error.

    Raises:
        NotReached: The job would have nowhere to go. The caller can still roll the transaction back.
    """
    if isinstance(hub, Producer):
        channel_of(hub).check_way()

    def send_or_log() -> None:
        try:
            send()
        except Exception as error:  # if this raised, Django would drop the transaction's remaining tasks and hooks
            if isinstance(error, TimeoutError) and id(hub) in map(id, test_nodes):
                raise  # The job is enqueued, but too slow for an inline test.
            LOG.exception("! enqueue after commit failed task=%s id=%s", task, job_id)

    transaction.on_commit(send_or_log, using=database)
