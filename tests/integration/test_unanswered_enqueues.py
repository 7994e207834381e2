"""An enqueue call that is in flight when its node dies or blocks creates its job once."""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._runtime.channel import channel_of
from zhero._runtime.client import link

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
RELEASE = pytest.mark.release

MEMBER = """
import os, sys, threading, time, zhero
from pathlib import Path
from zhero._core.calls.enqueue_calls import EnqueueCalls
from zhero._core.calls.replies import Replies
from zhero._model.schema.requests import Accepted

moment, folder = sys.argv[1:]
enqueue, send = EnqueueCalls.enqueue, Replies.send

def receive(self, *arguments):
    if moment == "before storing":
        os._exit(1)
    while moment == "blocked" and not Path(folder, "continue").exists():
        time.sleep(0.01)
    enqueue(self, *arguments)

def reply(self, caller, answer):
    if moment == "before replying" and isinstance(answer, Accepted):
        os._exit(1)
    send(self, caller, answer)

EnqueueCalls.enqueue, Replies.send = receive, reply
zhero.Node(name="first", workers=0).start()
print(flush=True)
sys.stdin.read()
"""
runs = []


@zhero.task(result_ttl=0)
async def plain(number: int) -> None:
    runs.append(number)


@zhero.task(delivery="at_most_once")
async def once(number: int) -> None:
    runs.append(number)


@zhero.task(unique=True)
async def unique(number: int) -> None:
    runs.append(number)


@asynccontextmanager
async def client_of_a_failing_node(moment, tmp_path):
    """Yield a client whose node fails at its first enqueue call, and another member, which runs the jobs."""
    runs.clear()
    command = [sys.executable, "-c", MEMBER, moment, tmp_path]
    variables = {**os.environ, "ZHERO_CLUSTER": "unanswered"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables) as first:
        try:
            first.stdout.readline()
            async with (
                zhero.Client("unanswered", timeout=20) as client,
                zhero.Node([plain, once, unique], cluster="unanswered", name="second") as second,
            ):
                await until(lambda: knows_the_tasks(client))
                yield client, second
        finally:
            first.kill()


async def knows_the_tasks(client):
    return any(member.joined and "plain" in member.tasks for member in (await client.status()).members)


async def finish_jobs(node):
    async def is_empty():
        return not await node.all_jobs()

    await until(is_empty)


@pytest.mark.parametrize("moment", variants(["before storing", "before replying"], in_ci=["before storing"]))
@pytest.mark.parametrize(
    ("task", "delay_s"),
    [(plain, None), pytest.param(plain, 0.2, marks=RELEASE), pytest.param(unique, None, marks=RELEASE)],
)
async def test_jobs_run_once_if_the_node_dies_during_the_call(tmp_path, moment, task, delay_s):
    async with client_of_a_failing_node(moment, tmp_path) as (client, second):
        jobs = await task.on(client).options(run_in=delay_s).enqueue_many([{"number": 1}, {"number": 2}])
        await finish_jobs(second)
        assert (len(jobs), sorted(runs)) == (2, [1, 2])


@pytest.mark.release
async def test_at_most_once_job_is_confirmed_if_a_backup_has_it(tmp_path):
    async with client_of_a_failing_node("before replying", tmp_path) as (client, second):
        await once.on(client).enqueue(1)
        await finish_jobs(second)
        assert len(runs) + len(await second.failed_jobs()) == 1


async def test_at_most_once_job_is_not_sent_again_because_a_journal_may_have_it(tmp_path):
    async with client_of_a_failing_node("before storing", tmp_path) as (client, second):
        with pytest.raises(zhero.NotAccepted):
            await once.on(client).enqueue(1)
        assert (await second.all_jobs(), runs) == ({}, [])


@pytest.mark.release
async def test_job_is_not_sent_again_while_its_node_is_only_blocked(tmp_path, monkeypatch):
    monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.2)
    async with client_of_a_failing_node("blocked", tmp_path) as (client, second):
        enqueuing = asyncio.ensure_future(plain.on(client).enqueue(1))
        await until(lambda: channel_of(client).welcome.member.name == "second")
        assert (enqueuing.done(), runs) == (False, [])
        (tmp_path / "continue").touch()
        await enqueuing
        await finish_jobs(second)
        assert runs == [1]
