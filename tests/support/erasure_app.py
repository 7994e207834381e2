"""A node whose tenants have every kind of data. Each value is `TENANT-KIND`, so that a search shows what is left.

Run it as `python erasure_app.py NAME`. Each line of its input names a tenant whose data it then creates.
"""

import asyncio
import sys

import zhero

SIZES = {"small": 1, "spooled": 20_000, "shared": 70_000, "large": 1_100_000}
note = zhero.Message("note", str, queued=True)


@zhero.task(result_ttl="1h")
async def echo(text: str) -> str:
    with open("runs", "a") as file:
        print(text[:40], file=file)
    return text


@zhero.task(result_ttl="1h")
async def reports(tenant: str) -> str:
    zhero.current().progress(1, 2, f"{tenant}-progress")
    zhero.emit(f"{tenant}-output")
    return f"{tenant}-result"


@zhero.task(result_ttl=0)
async def forgotten(text: str) -> None: ...


@zhero.task(retries=0)
async def fails(tenant: str) -> None:
    zhero.current().progress(1, 2, f"{tenant}-progress")
    raise ValueError(f"{tenant}-error")


@zhero.task
async def keeps_running(tenant: str) -> None:
    await zhero.current().save(f"{tenant}-checkpoint")
    await asyncio.Event().wait()


@zhero.step
async def first_step(tenant: str) -> str:
    zhero.emit(f"{tenant}-stream")
    return f"{tenant}-step"


@zhero.task(result_ttl="1h")
async def conversation(tenant: str) -> list[str]:
    return [await first_step(tenant), await echo.invoke(f"{tenant}-child"), await note.receive(), await note.receive()]


async def is_suspended(job: zhero.Job) -> bool:
    return (view := await job.view()).stage == "suspended" and "note" in str(view.steps)


async def create_data(node: zhero.Node, name: str, tenant: str) -> None:
    tags = {"tenant": f"{tenant}-tag"}
    later = echo.options(tags=tags, run_in="1h")
    for kind, size in SIZES.items():
        await (await echo.options(tags=tags).enqueue(f"{tenant}-{kind}".ljust(size))).result()
        await later.enqueue(f"{tenant}-delayed".ljust(size))
        await asyncio.to_thread(echo.options(tags=tags, queue="unserved").enqueue_sync, f"{tenant}-ready".ljust(size))
    await later.options(headers={"request": f"{tenant}-header"}, id=f"{tenant}-id-{name}").enqueue("")
    await (await echo.options(tags=tags, id=f"{tenant}-finished-id-{name}").enqueue("")).result()
    await later.options(unique=True).enqueue(f"{tenant}-unique-{name}")
    await (await reports.options(tags=tags).enqueue(tenant)).result()
    for task in (fails, keeps_running):
        await task.options(tags=tags).enqueue(tenant)
    await forgotten.options(tags=tags).enqueue(f"{tenant}-history")
    await node.plan(f"{tenant}-plan-{name}", echo, {"text": f"{tenant}-schedule"}, frequency="1h", tags=tags)
    flow = zhero.Flow("flow", tags=tags)
    flow.add(echo.options(run_in="1h"), flow.add(echo, f"{tenant}-workflow"))
    await flow.enqueue()
    job = await conversation.options(tags=tags, id=f"{tenant}-conversation-{name}").enqueue(tenant)
    await note.send(job.id, f"{tenant}-message")
    while not await is_suspended(job):
        await asyncio.sleep(0.02)


async def main(name: str) -> None:
    tasks = [echo, reports, forgotten, fails, keeps_running, conversation]
    async with zhero.Node(tasks, name=name, zone=name, data_dir=f"data/{name}", queues="default:20") as node:
        print("started", flush=True)
        while tenant := (await asyncio.to_thread(sys.stdin.readline)).strip():
            await create_data(node, name, tenant)
            print("created", flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
