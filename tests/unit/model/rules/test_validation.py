"""Tests that invalid data from a member is dropped, is reported once, and breaks nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.engine_cluster import ALL, ONCE, TICK, T, form_cluster
from zhero._core.failover.recovery_query import RecoveryQuery
from zhero._core.failover.workers import adopt_reported
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._model.codec import frames as wire
from zhero._model.rules.validation import is_valid_spec
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import (
    BACKUPS_MAX,
    DURATION_MAX_MS,
    NAME_MAX_LENGTH,
    PRIORITY_MAX,
    TASKS_MAX_COUNT,
    VERSION_MAX,
    Limits,
)
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import ActiveAssignment, Frame, OwnerAnnouncement
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted
from zhero._model.schema.values import Header, Run, TaskSpec

SPEC = TaskSpec("new")
HEADER = Header("t", "any", 0)
INVALID_SPECS = [
    replace(SPEC, backups=-7),
    replace(SPEC, backups=BACKUPS_MAX + 1),
    replace(SPEC, name=""),
    replace(SPEC, name=" new"),
    replace(SPEC, name="new\n! died a"),
    replace(SPEC, name="\x1b[2Jnew"),
    replace(SPEC, name="n" * (NAME_MAX_LENGTH + 1)),
    replace(SPEC, frequency_ms=-1),
    replace(SPEC, frequency_ms=1),
    replace(SPEC, frequency_ms=DURATION_MAX_MS + 1),
    replace(SPEC, result_ttl_ms=-1),
    replace(SPEC, result_ttl_ms=2**63),
    replace(SPEC, priority=PRIORITY_MAX + 1),
    replace(SPEC, priority=-(2**63)),
    replace(SPEC, version=VERSION_MAX + 1),
    replace(SPEC, sensitive=("password",) * 101),
    replace(SPEC, sensitive=("p" * 50_000,)),
]


@pytest.mark.parametrize("spec", [SPEC, T, ONCE, ALL, TICK, replace(SPEC, backups=0, sensitive=("token",))])
def test_valid_task_spec_is_accepted(spec: TaskSpec) -> None:
    assert is_valid_spec(spec)


@pytest.mark.parametrize("spec", INVALID_SPECS)
def test_invalid_task_spec_is_rejected(spec: TaskSpec) -> None:
    assert not is_valid_spec(spec)


def test_invalid_tasks_of_a_peer_are_dropped_and_reported_once() -> None:
    cluster = form_cluster("a", "b", "c")
    a, b, c = cluster.peers.values()
    cluster.faulty.add("b")
    newer = replace(T, version=9, backups=-7)
    b.define(newer, ONCE, ALL, *INVALID_SPECS, replace(TICK, name="tock", backups=-7))
    cluster.run(20_000)
    for peer in (a, c):
        assert len(peer.events_of(PeerMisbehaved)) == 1
        jobs = peer.put("t", 3)
        cluster.run(1_000)
        assert isinstance(peer.answer, Accepted)
        assert peer.outcomes(jobs) == {"succeeded": 3}


def test_oversized_task_table_is_reported() -> None:
    cluster = form_cluster("a", "b")
    a, b = cluster.peers.values()
    cluster.faulty.add("b")
    b.define(T, *(TaskSpec(f"task-{number}") for number in range(TASKS_MAX_COUNT)))
    cluster.run(1_000)
    assert len(a.events_of(PeerMisbehaved)) == 1


def test_unknown_shard_name_is_rejected() -> None:
    incarnation, tag = Incarnation(NodeId(bytes(16)), 1, 0), wire.cluster_tag("garden")
    for name in ("own", "delayed"):
        frame = Frame(incarnation, incarnation, [OwnerAnnouncement(ShardId(name, incarnation, 1))])
        assert wire.decode(wire.encode(frame, tag), tag) == frame
    other = Frame(incarnation, incarnation, [OwnerAnnouncement(ShardId("x" * 300_000, incarnation, 1))])  # type: ignore[arg-type]
    with pytest.raises(wire.WireInvalid):
        wire.decode(wire.encode(other, tag), tag)


@pytest.mark.parametrize(("priority", "count"), [(0, 1), (-(2**63), 0)])
def test_primary_validates_an_unknown_job_reported_by_a_worker(priority: int, count: int) -> None:
    """Otherwise the primary would replicate the invalid job, and its backups would report it as misbehaving."""
    primary, worker = (Incarnation(NodeId(bytes([number] * 16)), 1, 0) for number in (1, 2))
    log = ShardLog(Shard("own", primary, 1, Limits()))
    run = Run(JobId(7), replace(HEADER, priority=priority), NO_PARAMS, 1, 1, 1, 0)
    query = RecoveryQuery(ShardId("own", worker, 1), 0, lambda *_: None, {})
    adopt_reported(log, query, worker, [ActiveAssignment(run, started=True)], 0, lambda _: True)
    assert len(log.shard) == count
