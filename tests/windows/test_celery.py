"""Celery's tasks in child processes that are fresh interpreters, as on macOS and Windows."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.waiting import PATIENCE_S
from tests.windows.consoles import console

pytestmark = pytest.mark.release
pytest.importorskip("celery")

APPLICATION = """
import os, pathlib, time
from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("shop", broker="zhero://", backend=f"file://{pathlib.Path.cwd().as_posix()}")
initialized_in = []
signals.worker_init.connect(lambda **_: initialized_in.append(os.getpid()), weak=False)

@app.task
def is_initialized():
    return initialized_in == [os.getpid()]

@app.task(soft_time_limit=0.1)
def exceeds_soft_limit():
    try:
        time.sleep(1000)
    except SoftTimeLimitExceeded:
        return "caught"

@app.task(soft_time_limit=1000)
def is_revoked():
    try:
        pathlib.Path("began").touch()
        time.sleep(1000)
    except BaseException as error:
        print("raised", type(error).__name__, flush=True)
        raise
"""

SCRIPT = """
import pathlib, shop
from tests.support.waiting import until_sync
from tests.windows.consoles import running
from zhero.celery import CeleryNode
from zhero._system.os import forks

forks.CAN_FORK = False
with running(CeleryNode(shop.app, workers=1)):
    print("initialized", shop.is_initialized.delay().get())
    print("soft limit", shop.exceeds_soft_limit.delay().get())
    result = shop.is_revoked.delay()
    until_sync(pathlib.Path("began").exists)
    result.revoke(terminate=True)
    until_sync(lambda: "raised" in pathlib.Path("console.log").read_text())
"""


def test_child_sends_worker_init_and_tells_soft_limits_from_revocations() -> None:
    Path("shop.py").write_text(APPLICATION)
    with console("-c", SCRIPT) as script:
        assert script.process.wait(2 * PATIENCE_S) == 0
        assert {"initialized True", "soft limit caught", "raised Interrupted"} <= {*script.output.splitlines()}
