"""Enqueue jobs when the calling thread's Django transaction commits, through the backend's outbox if it has one.

This module is not part of `zhero.django`, because a project that starts its own node never imports that package.
"""

# pyright: reportPrivateUsage=false
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from zhero._model.schema.ids import JobId, keyed_id
from zhero._model.schema.requests import Answer, Enqueue
from zhero._model.views.outboxes import RELAY_WAIT_S
from zhero._runtime.channel import require_no_event_loop
from zhero._runtime.executor.django_connections import connections_in_atomic, is_manual
from zhero._runtime.executor.django_sessions import uses_django
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.private_names import has_private_names
from zhero._system.errors import NO_MEMBER_HAS_JOB, AlreadyQueued, JobNotFound, ParamsInvalid
from zhero._system.units import Duration

from ..streams.reader import find_target
from ..tasks.django_backend import main_backend
from ..tasks.enqueue import Prepared, result_loader, submit_sync
from ..tasks.job import Job
from ..tasks.template import HubBase
from ..tasks.times import timeout_s
from ..tasks.transactions import outside_loop, runs_inside_transaction
from .after_commit import ask_or_keep


class _DeferredJob(Job[Any]):
    """The handle of a job that follows a commit. A wait before the commit raises, because it could never end.

    Attributes:
        error: What a wait raises, or None once the transaction has committed and the job is stored.
        is_in_outbox: Whether the job may still wait for its relay.
    """

    __slots__ = ("error", "is_in_outbox")

    def __init__(self, hub: HubBase, prepared: Prepared, job: JobId) -> None:
        task, key = prepared.template.task, prepared.template.options.key
        super().__init__(hub._channel, task, job, key or "", result_loader(prepared), is_known=False)
        self.is_in_outbox = False
        self.error: Exception | None = JobNotFound(
            f"{self!r} is enqueued only when its transaction commits, which has not happened: use the job after the "
            "`atomic` block, or enqueue it at once with the option `enqueue_on_commit=False`"
        )

    def commit(self, accepted: Job[Any] | None = None) -> None:
        self.error = None
        if accepted is not None:
            self._id, self._key, self.existed = accepted._id, accepted._key, accepted.existed

    def wait_accepted(self, timeout: Duration | None = None) -> None:
        require_no_event_loop("wait_accepted()", "use `await job.result()` here")
        limit_s = timeout_s(timeout)
        self._channel.run_query(self._wait_accepted(RELAY_WAIT_S if limit_s is None else min(limit_s, RELAY_WAIT_S)))

    async def _wait_accepted(self, wait_s: float = RELAY_WAIT_S) -> None:
        if self.error is not None:
            raise self.error
        if self.is_in_outbox:
            with suppress(*NO_MEMBER_HAS_JOB):  # The caller's own request also reads the history.
                await find_target(self._channel, self.id, wait_s)
            self.is_in_outbox = False


def defer(hub: HubBase, prepared: Prepared) -> list[Job[Any]]:
    """Implement `HubBase._defer`."""
    backend, template = main_backend(), prepared.template
    connections = awaited_connections(backend, is_required=bool(template.options.enqueue_on_commit))
    outbox = backend and backend.open_outbox(hub)
    if not prepared.params or not (outbox or connections):
        return []
    key = template.options.key
    ids = hub._channel.take_ids(len(prepared.params)) if key is None else [keyed_id(template.task, key)]
    prepared = replace(prepared.deferred(hub), ids=ids)
    jobs = [_DeferredJob(hub, prepared, job) for job in ids]
    if not outbox:
        send_after_commit(connections, hub, partial(_send, hub, prepared, jobs), template.task, jobs[0].id)
        return [*jobs]
    for job, data in zip(jobs, prepared.params, strict=True):  # A message finds its job by the id in a row.
        job.is_in_outbox = True
        outbox.write(hub, replace(prepared, params=[data], ids=[job._id]), job.commit)
        if not outbox.is_in_atomic:  # Django does not announce the commit of a manual transaction.
            job.commit()
    return [*jobs]


def defer_call(hub: HubBase, send: Callable[[], object], task: str, job_id: str) -> bool:
    """Implement `Hub._defer_call`."""
    if not uses_django():
        return False
    with outside_loop():
        if connections := connections_in_atomic() and awaited_connections(main_backend()):
            send_after_commit(connections, hub, send, task, job_id)
        return bool(connections)


def _send(hub: HubBase, prepared: Prepared, jobs: list[_DeferredJob]) -> None:
    async def ask(call: Enqueue) -> Answer:
        call.is_id_exposed = True
        return await ask_or_keep(hub, call)

    try:
        accepted = submit_sync(hub, prepared, ask)
    except Exception as error:
        for job in jobs:
            job.error = error
        raise
    for job, handle in zip(jobs, accepted, strict=True):
        job.commit(handle)


def awaited_connections(backend: Any, *, is_required: bool = False) -> list[Any]:
    """Return the connections whose commits a call must follow. `is_required` overrides a backend that follows none."""
    option: bool | str = True if backend is None else backend.enqueue_on_commit()
    if not (option or is_required):
        return []
    return [item for item in connections_in_atomic() if isinstance(option, bool) or item.alias == option]


def send_after_commit(connections: list[Any], hub: HubBase, send: Callable[[], object], task: str, job_id: str) -> None:
    """Call `send` when all connections have committed. The last commit raises its error, after all other hooks.

    Raises:
        NotReached: The job would have nowhere to go. The caller can still roll the transaction back.
        ParamsInvalid: Autocommit is off, so Django does not announce the commit, or `hub` stops before it.
    """
    if any(map(is_manual, connections)):
        raise ParamsInvalid(
            f"task {task}: autocommit is off, so the job cannot follow the commit of this `atomic` block: enqueue it "
            "after `transaction.commit()`, use an outbox, or pass `enqueue_on_commit=False`"
        )
    if runs_inside_transaction(hub):
        raise ParamsInvalid(
            f"task {task}: the node or client runs on an event loop inside this `atomic` block, so it cannot enqueue "
            "the job after the commit: start it before the block, or pass `enqueue_on_commit=False`"
        )
    hub._check_way()
    uncommitted = {connection.alias for connection in connections}

    def send_or_report(alias: str) -> None:
        uncommitted.discard(alias)
        if uncommitted:
            return
        try:
            send()
        except AlreadyQueued as error:  # The existing job does the work.
            LOG.warning("! duplicate job dropped task=%s id=%s: %s", task, job_id, error)
        except Exception as error:
            LOG.error("! enqueue after commit failed task=%s id=%s error=%r", task, job_id, error)
            error.add_note(f"The transaction was committed before this error of task {task}, job {job_id}.")
            raise

    for connection in connections:
        on_commit_raising_last(partial(send_or_report, connection.alias), connection)


# --- hooks ------------------------------------------------------------------------------------------------------------
# Commit hooks whose errors reach the caller, without making Django drop the transaction's remaining hooks.

_METHOD = "run_and_clear_commit_hooks"


class _HookRunner:
    """A replacement for the method with which one connection runs its commit hooks.

    Attributes:
        errors: The errors of the hooks that have run so far, or None unless the connection is running its hooks.
    """

    def __init__(self, run_hooks: Callable[[], None]) -> None:
        self._run_hooks = run_hooks
        self.errors: list[Exception] | None = None

    def __call__(self) -> None:
        outer, errors = self.errors, list[Exception]()  # A hook can commit a transaction of its own.
        self.errors = errors
        try:
            self._run_hooks()
        finally:
            self.errors = outer
        if errors:
            raise errors[0]


def on_commit_raising_last(hook: Callable[[], None], connection: Any) -> None:
    """Register a hook like `transaction.on_commit`, but raise its error only after the other hooks have run."""
    runner = getattr(connection, _METHOD, None)
    if not isinstance(runner, _HookRunner) and has_private_names(
        connection, _METHOD, otherwise="a job that cannot be enqueued after a commit drops the later hooks"
    ):
        runner = _HookRunner(getattr(connection, _METHOD))
        setattr(connection, _METHOD, runner)

    def run() -> None:
        try:
            hook()
        except Exception as error:
            if not isinstance(runner, _HookRunner) or runner.errors is None:  # A test can call the hooks itself.
                raise
            runner.errors.append(error)

    connection.on_commit(run)
