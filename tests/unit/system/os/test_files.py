"""Tests of the flush of the drive's cache, with an imitation of macOS."""

from __future__ import annotations

import errno
import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from zhero._api.exports.contents import Contents, no_progress
from zhero._api.exports.file_format import write_export
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Enqueue
from zhero._runtime.storage.inbox.files import Inbox
from zhero._system.os import files


def test_export_and_inbox_flush_the_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flushed: dict[int, int] = {}

    def record(descriptor: int, command: int) -> None:
        flushed[os.fstat(descriptor).st_ino] = command

    monkeypatch.setattr(files, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=record))
    write_export(tmp_path / "jobs.jsonl", Contents(1), no_progress)
    inbox = Inbox(tmp_path)
    entry = inbox.write(Enqueue("mail", [(JobId(1), b"\x80")]), 1)
    assert [flushed[file.stat().st_ino] for file in (tmp_path / "jobs.jsonl", inbox.folder / entry.name)] == [51, 51]


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EIO])
def test_failed_flush_raises_unless_it_is_unsupported(
    code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(descriptor: int, command: int) -> None:
        raise OSError(code, "failed")

    monkeypatch.setattr(files, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=fail))
    expectation = pytest.raises(OSError, match="failed") if code == errno.EIO else nullcontext()
    with (tmp_path / "file").open("wb") as stream, expectation:
        files.sync_file(stream.fileno())
