"""Tests of a client over real sockets, against a node whose engine and workers the test controls."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
import time
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.support.counts import job_count
from tests.support.ports import free_port
from tests.support.waiting import until
from zhero import __version__
from zhero._api.client.client import Client
from zhero._api.queries import waiting as waiting_jobs
from zhero._core.engine.engine import Engine
from zhero._model.codec import values as codec
from zhero._model.schema.effects import Effect, Send, Start
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    AwaitResult,
    CancelJob,
    ClientRequest,
    Enqueue,
    Hello,
    Leave,
)
from zhero._model.schema.selectors import Selector
from zhero._model.schema.values import Disposition, Failure, Outcome, Run, RunReport, Status, TaskSpec
from zhero._runtime.channel import channel_of
from zhero._runtime.client import link, router
from zhero._runtime.discovery.directory import Directory, NodeEntry
from zhero._runtime.network.transport import Transport
from zhero._system.errors import (
    AlreadyQueued,
    JobFailed,
    JobNotFound,
    NotAccepted,
    NotReached,
    NotRunning,
    ParamsInvalid,
    TaskInvalid,
    TaskNotFound,
)

CLUSTER = "client-test"
TIMEOUT_S = 10.0
SPECS = [TaskSpec("add"), TaskSpec("charge", once=True), TaskSpec("tick", frequency_ms=3_600_000)]


class ManualNode:
    """A real engine and transport without an executor. Started runs wait in `runs` until the test finishes them.

    Attributes:
        received: The messages addressed to this node, including dropped ones.
        types_to_drop: Message types to drop on arrival. Each entry drops one message.
        is_muted: Whether outgoing frames are dropped.
    """

    def __init__(self, cluster: str = CLUSTER, limits: Limits | None = None) -> None:
        self.received: list[Message] = []
        self.types_to_drop: list[type[Message]] = []
        self.frames_count = 0
        self.is_muted = False
        self.runs: list[Run] = []
        self._transport = Transport(cluster, self._receive, rng=Random(1))
        self._incarnation = Incarnation(NodeId(os.urandom(16)), 1, 0)
        self._cluster = cluster
        self._limits = limits or Limits()
        self._now_ms = 1_000

    def open(self, root: Path, bind: str = "tcp://127.0.0.1:0") -> None:
        self.endpoint = self._transport.open(bind, self._incarnation)
        self._transport.listen()
        member = MemberInfo(self._incarnation, "hand", self.endpoint, os.getpid(), __version__)
        self.engine = Engine(member, self._limits, self._now_ms, Random(1))
        self.apply_effects(self.engine.process.set_tasks(SPECS, self._now_ms))
        entry = NodeEntry(self._incarnation.node, 1, "hand", self.endpoint, os.getpid(), "0", 1)
        Directory(root, self._cluster).announce(entry)

    def close(self) -> None:
        self._transport.authenticator.close()
        self._transport.close()
        self._transport.term()

    def set_capacity(self, slots: int) -> None:
        self.apply_effects(self.engine.executor.set_capacity(slots, self._now_ms))

    def finish(self, run: Run, outcome: Outcome, disposition: Disposition = Disposition.DONE) -> None:
        self.apply_effects(self.engine.executor.handle_started([run.job], self._now_ms))
        self.apply_effects(
            self.engine.executor.handle_finished([RunReport(run.job, run.attempt, disposition, outcome)], self._now_ms)
        )

    def apply_effects(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send) and not self.is_muted:
                self._transport.send(effect.to, effect.frame)
            elif isinstance(effect, Start):
                self.runs += effect.runs

    def _receive(self, frame: Frame, more: bool) -> None:
        self.frames_count += 1
        delivered: list[Message] = []
        for message in frame.messages:
            # Frames for other nodes still go to the engine, which must ignore them.
            if frame.to in (
                None,
                self._incarnation,
            ):
                self.received.append(message)
            if type(message) in self.types_to_drop:
                self.types_to_drop.remove(type(message))
            else:
                delivered.append(message)
        self.apply_effects(self.engine.receive(Frame(frame.sender, frame.to, delivered), self._now_ms))
        while self.engine.deadline_ms() == self._now_ms + 1:  # a long list is sent in parts, one per tick
            self._now_ms += 1
            self.apply_effects(self.engine.tick(self._now_ms))

    def calls(self, kind: type[Any]) -> list[Any]:
        return [item.call for item in self.received if isinstance(item, ClientRequest) and isinstance(item.call, kind)]


@asynccontextmanager
async def manual_node(root: Path, bind: str = "tcp://127.0.0.1:0", **options: Any) -> AsyncGenerator[ManualNode]:
    node = ManualNode(**options)
    node.open(root, bind)
    try:
        yield node
    finally:
        node.close()


def run_with_timeout(work: Coroutine[Any, Any, None]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(3 * TIMEOUT_S):
            await work

    asyncio.run(bounded())


# --- finding a node -----------------------------------------------------------------------------------------------


def test_client_finds_the_node_on_this_host(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir), Client(CLUSTER) as client:
            status = await client.status()
            assert [member.name for member in status.members] == ["hand"]
            assert channel_of(client).welcome.payload_max_bytes == Limits().payload_max_bytes

    run_with_timeout(work())


def test_client_connects_to_a_given_endpoint_without_using_the_runtime_directory(
    own_runtime_dir: Path, tmp_path: Path
) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node:
            elsewhere = tmp_path / "elsewhere"
            async with Client(CLUSTER, [node.endpoint], runtime_dir=elsewhere, insecure=True) as client:
                assert (await client.status()).members
            assert not elsewhere.exists()

    run_with_timeout(work())


def test_client_ignores_and_deletes_the_discovery_files_of_dead_nodes(own_runtime_dir: Path) -> None:
    async def work() -> None:
        gone = ManualNode()
        gone.open(own_runtime_dir)
        gone.close()
        async with manual_node(own_runtime_dir):
            assert len(Directory(own_runtime_dir, CLUSTER).entries()) == 2
            async with Client(CLUSTER) as client:
                assert (await client.status()).members
        with pytest.raises(NotReached, match="no node of cluster client-test is running on this host"):
            await Client(CLUSTER).__aenter__()
        assert Directory(own_runtime_dir, CLUSTER).entries() == []  # the entries of both closed nodes were removed

    run_with_timeout(work())


def test_client_tries_the_next_endpoint_if_the_first_does_not_reply(own_runtime_dir: Path) -> None:
    async def work() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent_server:
            endpoint = f"tcp://127.0.0.1:{silent_server.getsockname()[1]}"
            async with (
                manual_node(own_runtime_dir) as node,
                Client(CLUSTER, [endpoint, node.endpoint], 2.0, insecure=True) as client,
            ):
                assert (await client.status()).members

    run_with_timeout(work())


def test_client_raises_an_error_when_no_node_is_running() -> None:
    async def work() -> None:
        with pytest.raises(NotReached, match=f"no node of cluster {CLUSTER} is running on this host"):
            async with Client(CLUSTER):
                pass

    run_with_timeout(work())


def test_client_raises_an_error_when_the_endpoint_does_not_reply() -> None:
    async def work() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent_server:
            endpoint = f"tcp://127.0.0.1:{silent_server.getsockname()[1]}"
            with pytest.raises(NotReached, match="does not answer"):
                async with Client(CLUSTER, [endpoint], 0.2):
                    pass

    run_with_timeout(work())


def test_client_raises_an_error_when_the_host_name_does_not_resolve(monkeypatch: pytest.MonkeyPatch) -> None:
    # No lookup may leave this machine. Python's resolver is patched. ZeroMQ then tries the name with the C library's
    # resolver, which cannot put an empty label into a DNS query and so rejects the name locally.
    name = "no-such-host..invalid"
    looked_up: list[str] = []

    def resolve_nothing(host: str, *args: object, **options: object) -> list[object]:
        looked_up.append(host)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolve_nothing)

    async def work() -> None:
        with pytest.raises(NotReached, match=re.escape(name)):
            async with Client(CLUSTER, [f"tcp://{name}:1"], 0.3):
                pass

    run_with_timeout(work())
    assert set(looked_up) == {name}


def test_node_of_another_cluster_rejects_the_client(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir, cluster="other") as node:
            with pytest.raises(NotReached, match="another cluster"):
                async with Client(CLUSTER, [node.endpoint], TIMEOUT_S, insecure=True):
                    pass

    run_with_timeout(work())


def test_using_a_client_before_opening_it_raises_an_error() -> None:
    async def work() -> None:
        client = Client(CLUSTER)
        with pytest.raises(NotRunning, match="async with"):
            await client.status()

    run_with_timeout(work())


# --- jobs ---------------------------------------------------------------------------------------------------------


def test_client_enqueues_a_job_and_receives_its_result(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add", {"a": 1, "b": {2, 3}})
            (run,) = node.runs
            assert codec.decode(run.params) == {"a": 1, "b": {2, 3}}
            waiting = [asyncio.ensure_future(item) for item in (job.result(), client.result(job.id))]
            await until(lambda: len(node.received) >= 4)
            node.finish(run, Outcome(Status.SUCCEEDED, codec.encode((1, "x"), "result")))
            assert await asyncio.gather(*waiting) == [(1, "x"), (1, "x")]

    run_with_timeout(work())


def test_client_receives_the_traceback_of_a_failed_job(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add")
            failure = Failure("ValueError", "no", "Traceback: there")
            node.finish(node.runs[0], Outcome(Status.FAILED, b"", failure), Disposition.DEAD)
            with pytest.raises(JobFailed, match="ValueError: no") as raised:
                await client.result(job.id)
            assert raised.value.remote_traceback == "Traceback: there"
            failed = await client.failed_jobs()
            assert [view.error for view in failed.values()] == ["ValueError: no"]
            assert await client.retry(job.id) is True
            assert await client.retry(job.id) is False
            assert await client.failed_jobs() == {}

    run_with_timeout(work())


def test_client_cancels_its_result_request_when_the_wait_times_out(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            job = await client.enqueue("add")
            with pytest.raises(TimeoutError):
                await job.result(timeout=0.05)
            await until(lambda: type(node.received[-1]) is AbandonRequest)

    run_with_timeout(work())


def test_another_thread_can_wait_for_a_result(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(asyncio.to_thread(job.result_sync, TIMEOUT_S))
            await until(lambda: node.runs)
            node.finish(node.runs[0], Outcome(Status.SUCCEEDED, codec.encode(7, "result")))
            assert await waiting == 7

    run_with_timeout(work())


def test_enqueue_many_sends_one_message(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            jobs = await client.enqueue_many("add", [{"a": number} for number in range(1000)])
            assert len({job.id for job in jobs}) == 1000
            assert len(node.calls(Enqueue)) == 1
            assert await job_count(client, "global") == 1000

    run_with_timeout(work())


def test_payload_over_the_cluster_limit_is_rejected_before_it_is_sent(own_runtime_dir: Path) -> None:
    async def work() -> None:
        limits = Limits(payload_max_bytes=100)
        async with manual_node(own_runtime_dir, limits=limits) as node, Client(CLUSTER) as client:
            with pytest.raises(ParamsInvalid, match="max_payload"):
                await client.enqueue("add", {"a": "x" * 100})
            assert node.calls(Enqueue) == []

    run_with_timeout(work())


def test_client_receives_a_complete_job_list_that_needs_several_messages(own_runtime_dir: Path) -> None:
    async def work() -> None:
        limits = Limits(answer_max_bytes=2_000)
        async with manual_node(own_runtime_dir, limits=limits), Client(CLUSTER) as client:
            jobs = await client.enqueue_many("add", [{"a": number} for number in range(200)])
            found = await client.all_jobs("add")
            assert set(found) == {job.id for job in jobs}
            assert sorted(view.params["a"] for view in found.values()) == list(range(200))

    run_with_timeout(work())


def test_client_raises_the_matching_error_when_the_node_refuses_a_call(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir), Client(CLUSTER) as client:
            with pytest.raises(TaskNotFound, match="missing"):
                await client.enqueue("missing")
            with pytest.raises(AlreadyQueued, match="tick"):
                await client.enqueue("tick")
            with pytest.raises(TaskInvalid, match="add"):
                await client.stop_task("add")
            with pytest.raises(JobNotFound, match="0" * 32):
                await client.job("0" * 32)
            with pytest.raises(JobNotFound, match="32 hexadecimal digits"):
                await client.cancel("nonsense")
            with pytest.raises(ValueError, match="no queue 'bogus'"):
                await client.queue_length("bogus")

    run_with_timeout(work())


def test_delayed_job_can_be_viewed_counted_and_cancelled(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir), Client(CLUSTER) as client:
            job = await client.enqueue("add", run_in=3600)
            view = await client.job(job.id)
            assert (view.name, view.state) == ("add", "delayed")
            assert await job_count(client, "delayed") == 2  # includes the next run of tick
            assert await client.cancel(job.id) is True
            assert await job_count(client, "delayed") == 1
            assert (await client.stats()).totals["cancelled"] == 1

    run_with_timeout(work())


def test_job_details_name_the_node_that_the_job_is_assigned_to(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add")
            view = await client.job(job.id)
            assert (view.state, view.node) == ("lent", "hand")

    run_with_timeout(work())


def test_periodic_task_can_be_stopped_and_started(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir), Client(CLUSTER) as client:
            assert await client.stop_task("tick") is True
            assert await client.stop_task("tick") is False
            assert [plan.stopped for plan in (await client.status()).plans] == [True]
            assert await client.start_task("tick") is True
            assert [plan.stopped for plan in (await client.status()).plans] == [False]

    run_with_timeout(work())


# --- lost messages ----------------------------------------------------------------------------------------------------


def test_lost_enqueue_request_is_resent_with_the_same_job_id(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=0.5) as client:
            node.types_to_drop = [ClientRequest]
            job = await client.enqueue("add")
            first, second = node.calls(Enqueue)
            assert first.jobs == second.jobs
            assert set(await client.all_jobs("add")) == {job.id}

    run_with_timeout(work())


def test_only_one_job_is_created_when_the_enqueue_reply_is_lost(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=1.0) as client:
            node.is_muted = True
            enqueuing = asyncio.ensure_future(client.enqueue("add"))
            await until(lambda: node.calls(Enqueue))
            node.is_muted = False
            job = await enqueuing
            assert len(node.calls(Enqueue)) == 2
            assert set(await client.all_jobs("add")) == {job.id}

    run_with_timeout(work())


def test_client_waits_longer_for_an_enqueue_reply_than_for_a_query_reply(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZHERO_ACCEPT_TIMEOUT", "60")

    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=0.2) as client:
            node.is_muted = True
            enqueuing = asyncio.ensure_future(client.enqueue("add"))
            with pytest.raises(NotReached):
                await client.stats()
            node.is_muted = False
            assert (await enqueuing).id

    run_with_timeout(work())


def test_client_requests_a_result_again_if_the_reply_is_lost(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "LONG_CALL_RESEND_S", 0.1)

    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: len(node.received) >= 3)
            node.is_muted = True
            node.finish(node.runs[0], Outcome(Status.SUCCEEDED, codec.encode(7, "result")))
            node.is_muted = False
            assert await waiting == 7

    run_with_timeout(work())


@pytest.mark.parametrize("result_ttl_ms", [60_000, 0])
def test_resent_cancellation_is_counted_or_reported_as_unknown(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch, result_ttl_ms: int
) -> None:
    monkeypatch.setattr(link, "LONG_CALL_RESEND_S", 0.1)
    monkeypatch.setitem(globals(), "SPECS", [TaskSpec("add", result_ttl_ms=result_ttl_ms)])

    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            await client.enqueue_many("add", [{}] * 3)
            selection = await waiting_jobs.select(channel_of(client), Selector("add"), None, None, None)
            node.is_muted, count = True, len(node.received)
            cancelling = asyncio.ensure_future(waiting_jobs.cancel(channel_of(client), selection))
            await until(lambda: sum(type(item) is ClientRequest for item in node.received[count:]) >= 3)
            node.is_muted = False
            if result_ttl_ms:
                assert await cancelling == 3
            else:
                with pytest.raises(NotReached, match="0 of 3 cancelled; 3 more may have been cancelled"):
                    await cancelling

    run_with_timeout(work())


def test_client_raises_an_error_when_the_node_stops_replying(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=0.2) as client:
            node.is_muted = True
            with pytest.raises(NotReached, match="hand"):
                await client.status()

    run_with_timeout(work())


def test_waiting_for_a_result_fails_when_the_node_dies(own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.05)
    monkeypatch.setattr(router, "LONG_CALL_RECONNECT_S", 0.5)

    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=1) as client:
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: len(node.received) >= 3)
            node.close()
            with pytest.raises(NotReached, match="hand"):
                await waiting

    run_with_timeout(work())


def test_client_keeps_waiting_for_a_result_while_the_node_is_responsive(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.02)

    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.set_capacity(1)
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: sum(isinstance(item, Hello) for item in node.received) > 3 * link.UNANSWERED_HELLOS_MAX)
            assert not waiting.done()
            node.finish(node.runs[0], Outcome(Status.SUCCEEDED, codec.encode(7, "result")))
            assert await waiting == 7

    run_with_timeout(work())


def test_closing_the_client_fails_calls_that_wait_for_a_result(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node:
            async with Client(CLUSTER) as client:
                job = await client.enqueue("add")
                waiting = asyncio.ensure_future(job.result())
                await until(lambda: len(node.received) >= 3)
            with pytest.raises(NotRunning, match="closed"):
                await waiting

    run_with_timeout(work())


def test_client_repeats_the_handshake_when_its_node_restarts_at_the_same_endpoint(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.05)
    bind = f"tcp://127.0.0.1:{free_port()}"

    async def work() -> None:
        async with manual_node(own_runtime_dir, bind) as node, Client(CLUSTER) as client:
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: len(node.received) >= 3)
            node.close()
            async with manual_node(own_runtime_dir, bind=node.endpoint) as restarted:
                with pytest.raises(JobNotFound):
                    await waiting
                assert isinstance(restarted.received[0], Hello)  # it ignored everything that was meant for the old node

    run_with_timeout(work())


# --- nodes that leave ---------------------------------------------------------------------------------------------


@asynccontextmanager
async def two_nodes(root: Path, **client_options: Any) -> AsyncGenerator[tuple[Client, ManualNode, ManualNode]]:
    """Yield a client, the node that it is connected to, and a second node."""
    async with manual_node(root) as one, manual_node(root) as other, Client(CLUSTER, **client_options) as client:
        is_first = channel_of(client).welcome.member.endpoint == one.endpoint
        yield (client, one, other) if is_first else (client, other, one)


def test_client_switches_to_another_node_when_the_connected_node_is_shutting_down(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir) as (client, node, other):
            node.set_capacity(1)
            await client.enqueue("add")
            node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))  # its running job keeps it draining
            jobs = await asyncio.gather(*(client.enqueue("add") for _ in range(5)))
            assert channel_of(client).welcome.member.endpoint == other.endpoint
            assert {job.id for job in jobs} == set(await client.all_jobs("add"))
            assert sum(len(call.jobs) for call in other.calls(Enqueue)) == 5

    run_with_timeout(work())


def test_enqueue_fails_when_the_only_node_is_stopping(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=1) as client:
            node.set_capacity(1)
            await client.enqueue("add")
            node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))
            with pytest.raises(NotReached, match="stopping"):
                await client.enqueue("add")

    run_with_timeout(work())


def test_client_requests_a_pending_result_again_after_it_switches_nodes(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir) as (client, node, other):
            node.set_capacity(1)
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: node.calls(AwaitResult))
            node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))
            await client.enqueue("add")
            with pytest.raises(JobNotFound):  # the two nodes are not a cluster, so the other does not know the job
                await waiting
            assert len(other.calls(AwaitResult)) == 1

    run_with_timeout(work())


def test_query_goes_to_another_node_if_the_first_does_not_reply(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=0.4) as (client, node, other):
            node.is_muted = True
            assert [member.endpoint for member in (await client.status()).members] == [other.endpoint]
            await client.enqueue("add")
            assert len(other.calls(Enqueue)) == 1

    run_with_timeout(work())


@pytest.mark.parametrize(
    ("task", "fault", "is_accepted"),
    [("charge", "partition", False), ("charge", "exit", True), ("add", "partition", True)],
)
def test_at_most_once_job_goes_to_a_second_node_only_if_the_first_has_exited(
    own_runtime_dir, monkeypatch, task, fault, is_accepted
):
    """The two nodes do not know each other, like the sides of a network partition."""
    if fault == "partition":
        monkeypatch.setattr(link, "HELLO_INTERVAL_S", 0.2)

    async def work():
        async with two_nodes(own_runtime_dir, timeout=2) as (client, node, other):
            node.is_muted = True
            enqueuing = asyncio.ensure_future(client.enqueue(task, id="order-1"))
            await until(lambda: node.engine.status.shards.jobs_count)
            if fault == "exit":
                node.close()
            with contextlib.nullcontext() if is_accepted else pytest.raises(NotAccepted, match="both could start it"):
                await enqueuing
            assert other.engine.status.shards.jobs_count == is_accepted

    run_with_timeout(work())


def test_closing_the_client_waits_for_pending_enqueue_calls(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node:
            node.types_to_drop = [ClientRequest]  # the first request is lost and must be resent
            async with Client(CLUSTER, timeout=1) as client:
                enqueuing = asyncio.ensure_future(client.enqueue("add"))
                soon = await asyncio.to_thread(channel_of(client).ask_soon, Enqueue("add", [(JobId(7), NO_PARAMS)]))
            assert node.engine.status.shards.jobs_count == 2
            assert enqueuing.result().id
            assert soon.result() == Accepted([JobId(7)])

    run_with_timeout(work())


@pytest.mark.parametrize("error", [None, LookupError])
def test_job_submitted_just_before_the_client_closes_is_still_accepted(
    own_runtime_dir: Path, error: type[Exception] | None
) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node:
            with contextlib.suppress(LookupError):
                async with Client(CLUSTER) as client:
                    soon = channel_of(client).ask_soon(Enqueue("add", [(JobId(7), NO_PARAMS)]))
                    if error is not None:
                        raise error
            assert soon.result() == Accepted([JobId(7)])
            assert node.engine.status.shards.jobs_count == 1

    run_with_timeout(work())


def test_client_resends_only_idempotent_calls_after_the_connected_node_exits(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=30) as (client, node, other):
            node.is_muted = True
            unsafe = asyncio.ensure_future(client.stop_task("tick"))
            safe = asyncio.gather(client.enqueue("add", id="own"), client.stats())
            await until(lambda: len(node.calls(object)) == 3)
            node.close()
            with pytest.raises(NotReached, match="node hand is gone"):
                await unsafe
            await safe
            assert [call.key for call in other.calls(Enqueue)] == ["own"]

    run_with_timeout(work())


def test_repeated_enqueue_with_a_custom_id_has_the_time_of_the_first_call(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=30) as (client, node, other):
            node.is_muted = True
            before_ms = int(time.time() * 1000)
            enqueuing = asyncio.ensure_future(client.enqueue("add", id="own"))
            (first,) = await until(lambda: node.calls(Enqueue))
            sent_ms = time.time() * 1000
            node.close()
            await enqueuing
            (second,) = other.calls(Enqueue)
            assert not first.first_sent_at_ms
            assert before_ms - 2 <= second.first_sent_at_ms <= sent_ms + 2

    run_with_timeout(work())


def test_cancellation_that_moves_to_another_node_is_marked_as_resent(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=30) as (client, node, other):
            node.types_to_drop = [ClientRequest]
            cancelling = asyncio.ensure_future(channel_of(client).ask(CancelJob(JobId(7))))
            await until(lambda: node.calls(CancelJob))
            node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))
            await client.enqueue("add")
            await cancelling
            assert [call.is_resent for call in other.calls(CancelJob)] == [True]

    run_with_timeout(work())


def test_client_looks_an_unanswered_job_up_before_it_sends_the_job_again(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=30) as (client, node, other):
            node.is_muted = True
            enqueuing = asyncio.ensure_future(client.enqueue("add"))
            (first,) = await until(lambda: node.calls(Enqueue))
            node.close()
            await enqueuing
            lookup, second = other.calls(object)
            assert (type(lookup), lookup.job) == (AwaitResult, first.jobs[0][0])
            assert (second.jobs, second.is_resent) == (first.jobs, True)

    run_with_timeout(work())


def test_enqueue_does_not_overtake_one_that_a_stopping_node_has_yet_to_refuse(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=TIMEOUT_S) as client:
            node.set_capacity(1)
            await client.enqueue("add")
            node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))
            enqueues = [asyncio.ensure_future(client.enqueue("add", priority=0))]
            await until(lambda: len(node.calls(Enqueue)) == 2)
            delayed: list[Effect] = []
            apply_effects, node.apply_effects = node.apply_effects, delayed.extend
            enqueues.append(asyncio.ensure_future(client.enqueue("add", priority=1)))
            await until(lambda: len(node.calls(Enqueue)) == 3)
            enqueues.append(asyncio.ensure_future(client.enqueue("add", priority=2)))
            await asyncio.wait(enqueues, timeout=0.02)
            node.apply_effects = apply_effects
            apply_effects(delayed)
            await asyncio.wait(enqueues, timeout=0.02)
            async with manual_node(own_runtime_dir) as successor:
                await asyncio.gather(*enqueues)
                assert [call.priority for call in successor.calls(Enqueue)] == [0, 1, 2]

    run_with_timeout(work())


@pytest.mark.parametrize("is_draining", [False, True])
def test_enqueue_calls_keep_their_order_while_the_client_waits_for_a_node(
    own_runtime_dir: Path, is_draining: bool
) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=TIMEOUT_S) as client:
            node.set_capacity(1)
            await client.enqueue("add")
            if is_draining:
                node.apply_effects(node.engine.call(99, Leave(60_000), 1_000))
            else:
                node.is_muted = True
                in_flight = asyncio.ensure_future(client.stop_task("tick"))
                await until(lambda: len(node.calls(object)) == 2)
                node.close()
                with pytest.raises(NotReached):
                    await in_flight
            enqueues = []
            for number in range(3):
                enqueues.append(asyncio.ensure_future(client.enqueue("add", priority=number)))
                assert not (await asyncio.wait(enqueues, timeout=0.15))[0]
            async with manual_node(own_runtime_dir) as successor:
                await asyncio.gather(*enqueues)
                assert [call.priority for call in successor.calls(Enqueue)] == [0, 1, 2]

    run_with_timeout(work())


def test_enqueue_call_made_as_a_search_fails_stays_behind_a_waiting_call(
    own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=TIMEOUT_S) as client:
            node.is_muted = True
            in_flight = asyncio.ensure_future(client.stop_task("tick"))
            await until(lambda: node.calls(object))
            node.close()
            with pytest.raises(NotReached):
                await in_flight
            enqueues = [asyncio.ensure_future(client.enqueue("add", priority=0))]
            searches_count = 0
            list_entries = Directory.entries

            def enqueue_during_search(directory: Directory) -> Any:
                nonlocal searches_count
                searches_count += 1
                if searches_count == 2:
                    enqueues.append(asyncio.ensure_future(client.enqueue("add", priority=1)))
                return list_entries(directory)

            monkeypatch.setattr(Directory, "entries", enqueue_during_search)
            await until(lambda: searches_count > 2)
            async with manual_node(own_runtime_dir) as successor:
                await asyncio.gather(*enqueues)
                assert [call.priority for call in successor.calls(Enqueue)] == [0, 1]

    run_with_timeout(work())


def test_client_can_be_closed_while_it_searches_for_a_node(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with two_nodes(own_runtime_dir, timeout=30) as (client, node, other):
            job = await client.enqueue("add")
            waiting = asyncio.ensure_future(job.result())
            await until(lambda: node.calls(AwaitResult))
            other.is_muted = True
            node.close()
            await until(lambda: other.received)
        with pytest.raises(NotRunning):
            await waiting

    run_with_timeout(work())


# --- many callers -------------------------------------------------------------------------------------------------


def test_concurrent_enqueue_calls_are_batched_and_resent_without_duplicates(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER, timeout=1.0) as client:
            node.is_muted = True
            enqueuing = asyncio.gather(*(client.enqueue("add", {"a": number}) for number in range(50)))
            await until(lambda: len(node.calls(Enqueue)) >= 2)
            node.is_muted = False
            jobs = await enqueuing
            assert [len(call.jobs) for call in node.calls(Enqueue)][:4] == [1, 49, 1, 49]
            found = await client.all_jobs("add")
            assert [found.pop(job.id).params["a"] for job in jobs] == list(range(50))
            assert not found
            assert not any(job.existed for job in jobs)

    run_with_timeout(work())


def test_batching_does_not_change_the_order_of_client_calls(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            job_options: list[dict[str, Any]] = [{}, {}, {}, {"id": "own"}, {}, {"priority": 1}, {}]
            enqueues = [client.enqueue("add", {"a": number}, **item) for number, item in enumerate(job_options)]
            *_, length = await asyncio.gather(*enqueues, job_count(client, "global"))
            sent = [[codec.decode(data)["a"] for _, data in call.jobs] for call in node.calls(Enqueue)]
            assert (sent, length) == ([[0], [1, 2], [3], [4], [5], [6]], 7)

    run_with_timeout(work())


def test_batched_request_is_cancelled_only_when_all_of_its_callers_have_cancelled(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            node.is_muted = True
            callers = [asyncio.ensure_future(client.enqueue("add")) for _ in range(3)]
            await until(lambda: len(node.calls(Enqueue)) >= 2)
            callers[1].cancel()
            callers[0].cancel()
            await until(lambda: AbandonRequest(1) in node.received)
            assert not callers[2].done()
            callers[2].cancel()
            await until(lambda: AbandonRequest(2) in node.received)

    run_with_timeout(work())


def test_closing_the_client_waits_until_each_batched_job_is_accepted_or_rejected(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir, limits=Limits(jobs_max=3)) as node:
            async with Client(CLUSTER) as client:
                enqueuing = asyncio.gather(*(client.enqueue("add") for _ in range(5)), return_exceptions=True)
                await asyncio.sleep(0)
            assert [type(item).__name__ for item in await enqueuing] == ["Job"] * 3 + ["QueueFull"] * 2
            assert node.engine.status.shards.jobs_count == 3

    run_with_timeout(work())


def test_non_blocking_enqueue_calls_are_sent_in_order_and_in_batches(own_runtime_dir: Path) -> None:
    async def work() -> None:
        calls = [Enqueue("add", [(JobId(number), NO_PARAMS)]) for number in range(1, 251)]
        async with manual_node(own_runtime_dir) as node:
            async with Client(CLUSTER, timeout=TIMEOUT_S) as client:
                for call in calls:
                    channel_of(client).ask_soon(call)
            assert node.calls(Enqueue) == calls
            assert node.frames_count < 10

    run_with_timeout(work())


def test_awaited_call_does_not_overtake_an_earlier_unawaited_one(own_runtime_dir: Path) -> None:
    async def work() -> None:
        calls = [Enqueue("add", [(JobId(number), NO_PARAMS)]) for number in (1, 2)]
        async with manual_node(own_runtime_dir) as node, Client(CLUSTER) as client:
            channel_of(client).ask_soon(calls[0])
            await channel_of(client).ask(calls[1])
            assert node.calls(Enqueue) == calls

    run_with_timeout(work())


def test_oversized_call_does_not_fail_other_calls(own_runtime_dir: Path) -> None:
    async def work() -> None:
        async with manual_node(own_runtime_dir), Client(CLUSTER, timeout=0.5) as client:
            names = ["add", "add", "x" * 3_000_000, "add"]
            results = await asyncio.gather(*map(client.enqueue, names), return_exceptions=True)
            assert [type(item).__name__ for item in results] == ["Job", "Job", "ParamsInvalid", "Job"]

    run_with_timeout(work())
