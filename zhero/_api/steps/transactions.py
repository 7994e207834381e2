"""Each try of a step is a unit of work in the SQLAlchemy sessions and connections of a job with FastAPI dependencies.

A try that returns must have committed its writes, and the writes of a try that fails are rolled back.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from zhero._system.concurrency.blocking import running_loop
from zhero._system.errors import Discard

from ..tasks.uncommitted import (
    CURRENT_TRY,
    call_database,
    has_only_read,
    has_uncommitted_writes,
    is_async,
    is_private,
    resource_of,
    rolls_back_outer_transaction,
    watched_sessions,
)
from .asyncio_internals import managers_inside
from .inspector import warn_once
from .state import RunState

_EARLIER_WRITES = "it has writes from before the step: commit them before you call the step"
_EARLIER_STATE = (
    "its transaction may have a setting or a lock from before the step: commit before you call the step, and apply "
    "settings and locks inside the step or in an `after_begin` listener"
)
_OUTER_TRANSACTION = (
    "it has joined the transaction of a connection: commit that transaction before you create the session, or pass "
    '`join_transaction_mode="create_savepoint"`'
)


class UnitOfWork:
    """One try of the step `name`. Await `begin` just before the step's function is called."""

    def __init__(self, state: RunState, name: str) -> None:
        self._state = state
        self._name = name
        self._obstacles: dict[object, str] = {}  # why a transaction from before the try must not be rolled back

    async def begin(self) -> None:
        """Record the open transactions that have more than plain reads."""
        for resource in _resources_of(self._state):
            transaction = resource.get_transaction()
            if await _needs_rollback(resource):
                self._obstacles[transaction] = _EARLIER_WRITES
            elif not has_only_read(resource):
                self._obstacles[transaction] = _EARLIER_STATE

    @contextmanager
    def running(self) -> Generator[None]:
        """Show to other tries that the step's function is running."""
        self._state.running_tries.add(self)
        token = CURRENT_TRY.set(self)
        try:
            yield
        finally:
            self._state.running_tries.discard(self)
            with suppress(ValueError):  # A coroutine that is being closed may be in another context.
                CURRENT_TRY.reset(token)

    def done(self) -> bool:
        """Return whether the step's function has ended."""
        return self not in self._state.running_tries

    async def require_commit(self) -> None:
        """Fail the job if the function has returned without committing."""
        for resource in _resources_of(self._state):
            try:
                if not await has_uncommitted_writes(resource):
                    continue
                problem = (
                    "has uncommitted writes or jobs, which a retry of the job would lose: commit before the step "
                    "returns. The dependency must not yield inside `with session.begin():`, which allows only one "
                    "commit"
                )
            except Exception as error:
                problem = f"has an unusable transaction ({error!r}): commit or roll back before the step returns"
            self._state.fail(Discard(f"step {self._name} is not saved, because {_describe(resource)} {problem}"))

    async def roll_back(self, error: BaseException) -> None:
        """Undo what the function has left uncommitted. Fail the job if that could also undo the work of other code."""
        if not (
            self._state.is_open() or self._state.is_cancelled
        ):  # No further step runs, and the cleanups see why the run has ended.
            return
        for resource in _resources_of(self._state):
            if not await _needs_rollback(resource):
                continue
            if (obstacle := self._obstacles.get(resource.get_transaction())) is not None:
                self._fail(resource, error, obstacle)
            if rolls_back_outer_transaction(resource):
                self._fail(resource, error, _OUTER_TRANSACTION)
            if self._state.running_tries and not is_private(resource, self):
                self._fail(resource, error, "another step is running: open a session inside each concurrent step")
            if is_async(resource) and running_loop() is None:
                self._fail(resource, error, "the step is a plain function: write it with `async def`")
            try:
                await call_database(resource.rollback, has_async_driver=is_async(resource))
            except Exception as failure:
                self._fail(resource, error, f"the rollback has raised {failure!r}: roll back inside the step")

    def _fail(self, resource: object, error: BaseException, reason: str) -> NoReturn:
        failure = Discard(
            f"step {self._name} has raised {type(error).__name__}, and {_describe(resource)} cannot be rolled back, "
            f"because {reason}"
        )
        failure.__cause__ = error
        self._state.fail(failure)


async def _needs_rollback(resource: Any) -> bool:
    """Return whether a session or a connection has writes, or is unusable after a failed flush or statement."""
    if (transaction := resource.get_transaction()) is None:
        return False
    try:
        return not transaction.is_active or await has_uncommitted_writes(resource)
    except Exception:
        return True


def _describe(resource: object) -> str:
    return f"the job's {'Async' * is_async(resource)}{type(resource).__qualname__}"


def _resources_of(state: RunState) -> list[Any]:
    """Return the sessions of the job and the connections of its open dependencies that have a transaction."""
    dependencies = state.scope.dependencies
    values = [*watched_sessions(), *[value for _, value in dependencies]]
    try:  # A dependency may yield another object that has the connection, such as a repository.
        values += [item for manager, _ in dependencies for item in managers_inside(manager)]
    except Exception as error:
        warn_once(f"{type(error).__name__}: {error}")
    resources = dict.fromkeys(map(resource_of, values))
    return [item for item in resources if item is not None and item.get_transaction() is not None]
