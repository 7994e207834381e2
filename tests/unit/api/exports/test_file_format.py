"""Tests of the export file. `version_1.jsonl` has every field of the format; users keep such files for years."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.seeds import variants
from zhero._api.exports import file_format
from zhero._api.exports.contents import Contents, ExportedJob, ExportedSchedule, no_progress
from zhero._api.exports.file_format import export_lines, parse_export, read_export, write_export
from zhero._model.schema.constraints import LimitSpec, UniqueKey
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import NO_PRIMARY, Incarnation
from zhero._model.schema.records import JobRecord, ScheduleState
from zhero._model.schema.values import (
    OLD_STEP_RECORD_PREFIX,
    STEP_RECORD_PREFIX,
    Failure,
    Header,
    JobState,
    Outcome,
    Pause,
    Status,
)
from zhero._model.schema.workflows import StepInput, StepSpec
from zhero._system.errors import ExportInvalid

AT_MS = 1_800_000_000_000
GOLDEN = Path(__file__).with_name("version_1.jsonl")
FAILED = Outcome(Status.FAILED, b"", Failure("ValueError", "no such user: Jürgen\n", "Traceback ..."))
HEADER = Header(
    "send",
    "any",
    -5,
    False,
    1_000,
    2,
    True,
    ("token",),
    "order-7",
    "mail:send",
    (("traceparent", "00-01"),),
    limits=(LimitSpec("send(to)", 3, "to", b"\xa0", True, 10, 60_000, 2),),
    unique=UniqueKey(b"\x07" * 16, 60_000, True, 99),
    step=StepSpec(
        JobId(9), 3, (1, 2), (StepInput("to", (1, 2), True, "partial"),), "to", True, False, 5, 10, False, True
    ),
    definition="mail:send",
    inherits_priority=True,
)
CLEANUP = Header("clean", step=StepSpec(JobId(9), 4, is_cleanup=True, needs_failure=True))
RECORDS = [
    JobRecord(JobId(1), Header("plain"), bytes(range(256)), AT_MS, JobState.READY),
    JobRecord(JobId(2), CLEANUP, b"\x80", AT_MS + 1, JobState.HELD, 1, target=NO_PRIMARY),
    JobRecord(
        JobId(3),
        HEADER,
        b"\x80",
        AT_MS,
        JobState.DELAYED,
        2,
        1,
        due_at_ms=AT_MS + 2,
        outcome=FAILED,
        crash_count=1,
        checkpoint=b"\x28",
        superseded_by=JobId(8),
        aliases=(7).to_bytes(16),
    ),
    JobRecord(JobId(4), HEADER, b"\x80", AT_MS + 3, JobState.COMPLETED, outcome=Outcome(Status.SUCCEEDED, b"\x01")),
    JobRecord(
        JobId(5),
        Header("flush", "all"),
        b"\x80",
        AT_MS,
        JobState.DEAD,
        1,
        1,
        target=Incarnation(NodeId(b"\xff" * 16), AT_MS, 1),
        outcome=FAILED,
        keyed=True,
        ended_at_ms=AT_MS + 4,
    ),
    JobRecord(JobId(6), Header("runPlan", key="nightly"), b"\x80", AT_MS, JobState.DELAYED, due_at_ms=AT_MS + 5),
]
SCHEDULE = ScheduleState("plain", 1_000, True, 12, AT_MS, JobId(1), True, "0 9 * * mon UTC", True)
CONTENTS = Contents(
    created_at_ms=AT_MS,
    id=JobId(0xABC),
    epoch=3,
    jobs={record.job: ExportedJob(record, (2**62, 40)) for record in RECORDS},
    schedules={"plain": ExportedSchedule(SCHEDULE, ((JobId(1), 12),), 2**62)},
    pauses=[Pause("send", b"\x81\xa1n\x07", AT_MS, AT_MS + 60_000)],
)
LINES = list(export_lines(CONTENTS, no_progress))


def error_of(lines: list[bytes]) -> ExportInvalid:
    with pytest.raises(ExportInvalid) as raised:
        parse_export(lines, "jobs.jsonl", no_progress)
    assert str(raised.value).startswith(f"jobs.jsonl, line {raised.value.line}: ")
    return raised.value


def edited(number: int, **changes: object) -> list[bytes]:
    """Return the file with other values in one line, and without that line's checksum."""
    fields = {**json.loads(LINES[number - 1]), **changes}
    del fields["crc32"]
    return [*LINES[: number - 1], json.dumps(fields).encode() + b"\n", *LINES[number:]]


def test_version_1_is_read_and_differs_only_in_its_header() -> None:
    assert LINES[1:] == GOLDEN.read_bytes().splitlines(keepends=True)[1:]
    assert json.loads(LINES[0])["version"] == 3
    assert read_export(GOLDEN, no_progress) == CONTENTS


@pytest.mark.parametrize(("prefix", "version"), [(OLD_STEP_RECORD_PREFIX, 3), (STEP_RECORD_PREFIX, 4)])
def test_step_record_decides_whether_the_previous_release_reads_the_export(prefix: bytes, version: int) -> None:
    record = JobRecord(JobId(1), Header("order"), b"\x80", AT_MS, JobState.READY, checkpoint=prefix)
    header, *_ = export_lines(Contents(AT_MS, jobs={record.job: ExportedJob(record, None)}), no_progress)
    assert json.loads(header)["version"] == version


def test_time_of_a_call_is_kept() -> None:
    header = Header("sync", unique=UniqueKey(b"\x07", called_at_ms=AT_MS))
    contents = Contents(
        AT_MS, jobs={JobId(1): ExportedJob(JobRecord(JobId(1), header, b"\x80", AT_MS, JobState.READY), None)}
    )
    lines = list(export_lines(contents, no_progress))
    assert parse_export(lines, "jobs.jsonl", no_progress) == contents


def test_truncation_at_any_byte_is_reported_with_its_line() -> None:
    data = b"".join(LINES)
    for size in range(0, len(data) - 1, 7):
        is_line_complete = data[size : size + 1] == b"\n"
        assert error_of(data[:size].splitlines(keepends=True)).line == data.count(b"\n", 0, size) + 1 + is_line_complete


@pytest.mark.slow
@pytest.mark.parametrize("number", variants(range(1, len(LINES) + 1), in_ci=[2]))
def test_change_of_any_byte_is_reported_with_its_line(number: int) -> None:
    line = LINES[number - 1]
    for offset in range(len(line) - 1):
        damaged = line[:offset] + bytes([line[offset] ^ 1]) + line[offset + 1 :]
        assert error_of([*LINES[: number - 1], damaged, *LINES[number:]]).line == number


@pytest.mark.parametrize(
    ("lines", "number", "reason"),
    [
        ([*LINES[:3], *LINES[4:]], len(LINES) - 1, "lines were added or removed"),
        ([*LINES[:4], *LINES[3:]], 5, "same id"),
        ([*LINES, *LINES], len(LINES) + 1, "already ended"),
        (LINES[1:], 1, "not the header"),
        (edited(1, version=5), 1, "reads version 4: upgrade"),
        (edited(4, due_at_ms=-1), 4, "out of range"),
        (edited(4, due_at_ms="soon"), 4, "due_at_ms: expected int, not str"),
        (edited(4, state="waiting"), 4, "does not fit the state"),
        (edited(4, params="no base64"), 4, "params"),
        (edited(4, due=1), 4, "unknown field 'due'"),
        (edited(4, options={}), 4, "'task' is missing"),
    ],
)
def test_invalid_file_is_reported_with_its_line(lines: list[bytes], number: int, reason: str) -> None:
    error = error_of(lines)
    assert error.line == number
    assert reason in str(error)


def test_line_without_a_checksum_can_be_edited() -> None:
    contents = parse_export(edited(4, options={"task": "renamed"}), "jobs.jsonl", no_progress)
    assert contents.jobs[JobId(1)].record.header.task == "renamed"


def test_existing_file_is_replaced_by_a_private_one(tmp_path: Path) -> None:
    file = tmp_path / "jobs.jsonl"
    file.touch(0o644)
    write_export(file, CONTENTS, no_progress)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert file.read_bytes() == b"".join(LINES)


def test_failed_write_keeps_the_previous_export(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fill_disk(*args: object) -> Iterator[bytes]:
        yield LINES[0]
        raise OSError(28, "No space left on device")

    file = tmp_path / "jobs.jsonl"
    file.write_text("previous")
    monkeypatch.setattr(file_format, "export_lines", fill_disk)
    with pytest.raises(OSError, match="No space left"):
        write_export(file, CONTENTS, no_progress)
    assert {item: item.read_text() for item in tmp_path.iterdir()} == {file: "previous"}


def test_pause_of_a_default_value_is_kept() -> None:
    contents = Contents(AT_MS, pauses=[Pause("sync", b"\x81\xa1n\x07", AT_MS, defaults=("n",))])
    lines = list(export_lines(contents, no_progress))
    assert parse_export(lines, "jobs.jsonl", no_progress) == contents


DATA = b"".join(LINES)
WINDOWS_TEXT = DATA.decode().replace("\n", "\r\n")
SAVED_FORMS = {
    "byte order mark": DATA.decode().encode("utf-8-sig"),
    "CRLF": WINDOWS_TEXT.encode(),
    "CRLF twice": DATA.replace(b"\n", b"\r\r\n"),
    "CR": DATA.replace(b"\n", b"\r"),
    "UTF-16": WINDOWS_TEXT.encode("utf-16"),
    "UTF-16 without a mark": WINDOWS_TEXT.encode("utf-16-be"),
    "blank lines": b"\n" + DATA.replace(b"\n", b"\n \t\n"),
    "indented": b"  " + DATA.replace(b"\n", b" \n  "),
    "no final line feed": DATA.rstrip(),
    "gzip": gzip.compress(DATA),
    "gzip in two parts": gzip.compress(DATA[:1]) + gzip.compress(DATA[1:]),
    "gzip of UTF-16": gzip.compress(WINDOWS_TEXT.encode("utf-16")),
}


class Pipe(io.RawIOBase):
    """A stream that returns `data` in parts of `part_bytes`, and then repeats the byte `filler` without end."""

    def __init__(self, data: bytes, filler: bytes = b"", part_bytes: int = 65_536) -> None:
        self._data, self._filler, self._part_bytes = io.BytesIO(data), filler, part_bytes
        self.read_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:
        size = min(len(buffer), self._part_bytes)
        part = self._data.read(size) or self._filler * size
        buffer[: len(part)] = part
        self.read_bytes += len(part)
        return len(part)


@pytest.mark.parametrize("form", SAVED_FORMS)
def test_export_is_read_however_it_was_saved(form: str, tmp_path: Path) -> None:
    file = tmp_path / "jobs"
    file.write_bytes(SAVED_FORMS[form])
    assert read_export(file, no_progress) == CONTENTS
    assert read_export(io.BufferedReader(Pipe(SAVED_FORMS[form], part_bytes=1)), no_progress) == CONTENTS


WRONG_FILES = [
    (b"", 1, "the file is empty"),
    (b"id,task\n1,send\n", 1, "not the header of a zhero export"),
    (json.dumps([json.loads(line) for line in LINES]).encode(), 1, "one JSON object on each line"),
    (json.dumps(json.loads(LINES[0]), indent=2).encode(), 1, "one JSON object on each line"),
    (b"PK\x03\x04\x14\x00", 1, "unpack an archive"),
    (bz2.compress(DATA), 1, "a zhero export"),
    (lzma.compress(DATA, preset=0), 1, "unpack an archive"),
    (gzip.compress(tarfile.TarInfo("jobs.jsonl").tobuf() + DATA), 1, "unpack an archive"),
    (b"SQLite format 3\x00", 1, "--data-dir"),
    (gzip.compress(DATA)[:-3], 1, "the gzip file is truncated or damaged"),
    (gzip.compress(DATA)[:-8] + bytes(8), 1, "the gzip file is truncated or damaged"),
    (gzip.compress(DATA)[:10] + b"\xff" * 20, 1, "the gzip file is truncated or damaged"),
    (DATA.decode().encode("utf-16")[:-1], len(LINES), "ends within a character"),
    (b"\n\n" + b"".join(edited(4, due_at_ms=-1)), 6, "out of range"),
    (b"".join([*LINES[:3], b"\n", *LINES[4:]]), len(LINES), "lines were added or removed"),
    (b"".join(edited(4, options={"task": "caf?"})).replace(b"caf?", b"caf\xe9"), 4, "save the file as UTF-8"),
]


@pytest.mark.parametrize(("data", "number", "reason"), WRONG_FILES, ids=[reason for _, _, reason in WRONG_FILES])
def test_wrong_file_is_refused_by_name(data: bytes, number: int, reason: str, tmp_path: Path) -> None:
    file = tmp_path / "jobs"
    file.write_bytes(data)
    with pytest.raises(ExportInvalid, match=reason) as raised:
        read_export(file, no_progress)
    assert str(raised.value).startswith(f"{file}, line {number}: ")


@pytest.mark.parametrize(
    ("start", "filler", "reason", "max_mib"),
    [
        (b"", b"\0", "line 1: the file has binary data", 5),
        (b"\n[", b"1", "line 2: the line is too long", 3),
        (DATA[:300], b"\0", "line 3: the file has binary data", 2),
        (LINES[0], b"A", "line 2: the line is too long", 10),
    ],
    ids=["zeros", "array", "zeros after a crash", "endless job"],
)
def test_endless_line_is_refused_early(
    start: bytes, filler: bytes, reason: str, max_mib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_format, "LINE_MAX_BYTES", 8 << 20)
    pipe = Pipe(start, filler)
    with pytest.raises(ExportInvalid, match=f"standard input, {reason}"):
        read_export(io.BufferedReader(pipe), no_progress)
    assert pipe.read_bytes < max_mib << 20


def test_job_with_large_arguments_is_read() -> None:
    record = JobRecord(JobId(1), Header("plain"), bytes(3 << 20), AT_MS, JobState.READY)
    contents = Contents(AT_MS, jobs={record.job: ExportedJob(record, None)})
    assert read_export(io.BytesIO(b"".join(export_lines(contents, no_progress))), no_progress) == contents


def test_export_that_exhausts_the_memory_is_refused() -> None:
    def lines() -> Iterator[bytes]:
        yield LINES[0]
        raise MemoryError

    with pytest.raises(ExportInvalid, match="line 2: the export does not fit into the memory"):
        parse_export(lines(), "jobs.jsonl", no_progress)
