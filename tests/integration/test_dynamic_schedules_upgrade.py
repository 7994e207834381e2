"""Tests of the dynamic schedules in the journals that real processes of each release have written."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.released import COMMITS, CURRENT, Deployment, Program, by_tier

pytestmark = pytest.mark.slow

APPLICATION = """
from datetime import timedelta
import zhero

RUNS = []

@zhero.task(announce=False)
async def note():
    RUNS.append(zhero.current().job_id)

async def create_plans():
    await hub.plan("daily", note, cron="0 9 1 1 *", tz="Europe/Berlin", times=5)
    await hub.plan("trial", note, frequency=timedelta(hours=1), until=timedelta(days=3))
    await hub.plan("paused", note, frequency=timedelta(hours=1))

async def plans():
    return {it.name: [it.paused, it.times, str(it.next_at), str(it.until)] for it in await hub.plans()}

hub = zhero.Node([note], cluster="schedules", data_dir="journal")
"""


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment
    assert "Traceback" not in deployment.log.read_text()


@pytest.mark.parametrize("ending", [pytest.param(Program.stop, marks=pytest.mark.release), Program.kill])
@pytest.mark.parametrize("release", by_tier(*list(COMMITS)[1:]))  # 0.1.0 has no dynamic schedules
def test_schedules_continue(deployment: Deployment, release: str, ending: Callable[[Program], None]) -> None:
    old = deployment.start(release, "node")
    old("[await create_plans(), await hub.pause_plan('paused')]")
    old("[await hub.plan('gone', note, frequency=100_000), await hub.remove_plan('gone')]")
    before = old("plans()")
    old("hub.plan('often', note, frequency=100)")
    old.wait_until("RUNS")
    ending(old)
    new = deployment.start(CURRENT, "node")
    new.wait_until("len(set(RUNS)) >= 3")
    new("hub.remove_plan('often')")
    assert new("plans()") == before
    new("create_plans()")
    assert new("plans()") == before
    new.stop()
    assert deployment.start(CURRENT, "node")("[await hub.pause_plan('paused'), await plans()][1]") == before
