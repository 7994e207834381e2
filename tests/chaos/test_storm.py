"""Inject a sequence of faults into five real processes. For a longer run, use `make chaos ROUNDS=n`."""

from __future__ import annotations

import asyncio

import pytest

from .cluster import supervise
from .storm import Storm

pytestmark = [pytest.mark.release, pytest.mark.alone, pytest.mark.timeout(240)]

MILD_FAULTS = ["block", "hold the GIL", "suspend briefly", "join", "leave"]


def test_no_job_runs_twice_when_nodes_briefly_freeze_join_or_leave() -> None:
    async def main() -> None:
        async with supervise(("work", "other"), profile="fast") as supervisor:
            storm = Storm(supervisor, 3, "fast")
            await storm.start()
            for name in MILD_FAULTS:
                await storm.inject(name)
            await asyncio.gather(*(child.call("stop_load") for child in supervisor.living))
            await supervisor.wait_finished()
            assert supervisor.check(enqueuers_faulted=False).repeated == 0

    asyncio.run(main())


def test_severe_faults_lose_no_job() -> None:
    async def main() -> None:
        async with supervise(("work", "other"), profile="fast") as supervisor:
            storm = Storm(supervisor, 5, "fast")
            await storm.start()
            for name in ("suspend for long", "kill while another is blocked", "kill the owner"):
                await storm.inject(name)
            await asyncio.gather(*(child.call("stop_load") for child in supervisor.living))
            await supervisor.wait_finished()
            supervisor.check()

    asyncio.run(main())
