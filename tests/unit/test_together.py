"""Enqueues of many callers that become one call: each is answered as if it were alone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

import pytest

from zhero.core.schema.requests import Accepted, Answer, Enqueue, Refusal, Refused
from zhero.core.schema.values import JobId
from zhero.runtime.batching import ALONE, JOBS_MAX_COUNT, PARAMS_MAX_BYTES, SHARED, Batch, Together, Waiter, likeness


def call(job: int, task: str = "t", params: bytes = b"\x80", priority: int | None = None) -> Enqueue:
    return Enqueue(task, [(JobId(job), params)], priority)


def joined(*calls: Enqueue, again: Callable[[Enqueue, Waiter], None] | None = None) -> tuple[list[Batch], list[Waiter]]:
    """What these calls become, and who waits for each."""
    together = Together(again or (lambda call, waiter: None))
    waiters: list[Waiter] = [asyncio.get_running_loop().create_future() for _ in calls]
    for one, waiter in zip(calls, waiters, strict=True):
        together.join(likeness(one), one, waiter)
    assert together.batches
    batches = together.take()
    assert not together.batches
    return batches, waiters


def test_alike_calls_are_one_and_each_hears_of_its_own_job() -> None:
    async def main() -> None:
        (one, other, urgent), waiters = joined(call(1), call(2, "u"), call(3), call(4, priority=5))
        assert [job for job, _ in one.call.jobs] == [1, 3]
        assert (other.call.task, urgent.call.priority) == ("u", 5)
        waiters[0].cancel()
        one.set_result(Accepted([JobId(1), JobId(3)]))
        assert waiters[2].result() == Accepted([JobId(3)])
        assert not waiters[1].done()

    asyncio.run(main())


def test_what_travels_with_one_does_not_travel_with_others() -> None:
    async def main() -> None:
        traced = [replace(call(number), carried=(("trace", trace),)) for number, trace in enumerate("aab")]
        batches, _ = joined(call(9), *traced)
        assert [(it.call.carried, len(it.call.jobs)) for it in batches] == [
            ((), 1),
            ((("trace", "a"),), 2),
            ((("trace", "b"),), 1),
        ]

    asyncio.run(main())


def test_a_batch_ends_where_it_would_be_too_large() -> None:
    async def main() -> None:
        batches, _ = joined(*(call(number) for number in range(JOBS_MAX_COUNT + 1)))
        assert [len(it.call.jobs) for it in batches] == [JOBS_MAX_COUNT, 1]
        large = b"." * (PARAMS_MAX_BYTES // 2 + 1)
        assert len(joined(call(1, params=large), call(2, params=large))[0]) == 2

    asyncio.run(main())


@pytest.mark.parametrize("why", [Refusal.QUEUE_FULL, Refusal.PARAMS_INVALID])
def test_a_batch_that_is_refused_is_asked_for_job_by_job(why: Refusal) -> None:
    async def main() -> None:
        again: list[tuple[Enqueue, Waiter]] = []
        (batch,), waiters = joined(call(1), call(2), again=lambda call, waiter: again.append((call, waiter)))
        batch.set_result(Refused(why, ""))
        assert again == [(call(1), waiters[0]), (call(2), waiters[1])]

    asyncio.run(main())


def test_one_alone_hears_the_answer_as_it_is() -> None:
    """Of a periodic task the job that is accepted is its next round, whatever id was asked for."""

    async def main() -> None:
        answers: list[Answer] = [Accepted([JobId(7)]), Refused(Refusal.QUEUE_FULL, "1 jobs (max_jobs)")]
        for answer in answers:
            (batch,), (waiter,) = joined(call(1))
            batch.set_result(answer)
            assert waiter.result() == answer

    asyncio.run(main())


def test_who_is_not_accepted_in_time_is_told_of_its_own_job() -> None:
    async def main() -> None:
        (batch,), waiters = joined(call(1), call(2))
        batch.set_result(Refused(Refusal.NOT_ACCEPTED, f"{1:032x}"))
        assert [waiter.result() for waiter in waiters] == [
            Refused(Refusal.NOT_ACCEPTED, f"{job:032x}") for job in (1, 2)
        ]

    asyncio.run(main())


def test_every_field_of_an_enqueue_is_shared_or_keeps_it_alone() -> None:
    """A new field belongs into one of the two lists: else a batch would say of all jobs what its first call said."""
    assert sorted(it.name for it in fields(Enqueue)) == sorted(["jobs", *SHARED, *ALONE])


@pytest.mark.parametrize("field", [*SHARED, *ALONE])
def test_a_call_that_says_something_else_does_not_join(field: str) -> None:
    said: dict[str, Any] = {field: "something"}
    other = likeness(replace(call(2), **said))
    assert likeness(call(1)) not in (None, other)
    assert (other is None) == (field in ALONE)


def test_the_call_of_the_first_stays_as_it_was() -> None:
    async def main() -> None:
        first = call(1)
        joined(first, call(2))
        assert first == call(1)

    asyncio.run(main())
