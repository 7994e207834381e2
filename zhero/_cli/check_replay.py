"""`zhero check-replay`: list the unfinished jobs of an export that the current code would fail."""

import argparse
import importlib
import os
import sys
from pathlib import Path

from zhero._api.exports.contents import no_progress
from zhero._api.exports.file_format import read_export
from zhero._api.node.node import Node
from zhero._api.replay_check import next_runs
from zhero._api.tasks.loader import integration_tasks, load
from zhero._api.tasks.task import Task
from zhero._runtime.settings import resolve as settings
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import ConfigError
from zhero.testing import check_runs, override_node

from .exports import STANDARD_STREAM
from .output import pluralize
from .run import import_node


def check_replay(args: argparse.Namespace) -> bool:
    """Print the jobs that would fail, and return whether there is none."""
    runs = next_runs(read_export(sys.stdin.buffer if args.file == STANDARD_STREAM else Path(args.file), no_progress))
    sys.path.insert(0, str(Path.cwd()))
    with override_node(workers=0):  # An application may start its node while it is imported.
        has_django = args.tasks is None and _set_up_django()
        failures = check_runs(runs, _find_tasks(args.tasks), (), args.timeout, with_django=has_django)
    for failure in failures:
        print(printable(f"{failure.job_id}  {failure.task}  {failure.error}"))
    print(f"checked {pluralize(len(runs), 'job')}: {len(failures) or 'none'} would fail")
    return not failures


def _find_tasks(given: str | None) -> Node | list[Task]:
    if given is not None and ":" in given and not Path(given).exists():
        return import_node(given)
    default = (Path("tasks"),) if Path("tasks").exists() else ()
    paths = settings.resolve(tasks=None if given is None else [given]).tasks or default
    return [*load(paths), *integration_tasks.values()]


def _set_up_django() -> bool:
    """Set up the Django project that the environment names, and return whether there is one."""
    if not (module := os.environ.get("DJANGO_SETTINGS_MODULE")):
        return False
    try:
        importlib.import_module("django").setup()
    except Exception as error:  # Application code can raise anything.
        raise ConfigError(f"cannot set up Django with {module}: {type(error).__name__}: {error}") from error
    return True
