"""Tests of the graph of a workflow, while it runs and after it has finished."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import zhero
from tests.support.seeds import variants
from zhero._system.errors import JobNotFound

CLUSTER = "workflow-view"

pytestmark = pytest.mark.anyio


@zhero.task
async def download(count: int) -> list[int]:
    return list(range(count))


@zhero.task
async def convert(page: int, broken: int = -1, slow: int = -1) -> int:
    if page == broken:
        raise ValueError(f"page {page} is broken")
    if page == slow:
        await asyncio.Event().wait()
    return page


@zhero.task
async def publish(pages: list[int]) -> None: ...


def make_node(data_dir: Path, **options: Any) -> zhero.Node:
    return zhero.Node([download, convert, publish], cluster=CLUSTER, data_dir=data_dir, drain_timeout=0.1, **options)


def site(count: int, custom_id: str | None = None, **arguments: Any) -> zhero.Flow:
    flow = zhero.Flow("site", id=custom_id)
    flow.add(publish, flow.map(convert, flow.add(download, count), **arguments))
    return flow


async def view_when(
    hub: zhero.Node | zhero.Client, job_id: str, check: Callable[[zhero.WorkflowView], object]
) -> zhero.WorkflowView:
    async with asyncio.timeout(20):
        while not check(view := await hub.workflow(job_id)):
            await asyncio.sleep(0.02)
    return view


def outline(view: zhero.WorkflowView) -> list[tuple[object, ...]]:
    return [(step.number, step.name, step.state, step.needs) for step in view.steps]


@pytest.mark.slow
async def test_running_workflow_collapses_a_large_map(tmp_path: Path) -> None:
    async with make_node(tmp_path), zhero.Client(CLUSTER) as client:
        job = await site(600, slow=7).enqueue()
        view = await view_when(
            client,
            job.id,
            lambda view: view.steps[1].counts == {"running": 1, "succeeded": 599} and view.steps[0].ended_at,
        )
        assert (view.name, view.state, view.is_complete) == ("site", "running", True)
        assert outline(view) == [
            (1, "download", "succeeded", ()),
            (2, "convert", "running", (1,)),
            (3, "publish", "waiting", (2,)),
        ]
        first, mapped, last = view.steps
        assert [step.duration_ms is not None for step in view.steps] == [True, True, False]
        assert len(mapped.elements) == 10
        assert (await client.job(mapped.elements[0].id)).params["page"] == 7
        for step in (first, last, mapped.elements[0]):
            assert (await client.workflow(step.id)).id == job.id
        assert json.loads(json.dumps(view.to_dict()))["steps"][2]["reason"]["job"] == mapped.id


async def test_failed_workflow_names_the_failed_job(tmp_path: Path) -> None:
    async with make_node(tmp_path) as node:
        job = await site(30, broken=20).enqueue()
        view = await view_when(node, job.id, lambda view: view.state == "failed")
        assert [step.state for step in view.steps] == ["succeeded", "failed", "cancelled"]
        assert view.steps[1].counts == {"failed": 1, "succeeded": 29}
        assert view.steps[1].elements[0].error == "ValueError: page 20 is broken"


@pytest.mark.parametrize("custom_id", variants([None, "site-17", "ab" * 16], in_ci=["site-17"]))
async def test_finished_workflow_is_shown_after_a_restart(tmp_path: Path, custom_id: str | None) -> None:
    async with make_node(tmp_path):
        job = await site(3, custom_id).enqueue()
        await job.result(10)
    async with make_node(tmp_path) as node:
        view = await node.workflow(job.id)
        assert (view.id, view.name, view.state, view.is_complete) == (job.id, "site", "succeeded", True)
        assert outline(view) == [
            (1, "download", "succeeded", ()),
            (2, "convert", "succeeded", (1,)),
            (3, "publish", "succeeded", (2,)),
        ]
        assert view.steps[1].counts == {"succeeded": 3}
        assert all(step.duration_ms is not None for step in view.steps)


async def test_cancelled_workflow_shows_the_steps_that_never_ran(tmp_path: Path) -> None:
    async with make_node(tmp_path) as node:
        flow = zhero.Flow("site")
        flow.add(publish, flow.add(download.options(run_in=3600), 1))
        job = await flow.enqueue()
        assert [step.state for step in (await node.workflow(job.id)).steps] == ["scheduled", "waiting"]
        await job.cancel()
        view = await view_when(node, job.id, lambda view: [step.state for step in view.steps] == ["cancelled"] * 2)
        assert view.state == "cancelled"


async def test_running_workflow_is_shown_without_a_history(tmp_path: Path) -> None:
    async with make_node(tmp_path, history=False) as node:
        job = await site(2, slow=1).enqueue()
        view = await view_when(node, job.id, lambda view: view.steps[1].counts == {"running": 1, "succeeded": 1})
        assert [step.state for step in view.steps] == ["succeeded", "running", "waiting"]


async def test_ordinary_job_is_not_a_workflow(tmp_path: Path) -> None:
    async with make_node(tmp_path) as node:
        job = await download.options(run_in=3600).enqueue(1)
        with pytest.raises(JobNotFound, match="neither a workflow nor a step"):
            await node.workflow(job.id)
