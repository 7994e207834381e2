"""Make exports and imports of a few jobs take many steps, and no real time."""

from __future__ import annotations

import pytest

from zhero._api.exports import requests, restore
from zhero._core.calls import exports


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "PAGE_BYTES", 400)
    monkeypatch.setattr(restore, "PART_JOBS_MAX_COUNT", 5)
    monkeypatch.setattr(restore, "POLL_S", 0)
    monkeypatch.setattr(requests, "RETRY_PAUSE_S", 0)
