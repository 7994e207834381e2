"""Properties of dynamic schedules: requests are idempotent, merges are order-independent, and later changes win."""

from __future__ import annotations

from functools import reduce

from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from zhero._core.shard.schedule_rules import advance, align_cursor, apply_request, merge_records, new_record
from zhero._model.codec.dynamic_schedules import decode_request, encode_record
from zhero._model.codec.values import encode
from zhero._model.schema.schedule_records import Action, ScheduleDefinition, ScheduleRecord, ScheduleRequest, Timing

Step = tuple[Action | None, ScheduleDefinition, int]
"""An action or None for a run, the definition for "set", and the owner's clock, which may jump in both directions."""

timings = st.sampled_from(
    [
        Timing(every_ms=100),
        Timing(every_ms=100, times=2),
        Timing(every_ms=100, duration_ms=250),
        Timing(every_ms=30, until_ms=1_500),
        Timing(cron="x UTC"),
    ]
)
params = st.sampled_from([encode({"n": number}, "params") for number in range(2)])
definitions = st.builds(ScheduleDefinition, st.just(0), timings, st.just("t"), params, st.just(()))
actions = st.sampled_from(["set", "set", "pause", "resume", "remove", None])
steps = st.tuples(actions, definitions, st.integers(1_000, 2_000))
histories = st.lists(steps, max_size=5)


def every_70_ms(cron: str, after_ms: int) -> int:
    return (after_ms // 70 + 1) * 70


def apply_step(record: ScheduleRecord | None, step: Step) -> ScheduleRecord | None:
    action, definition, now_ms = step
    if action is not None:
        request = ScheduleRequest(action, new_record("it", definition, now_ms, every_70_ms))
        return apply_request(record, request, now_ms, every_70_ms) or record
    if record is None or not record.is_active or record.pause.is_paused:
        return record
    return advance(record, record.cursor.next_ms, every_70_ms, f"it {record.cursor.next_ms}")


def after(record: ScheduleRecord | None, history: list[Step]) -> ScheduleRecord:
    result = reduce(apply_step, history, record)
    assert result is not None
    return result


records = st.builds(lambda first, history: after(None, [("set", first, 1_000), *history]), definitions, histories)


@search_settings(300)
@given(records, records, records)
def test_merge_is_commutative_associative_and_idempotent(
    a: ScheduleRecord, b: ScheduleRecord, c: ScheduleRecord
) -> None:
    assert merge_records(a, b) == merge_records(b, a)
    assert merge_records(merge_records(a, b), c) == merge_records(a, merge_records(b, c))
    assert merge_records(a, a) == a


@search_settings(300)
@given(records, histories)
def test_older_copy_undoes_no_change(old: ScheduleRecord, history: list[Step]) -> None:
    new = after(old, history)
    assert merge_records(old, new) == new


@search_settings(300)
@given(records, steps, st.integers(1_000, 2_000))
def test_repeated_request_changes_nothing(record: ScheduleRecord, step: Step, later_ms: int) -> None:
    action, definition, _ = step
    once = after(record, [(action or "set", definition, step[2])])
    assert after(once, [(action or "set", definition, later_ms)]) == once


@search_settings(300)
@given(records, records)
def test_merged_record_survives_its_stored_form(a: ScheduleRecord, b: ScheduleRecord) -> None:
    merged = align_cursor(merge_records(a, b), 2_000, every_70_ms)
    request = decode_request(encode_record(merged))
    assert request is not None
    decoded = request.record
    if not merged.cursor.last:  # a paused row has a placeholder
        decoded = decoded._replace(cursor=decoded.cursor._replace(last=""))
    assert decoded == merged
