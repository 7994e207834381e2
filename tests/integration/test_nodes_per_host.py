"""With `nodes_per_host`, the nodes that have no place work as clients, and become members when a place is free."""

import asyncio
import logging
import os
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from unittest import mock

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

import zhero
from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._api.client import session
from zhero._api.node import standby
from zhero._dashboard.site import why_not_ready
from zhero._runtime.client.link import NodeLink
from zhero._runtime.client.search import NodeFinder
from zhero.fastapi import lifespan
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

SECRET = "a secret that is long enough for a test"
RATE = zhero.Limit(name="calls", rate="100/s")
cleared = []


@zhero.task
async def where(number: int = 0) -> str:
    return zhero.current().node.name


@zhero.task(limits=[RATE])
async def limited() -> None: ...


@zhero.task(scope="all")
async def clear() -> None:
    cleared.append(zhero.current().node.name)


@zhero.task
async def added_by_deploy() -> str:
    return "new"


@asynccontextmanager
async def nodes(*names, tasks=(where, limited, clear), **options):
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(zhero.Node(tasks, name=name, **options)) for name in names]


async def member_names(node):
    return sorted(member.name for member in (await node.status()).members if member.standing == "alive")


def has_joined(node):
    return any(member.is_me and member.joined for member in node.members())


async def connected_node(hub):
    """Return the name of the node that answers the next call of a client, or of a node that is a client."""
    names, ask = [], NodeLink.ask

    async def record(channel, call):
        answer = await ask(channel, call)
        names.append(channel.welcome.member.name)
        return answer

    with mock.patch.object(NodeLink, "ask", record):
        await hub.stats()
    return names[-1]


async def test_only_as_many_nodes_as_places_are_members():
    async with nodes("a", "b", "c", "d", nodes_per_host=2) as started:
        assert [node.is_member for node in started] == [True, True, False, False]
        assert {node.state for node in started} == {"running"}
        await until(lambda: len(started[0].members()) == 2)
        assert await member_names(started[3]) == ["a", "b"]


async def test_node_without_the_setting_takes_no_place():
    async with nodes("worker") as [worker], nodes("web", nodes_per_host=1) as [web]:
        assert (worker.is_member, web.is_member) == (True, True)


async def test_client_node_has_the_calls_of_a_member():
    async with nodes("member", "client", nodes_per_host=1) as [member, client]:
        job = await where.on(client).enqueue()
        assert await job.result() == await client.result(job.id) == "member"
        blocking = await asyncio.to_thread(where.on(client).enqueue_sync)
        assert await asyncio.to_thread(blocking.result_sync) == "member"
        delayed = await where.on(client).options(run_in=3600).enqueue()
        assert [*await client.all_jobs()] == [delayed.id]
        assert await delayed.cancel()
        await RATE.take()
        members = await asyncio.to_thread(client.members)
        assert [(view.name, view.is_me) for view in members] == [("member", False)]
        assert (client.is_owner, member.is_owner) == (False, True)
        assert await why_not_ready(client) is None


async def test_lifespan_without_a_place_enqueues_at_startup_and_in_routes():
    jobs = []

    @asynccontextmanager
    async def start_up(app):
        jobs.append(await where.on(app.state.zhero).enqueue())
        yield

    app = FastAPI(lifespan=lifespan([where], around=start_up, nodes_per_host=1))

    @app.get("/")
    async def route(node: zhero.fastapi.Node):
        jobs.append(await where.on(node).enqueue())
        return [await job.result() for job in jobs]

    def request():
        with TestClient(app) as http:
            return http.get("/").json()

    async with nodes("member", nodes_per_host=1):
        assert await asyncio.to_thread(request) == ["member", "member"]


async def test_broadcast_runs_only_on_members():
    cleared.clear()
    async with nodes("member", "client", nodes_per_host=1) as [_, client]:
        await (await clear.on(client).enqueue()).result()
    assert cleared == ["member"]


async def test_client_node_takes_the_place_of_a_member_that_is_still_draining():
    has_started, may_end = asyncio.Event(), asyncio.Event()

    @zhero.task
    async def slow() -> str:
        has_started.set()
        await may_end.wait()
        return "done"

    async with nodes("first", "second", "third", tasks=[slow, where], nodes_per_host=1) as [first, *clients]:
        streams = [client.events() for client in clients]
        job = await slow.on(clients[0]).enqueue()
        waiting = asyncio.ensure_future(job.result())
        await has_started.wait()
        closing = asyncio.ensure_future(first.aclose())
        [successor] = await until(lambda: [client for client in clients if client.is_member])
        assert first.state == "draining"
        for client in clients:
            assert await (await where.on(client).enqueue()).result() == successor.name
        assert await anext(streams[clients.index(successor)])
        may_end.set()
        assert (await waiting, await closing) == ("done", 0)
        assert [client.is_member for client in clients].count(True) == 1


@pytest.mark.release
async def test_successor_waits_for_the_fixed_data_directory_of_its_predecessor(tmp_path):
    async with nodes("first", "second", nodes_per_host=1, data_dir=tmp_path) as [first, second]:
        job = await where.on(second).options(run_in=3600).enqueue()
        await first.aclose()
        await until(lambda: second.is_member)
        assert await job.wake()
        assert await job.result() == "second"


async def test_node_that_cannot_become_a_member_stays_a_client_and_logs_why(tmp_path, caplog):
    (tmp_path / "file").touch()
    async with (
        nodes("worker") as [worker],
        nodes("first", nodes_per_host=1) as [first],
        nodes("broken", nodes_per_host=1, data_dir=tmp_path / "file" / "journal") as [broken],
    ):
        await first.aclose()
        await until(lambda: "node stays a client" in caplog.text)
        assert [record.levelno for record in caplog.records if "stays a client" in record.message] == [logging.ERROR]
        assert await (await where.on(broken).enqueue()).result() == worker.name
        async with nodes("next", nodes_per_host=1) as [following]:
            await until(lambda: following.is_member)


async def test_call_of_a_new_client_node_waits_for_the_first_member():
    async with nodes("web", nodes_per_host=0) as [web]:
        enqueuing = asyncio.ensure_future(where.on(web).enqueue())
        await asyncio.wait([enqueuing], timeout=0.3)
        async with nodes("worker"):
            assert await (await enqueuing).result() == "worker"


async def test_client_node_waits_for_a_member_that_misses_its_first_handshake(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    failures, find = [zhero.NotReached("no reply")], NodeFinder.find

    async def fail_once(finder, *arguments):
        if failures:
            raise failures.pop()
        return await find(finder, *arguments)

    monkeypatch.setattr(NodeFinder, "find", fail_once)
    async with nodes("member", "web", nodes_per_host=1, data_dir="auto") as [_, web]:
        assert await (await where.on(web).enqueue()).result() == "member"
    assert not failures


@pytest.mark.release
async def test_zero_places_make_a_node_a_client_for_good(monkeypatch):
    monkeypatch.setattr(standby, "TIMEOUT_S", 1.0)
    async with nodes("web", nodes_per_host=0, accept_timeout=1, drain_timeout=0) as [web]:
        with pytest.raises(zhero.NotReached, match="`nodes_per_host` is not 0"):
            await where.enqueue()
        with pytest.raises(zhero.NotReached):
            await why_not_ready(web)
        assert not web.is_member
    with pytest.raises(zhero.NotRunning, match="has stopped"):
        await where.on(web).enqueue()


def test_worker_process_refuses_to_be_a_client_for_good():
    with pytest.raises(zhero.ConfigError, match="would never run a job"):
        zhero.run(zhero.Node([where], nodes_per_host=0))


async def test_test_node_ignores_the_setting(monkeypatch):
    monkeypatch.setenv("ZHERO_NODES_PER_HOST", "0")
    async with TestNode([where]):
        assert await (await where.enqueue()).result() == "test"


@pytest.mark.release
async def test_node_with_a_new_task_joins_before_the_old_member_stops():
    async with (
        nodes("old", nodes_per_host=1) as [old],
        nodes("other", "new", tasks=[added_by_deploy], nodes_per_host=1) as [other, new],
    ):
        with pytest.raises(zhero.TaskNotFound):
            await new.enqueue("misspelled")
        assert not new.is_member
        assert await (await added_by_deploy.on(new).enqueue()).result() == "new"
        assert await (await added_by_deploy.on(other).enqueue()).result() == "new"
        assert (old.is_member, new.is_member, other.is_member) == (True, True, False)
        await old.aclose()
        # The next deploy finds the spare place free again, and no client has taken the regular one.
        async with nodes("newer", tasks=[where], nodes_per_host=1) as [newer]:
            assert await (await where.on(newer).enqueue()).result() == "newer"
            assert await member_names(newer) == ["new", "newer"]


async def test_new_task_is_refused_with_the_reason_why_its_node_is_no_member():
    async with nodes("worker"), nodes("web", tasks=[added_by_deploy], nodes_per_host=0) as [web]:
        with pytest.raises(zhero.TaskNotFound, match=r"only a client .* deploy the workers first"):
            await added_by_deploy.on(web).enqueue()


@pytest.mark.parametrize(
    ("count", "size"), variants([(3, 1_000_000), (3_000, 1_000), (40_000, 1)], in_ci=[(3, 1_000_000)])
)
async def test_client_node_enqueues_a_batch_that_exceeds_a_frame(count, size):
    @zhero.task
    async def store(text: str) -> None: ...

    async with nodes("member", "client", tasks=[store], nodes_per_host=1, workers=0) as [member, client]:
        jobs = await store.on(client).enqueue_many([{"text": "x" * size}] * count)
        assert (len(jobs), (await member.stats()).totals["enqueued"]) == (count, count)
        with pytest.raises(zhero.ParamsInvalid):
            await client.enqueue_many("store", [{"text": "x" * size}] * count + [{"wrong": 1}])


@pytest.mark.release
async def test_clients_spread_over_the_local_nodes():
    async with nodes("a", "b", "c") as started:
        await until(lambda: all(map(has_joined, started)))
        chosen = set()
        for _ in range(60):
            async with zhero.Client() as client:
                chosen.add(await connected_node(client))
    assert chosen == {"a", "b", "c"}


@pytest.mark.release
async def test_clients_prefer_a_member_to_a_node_that_is_still_joining(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"tcp://127.0.0.1:{silent.getsockname()[1]}"
        async with (
            nodes("member", runtime_dir=tmp_path / "member", secret=SECRET) as [member],
            nodes("joining", **on_host("joining", tmp_path, seed)) as [joining],
        ):
            await until(lambda: has_joined(member))
            endpoints = [node.members()[0].endpoint for node in (member, joining)]
            for _ in range(15):
                async with zhero.Client(join=endpoints, secret=SECRET) as client:
                    assert await connected_node(client) == "member"


def on_host(name, tmp_path, seed):
    return {"runtime_dir": tmp_path / name, "join": seed, "secret": SECRET}


async def test_client_prefers_a_local_node_only_if_that_has_the_same_seeds(tmp_path):
    seed = f"tcp://127.0.0.1:{free_port()}"
    async with nodes("seed", bind=seed, runtime_dir=tmp_path / "far", secret=SECRET):
        async with (
            nodes("unrelated", runtime_dir=tmp_path / "laptop", secret=SECRET),
            zhero.Client(**on_host("laptop", tmp_path, seed)) as client,
        ):
            assert await connected_node(client) == "seed"
        async with nodes("local", **on_host("web", tmp_path, seed)) as [local]:
            await until(lambda: has_joined(local))
            async with zhero.Client(**on_host("web", tmp_path, seed)) as client:
                assert await connected_node(client) == "local"


async def test_client_node_returns_to_its_own_host(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "MOVE_INTERVAL_S", 0.05)
    seed = f"tcp://127.0.0.1:{free_port()}"
    async with (
        nodes("seed", bind=seed, runtime_dir=tmp_path / "far", secret=SECRET),
        nodes("web", nodes_per_host=0, **on_host("web", tmp_path, seed)) as [web],
    ):
        job = await where.on(web).options(run_in=3600).enqueue()
        waiting = asyncio.ensure_future(job.result())
        assert await connected_node(web) == "seed"
        async with nodes("local", **on_host("web", tmp_path, seed)):
            await until(lambda: is_connected(web, "local"))
            assert await job.wake()
            assert await waiting


async def is_connected(node, name):
    return await connected_node(node) == name


@pytest.mark.release
async def test_clients_of_one_seed_spread_over_all_members(tmp_path, monkeypatch):
    monkeypatch.setattr(session, "MOVE_INTERVAL_S", 0.05)
    seed = f"tcp://127.0.0.1:{free_port()}"
    async with (
        nodes("seed", bind=seed, runtime_dir=tmp_path / "far", secret=SECRET),
        nodes("other", **on_host("other", tmp_path, seed)),
        nodes(*"abcdefghijklmnopqrstuvwx", nodes_per_host=0, **on_host("pod", tmp_path, seed)) as pods,
    ):

        async def are_spread():
            return {await connected_node(pod) for pod in pods} == {"seed", "other"}

        await until(are_spread)


@pytest.mark.release
async def test_forked_child_does_not_keep_the_place_of_its_killed_parent():
    program = (
        "import os, sys, zhero; zhero.Node(nodes_per_host=1).start()\n"
        "if not os.fork(): print(flush=True)\n"
        "sys.stdin.read(); os._exit(0)"
    )
    command = [sys.executable, "-W", "ignore", "-c", program]
    variables = {**os.environ, "ZHERO_CLUSTER": "forked"}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables) as parent:
        parent.stdout.readline()
        async with nodes("next", nodes_per_host=1, cluster="forked") as [following]:
            assert not following.is_member
            parent.kill()
            await until(lambda: following.is_member)
