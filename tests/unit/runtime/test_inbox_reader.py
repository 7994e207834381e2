"""Tests of how the inbox reader reacts to the answers of its node."""

import asyncio
import concurrent.futures
import time

from zhero.core.schema.ids import JobId
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import IN_DOUBT, Accepted, Enqueue
from zhero.runtime.inbox import reader
from zhero.runtime.inbox.files import Inbox


def test_job_in_doubt_stays_until_an_owner_has_it_and_does_not_block_later_jobs(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(reader, "BATCH_COUNT", 1)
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
    assert "both could start it" in caplog.text
