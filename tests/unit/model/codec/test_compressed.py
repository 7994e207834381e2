"""Tests of compressed responses: they arrive unchanged, and bad data leaves the refusal that carries them."""

from __future__ import annotations

import os
import zlib

import pytest
from msgpack import packb

from zhero._model.codec import compressed
from zhero._model.codec.compressed import EXPANDED_MAX_BYTES, compress, expand
from zhero._model.schema.limits import FRAME_MAX_BYTES
from zhero._model.schema.requests import ClientResponse, Refusal, Refused

TOO_LARGE = Refused(Refusal.TOO_LARGE, "")


def response_of(detail: str) -> ClientResponse:
    return ClientResponse(7, Refused(Refusal.UNKNOWN_JOB, detail))


def test_response_larger_than_a_frame_is_restored() -> None:
    response = response_of("x" * 2 * FRAME_MAX_BYTES)
    assert expand(ClientResponse(7, TOO_LARGE, compressed=compress(response))) == response


def test_response_beyond_a_limit_is_not_compressed() -> None:
    assert compress(response_of("x" * EXPANDED_MAX_BYTES)) == b""
    assert compress(response_of(os.urandom(FRAME_MAX_BYTES).hex())) == b""


@pytest.mark.parametrize("data", [b"garbage", zlib.compress(packb(["another type"]))], ids=["not zlib", "no response"])
def test_invalid_data_leaves_the_refusal(data: bytes) -> None:
    response = ClientResponse(7, TOO_LARGE, compressed=data)
    assert expand(response) is response


@pytest.mark.parametrize("limit", ["EXPANDED_MAX_BYTES", "EXPANDED_ARRAYS_MAX_COUNT"])
def test_data_that_expands_beyond_a_limit_leaves_the_refusal(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    response = ClientResponse(7, TOO_LARGE, compressed=compress(response_of("x")))
    monkeypatch.setattr(compressed, limit, 1)
    assert expand(response) is response
