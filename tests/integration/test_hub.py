"""Tests of the operations that nodes and clients share, with and without asyncio, on real nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants

TIMEOUT_S = 20.0


@zhero.task
def add(a: int, b: int) -> int:
    return a + b


@zhero.task
async def fail(why: str) -> None:
    raise RuntimeError(why)


@zhero.task
def add_via_subjob(api: zhero.Node, a: int, b: int) -> int:
    job = api.enqueue_sync("add", {"a": a, "b": b})
    return int(api.result_sync(job.id, TIMEOUT_S))


@pytest.fixture
def node() -> Iterator[zhero.Node]:
    node = zhero.Node(tasks=[add, fail, add_via_subjob], cluster="hub", name="web-1", workers=1)
    node.start()
    yield node
    node.stop()


@pytest.fixture(params=["node", "client"])
def hub(request: pytest.FixtureRequest, node: zhero.Node) -> Iterator[zhero.Node | zhero.Client]:
    if request.param == "node":
        yield node
    else:
        with zhero.Client("hub") as client:
            yield client


@pytest.mark.slow
def test_sync_methods_work_without_asyncio(hub: zhero.Node | zhero.Client) -> None:
    job = hub.enqueue_sync("add", {"a": 1, "b": 2})
    assert hub.result_sync(job.id, timeout=TIMEOUT_S) == 3
    later = hub.enqueue_sync("add", {"a": 1, "b": 2}, run_in=600)
    assert hub.status_sync().queues["delayed"] == 1
    assert hub.job_sync(later.id).state == "delayed"
    assert [*hub.all_jobs_sync()] == [later.id]
    assert hub.cancel_sync(later.id)
    (bad,) = hub.enqueue_many_sync("fail", [{"why": "broken"}])
    with pytest.raises(zhero.JobFailed, match="broken"):
        hub.result_sync(bad.id, TIMEOUT_S)
    assert [*hub.failed_jobs_sync("fail")] == [bad.id]
    assert hub.retry_sync(bad.id)
    with pytest.raises(zhero.JobFailed, match="broken"):
        hub.result_sync(bad.id, TIMEOUT_S)
    assert hub.discard_sync(bad.id)
    assert hub.stats_sync().totals["succeeded"] == 1
    assert [member.name for member in hub.status_sync().members] == ["web-1"]


def test_synchronous_job_can_wait_for_another_job_even_with_only_one_worker(node: zhero.Node) -> None:
    job = node.enqueue_sync("add_via_subjob", {"a": 2, "b": 3})
    assert node.result_sync(job.id, TIMEOUT_S) == 5


def test_calling_a_blocking_method_from_async_code_raises_a_helpful_error(hub: zhero.Node | zhero.Client) -> None:
    async def call() -> None:
        with pytest.raises(zhero.NotRunning, match=r"`await result\(...\)` here"):
            hub.result_sync("0" * 32)
        with pytest.raises(zhero.NotRunning, match="async with"), zhero.Client("hub"):
            pass

    asyncio.run(call())


def test_client_can_be_used_from_any_event_loop(node: zhero.Node) -> None:
    with zhero.Client("hub") as client:
        job = asyncio.run(client.enqueue("add", {"a": 3, "b": 4}))
        assert asyncio.run(client.result(job.id, TIMEOUT_S)) == 7


def test_synchronous_client_raises_an_error_when_no_node_is_running() -> None:
    with pytest.raises(zhero.NotReached, match="no node of cluster hub is running on this host"), zhero.Client("hub"):
        pass


# --- caller-chosen ids ------------------------------------------------------------------------------------------------


@zhero.task
async def who_am_i() -> str:
    return zhero.current().job_id


@zhero.task(executor="process")
def who_am_i_there() -> str:
    return zhero.current().job_id


@pytest.fixture
def id_hub(hub: zhero.Node | zhero.Client, node: zhero.Node) -> zhero.Node | zhero.Client:
    node.set_tasks([add, fail, who_am_i, who_am_i_there])
    return hub


@pytest.mark.slow
@pytest.mark.parametrize(
    "job_id", variants(["order-17", "0123456789abcdef0123456789abcdef", "ü" * 200], in_ci=["order-17"])
)
@pytest.mark.parametrize("task", variants(["who_am_i", "who_am_i_there"], in_ci=["who_am_i_there"]))
def test_custom_id_identifies_the_job_in_every_call(job_id: str, task: str, id_hub: zhero.Node | zhero.Client) -> None:
    job = id_hub.enqueue_sync(task, id=job_id)
    assert (job.id, job.existed) == (job_id, False)
    assert job.result_sync(TIMEOUT_S) == id_hub.result_sync(job_id, TIMEOUT_S) == job_id
    again = id_hub.enqueue_sync(task, id=job_id)
    assert (again.id, again.existed, again.result_sync(TIMEOUT_S)) == (job_id, True, job_id)
    finished = id_hub.job_sync(job_id)
    assert (finished.state, finished.result) == ("succeeded", job_id)


@pytest.mark.release
def test_job_operations_accept_a_custom_id(
    id_hub: zhero.Node | zhero.Client,
) -> None:
    id_hub.enqueue_sync("add", {"a": 1, "b": 2}, id="later", run_in=600)
    assert id_hub.job_sync("later").params == {"a": 1, "b": 2}
    assert [*id_hub.all_jobs_sync()] == ["later"]
    assert id_hub.cancel_sync("later")
    bad = id_hub.enqueue_sync("fail", {"why": "broken"}, id="bad")
    with pytest.raises(zhero.JobFailed):
        bad.result_sync(TIMEOUT_S)
    assert [*id_hub.failed_jobs_sync()] == ["bad"]
    assert id_hub.retry_sync("bad")
    with pytest.raises(zhero.JobFailed):
        id_hub.result_sync("bad", TIMEOUT_S)
    assert id_hub.discard_sync("bad")
    with pytest.raises(zhero.JobNotFound, match="job 'bad' is not known"):
        id_hub.retry_sync("bad")
    with pytest.raises(zhero.JobNotFound, match="job 'missing' is not known"):
        id_hub.cancel_sync("missing")


def test_cancelling_by_custom_id_fails_if_two_jobs_have_that_id(id_hub: zhero.Node | zhero.Client) -> None:
    for task in ("add", "fail"):
        id_hub.enqueue_sync(task, {"a": 1, "b": 2} if task == "add" else {"why": ""}, id="twin", run_in=600)
    with pytest.raises(zhero.ParamsInvalid, match=r"use one of these generated ids instead: [0-9a-f]{32} \(") as caught:
        id_hub.cancel_sync("twin")
    jobs = id_hub.all_jobs_sync()
    assert len(jobs) == 2
    for digits in [word for word in str(caught.value).split() if len(word) == 32]:
        assert id_hub.cancel_sync(digits)
    assert not id_hub.all_jobs_sync()


def test_job_handle_shows_whether_a_job_with_the_same_id_already_existed(node: zhero.Node) -> None:
    for existed in (False, True):
        job = add.options(id="sum").on(node).enqueue_soon(1, 2)
        job.wait_accepted(TIMEOUT_S)
        assert (job.id, job.existed) == ("sum", existed)


# --- pages --------------------------------------------------------------------------------------------------------


def test_job_list_is_sorted_by_due_time_and_split_into_pages(hub: zhero.Node | zhero.Client) -> None:
    ids = [hub.enqueue_sync("add", {"a": 1, "b": n}, run_in=600 - n).id for n in range(5)][::-1]
    first = hub.all_jobs_sync("add", limit=2)
    assert ([*first], first.total) == (ids[:2], 5)
    second = hub.all_jobs_sync("add", limit=2, after=first.more)
    assert ([*second], second.total) == (ids[2:4], 5)
    last = hub.all_jobs_sync("add", after=second.more)
    assert ([*last], last.more) == (ids[4:], None)
    assert sorted(hub.all_jobs_sync()) == sorted(ids)


@pytest.mark.parametrize("wrong", [{"limit": 0}, {"limit": True}, {"limit": 1.5}, {"after": "x"}, {"after": "1.2"}])
def test_invalid_page_arguments_are_rejected(wrong: dict[str, Any], node: zhero.Node) -> None:
    with pytest.raises(zhero.ParamsInvalid, match=r"expected|not a valid cursor"):
        node.all_jobs_sync(**wrong)


def wait_in_a_thread(gate: threading.Event) -> None:
    gate.wait(TIMEOUT_S)


async def wait_on_the_loop(gate: asyncio.Event) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        await gate.wait()


def test_any_member_returns_the_stack_of_a_running_job() -> None:
    async def main() -> None:
        gates = threading.Event(), asyncio.Event()

        @zhero.task
        def blocks(secret: str) -> None:
            wait_in_a_thread(gates[0])

        @zhero.task
        async def awaits(secret: str) -> None:
            await wait_on_the_loop(gates[1])

        async with (
            zhero.Node(tasks=[blocks, awaits], cluster="stuck") as other,
            zhero.Node(cluster="stuck", workers=0) as node,
        ):
            async with asyncio.timeout(TIMEOUT_S):
                while len(node.members()) < 2:
                    await asyncio.sleep(0.01)
            for task, waits in ((blocks, "wait_in_a_thread"), (awaits, "wait_on_the_loop")):
                job = await task.on(other).enqueue("s3cret")
                async with asyncio.timeout(TIMEOUT_S):
                    while waits not in (stack := await node.stack(job.id)):
                        await asyncio.sleep(0.01)
                first, *_ = stack.splitlines()
                assert f"in {task.name}" in first
                assert "s3cret" not in stack
            for gate in gates:
                gate.set()
            assert await job.result(TIMEOUT_S) is None
            with pytest.raises(zhero.JobNotFound):
                await node.stack(job.id)

    asyncio.run(main())
