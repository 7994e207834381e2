"""Tests of how the inbox reader reacts to the answers of its node."""

import asyncio
import concurrent.futures
import time
from types import SimpleNamespace

import pytest

from tests.support.conversations import FAILURE, Node
from tests.support.unique_jobs import enqueue_one, params
from tests.support.waiting import until
from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import IN_DOUBT, Accepted, Enqueue
from zhero._model.schema.values import Disposition, TaskSpec
from zhero._runtime.storage.inbox import reader, relay
from zhero._runtime.storage.inbox.files import Inbox


def test_job_in_doubt_stays_until_an_owner_has_it_and_does_not_block_later_jobs(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(relay, "BATCH_COUNT", 1)
    monkeypatch.setattr(reader, "RETRY_INTERVAL_S", 0)
    monkeypatch.setattr(reader, "FIRST_SCAN_INTERVAL_S", 0.01)
    inbox = Inbox(tmp_path)
    for job, task in enumerate(["charge", "later"], 1):
        inbox.write(Enqueue(task, [(JobId(job), NO_PARAMS)]), time.time_ns() + job)
    answers = [IN_DOUBT, Accepted([JobId(2)]), IN_DOUBT, Accepted([JobId(1)])]
    submitted = []

    def submit(call):
        submitted.append((call.task, call.is_in_doubt))
        future = concurrent.futures.Future()
        future.set_result(answers.pop(0))
        return future

    async def read():
        inbox_reader = reader.InboxReader(inbox, submit, lambda: False, lambda _: None)
        await inbox_reader.start()
        async with asyncio.timeout(60):
            while inbox.has_entries():
                await asyncio.sleep(0.01)
        await inbox_reader.close()

    asyncio.run(read())
    assert submitted == [("charge", False), ("later", False), ("charge", True), ("charge", True)]
    assert not [*inbox.folder.glob("*.held")]
    assert "both could start it" in caplog.text


def test_job_in_doubt_is_still_held_after_a_restart(tmp_path):
    inbox, marks = Inbox(tmp_path), []
    inbox.write(Enqueue("charge", [(JobId(1), NO_PARAMS)]), time.time_ns())

    def submit(call):
        marks.append(call.is_in_doubt)
        future = concurrent.futures.Future()
        future.set_result(IN_DOUBT)
        return future

    async def start_and_stop():
        inbox_reader, count = reader.InboxReader(inbox, submit, lambda: False, lambda _: None), len(marks)
        await inbox_reader.start()
        await until(lambda: len(marks) > count and any(inbox.folder.glob("*.held")))
        await inbox_reader.close()

    asyncio.run(start_and_stop())
    asyncio.run(start_and_stop())
    next(inbox.folder.glob("*.held")).unlink()
    asyncio.run(start_and_stop())
    assert marks == [False, True, False]


@pytest.mark.parametrize("has_retry", [False, True])
def test_call_runs_if_its_successor_expires_after_the_scan(has_retry, tmp_path, monkeypatch):
    spec = TaskSpec("sync", unique=UniqueRule(("customer",), "replace"))
    node, inbox = Node(spec, capacity=10), Inbox(tmp_path)
    if has_retry:
        node.finished(enqueue_one(node, "sync", customer=7)[0], Disposition.RETRY, FAILURE, delay_ms=100)
    now_ns = 4 * 10**18
    monkeypatch.setattr(relay, "time", SimpleNamespace(time_ns=lambda: now_ns))
    for text, expires_ms in (("live", None), ("expired", 50)):
        jobs = [(node.new_id(), params(customer=7, text=text))]
        inbox.write(Enqueue("sync", jobs, expires_ms=expires_ms, is_id_exposed=True), now_ns)

    def submit_slowly(call):
        nonlocal now_ns
        now_ns += 60_000_000
        future = concurrent.futures.Future()
        future.set_result(node.ask(call))
        return future

    async def read():
        inbox_reader = reader.InboxReader(inbox, submit_slowly, lambda: False, lambda _: None, lambda: {"sync": spec})
        await inbox_reader.start()
        await inbox_reader.close()

    asyncio.run(read())
    node.tick(200)
    assert [run.params for run in node.runs.values()] == [params(customer=7, text="live")]
