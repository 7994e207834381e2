"""A job that is followed until it is suspended, and is then cancelled. It must keep its progress and its output."""

import contextlib

import zhero

from ..recording import accepting, running
from ..routes import route

if hasattr(zhero, "ErasureReport"):
    approval = zhero.Message("draft approval", bool)

    @zhero.task(result_ttl=3_600)
    async def draft(key: str) -> None:
        zhero.emit(key)
        zhero.current().progress(1, 2)
        await approval.receive()

    @zhero.task
    async def withdraw_draft(job_id: str, key: str) -> None:
        with running("withdraw_draft", key):
            job, lines = await draft.get_job(job_id), []
            async with contextlib.aclosing(job.follow()) as views:
                async for view in views:
                    if view.is_suspended and view.progress == zhero.Progress(1, 2):
                        break
            await job.cancel()
            with contextlib.suppress(zhero.JobCancelled):
                async for part in job.stream():
                    lines = [] if part.reset else [*lines, part.value]
            if lines != [key]:
                raise ValueError(f"the output of draft {key} is {lines}")

    @route(every_s=3)
    async def send_draft(node, key):
        if all(member.version == zhero.__version__ for member in (await node.status()).members):
            job = await draft.enqueue(key)
            with accepting("withdraw_draft", key):
                await withdraw_draft.enqueue(job.id, key)
