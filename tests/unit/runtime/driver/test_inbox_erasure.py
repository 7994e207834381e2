"""Tests of the removal of erased jobs from an inbox."""

import asyncio
import concurrent.futures
import os

from tests.support.erasures import erasure_at
from tests.support.markers import files_with
from zhero._model.rules.erasures import Erasures, key_of_job, key_of_tags
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, Enqueue
from zhero._model.schema.tags import tag_headers
from zhero._runtime.storage.inbox.erasure import erase_from_inbox
from zhero._runtime.storage.inbox.files import Inbox
from zhero._runtime.storage.inbox.reader import InboxReader

ACME, OTHER = (("tenant", "acme"),), (("tenant", "acme2"),)
ERASED_AT_MS = 1_000
ERASURES = Erasures().adding(
    [erasure_at(key_of_tags(ACME), ERASED_AT_MS), erasure_at(key_of_job(JobId(4)), ERASED_AT_MS)]
)


def write(inbox, jobs, tags, at_ms=ERASED_AT_MS):
    call = Enqueue("t", [(JobId(job), params) for job, params in jobs.items()], carried=tag_headers(tags))
    return inbox.write(call, at_ms * 1_000_000)


def filled_inbox(folder):
    """Return an inbox in which the jobs 2, 3 and 5 are not erased."""
    inbox = Inbox(folder)
    write(inbox, {1: b"secret"}, ACME)
    write(inbox, {2: b"other tenant"}, OTHER)
    inbox.hold(write(inbox, {4: b"secret", 3: b"same call"}, ()))
    write(inbox, {5: b"later"}, ACME, ERASED_AT_MS + 1)
    return inbox


def test_only_the_erased_jobs_are_removed(tmp_path):
    inbox = filled_inbox(tmp_path)
    assert erase_from_inbox(inbox, ERASURES) == []
    assert files_with("secret", tmp_path) == []
    calls = [*map(inbox.read, inbox.entries())]
    assert [(call.jobs, call.is_in_doubt) for call in calls] == [
        ([(2, b"other tenant")], False),
        ([(3, b"same call")], True),
        ([(5, b"later")], False),
    ]


def test_temporary_files_stay_only_for_writers_that_may_finish_them(tmp_path):
    inbox, files = Inbox(tmp_path), []
    for job, tags in enumerate([ACME, ACME, OTHER, OTHER], 1):
        file = inbox.folder / write(inbox, {10 + job: b"text"}, tags).name
        files.append(file.rename(f"{file}.123.new"))
    for file in files[1], files[3]:
        os.truncate(file, 40)
    os.utime(files[1], (0, 0))
    assert erase_from_inbox(inbox, ERASURES) == []
    assert sorted(inbox.folder.iterdir()) == files[2:]


def test_unreadable_file_is_kept_and_reported(tmp_path):
    inbox = filled_inbox(tmp_path)
    file = inbox.folder / write(inbox, {6: b"text"}, OTHER).name
    os.truncate(file, 40)
    [problem] = erase_from_inbox(inbox, ERASURES)
    assert str(file) in problem
    assert file.exists()
    assert files_with("secret", tmp_path) == []


def test_reader_waits_until_its_node_knows_the_erasures_and_discards_their_jobs(tmp_path):
    inbox, submitted = filled_inbox(tmp_path), []

    def submit(call):
        submitted.extend(job for job, _ in call.jobs)
        future = concurrent.futures.Future()
        future.set_result(Accepted([job for job, _ in call.jobs]))
        return future

    async def read():
        unsure = [False, True, True]
        knowledge = {"erasures": lambda: Erasures() if unsure else ERASURES, "may_lack_erasures": unsure.pop}
        reader = InboxReader(inbox, submit, lambda: False, lambda _: None, **knowledge)
        await reader.start()
        await reader.close()

    asyncio.run(read())
    assert (submitted, [*inbox.folder.iterdir()]) == ([2, 3, 5], [])
