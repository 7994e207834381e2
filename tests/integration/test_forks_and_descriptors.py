"""Tests of a node as an operating system process: forks, file descriptor limits and child processes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.counts import job_count
from tests.support.processes import is_gone
from tests.support.waiting import until_sync
from zhero._runtime.discovery.directory import parse_endpoint

pytestmark = pytest.mark.slow

TIMEOUT_S = 30.0

FORKED = """
import os, sys, zhero

@zhero.task(name="double")
def double(number: int) -> int:
    return 2 * number

node = zhero.Node([double], name="parent", cluster="fork-test")
node.start()
pid = os.fork()
if pid == 0:
    try:
        double.enqueue_soon(number=1)
    except zhero.NotRunning as error:
        sys.stdout.write(f"{error}\\n")
    assert node.stop() == 0
    own = zhero.Node([double], name="child", cluster="fork-test", backups=0)
    own.start()
    sys.stdout.write(f"{double.enqueue_soon(number=4).result_sync(20)}\\n")
    own.stop()
    sys.stdout.flush()
    os._exit(0)
assert os.waitpid(pid, 0)[1] == 0
print(double.enqueue_soon(number=21).result_sync(20))
node.stop()
"""

BUILT_BEFORE = """
import json, os, sys, zhero

@zhero.task(name="double")
def double(number: int) -> int:
    return 2 * number

MAKE = {"node": lambda: zhero.Node([double], cluster="fork-test"), "client": lambda: zhero.Client("fork-test")}
made = MAKE[sys.argv[1]]()  # Created before the fork, as with --preload.

async def by_client():
    async with made as client:
        jobs = [await client.enqueue(double, {"number": number}) for number in range(5)]
        return "", [await job.result(20) for job in jobs], [job.id for job in jobs]

def by_node():
    made.start()
    jobs = [double.enqueue_soon(number=number) for number in range(5)]
    output = made.name, [job.result_sync(20) for job in jobs], [job.id for job in jobs]
    made.stop()
    return output

pids = []
for _ in range(2):
    pids.append(os.fork())
    if pids[-1] == 0:
        import asyncio
        output = by_node() if sys.argv[1] == "node" else asyncio.run(by_client())
        os.write(1, json.dumps(output).encode() + b"\\n")
        os._exit(0)
assert [os.waitpid(pid, 0)[1] for pid in pids] == [0, 0]
"""

SURVIVED = """
import os, sys, time, zhero

node = zhero.Node([], cluster="fork-test", data_dir=sys.argv[1], profile="fast")
node.start()
print(next(member.endpoint for member in node.members() if member.is_me), flush=True)
sys.stdin.readline()
pid = os.fork()
if pid == 0:
    print(os.getpid(), flush=True)  # `fork` returns only after the child has closed its inherited descriptors
    time.sleep(60)
    os._exit(0)
time.sleep(60)
"""

LIMITED = """
import resource, zhero
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
try:
    zhero.Node([], cluster="limit-test").start()
except zhero.ConfigError as error:
    print(error)
"""


def output_of(code: str, *args: str) -> list[str]:
    done = subprocess.run([sys.executable, "-c", code, *args], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_forked_child_must_start_its_own_node() -> None:
    """The inherited node raises in the child, and the parent's node keeps working."""
    error, forked, parent = output_of(FORKED)
    assert "after the fork" in error
    assert (forked, parent) == ("8", "42")


@pytest.mark.release
@pytest.mark.parametrize("kind", ["node", "client"])
def test_node_or_client_created_before_a_fork_works_in_each_child(kind: str) -> None:
    @zhero.task(name="double")
    def double(number: int) -> int:
        return 2 * number

    serving = zhero.Node([double], cluster="fork-test")
    serving.start()
    try:
        outputs = [json.loads(line) for line in output_of(BUILT_BEFORE, kind)]
    finally:
        serving.stop()
    assert [results for _, results, _ in outputs] == 2 * [[0, 2, 4, 6, 8]]
    assert len({job for _, _, jobs in outputs for job in jobs}) == 10
    if kind == "node":
        assert len({name for name, _, _ in outputs}) == 2  # Each node is named after its own process.


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows which connections belong to the node")
def test_forked_child_does_not_keep_the_parents_port_or_journal(tmp_path: Path) -> None:
    command = [sys.executable, "-c", SURVIVED, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        address = parse_endpoint(parent.stdout.readline().strip())
        assert address is not None
        with socket.create_connection(address, TIMEOUT_S) as connection:
            assert connection.recv(1)  # The connection was accepted.
            time.sleep(0.2)  # Let the node register the connection.
            parent.stdin.write("\n")
            parent.stdin.flush()
            child = int(parent.stdout.readline())
            try:
                parent.kill()
                parent.wait()
                with contextlib.suppress(ConnectionError):
                    while connection.recv(100):
                        pass
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(address, TIMEOUT_S).close()
                again = zhero.Node([], cluster="fork-test", data_dir=tmp_path)
                again.start()
                again.stop()
            finally:
                os.kill(child, signal.SIGKILL)


@pytest.mark.release
def test_low_descriptor_limit_fails_startup_with_a_clear_error() -> None:
    (error,) = output_of(LIMITED)
    assert "ulimit -n" in error


# --- at the file descriptor limit -------------------------------------------------------------------------------------

CROWDED = """
import asyncio, json, os, resource, sys, time, zhero

LIMIT, ADDRESS = int(sys.argv[1]), sys.argv[2]
resource.setrlimit(resource.RLIMIT_NOFILE, (LIMIT, LIMIT))

@zhero.task(name="double")
async def double(number: int) -> int:
    return 2 * number

async def main() -> None:
    async with zhero.Node([double], name="crowded", cluster="limit-test", profile="fast", bind=ADDRESS) as node:
        me = next(member for member in node.members() if member.is_me)
        loop, asked = asyncio.get_running_loop(), asyncio.Queue()
        loop.add_reader(sys.stdin, lambda: asked.put_nowait(sys.stdin.readline()))
        print(json.dumps(me.endpoint), flush=True)
        while await asked.get():
            try:
                open_now = len(os.listdir("/dev/fd"))
            except OSError:  # No descriptor is left for the listing.
                open_now = LIMIT
            alive = sorted(member.name for member in node.members() if member.standing == "alive")
            print(json.dumps([time.process_time(), open_now, alive, dict((await node.stats()).dropped)]), flush=True)

asyncio.run(main())
"""
FREE_COUNT = 140
"""The free file descriptors that the node has at startup, which is just enough."""
IDLE_CONNECTION_COUNT = 600
CALM_S = 4.0
SAMPLE_S = 1.0


class LimitedNode:
    """A node in a process with a low limit on open files."""

    def __init__(self, limit: int) -> None:
        command = [sys.executable, "-c", CROWDED, str(limit), "tcp://127.0.0.1:0"]
        self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.endpoint: str = self._read_json()

    def ask(self) -> tuple[float, int, list[str], dict[str, int]]:
        """Return the node's CPU time in seconds, open descriptor count, live members and drop counters."""
        assert self._child.stdin is not None
        self._child.stdin.write("?\n")
        self._child.stdin.flush()
        cpu_s, count, alive, dropped = self._read_json()
        return cpu_s, count, alive, dropped

    def close(self) -> None:
        self._child.kill()
        self._child.communicate()

    def _read_json(self) -> Any:
        assert self._child.stdout is not None
        line = self._child.stdout.readline()
        assert line, "the node's process has exited"
        return json.loads(line)


@pytest.fixture
def crowded() -> Iterator[LimitedNode]:
    created = LimitedNode(FREE_COUNT + 10)
    yield created
    created.close()


@zhero.task(name="double")
async def double(number: int) -> int:
    return 2 * number


def open_idle_connection(address: tuple[str, int], connections: list[socket.socket]) -> None:
    """Open one more connection that never authenticates, and keep it open."""
    created = socket.socket()
    created.setblocking(False)
    with contextlib.suppress(BlockingIOError, OSError):
        created.connect(address)
    connections.append(created)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets a listener pause")
def test_node_stops_accepting_connections_while_it_is_at_the_descriptor_limit(crowded: LimitedNode) -> None:
    """Existing members keep working while the listener is paused."""
    address = parse_endpoint(crowded.endpoint)
    assert address is not None

    async def work() -> None:
        connections: list[socket.socket] = []

        async def ask() -> tuple[float, int, list[str], dict[str, int]]:
            return await asyncio.to_thread(crowded.ask)

        async def runs() -> None:
            for number in range(20):
                job = await double.on(two).enqueue(number=number)
                assert await job.result(TIMEOUT_S) == 2 * number

        async with zhero.Node([double], name="two", cluster="limit-test", profile="fast", workers=0) as two:
            try:
                while len(two.members()) < 2:
                    await asyncio.sleep(0.02)
                began = time.monotonic()
                for _ in range(IDLE_CONNECTION_COUNT):
                    open_idle_connection(address, connections)
                while True:  # Keep opening connections until the listener pauses.
                    open_idle_connection(address, connections)
                    _, count, _, dropped = await ask()
                    assert count <= FREE_COUNT + 10
                    if "listener paused" in dropped:
                        break
                    await runs()
                while time.monotonic() - began < CALM_S:
                    open_idle_connection(address, connections)
                    await runs()
                # A thread that retried `accept` in a loop would use a whole core while connections keep coming.
                share = 1.0
                while share > 0.5:
                    began_s, _, alive, _ = await ask()
                    began = time.monotonic()
                    while time.monotonic() - began < SAMPLE_S:
                        open_idle_connection(address, connections)
                        await asyncio.sleep(0.02)
                    share = ((await ask())[0] - began_s) / SAMPLE_S
                assert alive == ["crowded", "two"]
            finally:
                for connection in connections:
                    connection.close()
            # The node accepts connections again, from a client and from a third member.
            while True:  # It can turn a client away while it still works through the closed connections.
                with contextlib.suppress(zhero.NotReached):
                    async with zhero.Client("limit-test", crowded.endpoint, timeout=TIMEOUT_S) as client:
                        assert await job_count(client, "global") == 0
                    break
                await asyncio.sleep(0.05)
            async with zhero.Node([], name="three", cluster="limit-test", profile="fast", workers=0) as three:
                while "three" not in (await ask())[2]:
                    await asyncio.sleep(0.05)
                assert len(three.members()) == 3
            await runs()

    asyncio.run(asyncio.wait_for(work(), 3 * TIMEOUT_S))


# --- child processes ----------------------------------------------------------------------------------------------

PARENT = """
import asyncio, os, sys, time, zhero
sys.path.insert(0, sys.argv[1])
import slow

async def main() -> None:
    async with zhero.Node([slow.sleep], name="parent", cluster="orphan-test", workers=2) as node:
        for number in range(2):
            await slow.sleep.on(node).enqueue(file=os.path.join(sys.argv[1], f"pid-{number}"))
        await asyncio.sleep(600)

asyncio.run(main())
"""
SLOW = """
import os, time, zhero

@zhero.task(executor="process")
def sleep(file: str) -> None:
    with open(file + ".new", "w") as stream:
        stream.write(str(os.getpid()))
    os.rename(file + ".new", file)
    time.sleep(600)
"""


@pytest.mark.parametrize("how", ["SIGKILL", pytest.param("SIGTERM", marks=pytest.mark.release)])
def test_killed_node_leaves_no_child_process(how: str, tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(SLOW)
    with subprocess.Popen([sys.executable, "-c", PARENT, str(tmp_path)]) as parent:
        try:
            files = [tmp_path / f"pid-{number}" for number in range(2)]
            until_sync(lambda: all(file.exists() for file in files))
            children = [int(file.read_text()) for file in files]
            assert not any(map(is_gone, children))
            parent.send_signal(getattr(signal, how))
            parent.wait(TIMEOUT_S)
            until_sync(lambda: all(map(is_gone, children)))
        finally:
            parent.kill()
