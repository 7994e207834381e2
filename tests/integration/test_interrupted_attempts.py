"""A job's view lists the attempts that a kill or a deploy has ended, and the log reports each start once."""

import asyncio
import logging
import signal
import subprocess
import sys
import threading

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync

pytestmark = pytest.mark.slow

WORKER = """
import sys, time, zhero

@zhero.task(name="export")
def export():
    print("running", flush=True)
    time.sleep(600)

zhero.Node([export], cluster="attempts", name="killed", data_dir=sys.argv[1]).start()
print("ready", flush=True)
time.sleep(600)
"""


@pytest.fixture
def may_end():
    event = threading.Event()
    yield event
    event.set()


@pytest.fixture
def start(may_end):
    """Yield a function that starts a node, on which the job runs until `may_end` is set unless the node is "last"."""
    nodes = []

    @zhero.task(name="export")
    def export() -> None:
        if zhero.current().node.name != "last":
            may_end.wait()

    def start(name, tasks=(export,), **settings):
        nodes.append(zhero.Node(list(tasks), cluster="attempts", name=name, **settings))
        nodes[-1].start()
        return nodes[-1]

    start.task = export
    yield start
    for node in nodes:
        node.stop(0)


def wait_until_running(node, job_id, attempt):
    until_sync(lambda: (view := node.job_sync(job_id)).stage == "running" and view.attempt == attempt)


async def stop_during_attempt(task, name, job_id, attempt, **settings):
    """Run a node on the caller's event loop, whose end also ends the job's thread."""
    async with zhero.Node([task], cluster="attempts", name=name, drain_timeout=0, **settings) as node:
        await asyncio.to_thread(wait_until_running, node, job_id, attempt)


def attempts(node, job_id):
    node.result_sync(job_id, timeout=30)
    return [(item.number, item.status, item.node, item.reason) for item in node.job_sync(job_id).attempts]


def test_attempts_on_a_killed_and_on_a_stopped_worker_are_listed(start, tmp_path, caplog):
    caplog.set_level(logging.INFO, "zhero")
    store = start("store", workers=0, data_dir=tmp_path / "store")
    job = store.enqueue_sync("export")
    with subprocess.Popen([sys.executable, "-c", WORKER, tmp_path / "killed"], stdout=subprocess.DEVNULL) as worker:
        try:
            wait_until_running(store, job.id, 1)
            assert store.job_sync(job.id).attempts == ()
        finally:
            worker.kill()
    asyncio.run(stop_during_attempt(start.task, "stopped", job.id, 2))
    start("last")
    assert attempts(store, job.id) == [
        (1, "interrupted", "killed", "its node died"),
        (2, "interrupted", "stopped", "its node stopped before the job had finished"),
        (3, "succeeded", "last", None),
    ]
    assert [caplog.text.count(f"job {word} task=export") for word in ("started", "interrupted", "snoozed")] == [3, 2, 0]


@pytest.mark.release
def test_attempt_that_the_only_node_has_left_in_a_thread_is_listed_after_its_restart(start, tmp_path):
    store = start("first", workers=0, data_dir=tmp_path)
    job = store.enqueue_sync("export")
    store.stop()
    asyncio.run(stop_during_attempt(start.task, "first", job.id, 1, data_dir=tmp_path))
    assert attempts(start("last", data_dir=tmp_path), job.id) == [
        (1, "interrupted", "first", "its node stopped before the job had finished"),
        (2, "succeeded", "last", None),
    ]


def test_attempt_on_the_only_node_is_listed_after_a_kill(start, tmp_path):
    with subprocess.Popen([sys.executable, "-c", WORKER, tmp_path], stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline() == b"ready\n"
            with zhero.Client("attempts") as client:
                job = client.enqueue_sync("export")
            assert worker.stdout.readline() == b"running\n"
        finally:
            worker.kill()
    killed, last = attempts(start("last", data_dir=tmp_path), job.id)
    assert (killed[:3], last) == ((1, "interrupted", None), (2, "succeeded", "last", None))
    assert killed[3].startswith("its node died")


@pytest.mark.release
def test_start_is_logged_and_counted_once_if_the_primary_stops_during_the_run(start, may_end, caplog):
    caplog.set_level(logging.INFO, "zhero")
    primary, worker = start("primary", workers=0), start("worker")
    job = primary.enqueue_sync("export")
    wait_until_running(primary, job.id, 1)
    primary.stop()
    wait_until_running(worker, job.id, 1)
    may_end.set()
    assert attempts(worker, job.id) == [(1, "succeeded", "worker", None)]
    assert (caplog.text.count("job started"), worker.stats_sync().totals["started"]) == (1, 1)


@pytest.mark.release
def test_attempt_on_a_frozen_worker_stays_interrupted_after_it_has_resumed(start, tmp_path):
    store = start("store", workers=0, data_dir=tmp_path / "store")
    job = store.enqueue_sync("export")
    program = WORKER.replace("def export", "async def export").replace(
        "    time.sleep(600)", "    try: await asyncio.sleep(600)\n    finally: print('ended', flush=True)"
    )
    command = [sys.executable, "-c", f"import asyncio\n{program}", tmp_path / "frozen"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as worker:
        try:
            wait_until_running(store, job.id, 1)
            worker.send_signal(signal.SIGSTOP)
            start("last")
            expected = attempts(store, job.id)
            worker.send_signal(signal.SIGCONT)
            assert b"ended\n" in worker.stdout
            until_sync(lambda: sum(member.standing == "alive" for member in store.members()) == 3)
            assert attempts(store, job.id) == expected
            assert expected[0] == (1, "interrupted", "killed", "its node died")
        finally:
            worker.kill()


UNREPEATABLE = """
import sys, time, zhero

@zhero.step
def fetch(): ...

@zhero.task(name="export", delivery=sys.argv[2])
def export():
    fetch()
    print("running", flush=True)
    time.sleep(600)

node = zhero.Node([export], cluster="attempts", name="first", data_dir=sys.argv[1])
node.start()
print("ready", flush=True)
input()
node.stop(0)
print("stopped", flush=True)
"""


def has_export(hub):
    return any("export" in member.tasks for member in hub.status_sync().members)


@pytest.mark.parametrize("has_peer", variants([True, False], in_ci=[True]))
@pytest.mark.parametrize("is_killed", variants([True, False], in_ci=[True]))
@pytest.mark.parametrize("ending", variants(["cancelled", "lost"], in_ci=["cancelled"]))
def test_attempt_of_a_job_that_cannot_run_again_names_its_end(ending, is_killed, has_peer, start, tmp_path):
    store = start("store", (), workers=0, data_dir=tmp_path / "store") if has_peer else None
    delivery = "at_most_once" if ending == "lost" else "at_least_once"
    command = [sys.executable, "-c", UNREPEATABLE, tmp_path / "first", delivery]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline() == b"ready\n"
            with zhero.Client("attempts") as client:
                until_sync(lambda: has_export(store or client))
                job = (store or client).enqueue_sync("export")
                assert worker.stdout.readline() == b"running\n"
                assert ending == "lost" or client.cancel_sync(job.id)
            if not is_killed:
                worker.stdin.write(b"\n")
                worker.stdin.flush()
                assert worker.stdout.readline() == b"stopped\n"
                assert worker.wait(30) == 0
        finally:
            worker.kill()
    node = store or start("last", data_dir=tmp_path / "first")
    until_sync(lambda: node.job_sync(job.id).status == ending)
    view = node.job_sync(job.id)
    (attempt,) = view.attempts
    assert attempt.reason == ("its node died" if is_killed else "its node stopped before the job had finished")
    assert view.node == attempt.node == (None if is_killed and not has_peer else "first")


@pytest.mark.release
def test_attempt_that_has_saved_a_step_is_known_to_have_started(start, tmp_path):
    for count in (1, 2):
        command = [sys.executable, "-c", UNREPEATABLE, tmp_path, "at_least_once"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
            try:
                if count == 1:
                    assert worker.stdout.readline() == b"ready\n"
                    with zhero.Client("attempts") as client:
                        job = client.enqueue_sync("export")
                assert b"running\n" in worker.stdout
                with zhero.Client("attempts") as client:
                    client.history_sync()  # This writes the record of the first attempt.
            finally:
                worker.kill()
    last = start("last", data_dir=tmp_path)
    first, second = until_sync(lambda: len(found := last.job_sync(job.id).attempts) >= 2 and found[:2])
    assert first.reason == "its node died"
    assert second.reason == "its node died; it is not known whether the job had started"  # It saved nothing.


@pytest.mark.release
@pytest.mark.anyio
async def test_job_that_a_deploy_has_interrupted_does_not_look_cancelled():
    @zhero.task
    async def watch() -> None:
        await asyncio.Event().wait()

    async with zhero.Node([watch], workers=0, drain_timeout=0) as store:
        job = await watch.on(store).enqueue()
        async with zhero.Node([watch], drain_timeout=0):
            await until(lambda: has_stage(job, "running"))
        await until(lambda: has_stage(job, "waiting"))
        assert (await job.view()).status == "interrupted"


async def has_stage(job, stage):
    return (await job.view()).stage == stage
