"""Properties of the wire format: every message round-trips, and invalid bytes raise only `WireError`."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgpack import packb, unpackb

from tests.support.examples import search_settings
from tests.support.wire_values import FRAMES, JUNK, values
from zhero._model.codec import frames as wire
from zhero._model.codec.type_ids import TYPE_IDS
from zhero._model.schema.entries import Entry
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AppendEntries, Frame
from zhero._model.schema.requests import Answer, Call, ClientRequest, ClientResponse

TAG = wire.cluster_tag("garden")
HEADER = b"zh\x01"

# --- strategies ---------------------------------------------------------------------------------------------------


INCARNATIONS = values(Incarnation)

# --- properties ---------------------------------------------------------------------------------------------------


@pytest.mark.release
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


@pytest.mark.release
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


@pytest.mark.release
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
