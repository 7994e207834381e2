"""Each try of a step is a unit of work in the SQLAlchemy sessions and connections that FastAPI dependencies provide.

A try that returns must have committed its writes, and the writes of a try that fails are rolled back.
"""

from __future__ import annotations

import inspect
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, NoReturn

from ..concurrency.blocking import in_thread, running_loop
from ..errors import Discard
from ..tasks.uncommitted import has_uncommitted_writes, needs_rollback, transaction_of
from .asyncio_internals import managers_inside
from .inspector import warn_once
from .state import RunState


class UnitOfWork:
    """One try of the step `name`. Create it just before the step's function is called."""

    def __init__(self, state: RunState, name: str) -> None:
        self._state = state
        self._name = name
        self._resources = _resources_of(state)
        self._earlier = [transaction_of(item) for item in self._resources if has_uncommitted_writes(item)]

    @contextmanager
    def running(self) -> Generator[None]:
        """Show to other tries that the step's function is running."""
        self._state.running_tries.add(self)
        try:
            yield
        finally:
            self._state.running_tries.discard(self)

    def require_commit(self) -> None:
        """Fail the job if the function has returned without committing."""
        for resource in filter(has_uncommitted_writes, self._resources):
            self._state.fail(
                Discard(
                    f"step {self._name} is not saved, because the {type(resource).__qualname__} of a dependency has "
                    "uncommitted writes or jobs, which a retry of the job would lose: commit before the step returns. "
                    "The dependency must not yield inside `with session.begin():`, which allows only one commit"
                )
            )

    async def roll_back(self, error: BaseException) -> None:
        """Undo what the function has left uncommitted. Fail the job if that could also undo the work of other code."""
        if not self._state.is_open():  # No further step runs, and the cleanups see why the run has ended.
            return
        for resource in self._resources:
            if not needs_rollback(resource, error):
                continue
            if transaction_of(resource) in self._earlier:
                self._fail(resource, error, "it has writes from before the step: commit them before you call the step")
            if self._state.running_tries:
                self._fail(resource, error, "another step is running: open a session inside each concurrent step")
            is_async = inspect.iscoroutinefunction(resource.rollback)
            if is_async and running_loop() is None:
                self._fail(resource, error, "the step is a plain function: write it with `async def`")
            try:
                if is_async:
                    await resource.rollback()
                elif running_loop() is None:
                    resource.rollback()
                else:
                    await in_thread("zhero-dependency", resource.rollback)
            except Exception as failure:
                self._fail(resource, error, f"the rollback has raised {failure!r}: roll back inside the step")

    def _fail(self, resource: object, error: BaseException, reason: str) -> NoReturn:
        failure = Discard(
            f"step {self._name} has raised {type(error).__name__}, and the {type(resource).__qualname__} of a "
            f"dependency cannot be rolled back, because {reason}"
        )
        failure.__cause__ = error
        self._state.fail(failure)


def _resources_of(state: RunState) -> list[Any]:
    """Return the objects of the open dependencies that may be sessions or connections."""
    dependencies = state.scope.dependencies
    resources = [value for _, value in dependencies]
    try:  # A dependency may yield another object that has the session, such as a repository.
        resources += [item for manager, _ in dependencies for item in managers_inside(manager)]
    except Exception as error:
        warn_once(f"{type(error).__name__}: {error}")
    return resources
