"""Permit requests (`Limit.take`), which the owner grants without a worker."""

from __future__ import annotations

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.requests import Accepted, AwaitResult
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX
from zhero._model.schema.values import TaskSpec


@pytest.mark.parametrize("starts", variants([1, 5], in_ci=[5]))
def test_rate_holds_when_the_backup_of_the_owner_is_cut_off(starts: int) -> None:
    spec = TaskSpec(f"{TAKE_TASK_PREFIX}api", limits=(LimitSpec("api", starts=starts, per_ms=1_000),))
    cluster = form_cluster("a", "b", specs=(spec,))
    (owner,) = [peer for peer in cluster.peers.values() if peer.is_owner]
    jobs = owner.put(spec.name, 8 * starts)
    cluster.until(lambda: isinstance(owner.answer, Accepted))
    refs = [owner.ask(AwaitResult(job)) for job in jobs]
    cluster.until(lambda: refs[0] in owner.replies)
    cluster.cut("a", "b")

    times_ms: list[int] = []
    for ref in refs:
        cluster.until(lambda ref=ref: ref in owner.replies, 30_000)
        times_ms.append(cluster.now_ms)
    assert min(later - earlier for earlier, later in zip(times_ms, times_ms[starts:], strict=False)) > 900
