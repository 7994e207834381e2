"""Inject a sequence of faults into five real processes. For a longer run, use `make chaos ROUNDS=n`."""

from __future__ import annotations

import asyncio

import pytest

from .herd import herd
from .storm import Storm

pytestmark = [pytest.mark.chaos, pytest.mark.timeout(240)]

FAULTLESS = ["block", "hold the GIL", "suspend briefly", "join", "leave"]


def test_mild_faults_cause_no_repeated_runs() -> None:
    async def main() -> None:
        async with herd(("work", "other"), profile="fast") as of:
            it = Storm(of, 3, "fast")
            await it.begin()
            for name in FAULTLESS:
                await it.trouble(name)
            await asyncio.gather(*(child.ask("stop_load") for child in of.living))
            await of.done()
            assert of.check(enqueuers_faulted=False).repeated == 0

    asyncio.run(main())


def test_severe_faults_lose_no_job() -> None:
    async def main() -> None:
        async with herd(("work", "other"), profile="fast") as of:
            it = Storm(of, 5, "fast")
            await it.begin()
            for name in ("suspend for long", "kill while another is blocked", "kill the owner"):
                await it.trouble(name)
            await asyncio.gather(*(child.ask("stop_load") for child in of.living))
            await of.done()
            of.check()

    asyncio.run(main())
