"""The memory of the logs that a node has handed off."""

from __future__ import annotations

from zhero._core.replication.handed_off import HANDED_OFF_MAX_COUNT, HandedOffLogs
from zhero._core.shard.lineage import LOGS_MAX_COUNT


def test_copy_is_outdated_unless_it_includes_the_destination() -> None:
    logs = HandedOffLogs()
    logs.record([1, 2], 10)
    assert logs.has_newer_than([1])
    assert not logs.has_newer_than([1, 10])
    assert not logs.has_newer_than([3])


def test_every_log_of_both_shards_is_remembered() -> None:
    own, delayed = range(1, LOGS_MAX_COUNT + 1), range(10_001, 10_001 + LOGS_MAX_COUNT)
    logs = HandedOffLogs()
    logs.record(own, 100_000)
    logs.record(delayed, 100_001)
    assert logs.has_newer_than([own[0]])
    assert logs.has_newer_than([delayed[0]])


def test_shard_that_keeps_returning_pushes_out_no_other_log() -> None:
    logs, absorbed = HandedOffLogs(), list(range(1_000, 2_000))
    logs.record([1], 2)
    for destination in range(3_000, 3_020):
        logs.record(absorbed, destination)
        absorbed.append(destination)
    assert logs.has_newer_than([1])
    assert logs.has_newer_than(absorbed[:-1])
    assert not logs.has_newer_than(absorbed)


def test_handoff_of_an_older_copy_does_not_hide_the_newer_one() -> None:
    logs = HandedOffLogs()
    logs.record([1], 10)
    logs.record([1], 20)
    assert logs.has_newer_than([1, 20])


def test_oldest_logs_are_forgotten_beyond_the_limit() -> None:
    logs = HandedOffLogs()
    logs.record(range(1, HANDED_OFF_MAX_COUNT + 2), 100_000)
    assert not logs.has_newer_than([1])
    assert logs.has_newer_than([2])
