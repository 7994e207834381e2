"""The job of the example `agent`, with a restart after each step. `tests/web/` runs the example in a browser."""

import importlib
import re
import sys
from contextlib import aclosing
from pathlib import Path

import pytest

from zhero.testing import TestNode

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.fixture
def app(monkeypatch):
    pytest.importorskip("pydantic_ai")  # Not at the top, because every worker would spend two seconds on it.
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples" / "agent")
    monkeypatch.delitem(sys.modules, "app", raising=False)
    monkeypatch.setattr(importlib.import_module("stand_in"), "WORD_S", 0)
    yield importlib.import_module("app")
    del sys.modules["app"], sys.modules["stand_in"]


async def test_conversation_waits_for_parallel_approvals_and_keeps_its_transcript(app, monkeypatch, capsys):
    monkeypatch.setattr(app, "QUESTIONS_PER_GENERATION", 2)
    monkeypatch.setattr(sys.modules["stand_in"], "REQUESTS_PER_FAILURE", 4)  # The last answer is interrupted once.
    async with TestNode([app.conversation], replay=True) as node:
        job = await app.conversation.enqueue()
        for text in ("Hello", "Refund 8 and 9", "bye"):
            await app.questions.send(job.id, app.Question(text, text))
        await node.advance(0, timeout=60)
        assert (await job.view()).is_suspended
        async with aclosing(job.stream()) as parts:
            approvals = (part.value async for part in parts if part.value["kind"] == "approval")
            keys = {entry["text"]: entry["key"] for entry in (await anext(approvals), await anext(approvals))}
        for text, is_approved in (("Refund 54 for order 9?", True), ("Refund 48 for order 8?", False)):
            await app.approvals.send(job.id, is_approved, key=keys[text])
            await node.advance("10m", timeout=60)
        transcript = [part.value["text"].strip() async for part in job.stream()]
    log = capsys.readouterr().out
    greeting, without_text, prices, last = re.findall("the model has answered: (.*)", log)
    decisions = ["Refund 48 for order 8: declined", "Refund 54 for order 9: approved"]
    assert (transcript, without_text) == (["Hello", greeting, "Refund 8 and 9", prices, *decisions, last, "bye"], "")
    assert re.findall(r"paid back \d+", log) == ["paid back 54"]
