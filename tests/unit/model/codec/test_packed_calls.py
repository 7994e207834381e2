"""The packed form of an enqueue call that does not fit into a frame."""

import pytest

from zhero._model.codec.packed_calls import needs_packing, packed_request, unpacked_request
from zhero._model.schema.limits import LARGE_BYTES
from zhero._model.schema.requests import ClientRequest, Enqueue


def call_with(*sizes):
    return Enqueue("store", [(number, bytes(size)) for number, size in enumerate(sizes, 1)], priority=3)


@pytest.mark.parametrize(
    ("sizes", "is_needed"),
    [([LARGE_BYTES], False), ([LARGE_BYTES + 1] * 3, False), ([LARGE_BYTES] * 2, True), ([1] * 40_000, True)],
)
def test_only_the_part_that_stays_in_the_frame_counts(sizes, is_needed):
    assert needs_packing(call_with(*sizes)) is is_needed


def test_packed_call_arrives_unchanged():
    assert unpacked_request(packed_request(7, call_with(1, 2))) == ClientRequest(7, call_with(1, 2))


def test_invalid_bytes_leave_a_call_without_jobs():
    assert unpacked_request(ClientRequest(7, Enqueue("store", []), b"\xc1")) == ClientRequest(7, Enqueue("store", []))
