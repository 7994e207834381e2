"""The application that every node of the benchmark runs."""

import asyncio
from typing import Annotated, Any

import zhero

approval = zhero.Message("approval", bool)
lines = zhero.Message("line", str, queued=True)


def orders(count: int, first: int = 0) -> list[dict[str, Any]]:
    return [{"order": first + number, "note": f"Bestellung für Kunde {number % 97}"} for number in range(count)]


@zhero.task
async def ship(order: int, note: str = "") -> int:
    return order


@zhero.task
def ship_in_thread(order: int, note: str = "") -> int:
    return order


@zhero.task(retries=0)
async def refuse(order: int, note: str = "") -> None:
    raise ValueError(f"order {order} has no address")


@zhero.task
async def book(order: int, note: Annotated[str, zhero.Limit("customer", in_order=True)]) -> None:
    pass


@zhero.task(unique=zhero.Unique("note", then="replace"))
async def refresh(order: int, note: str) -> None:
    pass


@zhero.batch(size=50, wait="20ms")
async def index(items: list[int]) -> None:
    pass


@zhero.task
async def list_orders(count: int) -> list[int]:
    return [*range(count)]


@zhero.task
async def add_up(values: list[int]) -> int:
    return sum(values)


@zhero.step
async def fetch(page: int) -> dict[str, Any]:
    return {"page": page, "next": f"cursor-{page:012}"}


@zhero.task
async def fetch_all(count: int, at_once: bool = False) -> None:
    if at_once:
        await asyncio.gather(*map(fetch, range(count)))
        return
    for page in range(count):
        await fetch(page)
    await approval.receive()


@zhero.task
async def poll(count: int, pause: str) -> None:
    for page in range(count):
        await fetch(page)
        await zhero.sleep(pause)


@zhero.task
async def ship_all(count: int, at_once: bool) -> None:
    if at_once:
        await asyncio.gather(*map(ship.invoke, range(count)))
        return
    for order in range(count):
        await ship.invoke(order)


@zhero.task
async def await_approval() -> None:
    zhero.emit("Waiting. ")
    await approval.receive()


@zhero.task
async def chat(count: int, waits: bool = False) -> None:
    if waits:
        await approval.receive()
    for _ in range(count):
        zhero.emit(await lines.receive())


@zhero.task
async def talk(count: int) -> None:
    for number in range(count):
        zhero.emit(f"token {number} ")
        await asyncio.sleep(0)


@zhero.task
async def import_rows(count: int) -> None:
    for number in range(count):
        zhero.current().progress(number, count)
        await zhero.current().save({"row": number})


TASKS = [value for value in globals().values() if isinstance(value, zhero.Task)]
