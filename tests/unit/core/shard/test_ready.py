"""Tests of the order in which ready jobs are dispatched and delayed jobs become due."""

from __future__ import annotations

import random
from collections.abc import Container
from random import Random

import pytest

from zhero._core.shard import due
from zhero._core.shard.due import DueQueue
from zhero._core.shard.ready import LOWER_PRIORITY_EVERY, ReadyQueue, ReadyQueues
from zhero._model.rules.policies import work_of
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Header

ME, OTHER = (Incarnation(NodeId(bytes([number]) * 16), 1, 0) for number in range(2))


class Everything(Container[str]):
    def __contains__(self, task: object) -> bool:
        return True


ALL = Everything()


def ids(*numbers: int) -> list[JobId]:
    return [JobId(number) for number in numbers]


class Ready(set[JobId]):
    """A set of ready jobs that can be called as the `is_ready` predicate."""

    def __call__(self, job: JobId) -> bool:
        return job in self


@pytest.fixture
def ready() -> Ready:
    return Ready(ids(*range(10_000)))


@pytest.fixture
def queue() -> ReadyQueue:
    return ReadyQueue()


# --- one queue --------------------------------------------------------------------------------------------------------


def test_jobs_of_one_task_are_fifo(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2))
    queue.push("mail", 0, ids(3))
    assert queue.take(2, ready, ALL) == [1, 2]
    assert queue.take(2, ready, ALL) == [3]
    assert queue.take(2, ready, ALL) == []


def test_job_returned_by_a_worker_goes_to_the_front_of_the_queue(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2))
    queue.push_front("mail", 0, JobId(3), (0, 0, 3))
    assert queue.take(3, ready, ALL) == [3, 1, 2]


def test_retry_of_a_returned_job_waits_behind_later_returns(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(2))
    queue.push_front("mail", 0, JobId(1), (0, 0, 1))
    assert queue.take(1, ready, ALL) == [1]
    queue.push("mail", 0, ids(1))
    assert queue.take(1, ready, ALL) == [2]
    queue.push_front("mail", 0, JobId(2), (0, 0, 2))
    assert queue.take(2, ready, ALL) == [2, 1]


def test_higher_priority_goes_first(queue: ReadyQueue, ready: Ready) -> None:
    for number, priority in enumerate((0, -3, 100, 5)):
        queue.push("mail", priority, ids(number))
    assert queue.take(9, ready, ALL) == [2, 3, 0, 1]


def test_tasks_of_equal_priority_take_turns(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("flood", 0, ids(1, 2, 3, 4))
    queue.push("mail", 0, ids(11, 12))
    queue.push("news", 0, ids(21))
    assert queue.take(9, ready, ALL) == [1, 11, 21, 2, 12, 3, 4]


@pytest.mark.parametrize("levels", [2, 3, 5])
def test_lower_priorities_do_not_starve(queue: ReadyQueue, ready: Ready, levels: int) -> None:
    for level in range(levels):
        queue.push("mail", level, ids(*(level * 1000 + position for position in range(900))))
    take_count = (levels - 1) * LOWER_PRIORITY_EVERY * 4
    taken = queue.take(take_count, ready, ALL)
    counts = [sum(job // 1000 == level for job in taken) for level in range(levels)]
    assert counts == [4] * (levels - 1) + [take_count - 4 * (levels - 1)]


def test_task_without_a_worker_blocks_no_other_task(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("gone", 9, ids(1))
    queue.push("gone", 0, ids(2))
    queue.push("mail", 0, ids(3))
    queue.push("mail", -9, ids(4))
    assert queue.take(9, ready, {"mail"}) == [3, 4]
    assert queue.take(9, ready, ALL) == [1, 2]


def test_skipping_stale_queue_entries_does_not_change_the_order_of_tasks(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2, 3))
    queue.push("news", 0, ids(11, 12))
    ready -= {JobId(1), JobId(2)}
    assert queue.take(9, ready, ALL) == [3, 11, 12]


def test_job_id_that_is_queued_twice_is_dispatched_once(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2, 1))
    assert queue.take(3, ready, ALL) == [1, 2]


def test_thousands_of_tasks_without_ready_jobs_are_skipped(queue: ReadyQueue, ready: Ready) -> None:
    for number in range(3000):
        queue.push(f"task {number}", 0, ids(number))
    queue.push("last", -1, ids(9000))
    ready -= set(ids(*range(3000)))
    assert queue.take(1, ready, ALL) == [9000]
    assert len(queue) == 0


def test_count_of_waiting_jobs_per_task_includes_only_ready_jobs(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2))
    queue.push("mail", 5, ids(3))
    queue.push("news", 0, ids(11))
    assert queue.waiting(ready) == {"mail": 3, "news": 1}
    ready -= {JobId(1), JobId(3), JobId(11)}
    assert queue.waiting(ready) == {"mail": 1}
    ready -= {JobId(2)}
    assert queue.waiting(ready) == {}
    assert len(queue) == 0


def test_removing_stale_queue_entries_keeps_ready_jobs_in_order(queue: ReadyQueue, ready: Ready) -> None:
    queue.push("mail", 0, ids(1, 2, 3, 2))
    queue.push("news", 0, ids(11))
    queue.push("mail", 5, ids(4))
    ready -= {JobId(1), JobId(4), JobId(11)}
    queue.prune(ready)
    assert (len(queue), list(queue)) == (2, [2, 3])
    assert queue.take(9, ready, ALL) == [2, 3]


# --- all queues of a shard --------------------------------------------------------------------------------------------

MAIL, CLEAN = Header("mail"), Header("clean", "all")


@pytest.fixture
def queues(ready: Ready) -> ReadyQueues:
    return ReadyQueues(ready)


def test_child_job_of_a_broadcast_is_dispatched_only_to_its_target_member(queues: ReadyQueues) -> None:
    queues.push(CLEAN, work_of(CLEAN, {}), ids(1), ME)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(2), OTHER)
    assert queues.take(9, ME, ALL) == [1]
    assert queues.take(9, ME, ALL) == []
    assert queues.take(9, OTHER, ALL) == [2]


@pytest.mark.parametrize("batch_size", [1, 2, 3, 4])
def test_broadcast_jobs_and_ordinary_jobs_are_dispatched_in_turns(queues: ReadyQueues, batch_size: int) -> None:
    queues.push(MAIL, work_of(MAIL, {}), ids(*range(50)), None)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(*range(100, 150)), ME)
    taken = [job for _ in range(24 // batch_size) for job in queues.take(batch_size, ME, ALL)]
    children = [job for job in taken if job >= 100]
    assert len(children) == 12
    assert children == sorted(children)


def test_broadcast_jobs_fill_the_slots_that_ordinary_jobs_leave_free(queues: ReadyQueues) -> None:
    queues.push(MAIL, work_of(MAIL, {}), ids(1), None)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(11, 12, 13), ME)
    assert sorted(queues.take(4, ME, ALL)) == [1, 11, 12, 13]


@pytest.mark.parametrize("target", [ME, None])
def test_broadcast_or_ordinary_job_that_is_queued_twice_is_dispatched_once(
    queues: ReadyQueues, target: Incarnation | None
) -> None:
    """An id is queued twice if its job is cancelled and enqueued again, or becomes due again before a commit."""
    header = Header("a", "any" if target is None else "all", 0)
    queues.push(Header("b", "any", 0), ("b", "", "default", 0), ids(8), None)
    queues.push(Header("p", "all", 0), ("p", "", "default", 0), ids(9), ME)
    queues.push(header, work_of(header, {}), ids(1, 2, 1, 3), target)
    assert sorted(queues.take(6, ME, ALL)) == ids(1, 2, 3, 8, 9)


def test_child_job_that_cannot_run_does_not_block_other_jobs(queues: ReadyQueues) -> None:
    queues.push(CLEAN, work_of(CLEAN, {}), ids(1), ME)
    queues.push(MAIL, work_of(MAIL, {}), ids(2), None)
    assert queues.take(9, ME, {work_of(MAIL, {})}) == [2]
    assert queues.waiting() == {work_of(CLEAN, {}): 1}
    assert queues.take(9, ME, ALL) == [1]


def test_parent_job_of_a_broadcast_is_never_dispatched_to_a_worker(queues: ReadyQueues) -> None:
    queues.push(CLEAN, work_of(CLEAN, {}), ids(1, 2), None)
    assert queues.take(9, ME, ALL) == []
    assert queues.take_broadcasts({work_of(MAIL, {})}) == []
    assert queues.waiting() == {work_of(CLEAN, {}): 2}
    assert queues.take_broadcasts(ALL) == [1, 2]
    assert queues.take_broadcasts(ALL) == []


def test_pruning_removes_stale_ids_from_every_queue(queues: ReadyQueues, ready: Ready) -> None:
    queues.push(MAIL, work_of(MAIL, {}), ids(1, 2), None)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(3, 4), None)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(5, 6), ME)
    queues.push(CLEAN, work_of(CLEAN, {}), ids(7), OTHER)
    ready -= set(ids(1, 3, 5, 7))
    queues.prune()
    assert sorted(queues) == [2, 4, 6]
    assert len(queues) == 3


# --- the due queue ----------------------------------------------------------------------------------------------------


class DueTimes(dict[JobId, int]):
    """The due time of each delayed job. It can be called as the `is_delayed_until` predicate."""

    def __call__(self, due_at_ms: int, job: JobId) -> bool:
        return self.get(job) == due_at_ms


@pytest.fixture
def waiting() -> DueTimes:
    return DueTimes()


def due_queue(waiting: DueTimes, *jobs: tuple[int, int]) -> DueQueue:
    queue = DueQueue(waiting)
    for due_at_ms, number in jobs:
        waiting[JobId(number)] = due_at_ms
        queue.push(due_at_ms, JobId(number))
    return queue


def test_jobs_become_due_in_order_and_never_early(waiting: DueTimes) -> None:
    queue = due_queue(waiting, (30, 1), (10, 2), (20, 4), (20, 3))
    assert queue.first_due_at_ms() == 10
    assert queue.take(9) == []
    assert queue.take(20) == [2, 3, 4]
    assert queue.first_due_at_ms() == 30


def test_old_due_time_of_a_rescheduled_or_removed_job_is_ignored(waiting: DueTimes) -> None:
    queue = due_queue(waiting, (10, 1), (10, 2), (40, 1))
    del waiting[JobId(2)]
    assert queue.first_due_at_ms() == 40
    assert queue.take(40) == [1]
    assert queue.first_due_at_ms() is None


def test_removing_stale_queue_entries_keeps_jobs_that_are_still_delayed(waiting: DueTimes) -> None:
    queue = due_queue(waiting, *((number % 7, number) for number in range(50)))
    for number in range(0, 50, 2):
        del waiting[JobId(number)]
    queue.prune()
    assert len(queue) == len(list(queue)) == 25
    assert queue.take(9) == sorted(ids(*range(1, 50, 2)), key=lambda job: (job % 7, job))


def test_delayed_jobs_stay_ordered_by_due_time_after_random_queue_operations(
    waiting: DueTimes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(due, "RUN_LENGTH", 5)
    rng = Random(1)
    queue = DueQueue(waiting)
    taken: list[JobId] = []
    for now_ms in range(200):
        new_jobs = [(now_ms + rng.randint(1, 90), JobId(rng.randrange(1, 400))) for _ in range(rng.randint(0, 7))]
        for due_at_ms, job in new_jobs[:3]:
            waiting[job] = due_at_ms
            queue.push(due_at_ms, job)
        waiting.update((job, due_at_ms) for due_at_ms, job in new_jobs[3:])
        queue.push_packed([(job, bytes(10) + due_at_ms.to_bytes(6)) for due_at_ms, job in new_jobs[3:]])
        if now_ms % 50 == 40:
            queue.prune()
            assert {(due_at_ms, job) for job, due_at_ms in waiting.items()} == set(queue)
            assert len(queue) == len(waiting)
        expected = sorted((due_at_ms, job) for job, due_at_ms in waiting.items() if due_at_ms <= now_ms)
        assert queue.first_due_at_ms() == min(waiting.values(), default=None)
        assert queue.take(now_ms) == [job for _, job in expected]
        for _, job in expected:
            del waiting[job]
            taken.append(job)
    rest = sorted((due_at_ms, job) for job, due_at_ms in waiting.items())
    queue.prune()
    assert [job for batch in queue.take_all() for job in batch] == [job for _, job in rest]
    assert len(taken) > 300
    assert not len(queue)


@pytest.mark.parametrize("seed", range(20))
def test_jobs_become_due_in_order_despite_stale_and_duplicate_entries(seed, monkeypatch):
    monkeypatch.setattr("zhero._core.shard.due.RUN_LENGTH", 7)
    rng, due_times = random.Random(seed), {}
    queue = DueQueue(lambda at_ms, job: due_times.get(job) == at_ms)
    for _ in range(100):
        job, at_ms = rng.randint(1, 60), rng.randint(1, 4)
        due_times[job] = at_ms
        queue.push(at_ms, job)
    while due_times:
        now_ms, max_count = rng.randint(0, 4), rng.randint(1, 12)
        due = sorted((at_ms, job) for job, at_ms in due_times.items() if at_ms <= now_ms)[:max_count]
        assert queue.take(now_ms, max_count) == [job for _, job in due]
        for _, job in due:
            del due_times[job]
