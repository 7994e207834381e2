"""Properties of merging schedules: the order and the repetition of merges do not matter, and later changes win."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from zhero._core.failover.reconcile import merge
from zhero._core.failover.schedule_merge import merge_schedules
from zhero._core.replication.log import ShardLog
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_schedules
from zhero._model.schema.entries import PrimaryRejoined, ScheduleSet, ScheduleStopped
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.records import ScheduleState
from zhero._model.schema.schedules import CRON_FREQUENCY_MS, TIMESTAMP_NUMBER_MIN
from zhero._model.schema.timestamps import Version

A, B = (Incarnation(NodeId(letter * 16), 1, 0) for letter in (b"a", b"b"))
DEFINITIONS = [(100, False, ""), (100, True, ""), (5_000, False, ""), *[(CRON_FREQUENCY_MS, False, c) for c in "xy"]]

versions = st.builds(Version, st.integers(0, 1), st.integers(0, 1))
changes = st.lists(st.sampled_from([None, *DEFINITIONS]), max_size=5)
"""The changes that an owner makes: None stops the schedule, and a definition sets and starts it."""


@st.composite
def schedules(draw: st.DrawFn) -> ScheduleState:
    frequency_ms, fixed_rate, cron = draw(st.sampled_from(DEFINITIONS))
    return ScheduleState(
        "tick",
        frequency_ms,
        fixed_rate,
        number=draw(st.integers(0, 3)) + (TIMESTAMP_NUMBER_MIN if cron else 0),
        due_at_ms=draw(st.integers(1, 10_000)),
        stopped=draw(st.booleans()),
        cron=cron,
        is_new=bool(cron) and draw(st.booleans()),
        definition_version=draw(versions),
        stopped_version=draw(versions),
        numbering_version=Version(draw(st.integers(0, 1)), 0),
        switched_at_ms=draw(st.integers(1, 2)),
    )


def new_log(primary: Incarnation) -> ShardLog:
    return ShardLog(Shard("delayed", primary, 1, Limits(backups=0)))


def merge_into(target: ShardLog, source: ShardLog) -> ScheduleState:
    for chunk in (*export_all(source.shard), export_schedules(source.shard)):
        merge(target, chunk, source.id, 1_000)
    target.shard.check()
    return replace(target.shard.schedules["tick"])


def apply_changes(log: ShardLog, definitions: list[tuple[int, bool, str] | None]) -> None:
    for definition in definitions:
        if definition is None:
            log.append(ScheduleStopped("tick"))
        else:
            frequency_ms, fixed_rate, cron = definition
            number = TIMESTAMP_NUMBER_MIN if cron else 7
            log.append(ScheduleSet("tick", frequency_ms, fixed_rate, number, 1_000 + frequency_ms, cron))


@given(schedules(), schedules(), schedules())
@search_settings(500)
def test_merge_is_commutative_associative_and_idempotent(a: ScheduleState, b: ScheduleState, c: ScheduleState) -> None:
    both = merge_schedules(a, b)
    assert both == merge_schedules(b, a)
    assert merge_schedules(both, c) == merge_schedules(a, merge_schedules(b, c))
    assert merge_schedules(a, a) == a
    assert merge_schedules(both, b) == both


def test_change_by_the_previous_release_wins_over_the_change_that_it_followed() -> None:
    stopped = ScheduleState("tick", 100, False, 1, 1, stopped=True, stopped_version=Version(1, 5), switched_at_ms=9)
    started = replace(stopped, stopped=False, stopped_version=Version(2, 1), switched_at_ms=0)
    assert merge_schedules(stopped, started) == merge_schedules(started, stopped) == started


@given(changes, changes, st.integers(0, 3), st.booleans())
@search_settings(200)
def test_restarted_former_owner_does_not_overwrite_a_newer_schedule(
    before: list[tuple[int, bool, str] | None],
    after: list[tuple[int, bool, str] | None],
    restart_count: int,
    old_owner_wins_election: bool,
) -> None:
    old, new = new_log(A), new_log(B)
    apply_changes(old, [DEFINITIONS[0], *before])
    stale = merge_into(new, old)
    apply_changes(new, after)
    expected = replace(new.shard.schedules["tick"])
    for _ in range(restart_count):
        old.append(PrimaryRejoined(A, restarted=True))
        if not stale.stopped:  # A restarted owner writes its unchanged schedule again.
            apply_changes(old, [(stale.frequency_ms, stale.fixed_rate, stale.cron)])
    assert (merge_into(old, new) if old_owner_wins_election else merge_into(new, old)) == expected
