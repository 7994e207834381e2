"""Tests of the dispatcher on a single node: capacity, and fairness between its two shards."""

from __future__ import annotations

import pytest

from tests.support.conversations import Node
from zhero._model.schema.values import Disposition, TaskSpec

MAIL, SMS = TaskSpec("mail"), TaskSpec("sms")


@pytest.mark.parametrize("capacity", [0, 1, 3, 10])
def test_jobs_are_assigned_up_to_executor_capacity(capacity: int) -> None:
    node = Node(MAIL, capacity=capacity)
    jobs = node.enqueue("mail", 5)
    assert node.started_jobs == jobs[:capacity]
    assert node.status().members[0].busy == min(capacity, 5)


def test_each_finished_run_frees_one_slot() -> None:
    node = Node(MAIL, capacity=2)
    first, second, third, fourth, _ = node.enqueue("mail", 5)
    node.finished(first)
    assert node.started_jobs == [third]
    node.finished(second, Disposition.RETRY, delay_ms=10)
    assert node.started_jobs == [fourth]


def test_duplicate_report_of_a_finished_job_frees_no_slot() -> None:
    node = Node(MAIL, capacity=1)
    first, second, _ = node.enqueue("mail", 3)
    stale = node.make_report(first)
    node.report(stale)
    assert node.started_jobs == [second]
    node.report(stale)
    assert node.starts == []
    node.report(node.make_report(second), node.make_report(second))
    assert len(node.starts) == 1


def test_number_of_running_jobs_adjusts_when_the_worker_capacity_changes() -> None:
    node = Node(MAIL, capacity=1)
    jobs = node.enqueue("mail", 5)
    node.capacity(3)
    assert node.started_jobs == jobs[1:3]
    node.capacity(1)
    node.finished(jobs[0])
    node.finished(jobs[1])
    assert node.starts == []
    node.finished(jobs[2])
    assert node.started_jobs == [jobs[3]]


def test_node_without_slots_runs_no_jobs() -> None:
    node = Node(MAIL)
    node.enqueue("mail", 2)
    assert node.starts == []
    assert node.queues() == {"global": 2}


@pytest.mark.parametrize("capacity", [1, 2, 3, 8])
def test_delayed_and_immediate_jobs_take_turns(capacity: int) -> None:
    node = Node(MAIL, SMS)
    node.enqueue("mail", 24)
    node.enqueue("sms", 24, delay_ms=10)
    node.tick(11)
    node.capacity(capacity)
    assigned = list(node.starts)
    while len(assigned) < 24:
        node.report(*(node.make_report(run.job) for run in node.starts))
        assigned += node.starts
    shares = [run.header.task for run in assigned[:24]].count("sms")
    assert 10 <= shares <= 14


def test_large_backlog_does_not_delay_a_job_that_becomes_due() -> None:
    node = Node(MAIL, SMS, capacity=1)
    node.enqueue("mail", 500)
    (due,) = node.enqueue("sms", delay_ms=10)
    node.tick(11)
    finished_count = 0
    while due not in node.runs:
        (run,) = node.starts or list(node.runs.values())[-1:]
        node.finished(run.job)
        finished_count += 1
    assert finished_count <= 3


def test_started_job_receives_its_arguments_and_attempt_counters() -> None:
    node = Node(MAIL, capacity=1)
    (job,) = node.enqueue("mail", params=b"\x81\xa1n\x07")
    node.finished(job, Disposition.SNOOZE, delay_ms=1)
    node.tick(2)
    (run,) = node.starts
    assert (run.job, run.params, run.attempt, run.tries, run.number) == (job, b"\x81\xa1n\x07", 2, 1, 0)
