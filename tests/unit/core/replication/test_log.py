"""Tests of `ShardLog`: which entries it keeps for the backups and the journal."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.schema.entries import Entry, Put
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Header

ME = Incarnation(NodeId(b"m" * 16), 1, 0)
HEADER = Header("t")
IDS: Iterator[JobId] = map(JobId, count(1))


def new_log(*, replicated: bool = True, journaled: bool = False) -> ShardLog:
    log = ShardLog(Shard("own", ME, 1, Limits()))
    log.peer_count = int(replicated)
    if journaled:
        log.enable_journal()
    return log


def put(log: ShardLog) -> JobId:
    job = next(IDS)
    log.append(Put(HEADER, [(job, b"x")], 5))
    return job


def sizes(entries: list[Entry]) -> list[int]:
    """Return the number of jobs in each entry."""
    return [len(entry.jobs) for entry in entries if isinstance(entry, Put)]


def test_unsent_entries_rebuild_the_shard() -> None:
    log = new_log()
    jobs = [put(log) for _ in range(3)]
    assert sizes(log.unsent_entries) == [1, 1, 1]
    assert log.last_index == 3
    assert list(log.shard.jobs.ready) == jobs
    replica = Shard("own", ME, 1, Limits())
    for entry in log.unsent_entries:
        replica.apply(entry)
    assert (replica.jobs.ready, replica.jobs.bytes, replica.last_index) == (
        log.shard.jobs.ready,
        log.shard.jobs.bytes,
        log.last_index,
    )


def test_atomic_batch_is_applied_with_its_last_entry() -> None:
    log = new_log()
    put(log)
    log.append(Put(HEADER, [(next(IDS), b"")], 5, more=True))
    assert len(log.shard) == 1
    log.append(Put(HEADER, [(next(IDS), b"")], 5))
    assert len(log.shard) == 3
    assert sizes(log.unsent_entries) == [1, 1, 1]


def test_log_keeps_no_entries_for_sending_when_there_are_no_backups() -> None:
    log = new_log(replicated=False)
    put(log)
    put(log)
    assert not log.unsent_entries
    assert log.last_index == 2


def test_entries_are_kept_for_the_journal_even_without_backups() -> None:
    log = new_log(replicated=False, journaled=True)
    put(log)
    put(log)
    assert sizes(log.unjournaled_entries) == [1, 1]
    log.peer_count = 1
    put(log)
    assert (sizes(log.unjournaled_entries), sizes(log.unsent_entries)) == ([1, 1, 1], [1])
