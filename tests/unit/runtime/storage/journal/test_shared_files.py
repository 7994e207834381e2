"""A shared payload has one file, which each journal of the data directory keeps for as long as it needs it."""

from __future__ import annotations

import errno
import os
import random
import shutil

import pytest

from tests.support.journal_files import HEADER, NOW_MS, JournaledPrimary, opened, put, rebuilt
from zhero._core.journal import writer
from zhero._model.codec.large_values import new_shared_id
from zhero._model.schema.entries import Assigned, Done, Imported, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED
from zhero._runtime.storage.journal.file_store import payload_bytes
from zhero._runtime.storage.journal.offline import read_journal
from zhero._runtime.storage.journal.payload_files import PayloadFiles

SIZE = 100_000


@pytest.fixture(autouse=True)
def boot_id(tmp_path_factory, monkeypatch):
    """The file whose contents change at a simulated reboot."""
    file = tmp_path_factory.mktemp("boot") / "id"
    file.write_text("first")
    monkeypatch.setattr("zhero._system.os.identity.BOOT_ID", file)
    return file


class Slot:
    """An open journal with a primary."""

    def __init__(self, recorder):
        self.recorder, self.journal, self.primary = recorder, recorder.journal, JournaledPrimary()
        self.folder = self.journal.folder

    def create(self, number):
        """Write a payload as a caller does, and return its id and the entry for its job."""
        value = params_of(number)
        return self.journal.shared.create(value), entry_of(number, value)

    def write(self, *entries):
        persist = self.primary.apply(*entries)
        if not self.journal.write(persist):
            self.recorder.wait(persist.ticket)

    def add(self, number):
        payload_id, entry = self.create(number)
        self.write(entry)
        self.journal.shared.unpin([payload_id])
        return payload_id

    def finish(self, number):
        self.write(Assigned([JobId(number)], self.primary.log.shard.primary))
        self.write(Done([JobId(number)], [SUCCEEDED], NOW_MS))

    def import_jobs(self, chunk):
        self.write(Imported(self.primary.log.id, chunk))

    def killed_copy(self):
        return shutil.copytree(self.folder, self.folder.with_name("9"))


@pytest.fixture
def first(tmp_path):
    (tmp_path / "0" / "payloads").mkdir(parents=True)
    with opened(tmp_path / "0") as recorder:
        yield Slot(recorder)


@pytest.fixture
def second(tmp_path):
    (tmp_path / "1" / "payloads").mkdir(parents=True)
    with opened(tmp_path / "1") as recorder:
        yield Slot(recorder)


@pytest.fixture
def synced(monkeypatch):
    """The inodes that have been synced."""
    inodes, fsync = set(), os.fsync

    def record(descriptor):
        inodes.add(os.fstat(descriptor).st_ino)
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record)
    return inodes


def params_of(number):
    return random.Random(number).randbytes(SIZE)


def entry_of(number, params):
    return Put(HEADER, [(JobId(number), params)], NOW_MS, 0, False)


def file_of(folder, payload_id):
    return folder / "payloads" / payload_id.hex()


def names_in(folder):
    return {path.name for path in (folder / "payloads").iterdir()}


def recovered_jobs(folder):
    """Return the arguments of the large jobs, which are not packed."""
    with opened(folder) as recorder:
        assert recorder.journal.damage == []
        jobs = rebuilt(recorder.journal).jobs
        return {job: jobs.record_of(job).params for job in jobs.live() if job not in jobs.ready}


def test_backup_links_the_file_and_outlives_the_original(first, second):
    payload_id = first.add(1)
    second.write(entry_of(1, second.journal.shared.fetch(payload_id, SIZE)))
    assert file_of(first.folder, payload_id).samefile(file_of(second.folder, payload_id))
    assert names_in(first.folder) == names_in(second.folder) == {payload_id.hex()}
    assert (first.journal.shared.offers(payload_id), second.journal.shared.offers(payload_id)) == (True, False)
    file_of(first.folder, payload_id).unlink()
    assert recovered_jobs(second.killed_copy()) == {1: params_of(1)}


@pytest.mark.parametrize("obstacle", ["original is gone", "no hard links"])
def test_backup_writes_a_copy_if_it_cannot_link(first, second, monkeypatch, obstacle):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    payload_id = first.add(1)
    value = second.journal.shared.fetch(payload_id, SIZE)
    if obstacle == "no hard links":
        monkeypatch.setattr(os, "link", refuse)
    else:
        file_of(first.folder, payload_id).unlink()
    second.write(entry_of(1, value))
    assert recovered_jobs(second.killed_copy()) == {1: params_of(1)}


@pytest.mark.parametrize("fault", ["changed", "cut", "missing", "symlink", "pipe", "directory", "other size"])
def test_only_an_intact_file_is_fetched(first, second, fault):
    payload_id, _ = first.create(1)
    file = file_of(first.folder, payload_id)
    moved = file.rename(file.with_name("moved"))
    if fault == "symlink":
        file.symlink_to(moved)
    elif fault == "pipe":
        os.mkfifo(file)
    elif fault == "directory":
        file.mkdir()
    elif fault != "missing":
        data = moved.read_bytes()
        file.write_bytes({"changed": bytes(8) + data[8:], "cut": data[:-1], "other size": data}[fault])
    assert second.journal.shared.fetch(payload_id, SIZE - (fault == "other size")) is None
    assert second.journal.shared.fetch(new_shared_id(65_535, random.Random()), SIZE) is None


def test_downloaded_payload_is_not_linked_to_an_unverified_file(first, second):
    payload_id = first.add(1)
    os.truncate(file_of(first.folder, payload_id), 10)
    second.write(entry_of(1, second.journal.payloads.add(payload_id, params_of(1))))
    assert recovered_jobs(second.killed_copy()) == {1: params_of(1)}


def test_file_is_synced_for_a_snapshot_but_not_for_the_log(first, synced, monkeypatch):
    inode = file_of(first.folder, first.add(1)).stat().st_ino
    assert inode not in synced
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    first.write(put(2, 1))
    assert {inode, (first.folder / "payloads").stat().st_ino} <= synced
    assert recovered_jobs(first.killed_copy())[1] == params_of(1)


def test_files_of_the_log_are_synced_before_an_import(first, synced):
    inode = file_of(first.folder, first.add(1)).stat().st_ino
    first.import_jobs(Chunk())
    assert inode in synced


def test_caller_syncs_the_shared_files_and_leaves_the_spool_to_the_journal(first, synced):
    first.add(1)
    first.write(entry_of(2, params_of(2)))
    first.journal.shared.sync()
    inodes = {file.suffix: file.stat().st_ino for file in (first.folder / "payloads").iterdir()}
    assert synced & {*inodes.values()} == {inodes[""]}
    first.import_jobs(Chunk())
    assert inodes[".log"] in synced


def test_files_are_synced_when_the_journal_is_opened(first, synced):
    payload_id = first.add(1)
    killed = first.killed_copy()
    with opened(killed):
        assert file_of(killed, payload_id).stat().st_ino in synced


def test_power_failure_ends_the_log_before_the_lost_file(first, boot_id):
    ids = [first.add(number) for number in (1, 2, 3)]
    killed = first.killed_copy()
    os.truncate(file_of(killed, ids[1]), SIZE // 2)
    boot_id.write_text("second")
    assert read_journal(killed).damage == []
    assert recovered_jobs(killed) == recovered_jobs(killed) == {1: params_of(1)}
    assert names_in(killed) == {ids[0].hex()}


@pytest.mark.parametrize("row", ["log", "snapshot", "import"])
def test_loss_that_a_power_failure_cannot_explain_is_damage(first, second, boot_id, monkeypatch, row):
    if row == "snapshot":
        monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    if row == "import":
        payload_id, entry = first.create(1)
        second.primary.apply(entry)
        first.import_jobs(Chunk(records=[second.primary.log.shard.jobs.record_of(JobId(1))]))
    else:
        payload_id = first.add(1)
    killed = first.killed_copy()
    file_of(killed, payload_id).unlink()
    if row != "log":
        boot_id.write_text("second")
    assert "is missing" in read_journal(killed).damage[0]


def test_waiting_job_keeps_only_its_own_file(first, monkeypatch):
    ids = [first.add(number) for number in range(1, 6)]
    for number in range(2, 6):
        first.finish(number)
    monkeypatch.setattr(writer, "COMPACT_AFTER_COUNT", 1)
    first.write(put(6, 1))
    first.journal.close()
    assert names_in(first.folder) == {ids[0].hex()}


def test_short_log_of_large_jobs_is_not_compacted(first, synced, monkeypatch):
    monkeypatch.setattr(writer, "COMPACT_AFTER_BYTES", SIZE)
    monkeypatch.setattr(writer, "FEW_JOBS_COUNT", 1)
    for number in range(1, writer.LARGE_JOBS_FACTOR):
        first.add(number)
    assert not synced
    first.add(writer.LARGE_JOBS_FACTOR)
    assert synced


def test_file_that_a_killed_caller_has_left_is_removed(first):
    first.write(put(1, 1))
    first.create(2)
    killed = first.killed_copy()
    assert recovered_jobs(killed) == {}
    assert names_in(killed) == set()


def test_file_is_counted_and_kept_until_it_is_unpinned(tmp_path):
    (tmp_path / "0" / "payloads").mkdir(parents=True)
    files = PayloadFiles(tmp_path / "0")
    files.store.allows_late_sync = True
    payload_id = files.shared.create(params_of(1))
    for expected_bytes in (SIZE, 0):
        files.store.has_garbage()
        files.store.remove_garbage()
        assert files.store.size_bytes() == expected_bytes == pytest.approx(payload_bytes(tmp_path / "0"), abs=4)
        files.shared.unpin([payload_id])


@pytest.mark.parametrize("reason", ["power", "no boot id"])
def test_nothing_is_shared_where_a_late_sync_would_be_unsafe(tmp_path, boot_id, reason):
    if reason == "no boot id":  # A file that is missing after a crash could not be reported.
        boot_id.write_text("")
    (tmp_path / "0" / "payloads").mkdir(parents=True)
    with opened(tmp_path / "0", level="power" if reason == "power" else "process") as recorder:
        assert recorder.journal.shared.create(params_of(1)) is None
