"""Tests of results that cannot be encoded: the job is not retried, and a caller that wants the result gets an error."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

import zhero

created: list[str] = []


class User:
    """A class that the codec cannot encode, like an ORM model."""


@zhero.task(retries=3)
async def create_user(name: str) -> Any:
    created.append(name)
    return User()


@zhero.task(scope="all")
def open_everywhere() -> Any:
    return User()


def test_unencodable_result_causes_no_retry_or_failed_job(tmp_path: Path) -> None:
    async def scenario() -> None:
        first = zhero.Node(tasks=[create_user, open_everywhere], cluster="unsent", runtime_dir=tmp_path, workers=0)
        other = zhero.Node(tasks=[create_user, open_everywhere], cluster="unsent", runtime_dir=tmp_path, name="other")
        async with first, other:
            while len(first.members()) < 2:
                await asyncio.sleep(0.01)
            job = await create_user.on(first).enqueue("ann")
            with pytest.raises(
                zhero.JobFailed, match=r"succeeded, but its result is not available: .*type User cannot be sent"
            ):
                await job.result(timeout=30)
            assert (await first.failed_jobs(), created) == ({}, ["ann"])
            outcomes = await (await open_everywhere.on(first).enqueue()).outcomes(timeout=30)
            assert "type User cannot be sent" in str(outcomes["other"].error)

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_return_type_that_cannot_be_encoded_is_refused() -> None:
    def user() -> User: ...  # type: ignore[empty-body]
    def numbers() -> Iterator[int]: ...  # type: ignore[empty-body]
    def maybe() -> User | None: ...
    def sequence() -> Sequence[int]: ...  # type: ignore[empty-body]
    def either() -> User | int: ...  # type: ignore[empty-body]
    def anything() -> Any: ...
    def nothing() -> None: ...
    def unknown() -> NotThere: ...  # type: ignore[name-defined]  # noqa: F821

    for function in (sequence, either, anything, nothing, unknown):
        zhero.task(function)
    for function in (numbers, user, maybe):
        with pytest.raises(zhero.TaskInvalid, match=r"return type .* cannot be encoded"):
            zhero.task(function)
        zhero.task(result_ttl=0)(function)
