"""Running a delayed job now, and cancelling waiting jobs by filter, in Python and on the command line."""

from __future__ import annotations

import asyncio
import os
import pty
import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._api.queries import bulk, waiting
from zhero._cli.main import main
from zhero._model.schema.ids import JobId
from zhero._model.schema.selectors import Selector
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.anyio

HOUR_S = 3_600
CLUSTER = "night"
RUNS: list[Any] = []


@zhero.task(announce=False)
async def mail(to: Any = "") -> Any:
    return to


@zhero.task(queue="video")
async def transcode() -> None:
    await asyncio.Event().wait()


@zhero.task(retries=1, backoff=HOUR_S, limits=[zhero.Limit("ledger", running=1, in_order=True)])
async def book(entry: str) -> None:
    RUNS.append(entry)
    if entry == "flaky" and RUNS.count(entry) == 1:
        raise OSError("try later")


@zhero.task(unique=zhero.Unique("key", then="replace"))
async def index(key: str, version: int) -> int:
    return version


@zhero.task(cron="0 9 1 1 *")
async def report() -> None: ...


TASKS = [mail, transcode, book, index, report]


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    RUNS.clear()
    async with zhero.Node(TASKS, cluster=CLUSTER, name="first", durability="memory", drain_timeout=0) as node:
        yield node


async def wait_for_stage(node: zhero.Node, name: str, stage: Any) -> str:
    (job_id,) = await until(lambda: node.all_jobs(name, stage=stage))
    return job_id


# --- wake -------------------------------------------------------------------------------------------------------------


async def test_delayed_job_runs_now(node: zhero.Node) -> None:
    job = await node.enqueue(mail, {"to": "ann"}, run_in=HOUR_S)
    named = await node.enqueue(mail, {"to": "bob"}, run_in=HOUR_S, id="order-7")
    assert await job.wake()
    async with zhero.Client(CLUSTER) as client:
        assert await asyncio.to_thread(client.wake_sync, "order-7")
    assert [await job.result(PATIENCE_S), await named.result(PATIENCE_S)] == ["ann", "bob"]
    assert not await job.wake()
    with pytest.raises(zhero.JobNotFound):
        await node.wake("order-8")


async def test_woken_jobs_keep_strict_order(node: zhero.Node) -> None:
    delayed = await book.options(run_in=HOUR_S).enqueue("delayed")
    flaky, later = await book.enqueue("flaky"), await book.enqueue("later")
    await wait_for_stage(node, "book", "retrying")
    assert await delayed.wake()
    assert not await later.wake()
    assert await flaky.wake()
    await later.result(PATIENCE_S)
    assert RUNS == ["flaky", "flaky", "delayed", "later"]


async def test_woken_job_respects_a_pause(node: zhero.Node) -> None:
    await node.pause(mail)
    job = await node.enqueue(mail, run_in=HOUR_S)
    assert await job.wake()
    assert (await job.view()).reason.kind == "paused"


async def test_debounced_job_runs_now_with_its_newest_arguments(node: zhero.Node) -> None:
    job = await index.options(run_in=HOUR_S).enqueue("a", 1)
    alias = index.options(run_in=HOUR_S).enqueue_soon("a", 2).id
    await until(lambda: node.all_jobs(index, text="version=2"))
    assert await node.wake(alias)
    assert await job.result(PATIENCE_S) == 2


async def test_only_the_retrying_step_of_a_workflow_is_woken(node: zhero.Node) -> None:
    flow = zhero.Flow("ledger")
    flow.add(mail, to=flow.add(book, entry="flaky"))
    job = await flow.enqueue()
    step = await wait_for_stage(node, "book", "retrying")
    assert not await job.wake()
    assert not await node.wake(await wait_for_stage(node, "mail", "waiting"))
    assert await node.wake(step)
    await job.result(PATIENCE_S)


async def test_schedules_are_refused_with_the_alternative(node: zhero.Node) -> None:
    await node.plan("hourly", mail, frequency=timedelta(hours=1))
    for task, hint in (("report", "extra=True"), ("runPlan", "run_plan")):
        (job_id,) = await node.all_jobs(task)
        with pytest.raises(zhero.ParamsInvalid, match=hint):
            await node.wake(job_id)


# --- cancel by filter -------------------------------------------------------------------------------------------------


async def test_filters_select_the_jobs_to_cancel(node: zhero.Node) -> None:
    await node.pause(mail)
    first = await mail.enqueue("ann")
    await mail.enqueue("bob")
    await mail.options(run_in=HOUR_S).enqueue("bob")
    await mail.options(queue="video").enqueue("eve")
    assert await node.cancel_waiting(mail, text="ann") == 1
    assert await node.cancel_waiting(stage="scheduled") == 1
    assert await asyncio.to_thread(node.cancel_waiting_sync, queue="video") == 1
    assert [(job.params, job.run_at) for job in (await node.all_jobs(mail)).values()] == [({"to": "bob"}, None)]
    with pytest.raises(zhero.JobCancelled):
        await first.result(PATIENCE_S)


async def test_running_jobs_and_schedules_are_not_cancelled(node: zhero.Node) -> None:
    await node.plan("hourly", mail, frequency=timedelta(hours=1))
    flow = zhero.Flow("film")
    flow.add(transcode)
    await flow.enqueue()
    await wait_for_stage(node, "transcode", "running")
    before = set(await node.all_jobs())
    await node.enqueue(mail, run_in=HOUR_S)
    assert await node.cancel_waiting() == 1
    assert set(await node.all_jobs()) == before


async def test_job_that_starts_or_arrives_after_the_selection_is_spared(node: zhero.Node) -> None:
    await node.enqueue_many(mail, [{}] * 100, run_in=HOUR_S)
    last = await node.enqueue(transcode, run_in=HOUR_S)
    reports: list[tuple[int, int]] = []

    async def interfere() -> None:
        await last.wake()
        await wait_for_stage(node, "transcode", "running")
        await node.enqueue(mail, {"to": "late"}, run_in=HOUR_S)

    def progress(done: int, total: int) -> None:
        reports.append((done, total))
        if done < total:
            asyncio.run_coroutine_threadsafe(interfere(), loop).result(PATIENCE_S)

    loop = asyncio.get_running_loop()
    assert await asyncio.to_thread(node.cancel_waiting_sync, progress=progress) == 100
    assert reports == [(100, 101), (101, 101)]
    assert (await last.view()).state == "running"
    assert [job.params for job in (await node.all_jobs(mail)).values()] == [{"to": "late"}]


async def test_job_that_gets_new_arguments_after_the_selection_is_spared(node: zhero.Node) -> None:
    for key, version in (("a", 1), ("b", 1), ("b", 2), ("c", 1), ("c", 2)):
        await index.options(run_in=HOUR_S).enqueue(key, version)
    selection = await waiting.select(channel_of(node), Selector("index"), None, None)
    later = [await index.options(run_in=HOUR_S).enqueue(key, 3) for key in "ab"]
    assert await waiting.cancel(channel_of(node), selection) == 1
    assert set(await node.all_jobs(index)) == {job.id for job in later}


async def test_workflow_steps_are_counted_and_spared(node: zhero.Node, capsys, caplog) -> None:
    await node.pause(mail)
    flow = zhero.Flow("letters")
    flow.add(mail, to="ann")
    flow.add(book, entry="cleanup", run_on="ended")
    job = await flow.enqueue()
    await mail.enqueue("bob")
    code, output = await cli(capsys, "cancel", "--stage", "waiting", "--yes")
    assert (code, "leaving out 2 matching workflow steps" in output, "1 job cancelled\n" in output) == (0, True, True)
    assert await node.cancel_waiting() == 0
    assert "workflow steps not cancelled jobs=2" in caplog.text
    step = JobId(int(await wait_for_stage(node, "book", "waiting"), 16))
    assert await waiting.cancel(channel_of(node), waiting.Selection([step], {})) == 0  # The primary checks too.
    await node.resume(mail)
    await job.result(PATIENCE_S)
    assert RUNS == ["cleanup"]


def test_error_counts_one_job_in_the_singular() -> None:
    with pytest.raises(zhero.NotReached, match="done for 1 waiting job, but"):
        bulk.require_all_members("waiting", 1, ["blocked"])


async def test_cut_off_time_and_count_limit_the_cancellation(node: zhero.Node) -> None:
    cut_off = (await (await node.enqueue(mail, run_in=HOUR_S)).view()).enqueued_at
    while (await (later := await node.enqueue(mail, run_in=HOUR_S)).view()).enqueued_at == cut_off:
        await later.cancel()
    with pytest.raises(zhero.ParamsInvalid, match="nothing was changed: 2 waiting jobs"):
        await node.cancel_waiting(mail, max_count=1)
    assert await node.cancel_waiting(mail, until=timedelta(hours=1)) == 0
    assert await node.cancel_waiting(mail, until=cut_off, max_count=1) == 1
    assert list(await node.all_jobs(mail)) == [later.id]


async def test_bad_arguments_cancel_nothing(node: zhero.Node) -> None:
    job = await node.enqueue(mail, run_in=HOUR_S)
    wrong = {
        "name": ["", "runPlan"],
        "queue": [" "],
        "stage": ["running", "later"],
        "text": ["", 0],
        "until": [5],
        "max_count": ["1", -1, True],
        "progress": [1, asyncio.sleep],
    }
    for name, values in wrong.items():
        for value in values:
            with pytest.raises(zhero.ParamsInvalid):
                await node.cancel_waiting(**{name: value})
    with pytest.raises(ValueError, match="did you mean"):
        await node.cancel_waiting(queue="vidoe")
    assert list(await node.all_jobs(mail)) == [job.id]


@pytest.mark.slow
async def test_error_names_the_member_that_did_not_reply(node: zhero.Node) -> None:
    program = (
        "import asyncio, sys, zhero\n"
        "async def main():\n"
        f"    async with zhero.Node([], cluster={CLUSTER!r}, name='blocked', durability='memory'):\n"
        "        await asyncio.to_thread(sys.stdin.readline)\n"
        "        print(flush=True)\n"
        "        sys.stdin.readline()\n"
        "asyncio.run(main())"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        try:

            async def has_joined() -> bool:
                return len((await node.status()).members) == 2

            await until(has_joined)
            os.write(other.stdin.fileno(), b"\n")
            await asyncio.to_thread(other.stdout.readline)
            with pytest.raises(zhero.NotReached, match="done for 0 waiting jobs, but blocked did not reply"):
                await node.cancel_waiting(mail)
        finally:
            other.kill()


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_large_backlog_is_cancelled_in_parts(node: zhero.Node) -> None:
    await node.pause(mail)
    for _ in range(100):
        await node.enqueue_many(mail, [{}] * 1_000)
    handled, seen = [0], set[int]()
    cancelling = asyncio.create_task(node.cancel_waiting(mail, progress=lambda done, total: handled.append(done)))
    while not cancelling.done():
        seen.add(handled[-1])
        await asyncio.sleep(0)
    assert (cancelling.result(), await node.all_jobs(mail)) == (100_000, {})
    assert seen >= set(range(0, 100_000, 100))  # The application ran between any two parts.


@pytest.mark.release
@pytest.mark.timeout(600)
async def test_client_selects_jobs_for_longer_than_its_timeout(node: zhero.Node) -> None:
    for _ in range(300):
        await node.enqueue_many(mail, [{}] * 1_000, run_in=HOUR_S)
    async with zhero.Client(CLUSTER, timeout=2) as client:
        with pytest.raises(zhero.ParamsInvalid, match="300000 waiting jobs match"):
            await client.cancel_waiting(mail, max_count=1)


# --- command line -----------------------------------------------------------------------------------------------------


async def cli(capsys: pytest.CaptureFixture[str], *argv: str) -> tuple[int, str]:
    code = await asyncio.to_thread(main, [*argv, "--cluster", CLUSTER])
    return code, "".join(capsys.readouterr())


async def test_wake_command_explains_why_nothing_happened(node: zhero.Node, capsys) -> None:
    job = await node.enqueue(mail, run_in=HOUR_S)
    assert (await cli(capsys, "wake", job.id))[0] == 0
    await job.result(PATIENCE_S)
    code, output = await cli(capsys, "wake", job.id)
    assert (code, "nor retrying: it is succeeded" in output) == (1, True)


async def test_cancel_command_needs_a_filter_and_a_confirmation(node: zhero.Node, capsys) -> None:
    await node.enqueue_many(mail, [{}] * 150, run_in=HOUR_S)
    for argv in (["--yes"], ["--all", "", "--yes"], ["7", "--all", "mail"], ["--queue", "vidoe", "--yes"]):
        assert (await cli(capsys, "cancel", *argv))[0] == 2
    code, output = await cli(capsys, "cancel", "--all", "mail")
    assert (code, "add --yes to cancel 150 waiting jobs" in output) == (2, True)
    code, output = await cli(capsys, "cancel", "--all", "mail", "--yes")
    assert (code, "cancelling: 100 of 150" in output, "150 jobs cancelled" in output) == (0, True, True)


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "code", "left"), variants([(b"\n", 1, 2), (b"y\n", 0, 1)], in_ci=[(b"y\n", 0, 1)]))
async def test_prompt_covers_only_the_counted_jobs(node: zhero.Node, answer: bytes, code: int, left: int) -> None:
    await node.enqueue(mail, run_in=HOUR_S)
    keyboard, terminal = pty.openpty()
    argv = ("-m", "zhero", "cancel", "--all", "mail", "--cluster", CLUSTER)
    command = await asyncio.create_subprocess_exec(sys.executable, *argv, stdin=terminal, stderr=subprocess.PIPE)
    try:
        assert b"Cancel 1 waiting job, enqueued until" in await command.stderr.readuntil(b"[y/N] ")
        later = await node.enqueue(mail, run_in=HOUR_S)
    finally:
        os.write(keyboard, answer)
        await command.communicate()
        os.close(keyboard)
        os.close(terminal)
    jobs = await node.all_jobs(mail)
    assert (command.returncode, len(jobs), later.id in jobs) == (code, left, True)
