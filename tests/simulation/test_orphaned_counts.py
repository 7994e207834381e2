"""Jobs are counted once while their shard has no primary, or moves to a new one."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import CountJobs, Leave, ListJobs
from zhero._model.schema.values import TaskSpec

NAMES = ("a", "b", "c")
WORK = SimTask(TaskSpec("work"), run_ms=(10, 10))


@pytest.mark.slow
@pytest.mark.parametrize("backups", variants([1, 2], in_ci=[2]))
@pytest.mark.parametrize(("primary", "first", "second"), variants(list(permutations(NAMES)), in_ci=[("a", "b", "c")]))
def test_replicas_from_journals_are_counted_once(primary, first, second, backups):
    script = Script(*NAMES, tasks=[WORK], workers=0, limits=Limits(backups=backups))
    script.form_cluster(*NAMES)
    jobs = [script.enqueue(primary, WORK) for _ in range(10)]
    script.kill(*NAMES)
    script.start(first)
    script.wait(seconds=0.3)
    script.start(second)
    script.wait_until(lambda: all(script.node(name).engine._parts.members.others for name in (first, second)))
    script.wait(seconds=0.1)  # New members describe their replicas to each other.

    replies = []
    while not any(len(script.node(name).engine.status.shards.own.shard) for name in (first, second)):
        script.require(len(replies) < 4_000, "a backup takes the shard over")
        replies += [script.send(name, CountJobs()) for name in (first, second)]
        script.wait(seconds=0.01)
    script.wait(seconds=1)

    assert {sum(reply().queues.values()) for reply in replies} == {len(jobs)}


@pytest.mark.parametrize("delay_s", variants([0, 3600], in_ci=[3600]), ids=["own shard", "delayed shard"])
@pytest.mark.parametrize("scan_count", variants([4, 1_000], in_ci=[1_000]), ids=["several pages", "one page"])
def test_jobs_are_counted_once_while_a_shard_is_handed_off_in_parts(delay_s, scan_count, monkeypatch):
    for name in ("SCAN_COUNT", "QUICK_SCAN_COUNT"):
        monkeypatch.setattr(f"zhero._core.calls.listing.{name}", scan_count)
    script = Script("a", "b", tasks=[WORK], workers=0, limits=Limits(at_once_count=0, chunk_bytes=5))
    script.form_cluster("a", "b")
    jobs = []
    for _ in range(30):
        jobs.append(script.enqueue("a", WORK, delay_s=delay_s))
        script.wait(seconds=0.5)  # The listing sorts by time, and two nodes agree on it only to a few milliseconds.
    source, counts, listings = script.node("a"), [], []
    script.send("a", Leave(10_000))
    while not source.has_exited:
        counts.append(script.send("b", CountJobs()))
        listings.append(script.send("b", ListJobs(limit=20)))
        script.wait(seconds=0.002)
    script.wait(seconds=1)

    assert {sum(reply().queues.values()) for reply in counts} == {len(jobs)}
    complete = [reply() for reply in counts if not reply().unreachable]
    assert {answer.named_queues["default"] for answer in complete} == {0 if delay_s else len(jobs)}
    assert {reply().total for reply in listings} == {len(jobs)}
    assert {tuple(info.job for info in reply().jobs) for reply in listings} == {tuple(jobs[:20])}
