"""A short version of `make fuzz`, with fixed seeds so that failures can be reproduced."""

from __future__ import annotations

import asyncio

import pytest

from . import byzantine, decoding, port

pytestmark = pytest.mark.release

CODEC_COUNT = 20_000
HYPOTHESIS_COUNT = 50
PORT_COUNT = 1_000
ROUNDS = 40


def test_codecs_raise_only_documented_errors_on_random_input() -> None:
    stats = decoding.fuzz_randomly(CODEC_COUNT)
    assert 0 < stats.accepted < CODEC_COUNT
    assert stats.grown_mib < 64


def test_codecs_raise_only_documented_errors_on_generated_frames() -> None:
    assert decoding.fuzz_with_hypothesis(HYPOTHESIS_COUNT).accepted


@pytest.mark.parametrize("seed", range(4))
def test_no_engine_crashes_when_a_malicious_member_sends_false_messages(seed: int) -> None:
    assert byzantine.run_byzantine_member(seed, ROUNDS) > ROUNDS


@pytest.mark.parametrize("role", ["outsider", "insider", "byzantine"])
def test_cluster_keeps_running_jobs_while_ports_are_fuzzed(role: str) -> None:
    stats = asyncio.run(port.fuzz_cluster(role, PORT_COUNT))
    assert stats.dropped
