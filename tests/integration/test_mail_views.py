"""Tests of what operators see of a job's children and of unread messages, against a real node."""

import asyncio
import json
import re
from collections import Counter
from typing import Any

import pytest

import zhero
from tests.integration.test_step_views import Cli, cli, node
from tests.support.waiting import until_sync
from zhero._api.queries.jobs import look_up
from zhero._dashboard.actions import run_action
from zhero._dashboard.screens import SCREENS
from zhero._model.schema.ids import parse_job_id
from zhero._model.schema.requests import FindJob
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._runtime.channel import channel_of

__all__ = ["cli", "node"]
pytestmark = pytest.mark.slow

go = zhero.Message("go", bool)
lines = zhero.Message("lines", str, queued=True)
broken: set[str] = set()
runs: list[str] = []


@zhero.task(retries=0)
async def page(name: str) -> str:
    runs.append(name)
    if name.startswith("slow"):
        await go.receive()
    if name in broken:
        raise ValueError(f"{name} is unreadable")
    return name


@zhero.task(retries=0)
async def document(names: list[str]) -> list[str]:
    calls = [(page.options(run_in=3_600) if name.startswith("late") else page).invoke(name) for name in names]
    return await asyncio.gather(*calls)


@zhero.task
async def chat() -> None:
    await go.receive()


@zhero.task(sensitive=["token"])
async def private_chat(token: str) -> None:
    await go.receive()


@pytest.fixture(autouse=True)
def tasks(node: zhero.Node) -> None:
    broken.clear()
    runs.clear()
    node.set_tasks([page, document, chat, private_chat])


def screen(node: zhero.Node, name: str, **query: str) -> dict[str, Any]:
    return asyncio.run(SCREENS[name](node, query))


def outcomes(view: zhero.JobView) -> list[str]:
    return [step.outcome for step in view.steps]


def test_children_are_counted_while_their_parent_cannot_replay(node: zhero.Node, cli: Cli) -> None:
    broken.add("slow b")
    job = document.enqueue_sync(["quick", "slow a", "slow b", "slow c", "slow d", "late"])
    until_sync(lambda: job.view_sync().children == {"scheduled": 1, "suspended": 4, "succeeded": 1})
    node.pause_sync(document)
    until_sync(lambda: job.view_sync().stage in ("suspended", "waiting"))
    ids = {node.job_sync(it.child_id).params["name"]: it.child_id for it in job.view_sync().steps if it.child_id}
    go.send_sync(ids["slow a"], True)
    go.send_sync(ids["slow b"], True)
    node.cancel_sync(ids["slow c"])
    expected = {"scheduled": 1, "suspended": 1, "succeeded": 2, "failed": 1, "cancelled": 1}
    until_sync(lambda: job.view_sync().children == expected)
    assert Counter(outcomes(job.view_sync())) == {"waiting": 2, "succeeded": 2, "failed": 1, "cancelled": 1}
    assert re.search(r"children +1 scheduled, 1 suspended, 2 succeeded, 1 failed, 1 cancelled", cli("job", job.id))
    assert json.loads(cli("job", job.id, "--json"))["children"] == expected
    assert screen(node, "job", id=job.id)["job"]["children"] == expected
    assert node.all_jobs_sync(document)[job.id].children == {}


@pytest.mark.release
def test_failed_parent_shows_its_retried_child(node: zhero.Node) -> None:
    broken.add("a")
    job = document.enqueue_sync(["a"])
    until_sync(lambda: job.view_sync().stage == "failed")
    view = job.view_sync()
    assert (view.children, outcomes(view), view.steps[0].error) == ({"failed": 1}, ["failed"], "JobFailed")
    broken.clear()
    node.retry_sync(view.steps[0].child_id or "")
    until_sync(lambda: job.view_sync().children == {"succeeded": 1})
    assert [(step.outcome, step.error) for step in job.view_sync().steps] == [("succeeded", None)]


@pytest.mark.release
def test_advised_retry_repairs_a_failed_parent(node: zhero.Node, cli: Cli) -> None:
    broken.update("bc")
    job = document.enqueue_sync([*"abc"])
    until_sync(lambda: (view := job.view_sync()).stage == "failed" and view.children == {"succeeded": 1, "failed": 2})
    assert f"`zhero retry {job.id}` runs it again" in cli("job", job.id)
    broken.clear()
    cli("retry", job.id)
    assert job.result_sync(30) == [*"abc"]
    assert Counter(runs) == {"a": 1, "b": 2, "c": 2}


@pytest.mark.release
def test_thousands_of_children_are_counted(node: zhero.Node) -> None:
    job = document.enqueue_sync([f"late {number}" for number in range(3_000)])
    until_sync(lambda: job.view_sync().children == {"scheduled": 3_000})


@pytest.mark.release
def test_what_a_job_waits_for_is_no_result(node: zhero.Node, cli: Cli) -> None:
    job = chat.enqueue_sync()
    until_sync(lambda: job.view_sync().is_suspended)
    call = FindJob(parse_job_id(job.id))
    assert channel_of(node).run_sync(look_up(channel_of(node), call)).jobs[0].outcome.result == b""
    assert "mail1" not in cli("job", job.id, "--json") + repr(screen(node, "output", id=job.id))
    node.cancel_sync(job.id)
    until_sync(lambda: job.id in [it.id for it in node.history_sync()])
    view = job.view_sync()
    assert (view.stage, view.has_result, view.result) == ("cancelled", False, None)


def leave_unread(node: zhero.Node, job: zhero.Job[None]) -> zhero.JobView:
    lines.send_sync(job.id, "a last word", key="k")
    go.send_sync(job.id, True)
    job.result_sync(30)
    (view,) = until_sync(node.failed_jobs_sync).values()
    return view


def shown_everywhere(node: zhero.Node, cli: Cli, job_id: str) -> list[str]:
    screens = [screen(node, "job", id=job_id), screen(node, "failed")]
    return [cli("job", job_id), cli("failed", "--json"), repr(node.job_sync(job_id)), *map(repr, screens)]


def test_unread_message_is_shown_as_a_failed_job(node: zhero.Node, cli: Cli) -> None:
    view = leave_unread(node, chat.options(id="chat-1").enqueue_sync())
    assert (view.name, view.stage) == (MESSAGE_TASK, "failed")
    assert view.params == {"job": "chat-1", "name": "lines", "key": "k", "message": "a last word"}
    assert all("a last word" in text for text in shown_everywhere(node, cli, view.id))
    assert "MessageUnread" in cli("failed")
    assert f"`zhero retry {view.id}` sends the message again" in cli("job", view.id)
    assert "1 job failed" in cli("status")
    assert node.problems_sync() == []  # as for any other failed job


@pytest.mark.release
def test_search_for_unread_messages_does_not_warn(node: zhero.Node, caplog: pytest.LogCaptureFixture) -> None:
    assert not node.failed_jobs_sync(MESSAGE_TASK)
    assert "nothing matches" not in caplog.text


def test_unread_message_of_a_sensitive_job_is_hidden(node: zhero.Node, cli: Cli) -> None:
    view = leave_unread(node, private_chat.enqueue_sync("secret"))
    assert not any("a last word" in text for text in shown_everywhere(node, cli, view.id))
    assert not node.search_sync("a last word")


def test_unread_message_can_be_retried_and_discarded(node: zhero.Node, cli: Cli) -> None:
    view = leave_unread(node, chat.enqueue_sync())
    cli("retry", view.id)
    until_sync(lambda: (again := node.failed_jobs_sync().get(view.id)) and again.attempt > view.attempt)
    asyncio.run(run_action(node, "discard", json.dumps({"ids": [view.id]}).encode(), "ann"))
    assert not node.failed_jobs_sync()


@pytest.mark.release
def test_retried_message_reaches_the_next_job_with_its_id(node: zhero.Node) -> None:
    @zhero.task
    async def listen(reads: bool) -> object:
        return await (lines if reads else go).receive()

    node.set_tasks([listen])
    view = leave_unread(node, listen.options(id="chat-1").enqueue_sync(False))
    lines.send_sync("chat-1", "first", start=listen, params={"reads": False})
    assert node.retry_sync(view.id)
    until_sync(lambda: not node.failed_jobs_sync() and not node.all_jobs_sync(MESSAGE_TASK))
    assert not lines.send_sync("chat-1", "a last word", key="k")


@pytest.mark.release
def test_unread_message_cannot_be_enqueued(node: zhero.Node, cli: Cli) -> None:
    view = leave_unread(node, chat.enqueue_sync())
    with pytest.raises(zhero.ParamsInvalid, match="unread message"):
        node.run_again_sync(view.id)
    assert "is reserved" in cli("enqueue", MESSAGE_TASK, code=2)
