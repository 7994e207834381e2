"""The rules of streams on real nodes: order, cursors, withdrawal, replay, the stored output and its limits."""

from __future__ import annotations

import asyncio
import contextlib
import json
import threading
from datetime import UTC, datetime
from functools import partial

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.streams import Page, values_of
from tests.support.waiting import PATIENCE_S, until
from zhero._dashboard.messages import Request
from zhero._dashboard.site import Dashboard
from zhero._runtime.driver.node_channel import NodeChannel
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

KIB = 1024
go = zhero.Message("go", int)


@zhero.step
async def say(*words: str) -> int:
    for word in words:
        zhero.emit(word)
    return len(words)


@zhero.task
async def speak(words: list[object], result: object = None) -> object:
    for word in words:
        zhero.emit(word)
    return result


@zhero.task
async def talk() -> str:
    zhero.emit("a")
    await say("b", "c")
    zhero.emit("d")
    try:
        await go.receive()
    finally:
        zhero.emit("e")
    await say("f")
    return "done"


async def until_suspended(job: zhero.Job[object]) -> None:
    async def is_suspended() -> bool:
        return (await job.view()).is_suspended

    await until(is_suspended)


async def has_state(job: zhero.Job[object], state: str) -> bool:
    return (await job.view()).state == state


# --- rule 1: live parts -----------------------------------------------------------------------------------------------


async def test_parts_reach_readers_on_other_nodes_and_clients_while_the_job_runs():
    gate = asyncio.Event()

    @zhero.task
    async def slow():
        zhero.emit("a")
        await gate.wait()
        zhero.emit("b")

    async with zhero.Node([slow]) as worker, zhero.Node([], workers=0) as other, zhero.Client() as client:
        await until(lambda: has_members(other, 2))
        job = await worker.enqueue(slow, id="order/1")
        pages = [Page(stream) for stream in (job.stream(), other.stream("order/1"), client.stream("order/1"))]
        for page in pages:
            await page.shows("a")
        gate.set()
        assert [await page.end() for page in pages] == [["a", "b"]] * 3
        assert [page.reset_count for page in pages] == [0] * 3


async def has_members(hub: zhero.Hub, count: int) -> bool:
    return len((await hub.status()).members) == count


async def test_stalled_and_vanished_readers_neither_slow_nor_cancel_the_job():
    gate = asyncio.Event()

    @zhero.task
    async def flood():
        zhero.emit(0)
        await gate.wait()
        for number in range(1, 50_000):
            zhero.emit(number)
        return "done"

    async with zhero.Node([flood]) as node:
        job = await flood.enqueue()
        stalled, closed, cancelled = job.stream(), job.stream(), Page(job.stream())
        assert (await anext(stalled)).value == (await anext(closed)).value == 0
        await closed.aclose()
        await cancelled.shows(0)
        await cancelled.leave()
        async with zhero.Client() as client:
            vanished = Page(client.stream(job.id))
            await vanished.shows(0)
        with pytest.raises(zhero.NotRunning):
            await vanished.end()
        gate.set()
        assert await node.result(job.id, PATIENCE_S) == "done"
        assert [part.value async for part in stalled] == [*range(1, 50_000)]


async def test_readers_of_one_process_share_their_requests(monkeypatch):
    gate, end, ask, calls = asyncio.Event(), asyncio.Event(), NodeChannel.ask, []

    @zhero.task
    async def slow():
        zhero.emit("a")
        await gate.wait()
        zhero.emit("b")
        await end.wait()

    async with TestNode([slow], workers=100):
        pages = [Page((await slow.enqueue()).stream()) for _ in range(100)]
        for page in pages:
            await page.shows("a")
        monkeypatch.setattr(NodeChannel, "ask", lambda *it: calls.append(it) or ask(*it))
        gate.set()
        for page in pages:
            await page.shows("a", "b")
        assert len(calls) < 50
        end.set()
        await asyncio.gather(*[page.end() for page in pages])


async def test_job_reads_the_stream_of_another_job_with_one_worker():
    @zhero.task
    async def on_loop():
        return await values_of((await speak.enqueue(["a", "b"])).stream())

    @zhero.task
    def in_thread():
        return [part.value for part in speak.enqueue_sync(["c"]).stream_sync()]

    async with zhero.Node([speak, on_loop, in_thread], workers=1):
        assert await (await on_loop.enqueue()).result(PATIENCE_S) == ["a", "b"]
        assert await (await in_thread.enqueue()).result(PATIENCE_S) == ["c"]


async def test_stream_sync_yields_the_parts_of_a_running_thread():
    gate = threading.Event()

    @zhero.task
    def slow():
        zhero.emit("a")
        assert gate.wait(PATIENCE_S)
        zhero.emit("b")

    def read(node):
        parts = node.stream_sync(slow.enqueue_sync().id)
        assert next(parts).value == "a"
        gate.set()
        return [part.value for part in parts]

    async with zhero.Node([slow]) as node:
        assert await asyncio.to_thread(read, node) == ["b"]


async def test_stream_sync_times_out_while_the_job_is_quiet_and_can_continue():
    def read(node, job):
        for stream in (job.stream_sync, partial(node.stream_sync, job.id)):
            with pytest.raises(TimeoutError, match="no part"):
                next(stream(after=cursor, timeout="10ms"))
            with pytest.raises(zhero.ParamsInvalid, match="timeout"):
                stream(timeout=[1])
        go.send_sync(job.id, 1)
        return [part.value for part in job.stream_sync(after=cursor, timeout=PATIENCE_S)]

    async with zhero.Node([talk]) as node:
        job = await talk.enqueue()
        async with contextlib.aclosing(job.stream()) as parts:
            cursor = await anext(part.cursor async for part in parts if part.value == "d")
        assert await asyncio.to_thread(read, node, job) == ["e", "f"]


@pytest.mark.parametrize("method", variants(["stream_sync", "follow_sync"], in_ci=["stream_sync"]))
async def test_job_that_reads_a_quiet_stream_ends_when_it_is_cancelled(method):
    has_begun = threading.Event()

    @zhero.task
    def reader():
        items = getattr(speak.options(run_in=3600).enqueue_sync([]), method)()
        has_begun.set()
        return len([*items])

    async with zhero.Node([speak, reader], workers=1):
        job = await reader.enqueue()
        await until(has_begun.is_set)
        await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await job.result(PATIENCE_S)
        assert await (await speak.enqueue([], "free")).result(PATIENCE_S) == "free"


# --- rules 2 and 4: replay, withdrawal and reset ----------------------------------------------------------------------


async def test_replay_emits_the_saved_parts_without_running_the_step():
    calls = []

    @zhero.step
    async def outer(word):
        calls.append(word)
        zhero.emit(word)
        await say("nested")

    @zhero.task
    async def replayed():
        await outer("a")
        zhero.emit("between")
        await outer("b")

    async with TestNode([replayed], replay=True):
        job = await replayed.enqueue()
        assert await values_of(job.stream()) == ["a", "nested", "between", "b", "nested"]
        assert (await job.view()).attempt > 2
        assert calls == ["a", "b"]


async def test_failed_try_of_a_step_is_withdrawn_and_parallel_parts_stay():
    gate, has_failed, tries = asyncio.Event(), asyncio.Event(), []

    @zhero.step(retries=1, backoff=0.001, key=())
    async def flaky():
        tries.append(None)
        zhero.emit(f"try {len(tries)}")
        if len(tries) == 1:
            await gate.wait()
            raise OSError
        has_failed.set()

    @zhero.step(key=())
    async def beside():
        await until(lambda: tries)
        zhero.emit("beside")
        await has_failed.wait()

    @zhero.task
    async def both():
        await asyncio.gather(flaky(), beside())
        await go.receive()

    async with zhero.Node([both]):
        page = Page((job := await both.enqueue()).stream())
        await page.shows("try 1", "beside")
        gate.set()
        await page.shows("beside", "try 2")
        assert page.reset_count == 1
        await until_suspended(job)
        await go.send(job.id, 1)
        assert sorted(await page.end()) == ["beside", "try 2"]
        assert page.values == await values_of(job.stream())


async def test_failed_attempt_is_withdrawn_only_when_the_retry_replaces_it():
    gate = asyncio.Event()

    @zhero.task(retries=1, backoff=3600)
    async def flaky():
        await say("saved")
        zhero.emit(f"attempt {zhero.current().attempt}")
        if zhero.current().attempt == 1:
            await gate.wait()
            raise OSError

    async with zhero.Node([flaky]):
        page = Page((job := await flaky.enqueue()).stream())
        await page.shows("saved", "attempt 1")
        gate.set()
        await until(lambda: has_state(job, "delayed"))
        await (later := Page(job.stream())).shows("saved", "attempt 1")
        assert page.values == later.values
        await job.wake()
        assert await page.end() == await later.end() == ["saved", "attempt 2"]
        assert page.reset_count == 1


async def test_reader_is_reset_if_the_clean_run_emits_nothing():
    gate = asyncio.Event()

    @zhero.task(retries=1, backoff=0.001)
    async def flaky():
        if zhero.current().attempt == 1:
            zhero.emit("wrong")
            await gate.wait()
            raise OSError

    async with zhero.Node([flaky]):
        async with contextlib.aclosing((job := await flaky.enqueue()).stream()) as parts:
            cursor = (await anext(parts)).cursor
        gate.set()
        await job.result(PATIENCE_S)
        assert [(part.value, part.reset) async for part in job.stream(after=cursor)] == [(None, True)]


async def test_retry_from_a_step_withdraws_the_parts_of_the_repeated_steps():
    answers = ["bad", "good"]

    @zhero.step
    async def ask():
        zhero.emit(answer := answers.pop(0))
        return answer

    @zhero.task(retries=0)
    async def checked():
        zhero.emit("start")
        await say("first")
        answer = await ask()
        await zhero.sleep(60)
        assert answer == "good"

    async with TestNode([checked]) as node:
        job = await checked.enqueue()
        await node.advance(60)
        await node.pause(checked)
        await node.retry(job.id, from_step=2)
        await (page := Page(job.stream())).shows("start", "first", "bad")
        await node.resume(checked)
        await node.advance(60)
        assert await page.end() == ["start", "first", "good"]


# --- rule 3: cursors --------------------------------------------------------------------------------------------------


async def test_cursor_continues_in_another_process_and_another_run():
    async with zhero.Node([talk]), zhero.Client() as client:
        job = await talk.enqueue()
        async with contextlib.aclosing(job.stream()) as parts:
            cursors = [(await anext(parts)).cursor for _ in "abcd"]
        await go.send(job.id, 1)
        await job.result(PATIENCE_S)
        for count, cursor in enumerate(cursors, 1):
            assert [part.value async for part in client.stream(job.id, after=cursor)] == [*"abcdef"[count:]]


async def test_cursor_after_other_parts_causes_a_reset():
    async with TestNode([speak]):
        first, second = await speak.enqueue(["x", "b"]), await speak.enqueue(["a", "b", "c"])
        cursor = [part.cursor async for part in first.stream()][-1]
        reset, *parts = [part async for part in second.stream(after=cursor)]
        assert (reset.reset, reset.value) == (True, None)
        assert [(part.value, part.reset) for part in parts] == [("a", False), ("b", False), ("c", False)]
        assert [part async for part in second.stream(after=reset.cursor)] == parts


# --- rule 5: the record and the result --------------------------------------------------------------------------------


async def test_suspension_resets_no_reader_and_a_late_reader_gets_the_output_from_the_record():
    async with TestNode([talk]):
        early = Page((job := await talk.enqueue()).stream())
        await early.shows(*"abcd")
        await until_suspended(job)
        await (late := Page(job.stream())).shows(*"abcd")
        await go.send(job.id, 1)
        assert await early.end() == await late.end() == [*"abcdef"]
        assert early.reset_count == late.reset_count == 0
        assert [step.name for step in (await job.view()).steps] == ["say", "go", "say"]


async def test_reader_is_not_reset_while_a_run_is_still_replaying():
    has_started, gate = asyncio.Event(), asyncio.Event()

    @zhero.task
    async def slow_replay():
        if zhero.current().attempt > 1:
            has_started.set()
            await gate.wait()
        await say("a", "b")
        await go.receive()

    async with TestNode([slow_replay]):
        await until_suspended(job := await slow_replay.enqueue())
        await go.send(job.id, 1)
        await has_started.wait()
        await (page := Page(job.stream())).shows("a", "b")
        gate.set()
        assert (await page.end(), page.reset_count) == (["a", "b"], 0)


async def test_every_consumer_of_a_result_gets_the_plain_value():
    @zhero.task
    async def double(value):
        zhero.emit("doubling")
        return 2 * value

    @zhero.task(scope="all")
    async def everywhere():
        zhero.emit("here")
        return 5

    words = ["x" * 2000, {"at": datetime(2030, 1, 1, tzinfo=UTC), "pair": (1, b"\xff")}, None]
    async with zhero.Node([speak, double, everywhere]) as node, zhero.Client() as client:
        job = await speak.enqueue(words, {"n": 1})
        assert await job.result() == await client.result(job.id) == (await job.view()).result == {"n": 1}
        assert await values_of(client.stream(job.id)) == words
        assert [*(await (await everywhere.enqueue()).result()).results().values()] == [5]
        flow = zhero.Flow("words")
        flow.add(double, flow.map(double, flow.add(speak, words, [1, 2])))
        assert await (root := await flow.enqueue()).result(PATIENCE_S) == [2, 4, 2, 4]
        assert await values_of(node.stream(root.id)) == ["doubling"]


async def test_job_of_a_broadcast_has_a_stream_while_it_runs():
    gate, ids = asyncio.Event(), []

    @zhero.task(scope="all")
    async def everywhere():
        ids.append(zhero.current().job_id)
        zhero.emit("a")
        await gate.wait()
        zhero.emit("b")

    async with zhero.Node([everywhere]) as node:
        job = await everywhere.enqueue()
        await (page := Page(node.stream((await until(lambda: ids))[0]))).shows("a")
        gate.set()
        assert (await page.end(), await values_of(job.stream())) == (["a", "b"], [])


async def test_output_expires_with_the_result():
    @zhero.task(result_ttl=0.2)
    async def brief():
        zhero.emit("a")

    async def is_gone():
        try:
            assert await values_of(job.stream()) == ["a"]
        except zhero.JobNotFound:
            return True

    async with zhero.Node([brief]):
        job = await brief.enqueue()
        await until(is_gone)


async def test_connected_reader_gets_the_end_of_a_job_that_keeps_no_result():
    gate = asyncio.Event()

    @zhero.task(result_ttl=0)
    async def forgotten():
        zhero.emit("a")
        await gate.wait()
        zhero.emit("b")

    async with zhero.Node([forgotten]):
        await (page := Page((await forgotten.enqueue()).stream())).shows("a")
        gate.set()
        assert await page.end() == ["a", "b"]


@pytest.mark.parametrize("result_kib", variants([1023, 3000], in_ci=[3000]))
async def test_large_result_with_large_output_reaches_other_processes(result_kib):
    @zhero.task
    async def large():
        zhero.emit("o" * (900 * KIB))
        zhero.emit("p" * (124 * KIB - 10))
        return "r" * (result_kib * KIB)

    async with zhero.Node([large]), zhero.Node([], workers=0) as other, zhero.Client() as client:
        await until(lambda: has_members(other, 2))
        job = await other.enqueue(large)
        for hub in (other, client):
            assert len(await hub.result(job.id, PATIENCE_S)) == result_kib * KIB
            page = Page(hub.stream(job.id))
            with pytest.raises(zhero.OutputTruncated) if result_kib == 1023 else contextlib.nullcontext():
                await page.end()
            assert len(page.values) == (1 if result_kib == 1023 else 2)


async def test_export_and_import_keep_the_output_of_suspended_jobs_and_of_workflow_steps(tmp_path):
    @zhero.task
    async def after_message(value):
        return value + await go.receive()

    async with zhero.Node([talk, speak, after_message]) as node:
        await until_suspended(await talk.options(id="talk").enqueue())
        flow = zhero.Flow("words")
        flow.add(after_message, flow.add(speak, ["step"], 40))
        root = await flow.enqueue()
        await until(lambda: suspended_count(node, 2))
        first, second = [step.id for step in (await node.workflow(root.id)).steps]
        await node.export_jobs(tmp_path / "jobs.jsonl")
    assert json.loads((tmp_path / "jobs.jsonl").read_text().splitlines()[0])["version"] == 4
    async with zhero.Node([talk, speak, after_message]) as node:
        await node.import_jobs(tmp_path / "jobs.jsonl")
        await (page := Page(node.stream("talk"))).shows(*"abcd")
        assert await values_of(node.stream(first)) == ["step"]
        await go.send("talk", 1)
        await go.send(second, 2)
        assert await page.end() == [*"abcdef"]
        assert await node.result(root.id, PATIENCE_S) == 42


async def suspended_count(node: zhero.Node, count: int) -> bool:
    return len(await node.all_jobs(stage="suspended")) == count


# --- rule 6: the end --------------------------------------------------------------------------------------------------


async def test_stream_of_a_failed_job_ends_with_its_last_output_and_its_error():
    gate = asyncio.Event()

    @zhero.task(retries=0)
    async def broken():
        await say("saved")
        zhero.emit("unsaved")
        await gate.wait()
        raise ValueError("no luck")

    async with zhero.Node([broken]):
        await (early := Page((job := await broken.enqueue()).stream())).shows("saved", "unsaved")
        gate.set()
        for open_page in (lambda: early, lambda: Page(job.stream())):
            with pytest.raises(zhero.JobFailed, match="ValueError: no luck"):
                await (page := open_page()).end()
            assert page.values == ["saved", "unsaved"]


async def test_stream_of_a_cancelled_job_keeps_its_parts_and_raises():
    @zhero.task
    async def endless():
        zhero.emit("a")
        await asyncio.Event().wait()

    async with zhero.Node([endless]):
        await (page := Page((job := await endless.enqueue()).stream())).shows("a")
        await job.cancel()
        with pytest.raises(zhero.JobCancelled):
            await page.end()
        assert page.values == ["a"]


async def test_stream_waits_for_a_delayed_job_and_is_empty_without_parts():
    async with TestNode([speak]) as node:
        pages = [Page((await speak.options(run_in=3600).enqueue(words)).stream()) for words in (["a"], [])]
        await node.advance(3600)
        assert [await page.end() for page in pages] == [["a"], []]


# --- rule 7: limits and sensitive values ------------------------------------------------------------------------------


async def test_parts_above_the_limit_are_dropped_and_the_job_succeeds():
    async with TestNode([speak]):
        job = await speak.enqueue(["a" * (600 * KIB), "b" * (400 * KIB), "c" * (30 * KIB), "d"], "done")
        with pytest.raises(zhero.OutputTruncated, match="first 2 parts"):
            await (page := Page(job.stream())).end()
        assert [value[0] for value in page.values] == ["a", "b"]
        assert await job.result() == "done"


async def test_number_of_parts_is_limited(monkeypatch):
    monkeypatch.setattr("zhero._runtime.executor.output.OUTPUT_MAX_COUNT", 3)
    async with TestNode([speak]):
        with pytest.raises(zhero.OutputTruncated):
            await (page := Page((await speak.enqueue([1, 2, 3, 4])).stream())).end()
        assert page.values == [1, 2, 3]


@pytest.mark.parametrize("fails", variants([False, True], in_ci=[True]))
async def test_truncation_by_a_step_is_replayed_unless_its_try_has_failed(fails):
    @zhero.step
    async def flood():
        zhero.emit("a")
        zhero.emit("b" * (1024 * KIB))
        if fails:
            raise OSError

    @zhero.task
    async def flooding():
        with contextlib.suppress(OSError):
            await flood()
        await say("c")

    async with TestNode([flooding], replay=True):
        page = Page((await flooding.enqueue()).stream())
        with contextlib.nullcontext() if fails else pytest.raises(zhero.OutputTruncated):
            await page.end()
        assert page.values == (["c"] if fails else ["a"])


async def test_parts_of_steps_count_towards_the_record():
    @zhero.step
    async def large(emits):
        zhero.emit("p" * (600 * KIB) if emits else "")
        return "r" * (600 * KIB)

    @zhero.task
    async def filling(emits):
        await large(emits)

    async with TestNode([filling]):
        await (await filling.enqueue(False)).result()
        with pytest.raises(zhero.JobFailed, match="RecordFull"):
            await (await filling.enqueue(True)).result()


async def test_sensitive_arguments_and_the_results_of_sensitive_steps_are_redacted():
    @zhero.step(sensitive=True)
    async def log_in():
        await say("got session-456")
        return "session-456"

    @zhero.task(sensitive=["token"])
    async def secretive(token):
        zhero.emit(f"using {token}")
        session = await log_in()
        await say(f"with {session}")
        zhero.emit({"headers": [{"auth": token.encode()}, session]})
        zhero.emit({1: ("public", 2)})

    async with TestNode([secretive], replay=True):
        values = await values_of((await secretive.enqueue("token-123")).stream())
    assert values[:3] == ["using (hidden)", "(hidden)", "with (hidden)"]
    assert values[3:] == [{"headers": [{"auth": "b'(hidden)'"}, "(hidden)"]}, {1: ("public", 2)}]


# --- rule 8: the dashboard --------------------------------------------------------------------------------------------


async def test_dashboard_has_the_output_of_running_suspended_and_finished_jobs():
    gate = asyncio.Event()

    @zhero.task
    async def long():
        for number in range(100_000):
            zhero.emit(f"{number} ")
        await gate.wait()

    async def output_of(job_id):
        response = await Dashboard(node, lambda _: "ann").handle(Request("GET", "/api/output", {"id": job_id}))
        return json.loads(response.body)

    async with TestNode([talk, long]) as node:
        await until_suspended(job := await talk.options(id="talk").enqueue())
        assert (await output_of("talk"))["text"] == "abcd"
        await go.send("talk", 1)
        await job.result(PATIENCE_S)
        assert (await output_of("talk"))["text"] == "abcdef"
        assert (await output_of("unknown"))["text"] == ""
        async with contextlib.aclosing((job := await long.enqueue()).stream()) as parts:
            await anext(parts)
        shown = await output_of(job.id)
        gate.set()
        assert (shown["text"][-12:], len(shown["text"]), shown["is_cut"]) == ("99998 99999 ", 20_000, True)


# --- Continue ---------------------------------------------------------------------------------------------------------


async def test_reader_stays_through_continue_and_gets_the_last_parts_of_each_generation():
    @zhero.task
    async def rounds(number=0):
        await say("same")
        if number in (0, 3):
            await go.receive(key=number)
        zhero.emit(number)
        if number < 3:
            raise zhero.Continue(number=number + 1)

    async with TestNode([rounds]):
        page = Page((job := await rounds.enqueue()).stream())
        await until_suspended(job)
        await page.shows("same")
        await go.send(job.id, 1, key=0)
        await until(lambda: page.reset_count == 3)
        await go.send(job.id, 1, key=3)
        assert await page.end() == ["same", 3] == await values_of(job.stream())
        assert page.withdrawn == [["same", 0], ["same", 1], ["same", 2]]


async def test_reader_gets_the_generations_that_end_just_before_the_job():
    @zhero.task
    async def rounds(number=0):
        if number == 2:
            return
        zhero.emit(number)
        if number == 0:
            await go.receive()
        zhero.emit("last")
        raise zhero.Continue(number=number + 1)

    async with TestNode([rounds]):
        parts = (job := await rounds.enqueue()).stream()
        assert (await anext(parts)).value == 0
        await go.send(job.id, 1)
        await job.result(PATIENCE_S)
        assert ["reset" if part.reset else part.value async for part in parts] == ["last", "reset", 1, "last", "reset"]


# --- wrong input ------------------------------------------------------------------------------------------------------


async def test_wrong_arguments_raise_at_the_call():
    @zhero.task
    async def unencodable():
        with pytest.raises(zhero.ParamsInvalid, match="part"):
            zhero.emit({"file": object()})
        zhero.emit("after")

    async with TestNode([unencodable]) as node:
        job = await unencodable.enqueue()
        assert await values_of(job.stream()) == ["after"]
        for after in ("5", "1-zz", "-1-" + "0" * 16, None, 3):
            with pytest.raises(zhero.ParamsInvalid, match="not a valid cursor"):
                job.stream(after=after)
            with pytest.raises(zhero.ParamsInvalid, match="not a valid cursor"):
                node.stream_sync(job.id, after=after)
        with pytest.raises(TypeError, match="job id must be a string"):
            node.stream(job)
        with pytest.raises(zhero.NotRunning, match="would block the event loop"):
            job.stream_sync()
        for unknown in ("unknown", "0" * 31 + "1"):
            with pytest.raises(zhero.JobNotFound):
                await values_of(node.stream(unknown))


async def test_emit_needs_a_job_or_a_direct_call():
    with pytest.raises(zhero.NotRunning, match="outside a job"):
        zhero.emit("a")
    assert await speak.run(["a"], 1) == 1
