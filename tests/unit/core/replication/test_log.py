"""Tests of `ShardLog`: when several `Put` entries of one loop iteration are merged into one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

from zhero.core.jobs.shard import Shard
from zhero.core.limits import Limits
from zhero.core.replication.log import MERGED_MAX_BYTES, MERGED_MAX_COUNT, ShardLog
from zhero.core.schema.entries import Assigned, Entry, Put
from zhero.core.schema.ids import JobId, NodeId
from zhero.core.schema.members import Incarnation
from zhero.core.schema.values import Header

ME = Incarnation(NodeId(b"m" * 16), 1, 0)
HEADER = Header("t")
IDS: Iterator[JobId] = map(JobId, count(1))


def new_log(*, replicated: bool = True, journaled: bool = False) -> ShardLog:
    log = ShardLog(Shard("own", ME, 1, Limits()))
    log.peer_count = int(replicated)
    if journaled:
        log.enable_journal()
    return log


def put(log: ShardLog, size: int = 1, *, count: int = 1, header: Header = HEADER, at_ms: int = 5) -> list[JobId]:
    jobs = [next(IDS) for _ in range(count)]
    log.append(Put(header, [(job, bytes(size)) for job in jobs], at_ms))
    return jobs


def sizes(entries: list[Entry]) -> list[int]:
    """Return the number of jobs in each entry."""
    return [len(entry.jobs) for entry in entries if isinstance(entry, Put | Assigned)]


def test_jobs_added_in_one_loop_iteration_share_one_log_entry() -> None:
    log = new_log()
    jobs = [job for _ in range(3) for job in put(log)]
    assert sizes(log.unsent_entries) == [3]
    assert log.last_index == 1
    assert list(log.shard.jobs.ready) == jobs
    replica = Shard("own", ME, 1, Limits())
    for entry in log.unsent_entries:
        replica.apply(entry)
    assert (replica.jobs.ready, replica.jobs.bytes, replica.last_index) == (
        log.shard.jobs.ready,
        log.shard.jobs.bytes,
        log.last_index,
    )


def test_jobs_go_into_a_new_log_entry_after_the_previous_entry_is_closed() -> None:
    for journaled in (False, True):
        log = new_log(journaled=journaled)
        put(log)
        log.seal()
        put(log)
        assert sizes(log.unsent_entries) == [1, 1]
        assert log.last_index == 2


def test_jobs_with_different_metadata_get_separate_log_entries() -> None:
    log = new_log()
    put(log)
    put(log, header=Header("other"))
    put(log)
    put(log, at_ms=6)
    (job,) = put(log, at_ms=6)
    log.append(Put(HEADER, [(next(IDS), b"")], 6, due_at_ms=9))
    log.append(Put(HEADER, [(next(IDS), b"")], 6, due_at_ms=9, keyed=True))
    log.append(Assigned([job], ME))
    log.append(Put(HEADER, [(next(IDS), b"")], 6, due_at_ms=9, keyed=True))
    assert sizes(log.unsent_entries) == [1, 1, 1, 2, 1, 1, 1, 1]
    assert log.last_index == len(log.unsent_entries)


def test_log_entries_of_an_atomic_batch_stay_separate() -> None:
    log = new_log()
    put(log)
    log.append(Put(HEADER, [(next(IDS), b"")], 5, more=True))
    assert len(log.shard) == 1
    log.append(Put(HEADER, [(next(IDS), b"")], 5))
    assert len(log.shard) == 3
    assert sizes(log.unsent_entries) == [1, 1, 1]


def test_merged_entry_does_not_exceed_the_count_and_size_limits() -> None:
    log = new_log()
    put(log, count=MERGED_MAX_COUNT)
    put(log)
    put(log, MERGED_MAX_BYTES)
    put(log)
    assert sizes(log.unsent_entries) == [MERGED_MAX_COUNT, 1, 1, 1]


def test_log_keeps_no_entries_for_sending_when_there_are_no_backups() -> None:
    log = new_log(replicated=False)
    put(log)
    put(log)
    assert not log.unsent_entries
    assert log.last_index == 2


def test_entries_are_merged_for_the_journal_even_without_backups() -> None:
    log = new_log(replicated=False, journaled=True)
    put(log)
    put(log)
    assert sizes(log.unjournaled_entries) == [2]
    log.peer_count = 1  # a new backup gets a snapshot, which seals the last entry
    log.seal()
    put(log)
    assert (sizes(log.unjournaled_entries), sizes(log.unsent_entries)) == ([2, 1], [1])
