"""Tests that a workflow never continues with a wrong value: results, options and placeholders."""

from __future__ import annotations

from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

TIMEOUT_S = 30.0
STORED: list[Any] = []


@zhero.task(retries=3)
async def download(kind: str) -> object:
    sizes = {"large": 17_000_000, "medium": 17_000}
    return "x" * sizes[kind] if kind in sizes else object() if kind == "unsendable" else kind


@zhero.task
async def repeat(kind: str, count: int) -> list[str]:
    return [kind] * count


@zhero.task
async def store(page: Any = None) -> str:
    STORED.append(page)
    return "stored"


@zhero.task(result_ttl=3600)
async def archive() -> str:
    return "archived"


@zhero.task
async def fetch(url: str, retries: int = 0, run_on: str = "") -> str:
    STORED.append(retries)
    if url == "down":
        raise ConnectionError(url)
    return f"{url} {retries} {run_on}".strip()


@zhero.task
async def forward(**values: Any) -> list[str]:
    return sorted(values)


TASKS = [download, repeat, store, archive, fetch, forward]


@pytest.fixture(autouse=True)
def reset_stored() -> None:
    STORED.clear()


async def result_of(flow: zhero.Flow) -> Any:
    return await (await flow.enqueue()).result(TIMEOUT_S)


# --- results ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "reason"),
    variants([("large", "ResultTooLarge"), ("unsendable", "cannot be sent")], in_ci=[("large", "ResultTooLarge")]),
)
@pytest.mark.parametrize("shape", variants(["chain", "map", "last"], in_ci=["chain"]))
async def test_unusable_result_fails_its_step(kind: str, reason: str, shape: str) -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow(shape)
        page = flow.map(download, flow.add(repeat, kind, 1)) if shape == "map" else flow.add(download, kind)
        if shape != "last":
            flow.add(store, page)
        with pytest.raises(zhero.JobFailed, match=f"download .* failed: ResultUnusable: .*{reason}"):
            await result_of(flow)
        (failed,) = (await node.failed_jobs("download")).values()
        assert (failed.attempt, failed.params, STORED) == (1, {"kind": kind}, [])


@pytest.mark.parametrize(
    ("kind", "count"), variants([("large", 2), ("unsendable", 2), ("medium", 1_000)], in_ci=[("large", 2)])
)
async def test_unused_results_do_not_fail_the_workflow(kind: str, count: int) -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("unused")
        pages = flow.map(download, flow.add(repeat, kind, count))
        flow.then(pages, flow.add(store))
        assert await result_of(flow) == "stored"


@pytest.mark.release
async def test_workflow_succeeds_if_only_its_own_list_of_results_is_too_large() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("last")
        flow.map(download, flow.add(repeat, "medium", 1_000))
        with pytest.raises(zhero.JobFailed, match=r"succeeded, but its result is not available.*max_payload"):
            await result_of(flow)
        assert not await node.failed_jobs()


async def test_retried_step_that_could_not_start_does_not_run_without_its_arguments() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("too large")
        flow.add(store, [flow.add(download, "x" * 9_000_000) for _ in range(2)])
        job = await flow.enqueue()
        for _ in range(2):
            with pytest.raises(zhero.JobFailed, match="max_payload"):
                await job.result(TIMEOUT_S)
            (failed,) = (await node.failed_jobs("store")).values()
            assert await node.retry(failed.id)
        assert STORED == []


async def test_result_of_a_workflow_expires_after_its_result_ttl() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("kept", result_ttl=600)
        flow.add(archive)
        job = await flow.enqueue()
        await node.advance(590)
        assert await node.result(job.id, TIMEOUT_S) == "archived"
        await node.advance(20)
        with pytest.raises(zhero.JobNotFound):
            await node.result(job.id, TIMEOUT_S)


def test_invalid_result_ttl_is_refused() -> None:
    with pytest.raises(zhero.TaskInvalid, match="result_ttl=-1"):
        zhero.Flow("kept", result_ttl=-1)


async def test_step_that_depends_on_another_is_listed_as_waiting() -> None:
    async with TestNode(TASKS, workers=0) as node:
        flow = zhero.Flow("shown")
        flow.add(store, flow.add(download, "page"))
        await flow.enqueue()
        states = {job.name: job.state for job in (await node.all_jobs()).values()}
        assert states == {"runFlow": "waiting", "download": "ready", "store": "waiting"}


# --- options ------------------------------------------------------------------------------------------------------


def test_keyword_that_could_be_an_option_or_an_argument_is_refused() -> None:
    flow = zhero.Flow("fetch")
    for add in (
        lambda: flow.add(fetch, "/a", retries=5),
        lambda: flow.add(fetch, "/a", 5, run_on="web"),
        lambda: flow.add(forward, url="/a", retries=5),
        lambda: flow.map(fetch, flow.add(repeat, "/b", 1), retries=2),
    ):
        with pytest.raises(zhero.ParamsInvalid, match="an option of the step or an argument of the task"):
            add()


async def test_step_and_task_can_both_have_retries() -> None:
    async with TestNode(TASKS) as node:
        flow = zhero.Flow("fetch")
        flow.add_step(fetch, {"url": "down", "retries": 7}, retries=1)
        flow.add_step("fetch", {"url": "down", "retries": 8}, retries=2)
        flow.add(fetch, "down", 9, retries=3)
        await flow.enqueue()
        await node.advance(3600)
        assert sorted(STORED) == [7] * 2 + [8] * 3 + [9] * 4


async def test_ambiguous_option_for_a_task_given_by_name_is_refused() -> None:
    async with TestNode(TASKS):
        flow = zhero.Flow("fetch")
        flow.add("fetch", url="/a", retries=5)
        with pytest.raises(zhero.ParamsInvalid, match=r"retries is both an option .* flow\.add_step"):
            await flow.enqueue()


# --- placeholders -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("convert", [str, "/orders/{}".format, "/orders/%s".__mod__])
def test_formatting_a_placeholder_raises(convert: Any) -> None:
    flow = zhero.Flow("orders")
    for placeholder in (flow.add(archive), flow.failures):
        with pytest.raises(TypeError, match="cannot put it into a string"):
            convert(placeholder)


def test_step_cannot_be_a_condition() -> None:
    with pytest.raises(TypeError, match="cannot be a condition"):
        bool(zhero.Flow("orders").add(archive))
