"""Properties of the wire format: every message round-trips, and invalid bytes raise only `WireError`."""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from enum import EnumType
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgpack import packb, unpackb

from zhero.codec import frames as wire
from zhero.codec import step_states
from zhero.codec.type_ids import TYPE_IDS
from zhero.core.schema.entries import Entry, RetryAt, StepCompleted
from zhero.core.schema.ids import JobId, NodeId
from zhero.core.schema.members import Incarnation, ShardId
from zhero.core.schema.messages import AppendEntries, Frame
from zhero.core.schema.records import JobRecord
from zhero.core.schema.requests import Answer, Call, ClientRequest, ClientResponse
from zhero.core.schema.values import JobInfo, JobState, Status

from .searching import search_settings

TAG = wire.cluster_tag("garden")
HEADER = b"zh\x01"

# --- strategies ---------------------------------------------------------------------------------------------------


def values(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for the values of a type hint, within the bounds of the wire format."""
    origin, args = get_origin(hint), get_args(hint)
    leaves: dict[Any, st.SearchStrategy[Any]] = {
        int: st.integers(-(2**63), 2**64 - 1),
        bool: st.booleans(),
        str: st.text(max_size=20),
        bytes: st.binary(max_size=20),
        NoneType: st.none(),
        JobId: st.integers(0, 2**128 - 1),
        NodeId: st.binary(min_size=16, max_size=16),
    }
    if hint in leaves:
        return leaves[hint]
    if origin is Literal:
        return st.sampled_from(args)
    if isinstance(hint, EnumType):
        return st.sampled_from(list(hint))
    if origin is list:
        return st.lists(values(args[0]), max_size=3)
    if origin is tuple and args[1:] == (...,):
        return st.lists(values(args[0]), max_size=3).map(tuple)
    if origin is tuple:
        return st.tuples(*map(values, args))
    if origin is dict:
        return st.dictionaries(values(args[0]), values(args[1]), max_size=3)
    if origin in (Union, UnionType):
        return st.one_of(*map(values, args))
    hints = get_type_hints(hint)
    names = [field.name for field in fields(hint)] if is_dataclass(hint) else hint._fields
    built = st.builds(hint, *(values(hints[name]) for name in names))
    return built.map(_CONSISTENT[hint]) if hint in _CONSISTENT else built


def consistent_record(record: JobRecord) -> JobRecord:
    """Return the record with a state that matches its due time and outcome, because the encoding depends on that."""
    is_step_state = record.state in (JobState.WAITING, JobState.COMPLETED)
    return step_states.records_from_wire([replace(record, state=JobState.DELAYED) if is_step_state else record])[0]


def consistent_info(info: JobInfo) -> JobInfo:
    return step_states.infos_from_wire(step_states.infos_to_wire([info]))[0]


_CONSISTENT: dict[type, Any] = {
    JobRecord: consistent_record,
    JobInfo: consistent_info,
    RetryAt: step_states.entry_from_wire,
    StepCompleted: lambda entry: replace(
        entry, outcome=replace(entry.outcome, status=Status.SUCCEEDED), at_ms=entry.at_ms % 2**47
    ),
}


FRAMES = values(Frame)
INCARNATIONS = values(Incarnation)
JUNK = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=5) | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=5,
)

# --- properties ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", TYPE_IDS, ids=lambda kind: kind.__name__)
@given(data=st.data())
@search_settings(20)
def test_each_message_type_round_trips(kind: type, data: st.DataObject) -> None:
    message = data.draw(values(kind))
    if isinstance(message, Call):
        message = ClientRequest(1, message)
    elif isinstance(message, Answer):
        message = ClientResponse(1, message)
    elif isinstance(message, Entry):
        message = AppendEntries(data.draw(values(ShardId)), 1, [message])
    assert_round_trips(Frame(data.draw(INCARNATIONS), None, [message]))


@given(FRAMES)
def test_frame_round_trips(frame: Frame) -> None:
    assert_round_trips(frame)


def assert_round_trips(frame: Frame) -> None:
    data = wire.encode(frame, TAG)
    back = wire.decode(data, TAG)
    assert back == frame
    assert repr(back) == repr(frame)  # This distinguishes 1 from True, and a named tuple from a plain one.
    assert wire.encode(back, TAG) == data


@given(st.binary(max_size=200), st.booleans())
def test_random_bytes_are_either_decoded_or_refused(data: bytes, headed: bool) -> None:
    decode_or_refuse(HEADER + data if headed else data)


@given(FRAMES, st.data())
@search_settings(300)
def test_damaged_bytes_are_either_decoded_or_refused(frame: Frame, draw: st.DataObject) -> None:
    data = bytearray(wire.encode(frame, TAG))
    for _ in range(draw.draw(st.integers(1, 3))):
        index = draw.draw(st.integers(0, max(0, len(data) - 1)))
        match draw.draw(st.sampled_from(["flip", "cut", "insert", "put"])):
            case "flip" if data:
                data[index] ^= 1 << draw.draw(st.integers(0, 7))
            case "cut":
                del data[index:]
            case "insert":
                data[index:index] = draw.draw(st.binary(max_size=4))
            case _:
                data[index : index + 1] = bytes([draw.draw(st.integers(0xC0, 0xDF))])
    decode_or_refuse(bytes(data))


@given(FRAMES, st.data())
@search_settings(300)
def test_frame_with_a_randomly_changed_field_is_either_decoded_or_refused(frame: Frame, draw: st.DataObject) -> None:
    """Well-formed msgpack of the wrong shape exercises the type and length checks."""
    fields = unpackb(wire.encode(frame, TAG)[len(HEADER) :])
    inner = fields
    while True:
        index = draw.draw(st.integers(0, len(inner) - 1))
        deeper = inner[index]
        if not isinstance(deeper, list) or not deeper or draw.draw(st.integers(0, 4)) == 0:
            break
        inner = deeper
    match draw.draw(st.sampled_from(["put", "put", "drop", "insert", "append"])):
        case "drop":
            del inner[index]
        case "insert":
            inner.insert(index, draw.draw(JUNK))
        case "append":
            inner.append(draw.draw(JUNK))
        case _:
            inner[index] = draw.draw(JUNK)
    decode_or_refuse(HEADER + packb(fields))


def decode_or_refuse(data: bytes) -> None:
    """Assert that the bytes are refused, or decode to a frame that round-trips."""
    try:
        frame = wire.decode(data, TAG)
    except wire.WireError:
        return
    assert_round_trips(frame)
