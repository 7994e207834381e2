"""Each problem is caused on real nodes, and must appear in Python, the commands, the overview and the metrics."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.ports import needs_loopback_range
from tests.support.waiting import until
from zhero._api.queries.problems import INBOX_STUCK_AFTER_S
from zhero._cli.main import main
from zhero._cli.top import top
from zhero._dashboard.messages import Request, Response
from zhero._dashboard.site import Dashboard
from zhero._model.codec import values as codec
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Enqueue
from zhero._runtime.storage.inbox.files import Inbox
from zhero._runtime.storage.journal import orphans

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

Capture = pytest.CaptureFixture[str]

OTHER_NODE = """
import asyncio, sys, time, zhero

@zhero.task
async def mail() -> None: ...

@zhero.task
async def block() -> None:
    until = time.monotonic() + 120
    while time.monotonic() < until:
        time.sleep(0.3)
        await asyncio.sleep(0)

async def main():
    async with zhero.Node([mail, block], name="other", workers=int(sys.argv[1]), backups=0):
        await asyncio.sleep(120)

asyncio.run(main())
"""


@zhero.task
async def mail(text: str = "") -> None: ...


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "zhero.toml").write_text('cluster = "problems"\nprofile = "fast"\ndrain_timeout = 1\n')
    monkeypatch.chdir(tmp_path)


@contextmanager
def other_node(workers: int = 0) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", OTHER_NODE, str(workers)]) as process:
        try:
            yield process
        finally:
            process.kill()


async def get(node: zhero.Node, path: str) -> Response:
    request = Request("GET", path, {"minutes": "no"}, {"host": "localhost"}, client="127.0.0.1")
    return await Dashboard(node, lambda _: True).handle(request, is_loopback_server=True)


async def run(*argv: str) -> int:
    return await asyncio.to_thread(main, argv)


async def wait_for_members(node: zhero.Node, count: int) -> None:
    await until(lambda: sum(bool(member.joined and member.tasks) for member in node.members()) == count)


async def wait_for_problem(node: zhero.Node, kind: str) -> zhero.Problem:
    async def find() -> zhero.Problem | None:
        return next((problem for problem in await node.problems() if problem.kind == kind), None)

    return await until(find, f"no problem of the kind {kind}")


async def check_reports(node: zhero.Node, capsys: Capture, kind: str, text: str, *, ready: int = 200) -> None:
    """Wait for a problem, and check that every place reports it."""
    problem = await wait_for_problem(node, kind)
    assert text in problem.text
    assert problem.to_dict() in json.loads((await get(node, "/api/overview")).body)["problems"]
    assert (
        f'zhero_problems{{kind="{kind}",severity="{problem.severity}"}} 1'
        in (await get(node, "/metrics")).body.decode()
    )
    assert (await get(node, "/ready")).status == ready
    assert await run("status") == 0
    assert problem.text in capsys.readouterr().err
    assert await run("status", "--check", "--json") == 1
    assert problem.to_dict() in json.loads(capsys.readouterr().out)["problems"]
    code = await run("doctor", "--json")
    levels = {check["found"]: check["level"] for check in json.loads(capsys.readouterr().out)["checks"]}
    assert levels[problem.text] == {"error": "problem", "warning": "warning"}[problem.severity]
    assert code == 1 or problem.severity == "warning"
    async with zhero.Client() as client:
        screen = asyncio.ensure_future(top(client, argparse.Namespace(every=0.05, json=False)))
        await until(lambda: f"! {problem.text}" in capsys.readouterr().out)
        screen.cancel()
        await screen


async def test_healthy_cluster_has_no_problems(capsys: Capture) -> None:
    async with zhero.Node([mail], data_dir="auto") as node:
        await wait_for_members(node, 1)
        assert await node.problems() == await asyncio.to_thread(node.problems_sync) == []
        assert [await run("status", "--check"), await run("status", "--check", "--wait", "1m")] == [0, 0]
        assert not capsys.readouterr().err
        assert 'zhero_problems{kind="lost_jobs",severity="error"} 0' in (await get(node, "/metrics")).body.decode()


@pytest.mark.release
async def test_wait_is_refused_without_check(capsys: Capture) -> None:
    assert await run("status", "--wait", "1m") == 2
    assert "--wait needs --check" in capsys.readouterr().err


async def test_missing_task_and_unserved_queue_are_reported(capsys: Capture) -> None:
    async with zhero.Node([]) as node:
        async with zhero.Node([mail], queues={"default": 1}) as leaving:
            await wait_for_members(node, 2)
            await leaving.enqueue(mail, queue="video")
            await check_reports(node, capsys, "unserved_queue", "in the queue video")
        await check_reports(node, capsys, "missing_task", "jobs are waiting for mail")


@pytest.mark.release
async def test_mixed_definitions_are_reported_but_do_not_hold_up_a_deploy(capsys: Capture) -> None:
    @zhero.task(name="mail", version=2, scope="all")
    async def new_mail(text: str = "") -> None: ...

    async with zhero.Node([mail]) as node, zhero.Node([new_mail]):
        await check_reports(node, capsys, "mixed_definitions", "different definitions of mail")
        assert await run("status", "--check", "--wait", "30s") == 0


@pytest.mark.release
async def test_wait_ends_when_under_replicated_jobs_have_a_backup_again(capsys: Capture) -> None:
    async with zhero.Node([mail], workers=0) as node:
        async with zhero.Node([mail], workers=0):
            await wait_for_members(node, 2)
            await node.enqueue(mail)
        await check_reports(node, capsys, "under_replicated", "1 job under-replicated")
        waiting = asyncio.ensure_future(run("status", "--check", "--wait", "30s"))
        assert await run("status", "--check", "--wait", "0.2s") == 1
        assert "not safe to restart, because of the problem under_replicated\n" in capsys.readouterr().out
        assert not waiting.done()
        async with zhero.Node([mail], workers=0):
            assert await waiting == 0
            assert capsys.readouterr().out.endswith("\nsafe to restart\n")


async def test_full_disk_fails_the_readiness_of_only_its_node(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    is_full = threading.Event()

    class LimitedConnection(sqlite3.Connection):
        """A connection with which SQLite cannot grow one node's journal while `is_full` is set."""

        def __init__(self, file: object, *args: Any, **kwargs: Any) -> None:
            super().__init__(file, *args, **kwargs)
            self.is_limited = str(file).endswith("small-disk/0/journal.sqlite")

        def apply_limit(self) -> None:
            if self.is_limited:
                super().execute(f"PRAGMA max_page_count = {1 if is_full.is_set() else 1_000_000}")

        def execute(self, *args: Any) -> sqlite3.Cursor:
            self.apply_limit()
            return super().execute(*args)

        def executescript(self, script: str) -> sqlite3.Cursor:
            self.apply_limit()
            return super().executescript(script)

    async def is_ready() -> bool:
        return (await get(full, "/ready")).status == 200

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=LimitedConnection))
    async with zhero.Node([mail], name="full", data_dir="small-disk") as full, zhero.Node([mail]) as healthy:
        await wait_for_members(full, 2)
        is_full.set()
        try:
            call = asyncio.ensure_future(full.enqueue_many(mail, [{"text": "x" * 100}] * 1_000))
            await check_reports(full, capsys, "full_disk", "the journal disk of full is full", ready=503)
            assert b"free some space" in (await get(full, "/ready")).body
            assert (await get(healthy, "/ready")).status == 200
        finally:
            is_full.clear()
        await asyncio.gather(call, return_exceptions=True)  # The call may have timed out meanwhile.
        await until(is_ready)


@pytest.mark.release
async def test_full_disk_of_the_default_journal_refuses_jobs(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    async def has_no_problem() -> bool:
        return not await node.problems()

    usage = os.statvfs(".")
    monkeypatch.delenv("ZHERO_DATA_DIR")
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*usage[:3], 0, 0, *usage[5:])))
    async with zhero.Node([mail], name="full") as node:
        await check_reports(node, capsys, "full_disk", "the journal disk of full is full", ready=503)
        with pytest.raises(zhero.QueueFull, match="journal disk"):
            await mail.enqueue()
        monkeypatch.setattr(os, "statvfs", lambda _: usage)
        await until(has_no_problem)


@pytest.mark.release
async def test_node_that_has_lost_its_journal_is_reported(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    async def has_no_problem() -> bool:
        return not await node.problems()

    monkeypatch.delenv("ZHERO_DATA_DIR")
    async with zhero.Node([mail], name="bare") as node:
        Path(".zhero").rename("old")
        Path(".zhero").touch()
        await check_reports(node, capsys, "failed_journal", "the journal disk of bare has failed", ready=503)
        Path(".zhero").unlink()
        await until(has_no_problem)
        await (await mail.enqueue()).result()


@pytest.mark.release
async def test_node_that_cannot_create_its_journal_does_not_start(monkeypatch) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")
    node = zhero.Node([mail], name="bare")
    Path(".zhero").mkdir(0o700)
    Path(".zhero", node.settings.cluster).touch()  # An unusable `.zhero` would be replaced by the state directory.
    with pytest.raises(zhero.DataDirInvalid, match="choose another directory"):
        await node.__aenter__()


async def test_node_without_a_majority_is_reported_and_not_ready(capsys: Capture) -> None:
    async with zhero.Node([mail], name="alone", partition="majority", quorum=2, drain_timeout=0) as node:
        await check_reports(node, capsys, "no_majority", "alone sees no majority", ready=503)


async def test_held_jobs_are_reported(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._core.shard.lineage.LOGS_MAX_COUNT", 1)  # so that the cluster cannot vouch for a journal
    monkeypatch.setattr("zhero._core.shard.forgotten.among", lambda summary, logs: [*logs])
    async with zhero.Node([mail], data_dir="old", workers=0) as old:
        await old.enqueue(mail)
    async with zhero.Node([mail], data_dir="new") as node:
        await (await node.enqueue(mail)).result()
        async with zhero.Node([mail], data_dir="old"):
            await check_reports(node, capsys, "held_jobs", "1 job may already have run")


@pytest.mark.release
async def test_call_that_stays_in_the_inbox_is_reported(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")
    async with zhero.Node([mail], data_dir="auto") as node:
        inbox = Inbox(node.settings.data_dir)
        for number, age_s in enumerate((0, INBOX_STUCK_AFTER_S + 1), 1):
            call = Enqueue("renamed", [(JobId(number), codec.encode({}, "params"))])
            inbox.write(call, time.time_ns() - age_s * 10**9)
        await check_reports(node, capsys, "stuck_inbox", f"1 enqueue call from the inbox {inbox.folder}")
    assert await run("doctor") == 0
    assert "stuck_inbox" in capsys.readouterr().out


@pytest.mark.release
async def test_unused_journal_is_reported_and_read_once(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    async with zhero.Node([mail], data_dir="auto", workers=0) as stopped:
        await stopped.enqueue(mail)
    inspected: list[Path] = []
    inspect = orphans.inspect_journal
    monkeypatch.setattr(orphans, "inspect_journal", lambda folder: inspected.append(folder) or inspect(folder))
    async with zhero.Node([mail]) as node:  # A node without a journal recovers none.
        await check_reports(node, capsys, "unused_journal", "start one more node to recover 1 job")
    assert len(inspected) == 1


@pytest.mark.release
@needs_loopback_range
async def test_unreachable_node_is_reported(capsys: Capture) -> None:
    # The problem is listed only while the node tries to join, so the node must not start a cluster of its own.
    hidden = zhero.Node([mail], name="hidden", advertise="tcp://127.0.0.9:0", solo_after=3600)
    async with zhero.Node([mail]) as node, hidden:
        await check_reports(node, capsys, "unreachable_node", "hidden connects to the cluster but cannot be reached")


@pytest.mark.release
async def test_lost_jobs_are_reported_but_do_not_hold_up_a_deploy(capsys: Capture) -> None:
    async with zhero.Node([], workers=0, backups=0) as node:
        with other_node():
            await wait_for_members(node, 2)
            (endpoint,) = [member.endpoint for member in node.members() if not member.is_me]
            async with zhero.Client(join=endpoint) as client:
                await client.enqueue_many("mail", [{}] * 3)
            await asyncio.sleep(2)  # Only a heartbeat reports the number of jobs, and no query shows its arrival.
        await check_reports(node, capsys, "lost_jobs", "with 3 jobs")
        assert await run("status", "--check", "--wait", "30s") == 0


@pytest.mark.release
async def test_slow_node_is_reported(capsys: Capture) -> None:
    async with zhero.Node([], workers=0, backups=0) as node:
        with other_node(workers=1):
            await wait_for_members(node, 2)
            await node.enqueue("block")
            await check_reports(node, capsys, "slow_node", "the task block holds its GIL")


@pytest.mark.release
async def test_silent_node_is_reported_and_leaves_the_others_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_PROFILE", "wan")  # so that the suspended node stays a member
    async with zhero.Node([], workers=0, backups=0) as node:
        with other_node() as other:
            await wait_for_members(node, 2)
            other.send_signal(signal.SIGSTOP)
            problem, overview, metrics, ready = await asyncio.gather(
                wait_for_problem(node, "silent_node"),
                *(get(node, path) for path in ("/api/overview", "/metrics", "/ready")),
            )
    assert (problem.subject, problem.blocks_restart, ready.status) == ("other", True, 200)
    assert problem.to_dict() in json.loads(overview.body)["problems"]
    assert b'zhero_problems{kind="silent_node",severity="warning"} 1' in metrics.body


@pytest.mark.release
async def test_wait_continues_after_its_node_has_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    has_asked, status = threading.Event(), zhero.Client.status

    async def record_status(client: zhero.Client) -> zhero.ClusterView:
        view = await status(client)
        has_asked.set()
        return view

    monkeypatch.setattr(zhero.Client, "status", record_status)
    async with zhero.Node([mail], partition="majority", quorum=2, drain_timeout=0) as node:
        await wait_for_problem(node, "no_majority")
        waiting = asyncio.ensure_future(run("status", "--check", "--wait", "1m"))
        await until(has_asked.is_set)
    async with zhero.Node([mail]):
        assert await waiting == 0


async def kinds_of(node: zhero.Node) -> list[str]:
    """Return the kinds of the cluster's problems, except those that a busy machine causes."""
    return [item.kind for item in await node.problems() if item.kind not in ("slow_node", "lagging_node")]


async def until_solved(node: zhero.Node) -> None:
    async def is_solved() -> bool:
        return not await kinds_of(node)

    await until(is_solved)


async def test_hung_thread_and_the_schedule_that_waits_for_it_are_reported(capsys: Capture) -> None:
    gate = threading.Event()

    @zhero.task(name="poll", frequency="100ms", timeout=0.2)
    def poll() -> None:
        gate.wait(120)

    async with zhero.Node([poll], workers=0) as node, zhero.Node([poll], name="worker"):
        try:
            await check_reports(node, capsys, "overdue_thread", "worker has 1 thread of poll still running")
            await check_reports(node, capsys, "stalled_schedule", "the schedule poll is missing its runs")
            await node.stop_task("poll")
            assert await kinds_of(node) == ["overdue_thread"]
        finally:
            gate.set()
        await until_solved(node)


CROWDED_NODE = """
import asyncio, contextlib, os, resource, sys, zhero

async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (300, 300))
    async with zhero.Node([], name="crowded", backups=0):
        await asyncio.to_thread(input)
        files = []
        with contextlib.suppress(OSError):
            while True:
                files.append(os.open(os.devnull, os.O_RDONLY))
        await asyncio.to_thread(input)
        for file in files:
            os.close(file)
        await asyncio.sleep(120)

asyncio.run(main())
"""


@pytest.mark.release
async def test_node_without_descriptors_is_reported() -> None:
    async with zhero.Node([]) as node:
        with subprocess.Popen([sys.executable, "-c", CROWDED_NODE], stdin=subprocess.PIPE, text=True) as process:
            try:
                await wait_for_members(node, 2)
                await until_solved(node)
                print(file=process.stdin, flush=True)
                problem = await wait_for_problem(node, "no_descriptors")
                assert "crowded is close to its limit of 300 file descriptors" in problem.text
                assert "ulimit -n" in problem.text
                print(file=process.stdin, flush=True)
                await until_solved(node)
            finally:
                process.kill()
