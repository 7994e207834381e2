"""A short version of `make fuzz`, with fixed seeds so that failures can be reproduced."""

from __future__ import annotations

import asyncio

import pytest

from . import decoding, mad, port

CODEC_COUNT = 20_000
HYPOTHESIS_COUNT = 50
PORT_COUNT = 1_000
ROUNDS = 40


def test_codecs_raise_only_documented_errors_on_random_input() -> None:
    found = decoding.by_chance(CODEC_COUNT)
    assert 0 < found.taken < CODEC_COUNT
    assert found.grown_mib < 64


def test_codecs_raise_only_documented_errors_on_generated_frames() -> None:
    assert decoding.by_hypothesis(HYPOTHESIS_COUNT).taken


@pytest.mark.parametrize("seed", range(4))
def test_false_messages_from_member_crash_no_engine(seed: int) -> None:
    assert mad.gone_mad(seed, ROUNDS) > ROUNDS


@pytest.mark.parametrize("who", ["outsider", "insider", "byzantine"])
def test_cluster_keeps_running_jobs_while_ports_are_fuzzed(who: str) -> None:
    seen = asyncio.run(port.attacked(who, PORT_COUNT))
    assert seen.dropped
