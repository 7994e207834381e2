"""The export file: JSON Lines, with a header, one line for each item, and a last line that counts the lines.

The field names of the classes below, and of the classes that they contain, are part of the format.
`tests/unit/exports/version_1.jsonl` guards them.

`docs/production/storage.md` describes the lines.
"""

import gzip
import io
import json
import tempfile
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import IO, Any, Literal, cast
from zlib import crc32

from zhero._model.rules.releases import needs_current
from zhero._model.rules.validation import is_valid_restore_part
from zhero._model.schema.exports import RestorePart
from zhero._model.schema.ids import NO_JOB, JobId
from zhero._model.schema.limits import MIB, PAYLOAD_MAX_BYTES
from zhero._model.schema.mail import NO_MAIL, Letter, Mailbox
from zhero._model.schema.members import NO_PRIMARY, Incarnation
from zhero._model.schema.overrides import NO_KEY, LimitOverride
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord, ScheduleState
from zhero._model.schema.values import Header, JobState, Outcome, Pause
from zhero._system.errors import ExportInvalid
from zhero._system.os import files

from .contents import Contents, ExportedJob, ExportedSchedule, Origin, Progress, is_dynamic_schedule
from .json_values import converter_for

FORMAT, VERSION = "zhero-export", 4
"""Version 2 adds `called_at_ms`, `never_expires`, `defaults`, step records and messages. Version 3 adds queued
messages, child jobs, results with output and overrides of limits. Version 4 adds mailboxes, `call_id` and
version 2 of the step record."""
BATCH_COUNT = 500
"""The number of lines that are validated together, and between two progress reports."""
_CHECKSUM_KEY = b',"crc32":'
_NO_HEADER = "not the header of a zhero export, which has one JSON object on each line"

State = Literal["ready", "delayed", "doubtful", "waiting", "completed", "dead"]


@dataclass(slots=True)
class _HeaderLine:
    format: str
    version: int
    id: JobId
    created_at_ms: int
    epoch: int = 0


@dataclass(slots=True)
class _JobLine:
    id: JobId
    state: State
    options: Header
    params: bytes
    enqueued_at_ms: int
    due_at_ms: int = 0
    attempt: int = 0
    tries: int = 0
    crash_count: int = 0
    checkpoint: bytes = b""
    outcome: Outcome | None = None
    ended_at_ms: int = 0
    has_custom_id: bool = False
    member: Incarnation | None = None
    superseded_by: JobId = NO_JOB
    aliases: bytes = b""
    origin: Origin | None = None
    never_expires: bool = False
    letters: tuple[Letter, ...] = ()


@dataclass(slots=True)
class _ScheduleLine:
    task: str
    frequency_ms: int
    number: int
    due_at_ms: int
    fixed_rate: bool = False
    cron: str = ""
    is_new: bool = False
    is_stopped: bool = False
    running: JobId = NO_JOB
    runs: tuple[tuple[JobId, int], ...] = ()
    log: int = 0


@dataclass(slots=True)
class _PauseLine:
    task: str
    at_ms: int
    where: bytes = NO_PARAMS
    until_ms: int = 0
    defaults: tuple[str, ...] = ()


@dataclass(slots=True)
class _OverrideLine:
    limit: str
    at_ms: int
    key: bytes = NO_KEY
    running: int = 0
    starts: int = 0
    per_ms: int = 0
    burst: int = 0
    until_ms: int = 0


@dataclass(slots=True)
class _EndLine:
    lines: int


_LINE_TYPES: dict[str, type] = {
    "header": _HeaderLine,
    "job": _JobLine,
    "dead_letter": _JobLine,
    "dynamic_schedule": _JobLine,
    "schedule": _ScheduleLine,
    "pause": _PauseLine,
    "override": _OverrideLine,
    "end": _EndLine,
}

# --- writing ----------------------------------------------------------------------------------------------------------


def write_export(file: Path, contents: Contents, progress: Progress) -> None:
    """Create or replace `file`, with mode 0600. If this function fails, the file is unchanged.

    Raises:
        OSError: The file cannot be written.
    """
    if file.exists() and not file.is_file():
        raise OSError(f"can't write the export to {file}: it is not a regular file")
    try:
        descriptor, temporary = tempfile.mkstemp(".partial", f".{file.name}.", file.parent)
        try:
            with open(descriptor, "wb") as stream:
                stream.writelines(export_lines(contents, progress))
                stream.flush()
                files.sync_file(descriptor)
            files.replace(temporary, file)
        finally:
            Path(temporary).unlink(missing_ok=True)
        files.sync_directory(file.parent)
    except OSError as error:
        raise OSError(f"can't write the export to {file}: {error.strerror or error}") from error


def export_lines(contents: Contents, progress: Progress) -> Iterator[bytes]:
    """Yield the lines of an export file."""
    is_new = any(needs_current(job.record) or job.record.header.call_id for job in contents.jobs.values())
    version = VERSION if is_new else 3  # zhero 0.5.0 reads version 3, and refuses an unknown field.
    yield _encode("header", _HeaderLine(FORMAT, version, contents.id, contents.created_at_ms, contents.epoch))
    for pause in contents.pauses:
        yield _encode("pause", _PauseLine(pause.task, pause.at_ms, pause.where, pause.until_ms, pause.defaults))
    for item in contents.overrides:
        values = item.running, item.starts, item.per_ms, item.burst
        yield _encode("override", _OverrideLine(item.name, item.at_ms, item.key, *values, item.until_ms))
    for state, runs, log in contents.schedules.values():
        timing = state.task, state.frequency_ms, state.number, state.due_at_ms, state.fixed_rate, state.cron
        yield _encode("schedule", _ScheduleLine(*timing, state.is_new, state.stopped, state.running, runs, log))
    jobs = sorted(contents.jobs.values(), key=attrgetter("order"))
    for count, job in enumerate(jobs, 1):
        yield _encode(_line_type(job.record), _job_line(job))
        if not count % BATCH_COUNT:
            progress("writing", count, len(jobs))
    item_count = len(contents.pauses) + len(contents.overrides) + len(contents.schedules) + len(jobs)
    yield _encode("end", _EndLine(2 + item_count))


def _line_type(record: JobRecord) -> str:
    if record.state is JobState.DEAD:
        return "dead_letter"
    return "dynamic_schedule" if is_dynamic_schedule(record) else "job"


def _job_line(job: ExportedJob) -> _JobLine:
    record = job.record
    return _JobLine(
        record.job,
        cast("State", record.state.value),
        record.header,
        record.params,
        record.enqueued_at_ms,
        due_at_ms=record.due_at_ms,
        attempt=record.attempt,
        tries=record.tries,
        crash_count=record.crash_count,
        checkpoint=record.checkpoint,
        outcome=record.outcome,
        ended_at_ms=record.ended_at_ms,
        has_custom_id=record.keyed,
        member=record.target if record.state is JobState.DEAD else None,
        superseded_by=record.superseded_by,
        aliases=record.aliases,
        origin=job.origin,
        never_expires=record.never_expires,
        letters=(*record.mailbox,),
    )


def _encode(kind: str, line: object) -> bytes:
    fields = {"type": kind, **converter_for(_LINE_TYPES[kind]).dump(line)}
    body = json.dumps(fields, separators=(",", ":")).encode()[:-1]
    return b"%s%s%d}\n" % (body, _CHECKSUM_KEY, crc32(body))


# --- reading ----------------------------------------------------------------------------------------------------------


def read_export(file: Path | IO[bytes], progress: Progress) -> Contents:
    """Read and validate a whole export, from a file or from the stream of the standard input.

    Raises:
        ExportInvalid: A line is damaged, or the file is incomplete.
        OSError: The file cannot be read.
    """
    name = str(file) if isinstance(file, Path) else "standard input"
    with closing(text_lines(file.open("rb") if isinstance(file, Path) else file)) as lines:
        return parse_export(lines, name, progress)


def parse_export(lines: Iterable[bytes], name: str, progress: Progress) -> Contents:
    """Parse and validate the lines of the export file `name`. See `read_export`."""
    reader = _Reader(name)
    try:
        for text in lines:
            reader.add(text)
            if not reader.number % BATCH_COUNT:
                reader.validate_jobs()
                progress("checking", reader.number, 0)
        return reader.finish()
    except ValueError as error:
        reader.validate_jobs()  # Report the first damaged line.
        raise reader.error(reader.number, str(error)) from None
    except MemoryError:
        raise reader.error(reader.number, "the export does not fit into the memory of this process") from None


class _Reader:
    def __init__(self, name: str) -> None:
        self._name = name
        self._contents: Contents | None = None
        self.number = 1  # of the line that is being read
        self._count = 0  # of the lines that are not blank
        self._has_ended = False
        self._unchecked: list[tuple[int, JobRecord]] = []  # each with its line number
        self._headers: dict[Header, Header] = {}  # Equal options share one object, as they do in a shard.

    def error(self, number: int, reason: str) -> ExportInvalid:
        return ExportInvalid(f"{self._name}, line {number}: {reason}; nothing was imported", line=number)

    def add(self, text: bytes) -> None:
        if not text.isspace():
            _require(not self._has_ended, "the export has already ended on an earlier line")
            self._count += 1
            self._add_line(_decode(text.lstrip(), is_first=self._contents is None))
        self.number += 1

    def _add_line(self, line: object) -> None:
        contents = self._contents
        if contents is None:
            assert isinstance(line, _HeaderLine)
            self._contents = Contents(line.created_at_ms, line.id, line.epoch)
            _require(bool(line.id) and is_valid_restore_part(RestorePart([Chunk(epoch=line.epoch)])))
        elif isinstance(line, _JobLine):
            _require(line.id not in contents.jobs, "an earlier line has the same id")
            record = self._record(line)
            job, previous = ExportedJob(record, line.origin), next(reversed(contents.jobs.values()), None)
            # Only the order of the lines shows that of the custom ids which one entry has enqueued.
            if record.header.key and previous is not None and previous.order[:2] == job.order[:2]:
                record.row = previous.record.row + (line.id < previous.record.job)
            contents.jobs[line.id] = job
            self._unchecked.append((self.number, record))
        elif isinstance(line, _ScheduleLine):
            timing = line.task, line.frequency_ms, line.fixed_rate, line.number, line.due_at_ms
            state = ScheduleState(*timing, line.running, line.is_stopped, line.cron, line.is_new)
            occurrences = [(job, line.task, number) for job, number in line.runs]
            _require(line.task not in contents.schedules, "an earlier line has a schedule of the same task")
            _require(is_valid_restore_part(RestorePart([Chunk(schedules=[state], occurrences=occurrences)])))
            contents.schedules[line.task] = ExportedSchedule(state, line.runs, line.log)
        elif isinstance(line, _PauseLine):
            contents.pauses.append(Pause(line.task, line.where, line.at_ms, line.until_ms, defaults=line.defaults))
            _require(is_valid_restore_part(RestorePart([], contents.pauses[-1:])))
        elif isinstance(line, _OverrideLine):
            values = line.running, line.starts, line.per_ms, line.burst
            contents.overrides.append(LimitOverride(line.limit, line.key, *values, line.at_ms, line.until_ms))
            _require(is_valid_restore_part(RestorePart([], overrides=contents.overrides[-1:])))
        elif isinstance(line, _EndLine):
            _require(line.lines == self._count, f"lines were added or removed: the export had {line.lines}")
            self._has_ended = True
        else:
            raise ValueError("a second header: import each export from a file of its own")

    def _record(self, line: _JobLine) -> JobRecord:
        state, header = JobState(line.state), line.options
        _require(line.member is None or state is JobState.DEAD, "only a failed job can have a member")
        return JobRecord(
            line.id,
            header if header.is_unshared else self._headers.setdefault(header, header),
            line.params,
            line.enqueued_at_ms,
            state,
            line.attempt,
            line.tries,
            due_at_ms=line.due_at_ms,
            target=NO_PRIMARY if state is JobState.HELD else line.member,
            outcome=line.outcome,
            keyed=line.has_custom_id,
            crash_count=line.crash_count,
            ended_at_ms=line.ended_at_ms,
            checkpoint=line.checkpoint,
            superseded_by=line.superseded_by,
            aliases=line.aliases,
            never_expires=line.never_expires,
            mailbox=Mailbox(line.letters) if line.letters else NO_MAIL,
        )

    def validate_jobs(self) -> None:
        """Apply the owner's checks to the jobs that were read since the last call."""
        unchecked, self._unchecked = self._unchecked, []
        if not _are_valid([record for _, record in unchecked]):
            number = next(number for number, record in unchecked if not _are_valid([record]))
            raise self.error(number, "a value is out of range, or does not fit the state of the job")

    def finish(self) -> Contents:
        self.validate_jobs()
        if self._contents is None:
            raise ValueError("the file is empty")
        _require(self._has_ended, "the file is truncated: the line that ends an export is missing")
        return self._contents


def _require(condition: bool, reason: str = "a value is out of range") -> None:
    if not condition:
        raise ValueError(reason)


def _are_valid(records: list[JobRecord]) -> bool:
    dead = [record for record in records if record.state is JobState.DEAD]
    live = [record for record in records if record.state is not JobState.DEAD]
    return is_valid_restore_part(RestorePart([Chunk(records=live, dead=dead)]))


def _decode(text: bytes, *, is_first: bool) -> object:
    try:
        raw = json.loads(text)
    except (ValueError, RecursionError) as error:
        reason = "not UTF-8: save the file as UTF-8" if isinstance(error, UnicodeError) else "not valid JSON"
        raise ValueError(
            _NO_HEADER if is_first else reason if text.endswith(b"\n") else "the line is truncated"
        ) from None
    _require(type(raw) is dict, _NO_HEADER if is_first else "not a JSON object")
    fields = cast("dict[str, Any]", raw)
    kind = fields.pop("type", None)
    if is_first:
        _require(kind == "header" and fields.get("format") == FORMAT, _NO_HEADER)
        version = fields.get("version")
        is_newer = type(version) is int and version > VERSION
        _require(not is_newer, f"the format has version {version}, but this zhero reads version {VERSION}: upgrade")
        _require(version in (1, 2, 3, VERSION), "the version of the format is invalid")
    if "crc32" in fields:  # A line that was edited on purpose has no checksum.
        _require(fields.pop("crc32") == crc32(text[: text.rfind(_CHECKSUM_KEY)]), "the checksum does not match")
    _require(type(kind) is str and kind in _LINE_TYPES, "unknown type of line")
    return converter_for(_LINE_TYPES[cast("str", kind)]).load(fields)


# --- text lines -------------------------------------------------------------------------------------------------------
# Reading the lines of a file that an editor, a Windows shell or gzip may have saved in another form.

LINE_MAX_BYTES = 3 * PAYLOAD_MAX_BYTES
"""The longest line of an export. A workflow step can have arguments and a result of the maximum size, in Base64."""
_GZIP_MARK = b"\x1f\x8b"


def text_lines(stream: IO[bytes]) -> Generator[bytes]:
    """Yield each line in UTF-8, without a byte order mark and with a line feed as its ending. Close the stream.

    Raises:
        ValueError: The file is not text or is damaged, or the next line is too long for an export.
        OSError: The file cannot be read.
    """
    try:
        with (
            _peekable(stream) as raw,
            _peekable(gzip.open(raw)) if raw.peek().startswith(_GZIP_MARK) else raw as data,
            # Invalid bytes are kept, so that the error names their line.
            io.TextIOWrapper(data, json.detect_encoding(data.peek()), "surrogateescape") as text,
        ):
            max_bytes = MIB  # The header is short, so a wrong file is refused without reading much of it.
            while line := _read_line(text, max_bytes):
                yield line
                max_bytes = max_bytes if line.isspace() else LINE_MAX_BYTES
    except EOFError, zlib.error, gzip.BadGzipFile:
        raise ValueError("the gzip file is truncated or damaged") from None
    except UnicodeError:
        raise ValueError("the file is not text, or ends within a character") from None


def _peekable(stream: Any) -> io.BufferedReader[Any]:
    # The second buffer is filled completely, whereas `peek` on a pipe returns only the bytes that have arrived.
    return io.BufferedReader(stream)


def _read_line(text: IO[str], max_bytes: int) -> bytes:
    line = io.BytesIO()
    while part := text.readline(MIB):
        if "\0" in part:  # After a crash, a file can end with any number of zeros.
            raise ValueError(
                "the file has binary data, so it is damaged or not a zhero export: unpack an archive first, and read a "
                "journal with `zhero export FILE --data-dir DIR`"
            )
        line.write(part.encode(errors="surrogateescape"))
        if line.tell() > max_bytes:
            raise ValueError("the line is too long for a zhero export")
        if part.endswith("\n"):
            break
    return line.getvalue()
