"""Batched enqueues: each caller gets the answer that it would have got on its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

import pytest

from zhero._model.rules.merged_enqueues import MERGED_JOBS_MAX_COUNT
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Accepted, Answer, Enqueue, EnqueueResults, JobOverrides, Refusal, Refused
from zhero._runtime.batching import (
    PARAMS_MAX_BYTES,
    PER_JOB_FIELDS,
    SHARED_FIELDS,
    UNBATCHABLE_FIELDS,
    Batcher,
    EnqueueBatch,
    Waiter,
    batch_key,
)


def call(job: int, task: str = "t", params: bytes = b"\x80", priority: int | None = None) -> Enqueue:
    return Enqueue(task, [(JobId(job), params)], priority)


def make_batches(
    *calls: Enqueue, resubmit: Callable[[Enqueue, Waiter], None] | None = None, now_ms: Callable[[], int] = int
) -> tuple[list[EnqueueBatch], list[Waiter]]:
    """Batch the calls, and return the batches and each call's future."""
    batcher = Batcher(resubmit or (lambda call, waiter: None), now_ms)
    waiters: list[Waiter] = [asyncio.get_running_loop().create_future() for _ in calls]
    for enqueue, waiter in zip(calls, waiters, strict=True):
        batcher.add(batch_key(enqueue), enqueue, waiter)
    assert batcher.batches
    batches = batcher.take()
    assert not batcher.batches
    return batches, waiters


def test_enqueue_calls_with_the_same_task_and_options_share_a_batch() -> None:
    async def main() -> None:
        (one, other, urgent), waiters = make_batches(call(1), call(2, "u"), call(3), call(4, priority=5))
        assert [job for job, _ in one.build_call().jobs] == [1, 3]
        assert (other.build_call().task, urgent.build_call().priority) == ("u", 5)
        waiters[0].cancel()
        one.set_result(Accepted([JobId(1), JobId(3)]))
        assert waiters[2].result() == Accepted([JobId(3)])
        assert not waiters[1].done()

    asyncio.run(main())


def test_calls_with_different_headers_use_separate_batches() -> None:
    async def main() -> None:
        traced = [replace(call(number), carried=(("trace", trace),)) for number, trace in enumerate("aab")]
        batches, _ = make_batches(call(9), *traced)
        assert [(item.build_call().carried, len(item.calls)) for item in batches] == [
            ((), 1),
            ((("trace", "a"),), 2),
            ((("trace", "b"),), 1),
        ]

    asyncio.run(main())


def test_batch_is_limited_in_count_and_bytes() -> None:
    async def main() -> None:
        batches, _ = make_batches(*(call(number) for number in range(MERGED_JOBS_MAX_COUNT + 1)))
        assert [len(item.calls) for item in batches] == [MERGED_JOBS_MAX_COUNT, 1]
        large = b"." * (PARAMS_MAX_BYTES // 2 + 1)
        assert len(make_batches(call(1, params=large), call(2, params=large))[0]) == 2

    asyncio.run(main())


@pytest.mark.parametrize("reason", [Refusal.QUEUE_FULL, Refusal.PARAMS_INVALID])
def test_refused_batch_is_resubmitted_job_by_job(reason: Refusal) -> None:
    async def main() -> None:
        resubmitted: list[tuple[Enqueue, Waiter]] = []
        (batch,), waiters = make_batches(
            call(1), call(2), resubmit=lambda call, waiter: resubmitted.append((call, waiter))
        )
        batch.set_result(Refused(reason, ""))
        assert resubmitted == [(call(1), waiters[0]), (call(2), waiters[1])]

    asyncio.run(main())


def test_reply_is_returned_unchanged_if_the_batch_has_only_one_request() -> None:
    """For a periodic task, the accepted job is its next occurrence, whichever id was requested."""

    async def main() -> None:
        answers: list[Answer] = [Accepted([JobId(7)]), Refused(Refusal.QUEUE_FULL, "1 jobs (max_jobs)")]
        for answer in answers:
            (batch,), (waiter,) = make_batches(call(1))
            batch.set_result(answer)
            assert waiter.result() == answer

    asyncio.run(main())


def test_each_caller_gets_its_own_job_id_when_the_batch_times_out() -> None:
    async def main() -> None:
        (batch,), waiters = make_batches(call(1), call(2))
        batch.set_result(Refused(Refusal.NOT_ACCEPTED, f"{1:032x}"))
        assert [waiter.result() for waiter in waiters] == [
            Refused(Refusal.NOT_ACCEPTED, f"{job:032x}") for job in (1, 2)
        ]

    asyncio.run(main())


def test_every_enqueue_field_is_classified_as_batchable_or_not_batchable() -> None:
    """A new field must be in one of the lists, or a batch would apply the first call's value to all of its jobs."""
    assert sorted(item.name for item in fields(Enqueue)) == sorted(
        [*PER_JOB_FIELDS, *SHARED_FIELDS, *UNBATCHABLE_FIELDS]
    )


@pytest.mark.parametrize("field", [*SHARED_FIELDS, *UNBATCHABLE_FIELDS])
def test_enqueue_calls_with_different_options_are_not_batched_together(field: str) -> None:
    changes: dict[str, Any] = {field: "something"}
    other = batch_key(replace(call(2), **changes))
    assert batch_key(call(1)) not in (None, other)
    assert (other is None) == (field in UNBATCHABLE_FIELDS)


def test_calls_with_different_carried_headers_share_a_batch_only_if_the_members_support_it() -> None:
    first, second = [replace(call(1), carried=(("trace", text),)) for text in "ab"]
    assert batch_key(first, lambda: True) == batch_key(second, lambda: True) != batch_key(call(1), lambda: True)
    assert batch_key(first, lambda: False) != batch_key(second, lambda: False)
    assert batch_key(first) != batch_key(second)


def test_calls_with_different_internal_headers_share_no_batch() -> None:
    first, second = [replace(call(1), carried=(("zhero-depth", text),)) for text in "12"]
    assert batch_key(first, lambda: True) != batch_key(second, lambda: True)


def test_adding_a_second_request_to_a_batch_does_not_modify_the_first_request() -> None:
    async def main() -> None:
        first = call(1)
        make_batches(first, call(2))
        assert first == call(1)

    asyncio.run(main())


def keyed(job: int, task: str = "t") -> Enqueue:
    return replace(call(job, task), keyed=True, key=f"key-{job}")


def test_calls_with_custom_ids_share_a_batch_and_get_separate_answers() -> None:
    async def main() -> None:
        (batch,), waiters = make_batches(keyed(1), keyed(2), keyed(3))
        assert batch.build_call().merged == JobOverrides(["key-1", "key-2", "key-3"], [])
        full = Refused(Refusal.QUEUE_FULL, "")
        batch.set_result(EnqueueResults([JobId(1), JobId(2), JobId(3)], [1], [(2, full)]))
        assert [waiter.result() for waiter in waiters] == [Accepted([JobId(1)]), Accepted([JobId(2)], True), full]

    asyncio.run(main())


def test_delay_counts_from_the_call_and_is_never_too_short() -> None:
    async def main() -> None:
        resubmitted: list[int] = []
        times_ms = iter([1_000, 1_030, 1_050, 1_050, 1_061, 1_061, 1_061])
        (batch,), _ = make_batches(
            *(replace(call(job), delay_ms=delay_ms) for job, delay_ms in ((1, 20), (2, 100), (3, 100))),
            resubmit=lambda call, waiter: resubmitted.append(call.delay_ms),
            now_ms=times_ms.__next__,
        )
        assert batch.build_call().merged == JobOverrides([], [1, 81, 100])
        batch.set_result(Refused(Refusal.PARAMS_INVALID, ""))
        assert resubmitted == [1, 70, 90]

    asyncio.run(main())


def test_call_does_not_overtake_a_call_of_its_task_with_a_custom_id() -> None:
    async def main() -> None:
        batches, _ = make_batches(call(1), keyed(2), keyed(3, "u"), keyed(4), call(5), keyed(6), keyed(7, "u"))
        assert [[job for job, _ in batch.build_call().jobs] for batch in batches] == [[1], [2, 4], [3, 7], [5], [6]]

    asyncio.run(main())
