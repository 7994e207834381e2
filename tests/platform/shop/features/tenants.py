"""Tenants that are erased and then return, and jobs that are rescheduled."""

import contextlib

import zhero

from ..recording import accepting, record, running
from ..routes import follow_up, route

DELAY_S = 8
DAY_S = 86_400

if hasattr(zhero, "ErasureReport"):

    @zhero.task
    async def tenant_job(key: str) -> None:
        with running("tenant_job", key):
            pass

    async def is_upgraded(node):
        return all(member.version == zhero.__version__ for member in (await node.status()).members)

    @route(every_s=4)
    async def send_tenant(node, key):
        if not await is_upgraded(node):
            return None
        for tenant in (key, f"{key}-kept"):
            with accepting("tenant_job", tenant, delay_s=DELAY_S):
                await tenant_job.options(tags={"tenant": tenant}, run_in=DELAY_S).enqueue(tenant)
        return follow_up(erase_tenant, key)

    @route()
    async def erase_tenant(node, key):
        record("cancelling", task="tenant_job", key=key)
        report = await node.erase(tags={"tenant": key}, timeout=5)
        if report.cancelled or not report.silent:
            record("cancelled", task="tenant_job", key=key)
        with accepting("tenant_job", f"{key}-later"):
            await tenant_job.options(tags={"tenant": key}).enqueue(f"{key}-later")

    @route(every_s=3)
    async def send_rescheduled(node, key):
        if await is_upgraded(node):
            job = await tenant_job.options(run_in=DAY_S).enqueue(key)
            # The job counts as lost unless it runs soon. Its copies may already be lost or out of reach.
            with contextlib.suppress(zhero.JobNotFound, zhero.NotReached), accepting("tenant_job", key, delay_s=2):
                await node.reschedule(job.id, run_in=2, priority=5)
