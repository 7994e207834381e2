"""While no member accepts jobs, the calls of a node without a place wait for the next one, and never use the inbox."""

import asyncio
import threading
from contextlib import asynccontextmanager

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._api.node import standby
from zhero._dashboard.site import why_not_ready
from zhero._model.schema.requests import ClientRequest
from zhero._runtime.client import link
from zhero._runtime.driver.driver import Driver
from zhero._runtime.network.connection import ClientConnection

pytestmark = pytest.mark.anyio

said = zhero.Message("said", str, queued=True)
posted = []
gates = {}


@zhero.task
async def slow() -> None:
    gates["started"].set()
    await gates["may_end"].wait()


@zhero.task
async def blocking() -> None:
    gates["started"].set()
    gates["may_end"].wait(60)


@zhero.task(in_order=True)
async def post(number: int) -> None:
    posted.append(number)


@zhero.task
async def chat() -> list[str]:
    heard = []
    while (text := await said.receive()) != "end":
        heard.append(text)
    return heard


@pytest.fixture(autouse=True)
def project(own_runtime_dir, tmp_path, monkeypatch):
    """Give the nodes the default journal, which has an inbox, and check that nothing is written there."""
    (tmp_path / "zhero.toml").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ZHERO_DATA_DIR")
    monkeypatch.setattr(standby, "TIMEOUT_S", 0.0)
    posted.clear()
    yield
    assert not [*tmp_path.rglob("inbox")]


def node(name, places, **settings):
    settings.setdefault("durable_disk", False)  # A stopping member then refuses the jobs of its clients.
    return zhero.Node([slow, blocking, post, chat], name=name, nodes_per_host=places, **settings)


@asynccontextmanager
async def stopping(member):
    """Keep a member in its graceful stop until the end of the block."""
    gates.update(started=asyncio.Event(), may_end=asyncio.Event())
    await slow.on(member).enqueue()
    await gates["started"].wait()
    closing = asyncio.ensure_future(member.aclose())
    await until(lambda: member.state == "draining")
    try:
        yield
    finally:
        gates["may_end"].set()
        await closing


async def assert_waiting(*calls, for_s=0.3):
    done, _ = await asyncio.wait(calls, timeout=for_s)
    assert not done


@pytest.mark.parametrize("is_connected", variants([False, True], in_ci=[True]))
async def test_calls_wait_through_a_stop_and_keep_their_order(is_connected):
    async with node("old", 1) as old, node("web", 0) as web:
        if is_connected:
            await web.status()
        async with stopping(old):
            jobs = [post.on(web).enqueue_soon(number) for number in range(20)]
            await assert_waiting(asyncio.ensure_future(jobs[0].result()))
            jobs += [post.on(web).enqueue_soon(number) for number in range(20, 40)]
            assert await why_not_ready(web) is None
        jobs += [post.on(web).enqueue_soon(number) for number in range(40, 60)]
        async with node("new", 1):
            jobs += [post.on(web).enqueue_soon(number) for number in range(60, 80)]
            await jobs[-1].result()
    assert posted == [*range(80)]


async def test_wait_outlasts_accept_timeout():
    async with node("old", 1) as old, node("web", 0, accept_timeout=1) as web, stopping(old):
        enqueuing = asyncio.ensure_future(post.on(web).options(id="one").enqueue(1))
        await assert_waiting(enqueuing, for_s=1.6)
        async with node("new", 1):
            assert not (await enqueuing).existed
            assert (await post.on(web).options(id="one").enqueue(1)).existed
            gates["may_end"].set()


async def test_unanswered_call_waits_for_the_next_member_to_learn_its_outcome(monkeypatch):
    async with node("old", 1) as old, node("web", 0, accept_timeout=0.5) as web:
        await web.status()
        sent = []
        with monkeypatch.context() as patch:
            patch.setattr(ClientConnection, "send", lambda _, messages: sent.extend(messages))
            enqueuing = asyncio.ensure_future(post.on(web).enqueue(1))
            await until(lambda: any(isinstance(message, ClientRequest) for message in sent))
            await old.aclose()
        await assert_waiting(enqueuing, for_s=1.6)
        async with node("new", 1):
            await (await enqueuing).result()
    assert posted == [1]


async def test_queued_messages_of_a_reload_all_arrive():
    async with node("old", 1) as old, node("web", 0) as web:
        job = await chat.on(web).enqueue()
        await said.send(job.id, "hello", hub=web)
        async with stopping(old):
            sends = [asyncio.ensure_future(said.send(job.id, text, key=text, hub=web)) for text in "abc"]
            await assert_waiting(*sends)
            async with node("new", 1):
                assert await asyncio.gather(*sends) == [True] * 3
                await said.send(job.id, "end", hub=web)
                assert sorted(await job.result()) == ["a", "b", "c", "hello"]
                gates["may_end"].set()


async def test_wait_ends_with_an_error_and_nothing_is_enqueued():
    async with node("old", 1) as old, node("web", 0, accept_timeout=1, drain_timeout=0.1) as web:
        async with stopping(old):
            jobs = [post.on(web).enqueue_soon(1) for _ in range(200)]  # Their waits do not add up.
            with pytest.raises(zhero.NotReached, match=r"nothing was enqueued.*within 1\.1 s.*old is stopping"):
                await jobs[0].result()
            with pytest.raises(zhero.NotReached, match="nothing was enqueued"):
                await jobs[-1].result()
        async with node("new", 1):
            await (await post.on(web).enqueue(2)).result()
    assert posted == [2]


async def test_member_that_was_only_silent_is_used_again(monkeypatch):
    monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.05)
    member, web = node("member", 1), node("web", 0)
    await asyncio.to_thread(member.start)
    try:
        async with web:
            await web.status()
            gates.update(started=threading.Event(), may_end=threading.Event())
            await blocking.on(member).enqueue()
            await until(gates["started"].is_set)
            with pytest.raises(zhero.NotReached, match="stopped responding"):
                await web.stop_task("post")
            monkeypatch.setattr(link, "HELLO_INTERVAL_S", 60)
            gates["may_end"].set()
            jobs = [post.on(web).enqueue_soon(number) for number in range(5)]
            await jobs[-1].result()
    finally:
        await member.aclose()
    assert posted == [*range(5)]


async def test_node_that_takes_the_place_accepts_its_own_waiting_calls_first(tmp_path):
    # The successor can open the only journal only after the stop.
    async with node("old", 1, data_dir=tmp_path / "data") as old, node("web", 1, data_dir=tmp_path / "data") as web:
        async with stopping(old):
            jobs = [post.on(web).enqueue_soon(number) for number in range(20)]
        await until(lambda: web.is_member)
        jobs += [await post.on(web).enqueue(number) for number in range(20, 40)]
        await jobs[-1].result()
    assert posted == [*range(40)]


async def test_node_stays_a_client_until_its_engine_runs(monkeypatch):
    jobs, start = [], Driver.start

    def enqueue_and_start(driver, specs):  # Another thread can make this call at any moment.
        jobs.append(post.on(web).enqueue_soon(1))
        start(driver, specs)

    async with node("old", 1) as old, node("web", 1) as web:
        monkeypatch.setattr(Driver, "start", enqueue_and_start)
        await old.aclose()
        await until(lambda: web.is_member)
        await jobs[0].result()
    assert posted == [1]


async def test_stopping_node_takes_a_place_for_its_waiting_calls(monkeypatch):
    monkeypatch.setattr(standby, "PLACE_POLL_S", 3600)
    async with node("old", 1) as old, node("web", 1) as web:
        await old.aclose()
        jobs = [post.on(web).enqueue_soon(number) for number in range(3)]
        assert await web.aclose() == 0
        for job in jobs:
            await asyncio.to_thread(job.wait_accepted)
    async with node("new", 1):
        await until(lambda: len(posted) == 3)
    assert posted == [0, 1, 2]


@pytest.mark.parametrize("is_connected", variants([False, True], in_ci=[True]))
async def test_stop_ends_the_wait_of_a_node_that_can_have_no_place(is_connected):
    async with node("old", 1) as old, node("web", 0, drain_timeout="1h") as web:
        if is_connected:
            await web.status()
        await old.aclose()
        enqueuing = asyncio.ensure_future(post.on(web).enqueue(1))
        await assert_waiting(enqueuing)
        await web.aclose(drain_timeout=0.1)
        with pytest.raises(zhero.NotReached, match=r"nothing was enqueued.*before this node stopped"):
            await enqueuing


async def test_last_member_with_a_durable_disk_keeps_jobs_for_its_successor_while_it_stops():
    async with node("old", 1, durable_disk=True) as old, node("client", 0) as client:
        async with stopping(old):
            for number in range(20):
                await post.on(client).enqueue(number)
        async with node("new", 1, durable_disk=True):
            await post.on(client).enqueue(20)
            await until(lambda: len(posted) == 21)
    assert posted == [*range(21)]
