"""Extensions of Celery's worker, which zhero replaces: boot steps, and a task's own `Strategy`."""

import sys
from typing import Any

from zhero._system.errors import ConfigError

from .contract import celery, symbol_by_name

_steps: dict[type, object] = {}
"""The boot steps that this process has created. Celery's signals hold only weak references to their receivers."""


def create_boot_steps(app: Any) -> None:
    """Create the boot steps that only connect signal receivers. Call this in each process that runs tasks."""
    for step in app.steps["worker"]:
        if _needs_no_worker(step) and step not in _steps:
            _steps[step] = step(None)


def ignored_boot_steps(app: Any) -> list[str]:
    """Return the names of the boot steps that zhero does not run."""
    steps = [*(step for step in app.steps["worker"] if not _needs_no_worker(step)), *app.steps["consumer"]]
    return sorted(getattr(step, "__name__", str(step)) for step in steps)


def _needs_no_worker(step: object) -> bool:
    return step is getattr(sys.modules.get("django_structlog.celery.steps"), "DjangoStructLogInitStep", False)


def refuse_strategy(task: Any) -> None:
    """Raise `ConfigError` if a task has its own `Strategy`, which may call its function with other arguments."""
    default = celery.Task.Strategy
    if task.Strategy != default and task.Strategy is not symbol_by_name(default):
        raise ConfigError(
            f"task {task.name} cannot run on zhero, because it has its own Strategy, as with celery-batches. Make it a "
            "plain task, or leave its queue on a Celery worker with zhero.celery.move_queues"
        )
