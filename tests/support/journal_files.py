"""Journals on disk, with a primary that writes to them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from zhero._core.effects.buffer import EffectBuffer
from zhero._core.journal.writer import JournalWriter
from zhero._core.membership.member_list import MemberList
from zhero._core.replication.backup import Replicas
from zhero._core.replication.log import LocalShards, ShardLog
from zhero._core.shard.apply.moves import import_chunk
from zhero._core.shard.shard import Shard
from zhero._model.schema.effects import Persist
from zhero._model.schema.entries import (
    Entry,
    Put,
)
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.journal import (
    DiskFault,
    StoredSegment,
)
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.values import Header
from zhero._runtime.storage.journal.data_dir import DATABASE_FILE
from zhero._runtime.storage.journal.journal import Journal

TIMEOUT_S = 60.0
INCARNATION = Incarnation(NodeId(bytes(16)), 1_000, 0)

HEADER = Header("send_email")
NOW_MS = 1_700_000_000_000


class JournalRecorder:
    """An open journal, and a record of its callbacks."""

    def __init__(self, journal: Journal) -> None:
        self.journal = journal
        self.faults: list[DiskFault] = []
        self.has_space = threading.Event()
        self.is_faulty = threading.Event()
        self._written = 0
        self._changed = threading.Condition()
        journal.start(self._on_written, self._on_fault, self.has_space.set)

    def _on_written(self, ticket: int) -> None:
        with self._changed:
            self._written = ticket
            self._changed.notify_all()

    def _on_fault(self, fault: DiskFault, reason: str) -> None:
        with self._changed:
            self.faults.append(fault)
            self._changed.notify_all()
        self.is_faulty.set()

    def wait(self, ticket: int) -> None:
        """Wait until the ticket is written. Keep waiting on a full disk, but fail at once on a permanent error."""
        with self._changed:
            self._changed.wait_for(lambda: self._written >= ticket or DiskFault.FAILED in self.faults, TIMEOUT_S)
            assert self._written >= ticket, (self._written, self.faults)

    def append(self, persist: Persist) -> None:
        self.journal.append(persist)


@contextmanager
def opened(
    folder: Path, cluster: str = "shop", level: str = "process", now_ms: int = NOW_MS
) -> Iterator[JournalRecorder]:
    recorder = JournalRecorder(Journal(folder, cluster, level, now_ms))
    try:
        yield recorder
    finally:
        recorder.journal.close()


class JournaledPrimary:
    """A primary that journals its shard as the engine does. `stored` is the segment that it continues, if any."""

    def __init__(self, shard: Shard | None = None, stored: StoredSegment | None = None) -> None:
        self.buffer = EffectBuffer()
        member_list = MemberList(MemberInfo(INCARNATION, "web-1", "tcp://127.0.0.1:1", 1, "0"))
        self.log = ShardLog(shard or Shard("own", INCARNATION, 1, Limits()))
        shards = LocalShards(self.log)
        replicas = Replicas(shards, Limits(), self.buffer)
        self.journal = JournalWriter(member_list, shards, replicas, self.buffer, lambda _: (), bool, is_enabled=True)
        if stored is not None:
            self.journal.attach(self.log, stored)

    def apply(self, *entries: Entry) -> Persist | None:
        for entry in entries:
            self.log.append(entry)
        self.log.shard.endings.finished.clear()
        self.journal.flush(None, NOW_MS)
        found = [item for item in self.buffer.drain() if isinstance(item, Persist)]
        assert len(found) <= 1
        return found[0] if found else None


def put(first: int, count: int, *, due_at_ms: int = 0, keyed: bool = False) -> Put:
    jobs = [(JobId(number), b"\x81\xa1n" + bytes([number % 100])) for number in range(first, first + count)]
    return Put(HEADER, jobs, NOW_MS, due_at_ms, keyed)


def rebuilt(journal: Journal) -> Shard:
    (segment,) = journal.contents.segments
    shard = Shard(segment.shard_id.name, segment.primary, segment.epoch, Limits())
    import_chunk(shard, segment.contents)
    shard.epoch, shard.last_index = segment.epoch, max(0, segment.last_index)
    for entry in segment.entries:
        shard.apply(entry)
    return shard


def copy_files(folder: Path, into: Path) -> Path:
    """Copy the database files as they are, because an open journal locks out other connections."""
    into.mkdir(exist_ok=True)
    for end in ("", "-wal"):
        (into / (DATABASE_FILE + end)).write_bytes((folder / (DATABASE_FILE + end)).read_bytes())
    return into
