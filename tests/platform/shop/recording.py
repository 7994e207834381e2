"""Append events to the run log, which the checker reads.

Each recorded event includes the rules that apply to it, so the checker needs no change for these rules:

- `running(task, key, ...)`: `limit=[name, count]`, `rate=per_second`, `resumed_from=checkpoint`, `in_child=True` for a
  process job, `handles=task` for a failure handler.
- `accepting(task, key, ...)`: `delay_s`, `expires_s`, `in_order=True`, and `expect`: `run` (the default), `stored`,
  `dead`, `everywhere` or `anything`.
- `return follow_up(route, argument, after_s)`: sends a second request to another instance.
"""

import contextlib
import logging
import os
import time
import uuid

from tests.support.run_log import append_events


class PlannedFailure(Exception):
    """An error that a task raises on purpose."""


def process():
    """Return the name of this server process. A child that runs a job inherits the name of its parent."""
    return os.environ.get("SHOP_PROCESS", "")


def record(event, **fields):
    append_events(os.environ["SHOP_EVENTS"], event, process(), fields)


@contextlib.contextmanager
def running(task, key, **rules):
    """Record the start and the end of one run of a job, with the rules that the checker applies to it."""
    run = uuid.uuid4().hex[:12]
    record("start", run=run, task=task, key=str(key), **rules)
    try:
        yield
    except BaseException as error:
        outcome = "failed" if isinstance(error, Exception) else "interrupted"
        record("end", run=run, outcome="planned" if isinstance(error, PlannedFailure) else outcome, error=repr(error))
        raise
    record("end", run=run, outcome="done")


@contextlib.contextmanager
def accepting(task, *keys, expect="run", delay_s=0.0, **rules):
    """Record jobs as accepted if the block, which enqueues them, does not raise.

    That a job may fail is recorded before the block, because the job still runs if this process is killed in it.
    """
    if expect in ("dead", "anything"):
        for key in keys:
            record("may_fail", task=task, key=str(key))
    sent = time.monotonic()
    yield
    for key in keys:
        record("accepted", task=task, key=str(key), expect=expect, sent=sent, due=sent + delay_s, **rules)


class WarningRecorder(logging.Handler):
    def emit(self, entry):
        record("log", message=logging.Formatter().format(entry))


def begin_process():
    """Name this server process, send its log to a file and record its warnings. Return the name."""
    name = os.environ["SHOP_PROCESS"] = f"{os.environ['SHOP_INSTANCE']}-{os.getpid()}"
    logging.basicConfig(
        level=logging.INFO,
        format="%(asctime)s %(process)d %(levelname)s %(message)s",
        handlers=[logging.FileHandler(os.environ["SHOP_LOG"]), WarningRecorder(logging.WARNING)],
    )
    return name


def record_up():
    """Record that this process has started its node and can serve requests."""
    record("up", instance=os.environ["SHOP_INSTANCE"], pid=os.getpid())
