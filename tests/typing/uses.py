"""Type assertions for the names that `zhero` exports. Checked, never run."""

from __future__ import annotations

from typing import Annotated, assert_type

from fastapi import Depends

import zhero


@zhero.task
async def send(to: str, subject: str = "hi") -> int:
    return len(to + subject)


@zhero.task(scope="all")
async def clear(name: str) -> bool:
    return bool(name)


@zhero.task(retries=3)
def plain(n: int) -> str:
    return str(n)


def get_url() -> str:
    return "sqlite://"


Url = Annotated[str, Depends(get_url)]


@zhero.task
def with_dependencies(n: int, first: str = Depends(get_url), second: Url = Depends()) -> str:  # noqa: B008
    return first + second * n


async def uses() -> None:
    assert_type(await with_dependencies.enqueue(3), zhero.Job[str])
    assert_type(await send.enqueue(to="ann"), zhero.Job[int])
    assert_type(await send.run("ann"), int)
    assert_type(await (await plain.options(run_in=5).enqueue(3)).result(), str)
    assert_type(await clear.enqueue("x"), zhero.Job[zhero.Outcomes[bool]])
    await send.enqueue(to=5)  # type: ignore[arg-type]  # pyright: ignore
    await plain.enqueue("x")  # type: ignore[arg-type]  # pyright: ignore
