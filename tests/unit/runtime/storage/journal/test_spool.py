"""Large log entries are written once, to a spool file, and survive restarts like any other entry."""

from __future__ import annotations

import errno
import os
import random

import pytest

from tests.support.journal_files import HEADER, NOW_MS, JournaledPrimary, copy_files, opened, put, rebuilt
from zhero._core.journal import writer
from zhero._model.schema.entries import Assigned, Done, Imported, Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import DiskFault
from zhero._model.schema.records import Chunk
from zhero._model.schema.values import SUCCEEDED
from zhero._runtime.storage.journal import file_store
from zhero._runtime.storage.journal.offline import read_journal

SIZE = 100_000


@pytest.fixture(autouse=True)
def boot_id(tmp_path_factory, monkeypatch):
    """The file whose contents change at a simulated reboot."""
    file = tmp_path_factory.mktemp("boot") / "id"
    file.write_text("first")
    monkeypatch.setattr("zhero._system.os.identity.BOOT_ID", file)
    return file


def params_of(number):
    return random.Random(number).randbytes(SIZE)


def large_put(number):
    return Put(HEADER, [(JobId(number), params_of(number))], NOW_MS, 0, False)


def write(recorder, primary, *entries):
    persist = primary.apply(*entries)
    if not recorder.journal.write(persist):
        recorder.wait(persist.ticket)


def stored_jobs(contents):
    (segment,) = contents.segments
    return {job: params for entry in segment.entries if type(entry) is Put for job, params in entry.jobs}


def spool_files(folder):
    return sorted((folder / "payloads").glob("*.log"))


def crashed_copy(tmp_path):
    """Return the files of a killed process whose log has the jobs 1 (large), 2, 3 (large) and 4."""
    folder, copy, primary = tmp_path / "live", tmp_path / "copy", JournaledPrimary()
    folder.mkdir()
    with opened(folder) as recorder:
        for entry in (large_put(1), put(2, 1), large_put(3), put(4, 1)):
            write(recorder, primary, entry)
        copy_files(folder, copy)
        (copy / "payloads").mkdir(exist_ok=True)
        for file in spool_files(folder):
            (copy / "payloads" / file.name).write_bytes(file.read_bytes())
    return copy


def test_large_entries_are_written_once_and_restored(tmp_path):
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        for number in range(1, 21):
            write(recorder, primary, large_put(number))
    assert 20 * SIZE < sum(file.stat().st_size for file in spool_files(tmp_path)) < 21 * SIZE
    assert (tmp_path / "journal.sqlite").stat().st_size < SIZE
    expected = {number: params_of(number) for number in range(1, 21)}
    assert stored_jobs(read_journal(tmp_path).contents) == expected
    with opened(tmp_path) as recorder:
        assert recorder.journal.damage == []
        assert stored_jobs(recorder.journal.contents) == expected


def test_killed_process_loses_no_entry(tmp_path):
    with opened(crashed_copy(tmp_path)) as recorder:
        assert recorder.journal.damage == []
        assert list(stored_jobs(recorder.journal.contents)) == [1, 2, 3, 4]


def test_power_failure_ends_the_log_before_the_lost_data(tmp_path, boot_id):
    folder = crashed_copy(tmp_path)
    os.truncate(spool_files(folder)[0], SIZE + SIZE // 2)
    boot_id.write_text("second")
    assert list(stored_jobs(read_journal(folder).contents)) == [1, 2]
    with opened(folder) as recorder:
        assert recorder.journal.damage == []
        (segment,) = recorder.journal.contents.segments
        write(recorder, JournaledPrimary(rebuilt(recorder.journal), segment), large_put(5))
    with opened(folder) as recorder:
        assert recorder.journal.damage == []
        jobs = stored_jobs(recorder.journal.contents)
    assert (list(jobs), jobs[1], jobs[5]) == ([1, 2, 5], params_of(1), params_of(5))


def test_lost_data_without_a_reboot_is_damage(tmp_path):
    folder = crashed_copy(tmp_path)
    os.truncate(spool_files(folder)[0], SIZE + SIZE // 2)
    with opened(folder) as recorder:
        assert "wrong checksum" in recorder.journal.damage[0]


def test_lost_data_after_a_clean_stop_and_a_reboot_is_damage(tmp_path, boot_id):
    with opened(tmp_path) as recorder:
        write(recorder, JournaledPrimary(), large_put(1))
    spool_files(tmp_path)[0].unlink()
    boot_id.write_text("second")
    with opened(tmp_path) as recorder:
        assert "missing" in recorder.journal.damage[0]


@pytest.mark.parametrize("reason", ["power", "no boot id"])
def test_spool_is_not_used_where_it_would_be_unsafe(tmp_path, boot_id, reason):
    if reason == "no boot id":
        boot_id.write_text("")
    with opened(tmp_path, level="power" if reason == "power" else "process") as recorder:
        write(recorder, JournaledPrimary(), large_put(1))
    assert spool_files(tmp_path) == []


def test_spool_is_synced_before_jobs_are_imported(tmp_path, monkeypatch):
    primary, synced = JournaledPrimary(), []
    with opened(tmp_path) as recorder:
        write(recorder, primary, large_put(1))
        monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
        write(recorder, primary, put(2, 1))
        assert synced == []
        write(recorder, primary, Imported(primary.log.id, Chunk()))
        assert spool_files(tmp_path)[0].stat().st_ino in synced


def test_files_of_finished_jobs_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "COMPACT_AFTER_BYTES", SIZE)
    monkeypatch.setattr(writer, "FEW_JOBS_COUNT", 8)
    monkeypatch.setattr(file_store, "GARBAGE_MAX_BYTES", 10 * SIZE)
    primary = JournaledPrimary()
    with opened(tmp_path) as recorder:
        write(recorder, primary, large_put(1))
        for number in range(2, 100):
            jobs = [JobId(number)]
            write(recorder, primary, large_put(number))
            write(recorder, primary, Assigned(jobs, primary.log.primary), Done(jobs, [SUCCEEDED], NOW_MS))
    assert sum(file.stat().st_size for file in spool_files(tmp_path)) < 30 * SIZE
    with opened(tmp_path) as recorder:
        assert recorder.journal.damage == []
        assert [record.params for record in rebuilt(recorder.journal).jobs.records.values()] == [params_of(1)]


def test_write_to_a_full_disk_is_repeated(tmp_path, monkeypatch):
    primary, pwrite, calls = JournaledPrimary(), os.pwrite, []

    def filling_pwrite(descriptor, data, offset):
        calls.append(offset)
        if len(calls) == 2:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data[: SIZE // 3], offset)

    with opened(tmp_path) as recorder:
        write(recorder, primary, put(1, 1))
        monkeypatch.setattr(os, "pwrite", filling_pwrite)
        write(recorder, primary, large_put(2))
        assert recorder.faults == [DiskFault.FULL]
    with opened(tmp_path) as recorder:
        assert stored_jobs(recorder.journal.contents)[2] == params_of(2)
