"""The life cycle of a child process: its event loop, its index, its exit functions and its log handlers."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.integration.test_child_programs import run

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="children are forked only on Linux")]

START = """
import glob, os, time, zhero, jobs
if __name__ == "__main__":
    node = zhero.Node([jobs], data_dir="none", workers=2)
    node.start()
"""

LOOP_JOBS = """
import asyncio, atexit, zhero
@zhero.on_child_start
def connect():
    global loop
    loop = asyncio.get_event_loop()
    atexit.register(lambda: loop.run_until_complete(close()))
async def close():
    print("closed")
async def keep_alive():
    try:
        await asyncio.sleep(1000)
    finally:
        print("cancelled")
@zhero.task(executor="process")
async def uses_loop():
    global background
    background = globals().get("background") or asyncio.create_task(keep_alive())
    await asyncio.sleep(0)
    return asyncio.get_running_loop() is loop and not background.done(), zhero.current().job_id
@zhero.task(executor="process")
def runs_own_loop():
    asyncio.run(asyncio.sleep(0))
"""


def test_child_starts_on_demand_keeps_its_loop_and_cleans_up_at_the_stop(tmp_path: Path) -> None:
    main = f"""{START}
    node.status_sync()
    print([pid for path in glob.glob("/proc/self/task/*/children") for pid in open(path).read().split()], flush=True)
    for _ in range(2):
        job = jobs.uses_loop.enqueue_sync()
        print(list(job.result_sync(50)) == [True, job.id], flush=True)
        jobs.runs_own_loop.enqueue_sync().result_sync(50)
    node.stop()
    print("stopped")
"""
    assert run(tmp_path, jobs=LOOP_JOBS, main=main)[0] == ["[]", "True", "True", "closed", "cancelled", "stopped"]


@pytest.mark.release
def test_replacement_gets_the_index_of_a_child_that_has_exited(tmp_path: Path) -> None:
    jobs = """
import atexit, fcntl, os, time, zhero
@zhero.on_child_start
def claim():
    global device
    device = open(f"device-{zhero.child_index()}", "w")
    fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
    atexit.register(time.sleep, 0.1)
@zhero.task(executor="process", jobs_per_child=1)
def meet(number):
    open(f"began-{number}", "w").close()
    while not os.path.exists(f"began-{number ^ 1}"):
        time.sleep(0.01)
    return zhero.child_index()
@zhero.task(executor="process")
def crash():
    os._exit(1)
"""
    main = f"""{START}
    for pair in ((0, 1), (2, 3), (4, 5)):
        print(sorted(job.result_sync(50) for job in [*map(jobs.meet.enqueue_sync, pair)]))
        try:
            pair == (2, 3) and jobs.crash.enqueue_sync().result_sync(50)
        except zhero.JobCrashed:
            pass
    print(zhero.child_index())
"""
    assert run(tmp_path, jobs=jobs, main=main)[0] == ["[0, 1]"] * 3 + ["None"]


@pytest.mark.release
def test_buffering_and_rotating_handlers_write_each_line_once(tmp_path: Path) -> None:
    jobs = """
import logging.handlers, time, zhero
class WithIndex(logging.Formatter):
    def format(self, record):
        return f"{record.getMessage()} {zhero.child_index() is not None}"
def rotating(name):
    handler = logging.handlers.RotatingFileHandler(name, maxBytes=300, backupCount=100)
    handler.setFormatter(WithIndex())
    return handler
log = logging.getLogger("shop")
log.handlers = [rotating("direct"), logging.handlers.MemoryHandler(1000, target=rotating("buffered"))]
@zhero.task(executor="process", jobs_per_child=2)
def convert(first):
    for number in range(first, first + 20):
        log.warning("%d", number)
@zhero.task(executor="process", timeout=0.2)
def hang():
    try:
        time.sleep(1000)
    finally:
        log.warning("100")
"""
    main = f"""{START}
    try:
        jobs.hang.enqueue_sync().result_sync(50)
    except zhero.JobTimedOut:
        for job in [*map(jobs.convert.enqueue_sync, range(0, 100, 20))]:
            job.result_sync(50)
"""
    run(tmp_path, jobs=jobs, main=main)
    for name in ("direct", "buffered"):
        files = [*tmp_path.glob(f"{name}*")]
        lines = [line for file in files for line in file.read_text().splitlines()]
        assert sorted(lines) == sorted(f"{number} True" for number in range(101))
        assert max(file.stat().st_size for file in files) <= 300


@pytest.mark.release
def test_node_warns_if_a_child_cannot_patch_the_logging_module(tmp_path: Path) -> None:
    jobs = """
import logging.handlers, zhero
logging.basicConfig(handlers=[logging.handlers.RotatingFileHandler("log")])
logging.handlers.TimedRotatingFileHandler.emit = logging.FileHandler.emit
logging.Logger.handle = lambda self, record, call=logging.Logger.callHandlers: call(self, record)
@zhero.task(executor="process")
def convert():
    pass
"""
    main = f"""{START}
    jobs.convert.enqueue_sync().result_sync(50)
    node.stop()
"""
    run(tmp_path, jobs=jobs, main=main)
    log = (tmp_path / "log").read_text()
    assert "do not reach the node's handlers" in log
    assert "may rotate the node's log files" in log
