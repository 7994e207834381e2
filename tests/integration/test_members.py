"""Membership with real sockets, real processes and real kills."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, get_args

import pytest

import zhero
from tests.support.ports import free_port
from tests.support.processes import needs_proc
from tests.support.waiting import until
from zhero._model.schema.ids import NodeId
from zhero._model.views.events import MemberEventKind
from zhero._runtime.client import link
from zhero._runtime.discovery.directory import Directory, NodeEntry
from zhero._runtime.discovery.seeds import REFRESH_INTERVAL_S

pytestmark = pytest.mark.slow

TIMEOUT_S = 30.0
CLUSTER = "members-test"
QUICK: dict[str, Any] = {"cluster": CLUSTER, "profile": "fast", "drain_timeout": 5}

CHILD = """
import asyncio, ctypes, json, sys, time
import zhero

@zhero.task
async def block(how: str, seconds: float) -> None:
    until = time.monotonic() + seconds
    if how == "sleep":
        time.sleep(seconds)
    if how == "hold":  # sleep in C while holding the GIL, so that no Python thread runs
        ctypes.PyDLL(None).sleep(int(seconds))
    while time.monotonic() < until:
        pass

async def main():
    commands = asyncio.Queue()
    asyncio.get_running_loop().add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().split()))
    async with zhero.Node([block], **json.loads(sys.argv[1])):
        while (command := await commands.get()) and command[0] != "stop":
            await block.enqueue(command[0], float(command[1]))

asyncio.run(main())
"""
"""A program that runs a node, and stops it or blocks its event loop on commands from stdin."""

RESTARTER = """
import asyncio, json, os, signal, sys
import zhero

async def live():
    async with zhero.Node([], **json.loads(sys.argv[1])):
        await asyncio.Event().wait()

pid = 0
for line in iter(sys.stdin.readline, ""):
    if pid:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    pid = os.fork()
    if not pid:
        os.close(0)
        asyncio.run(live())
    print(pid, flush=True)
if pid:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
"""
"""A program that kills its node and forks a new one for each input line, which avoids starting an interpreter."""


@zhero.task
async def add(a: int, b: int) -> int:
    return a + b


def alive(node: zhero.Node) -> set[str]:
    return {member.name for member in node.members() if member.standing == "alive"}


async def wait_joined(*nodes: zhero.Node, others: tuple[str, ...] = ()) -> None:
    """Wait until each node sees exactly these nodes and the named others as alive."""
    names = {node.name for node in nodes} | set(others)
    await until(lambda: all(alive(node) == names for node in nodes))


async def wait_for_heartbeats(name: str, *nodes: zhero.Node) -> None:
    """Wait until the nodes have received several heartbeats from the member, so that a connection exists to lose."""
    for node in nodes:
        for _ in range(3):
            silent_ms = 0

            def has_new_heartbeat(node: zhero.Node = node) -> bool:
                nonlocal silent_ms
                before, silent_ms = (
                    silent_ms,
                    next(member.silent_ms for member in node.members() if member.name == name),
                )
                return silent_ms < before

            await until(has_new_heartbeat)


async def next_event(events: zhero.Events, *kinds: str) -> Any:
    """Return the next member event of one of the given kinds."""
    async with asyncio.timeout(TIMEOUT_S):
        async for event in events:
            if isinstance(event, zhero.MemberEvent) and event.kind in kinds:
                return event
    raise AssertionError(f"the node stopped before any of {kinds}")


@contextlib.asynccontextmanager
async def child(name: str, **overrides: Any) -> AsyncIterator[subprocess.Popen[bytes]]:
    """Run a node in a child process, and kill the process on exit."""
    settings = json.dumps({**QUICK, "name": name, **overrides})
    process = subprocess.Popen([sys.executable, "-c", CHILD, settings], stdin=subprocess.PIPE)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdin is not None
        process.stdin.close()


def send_command(process: subprocess.Popen[bytes], command: str) -> None:
    assert process.stdin is not None
    process.stdin.write(command.encode() + b"\n")
    process.stdin.flush()


# --- discovery --------------------------------------------------------------------------------------------------------


def test_local_nodes_find_each_other_without_settings() -> None:
    async def main() -> None:
        async with (
            zhero.Node([add], name="one", **QUICK) as one,
            zhero.Node([add], name="two", **QUICK) as two,
            zhero.Node([], name="three", **QUICK) as three,
        ):
            await wait_joined(one, two, three)
            for node in (one, two, three):
                found = {member.name: member for member in node.members()}
                assert [name for name, member in found.items() if member.is_me] == [node.name]
                assert sorted(member.joined for member in found.values()) == [1, 2, 3]
                assert all(member.pid == os.getpid() and member.slots == 8 for member in found.values() if member.is_me)
                await until(lambda node=node: all("runAction" in member.tasks for member in node.members()))
                assert "add" in {member.name: member for member in node.members()}["two"].tasks
                assert {member.name for member in (await node.status()).members} == {"one", "two", "three"}

    asyncio.run(main())


def test_nodes_that_start_at_once_become_one_cluster() -> None:
    async def main() -> None:
        nodes = [zhero.Node([], name=f"node-{number}", **QUICK) for number in range(6)]
        async with contextlib.AsyncExitStack() as stack:
            await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
            await wait_joined(*nodes)
            await until(lambda: len({tuple(sorted(member.joined for member in node.members())) for node in nodes}) == 1)

    asyncio.run(main())


def test_only_nodes_with_same_cluster_name_join() -> None:
    async def main() -> None:
        async with (
            zhero.Node([add], name="one", **QUICK) as one,
            zhero.Node([add], name="outsider", **QUICK | {"cluster": "another"}) as outsider,
            child("two") as process,
        ):
            await wait_joined(one, others=("two",))
            assert {member.name: member.pid for member in one.members()}["two"] == process.pid
            assert alive(outsider) == {"outsider"}

    asyncio.run(main())


def test_node_joins_a_seed_even_if_the_seed_starts_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setenv("ZHERO_SECRET", "one passphrase for all")
        port = free_port()
        late = {"runtime_dir": tmp_path / "elsewhere"}  # prevents local discovery
        third = {"runtime_dir": tmp_path / "a third", "join": ["tcp://127.0.0.1:1", f"tcp://127.0.0.1:{port}"]}
        async with (
            zhero.Node([], name="early", join=f"tcp://localhost:{port}", **QUICK) as early,
            zhero.Node([], name="late", bind=f"tcp://127.0.0.1:{port}", **QUICK | late) as node,
        ):
            await wait_joined(early, node)
            async with zhero.Node([], name="third", **QUICK | third) as other:
                await wait_joined(early, node, other)

    asyncio.run(main())


@pytest.mark.release
def test_nodes_form_a_cluster_even_if_several_are_configured_with_the_same_port(tmp_path: Path) -> None:
    """Two web servers with three workers each read the same settings, and a late worker still joins."""

    async def main() -> None:
        port = free_port()
        hosts = [f"tcp://127.0.0.{number}:{port}" for number in (1, 2)]
        shared: dict[str, Any] = {**QUICK, "join": hosts, "secret": "a passphrase for all of them"}

        def worker(host: int, number: int) -> zhero.Node:
            where = {"bind": hosts[host], "runtime_dir": tmp_path / f"host-{host}"}
            return zhero.Node([add], name=f"{host}-{number}", **where, **shared)

        workers = [worker(host, number) for host in (0, 1) for number in range(3)]
        await asyncio.gather(*(node.__aenter__() for node in workers))
        try:
            await wait_joined(*workers)
            first = next(
                node for node in workers if f":{port}" in next(me for me in node.members() if me.is_me).endpoint
            )
            await first.aclose()
            workers.remove(first)
            async with worker(1, 4) as late:
                await wait_joined(*workers, late)
        finally:
            await asyncio.gather(*(node.aclose() for node in workers))

    asyncio.run(main())


@pytest.mark.release
def test_runtime_entry_of_killed_node_is_removed(own_runtime_dir: Path) -> None:
    async def main() -> None:
        async with child("gone") as process:
            await until(lambda: list(own_runtime_dir.glob("*/*.json")))
            process.kill()
            process.wait()
        (left,) = own_runtime_dir.glob("*/*.json")
        async with zhero.Node([add], name="one", **QUICK) as one:
            assert not left.exists()
            assert await (await add.enqueue(1, 2)).result(TIMEOUT_S) == 3
            assert alive(one) == {"one"}

    asyncio.run(main())


@pytest.mark.release
def test_deleted_runtime_entry_is_written_again(own_runtime_dir: Path) -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK):
            (file,) = own_runtime_dir.glob("*/*.json")
            file.unlink()
            assert REFRESH_INTERVAL_S < TIMEOUT_S
            await until(file.exists)

    asyncio.run(main())


@pytest.mark.release
def test_nodes_form_a_cluster_although_a_registered_local_process_does_not_respond(own_runtime_dir: Path) -> None:
    async def main() -> None:
        with socket.socket() as mute:
            mute.bind(("127.0.0.1", 0))
            mute.listen()
            endpoint = f"tcp://127.0.0.1:{mute.getsockname()[1]}"
            Directory(own_runtime_dir, CLUSTER).announce(NodeEntry(NodeId(bytes(16)), 1, "mute", endpoint, 1, "0", 1))
            async with zhero.Node([add], name="one", **QUICK) as one, zhero.Node([], name="two", **QUICK) as two:
                await wait_joined(one, two)
                assert await (await add.on(one).enqueue(1, 2)).result(TIMEOUT_S) == 3

    asyncio.run(main())


@pytest.mark.release
def test_members_connect_to_advertised_endpoint() -> None:
    async def main() -> None:
        port = free_port()
        where = {"bind": f"tcp://127.0.0.1:{port}", "advertise": f"tcp://localhost:{port}"}
        async with zhero.Node([], name="one", **QUICK) as one, zhero.Node([], name="two", **QUICK, **where) as two:
            await wait_joined(one, two)
            assert {member.name: member.endpoint for member in one.members()}["two"] == f"tcp://localhost:{port}"
            await until(lambda: all(member.silent_ms < 1_000 for member in one.members()))

    asyncio.run(main())


@pytest.mark.release
def test_unavailable_heartbeat_port_raises_clear_error() -> None:
    async def main() -> None:
        port = free_port()
        with socket.socket() as other:
            other.bind(("127.0.0.1", port + 1))
            other.listen()
            with pytest.raises(
                zhero.BindFailed, match=f"heartbeats.*configured port plus 1.*{port + 1}.*choose another port"
            ):
                await zhero.Node([], bind=f"tcp://127.0.0.1:{port}", **QUICK).__aenter__()
        with pytest.raises(zhero.BindFailed, match="the next port"):
            await zhero.Node([], bind="tcp://127.0.0.1:65535", **QUICK).__aenter__()
        async with zhero.Node([], bind=f"tcp://127.0.0.1:{port}", **QUICK):  # the failed starts released the port
            pass

    asyncio.run(main())


@pytest.mark.release
def test_two_zhero_run_commands_join_one_cluster(tmp_path: Path) -> None:
    (tmp_path / "zhero.toml").write_text(f'cluster = "{CLUSTER}"\nprofile = "fast"\n')
    (tmp_path / "tasks").mkdir()

    async def main() -> None:
        with contextlib.ExitStack() as stack:
            runs: list[subprocess.Popen[bytes]] = []
            for name in ("a", "b"):
                run = subprocess.Popen(
                    [sys.executable, "-m", "zhero", "run", "--name", name], cwd=tmp_path, stderr=subprocess.DEVNULL
                )
                stack.enter_context(run)
                stack.callback(run.kill)
                runs.append(run)
            async with zhero.Node([], name="one", **QUICK) as one:
                await wait_joined(one, others=("a", "b"))
                assert {member.pid for member in one.members()} == {os.getpid(), *(run.pid for run in runs)}
                for run in runs:
                    run.terminate()
                await wait_joined(one)
                assert [await asyncio.to_thread(run.wait, TIMEOUT_S) for run in runs] == [0, 0]

    asyncio.run(main())


# --- members that die or leave ----------------------------------------------------------------------------------------


def test_all_members_detect_killed_process() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, zhero.Node([], name="two", **QUICK) as two:
            events = one.events(), two.events()
            for _ in range(3):
                async with child("three") as process:
                    await wait_joined(one, two, others=("three",))
                    await wait_for_heartbeats("three", one, two)
                    process.kill()
                    for event_stream in events:
                        died = await next_event(event_stream, "died", "left", "suspected")
                        assert (died.kind, died.name) == ("died", "three")
                        assert died.detail in ("refused", "told")  # not "silent", which takes seconds
                    assert "three" not in alive(one) | alive(two)

    asyncio.run(main())


@pytest.mark.release
def test_last_node_declares_a_killed_peer_dead_when_the_connection_is_refused() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, child("two") as process:
            events = one.events()
            await wait_joined(one, others=("two",))
            await wait_for_heartbeats("two", one)
            process.kill()
            died = await next_event(events, "died", "left", "suspected")
            assert (died.kind, died.detail) == ("died", "refused")

    asyncio.run(main())


@pytest.mark.release
def test_node_restarted_on_the_same_port_is_a_new_member() -> None:
    async def main() -> None:
        port = free_port()
        bind = f"tcp://127.0.0.1:{port}"
        async with zhero.Node([], name="one", **QUICK) as one, zhero.Node([], name="two", **QUICK) as two:
            ids: list[str] = []
            for _ in range(4):
                async with child("three", bind=bind) as process:

                    def sees_new_process(node: zhero.Node) -> bool:
                        found = [
                            member for member in node.members() if member.name == "three" and member.standing == "alive"
                        ]
                        return [member.pid for member in found] == [process.pid]

                    await until(lambda: sees_new_process(one) and sees_new_process(two))
                    ids += [member.id for member in one.members() if member.name == "three"]
                    process.kill()
                    process.wait()
            assert len(set(ids)) == len(ids) == 4

    asyncio.run(main())


def test_suspended_node_is_declared_dead_and_rejoins_when_it_resumes() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, child("two") as process:
            await wait_joined(one, others=("two",))
            events = one.events()
            process.send_signal(signal.SIGSTOP)
            try:
                died = await next_event(events, "died", "left")
                assert (died.kind, died.name) == ("died", "two")
            finally:
                process.send_signal(signal.SIGCONT)
            await wait_joined(one, others=("two",))

    asyncio.run(main())


@pytest.mark.parametrize("first_call", ["enqueue", pytest.param("stop_task", marks=pytest.mark.release)])
def test_client_continues_with_a_node_that_has_rejoined(monkeypatch: pytest.MonkeyPatch, first_call: str) -> None:
    monkeypatch.setattr(link, "UNANSWERED_HELLOS_MAX", 1_000)  # It must not find the node by giving up on it.

    async def main() -> None:
        async with zhero.Node([add], name="one", **QUICK) as one, child("two") as process:
            await wait_joined(one, others=("two",))
            (endpoint,) = [member.endpoint for member in one.members() if member.name == "two"]
            async with zhero.Client(CLUSTER, [endpoint], timeout=TIMEOUT_S) as client:
                events = one.events()
                process.send_signal(signal.SIGSTOP)
                try:
                    await next_event(events, "died")
                finally:
                    process.send_signal(signal.SIGCONT)
                await wait_joined(one, others=("two",))
                if first_call == "stop_task":  # It is never resent, so its only try must reach the new incarnation.
                    with pytest.raises(zhero.TaskInvalid, match="not periodic"):  # the node's reply
                        await client.stop_task("add")
                jobs = await asyncio.gather(*[add.on(client).enqueue(a=number, b=1) for number in range(5)])
                assert [await job.result() for job in jobs] == [1, 2, 3, 4, 5]

    asyncio.run(main())


@pytest.mark.release
def test_query_results_list_the_members_that_did_not_reply() -> None:
    async def ask(hub: zhero.Node | zhero.Client) -> list[tuple[str, ...]]:
        async with asyncio.TaskGroup() as group:
            asked = [
                group.create_task(query) for query in (hub.all_jobs(), hub.failed_jobs(), hub.stats(), hub.status())
            ]
        return [query.result().silent for query in asked]

    async def main() -> None:
        settings = QUICK | {"profile": "wan"}  # so that the stopped node is not declared dead during the queries
        async with (
            zhero.Node([], name="one", **settings) as one,
            child("two", profile="wan") as process,
            zhero.Client(CLUSTER, [one.members()[0].endpoint], timeout=TIMEOUT_S) as client,
        ):
            await wait_joined(one, others=("two",))
            assert await ask(one) == await ask(client) == [()] * 4
            process.send_signal(signal.SIGSTOP)
            try:
                of_node, of_client = await asyncio.gather(ask(one), ask(client))
            finally:
                process.send_signal(signal.SIGCONT)
            assert of_node == of_client == [("two",)] * 4

    asyncio.run(main())


def test_node_that_stops_gracefully_is_reported_as_having_left_the_cluster() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one:
            events = one.events()
            async with zhero.Node([], name="two", **QUICK) as two:
                await wait_joined(one, two)
            left = await next_event(events, "left", "died")
            assert (left.kind, left.name) == ("left", "two")
            async with child("three") as process:
                await wait_joined(one, others=("three",))
                await wait_for_heartbeats("three", one)  # make sure that it has finished joining before it stops
                send_command(process, "stop")
                left = await next_event(events, "left", "died")
                assert (left.kind, left.name) == ("left", "three")
                assert await asyncio.to_thread(process.wait, TIMEOUT_S) == 0

    asyncio.run(main())


def test_second_process_with_same_node_id_stops_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr("zhero._runtime.driver.driver.new_id", lambda prefix: NodeId(bytes(range(16))))
        monkeypatch.setenv("ZHERO_SECRET", "one passphrase for both")
        first, second = {"runtime_dir": tmp_path / "first"}, {"runtime_dir": tmp_path / "second"}
        async with zhero.Node([], name="one", **QUICK | first) as one:
            (me,) = one.members()
            async with zhero.Node([], name="two", join=me.endpoint, **QUICK | second) as two:
                ends = [asyncio.ensure_future(node.wait_stopped()) for node in (one, two)]
                stopped, _ = await asyncio.wait(ends, timeout=TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
                assert stopped == {ends[1]}
                with pytest.raises(zhero.NotRunning):
                    two.members()
                ends[0].cancel()
                assert alive(one) == {"one"}

    asyncio.run(main())


# --- blocked members --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["sleep", pytest.param("spin", marks=pytest.mark.release)])
def test_node_whose_event_loop_is_temporarily_blocked_is_not_declared_dead(how: str) -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, child("two") as process:
            await wait_joined(one, others=("two",))
            events = one.events()
            send_command(process, f"{how} 10")
            kinds = [(await next_event(events, *get_args(MemberEventKind))).kind for _ in range(2)]
            assert kinds == ["lagging", "recovered"]
            assert alive(one) == {"one", "two"}
            send_command(process, "stop")
            assert (await next_event(events, *get_args(MemberEventKind))).kind == "left"

    asyncio.run(main())


@pytest.mark.release
def test_holding_the_global_interpreter_lock_for_three_seconds_causes_no_failover() -> None:
    async def main() -> None:
        lan = QUICK | {"profile": "lan"}
        async with zhero.Node([], name="one", **lan) as one, child("two", profile="lan") as process:
            await wait_joined(one, others=("two",))
            await wait_for_heartbeats("two", one)
            events = one.events()
            send_command(process, "hold 3")
            # the heartbeat thread is blocked too
            await until(lambda: max(member.silent_ms for member in one.members()) > 1_500)
            await wait_for_heartbeats("two", one)
            send_command(process, "stop")
            assert (await next_event(events, "died", "left")).kind == "left"

    asyncio.run(main())


@pytest.mark.release
def test_node_with_a_stuck_event_loop_is_declared_dead_and_later_rejoins() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, child("two", stuck_after=2) as process:
            await wait_joined(one, others=("two",))
            events = one.events()
            send_command(process, "sleep 8")
            died = await next_event(events, "died", "left")
            assert (died.kind, died.name) == ("died", "two")
            await wait_joined(one, others=("two",))

    asyncio.run(main())


# --- queries and events -----------------------------------------------------------------------------------------------


@pytest.mark.release
def test_member_list_and_leader_can_be_read_from_another_thread() -> None:
    node = zhero.Node([add], name="one", **QUICK)
    with pytest.raises(zhero.NotRunning):
        node.members()
    node.start()
    try:
        (me,) = node.members()
        assert (me.name, me.standing, me.is_me, me.owner, me.joined) == ("one", "alive", True, True, 1)
        assert node.is_owner
        assert node.owner == node.members()[0]
    finally:
        node.stop()
    with pytest.raises(zhero.NotRunning):
        node.members()


def test_event_stream_reports_jobs_and_counts_dropped_events() -> None:
    """The stream ends when the node stops, and a slow reader learns how many events it has missed."""

    async def main() -> None:
        async with zhero.Node([add], name="one", **QUICK) as one:
            events, slow = one.events(), one.events(buffer=2)
            job = await add.enqueue(1, 2)
            assert await job.result(TIMEOUT_S) == 3
        job_events = [event async for event in events if isinstance(event, zhero.JobEvent)]
        assert [(event.kind, event.id, event.name) for event in job_events] == [
            (kind, job.id, "add") for kind in ("queued", "started", "succeeded")
        ]
        missed = [event async for event in slow]
        assert missed[0] == zhero.EventsDropped(1)
        assert len(missed) == 3

    asyncio.run(main())


@pytest.mark.release
def test_node_events_can_be_read_from_another_event_loop() -> None:
    node = zhero.Node([add], name="one", **QUICK)
    node.start()
    try:

        async def main() -> None:
            events = node.events()
            job = add.enqueue_soon(1, 2)
            async with asyncio.timeout(TIMEOUT_S):
                async for event in events:
                    if isinstance(event, zhero.JobEvent) and event.kind == "succeeded":
                        assert event.id == job.id
                        return

        asyncio.run(main())
    finally:
        node.stop()


# --- leaks ------------------------------------------------------------------------------------------------------------


@pytest.mark.release
def test_thirty_nodes_that_join_and_leave_leak_no_descriptors() -> None:
    async def main() -> None:
        async with zhero.Node([], name="one", **QUICK) as one, zhero.Node([], name="two", **QUICK) as two:
            await wait_joined(one, two)
            before = 0
            for number in range(30):
                async with zhero.Node([], name="three", **QUICK) as three:
                    await wait_joined(one, two, three)
                await until(lambda: alive(one) == alive(two) == {"one", "two"})
                if number == 4:
                    before = len(os.listdir("/dev/fd"))
            await until(lambda: len(os.listdir("/dev/fd")) <= before)

    asyncio.run(main())


@pytest.mark.release
@needs_proc
def test_killing_a_peer_fifty_times_leaks_no_descriptors_or_threads() -> None:
    """Every second restart happens before the death is detected, so the new process replaces the old member."""

    async def main() -> None:
        settings = {**QUICK, "name": "other", "bind": f"tcp://127.0.0.1:{free_port()}"}
        async with (
            zhero.Node([], name="one", **QUICK) as one,
            restarter(settings) as restart,
        ):

            async def restart_and_wait() -> int:
                pid = await restart()  # its slots are known after its first heartbeat
                await until(
                    lambda: [member.pid for member in one.members() if member.slots and not member.is_me] == [pid]
                )
                return pid

            before = Counter[str]()
            for number in range(50):
                pid = await restart_and_wait()
                if 4 <= number < 16:  # sample several times, because a connection may not be up yet
                    await one.status()  # Connections open on first use, and this call needs one in each direction.
                    before |= count_resources()
                if number % 2:
                    os.kill(pid, signal.SIGKILL)
                    await until(lambda: len(one.members()) == 1)
            await restart_and_wait()
            with contextlib.suppress(TimeoutError):
                await until(lambda: count_resources() <= before)
                return
            pytest.fail(f"the process held {before}, and now holds {count_resources()}")

    asyncio.run(main())


@contextlib.asynccontextmanager
async def restarter(settings: dict[str, Any]) -> AsyncIterator[Callable[[], Awaitable[int]]]:
    """Provide a function that restarts a node in a child process and returns its process id."""
    process = subprocess.Popen(
        [sys.executable, "-c", RESTARTER, json.dumps(settings)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    stdin, stdout = process.stdin, process.stdout

    async def restart() -> int:
        stdin.write("again\n")
        stdin.flush()
        async with asyncio.timeout(TIMEOUT_S):
            return int(await asyncio.to_thread(stdout.readline))

    try:
        yield restart
    finally:
        stdin.close()
        process.wait(TIMEOUT_S)
        stdout.close()


def count_resources() -> Counter[str]:
    """Count the descriptors, sockets and threads of this process, including those of libraries."""
    held = Counter({"threads": len(os.listdir("/proc/self/task")), "descriptors": 0, "sockets": 0})
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # the descriptor used for the listing
            held["descriptors"] += 1
            held["sockets"] += os.readlink(f"/proc/self/fd/{name}").startswith("socket:")
    return held
