"""Replay each transcript in this folder and compare the engine's output with it. See `tests.support.conversations`."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.conversations import play

TRANSCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
REWRITE = os.environ.get("ZHERO_REWRITE") == "1"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_replaying_a_recorded_scenario_produces_the_recorded_output(path: Path) -> None:
    written = path.read_text(encoding="utf-8")
    played = play(written)
    if REWRITE:
        path.write_text(played, encoding="utf-8")
    else:
        assert played == written
