"""Tests of public events, their log lines, and the event stream."""

from __future__ import annotations

import asyncio
import logging
import threading
from dataclasses import MISSING, fields
from typing import Any, get_args

import pytest

from zhero._model.schema import events as engine_events
from zhero._model.schema.health import ShardLoss
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo, ShardId
from zhero._model.schema.overrides import LimitOverride
from zhero._model.schema.values import Failure, Status
from zhero._model.views import events as module
from zhero._model.views.event_table import TEXTS, Description, Entry, format_event
from zhero._model.views.events import (
    Event,
    Events,
    EventsDropped,
    EventStream,
    JobEvent,
    MemberEvent,
    NodeEvent,
    TaskEvent,
    to_public_event,
)

PATIENCE_S = 10.0
INCARNATION = Incarnation(NodeId(bytes(range(16))), 1, 0)
MEMBER = MemberInfo(INCARNATION, "web-1", "tcp://10.0.0.7:7040", 1, "0")
JOB = JobId(17)
VALUES: dict[str, Any] = {
    "job": JOB,
    "task": "add",
    "announce": True,
    "run_in_ms": 5,
    "attempt": 2,
    "snoozed": False,
    "failure": Failure("ValueError", "no luck"),
    "status": Status.FAILED,
    "ran_ms": 7,
    "reason": "stopped",
    "waiting": 3,
    "peer": INCARNATION,
    "detail": "sent a Pong",
    "member": MEMBER,
    "join_number": 4,
    "dead_in_ms": 900,
    "cause": engine_events.DeathCause.REFUSED,
    "node": "web-1",
    "age_ms": 1_500,
    "lagging": True,
    "waited_ms": 10_000,
    "others": 2,
    "duration_ms": 3_000,
    "incarnation": INCARNATION,
    "other": MEMBER,
    "owner": MEMBER,
    "epoch": 3,
    "is_self": False,
    "name": "web-2",
    "jobs": 6,
    "replicas": 2,
    "loss": ShardLoss(ShardId("own", INCARNATION, 1), INCARNATION, "web-2", 6, 1_000, awaits_journal=False),
    "is_over": False,
    "scheduled_at_ms": 1_800_000_000_000,
    "where": b"\x81\xa1n\x07",
    "since_ms": 1_000,
    "replaced": True,
    "ends_in_ms": 0,
    "function": "shop:add",
    "earlier_name": "sum",
    "node_name": "web-2",
    "replacement": "shop:plus",
    "seeds": ("tcp://10.0.0.7:7040",),
    "remaining_ms": 25_000,
    "count": 3,
    "kept": 1,
    "key": "order-7",
    "queue": "video",
    "size_bytes": 5_000,
    "override": LimitOverride("stripe", running=2),
    "names": "web-2",
}
EVENT_TYPES: tuple[type[Any], ...] = get_args(engine_events.EngineEvent)
LOG_ONLY = {
    engine_events.LimitOverridden,
    engine_events.AwaitingSuccessor,
    engine_events.DrainExtended,
    engine_events.JobsLeftBehind,
    engine_events.ResultsEvicted,
    engine_events.MessagesUnread,
    engine_events.ReportIgnored,
    engine_events.PeerMisbehaved,
    engine_events.PeerUnreachable,
    engine_events.SeedsSilent,
}


def engine_event(kind: type[Any], **overrides: Any) -> Any:
    return kind(**{item.name: VALUES[item.name] for item in fields(kind) if item.default is MISSING} | overrides)


def event(number: int) -> JobEvent:
    return JobEvent("queued", str(number), "add")


async def read(events: Events, count: int) -> list[Event]:
    async with asyncio.timeout(PATIENCE_S):
        return [await anext(events) for _ in range(count)]


# --- conversion of engine events --------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", EVENT_TYPES, ids=lambda kind: kind.__name__)
def test_every_type_of_engine_event_produces_a_log_line(kind: type[Any]) -> None:
    entry = format_event(engine_event(kind))
    assert entry is not None
    assert entry[1].startswith(("· ", "! "))
    assert (to_public_event(engine_event(kind)) is None) == (kind in LOG_ONLY)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (
            engine_event(engine_events.PeerJoined),
            MemberEvent("joined", "web-1", INCARNATION.node.hex(), MEMBER.endpoint, "number 4"),
        ),
        (
            engine_event(engine_events.PeerDied),
            MemberEvent("died", "web-1", INCARNATION.node.hex(), MEMBER.endpoint, "refused"),
        ),
        (engine_event(engine_events.PeerLeft), MemberEvent("left", "web-1", INCARNATION.node.hex(), MEMBER.endpoint)),
        (
            engine_event(engine_events.PeerLagging),
            MemberEvent("lagging", "web-1", INCARNATION.node.hex(), MEMBER.endpoint, "1500 ms"),
        ),
        (
            engine_event(engine_events.PeerLagging, lagging=False),
            MemberEvent("recovered", "web-1", INCARNATION.node.hex(), MEMBER.endpoint),
        ),
        (engine_event(engine_events.Joined), NodeEvent("joined", "number 4, 2 others")),
        (
            engine_event(engine_events.OwnerChanged),
            MemberEvent("owner_changed", "web-1", INCARNATION.node.hex(), MEMBER.endpoint, "epoch 3"),
        ),
        (
            engine_event(engine_events.OwnerChanged, is_self=True),
            MemberEvent("owner_changed", "web-1", INCARNATION.node.hex(), MEMBER.endpoint, "epoch 3, this node"),
        ),
        (engine_event(engine_events.TakeoverCompleted), NodeEvent("took_over", "web-2", 6)),
        (engine_event(engine_events.ShardLost), NodeEvent("shard_lost", "web-2", 6)),
        (engine_event(engine_events.Degraded), NodeEvent("degraded", jobs=6)),
        (engine_event(engine_events.Degraded, jobs=0), NodeEvent("degraded", jobs=0)),
        (engine_event(engine_events.JobStarted), JobEvent("started", f"{17:032x}", "add", 2)),
        (engine_event(engine_events.JobRetried), JobEvent("retried", f"{17:032x}", "add", 2, 0, "ValueError: no luck")),
        (
            engine_event(engine_events.JobRetried, snoozed=True, failure=None),
            JobEvent("snoozed", f"{17:032x}", "add", 2),
        ),
        (engine_event(engine_events.JobFinished), JobEvent("failed", f"{17:032x}", "add", 2, 7, "ValueError: no luck")),
        (engine_event(engine_events.TaskMissing), TaskEvent("missing", "add", "3 jobs wait")),
    ],
    ids=str,
)
def test_engine_event_converts_to_the_expected_public_event(source: Any, expected: Event) -> None:
    assert to_public_event(source) == expected


@pytest.mark.parametrize(
    ("source", "level", "text"),
    [
        (engine_event(engine_events.OwnerChanged), logging.INFO, "· owner elected node=web-1 node_id=00010203 term=3"),
        (
            engine_event(engine_events.OwnerChanged, is_self=True),
            logging.INFO,
            "· owner elected node=web-1 node_id=00010203 term=3: this node",
        ),
        (engine_event(engine_events.TakeoverCompleted), logging.INFO, "· failover complete from=web-2 jobs=6"),
        (
            engine_event(engine_events.Degraded),
            logging.WARNING,
            "! jobs under-replicated jobs=6: they have fewer backups than configured, or all their copies are on "
            "one host or in one zone",
        ),
        (
            engine_event(engine_events.Degraded, jobs=0),
            logging.INFO,
            "· replication restored: no job is under-replicated",
        ),
    ],
    ids=str,
)
def test_leader_and_failover_events_produce_the_expected_log_lines(source: Any, level: int, text: str) -> None:
    assert format_event(source) == (level, text)


@pytest.mark.parametrize("status", Status)
def test_every_final_job_status_has_a_matching_event_type(status: Status) -> None:
    public_event = to_public_event(engine_event(engine_events.JobFinished, status=status))
    assert isinstance(public_event, JobEvent)
    assert public_event.kind in get_args(module.JobEventKind)


# --- the event stream -------------------------------------------------------------------------------------------------


def test_stream_yields_events_in_order_until_it_ends() -> None:
    async def main() -> None:
        events = EventStream()
        for number in range(3):
            events.push(event(number))
        events.end()
        assert [item async for item in events] == [event(0), event(1), event(2)]

    asyncio.run(main())


def test_waiting_reader_wakes_up_when_an_event_arrives() -> None:
    async def main() -> None:
        events = EventStream()
        waiting = asyncio.ensure_future(read(events, 2))
        for number in range(2):
            await asyncio.sleep(0)
            events.push(event(number))
        assert await waiting == [event(0), event(1)]

        async def rest() -> list[Event]:
            return [item async for item in events]

        ending = asyncio.ensure_future(rest())
        await asyncio.sleep(0)
        events.end()
        assert await ending == []

    asyncio.run(main())


def test_full_buffer_drops_oldest_events_and_counts_them() -> None:
    async def main() -> None:
        events = EventStream(buffer=3)
        for number in range(10):
            events.push(event(number))
        assert await read(events, 4) == [EventsDropped(7), event(7), event(8), event(9)]
        events.push(event(10))
        assert await read(events, 1) == [event(10)]

    asyncio.run(main())


def test_take_method_returns_unread_events_without_waiting() -> None:
    events = EventStream(buffer=2)
    assert events.take() == []
    for number in range(3):
        events.push(event(number))
    assert events.take() == [EventsDropped(1), event(1), event(2)]
    assert events.take() == []


def test_zero_buffer_size_is_rejected() -> None:
    with pytest.raises(ValueError, match="buffer"):
        EventStream(0)


def test_reader_in_another_thread_misses_no_event() -> None:
    async def main() -> None:
        events = EventStream()
        count = 5_000

        def push() -> None:
            for number in range(count):
                events.push(event(number))

        pusher = threading.Thread(target=push, name="pusher")
        pusher.start()
        try:
            assert await read(events, count) == [event(number) for number in range(count)]
        finally:
            pusher.join()

    asyncio.run(main())


@pytest.mark.parametrize("entry", TEXTS, ids=lambda entry: f"{entry.event.__name__}-{entry.when}")
def test_entry_names_existing_values_and_a_public_kind(entry: Entry) -> None:
    values = Description(engine_event(entry.event))
    assert (TEXTS[entry] + entry.detail).format_map(values)
    conditions = [other.when for other in TEXTS if other.event is entry.event]
    assert conditions.index("") == len(conditions) - 1
    if entry.when:
        assert values[entry.when] is not None
    if entry.public:
        subject, kind = entry.public.format_map(values).split(".")
        assert kind in get_args(getattr(module, f"{subject.title()}EventKind"))


@pytest.mark.parametrize(
    ("source", "text"),
    [
        (engine_events.MembershipConfirmed(), "confirmed: the peers have replied"),
        (engine_events.MembershipConfirmed(is_alone=True), "confirmed: no peer is left"),
        (engine_event(engine_events.UnconfirmedRunsHeld), "jobs held jobs=6"),
    ],
)
def test_log_line_names_the_outcome_of_a_fault(source: Any, text: str) -> None:
    assert text in str(format_event(source))
