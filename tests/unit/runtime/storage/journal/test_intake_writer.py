"""Callers append to real files, and a recovery reads what they have accepted."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.markers import files_with
from tests.support.waiting import PATIENCE_S
from zhero._api.exports.from_journals import merge_journals
from zhero._core.shard.lineage import intake_log_id
from zhero._model.schema.effects import Persist
from zhero._model.schema.ids import JobId
from zhero._model.schema.journal import CreateSegment
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue, Leave
from zhero._runtime.storage.journal import intake_writer
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE, PAYLOADS_DIR, WAL_FILE
from zhero._runtime.storage.journal.intake_files import intake_paths, read_intakes
from zhero._runtime.storage.journal.journal import Journal
from zhero._runtime.storage.journal.offline import read_journal
from zhero._runtime.storage.journal.orphans import inspect_journal, remove_journal


class Callers:
    """An engine's intake, which writes to a real journal with an empty own shard."""

    def __init__(self, folder):
        self.folder = folder
        self.cluster = form_cluster("a", disks=True, limits=Limits())
        self.peer = self.cluster.peers["a"]
        self.intake, self.shard_id = self.peer.engine.intake, self.peer.engine.status.shards.own.id
        (folder / PAYLOADS_DIR).mkdir(parents=True)
        self.journal, is_written = Journal(folder, "shop", "process", 1), threading.Event()
        self.journal.start(lambda ticket: is_written.set(), lambda fault, reason: None, lambda: None)
        self.journal.append(Persist(1, [CreateSegment(1, self.shard_id, False, 0)]))
        assert is_written.wait(PATIENCE_S)
        self.journal.intake.connect(self.intake, self.peer.intake_queue)
        self.peer.engine.disk.set_directory_id(1)
        self.read()

    def read(self):
        self.peer.do(self.peer.engine.disk.handle_intake)

    def accept(self, job, params=NO_PARAMS, **options):
        admitted = self.intake.admit(Enqueue("t", [(JobId(job), params)], **options), self.peer.clock_ms)
        return admitted is not None and self.store(admitted)

    def store(self, admitted):
        writer = self.journal.intake
        return (reservation := writer.reserve(admitted)) is not None and writer.complete(reservation)

    def stored_jobs(self):
        return [job for put in read_intakes(self.folder).get(self.shard_id, []) for job, _ in put.jobs]

    def killed_copy(self):
        return shutil.copytree(self.folder, self.folder.with_name("killed"))


@pytest.fixture
def callers(tmp_path):
    callers = Callers(tmp_path / "0")
    yield callers
    callers.journal.close()


def test_record_is_read_as_it_was_accepted(callers):
    assert callers.accept(1, b"\x81\xa1n\x01", delay_ms=500, priority=3, queue="mail", carried=(("trace", "1"),))
    assert callers.accept(2)
    assert read_intakes(callers.folder) == {callers.shard_id: [call.puts[0] for call in callers.intake.waiting]}
    assert {path.stat().st_mode & 0o777 for path in intake_paths(callers.folder)} == {0o600}


def test_format_of_version_6_is_read(callers):
    """These bytes must stay readable in every later release."""
    assert callers.accept(7, b"\x81\xa1n\x01")
    (path,) = intake_paths(callers.folder)
    path.unlink()
    data = bytes.fromhex(
        "0a0b0c0d49000000cde55508010000000000000094c427dc0015a174a3616e7900c3ce0036ee80c0c290a0a09090c0c0a0c3"
        "a764656661756c74c20000c0ce000f61800092c41000000000000000000000000000000007c40481a16e01"
    )
    path.with_name(f"{path.name[:-8]}0a0b0c0d").write_bytes(data)
    (put,) = read_intakes(callers.folder)[callers.shard_id]
    assert (put.header.task, put.jobs, put.position) == ("t", [(7, b"\x81\xa1n\x01")], 1)
    assert put.log_id == intake_log_id(callers.shard_id) == 567239930797972397


def test_threads_leave_no_gap_across_files(callers, monkeypatch):
    monkeypatch.setattr(intake_writer, "FILE_BYTES", 5_000)
    monkeypatch.setattr(intake_writer, "LOCK_WAIT_S", PATIENCE_S)  # A busy machine can delay the holder of the lock.
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(callers.accept, range(1, 2_001)))
    assert len(intake_paths(callers.folder)) > 10
    assert callers.stored_jobs() == [call.puts[0].jobs[0][0] for call in callers.intake.waiting]
    assert inspect_journal(callers.killed_copy()).jobs == 2_000


@pytest.mark.parametrize("file_bytes", [1, 1_000_000])
def test_stalled_write_blocks_only_its_own_caller(callers, monkeypatch, file_bytes):
    is_writing, may_continue, pwrite = threading.Event(), threading.Event(), os.pwrite

    def stall_first(*arguments):
        if not is_writing.is_set():
            is_writing.set()
            may_continue.wait(PATIENCE_S)
        return pwrite(*arguments)

    monkeypatch.setattr(os, "pwrite", stall_first)
    monkeypatch.setattr(intake_writer, "FILE_BYTES", file_bytes)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(callers.accept, 1)
        assert is_writing.wait(PATIENCE_S)
        assert callers.accept(2)
        assert callers.stored_jobs() == [1, 2]
        callers.read()
        assert not first.done()
        may_continue.set()
        assert first.result()
    assert callers.stored_jobs() == [1, 2]


@pytest.mark.parametrize("step", ["has_room", "_reserve"])
def test_interrupted_caller_blocks_neither_the_engine_nor_other_callers(callers, monkeypatch, step):
    """A signal handler waits until the node has stopped, or enqueues a job itself."""
    target = callers.peer.intake_queue if step == "has_room" else callers.journal.intake
    original, results = getattr(target, step), []

    def interrupted(*arguments):
        result = original(*arguments)
        results.append(callers.accept(2))
        with ThreadPoolExecutor(1) as pool:
            results.append(pool.submit(callers.accept, 3).result(PATIENCE_S))
            pool.submit(callers.peer.ask_and_wait, Leave(0)).result(PATIENCE_S)
        return result

    monkeypatch.setattr(target, step, interrupted)
    is_accepted = callers.accept(1)
    assert results == [False, False]
    assert is_accepted == (step == "_reserve") == bool(callers.peer.engine.status.shards.own.shard.known_jobs([1]))
    assert not callers.intake.waiting


@pytest.mark.parametrize("written_bytes", [None, 10])
def test_failed_write_ends_the_grant_until_the_journal_has_the_job(callers, monkeypatch, written_bytes):
    def fail(descriptor, data, offset):
        if written_bytes is None:
            raise OSError(errno.ENOSPC, "full")
        return os.write(descriptor, data[:written_bytes])

    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fail)
        assert not callers.accept(1)
    callers.read()
    assert not callers.accept(2)
    callers.cluster.run(100)
    callers.read()
    assert callers.accept(2)
    assert callers.stored_jobs() == [2]


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("name", ["", "intake", DATABASE_FILE, WAL_FILE])
def test_job_is_not_accepted_into_a_journal_that_was_moved(callers, tmp_path, name, has_file):
    assert not has_file or callers.accept(1)
    (callers.folder / name).rename(tmp_path / "elsewhere")
    assert not callers.accept(2)


def test_file_is_removed_only_after_the_journal_has_its_jobs(callers):
    assert callers.accept(1)
    callers.read()
    callers.journal.intake.remove_stored(includes_current=True)
    assert callers.stored_jobs() == [1]
    callers.cluster.run(100)
    callers.journal.intake.remove_stored(includes_current=True)
    assert not intake_paths(callers.folder)
    assert callers.accept(2)
    assert callers.stored_jobs() == [2]


def test_export_of_a_killed_node_includes_the_intake(callers):
    assert all(map(callers.accept, (1, 2, 3)))
    own, _ = merge_journals([read_journal(callers.killed_copy())], 1, lambda *_: None, salvage=False).shards
    assert sorted(own.jobs.live()) == [1, 2, 3]


def test_unfinished_last_record_is_not_damage(callers):
    assert all(map(callers.accept, (1, 2, 3)))
    (path,) = intake_paths(killed := callers.killed_copy())
    path.write_bytes(path.read_bytes()[:-1])
    assert inspect_journal(killed).jobs == 2


def test_damaged_record_is_reported_and_the_others_are_salvaged(callers):
    assert all(map(callers.accept, (1, 2, 3)))
    (path,) = intake_paths(killed := callers.killed_copy())
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    journal = Journal(killed, "shop", "process", 1)
    journal.close()
    assert "records in intake/ are missing or have a wrong checksum" in journal.damage
    (segment,) = journal.contents.segments
    assert (segment.is_damaged, [put.jobs[0][0] for put in segment.entries]) == (True, [1, 3])
    assert not intake_paths(killed)


def test_removed_journal_leaves_no_intake(callers):
    assert callers.accept(1)
    remove_journal(killed := callers.killed_copy())
    assert not (killed / "intake").exists()


LARGE = [bytes([number]) * 100_000 for number in range(3)]


def payload_file(folder, value):
    (path,) = [path for path in (folder / PAYLOADS_DIR).iterdir() if path.read_bytes().startswith(value)]
    return path


def test_large_arguments_are_only_in_their_own_files(callers):
    assert all(callers.accept(job, params) for job, params in enumerate(LARGE, 1))
    assert sum(path.stat().st_size for path in intake_paths(callers.folder)) < 1_000
    assert payload_file(callers.folder, LARGE[0]).stat().st_mode & 0o777 == 0o600
    killed = callers.killed_copy()
    assert inspect_journal(killed).jobs == 3
    for _ in range(2):  # Opening the journal must not remove the files.
        journal = Journal(killed, "shop", "process", 2)
        journal.close()
        assert [put.jobs[0][1] for put in journal.contents.intakes[callers.shard_id]] == LARGE
        assert journal.damage == []


@pytest.mark.parametrize(("size", "files_count"), [(100_000, 0), (300_000, 1)])
def test_synced_record_contains_arguments_of_medium_size(callers, size, files_count):
    callers.journal.intake.syncs = True
    assert callers.accept(1, b"x" * size)
    assert len([*(callers.folder / PAYLOADS_DIR).iterdir()]) == files_count
    assert [put.jobs for put in read_intakes(callers.folder)[callers.shard_id]] == [[(1, b"x" * size)]]


@pytest.mark.parametrize("has_rebooted", [False, True])
@pytest.mark.parametrize("lost", [1, 2])
def test_lost_payload_of_a_record_is_damage_unless_power_failed(callers, monkeypatch, has_rebooted, lost):
    assert all(callers.accept(job, params) for job, params in enumerate(LARGE, 1))
    killed = callers.killed_copy()
    os.truncate(payload_file(killed, LARGE[lost]), 0)
    if has_rebooted:
        monkeypatch.setattr("zhero._runtime.storage.journal.wal.boot_id", lambda: b"another")
    assert inspect_journal(killed).jobs == (lost if has_rebooted else None)


def test_large_argument_is_stored_in_its_record_if_its_file_cannot_be_written(callers, monkeypatch):
    monkeypatch.setattr(os, "writev", lambda descriptor, buffers: os.write(descriptor, buffers[0][:10]))
    assert callers.accept(1, LARGE[0])
    assert not [*(callers.folder / PAYLOADS_DIR).iterdir()]
    assert read_intakes(callers.folder)[callers.shard_id][0].jobs == [(1, LARGE[0])]


def test_call_without_room_writes_no_payload_file(callers):
    admitted = callers.intake.admit(Enqueue("t", [(JobId(1), LARGE[0])]), callers.peer.clock_ms)
    callers.intake.withdraw()
    assert not callers.store(admitted)
    assert not [*(callers.folder / PAYLOADS_DIR).iterdir()]


def test_sealed_file_stays_until_its_callers_have_finished_and_passes_no_stored_record_on(callers):
    writer = callers.journal.intake
    admitted = callers.intake.admit(Enqueue("t", [(JobId(1), b"secret")]), callers.peer.clock_ms)
    slow_call = writer.reserve(admitted)
    callers.read()
    callers.cluster.until(lambda: callers.intake.stored_serial == admitted.serial)
    [sealed] = callers.journal.between_writes(writer.seal).result(PATIENCE_S)
    assert callers.accept(2)
    assert callers.stored_jobs() == [2]
    for is_finished in (False, True):
        assert not is_finished or writer.complete(slow_call)
        callers.journal.between_writes(lambda: writer.remove_stored(includes_current=True)).result(PATIENCE_S)
        assert writer.has_sealed is not is_finished
    assert not sealed.exists()
    assert callers.stored_jobs() == [2]


def test_sealed_file_stays_until_the_journal_has_its_jobs(callers):
    writer = callers.journal.intake
    assert callers.accept(1)
    callers.journal.between_writes(writer.seal).result(PATIENCE_S)
    assert callers.accept(2)
    callers.journal.between_writes(lambda: writer.remove_stored(includes_current=True)).result(PATIENCE_S)
    callers.journal.between_writes(callers.journal.purge).result(PATIENCE_S)
    assert inspect_journal(callers.killed_copy()).jobs == 2


@pytest.mark.parametrize("is_spare", [False, True])
def test_sealed_file_is_not_kept_for_reuse(callers, is_spare):
    writer = callers.journal.intake
    writer.syncs = True

    def store(job, params):
        assert callers.accept(job, params)
        callers.read()
        callers.cluster.until(lambda: callers.intake.stored_serial == callers.intake.taken_serial)

    def remove_stored():
        callers.journal.between_writes(lambda: writer.remove_stored(includes_current=True)).result(PATIENCE_S)

    store(1, NO_PARAMS)
    remove_stored()
    store(2, b"secret")  # This record goes to the first spare file.
    if is_spare:
        remove_stored()
    assert files_with("secret", callers.folder)
    callers.journal.between_writes(writer.seal).result(PATIENCE_S)
    remove_stored()
    assert not files_with("secret", callers.folder)
