"""How many functions are called on the way of one job alone, by stage: `python -m bench.calls`.

A count is the same on any machine, so what slows each job down a little is seen here, and not in a time. A stage that
needs more than its row says has got something to do for every job: let it say when there is something to do
(`core/schema/agenda.py`). Where a stage needs fewer, lower its row.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

WAS = {
    "round trip": {
        "enqueue": 23,
        "result": 17,
        "driver": 38,
        "accept": 82,
        "settle": 26,
        "lend": 30,
        "run": 34,
        "end": 38,
    },
    "start, journal": {
        "enqueue": 28,
        "result": 11,
        "driver": 30,
        "accept": 81,
        "settle": 33,
        "lend": 39,
        "journal": 73,
        "run": 20,
    },
    "start, two nodes": {
        "enqueue": 20,
        "driver": 16,
        "accept": 72,
        "settle": 42,
        "lend": 59,
        "encode, send": 55,
        "read, decode": 66,
        "copy, loan": 56,
        "run": 20,
    },
}
"""Way -> stage -> calls, with Python 3.11; later ones need fewer."""


@pytest.fixture(scope="module")
def ways():
    command = [sys.executable, "-m", "bench.calls", "--json"]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.parametrize("way", WAS)
def test_no_stage_calls_5_percent_more_functions_than_before(way, ways):
    stages = {stage: calls for stage, calls in ways[way].items() if calls and stage != "others"}
    assert {"enqueue", "accept", "run"} <= stages.keys()
    for stage, calls in stages.items():
        count, was = sum(calls.values()), WAS[way].get(stage, 0)
        assert count <= math.ceil(1.05 * was), f"{stage}: {count} calls in place of {was}: {calls}"


def test_a_round_trip_on_one_node_takes_350_calls_at_most_with_those_of_asyncio(ways):
    assert sum(sum(calls.values()) for calls in ways["round trip"].values()) <= 350
