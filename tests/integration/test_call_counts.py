"""A budget for the function calls of a single job, by stage, as measured by `python -m bench.calls`.

Call counts are the same on every machine, so they reveal small slowdowns that timing would miss. A stage that exceeds
its baseline has gained work for every job: put that work behind a dirty flag (`core/schema/pending_work.py`). If a
stage needs fewer calls, lower its baseline.
"""

from __future__ import annotations

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

BASELINE = {
    "round trip": {
        "enqueue": 25,
        "result": 18,
        "driver": 40,
        "accept": 89,
        "pending work": 28,
        "assign": 32,
        "run": 46,
        "finish": 43,
    },
    "start, journal": {
        "enqueue": 25,
        "result": 12,
        "driver": 8,
        "accept": 88,
        "pending work": 34,
        "assign": 40,
        "journal": 229,
        "run": 20,
    },
    "start, two nodes": {
        "enqueue": 22,
        "driver": 16,
        "accept": 78,
        "pending work": 42,
        "assign": 61,
        "encode, send": 57,
        "read, decode": 68,
        "receive": 60,
        "run": 20,
    },
}
"""The calls by scenario and stage, with Python 3.11. Later versions need fewer."""


@pytest.fixture(scope="module")
def scenarios():
    command = [sys.executable, "-m", "bench.calls", "--json"]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


@pytest.mark.parametrize("scenario", BASELINE)
def test_function_call_counts_stay_within_5_percent_of_the_baseline(scenario, scenarios):
    stages = {stage: calls for stage, calls in scenarios[scenario].items() if calls and stage != "others"}
    assert {"enqueue", "accept", "run"} <= stages.keys()
    for stage, calls in stages.items():
        count, baseline = sum(calls.values()), BASELINE[scenario].get(stage, 0)
        assert count <= math.ceil(1.05 * baseline), f"{stage}: {count} calls, baseline {baseline}: {calls}"


def test_enqueuing_and_running_one_job_takes_at_most_350_function_calls(scenarios):
    assert sum(sum(calls.values()) for calls in scenarios["round trip"].values()) <= 350
