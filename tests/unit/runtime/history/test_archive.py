"""Tests of tags and erasures in an archive: its buffer, its store, and the bytes of its files."""

import math
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.erasures import erasure_at
from zhero._model.codec.values import encode
from zhero._model.rules.erasures import Erasures, key_of_job, key_of_tags
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import MIB
from zhero._model.schema.tags import AFTER_ERASURE_HEADER, tag_headers
from zhero._model.schema.values import Disposition, Failure, Header, Outcome, Run, RunReport, Status
from zhero._runtime.clock import Clock
from zhero._runtime.history import archive as archive_module
from zhero._runtime.history.archive import Archive, ArchiveUnavailable
from zhero._runtime.history.buffer import Attempt, Buffer
from zhero._runtime.history.counts import DAY_S
from zhero._runtime.history.records import Batch, Children, LastRuns, Search
from zhero._runtime.history.rows import row_of

NOW_MS = int(time.time() * 1000)
MARKER = "m4rker"
ACME = (("tenant", MARKER),)
ERASURE = Erasures().adding([erasure_at(key_of_tags(ACME), NOW_MS)])
Open = Callable[..., Archive]


def attempt(
    job: int,
    text: str = "",
    *,
    enqueued_at_ms: int = NOW_MS - 1,
    spared_ms: int = 0,
    fails: bool = False,
    children: range = range(0),
    **tags: str,
) -> Attempt:
    """Return an attempt of a periodic task that has `text` in its id, arguments, outcome and log."""
    carried = tag_headers(tuple(tags.items())) + (((AFTER_ERASURE_HEADER, str(spared_ms)),) if spared_ms else ())
    header = Header("mail", key=f"{text[:10]}{job}", carried=carried)
    run = Run(JobId(job), header, encode({"text": text}, "params"), 1, 1, 1, enqueued_at_ms)
    outcome = Outcome(Status.SUCCEEDED, encode(text, "result"))
    if fails:
        outcome = Outcome(Status.FAILED, failure=Failure("ValueError", text))
    report = RunReport(run.job, 1, Disposition.DONE, outcome)
    return run, report, (), NOW_MS / 1000 + 1 + job / 1000, 0.1, [text], [*map(JobId, children)], True


@pytest.fixture
def open_archive(tmp_path: Path) -> Iterator[Open]:
    with ExitStack() as stack:

        def open_archive(on_disk: bool = True, max_bytes: int = 64 * MIB, clock: Clock | None = None) -> Archive:
            file = tmp_path / "history.sqlite" if on_disk else None
            archive = Archive("web", Buffer(MIB, lambda: None), file, DAY_S, max_bytes, clock or Clock())
            return stack.enter_context(closing(archive))

        yield open_archive


def write(archive: Archive, *attempts: Attempt) -> None:
    archive.buffer.routine.extend(reversed(attempts))
    archive.write(math.inf, 30)


def jobs_in(archive: Archive, **tags: str) -> list[int]:
    search = Search(1_000, statuses=["", "succeeded"], tags=tuple(tags.items()))
    return sorted(int.from_bytes(row.job) for row in archive.use(lambda store: store.search(search)).batch.rows)


def files_with_marker(folder: Path) -> list[str]:
    return [file.name for file in folder.iterdir() if MARKER.encode() in file.read_bytes()]


def test_all_tags_must_match_exactly(open_archive: Open) -> None:
    writer, reader = open_archive(), open_archive()
    write(reader, attempt(1, "zhero-tag-tenant acme"))
    write(writer, attempt(2, tenant="acme", user="7"), attempt(3, tenant="acme2", user="7"), attempt(4, user="acme"))
    write(writer, attempt(5, tenant="acme", user="70"), attempt(6, tenant="Acme"))
    assert jobs_in(reader, tenant="acme") == [2, 5]
    assert jobs_in(reader, tenant="acme", user="7") == [2]
    assert jobs_in(reader, tenant="acme2", user="70") == []
    tags = (("user", "7"),)
    assert reader.use(lambda store: store.count(Search(1, tags=tags))).counts == {"succeeded": 2}
    assert reader.use(lambda store: store.last_runs(LastRuns(tags=tags))).batch.rows[0].job == (3).to_bytes(16)


def test_erased_bytes_are_in_no_file(open_archive: Open, tmp_path: Path) -> None:
    archive, other = open_archive(), open_archive()
    for first in range(1, 601, 100):  # Rows of every size, of which some are in the file and some in the log.
        write(
            other,
            *[attempt(job, MARKER * job * 5, fails=job % 3 == 0, tenant=MARKER) for job in range(first, first + 95)],
        )
        write(archive, *[attempt(job, "kept", tenant=MARKER[:-1]) for job in range(first + 95, first + 100)])
    kept = jobs_in(archive, tenant=MARKER[:-1])
    archive.buffer.routine.extend([attempt(700, MARKER, tenant=MARKER), attempt(701)])
    archive.buffer.add_notable(attempt(702, MARKER, tenant=MARKER), 10, is_success=False)
    assert len(files_with_marker(tmp_path)) == 2
    assert archive.erase(ERASURE)
    assert files_with_marker(tmp_path) == []
    assert len(archive.buffer) == 1
    write(archive)
    assert len(kept) == 30
    assert jobs_in(other) == [*kept, 701]
    assert jobs_in(other, tenant=MARKER[:-1]) == kept


def test_erasure_removes_the_traces_of_rows_that_were_deleted_before(open_archive: Open, tmp_path: Path) -> None:
    archive = open_archive()
    write(archive, attempt(1, MARKER * 2_000, tenant=MARKER))
    archive.use(lambda store: store.take())
    archive.close()
    assert files_with_marker(tmp_path) == ["history.sqlite"]
    assert archive.erase(ERASURE)
    assert files_with_marker(tmp_path) == []


@pytest.mark.parametrize("on_disk", [True, False])
@pytest.mark.parametrize("is_late", [True, False])
def test_erasure_removes_only_its_jobs(open_archive: Open, on_disk: bool, is_late: bool) -> None:
    archive = open_archive(on_disk)
    erasures = ERASURE.adding(
        [erasure_at(key_of_job(JobId(1)), NOW_MS), erasure_at(key_of_tags((("a", "1"), ("b", "2"))), NOW_MS)]
    )
    assert archive.erase(erasures if is_late else Erasures())
    write(archive, attempt(1), attempt(2, tenant=MARKER, user="7"), attempt(3, a="1", b="2", c="3"))
    write(archive, attempt(4), attempt(5, a="1"), attempt(6, enqueued_at_ms=NOW_MS + 500, tenant=MARKER))
    write(archive, attempt(7, spared_ms=NOW_MS, tenant=MARKER))
    assert is_late or archive.erase(erasures)
    assert jobs_in(archive) == [4, 5, 6, 7]
    assert archive.erase(erasures.adding([erasure_at(key_of_tags(ACME), NOW_MS + 600)]))
    assert jobs_in(archive) == [4, 5]


def test_erasure_uses_the_wall_clock(open_archive: Open) -> None:
    step_ns = 0
    archive = open_archive(clock=Clock(lambda: NOW_MS * 10**6 + step_ns, lambda: 0))
    step_ns = -(10**9)
    write(archive, attempt(1, enqueued_at_ms=NOW_MS + 500, tenant=MARKER))
    assert archive.erase(ERASURE)
    assert jobs_in(archive) == []


def test_other_processes_drop_late_entries(open_archive: Open, tmp_path: Path) -> None:
    archive, other = open_archive(), open_archive()
    write(other, attempt(1))
    assert archive.erase(ERASURE)
    write(other, attempt(2, MARKER, tenant=MARKER))
    handed_over = Batch([row_of(attempt(3, MARKER, tenant=MARKER), "leaving")])
    open_archive().use(lambda store: store.add(handed_over))
    assert jobs_in(archive) == [1]
    assert files_with_marker(tmp_path) == []


def test_erasure_is_incomplete_while_a_reader_keeps_the_old_pages(open_archive: Open, tmp_path: Path) -> None:
    archive = open_archive()
    write(archive, attempt(1, MARKER, tenant=MARKER))
    with closing(sqlite3.connect(tmp_path / "history.sqlite", isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM jobs").fetchall()
        assert not archive.erase(ERASURE)
    assert open_archive().erase(ERASURE)
    assert files_with_marker(tmp_path) == []


def test_only_a_new_erasure_rewrites_the_file(open_archive: Open, monkeypatch: pytest.MonkeyPatch) -> None:
    assert open_archive().erase(ERASURE)
    monkeypatch.setattr(archive_module, "FREE_MIN_BYTES", 1 << 60)
    assert open_archive().erase(ERASURE)
    with pytest.raises(ArchiveUnavailable, match="no space for an erasure"):
        open_archive().erase(ERASURE.adding([erasure_at(key_of_job(JobId(1)), NOW_MS)]))


def test_many_children_are_listed_in_pages(open_archive: Open) -> None:
    archive = open_archive()
    write(archive, attempt(1, children=range(10, 20_010)), attempt(2, children=range(3, 4)))
    first = archive.use(lambda store: store.children(Children((1).to_bytes(16))))
    rest = archive.use(lambda store: store.children(Children((1).to_bytes(16), first.children[-16:])))
    assert (first.has_more, rest.has_more) == (True, False)
    assert first.children + rest.children == b"".join(job.to_bytes(16) for job in range(10, 20_010))
