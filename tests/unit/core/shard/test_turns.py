"""Tests of the queue in which groups of jobs take turns."""

from __future__ import annotations

from zhero._core.shard.turns import Turns
from zhero._model.schema.ids import JobId


def turns_of(**groups: list[int]) -> Turns:
    turns = Turns()
    for group, jobs in groups.items():
        for job in jobs:
            turns.append(JobId(job), group)
    return turns


def drain(turns: Turns) -> list[int]:
    jobs = [turns.popleft() for _ in range(len(turns))]
    assert not [*turns, *turns.by_age]
    return [*jobs]


def test_groups_take_turns_and_keep_their_order() -> None:
    assert drain(turns_of(a=[1, 2, 3, 4], b=[5], c=[6, 7])) == [1, 5, 6, 2, 7, 3, 4]


def test_group_that_returns_goes_behind_the_others() -> None:
    turns = turns_of(a=[1], b=[2, 3])
    assert turns.popleft() == 1
    turns.append(JobId(4), "a")
    assert drain(turns) == [2, 4, 3]


def test_job_added_at_the_front_is_next() -> None:
    turns = turns_of(a=[1, 2])
    turns.appendleft(JobId(3))
    turns.appendleft(JobId(4))
    assert drain(turns) == [4, 1, 3, 2]


def test_filtering_keeps_groups_turns_and_ages() -> None:
    turns = turns_of(a=[1, 2, 3, 4], b=[5, 6, 7])
    turns.popleft()
    kept = turns.filtered(lambda job: job not in (2, 6))
    assert [*kept.by_age] == [3, 4, 5, 7]
    assert drain(kept) == [5, 3, 7, 4]
