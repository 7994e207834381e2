"""Tests of how long a stopping node waits for jobs that a rate limit blocks."""

from __future__ import annotations

import pytest

from tests.support.conversations import Node
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.requests import Leave, LeaveResult
from zhero._model.schema.values import TaskSpec


def node_with_blocked_jobs(limit: LimitSpec, count: int) -> Node:
    node = Node(TaskSpec("sync", limits=(limit,)), capacity=8)
    first, *_ = node.enqueue("sync", count + 1)
    node.report(node.make_report(first))
    return node


@pytest.mark.parametrize("in_order", [False, True])
def test_last_node_does_not_wait_for_a_rate_limit_that_opens_after_the_deadline(in_order: bool) -> None:
    node = node_with_blocked_jobs(LimitSpec("sync()", int(in_order), starts=1, per_ms=90_000, in_order=in_order), 2)
    assert node.ask(Leave(25_000)) == LeaveResult(2)
