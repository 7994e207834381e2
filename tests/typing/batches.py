"""Type assertions for batch tasks. Checked, never run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import assert_type

import zhero


@dataclass
class Document:
    tenant: str


@zhero.batch(size=100, wait=timedelta(seconds=1), retries=3, key=lambda document: document.tenant)
async def index(documents: list[Document]) -> list[int | Exception]:
    return [len(document.tenant) for document in documents]


@zhero.batch
async def notify(users: Sequence[int], subject: str = "") -> None: ...


@zhero.batch(executor="process")
def embed(texts: list[str]) -> list[list[float]]:
    return [[len(text)] for text in texts]


@zhero.batch(wait="5s")
def store(rows: list[bytes]) -> list[str | Exception] | None:
    return [row.hex() for row in rows] or None


@zhero.batch
def forget(rows: list[int]) -> None: ...


async def uses(client: zhero.Client) -> None:
    document = Document("acme")
    assert_type(await index.enqueue(document), zhero.Job[int])
    assert_type(await index.on(client).options(priority=1).enqueue(document), zhero.Job[int])
    assert_type(await index.enqueue_many([document]), list[zhero.Job[int]])
    assert_type(await index.invoke(document), int)
    assert_type(await index.run(document), int)
    assert_type(await index([document]), list[int | BaseException])
    assert_type(await notify.enqueue(7), zhero.Job[None])
    assert_type(embed.enqueue_sync("text"), zhero.Job[list[float]])
    assert_type(embed.run("text"), list[float])
    assert_type(store.enqueue_soon(b""), zhero.Job[str | None])
    assert_type(forget.enqueue_many_sync(range(3)), list[zhero.Job[None]])
    assert_type(zhero.current().batch[0].job_id, str)
    await index.enqueue([document])  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await notify.enqueue("ann")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await notify.enqueue_many(["ann"])  # type: ignore[list-item]  # pyright: ignore[reportArgumentType]
