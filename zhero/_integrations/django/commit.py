"""Enqueue a job or send a message when Django's current transaction commits."""

from typing import Any, cast, overload

from zhero._api.commits.django_commit import awaited_connections, send_after_commit
from zhero._api.steps.messages import Message
from zhero._api.steps.sending import deliver
from zhero._api.tasks.deferred_calls import prepare_call
from zhero._api.tasks.django_backend import main_backend
from zhero._api.tasks.flow import Flow
from zhero._api.tasks.task import HasApiParamsRun, HasRun
from zhero._api.tasks.transactions import submit_or_defer_sync
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._runtime.channel import channel_of, require_no_event_loop
from zhero._system.errors import TaskInvalid

from ..outbox.messages import prepare_message
from .contract import Task as DjangoTask


@overload
def enqueue_on_commit(task: Flow, /) -> str: ...
@overload
def enqueue_on_commit[**P](task: HasRun[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str: ...
@overload
def enqueue_on_commit(task: HasApiParamsRun[Any], /, *args: Any, **kwargs: Any) -> str: ...
def enqueue_on_commit(task: object, /, *args: Any, **kwargs: Any) -> str:
    """Enqueue a native task or a workflow like `enqueue_sync` with `enqueue_on_commit=True`, and return the job's id.

    Raises:
        TaskInvalid: `task` is neither a native task nor a workflow.
        ZheroError: One of the errors that `Task.enqueue_sync` lists.
    """
    # A transaction belongs to the thread that runs the ORM calls.
    require_no_event_loop("enqueue_on_commit()", "call it in the synchronous function that opens the transaction")
    if isinstance(task, DjangoTask):
        raise TaskInvalid(f"{cast('Any', task).module_path} is a Django task: call its `enqueue`")
    hub, prepared = prepare_call("enqueue_on_commit", task, args, kwargs)
    prepared.template = prepared.template.with_options({"enqueue_on_commit": True})
    return submit_or_defer_sync(hub, prepared)[0].id


def send_on_commit[T](message: Message[T], job_id: str, value: T, *, key: str | int = "") -> None:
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
    connections = awaited_connections(backend, is_required=True)
    if outbox := backend and backend.open_outbox(hub):
        outbox.write_message(hub, sending)
    elif connections:
        send_after_commit(connections, hub, lambda: channel.run_sync(deliver(channel, sending)), MESSAGE_TASK, job_id)
    else:
        channel.run_sync(deliver(channel, sending))
