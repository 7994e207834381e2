"""The job of the example `agent`, with a restart after each step. `tests/web/` runs the example in a browser."""

import importlib
import sys
from pathlib import Path

import pytest

from zhero.testing import TestNode

pytest.importorskip("pydantic_ai")
pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.fixture
def app(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples" / "agent")
    monkeypatch.delitem(sys.modules, "app", raising=False)
    monkeypatch.setattr(importlib.import_module("stand_in"), "WORD_S", 0)
    yield importlib.import_module("app")
    del sys.modules["app"], sys.modules["stand_in"]


async def test_conversation_is_suspended_for_an_approval_and_continues_with_its_history(app, monkeypatch, capsys):
    monkeypatch.setattr(app, "QUESTIONS_PER_GENERATION", 2)
    async with TestNode([app.conversation], replay=True) as node:
        job = await app.conversation.enqueue()
        for question in ("Hello", "Refund order 7", "bye"):
            await app.questions.send(job.id, question)
        await node.advance(0, timeout=60)
        view = await job.view()
        assert view.is_suspended
        await app.approvals.send(job.id, False, key=view.steps[-1].key)
        assert [event.kind for event in await node.advance(0, timeout=60)] == ["succeeded"]
        assert [part.value["text"] async for part in job.stream()] == ["bye"]
    answers = capsys.readouterr().out.splitlines()
    assert (len(answers), "has declined the refund" in answers[-1]) == (4, True)
