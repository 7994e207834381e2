"""Commit hooks whose errors reach the caller, without making Django drop the transaction's remaining hooks."""

from collections.abc import Callable
from typing import Any

from zhero._system.diagnostics.private_names import has_private_names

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
