"""Type assertions for durable steps and messages. Checked, never run."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, assert_type

import zhero
from zhero.testing import ReplayFailure, check_replay

approval = zhero.Message("approval", bool)
choice = zhero.Message("choice", int | None)


@zhero.step
async def pay(order: int) -> str:
    return str(order)


@zhero.step(retries=3, key="order", backoff=timedelta(seconds=5))
def ship(order: int, note: str = "") -> list[int]:
    return [order, len(note)]


class Shop:
    @zhero.step(name="close")
    async def close(self, day: int) -> float:
        return day


async def uses(client: zhero.Client) -> None:
    assert_type(await pay(1), str)
    assert_type(ship(1, note="x"), list[int])
    assert_type(await Shop().close(1), float)
    assert_type(await approval.receive(timeout=timedelta(days=3)), bool)
    assert_type(approval.receive_sync(key=2), bool)
    assert_type(await approval.send("id", True, hub=client), bool)
    assert_type(choice, zhero.Message[Any])
    await pay("1")  # type: ignore[arg-type]  # pyright: ignore
    approval.send_sync("id", "yes")  # type: ignore[arg-type]  # pyright: ignore
    await zhero.sleep([1])  # type: ignore[arg-type]  # pyright: ignore


@zhero.task
async def resize(url: str, width: int = 100) -> bytes:
    return bytes(width)


class Count(zhero.Task):
    def run(self, text: str) -> int:
        return len(text)


async def parent() -> None:
    assert_type(await resize.options(queue="images").invoke("a", width=1), bytes)
    assert_type(resize.invoke_sync("a"), bytes)
    assert_type(await Count().invoke("a"), int)
    assert_type(Count().invoke_sync("a"), int)
    assert_type(await zhero.Message("chat", str, queued=True).receive(), str)
    await resize.invoke(1)  # type: ignore[arg-type]  # pyright: ignore


def changes(node: zhero.Node) -> None:
    assert_type(zhero.patched("reserve-first"), bool)
    assert_type(check_replay("jobs.jsonl", [resize], timeout="1m"), list[ReplayFailure])
    assert_type(check_replay("jobs.jsonl", node)[0].error, str)
