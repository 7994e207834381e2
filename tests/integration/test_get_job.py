"""`Task.get_job`, which turns the id of a job into a typed handle in any process."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.anyio


@dataclass
class Report:
    pages: int


@zhero.task
async def export(pages: int) -> Report:
    zhero.current().progress(1, pages, "page 1")
    await asyncio.sleep(0 if pages < 100 else 3600)
    return Report(pages)


@zhero.task
async def other() -> None: ...


@zhero.task
def watch(job_id: str) -> str:
    return [*export.get_job_sync(job_id).follow_sync()][-1].state


@pytest.mark.parametrize("custom_id", variants([None, "report-7", "a" * 32, "long" * 300], in_ci=["report-7"]))
async def test_handle_has_the_result_type_before_and_after_the_job_ends(custom_id: str | None) -> None:
    async with zhero.Node(tasks=[export]), zhero.Client() as client:
        enqueued = await export.options(id=custom_id, run_in=3600).enqueue(3)
        job = await export.on(client).get_job(custom_id or enqueued.id)
        assert job.id == (custom_id or enqueued.id)
        assert await job.wake()
        assert await job.result(PATIENCE_S) == Report(3)
        assert await (await export.get_job(job.id)).result(PATIENCE_S) == Report(3)


async def test_job_of_another_task_is_not_found(tmp_path: Path) -> None:
    async with zhero.Node(tasks=[export, other], data_dir=tmp_path):
        waiting, finished = await other.options(run_in=3600).enqueue(), await other.enqueue()
        await finished.result(PATIENCE_S)
        for job in (waiting, finished):
            with pytest.raises(zhero.JobNotFound, match="belongs to the task other"):
                await export.get_job(job.id)


async def test_custom_id_selects_the_job_of_the_task() -> None:
    async with zhero.Node(tasks=[export, other]):
        await other.options(id="7").enqueue()
        with pytest.raises(zhero.JobNotFound):
            await export.get_job("7")
        await export.options(id="7").enqueue(2)
        assert await (await export.get_job("7")).result(PATIENCE_S) == Report(2)


async def test_malformed_id_raises_a_typed_error() -> None:
    async with zhero.Node(tasks=[export]):
        for text in ("", "0" * 32, "f" * 32, "../etc", "\ud800", "x" * 100_000):
            with pytest.raises(zhero.JobNotFound, match="task export has no job"):
                await export.get_job(text)
        values: list[Any] = [None, 7, b"7"]
        for value in values:
            with pytest.raises(zhero.ParamsInvalid, match="must be a string"):
                await export.get_job(value)
        with pytest.raises(zhero.NotRunning, match=r"await task\.get_job"):
            export.get_job_sync("7")


async def test_job_that_follows_another_job_frees_its_slot() -> None:
    async with zhero.Node(tasks=[export, watch], workers=1):
        followed = await export.options(run_in=0.3).enqueue(1)
        assert await (await watch.enqueue(followed.id)).result(PATIENCE_S) == "succeeded"


SCRIPT = """
import asyncio, dataclasses, sys, zhero

@dataclasses.dataclass
class Report:
    pages: int

@zhero.task
async def export(pages: int) -> Report: ...

async def main():
    print(await (await export.get_job(sys.argv[1])).result())

asyncio.run(main())
print(export.get_job_sync(sys.argv[1]).result_sync())
job = export.get_job_sync(sys.argv[2])
print(next(view.progress.text for view in job.follow_sync() if view.progress))
print(job.cancel_sync(), [*job.follow_sync()][-1].state)
"""


@pytest.mark.slow
async def test_process_without_a_node_follows_and_cancels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_CLUSTER", "lookup")
    async with zhero.Node(tasks=[export]):
        short, long = await export.enqueue(3), await export.enqueue(100)
        script = await asyncio.create_subprocess_exec(
            sys.executable,
            "-W",
            "error",
            "-c",
            SCRIPT,
            short.id,
            long.id,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await script.communicate()
    assert output.decode().splitlines() == ["Report(pages=3)", "Report(pages=3)", "page 1", "True cancelled"]
