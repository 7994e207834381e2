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
        "enqueue": 23,
        "result": 17,
        "driver": 38,
        "accept": 82,
        "pending work": 26,
        "assign": 30,
        "run": 40,
        "finish": 38,
    },
    "start, journal": {
        "enqueue": 28,
        "result": 11,
        "driver": 30,
        "accept": 81,
        "pending work": 33,
        "assign": 39,
        "journal": 73,
        "run": 20,
    },
    "start, two nodes": {
        "enqueue": 20,
        "driver": 16,
        "accept": 72,
        "pending work": 42,
        "assign": 59,
        "encode, send": 55,
        "read, decode": 66,
        "receive": 56,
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
