"""Type assertions for workflows: a step's result must match the parameter that receives it. See `tasks.py`."""

# pyright: strict, reportUnnecessaryTypeIgnoreComment=true

from __future__ import annotations

from typing import assert_type

import zhero


@zhero.task
async def split(document: str) -> list[str]:
    return [document]


@zhero.task
def read_page(page: str, language: str = "en") -> int:
    return len(page + language)


@zhero.task
async def add_up(counts: list[int]) -> int:
    return sum(counts)


@zhero.task
async def notify(count: int) -> None: ...


@zhero.task
async def report(counts: list[int | None], failures: list[zhero.StepFailure]) -> None: ...


class Archive(zhero.Task):
    name = "archive"

    async def run(self, count: int) -> str:
        return str(count)


async def build() -> None:
    flow = zhero.Flow("letters")
    pages = flow.add(split, "a.pdf")
    assert_type(pages, list[str])
    counts = flow.map(read_page, pages, language="de")
    assert_type(counts, list[int])
    total = flow.add(add_up, counts, retries=3)
    assert_type(total, int)
    notified = flow.add(notify, total)
    assert_type(notified, zhero.FlowStep)
    notified.then(flow.add(notify, 1))
    flow.add(notify, total, run_on="ended")
    assert_type(flow.partial(counts), list[int | None])
    flow.add(report, flow.partial(counts), flow.failures, run_on="failed")
    assert_type(flow.add(Archive(), total), str)
    flow.add(add_up, pages)  # type: ignore[call-overload]
    flow.add(split, total)  # type: ignore[call-overload]
    flow.add(split)  # type: ignore[call-overload]
    job = await flow.enqueue()
    await job.result()
