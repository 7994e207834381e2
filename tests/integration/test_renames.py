"""The task option `renamed_from`, with real nodes, journals and clients."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.anyio


@dataclass
class Receipt:
    order: int


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the warnings, except those about a stall. A garbage collection in a busy test process can cause one."""
    texts = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [text for text in texts if not text.startswith(("event loop blocked", "event loop resumed"))]


def old_and_new(**options: Any) -> tuple[zhero.Task, zhero.Task]:
    @zhero.task(**options)
    async def send_mail(order: int, colour: str = "red") -> str:
        return f"old {order}"

    @zhero.task(renamed_from="send_mail", **options)
    async def send_receipt(order: int, colour: str = "red") -> str:
        return f"new {order}"

    return send_mail, send_receipt


@zhero.task(executor="process", renamed_from=["resize", "scale"])
def shrink(order: int) -> Receipt:
    return Receipt(order)


@zhero.task(executor="process")
def resize(order: int) -> Receipt:
    return Receipt(-order)


async def test_old_code_runs_jobs_with_the_new_name_after_a_rollback(tmp_path: Path) -> None:
    old, new = old_and_new(unique=zhero.Unique(by="order", then="replace"))
    async with zhero.Node(tasks=[new, shrink], data_dir=tmp_path):
        jobs = [await task.options(run_in=3600).enqueue(1) for task in (new, shrink)]
        replaced = await new.options(run_in=3600).enqueue(2)
    async with zhero.Node(tasks=[old, resize], data_dir=tmp_path) as node:
        assert (await old.enqueue(2, "blue")).id == replaced.id
        assert [await node.wake(job.id) for job in jobs] == [True, True]
        results = [await node.result(job.id, PATIENCE_S) for job in (*jobs, replaced)]
        assert results == ["old 1", {"order": -1}, "old 2"]


async def test_jobs_from_a_journal_run_under_the_new_code(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    done: list[object] = []

    @zhero.task
    async def alert(job_id: str) -> None: ...

    @zhero.task(retries=1, backoff=3600, on_failure=alert)
    async def send_mail(order: str) -> str:
        raise zhero.Discard("no") if order == "failed" else OSError("later")

    @zhero.task(renamed_from="alert")
    async def page(job_id: str) -> None:
        done.append(job_id)

    @zhero.task(renamed_from="send_mail")
    async def send_receipt(order: str) -> str:
        done.append(order)
        return order

    async with zhero.Node(tasks=[send_mail], data_dir=tmp_path, queues={"default": 1}) as node:
        await node.pause(alert)
        failed, retrying = await send_mail.enqueue("failed"), await send_mail.enqueue("retrying")
        await until(lambda: node.failed_jobs())
        await until(lambda: node.all_jobs(stage="retrying"))
        delayed = await send_mail.options(run_in=3600).enqueue("delayed")
        await node.pause(send_mail)
        await send_mail.enqueue("ready")
        flow = zhero.Flow("mails")
        flow.add(send_mail, order=flow.add(send_mail, order="step"))
        await flow.enqueue()
        await node.plan("plan", send_mail, {"order": "planned"}, frequency="1s")
    caplog.clear()
    async with zhero.Node(tasks=[send_receipt, page], data_dir=tmp_path) as node:
        assert (await (await send_receipt.get_job(delayed.id)).view()).name == "send_mail"
        assert not done
        assert [await node.resume(task) for task in (send_receipt, page)] == [True, True]
        await until(lambda: failed.id in done)
        assert [await node.wake(delayed.id), await node.wake(retrying.id), await node.retry(failed.id)] == [True] * 3
        await until(lambda: {"failed", "retrying", "delayed", "ready", "planned"} <= {*done} and done.count("step") > 1)
        assert not await node.problems()
    assert [text for text in warnings_in(caplog) if "paused" not in text] == []


@pytest.mark.parametrize("owner", variants(["old", "new"], in_ci=["old"]))
async def test_old_and_new_code_share_duplicates_and_custom_ids(owner: str, caplog: pytest.LogCaptureFixture) -> None:
    old, new = old_and_new(unique="order", max_running=1)
    nodes = {"old": zhero.Node(tasks=[old]), "new": zhero.Node(tasks=[new])}
    old, new = old.on(nodes["old"]), new.on(nodes["new"])
    async with nodes[owner], nodes["new" if owner == "old" else "old"]:
        await until(lambda: all(sum(bool(member.tasks) for member in node.members()) == 2 for node in nodes.values()))
        for order, (first, second) in enumerate([(old, new), (new, old)]):
            for options in ({}, {"id": f"order-{order}"}, {"unique": True}):
                job = await first.options(run_in=3600, **options).enqueue(order)
                duplicate = await second.options(run_in=3600, **options).enqueue(order)
                assert (job.existed, duplicate.existed, duplicate.id) == (False, True, job.id)
            assert (await new.get_job(f"order-{order}")).id == f"order-{order}"
        repeated = await asyncio.gather(*[new.options(id=key).enqueue(9) for key in ("order-0", "other")])
        assert [job.existed for job in repeated] == [True, False]
        assert await (await new.enqueue(7)).result(PATIENCE_S) == "new 7"
        assert await (await old.enqueue(8)).result(PATIENCE_S) in ("old 8", "new 8")
        assert warnings_in(caplog) == []
        await nodes[owner].cancel_waiting()  # Without a journal, the last node would wait for a successor.


async def test_window_and_replacement_span_the_rename() -> None:
    old, new = old_and_new(unique=zhero.Unique(by="order", per=3600))
    async with zhero.Node(tasks=[old]) as node:
        await (await old.enqueue(1)).result(PATIENCE_S)
        node.set_tasks([new])
        assert (await new.enqueue(1)).existed
        old, new = old_and_new(unique=zhero.Unique(by="order", then="replace"))
        node.set_tasks([old])
        job = await old.options(run_in=3600).enqueue(2)
        node.set_tasks([new])
        await new.options(run_in=3600).enqueue(2, "blue")
        assert [view.params for view in (await node.all_jobs()).values()] == [{"order": 2, "colour": "blue"}]
        assert (await job.view()).params["colour"] == "blue"


async def test_old_name_follows_the_queue_and_partial_pauses_of_the_new_task() -> None:
    old, new = old_and_new()[0], old_and_new(queue="mail")[1]
    async with zhero.Node(tasks=[old]) as node:
        job = await old.options(run_in=3600).enqueue(1)
        await node.pause(old, {"colour": "red"})
        node.set_tasks([new])
        assert (await job.view()).queue_name == "mail"
        paused = await new.enqueue(2)
        assert await (await new.enqueue(3, "blue")).result(PATIENCE_S) == "new 3"
        assert (await paused.view()).state == "ready"
        assert await node.resume("send_mail", {"colour": "red"})
        assert await paused.result(PATIENCE_S) == "new 2"


@pytest.mark.slow
async def test_client_and_node_enqueue_by_an_old_name() -> None:
    async with zhero.Node(tasks=[shrink]) as node, zhero.Client() as client:
        job = await client.enqueue("resize", {"order": 1})
        assert await (await shrink.get_job(job.id)).result(PATIENCE_S) == Receipt(1)
        assert await (await node.enqueue("scale", {"order": 2})).result(PATIENCE_S) == Receipt(2)
        with pytest.raises(zhero.ParamsInvalid, match="colour"):
            await client.enqueue("resize", {"colour": 1})


async def test_inbox_job_with_the_old_name_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", str(tmp_path))
    old, new = old_and_new()
    async with zhero.Node(tasks=[old]):
        pass
    job = await asyncio.to_thread(zhero.enqueue_sync, "send_mail", {"order": 1})
    async with zhero.Node(tasks=[new]):
        assert await (await new.get_job(job.id)).result(PATIENCE_S) == "new 1"


async def test_old_name_of_a_periodic_task_enqueues_no_second_run() -> None:
    @zhero.task(cron="@yearly", renamed_from="tick")
    async def tock() -> None: ...

    async with zhero.Node(tasks=[tock]), zhero.Client() as client:
        with pytest.raises(zhero.AlreadyQueued):
            await client.enqueue("tick")
        assert await client.stop_task("tick")
        assert [(item.name, item.stopped) for item in (await client.status()).plans] == [("tock", True)]


def test_name_that_belongs_to_two_tasks_is_refused() -> None:
    old, new = old_and_new()
    rival = zhero.task(name="rival", renamed_from="send_mail")(lambda: None)
    built_in = zhero.task(name="built_in", renamed_from="runAction")(lambda: None)
    for tasks in ([old, new], [new, rival], [built_in]):
        with pytest.raises(zhero.TaskDuplicate, match="also a name of the task"):
            zhero.Node(tasks=tasks)


@pytest.mark.parametrize("value", ["same", "", 7, [None], [" a"], [*"abcdefghijk"]])
def test_invalid_earlier_name_is_refused(value: Any) -> None:
    with pytest.raises(zhero.TaskInvalid, match="renamed_from"):
        zhero.task(name="same", renamed_from=value)(lambda: None)
