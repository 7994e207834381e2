"""Find a Django task in a child process. `TaskSource.finder` names this module."""

from .backend import configured_processes
from .definition import BackendTask


def find_task(path: str) -> BackendTask | None:
    """Return the zhero task for the Django task with this path, whose module has been imported."""
    return next((task for process in configured_processes() if (task := process.find(path)) is not None), None)
