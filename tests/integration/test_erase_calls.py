"""What `erase` selects, and what becomes of the jobs around the erased ones."""

import asyncio
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import zhero
from tests.support.processes import is_gone
from tests.support.seeds import variants
from tests.support.waiting import until
from zhero._model.rules.erasures import key_of_tags
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._runtime.channel import channel_of

pytestmark = pytest.mark.anyio
ACME = {"tenant": "acme"}
events = []
released = threading.Event()


@zhero.task
async def note(text: str) -> str:
    events.append(text)
    return text


@zhero.task
async def waiter(text: str) -> None:
    try:
        await zhero.sleep("1h")
    finally:
        events.append("cleanup")


@zhero.task
async def parent(depth: int, tenant: str | None = None) -> None:
    await note.invoke(f"level {depth}")
    child = waiter.options(tags={"tenant": tenant}) if tenant else waiter
    await (parent.invoke(depth - 1) if depth else child.invoke("leaf"))


@zhero.task
async def chain() -> None:
    await chain.enqueue()
    events.append("link")


def enqueue_late():
    events.append("started")
    released.wait(30)
    try:
        note.enqueue_sync("secret")
    except zhero.JobCancelled:
        events.append("refused")


@zhero.task
def stubborn(where: str) -> None:
    if where == "pool":
        with ThreadPoolExecutor(1) as pool:
            pool.submit(enqueue_late)
    elif where == "thread":
        (thread := threading.Thread(target=enqueue_late)).start()
        thread.join()
    else:
        enqueue_late()


@zhero.task
async def delegating(where: str) -> None:
    await asyncio.to_thread(enqueue_late)


@zhero.batch(size=1)
def stubborn_batch(where: list[str]) -> None:
    enqueue_late()


@zhero.task(executor="process", grace="1h")
def in_child(path: str) -> None:
    Path(path).write_text(str(os.getpid()))
    with suppress(BaseException):
        time.sleep(60)
    time.sleep(60)


inbox = zhero.Message("inbox", str, queued=True)


@zhero.task
async def report(arguments: dict) -> None: ...


@zhero.task(on_failure=report)
async def broken(text: str) -> None:
    raise zhero.Fail(text)


@pytest.fixture
async def node():
    events.clear()
    released.clear()
    async with zhero.Node(
        [note, waiter, parent, chain, stubborn, delegating, stubborn_batch, in_child, report, broken, late_sender]
    ) as node:
        yield node


async def wait_for_leaf(node):
    while not any(view.is_suspended for view in (await node.all_jobs(waiter)).values()):
        await asyncio.sleep(0.01)


async def everything(node):
    return [*(await node.all_jobs()).values(), *(await node.failed_jobs()).values(), *await node.history()]


async def test_job_is_erased_with_its_descendants(node):
    job = await parent.options(id="import-1").enqueue(1)
    other = await note.enqueue("other")
    await other.result(timeout=10)
    await wait_for_leaf(node)
    assert await node.erase("import-1") == zhero.ErasureReport(3)
    assert [view.id for view in await everything(node)] == [other.id]
    with pytest.raises(zhero.ZheroError):
        await job.result(timeout=10)


async def test_parent_with_other_tags_gets_a_cancellation(node):
    job = await parent.options(tags={"tenant": "other"}).enqueue(0, "acme")
    await wait_for_leaf(node)
    assert (await node.erase(tags=ACME)).cancelled == 1
    with pytest.raises(zhero.JobFailed, match="JobCancelled"):
        await job.result(timeout=10)


async def test_jobs_that_keep_enqueueing_come_to_an_end(node):
    await chain.options(tags=ACME).enqueue()
    await node.plan("tick", note, frequency="10ms", params={"text": "tick"}, tags=ACME)
    await until(lambda: {"link", "tick"} <= {*events})
    assert not (await node.erase(tags=ACME)).silent
    assert (await everything(node), await node.plans()) == ([], [])
    assert await (await note.options(tags=ACME).enqueue("later")).result(timeout=10) == "later"


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "where", "tags"),
    [
        *[(stubborn, where, ACME) for where in ("job", "pool", "thread")],
        *[(task, "job", tags) for task in (delegating, stubborn_batch) for tags in (ACME, None)],
    ],
)
async def test_thread_that_outlives_the_call_cannot_enqueue(node, task, where, tags):
    job = await task.options(tags=ACME).enqueue(where)
    await until(lambda: events)
    await node.erase(None if tags else job.id, tags=tags)
    released.set()
    await until(lambda: len(events) > 1)
    assert (events, await everything(node)) == (["started", "refused"], [])


@zhero.task
def late_sender(job_id: str) -> None:
    events.append("started")
    released.wait(30)
    try:
        inbox.send_sync(job_id, "secret")
        events.append("sent")
    except zhero.JobCancelled:
        events.append("refused")


async def test_thread_that_outlives_the_call_cannot_send(node):
    receiver = await note.options(run_in="1h").enqueue("other tenant")
    await late_sender.options(tags=ACME).enqueue(receiver.id)
    await until(lambda: events)
    await node.erase(tags=ACME)
    released.set()
    await until(lambda: len(events) > 1)
    assert events == ["started", "refused"]


@pytest.mark.release
async def test_child_process_gets_no_grace_period(node, tmp_path):
    await in_child.options(tags=ACME).enqueue(str(file := tmp_path / "pid"))
    await until(lambda: file.exists() and file.read_text())
    await node.erase(tags=ACME)
    await until(lambda: is_gone(int(file.read_text())))


async def test_schedules_and_started_jobs_are_refused_during_the_call(node):
    call = EraseJobs([key_of_tags((("tenant", "acme"),))], 1, refuses_jobs=True)
    await channel_of(node).request(call, ErasureState)
    with pytest.raises(zhero.QueueFull, match="being erased"):
        await node.plan("tick", note, {"text": "tick"}, frequency="1h", tags=ACME)
    with pytest.raises(zhero.QueueFull, match="being erased"):
        await inbox.send("cart", "hello", start=waiter.options(tags=ACME), params={"text": "x"}, hub=node)


async def test_import_follows_an_erasure(node, tmp_path):
    async with zhero.Node([note], cluster="other") as other:
        await other.enqueue(note, {"text": "moved"}, run_in="1h", tags=ACME)
        await other.plan("tick", note, {"text": "tick"}, frequency="1h", tags=ACME)
        await other.export_jobs(tmp_path / "jobs.jsonl")
    await node.erase(tags=ACME)
    await node.import_jobs(tmp_path / "jobs.jsonl")
    await node.erase(tags={"tenant": "other"})  # Each erasure examines all jobs again.
    assert ((await node.all_jobs(note)).total, len(await node.plans())) == (1, 1)
    assert (await node.erase(tags=ACME)).cancelled == 1


async def test_failed_job_is_erased_with_its_handler(node):
    await node.pause(report)
    job = await broken.enqueue("secret")
    with pytest.raises(zhero.JobFailed):
        await job.result(timeout=10)
    assert (await node.erase(job.id)).cancelled == 2
    assert await everything(node) == []


async def test_running_workflow_is_erased_with_its_unfinished_steps(node):
    await node.pause(note)
    flow = zhero.Flow("import")
    flow.add(note, "secret")
    await node.erase((await flow.enqueue()).id)
    assert await everything(node) == []


async def test_succeeded_job_keeps_its_custom_id_so_that_it_cannot_run_twice(node):
    await (await note.options(id="charge-7", tags=ACME).enqueue("once")).result(timeout=10)
    await node.erase(tags=ACME)
    assert (await note.options(id="charge-7", tags=ACME).enqueue("once")).existed


@pytest.mark.parametrize(
    "arguments", variants([{}, {"tags": {}}, {"job_id": "x", "tags": ACME}, {"tags": {"tenant": 7}}], in_ci=[{}])
)
async def test_unclear_filter_is_refused(node, arguments):
    job = await note.options(run_in="1h", tags=ACME).enqueue("kept")
    with pytest.raises(zhero.ParamsInvalid):
        await node.erase(**arguments)
    assert (await job.view()).stage == "scheduled"
