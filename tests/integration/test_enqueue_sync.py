"""Tests of `enqueue_sync`: through the node of this process, through a running node, and through the journal."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until_sync
from zhero._api.client import session
from zhero._api.commits.inbox_writer import InboxWriter
from zhero._runtime.client.link import NodeLink
from zhero._runtime.discovery.secrets import generate
from zhero._runtime.storage.inbox import reader, relay
from zhero._system.os.locks import try_lock
from zhero.testing import TestNode

pytestmark = pytest.mark.slow

TIMEOUT_S = 30
RUNS: list[object] = []

TASKS = """
import os, sys, time, zhero

@zhero.task(name="where")
def where(label: str = "") -> int:
    return os.getpid()
"""
SERVER = f"""{TASKS}
node = zhero.Node([where], solo_after=0.1)
node.start()
where.enqueue_sync()
print("ready", flush=True)
sys.stdin.read()
"""


@dataclass
class Point:
    x: int


@zhero.task
def note(value: object) -> object:
    RUNS.append(value)
    return value


@zhero.task(name="where")
def where(label: str = "") -> int:
    RUNS.append(label)
    return os.getpid()


@zhero.task(in_order=True)
def in_order(value: int) -> None:
    RUNS.append(value)


@zhero.task(unique=True)
def once(value: str) -> str:
    RUNS.append(value)
    return value


@zhero.task(frequency="1d")
def daily() -> None:
    RUNS.append("daily")


@zhero.task(executor="process")
def in_child() -> list[object]:
    jobs = note.enqueue_sync("by task"), zhero.enqueue_sync("note", {"value": "by name"})
    return [job.result_sync(TIMEOUT_S) for job in jobs]


@pytest.fixture(autouse=True)
def project(own_runtime_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Make an empty project the working directory, and return its data directory."""
    (tmp_path / "zhero.toml").write_text('cluster = "shop"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ZHERO_DATA_DIR")
    RUNS.clear()
    yield tmp_path / ".zhero" / "shop"
    session.close_sessions()


@contextmanager
def running(*tasks: Any, **settings: Any) -> Iterator[zhero.Node]:
    node = zhero.Node(tasks or [note, where, in_order, once], **{"solo_after": 0.1, **settings})
    node.start()
    try:
        yield node
    finally:
        node.stop()


@pytest.fixture
def inbox(project: Path) -> Path:
    """Start and stop a node, so that jobs may be written to the journal. Return the directory in which they wait."""
    with running():
        pass
    return project / "inbox"


@contextmanager
def server() -> Iterator[subprocess.Popen[str]]:
    Path("server.py").write_text(SERVER)
    with subprocess.Popen(
        [sys.executable, "server.py"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as run:
        try:
            assert run.stdout is not None
            assert run.stdout.readline() == "ready\n"
            yield run
        finally:
            run.kill()


def start_script(code: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-c", f"import zhero\n{code}"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def output_of(script: subprocess.Popen[str]) -> str:
    output, errors = script.communicate(timeout=TIMEOUT_S)
    assert (script.returncode, errors) == (0, "")
    return output


def waiting(inbox: Path) -> list[Path]:
    return sorted(inbox.glob("*"))


def make_an_hour_old(inbox: Path) -> None:
    for file in waiting(inbox):
        called_at_ns, _, rest = file.name.partition("-")
        file.rename(inbox / f"{int(called_at_ns) - 3600 * 10**9}-{rest}")


def finish_all(node: zhero.Node, inbox: Path) -> None:
    until_sync(lambda: not waiting(inbox) and not node.all_jobs_sync())


# --- through the node of this process ---------------------------------------------------------------------------------


def test_every_form_of_task_can_be_enqueued() -> None:
    class Double(zhero.Task):
        name = "double"

        def run(self, point: Point) -> Point:
            return Point(2 * point.x)

    class Mailer:
        @zhero.task
        async def send(self, to: str) -> str:
            return to

    double, mailer = Double(), Mailer()
    from_dict = zhero.task_from(
        {
            "name": "echo",
            "description": "echo",
            "scope": "any",
            "frequency": 0,
            "run": lambda api, params: params["text"],
        }
    )
    with running(note, double, mailer.send, from_dict):
        assert double.enqueue_sync(Point(2)).result_sync(TIMEOUT_S) == Point(4)
        assert mailer.send.enqueue_sync("ann").result_sync(TIMEOUT_S) == "ann"
        assert from_dict.enqueue_sync(text="hi").result_sync(TIMEOUT_S) == "hi"
        assert zhero.enqueue_sync("note", {"value": 1}, priority=3).result_sync(TIMEOUT_S) == 1
        first, second = (note.options(id="seven").enqueue_sync(7) for _ in range(2))
        assert (first.id, first.existed, second.existed) == ("seven", False, True)


@pytest.mark.release
def test_job_enqueues_through_its_own_node_when_the_process_has_two() -> None:
    @zhero.task
    def outer() -> object:
        return note.enqueue_sync("inner").result_sync(TIMEOUT_S)

    with running(outer, note, workers=1) as node, running(cluster="other"):
        assert outer.on(node).enqueue_sync().result_sync(TIMEOUT_S) == "inner"
        with pytest.raises(zhero.NotBound, match="2 nodes are running"):
            note.enqueue_sync(1)


@pytest.mark.release
def test_job_in_a_child_process_enqueues_through_its_node() -> None:
    # The child could not find this node as a client, because it does not know the runtime directory.
    with running(in_child, note, runtime_dir="elsewhere", workers=1):
        assert in_child.enqueue_sync().result_sync(TIMEOUT_S) == ["by task", "by name"]


def test_inline_test_node_runs_the_job_during_the_call() -> None:
    node = TestNode([note], inline=True)
    node.start()
    try:
        note.enqueue_sync(1)
        assert RUNS == [1]
    finally:
        node.stop()


def test_refusal_by_the_node_is_raised_and_nothing_goes_to_the_journal(inbox: Path) -> None:
    with running(daily), pytest.raises(zhero.TaskNotFound):
        note.enqueue_sync(1)
    assert not waiting(inbox)


def test_call_on_an_event_loop_is_refused(inbox: Path) -> None:
    async def main() -> None:
        with pytest.raises(zhero.NotRunning, match=r"await task\.enqueue"):
            note.enqueue_sync(1)
        assert not waiting(inbox)
        await asyncio.to_thread(note.enqueue_sync, 2)

    asyncio.run(main())
    assert len(waiting(inbox)) == 1


# --- through a running node -------------------------------------------------------------------------------------------


def test_jobs_go_to_the_server_then_to_the_journal_then_to_the_next_server(project: Path) -> None:
    with server() as first:
        assert where.enqueue_sync().result_sync(TIMEOUT_S) == first.pid
        assert not waiting(project / "inbox")
        with pytest.raises(zhero.TaskNotFound):
            note.enqueue_sync(1)
        first.communicate(timeout=TIMEOUT_S)
    job = where.enqueue_sync()
    assert len(waiting(project / "inbox")) == 1
    with server() as second:
        assert job.result_sync(TIMEOUT_S) == where.enqueue_sync().result_sync(TIMEOUT_S) == second.pid


@pytest.mark.release
def test_killed_server_does_not_keep_jobs_from_the_journal(project: Path) -> None:
    with server():
        pass
    where.enqueue_sync()
    assert len(waiting(project / "inbox")) == 1


def test_call_that_a_node_may_have_received_is_not_written_to_the_journal(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "IDLE_S", TIMEOUT_S)
    with server() as process:
        where.enqueue_sync()
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        # The process dies once the call has been sent to it.
        send = NodeLink.ask

        async def send_and_kill(client: Any, call: Any) -> Any:
            asyncio.get_running_loop().call_soon(process.kill)
            return await send(client, call)

        monkeypatch.setattr(NodeLink, "ask", send_and_kill)
        with pytest.raises(zhero.NotReached, match=r"unknown whether job [0-9a-f]{32} of task where was enqueued"):
            where.enqueue_sync()
    assert not waiting(project / "inbox")


@pytest.mark.release
def test_running_node_with_another_secret_is_not_bypassed(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with server():
        monkeypatch.setattr(session, "TIMEOUT_S", 0.5)
        monkeypatch.setenv("ZHERO_SECRET", generate())
        with pytest.raises(zhero.NotReached, match="nothing was enqueued"):
            where.enqueue_sync()
    assert not waiting(project / "inbox")


@pytest.mark.release
def test_script_does_not_wait_for_the_only_node_while_it_stops(project: Path) -> None:
    started, released = threading.Event(), threading.Event()

    @zhero.task
    def block() -> None:
        started.set()
        released.wait(2 * TIMEOUT_S)

    code = """
from zhero._api.client import session
session.TIMEOUT_S = 3600
for _ in range(3):
    zhero.enqueue_sync("where")
"""
    with running(block, where, drain_timeout=2 * TIMEOUT_S) as node, ThreadPoolExecutor() as threads:
        block.enqueue_sync()
        started.wait(TIMEOUT_S)
        threads.submit(node.stop)
        try:
            until_sync(lambda: node.state == "draining")
            output_of(start_script(code))
        finally:
            released.set()
    assert len(RUNS) + len(waiting(project / "inbox")) == 3


def test_forked_processes_get_their_own_connections_and_ids() -> None:
    code = """
import os, sys
zhero.enqueue_sync("where")
for _ in range(2):
    if not os.fork():
        os.write(1, f"{zhero.enqueue_sync('where').id}\\n".encode())
        sys.exit()
    os.wait()
job = zhero.enqueue_sync("where")
job.result_sync(30)
print(job.id)
"""
    with server():
        assert len(set(output_of(start_script(f"import warnings; warnings.simplefilter('ignore'){code}")).split())) == 3


@pytest.mark.release
def test_client_is_closed_in_a_forked_child_and_stays_open_in_the_parent() -> None:
    code = """
import os, sys, warnings; warnings.simplefilter("ignore")
with zhero.Client() as client:
    if not os.fork():
        try:
            client.enqueue_sync("where")
        except zhero.NotRunning:
            print("closed")
        sys.exit()
    os.wait()
    client.enqueue_sync("where").result_sync(30)
"""
    with server():
        assert output_of(start_script(code)) == "closed\n"


@pytest.mark.release
def test_fork_of_a_process_with_a_node_enqueues_through_that_node() -> None:
    code = f"""{TASKS}
import warnings; warnings.simplefilter("ignore")
node = zhero.Node([where], cluster="named-in-code", data_dir="none")
node.start()
if not os.fork():
    print(where.enqueue_sync().result_sync(30) == os.getppid(), flush=True)
    os._exit(0)
os.wait()
"""
    assert output_of(start_script(code)) == "True\n"


# --- through the journal ----------------------------------------------------------------------------------------------


def test_job_runs_after_the_next_start_and_its_handle_waits_for_that(inbox: Path) -> None:
    job = note.enqueue_sync("later")
    assert [file.stat().st_mode & 0o777 for file in waiting(inbox)] == [0o600]
    with pytest.raises(TimeoutError):
        job.result_sync(0.05)
    with pytest.raises(zhero.NotReached, match="waits in the journal"):
        asyncio.run(job.cancel())
    with running() as node:
        assert node.result_sync(job.id, TIMEOUT_S) == job.result_sync(TIMEOUT_S) == "later"
        finish_all(node, inbox)
    assert RUNS == ["later"]


@pytest.mark.parametrize(
    ("enqueue", "reason"),
    [
        (lambda: note.options(id="seven").enqueue_sync(7), "its custom id is taken"),
        (lambda: zhero.enqueue_sync("note", {"value": 7}, id="seven"), "its custom id is taken"),
        (lambda: once.enqueue_sync("unique"), "a duplicate under `unique`"),
        (lambda: note.options(unique=zhero.Unique(then="raise")).enqueue_sync(7), "a duplicate under `unique`"),
        (lambda: note.options(id="seven").on(zhero.get_hub()).enqueue_soon(7), "its custom id is taken"),
        (lambda: daily.enqueue_sync(), "has a queued run"),
    ],
    ids=["id", "id-by-name", "unique-task", "unique-option", "soon", "periodic"],
)
def test_call_whose_reply_would_be_a_guess_is_refused(inbox: Path, enqueue: Any, reason: str) -> None:
    with pytest.raises(zhero.NotReached, match=f"Nothing was enqueued.*{reason}: repeat the call when a node is run"):
        enqueue()
    assert not waiting(inbox)


@pytest.mark.release
def test_call_by_name_follows_the_rule_that_the_last_node_had(inbox: Path) -> None:
    code = """
try:
    print(zhero.enqueue_sync("once", {"value": "by name"}).existed)
except zhero.NotReached as error:
    print(error)
"""
    with running(note):  # A node that lacks the task knows nothing about its rule.
        pass
    assert "its task is unique or periodic" in output_of(start_script(code))
    assert not waiting(inbox)

    @zhero.task(name="once")
    def no_longer_unique(value: str) -> None: ...

    with running(no_longer_unique):
        pass
    assert output_of(start_script(code)) == "False\n"
    assert len(waiting(inbox)) == 1


def test_stored_calls_with_custom_ids_and_unique_rules_are_deduplicated(
    inbox: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(InboxWriter, "why_node_is_needed", lambda *_: "")  # as in zhero 0.5.0
    with running():
        note.options(id="done").enqueue_sync("before").result_sync(TIMEOUT_S)
    note.options(id="done").enqueue_sync("again")
    note.options(id="new").enqueue_sync("first")
    note.options(id="new").enqueue_sync("second")
    unique = [once.enqueue_sync("unique") for _ in range(2)]
    strict = note.options(unique=zhero.Unique(then="raise"))
    strict.enqueue_sync("strict")
    strict.enqueue_sync("strict")
    with running(workers=0) as node:  # so that no job finishes before its duplicate arrives
        until_sync(lambda: not waiting(inbox))
    with running() as node:
        assert [node.result_sync(job.id, TIMEOUT_S) for job in unique] == ["unique", "unique"]
        finish_all(node, inbox)
    assert sorted(map(str, RUNS)) == ["before", "first", "strict", "unique"]


@pytest.mark.release
def test_delay_counts_from_the_enqueue_call(inbox: Path) -> None:
    due, later = note.options(run_in=3000).enqueue_sync("due"), note.options(run_in=2 * 3600).enqueue_sync("later")
    make_an_hour_old(inbox)
    with running() as node:
        assert node.result_sync(due.id, TIMEOUT_S) == "due"
        run_at = node.job_sync(later.id).run_at
        assert run_at is not None
        assert run_at.timestamp() == pytest.approx(time.time() + 3600, abs=600)


def test_ordered_jobs_run_before_those_that_the_next_server_enqueues(inbox: Path) -> None:
    count = 2 * relay.BATCH_COUNT + 20
    for number in range(count):
        in_order.enqueue_sync(number)

    async def main() -> None:
        async with zhero.Node([in_order], solo_after=0.1):
            await (await in_order.enqueue(count)).result(TIMEOUT_S)

    asyncio.run(main())
    assert list(range(count + 1)) == RUNS


@pytest.mark.release
def test_start_waits_for_jobs_that_do_not_fit_into_the_queue_yet(inbox: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "RETRY_INTERVAL_S", 0.1)
    for number in range(60):
        in_order.enqueue_sync(number)

    async def main() -> None:
        async with zhero.Node([in_order], solo_after=0.1, max_jobs=50):
            await (await in_order.enqueue(60)).result(TIMEOUT_S)

    asyncio.run(main())
    assert list(range(61)) == RUNS


@pytest.mark.release
def test_start_waits_only_for_a_limited_time_while_another_node_reads_the_inbox(
    inbox: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(reader, "START_WAIT_S", 0.3)
    job = note.enqueue_sync("late")
    lock = os.open(inbox, os.O_RDONLY)
    assert try_lock(lock)
    with running() as node:
        os.close(lock)
        assert "inbox is not empty yet" in caplog.text
        assert node.result_sync(job.id, TIMEOUT_S) == "late"


def test_file_that_survives_a_crash_of_its_reader_creates_no_second_job(inbox: Path) -> None:
    job = note.enqueue_sync("once")
    (file,) = waiting(inbox)
    data = file.read_bytes()
    with running() as first:
        first.result_sync(job.id, TIMEOUT_S)
        finish_all(first, inbox)
        # Only this node reads its inbox, and it has never had the job. If it worked alone, it would run the job.
        with running(data_dir="other", solo_after=TIMEOUT_S) as second:
            (other_inbox := Path("other", "inbox")).mkdir()
            Path("copy").write_bytes(data)
            Path("copy").rename(other_inbox / file.name)
            finish_all(second, other_inbox)
    assert RUNS == ["once"]


@pytest.mark.release
def test_scripts_write_while_nodes_start_and_every_job_runs_once(inbox: Path) -> None:
    code = "for number in range(150): zhero.enqueue_sync('note', {'value': f'%s{number}'})"
    scripts = [start_script(code % name) for name in "ab"]
    until_sync(lambda: waiting(inbox))
    with running() as node, running():
        for script in scripts:
            output_of(script)
        finish_all(node, inbox)
    assert sorted(map(str, RUNS)) == sorted(f"{name}{number}" for name in "ab" for number in range(150))


@pytest.mark.release
def test_idle_producer_ends_its_thread_and_can_be_used_again(inbox: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "IDLE_S", 0.02)
    for number in range(2):
        note.enqueue_sync(number)
        until_sync(lambda: all(thread.name != "zhero-producer" for thread in threading.enumerate()))
    assert len(waiting(inbox)) == 2


@pytest.mark.release
def test_export_of_a_stopped_cluster_warns_about_the_inbox(inbox: Path) -> None:
    note.enqueue_sync(1)
    command = [sys.executable, "-m", "zhero", "export", "jobs.jsonl", "--data-dir", ".zhero"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert f"the jobs in {inbox} (files: 1) are left out" in done.stderr


@pytest.mark.release
def test_incomplete_file_is_ignored_and_later_removed(inbox: Path) -> None:
    note.enqueue_sync("killed")
    (file,) = waiting(inbox)
    os.utime(file.rename(f"{file}.1.new"), (0, 0))
    note.enqueue_sync("whole")
    with running() as node:
        finish_all(node, inbox)
    assert RUNS == ["whole"]


def test_every_job_runs_once_while_servers_come_and_go(inbox: Path) -> None:
    stop, sent = threading.Event(), list[int]()
    script = "for line in __import__('sys').stdin: print(zhero.enqueue_sync('note', {'value': int(line)}), flush=True)"
    command = [sys.executable, "-c", f"import zhero\n{script}"]

    def send() -> None:
        while not stop.is_set():
            print(len(sent), file=process.stdin, flush=True)
            assert process.stdout is not None
            assert process.stdout.readline().startswith("<Job")
            sent.append(len(sent))

    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process,
        ThreadPoolExecutor(1) as pool,
    ):
        sending = pool.submit(send)
        try:
            for _ in range(2):
                until_sync(lambda: sending.done() or waiting(inbox))
                with running():
                    target = len(sent) + 50
                    until_sync(lambda target=target: sending.done() or len(sent) > target)
        finally:
            stop.set()
        sending.result()
    with running() as node:
        finish_all(node, inbox)
    assert Counter(RUNS) == Counter(sent)


@pytest.mark.release
def test_lookup_waits_for_a_job_that_is_still_in_the_inbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", "fixed")
    monkeypatch.setattr(relay, "BATCH_COUNT", 1)
    with running():
        pass
    jobs = [note.enqueue_sync(number) for number in range(30)]
    with running() as node:
        assert node.result_sync(jobs[-1].id, TIMEOUT_S) == 29


@pytest.mark.release
def test_time_in_the_inbox_counts_toward_expiry(inbox: Path) -> None:
    @zhero.task(expires=600)
    def brief() -> None:
        RUNS.append("brief")

    expired = [brief.enqueue_sync(), note.options(expires=600).enqueue_sync("expired")]
    in_time = note.options(run_in=3300, expires=900).enqueue_sync("in time")
    make_an_hour_old(inbox)
    with running(brief, note) as node:
        assert node.result_sync(in_time.id, TIMEOUT_S) == "in time"
        for job in expired:
            with pytest.raises(zhero.JobExpired):
                node.result_sync(job.id, TIMEOUT_S)
    assert RUNS == ["in time"]


@pytest.mark.release
def test_queue_headers_and_extra_survive_the_inbox(inbox: Path) -> None:
    @zhero.task
    def origin() -> str:
        return zhero.current().headers["origin"]

    extra = daily.options(extra=True).enqueue_sync()
    by_name = zhero.enqueue_sync("origin", headers={"origin": "script"})
    unserved = note.options(queue="video").enqueue_sync(1)
    with running(daily, origin, note, queues={"default": 2}) as node:
        node.result_sync(extra.id, TIMEOUT_S)
        assert node.result_sync(by_name.id, TIMEOUT_S) == "script"
        assert node.job_sync(unserved.id).queue_name == "video"
    assert RUNS == ["daily"]


@pytest.mark.release
def test_threads_write_at_the_same_time(inbox: Path) -> None:
    threads = [threading.Thread(target=note.enqueue_sync, args=[number]) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(waiting(inbox)) == 8


@pytest.mark.release
@pytest.mark.parametrize("ending", ["import os; {}; os._exit(0)", "import atexit; atexit.register(lambda: {})"])
def test_job_is_stored_if_the_program_ends_at_once(inbox: Path, ending: str) -> None:
    output_of(start_script(ending.format("zhero.enqueue_sync('note', {'value': 1})")))
    assert len(waiting(inbox)) == 1


@pytest.mark.release
def test_jobs_of_an_unknown_task_and_damaged_files_stay_and_block_nothing(
    inbox: Path, caplog: pytest.LogCaptureFixture
) -> None:
    note.enqueue_sync("damaged")
    (damaged,) = waiting(inbox)
    damaged.write_bytes(damaged.read_bytes().replace(b"damaged", b"changed"))
    where.enqueue_sync("new task")
    note.enqueue_sync("known")
    with running(note):
        until_sync(lambda: RUNS and "no member has a task named 'where'" in caplog.text and "is damaged" in caplog.text)
    assert len(waiting(inbox)) == 2
    with running():
        until_sync(lambda: waiting(inbox) == [damaged] and len(RUNS) == 2)
    assert RUNS == ["known", "new task"]


@pytest.mark.release
def test_settings_and_middleware_of_a_node_that_was_not_started_apply() -> None:
    class Origin(zhero.Middleware):
        @contextmanager
        def enqueue(self, context: zhero.EnqueueContext) -> Iterator[None]:
            context.headers["origin"] = "script"
            yield

    @zhero.task
    def origin() -> str:
        return zhero.current().headers["origin"]

    with running(origin, data_dir="jobs", cluster="in-code"):
        pass
    node = zhero.Node([origin], data_dir="jobs", cluster="in-code", middleware=[Origin()], solo_after=0.1)
    job = origin.enqueue_sync()
    node.start()
    try:
        assert node.result_sync(job.id, TIMEOUT_S) == "script"
    finally:
        node.stop()


# --- refusals without a node ------------------------------------------------------------------------------------------


@pytest.mark.release
def test_data_directory_that_no_node_has_used_is_refused(project: Path) -> None:
    with pytest.raises(zhero.NotReached, match=r"Nothing was enqueued.*no node has used the data directory"):
        note.enqueue_sync(1)
    assert not project.parent.exists()


@pytest.mark.release
@pytest.mark.parametrize(
    ("variable", "value", "reason"),
    [
        ("ZHERO_JOIN", "tcp://127.0.0.1:{port}", "`join` is set"),
        ("ZHERO_DATA_DIR", "none", "`data_dir` .ZHERO_DATA_DIR. turns the journal off"),
        ("ZHERO_DURABILITY", "memory", "`durability` .ZHERO_DURABILITY. turns the journal off"),
    ],
)
def test_settings_that_rule_out_the_journal_are_named(
    inbox: Path, closed_port: int, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, reason: str
) -> None:
    monkeypatch.setenv(variable, value.format(port=closed_port))
    with pytest.raises(zhero.NotReached, match=reason):
        note.enqueue_sync(1)
    assert not waiting(inbox)


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield unused.getsockname()[1]


@pytest.mark.release
def test_script_that_lacks_the_join_setting_of_the_server_is_refused(
    closed_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("ZHERO_JOIN", f"tcp://127.0.0.1:{closed_port}")
        with running():
            pass
    with pytest.raises(zhero.NotReached, match=r"the last node that used .* had `join`"):
        note.enqueue_sync(1)


@pytest.mark.release
def test_invalid_calls_are_refused_before_they_are_written(inbox: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_MAX_JOBS", "2")
    monkeypatch.setenv("ZHERO_MAX_PAYLOAD", "2048")
    with pytest.raises(zhero.ParamsInvalid, match="max_payload"):
        note.enqueue_sync("x" * 3000)
    with pytest.raises(zhero.ParamsInvalid):
        note.enqueue_sync(1, 2)  # type: ignore[call-arg]
    note.enqueue_sync(1)
    note.enqueue_sync(2)
    with pytest.raises(zhero.QueueFull):
        note.enqueue_sync(3)
    assert len(waiting(inbox)) == 2


@pytest.mark.release
def test_write_error_is_raised(inbox: Path) -> None:
    inbox.touch()
    with pytest.raises(zhero.DataDirInvalid, match="nothing was enqueued"):
        note.enqueue_sync(1)
