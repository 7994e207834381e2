"""Run the example tasks in tasks/ on a real node, with real files and real connections.

Other tests create their cache packages named `tasks`. This one is therefore imported inside each test, and removed from
`sys.modules` afterwards.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.waiting import until
from zhero._api.tasks.loader import load
from zhero._api.tasks.template import definition_of

ROOT = Path(__file__).parents[2]
TASKS = ROOT / "tasks"
TIMEOUT_S = 20.0
MB = 1_000_000

EXPECTED_TASKS = {
    "sayHello": ("any", 1_000),
    "sayGoodbye": ("any", 0),
    "sayHi": ("any", 0),
    "cleanLogFiles": ("all", 60_000),
    "cleanOldCacheObjects": ("all", 10_000),
    "pingSocketClients": ("all", 60_000),
}
"""The scope of each task, and its frequency in milliseconds."""


@pytest.fixture(autouse=True)
def isolate_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make each test import this repository's `tasks` and `examples` packages afresh."""

    def unload_modules() -> None:
        for name in [name for name in sys.modules if name.partition(".")[0] in ("tasks", "examples")]:
            del sys.modules[name]

    monkeypatch.syspath_prepend(str(ROOT))
    unload_modules()
    yield
    unload_modules()


@asynccontextmanager
async def example_node() -> AsyncGenerator[zhero.Node]:
    """Run a node that has all the example tasks."""
    async with zhero.Node(TASKS, name="one", bind="tcp://127.0.0.1:0", drain_timeout=5) as node:
        yield node


async def run_periodic_now(node: zhero.Node, name: str) -> Any:
    """Run a periodic task without waiting for its interval, and return the result."""
    assert await node.stop_task(name)
    return await (await node.enqueue(name, run_in=0.01)).result(TIMEOUT_S)


# --- the folder ---------------------------------------------------------------------------------------------------


def test_all_example_tasks_load_without_warnings(caplog: pytest.LogCaptureFixture) -> None:
    loaded = load(TASKS)
    assert {task.name: (task.scope, definition_of(task).spec.frequency_ms) for task in loaded} == EXPECTED_TASKS
    assert [task.name for task in loaded if not task.description] == []
    assert caplog.records == []


def test_example_tasks_with_default_arguments_do_not_change_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with open(tmp_path / "big.log", "wb") as file:
        file.truncate(20 * MB)

    async def main() -> None:
        async with example_node() as node:
            for name, (_, frequency_ms) in EXPECTED_TASKS.items():
                if frequency_ms:
                    await run_periodic_now(node, name)
                else:
                    await (await node.enqueue(name)).result(TIMEOUT_S)
            assert await node.failed_jobs() == {}

    asyncio.run(main())
    assert list(tmp_path.iterdir()) == [tmp_path / "big.log"]
    assert (tmp_path / "big.log").stat().st_size == 20 * MB


# --- greetings ----------------------------------------------------------------------------------------------------


def test_greetings_are_logged_in_colour(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "zhero")

    async def main() -> None:
        async with example_node() as node:
            assert await run_periodic_now(node, "sayHello") is None
            assert await (await node.enqueue("sayGoodbye")).result(TIMEOUT_S) is None

    asyncio.run(main())
    logged = [(record.getMessage(), record.__dict__.get("colour")) for record in caplog.records]
    assert ("----- Hi There! ----", "green") in logged
    assert ("----- Goodbye! ----", "blue") in logged


def test_say_hi_returns_the_greeting() -> None:
    async def main() -> None:
        async with example_node() as node:
            assert await (await node.enqueue("sayHi", {"to": "Ann"})).result(TIMEOUT_S) == "Hi, Ann!"
            assert await (await node.enqueue("sayHi")).result(TIMEOUT_S) == "Hi, there!"

    asyncio.run(main())


# --- log files ----------------------------------------------------------------------------------------------------


@pytest.fixture
def logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create the folder `log` in the working directory, with files below and above the size limit."""
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "log"
    (folder / "inner.log").mkdir(parents=True)
    sizes = {"big.log": 10 * MB + 1, "limit.log": 10 * MB, "small.log": 5, "notes.txt": 20 * MB, "inner.log/x.log": 1}
    for name, size in sizes.items():
        with open(folder / name, "wb") as file:
            file.truncate(size)
    (folder / "link.log").symlink_to(folder / "notes.txt")
    return folder


def test_only_oversized_log_files_are_deleted(logs: Path) -> None:
    async def main() -> None:
        async with example_node() as node:
            outcomes = await run_periodic_now(node, "cleanLogFiles")
            assert outcomes.results() == {"one": 1}
            assert (await run_periodic_now(node, "cleanLogFiles")).results() == {"one": 0}

    asyncio.run(main())
    left = sorted(path.name for path in logs.iterdir())
    assert left == ["inner.log", "limit.log", "link.log", "notes.txt", "small.log"]
    assert (logs / "inner.log" / "x.log").exists()


def test_subclass_of_the_log_cleanup_task_can_change_the_default_arguments(logs: Path) -> None:
    from tasks.clean_log_files import CleanLogFiles

    class CleanOurLogs(CleanLogFiles):
        name = "cleanOurLogs"
        frequency = 0

        def run(self, folder: str = str(logs / "inner.log"), max_bytes: int = 0) -> int:
            return super().run(folder, max_bytes)

    clean = CleanOurLogs()

    async def main() -> None:
        async with zhero.Node([clean], name="one", drain_timeout=5) as node:
            job = await node.enqueue(clean)
            assert (await job.result(TIMEOUT_S)).results() == {"one": 1}
            assert list((logs / "inner.log").iterdir()) == []
            assert (logs / "big.log").exists()
            job = await node.enqueue(clean, {"folder": str(logs), "max_bytes": 5})
            assert (await job.result(TIMEOUT_S)).results() == {"one": 2}

    asyncio.run(main())
    assert sorted(path.name for path in logs.glob("*.log")) == ["inner.log", "link.log", "small.log"]


# --- cache --------------------------------------------------------------------------------------------------------


def test_cleanup_removes_only_expired_cache_entries() -> None:
    from tasks.clean_old_cache_objects import cache

    async def main() -> None:
        async with example_node() as node:
            cache.put("stale", object(), ttl_s=0)
            cache.put("renewed", 1, ttl_s=0)
            cache.put("renewed", 2, ttl_s=3600)
            assert len(cache) == 2
            assert (await run_periodic_now(node, "cleanOldCacheObjects")).results() == {"one": 1}
            assert len(cache) == 1
            assert cache.get("renewed") == 2
            assert cache.get("stale") is None

    asyncio.run(main())
    assert cache.remove_expired() == 0


def test_cache_never_returns_an_expired_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    from tasks.clean_old_cache_objects import Cache

    now_s = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    cache = Cache()
    cache.put("key", "value", ttl_s=5)
    now_s = 104.9
    assert cache.get("key") == "value"
    now_s = 105.0
    assert cache.get("key") is None
    assert cache.remove_expired() == 1
    assert len(cache) == 0


# --- connected clients --------------------------------------------------------------------------------------------


class ChatClient:
    """A TCP client for the chat server, which answers pings only if `alive` is true."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, alive: bool) -> None:
        self.writer = writer
        self.received: list[bytes] = []
        self.disconnected = asyncio.Event()
        self._reader = reader
        self._alive = alive

    async def listen(self) -> None:
        async for line in self._reader:
            self.received.append(line)
            if line == b"ping\n" and self._alive:
                self.writer.write(b"pong\n")
        self.disconnected.set()
        self.writer.close()


@asynccontextmanager
async def chat_server() -> AsyncGenerator[Callable[..., Awaitable[ChatClient]]]:
    """Start the chat server and yield a function that connects a client. Close all connections on exit."""
    from examples.chat_server import chat
    from tasks.ping_socket_clients import clients

    server = await asyncio.start_server(chat, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server, asyncio.TaskGroup() as group:

        async def connect(*, alive: bool) -> ChatClient:
            before = len(clients)
            client = ChatClient(*await asyncio.open_connection("127.0.0.1", port), alive=alive)
            group.create_task(client.listen())
            await until(lambda: len(clients) == before + 1)
            return client

        yield connect
        for client in clients:
            client.writer.close()
        await until(lambda: not clients)


def test_ping_drops_only_unresponsive_clients() -> None:
    from tasks.ping_socket_clients import clients, ping_socket_clients

    # Wrap the same function in a task without a schedule, so that the test can pass arguments.
    ping_now = zhero.task(name="pingNow", scope="all")(ping_socket_clients.__wrapped__)

    async def main() -> None:
        async with chat_server() as connect, example_node() as node:
            assert (await run_periodic_now(node, "pingSocketClients")).results() == {"one": {"alive": 0, "dropped": 0}}
            ann = await connect(alive=True)
            assert (await run_periodic_now(node, "pingSocketClients")).results() == {"one": {"alive": 1, "dropped": 0}}

            bob = await connect(alive=False)
            node.set_tasks([ping_now])
            job = await node.enqueue(ping_now, {"timeout_s": 1.0})
            assert (await job.result(TIMEOUT_S)).results() == {"one": {"alive": 1, "dropped": 1}}
            await asyncio.wait_for(bob.disconnected.wait(), TIMEOUT_S)
            assert (ann.received, bob.received) == ([b"ping\n"] * 2, [b"ping\n"])
            assert not ann.disconnected.is_set()
            assert len(clients) == 1

    asyncio.run(main())


def test_chat_server_forwards_lines_and_forgets_disconnected_clients() -> None:
    from tasks.ping_socket_clients import clients

    async def main() -> None:
        async with chat_server() as connect:
            ann, bob = await connect(alive=True), await connect(alive=True)
            ann.writer.write(b"hello\n")
            await until(lambda: bob.received == [b"hello\n"])
            assert ann.received == []
            ann.writer.close()
            await until(lambda: len(clients) == 1)

    asyncio.run(main())
