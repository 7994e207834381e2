"""Flows, and jobs that enqueue other jobs and wait for them."""

import asyncio

import zhero

from ..recording import accepting, running
from ..routes import follow_up, route


@zhero.task
async def step(key: str) -> str:
    with running("step", key):
        return key


@zhero.task
async def total(parts: list[str], key: str) -> None:
    with running("total", key):
        if parts != [f"{key}.0", f"{key}.1"]:
            raise ValueError(f"the steps of flow {key} returned {parts}")


@zhero.task
async def parent(api: zhero.Node, key: str) -> None:
    """Work long enough to be running when a drain begins, then use the cluster."""
    with running("parent", key):
        await asyncio.sleep(0.8)
        child = f"{key}.{zhero.current().attempt}.child"
        with accepting("step", child):
            job = await api.enqueue(step, {"key": child})
        await job.result()
        await send_flow(api, f"{child}.flow")


@route(every_s=2)
async def send_flow(node, key):
    keys = [f"{key}.0", f"{key}.1"]
    flow = zhero.Flow("shop").on(node)
    flow.add(total, [flow.add(step, keys[0]), flow.add(step.options(run_in=1), keys[1])], key)
    with accepting("total", key), accepting("step", *keys):
        await flow.enqueue()


@route(every_s=0.7)
async def send_parent(node, key):
    with accepting("parent", key):
        await node.enqueue(parent, {"key": key})


# --- cleanup steps ---

LARGE_BYTES = 17 * 2**20  # more than the default limit of a result


@zhero.task
async def list_pages(key: str) -> list[str]:
    with running("list_pages", key):
        return [f"{key}.small", f"{key}.large"]


@zhero.task
async def render(key: str) -> str:
    with running("render", key):
        return "x" * LARGE_BYTES if key.endswith(".large") else key


@zhero.task
async def publish(pages: list[str], key: str) -> None:
    raise ValueError(f"flow {key} continued without the result of a step")


@zhero.task
async def report(pages: list[str | None], failures: list[zhero.StepFailure], key: str) -> None:
    with running("report", key):
        failed = [(item.task, item.element, item.kind) for item in failures]
        if pages != [f"{key}.small", None] or failed != [("render", 1, "ResultUnusable")]:
            raise ValueError(f"the cleanup step of flow {key} received {pages} and {failed}")


@zhero.task
async def release(failures: list[zhero.StepFailure], key: str) -> None:
    with running("release", key):
        if [item.status for item in failures] != ["cancelled"]:
            raise ValueError(f"the cleanup step of the cancelled flow {key} received {failures}")


@zhero.task
async def refund(key: str) -> None:
    raise ValueError(f"the failure step of flow {key} ran, although no step has failed")


@route(every_s=4)
async def send_failing_flow(node, key):
    flow = zhero.Flow(f"failing {key}").on(node)
    pages = flow.map(render, flow.add(list_pages, key))
    flow.add(publish, pages, key)
    flow.add(report, flow.partial(pages), flow.failures, key, run_on="failed")
    with (
        accepting("report", key),
        accepting("render", f"{key}.large", expect="anything"),
        accepting("runFlow", flow.name, expect="anything"),
    ):
        await flow.enqueue()


@route(every_s=3)
async def send_cancelled_flow(node, key):
    flow = zhero.Flow(f"cancelled {key}", result_ttl=600).on(node)
    flow.add(step.options(run_in=3600), f"{key}.never")
    flow.add(refund, key, run_on="failed")
    flow.add(release, flow.failures, key, run_on="ended")
    job = await flow.enqueue()
    return follow_up(cancel_flow, f"{key},{job.id}", after_s=1)


@route()
async def cancel_flow(node, argument):
    key, job_id = argument.split(",")
    with accepting("release", key):
        await node.cancel(job_id)
