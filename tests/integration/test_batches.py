"""Batch tasks on one node: how calls are formed, and what becomes of each job."""

import asyncio
import threading
from typing import Annotated

import pytest

import zhero
from tests.integration.batch_tasks import BY_SHOP, EXECUTORS, GATE, INDEX, ONCE, PACED, SECRET, Document, tenant
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio
each_executor = pytest.mark.parametrize("executor", EXECUTORS)
HOUR = 3600


async def enqueue(task, *names):
    return await task.enqueue_many(Document(name) for name in names)


async def outcomes(jobs):
    return await asyncio.gather(*[job.result(PATIENCE_S) for job in jobs], return_exceptions=True)


async def calls_of(jobs):
    return [receipt.call for receipt in await outcomes(jobs)]


def node_for(*tasks, **settings):
    return zhero.Node(tasks, **{"durability": "memory", **settings})


@zhero.batch(name="count", size=100, wait="1h")
async def count(numbers: list[int]) -> list[int]:
    return [len(numbers)] * len(numbers)


@zhero.task
async def ordinary():
    return "done"


@each_executor
async def test_call_starts_when_it_is_full_or_its_first_job_has_waited(executor):
    task = INDEX[executor]
    async with TestNode([task]) as node:
        jobs = [await task.enqueue(Document(name)) for name in "abcde"]
        assert len(await node.advance(HOUR - 60)) == 4
        jobs += await enqueue(task, "f")
        assert await node.advance(50) == []
        assert len(await node.advance(10)) == 2
        receipts = await outcomes(jobs)
    assert [receipt.call for receipt in receipts] == [[*"abcd"]] * 4 + [[*"ef"]] * 2
    assert [receipt.job_id for receipt in receipts] == [job.id for job in jobs]


async def test_wait_counts_from_the_due_time():
    async with TestNode([count]) as node:
        await count.options(run_in=HOUR).enqueue(1)
        assert await node.advance(2 * HOUR - 10) == []
        assert len(await node.advance(11)) == 1
        await node.pause(count)
        await count.enqueue(1)
        await node.advance(HOUR + 1)
        await node.resume(count)
        assert len(await node.advance()) == 1


@each_executor
async def test_each_job_has_its_own_outcome_retries_and_history(executor):
    task = INDEX[executor]
    async with TestNode([task]) as node:
        jobs = await enqueue(task, "a", "flaky", "fail", "discard", "skip", "bad", "snooze", "b")
        await node.advance(3 * HOUR)
        first, flaky, failed, discarded, skipped, bad, snoozed, _ = await outcomes(jobs)
        assert (first.tries, flaky.tries, snoozed.tries) == (1, 2, 1)
        assert sorted(flaky.call) == ["fail", "flaky", "snooze"]
        assert [type(error) for error in (failed, discarded, bad)] == [zhero.JobFailed, *[zhero.JobDiscarded] * 2]
        assert "KeyError" in str(failed)
        assert set(await node.failed_jobs()) == {jobs[2].id, jobs[3].id, jobs[5].id}
        views = [await node.job(job.id) for job in jobs]
        assert [len(view.attempts) for view in views] == [1, 2, 2, 1, 1, 1, 2, 1]
        assert (views[4].status, type(skipped)) == ("skipped", zhero.JobFailed)
        assert views[0].params == {"item": {"name": "a", "shop": 0}}


@each_executor
async def test_raised_exception_and_wrong_length_fail_all_jobs_of_the_call(executor):
    async with TestNode([INDEX[executor], ONCE[executor]]) as node:
        retried = await enqueue(INDEX[executor], "raise", "a")
        short = await enqueue(ONCE[executor], "short", "a", "b")
        await node.advance(3 * HOUR)
        assert [receipt.tries for receipt in await outcomes(retried)] == [2, 2]
        assert all("returned a list of 0 for 3 items" in str(error) for error in await outcomes(short))


@pytest.mark.release
@each_executor
async def test_jobs_with_another_context_or_key_never_share_a_call(executor):
    task = BY_SHOP[executor]
    async with TestNode([task], middleware=[zhero.Carry(tenant)]) as node:
        jobs = []
        for number, name in enumerate(["acme", "globex"] * 4):
            tenant.set(name)
            trace = {"traceparent": f"{number}", "baggage": f"sentry-trace_id={number},plan=free"}
            jobs.append(await task.options(headers=trace).enqueue(Document(f"{number}", shop=number // 4)))
        await node.advance(HOUR)
        receipts = await outcomes(jobs)
    assert ["".join(receipt.call) for receipt in receipts] == ["02", "13", "02", "13", "46", "57", "46", "57"]
    assert [receipt.tenant for receipt in receipts] == ["acme", "globex"] * 4


async def test_item_that_crashes_its_child_fails_alone_and_costs_the_others_no_retry():
    task = ONCE["process"]
    async with node_for(task):
        first, crashed, *others = await outcomes(await enqueue(task, "a", "crash", "b", "c"))
    assert isinstance(crashed, zhero.JobCrashed)
    assert [(receipt.call, receipt.tries) for receipt in (first, *others)] == [([name], 1) for name in "abc"]


@each_executor
async def test_item_that_does_not_fit_fails_alone(executor):
    task = ONCE[executor]
    async with TestNode([task]) as node:
        await node.pause(task)
        old = zhero.task(name=task.name)(lambda **arguments: None)
        node.set_tasks([old])
        stored = [{"document": {"name": "old"}}, {"item": {"title": "wrong"}}, {"name": "two", "shop": 1}]
        ids = [job.id for job in await old.enqueue_many(stored)]
        node.set_tasks([task])
        jobs = [*[await task.get_job(job_id) for job_id in ids], *await enqueue(task, "new")]
        await node.resume(task)
        await node.advance(HOUR)
        converted, unfit, two, new = await outcomes(jobs)
    assert sorted(converted.call) == sorted(new.call) == ["new", "old"]
    assert "ParamsInvalid" in str(unfit)
    assert "exactly one argument" in str(two)


async def test_item_without_a_usable_key_fails_alone():
    @zhero.batch(size=2, key=lambda item: item["shop"])
    async def stock(items: list[dict]) -> None: ...

    async with node_for(stock):
        jobs = await stock.enqueue_many([{"shop": 1}, {}, {"shop": []}, {"shop": 1}])
        first, missing, unhashable, last = await outcomes(jobs)
    assert first is last is None
    assert "KeyError" in str(missing)
    assert "not hashable" in str(unhashable)


@each_executor
async def test_errors_and_logs_hide_the_sensitive_items_of_all_jobs(executor):
    task = SECRET[executor]
    async with TestNode([task]) as node:
        jobs = await enqueue(task, "secret-one", "fail", "secret-two", "secret-three")
        jobs += await enqueue(task, "raise", "secret-four")
        await node.advance(HOUR)
        views = [await node.job(job.id) for job in jobs]
        assert "indexing" in repr(views[0].attempts)
        assert "secret-" not in repr(([view.attempts for view in views], await outcomes([jobs[1], *jobs[4:]])))


async def test_call_uses_one_slot_and_a_collecting_call_uses_none():
    running, peak = 0, 0

    @zhero.batch(size=10, wait="1h", key=lambda number: number % 7)
    async def slow(numbers: list[int]) -> list[int]:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await asyncio.sleep(0.002)
        running -= 1
        return [len(numbers)] * len(numbers)

    async with node_for(slow, count, ordinary, workers=2):
        await count.enqueue_many(range(99))
        assert await (await ordinary.enqueue()).result(PATIENCE_S) == "done"
        assert await outcomes(await slow.enqueue_many(range(700))) == [10] * 700
    assert peak == 2


async def test_backlog_with_many_keys_runs_in_full_calls():
    @zhero.batch(size=10, wait=60, key=lambda number: number % 20)
    async def keyed(numbers: list[int]) -> list[int]:
        return [len(numbers)] * len(numbers)

    async with TestNode([keyed], workers=1) as node:
        await node.pause(keyed)
        jobs = await keyed.enqueue_many(range(400))
        await node.advance(HOUR)
        await node.resume(keyed)
        sizes = await outcomes(jobs)
    assert sizes.count(10) > 200  # A machine that stalls can end the wait for the backlog once.


async def test_calls_that_wait_behind_other_jobs_move_to_a_free_node():
    release = threading.Event()

    @zhero.task
    def block():
        release.wait(PATIENCE_S)

    @zhero.batch(size=5, wait=0.2)
    async def where(numbers: list[int]) -> list[str]:
        return [zhero.current().node.name] * len(numbers)

    async with node_for(block, where, name="busy", workers=1) as busy:
        jobs = await where.on(busy).enqueue_many(range(2))
        await block.on(busy).enqueue()
        async with node_for(where, name="free"):
            assert await outcomes(jobs) == ["free"] * 2
        release.set()


async def test_cancelled_and_duplicate_jobs_are_not_in_the_call():
    @zhero.batch(size=3, wait="1h", unique=True)
    async def echo(numbers: list[int]) -> list[list[int]]:
        return [numbers] * len(numbers)

    async with TestNode([echo]) as node:
        cancelled, kept, duplicate = [await echo.enqueue(number) for number in (1, 2, 2)]
        await node.advance()
        await cancelled.cancel()
        assert isinstance((await outcomes([cancelled]))[0], zhero.JobCancelled)
        await echo.enqueue_many([3, 4])
        assert (duplicate.id, await kept.result(PATIENCE_S)) == (kept.id, [2, 3, 4])


@pytest.mark.parametrize("where", variants([None, {"item": 1}], in_ci=[None]))
async def test_pause_holds_back_the_jobs_that_are_collected(where):
    async with TestNode([count]) as node:
        paused, _ = await count.enqueue_many([1, 2])
        await node.advance()
        await node.pause(count, where)
        assert len(await node.advance(3 * HOUR)) == (where is not None)
        await node.resume(count, where)
        await node.advance(HOUR)
        assert await paused.result(0) == (1 if where else 2)
        assert len((await node.job(paused.id)).attempts) == 1
        await count.enqueue(1)
        await node.advance()
        await node.pause(count, where)
        assert await node.cancel_waiting(count) == 1


async def test_backlog_of_a_slow_rate_is_collected_for_the_whole_wait():
    task = zhero.batch(name="paced", wait=600, rate="1/min")(count.__wrapped__)
    async with TestNode([task]) as node:
        jobs = await task.enqueue_many(range(30))
        await node.advance(HOUR)
        assert await outcomes(jobs) == [10] * 30


async def test_stored_item_of_a_wrong_built_in_type_fails_alone():
    old = zhero.task(name="count")(lambda item: None)
    async with TestNode([old]) as node:
        await node.pause(old)
        jobs = await old.enqueue_many([{"item": item} for item in (1, "x", None, 2)])
        node.set_tasks([count])
        await node.resume(count)
        await node.advance(HOUR)
        first, *wrong, last = await outcomes(jobs)
    assert first == last == 2
    assert all("an item must have the type int" in str(error) for error in wrong)


async def test_running_call_is_cancelled_only_with_its_last_job():
    began, may_end = asyncio.Event(), asyncio.Event()

    @zhero.batch(size=2)
    async def hang(numbers: list[int]) -> list[int]:
        began.set()
        zhero.current().progress(1, 2)
        await may_end.wait()
        return numbers

    async with node_for(hang) as node:
        jobs = await hang.enqueue_many([1, 2])
        await began.wait()
        for job in jobs:
            await until(lambda job=job: has_progress(node, job))
            await job.cancel()
        assert [type(error) for error in await outcomes(jobs)] == [zhero.JobCancelled] * 2
        began.clear()
        cancelled, wanted = await hang.enqueue_many([3, 4])
        await began.wait()
        await cancelled.cancel()
        may_end.set()
        assert await wanted.result(PATIENCE_S) == 4


async def has_progress(node, job):
    return (await node.job(job.id)).progress is not None


async def test_timeout_applies_to_the_call():
    @zhero.batch(size=2, timeout=0.01)
    async def hang(numbers: list[int]) -> None:
        await asyncio.Event().wait()

    async with node_for(hang):
        assert [type(error) for error in await outcomes(await hang.enqueue_many([1, 2]))] == [zhero.JobTimedOut] * 2


async def test_job_does_not_expire_because_it_waits_for_others():
    async with TestNode([count]) as node:
        job = await count.options(expires=600).enqueue(1)
        await node.advance(599)
        assert await job.result(PATIENCE_S) == 1


async def test_limit_counts_jobs_and_a_call_does_not_wait_for_more_than_it_allows(caplog):
    task = zhero.batch(name="limited", wait="1h", max_running=3)(count.__wrapped__)
    assert "a limit counts jobs and not calls" in caplog.text
    async with node_for(task):
        assert await outcomes(await task.enqueue_many(range(9))) == [3] * 9


async def test_collected_jobs_do_not_keep_the_last_permit_from_other_jobs():
    task = zhero.batch(name="keyed", wait="1h", key=lambda number: number)(count.__wrapped__)
    async with node_for(task, max_running=4):
        jobs = [await task.enqueue(number) for number in range(4)]
        assert await outcomes(jobs) == [1] * 4


async def test_full_limit_starts_only_the_calls_that_share_it():
    small = zhero.batch(name="small", wait="1h", size=2, max_running=2)(count.__wrapped__)
    other = zhero.batch(name="other", wait="1h", max_running=1_000)(count.__wrapped__)
    async with TestNode([small, other]) as node:
        await other.enqueue(1)
        await small.enqueue_many([1, 2])
        assert [event.name for event in await node.advance(60)] == ["small"] * 2


async def test_lowering_a_limit_starts_the_calls_that_hold_its_permits():
    task = zhero.batch(name="limited", wait="1h", max_running=200)(count.__wrapped__)
    async with node_for(task) as node:
        jobs = await task.enqueue_many(range(3))
        await until(lambda: are_assigned(node, 3))
        await node.set_limit(task, running=3)
        assert await outcomes(jobs) == [3] * 3


async def test_calls_with_a_rate_do_not_pile_up_while_a_child_starts(tmp_path, monkeypatch):
    gate = tmp_path / "gate"
    gate.touch()
    monkeypatch.setenv(GATE, str(gate))
    async with node_for(PACED) as node:
        jobs = await enqueue(PACED, *map(str, range(16)))
        await until(lambda: assigned_count(node))
        await asyncio.sleep(0.5)  # Without the rule, the rate would release all jobs in this time.
        assert await assigned_count(node) <= 8
        gate.unlink()
        assert not any(isinstance(receipt, Exception) for receipt in await outcomes(jobs))


async def assigned_count(node):
    return sum(job.node is not None for job in (await node.all_jobs()).values())


async def test_override_of_a_limit_changes_the_size_of_calls():
    task = zhero.batch(name="limited", size=6, wait="1h", max_running=2)(count.__wrapped__)
    async with node_for(task) as node:
        await node.set_limit(task, running=6)
        assert await outcomes(await task.enqueue_many(range(12))) == [6] * 12
        await node.reset_limit(task)
        assert await outcomes(await task.enqueue_many(range(4))) == [2] * 4


@pytest.mark.release
@each_executor
@pytest.mark.parametrize("has_journal", variants([False, True], in_ci=[True]))
async def test_stop_runs_the_collected_jobs(executor, has_journal, tmp_path):
    task = INDEX[executor]
    settings = {"durability": "process", "data_dir": tmp_path} if has_journal else {}
    async with node_for(task, workers=0) as keeper:
        async with node_for(task, **settings):
            jobs = await enqueue(task.on(keeper), "a", "b")
            await until(lambda: are_assigned(keeper, 2))
        assert await calls_of(jobs) == [["a", "b"]] * 2


async def are_assigned(node, count):
    return [job.node is not None for job in (await node.all_jobs()).values()] == [True] * count


async def test_stop_without_time_returns_the_running_and_the_collected_jobs():
    @zhero.batch(size=2, wait="1h")
    async def where(numbers: list[int]) -> list[tuple[str, int]]:
        if (name := zhero.current().node.name) == "first":
            await asyncio.Event().wait()
        return [(name, job.tries) for job in zhero.current().batch]

    async with node_for(where, workers=0) as keeper:
        async with node_for(where, name="first", workers=2, drain_timeout=0):
            jobs = await where.on(keeper).enqueue_many(range(3))
            await until(lambda: are_assigned(keeper, 3))
        async with node_for(where, name="second"):
            await until(lambda: are_assigned(keeper, 1))
        assert await outcomes(jobs) == [("second", 1)] * 3


@pytest.mark.release
@pytest.mark.parametrize(
    "queues", variants([{}, {"queues": {"default": 2, "other": 1}}], in_ci=[{}]), ids=["one pool", "two pools"]
)
async def test_calls_are_full_with_several_workers_and_primaries(queues):
    async with node_for(count, **queues) as one, node_for(count, **queues) as two, node_for(count, **queues) as three:
        nodes = (one, two, three)
        await until(lambda: all(len(node.members()) == 3 for node in nodes))
        for node in nodes:  # Until a node knows the tasks of all others, it can choose another collector.
            await outcomes(await count.on(node).enqueue_many(range(100)))
        single = [await count.on(nodes[number % 3]).enqueue(number) for number in range(100)]
        assert await outcomes(single) == [100] * 100
        assert await outcomes(await count.on(two).enqueue_many(range(5_000))) == [100] * 5_000


async def test_items_can_be_workflow_steps_and_child_jobs():
    @zhero.task
    async def numbers():
        return [1, 2, 3]

    @zhero.task
    async def parent():
        return await asyncio.gather(*map(count.invoke, range(2)))

    async with TestNode([numbers, count, parent]) as node:
        flow = zhero.Flow("counted")
        flow.map(count, flow.add(numbers))
        handle = await flow.enqueue()
        await node.advance(HOUR + 1)
        assert await handle.result(PATIENCE_S) == [3, 3, 3]
        job = await parent.enqueue()
        await node.advance(HOUR + 60)
        assert await job.result(PATIENCE_S) == [2, 2]


async def test_inline_node_and_run_do_not_wait():
    async with TestNode([count], inline=True):
        assert [await job.result(0) for job in await count.enqueue_many([1, 2])] == [2, 2]
    assert (await count.run(7), await count([7, 8])) == (1, [2, 2])
    assert INDEX["thread"].run(Document("a")).call == ["a"]
    with pytest.raises(KeyError):
        INDEX["thread"].run(Document("fail"))


async def test_dependencies_are_resolved_once_for_a_call_and_see_a_wrong_length():
    fastapi, endings = pytest.importorskip("fastapi"), []

    def session():
        try:
            yield "session"
        except zhero.TaskInvalid:
            endings.append("rollback")
            raise
        endings.append("commit")

    @zhero.batch(size=2)
    async def save(numbers: list[int], db: Annotated[str, fastapi.Depends(session)]) -> list[str]:
        return [db] * numbers[0]

    async with node_for(save):
        assert await outcomes(await save.enqueue_many([2, 2])) == ["session"] * 2
        await outcomes(await save.enqueue_many([1, 1]))
    assert endings == ["commit", "rollback"]


@zhero.step
async def durable(): ...


async def continues():
    raise zhero.Continue(item=1)


async def emits():
    zhero.emit(1)


@pytest.mark.parametrize(
    "operation",
    variants([durable, continues, emits, lambda: zhero.sleep(1), lambda: zhero.current().save(1)], in_ci=[durable]),
)
async def test_operation_of_a_single_job_is_refused_in_a_call(operation):
    @zhero.batch(size=1)
    async def misuse(numbers: list[int]) -> None:
        await operation()

    async with TestNode([misuse]):
        with pytest.raises(zhero.JobFailed, match="a batch task cannot use"):
            await (await misuse.enqueue(1)).result(PATIENCE_S)
