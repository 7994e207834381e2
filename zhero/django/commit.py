"""Enqueue a job or send a message when Django's current transaction commits."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

from ..channel import channel_of, require_no_event_loop
from ..core.schema.stored_as_jobs import MESSAGE_TASK
from ..diagnostics.logger import LOG
from ..errors import AlreadyQueued, TaskInvalid
from ..outbox.messages import prepare_message
from ..producer.after_commit import ask_or_keep
from ..producer.producer import Producer
from ..steps.messages import Message
from ..steps.sending import deliver
from ..tasks.deferred_calls import prepare_call, reserve_id
from ..tasks.django_backend import main_backend
from ..tasks.enqueue import submit_sync
from ..tasks.flow import Flow
from ..tasks.task import Task
from ..tasks.template import HubBase
from .contract import Task as DjangoTask
from .contract import connections
from .hooks import on_commit_raising_last

T = TypeVar("T")


def enqueue_on_commit(task: Task | Flow, /, *args: Any, **kwargs: Any) -> str:
    """Enqueue a native task or a workflow when the current transaction commits, and discard it at a rollback.

    Outside a transaction, the job is enqueued at once. With the backend's option `outbox`, the job is stored in the
    transaction. Without it, the job is lost if the process dies just after the commit. A job that the cluster refuses
    then waits in the journal's inbox, or else the commit raises the error. `docs/reference/transactions.md` has the
    rules.

    Example:
        ```python
        with transaction.atomic():
            order = Order.objects.create()
            zhero.django.enqueue_on_commit(send_receipt.options(run_in=timedelta(minutes=1)), order.id)
        ```

    Args:
        task: A task, with any job options, or a `Flow`.
        *args: Positional arguments for the task. They are checked and encoded during this call.
        **kwargs: Keyword arguments for the task.

    Returns:
        The id of the job. Without an outbox, no job has this id if the job turns out to be a duplicate under `unique`.

    Raises:
        TaskInvalid: `task` is neither a native task nor a workflow.
        ParamsInvalid: The arguments do not match the task, cannot be encoded or are too large.
        ImproperlyConfigured: The database or the table of its outbox does not exist.
        ZheroError: One of the errors that `Task.enqueue_sync` lists, if it is known before the commit.
    """
    # A transaction belongs to the thread that runs the ORM calls.
    require_no_event_loop("enqueue_on_commit()", "call it in the synchronous function that opens the transaction")
    if isinstance(task, DjangoTask):
        raise TaskInvalid(
            f'{cast("Any", task).module_path} is a Django task: set "outbox" or "enqueue_on_commit" to True in the '
            "OPTIONS of its backend, and call its `enqueue`"
        )
    hub, prepared = prepare_call("enqueue_on_commit", task, args, kwargs)
    backend = main_backend()
    database: str = (backend and backend.commit_database()) or "default"
    outbox = backend and backend.open_outbox(hub)
    if not outbox and not connections[database].in_atomic_block:
        return submit_sync(hub, prepared)[0].id
    prepared = prepared.deferred(hub)
    job_id = reserve_id(hub, prepared)
    if outbox:
        outbox.write(hub, prepared)
        return job_id
    send = partial(submit_sync, hub, prepared, partial(ask_or_keep, hub))
    send_after_commit(database, hub, send, prepared.template.task, job_id)
    return job_id


def send_on_commit(message: Message[T], job_id: str, value: T, *, key: str | int = "") -> None:
    """Send a message to a job when the current transaction commits, and discard it at a rollback.

    Outside a transaction, the message is sent at once. With the backend's option `outbox`, it is stored in the
    transaction. Without it, the message is lost if the process dies just after the commit, and the commit raises the
    error of a message that cannot be sent.

    Example:
        ```python
        with transaction.atomic():
            order.save()
            zhero.django.send_on_commit(payment, order.job_id, amount)
        ```

    Args:
        message: A plain or queued `Message`.
        job_id: The id of the job. This transaction or an earlier one may have enqueued the job.
        value: The value, which is checked and encoded during this call.
        key: The key, as in `Message.send`.

    Raises:
        TaskInvalid: `message` is not a `Message`.
        ParamsInvalid: The value does not fit the message's type, or is too large.
        NotRunning: An event loop is running in this thread.
        ZheroError: Outside a transaction, any error that `Message.send` raises.
    """
    require_no_event_loop("send_on_commit()", "call it in the synchronous function that opens the transaction")
    hub, sending = prepare_message("send_on_commit", message, job_id, value, key)
    backend, channel = main_backend(), channel_of(hub)
    database: str = (backend and backend.commit_database()) or "default"
    if outbox := backend and backend.open_outbox(hub):
        outbox.write_message(hub, sending)
    elif connections[database].in_atomic_block:
        send_after_commit(database, hub, lambda: channel.run_sync(deliver(channel, sending)), MESSAGE_TASK, job_id)
    else:
        channel.run_sync(deliver(channel, sending))


def send_after_commit(database: str, hub: HubBase, send: Callable[[], object], task: str, job_id: str) -> None:
    """Call `send` after the commit of the open transaction. The commit raises its error, after all other hooks.

    Raises:
        NotReached: The job would have nowhere to go. The caller can still roll the transaction back.
    """
    if isinstance(hub, Producer):
        channel_of(hub).check_way()

    def send_or_report() -> None:
        try:
            send()
        except AlreadyQueued as error:  # The existing job does the work.
            LOG.warning("! duplicate job dropped task=%s id=%s: %s", task, job_id, error)
        except Exception as error:
            LOG.error("! enqueue after commit failed task=%s id=%s error=%r", task, job_id, error)
            error.add_note(f"The transaction was committed before this error of task {task}, job {job_id}.")
            raise

    on_commit_raising_last(send_or_report, database)
