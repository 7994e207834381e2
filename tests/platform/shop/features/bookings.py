"""A job that enqueues another one, is suspended twice, and cleans up when it is cancelled."""

import contextlib

import zhero

from ..recording import accepting, running
from ..routes import follow_up, route

if hasattr(zhero, "patched"):

    @zhero.task
    async def confirm_booking(key: str) -> None:
        with running("confirm_booking", key):
            pass

    @zhero.step
    async def hold_seat(key: str) -> None:
        with running("hold_seat", key), accepting("confirm_booking", key):
            pass

    @zhero.step
    async def release_seat(key: str) -> None:
        with running("release_seat", key):
            pass

    @zhero.task
    async def booking(key: str) -> None:
        try:
            await hold_seat(key)
            if zhero.patched("confirm"):
                await confirm_booking.enqueue(key)
            await zhero.sleep(1.2)
            await zhero.sleep("1h", name="payment")
        finally:
            await release_seat(key)

    @route(every_s=3)
    async def send_booking(node, key):
        with accepting("hold_seat", key):
            job = await node.enqueue(booking, {"key": key})
        return follow_up(cancel_booking, f"{job.id}/{key}", after_s=2)

    @route()
    async def cancel_booking(node, argument):
        job_id, _, key = argument.partition("/")
        with contextlib.suppress(zhero.JobNotFound, zhero.NotReached):  # The job's copies may be lost or out of reach.
            view = await node.job(job_id)
            if view.stage == "failed":  # It will never wait for its payment. The checks report the failure.
                return None
            if not (view.is_suspended and view.steps[-1].name == "payment"):
                return follow_up(cancel_booking, argument, after_s=0.5)
            with accepting("release_seat", key):
                await node.cancel(job_id)
        return None
