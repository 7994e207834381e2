"""A job that a message starts. It takes messages until it is idle, and then invokes a child job for each.

A message that arrives later must start the next job, or be reported as a failed job if it was sent without `start`.
"""

import asyncio
import contextlib
import time
import uuid

import zhero

from ..recording import record, running
from ..routes import follow_up, route

IDLE_S = 1
UNREAD_TASK = "zhero.message"

items = zhero.Message("item", str, queued=True)
remarks = zhero.Message("remark", str, queued=True)
"""No job reads these."""


@zhero.task
async def price(key: str) -> str:
    with running("price", key):
        await asyncio.sleep(0.8)
        return key


@zhero.step
async def open_cart() -> str:
    """Return a name for this job. Its id is also that of the earlier and the later jobs of the cart."""
    return uuid.uuid4().hex[:12]


@zhero.step
async def add_item(name: str, position: int, item: str) -> None:
    record("received", message=item, receiver=f"{name}.{position}")
    record("accepted", task="close_cart", key=name, expect="run", sent=time.monotonic(), due=0)


@zhero.step
async def close_cart(name: str) -> None:
    with running("close_cart", name):
        pass


@zhero.task
async def cart(key: str) -> None:
    name, taken = await open_cart(), []
    with contextlib.suppress(TimeoutError):
        while True:
            taken.append(await items.receive(timeout=IDLE_S))
            await add_item(name, len(taken), taken[-1])
    if (priced := await asyncio.gather(*map(invoke_price, taken))) != taken:
        raise ValueError(f"the children of cart {key} returned {priced} for {taken}")
    await close_cart(name)


async def invoke_price(item):
    try:
        return await price.invoke(item)
    except zhero.JobCancelled:
        record("child_cancelled", task="price", key=item)
        return item


async def send(node, message, key, label, *, starts):
    text, start = f"{key}.{label}", {"start": cart, "params": {"key": key}} if starts else {}
    if not starts:
        record("may_fail", task=UNREAD_TASK, key=text)
    # Without `start`, the call is refused if the cart has ended, or was lost with all its copies.
    with contextlib.suppress(*() if starts else (zhero.JobNotFound, zhero.JobOutOfReach)):
        try:
            await message.send(f"cart-{key}", text, key=text, hub=node, **start)
        except zhero.NotReached:  # The member through which a process without a place sends has gone.
            await message.send(f"cart-{key}", text, key=text, hub=node, **start)
        record("sent", message=text, must_be_read=starts)


@route(every_s=2)
async def send_cart(node, key):
    await send(node, items, key, "first", starts=True)
    await send(node, remarks, key, "remark", starts=False)
    # The other items arrive while the job reads, while its children run, or after its end.
    return follow_up(send_items, key, after_s=0.5 + int(key) % 4 * 0.6)


@route()
async def send_items(node, key):
    await send(node, items, key, "plain", starts=False)
    await send(node, items, key, "last", starts=True)
