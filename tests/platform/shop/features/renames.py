"""Tasks that a deploy renames while their jobs wait. The events of both names are recorded under the first one."""

import asyncio

import zhero

from ..recording import accepting, record, running
from ..routes import route
from .limits import LIMITS_CHANGED


def names(old):
    """Return the options that name a task. The release that a deploy installs has renamed it."""
    return {"name": f"{old}_renamed", "renamed_from": old} if LIMITS_CHANGED else {"name": old}


@zhero.task(**names("mail"), max_running=1)
async def mail(key: str) -> None:
    with running("mail", key, limit=["mail", 1]):
        await asyncio.sleep(0.1)


@zhero.task(**names("sweep"), frequency="2s", run_on_start=True)
async def sweep() -> None:
    with running("sweep", zhero.current().number):
        pass


@route(every_s=0)
async def expect_sweeps(node, key):
    record("schedule", task="sweep", pause_s=2)


@route(every_s=2)
async def send_mails(node, key):
    for number, delay_s in enumerate((0, 0, 5)):
        with accepting("mail", f"{key}-{number}", delay_s=delay_s):
            await node.enqueue(mail, {"key": f"{key}-{number}"}, run_in=delay_s)
