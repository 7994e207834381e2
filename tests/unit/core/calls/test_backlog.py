"""The backlog that an autoscaler reads."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.shard import queue
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.requests import CancelJob, GetStats, Stats
from zhero._model.schema.values import TaskSpec

LIMITED = TaskSpec("limited", limits=(LimitSpec("limited()", 2),))


@pytest.mark.parametrize("exact_max_count", variants([0, 10_000], in_ci=[10_000]))
@pytest.mark.parametrize(
    ("task", "expected"), variants([("t", [6, 0, 0]), ("limited", [2, 0, 4])], in_ci=[("t", [6, 0, 0])])
)
def test_backlog_counts_only_jobs_that_could_start(
    task: str, expected: list[int], exact_max_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "EXACT_BACKLOG_MAX_COUNT", exact_max_count)
    cluster = form_cluster("a", slots=0, specs=(LIMITED,))
    node = cluster.peers["a"]
    jobs = node.put(task, 10)
    for job in jobs[4:8]:
        node.ask_and_wait(CancelJob(job))
    stats = node.ask_and_wait(GetStats(per_member=True))
    assert isinstance(stats, Stats)
    assert stats.members[0].backlog is not None
    assert stats.members[0].backlog[task][:3] == expected
