"""Tests that sensitive arguments reach their task on a live cluster, but appear in no output."""

from __future__ import annotations

import asyncio
import json
import logging
from pathlib import Path
from typing import Any

import pytest

import zhero
from zhero._cli.main import main

pytestmark = pytest.mark.slow

CLUSTER = "sensitive-test"
TOKEN = "s3cr3t-t0k3n"
PATIENCE_S = 30.0
MODULE = """
import zhero

@zhero.task(sensitive=("token",))
async def on_loop(to: str, token: str) -> None:
    raise ValueError(f"{to} is refused with {token}")

@zhero.task(sensitive=("token",), retries=1, backoff=0)
def in_thread(to: str, token: str) -> None:
    raise KeyError(token)

@zhero.task(sensitive=("token",), executor="process")
def in_process(to: str, token: str) -> None:
    try:
        raise OSError(token)
    except OSError:
        raise zhero.Discard(f"because of {token}")

@zhero.task(sensitive=("token",), scope="all")
def everywhere(to: str, token: str) -> None:
    raise RuntimeError(to, token)

@zhero.task(sensitive=("token",))
async def through(to: str, token: str) -> str:
    return token[::-1]
"""


@pytest.fixture
def tasks(tmp_path: Path) -> Path:
    folder = tmp_path / "tasks"
    folder.mkdir()
    (folder / "leaking.py").write_text(MODULE)
    return folder


def test_sensitive_argument_reaches_the_task_but_appears_in_no_output(
    tasks: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[str] = []
    monkeypatch.setenv("ZHERO_CLUSTER", CLUSTER)
    caplog.set_level(logging.DEBUG, "zhero")

    def command(*words: str) -> None:
        main([*words])
        shown.append("".join(capsys.readouterr()))

    async def work() -> None:
        async with (
            zhero.Node(str(tasks), name="one", profile="fast", drain_timeout=1) as one,
            zhero.Node(str(tasks), name="two", profile="fast", workers=0) as two,
            zhero.Client() as client,
        ):
            while not len(one.members()) == len(two.members()) == 2:
                await asyncio.sleep(0.02)
            events = one.events()
            params: dict[str, Any] = {"to": "ann", "token": TOKEN}
            later = await two.enqueue("through", params, run_in=3600)
            assert await (await client.enqueue("through", params)).result(PATIENCE_S) == TOKEN[::-1]
            for name in ("on_loop", "in_thread", "in_process"):
                job = await two.enqueue(name, params)
                with pytest.raises(zhero.JobFailed) as caught:
                    await job.result(PATIENCE_S)
                assert "(hidden)" in str(caught.value)
                shown.extend((str(caught.value), caught.value.remote_traceback, *caught.value.__notes__, repr(job)))
            outcomes = await (await one.enqueue("everywhere", params)).outcomes(PATIENCE_S)
            shown.append(
                repr([(outcome, outcome.error and outcome.error.remote_traceback) for outcome in outcomes.values()])
            )
            for hub in (one, two, client):
                failed = await hub.failed_jobs()
                assert {view.name for view in failed.values()} >= {"on_loop", "in_thread", "in_process"}
                waiting = await hub.all_jobs()
                assert waiting[later.id].params == {"to": "ann", "token": "(hidden)"}
                shown.extend((repr(failed), repr(waiting), repr(await hub.job(later.id)), repr(await later.view())))
                shown.extend(json.dumps(view.to_dict()) for view in (*failed.values(), *waiting.values()))
            for words in (["jobs"], ["failed"], ["jobs", "--json"], ["failed", "--json"], ["status", "--json"]):
                await asyncio.to_thread(command, *words)
        shown.extend([repr(event) async for event in events])

    asyncio.run(asyncio.wait_for(work(), 4 * PATIENCE_S))
    assert any("(hidden)" in text and "ann" in text for text in shown)
    assert sum("(hidden)" in record.getMessage() for record in caplog.records) >= 3
    for text in (*shown, caplog.text):
        assert TOKEN not in text
